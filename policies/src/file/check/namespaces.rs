//! Checks namespaces, for example those that let clients see each other's keys.

use super::{CheckPosition, Findings, name, overlap::PrefixSet, prefixes::warn_about_notation, subjects, unique};
use crate::{
    Subject,
    file::{Spec, document::NamespaceSpec},
};

pub(super) fn check(spec: &Spec, position: &CheckPosition, findings: &mut Findings) {
    let namespaces = &spec.namespaces;
    let clients: Vec<_> = namespaces.iter().map(|namespace| PrefixSet::of_subjects(&namespace.subjects)).collect();
    let first_covering = |inner: &PrefixSet| clients.iter().position(|outer| outer.covers(inner));
    let list = position.key("namespaces");
    unique(namespaces.iter().map(|namespace| namespace.name.as_str()), &list, findings);
    for (at, namespace) in namespaces.iter().enumerate() {
        let position = list.index(at);
        name(&namespace.name, &position, findings);
        check_prefix(namespaces, &namespace.prefix, &position.key("prefix"), findings);
        check_subjects(spec, &namespace.subjects, &position.key("subjects"), findings);
        if let Some(first) = first_covering(&clients[at]).filter(|first| *first < at) {
            let earlier = &namespaces[first].name;
            findings
                .warn(&position, format!("never reached: namespace {earlier:?} comes first and has all of its clients"))
                .hint("put the narrower subjects first");
        }
    }
    for (at, rule) in spec.flow_rules.iter().enumerate() {
        let Some(first) = first_covering(&PrefixSet::of_subjects(&rule.matches.subjects)) else { continue };
        let NamespaceSpec { name, prefix, .. } = &namespaces[first];
        // Earlier namespaces may have some of the clients.
        if namespaces[..=first].iter().all(|namespace| rule.matches.is_outside(&namespace.prefix)) {
            findings
                .warn(
                    &position.key("flowRules").index(at).key("match"),
                    format!("the rule's clients are in namespace {name:?}, and use no key under its prefixes"),
                )
                .hint(format!("begin the prefixes with {prefix:?}"));
        }
    }
}

fn check_prefix(all: &[NamespaceSpec], prefix: &str, position: &CheckPosition, findings: &mut Findings) {
    if prefix.is_empty() {
        findings.error(position, "the prefix is empty, so the namespace restricts nothing");
    }
    warn_about_notation(prefix, position, findings);
    // After a separator, one namespace lies in another on purpose. `/team10` in `/team1` is a mistake.
    let is_inside = |other: &&NamespaceSpec| other.prefix != prefix && other.prefix.starts_with(prefix);
    if let Some(inner) = all.iter().find(is_inside).filter(|_| prefix.ends_with(char::is_alphanumeric)) {
        findings
            .warn(position, format!("its clients can read and delete the keys of namespace {:?}", inner.name))
            .hint("end each prefix with a slash");
    }
}

fn check_subjects(spec: &Spec, given: &[Subject], position: &CheckPosition, findings: &mut Findings) {
    if given.is_empty() {
        findings.error(position, "the namespace has no subjects").hint("write [\"*\"] to match all clients");
    }
    subjects::check(spec, given, position, findings);
    let by_address = given.iter().position(|subject| matches!(subject, Subject::Ip(_)));
    let has_metadata = given.iter().any(|subject| matches!(subject, Subject::Metadata(_)));
    if let Some(nth) = by_address.filter(|_| !spec.trusted_peers.is_empty() && !has_metadata) {
        findings
            .warn(&position.index(nth), "clients behind a trusted peer have its address, so they may see all keys")
            .hint("ip= is the address of the connection; add a subject such as metadata=192.0.2.0/24");
    }
    for (nth, subject) in given.iter().enumerate().filter(|(_, subject)| subject.is_agent()) {
        findings.warn(
            &position.index(nth),
            format!("a client that changes its user agent no longer matches {subject}, and sees all keys"),
        );
    }
}
