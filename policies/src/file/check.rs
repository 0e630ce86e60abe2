//! Finds entries that are valid but make no sense, for example contradictions, or rules that never match.

mod levels;
mod namespaces;
mod overlap;
mod prefixes;
mod quotas;
mod rules;
mod subjects;

use super::{
    BuiltInRates, Spec,
    builtin_rules::{LOCKS_PER_SECOND, LOGINS_PER_SECOND},
    locate::{PathStep, locate, write_path},
    problem::Problem,
};
use crate::{IdentitySource, policy::OURS};

/// A problem, and the path of its node in the document.
#[derive(Debug)]
pub(super) struct Finding {
    pub path: Vec<PathStep>,
    text: String,
    hint: Option<String>,
}

impl Finding {
    /// Finds the position in the text of the document.
    pub fn locate(self, text: &str) -> Problem {
        // A missing key has no position, so use the position of its parent.
        let position = (0..=self.path.len()).rev().find_map(|end| locate(text, &self.path[..end]));
        let (line, column) = position.unwrap_or((0, 0));
        Problem { line, column, path: write_path(&self.path), text: self.text, hint: self.hint }
    }
}

/// A file with errors is refused. Warnings do not matter for this.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub errors: Vec<Finding>,
    pub warnings: Vec<Finding>,
}

/// The path of the node that is being checked.
#[derive(Clone, Debug, Default)]
struct CheckPosition(Vec<PathStep>);

impl CheckPosition {
    fn key(&self, key: &str) -> CheckPosition {
        let mut steps = self.0.clone();
        steps.push(PathStep::Key(key.to_owned()));
        CheckPosition(steps)
    }

    fn index(&self, index: usize) -> CheckPosition {
        let mut steps = self.0.clone();
        steps.push(PathStep::Index(index));
        CheckPosition(steps)
    }
}

impl Findings {
    /// Warns of the conditions at these paths, which hold for every request.
    pub fn warn_of_empty_conditions(&mut self, paths: Vec<Vec<PathStep>>) {
        for path in paths {
            self.warn(&CheckPosition(path), "this condition is empty, so every request meets it")
                .hint("to match nothing, remove the rule");
        }
    }

    fn error(&mut self, position: &CheckPosition, text: impl Into<String>) -> &mut Finding {
        self.errors.push(Finding { path: position.0.clone(), text: text.into(), hint: None });
        self.errors.last_mut().expect("invariant: a finding was just pushed")
    }

    fn warn(&mut self, position: &CheckPosition, text: impl Into<String>) -> &mut Finding {
        self.warnings.push(Finding { path: position.0.clone(), text: text.into(), hint: None });
        self.warnings.last_mut().expect("invariant: a finding was just pushed")
    }
}

impl Finding {
    fn hint(&mut self, hint: impl Into<String>) {
        self.hint = Some(hint.into());
    }
}

/// Maximum number of rules, quotas and namespaces, because each request is compared with all of them.
const LIST_MAX: usize = 1_000;

/// Checks the whole document, and returns all problems in order.
pub(super) fn check(spec: &Spec) -> Findings {
    let mut findings = Findings::default();
    let position = CheckPosition::default().key("spec");
    let lists = [
        ("flowRules", spec.flow_rules.len()),
        ("quotas", spec.quotas.len()),
        ("namespaces", spec.namespaces.len()),
        ("priorityLevels", spec.priority_levels.len()),
    ];
    for (key, _) in lists.iter().filter(|(_, len)| *len > LIST_MAX) {
        findings.error(&position.key(key), format!("too many entries; the maximum is {LIST_MAX}"));
    }
    if !findings.errors.is_empty() {
        return findings;
    }
    identity(spec, &position, &mut findings);
    built_in_rates(spec.built_in_rates.unwrap_or_default(), &position.key("builtInRates"), &mut findings);
    levels::check(spec, &position.key("priorityLevels"), &mut findings);
    rules::check(spec, &position.key("flowRules"), &mut findings);
    quotas::check(&spec.quotas, &position.key("quotas"), &mut findings);
    namespaces::check(spec, &position, &mut findings);
    findings
}

fn built_in_rates(rates: BuiltInRates, position: &CheckPosition, findings: &mut Findings) {
    for (key, rate, lowest) in [("logins", rates.logins, LOGINS_PER_SECOND), ("locks", rates.locks, LOCKS_PER_SECOND)] {
        if rate.is_some_and(|rate| rate.amount_per_second() < lowest) {
            findings
                .error(&position.key(key), format!("the rate must be at least its default, {lowest}/s"))
                .hint("a built-in rate can only be raised");
        }
    }
}

fn identity(spec: &Spec, position: &CheckPosition, findings: &mut Findings) {
    if let Some(sources) = &spec.identity {
        let position = position.key("identity");
        if sources.is_empty() {
            findings
                .error(&position, "the list of identity sources is empty, so all clients would count as one")
                .hint("omit the key to use the default: tlsCommonName, authUser, peerIP");
        }
        let forged = sources.iter().position(|source| *source == IdentitySource::UserAgent);
        if let Some(at) = forged.filter(|at| at + 1 < sources.len()) {
            findings
                .warn(&position.index(at), "a client can evade its limits by changing its user agent")
                .hint("put userAgent last");
        }
        let after_address = sources.iter().enumerate().skip_while(|(_, source)| **source != IdentitySource::PeerIp);
        for (at, source) in after_address {
            if matches!(source, IdentitySource::TlsCommonName | IdentitySource::AuthUser | IdentitySource::Metadata(_))
            {
                findings
                    .warn(&position.index(at), "this source is never used: every client has an address")
                    .hint("the first source with a value names the client, so put it before peerIP");
            }
        }
        let metadata = sources.iter().enumerate().filter(|(_, source)| matches!(source, IdentitySource::Metadata(_)));
        for (nth, (at, source)) in metadata.enumerate() {
            let credentials = ["authorization", "token", "forebay-admin-token"];
            if matches!(source, IdentitySource::Metadata(key) if credentials.contains(&key.as_str())) {
                findings
                    .warn(&position.index(at), "this field has credentials, which logs and reports would show as names")
                    .hint("use authUser to name clients by their login");
            }
            if spec.trusted_peers.is_empty() {
                findings
                    .error(&position.index(at), "no peer is trusted, so identity metadata is always stripped")
                    .hint("list the proxies that set it in spec.trustedPeers");
            }
            if nth > 0 {
                findings.error(&position.index(at), "only one metadata key can carry an identity");
            }
        }
    }
    for (at, network) in spec.trusted_peers.iter().enumerate() {
        if network.is_everything() {
            findings
                .warn(&position.key("trustedPeers").index(at), "every peer is trusted: anybody can claim any identity");
        }
    }
    if let Some(admins) = &spec.admin {
        let position = position.key("admin");
        if admins.is_empty() {
            findings
                .error(&position, "the admin list is empty, so a limit could lock you out")
                .hint("omit the key to use the default: CN=root, user=root, listener=admin");
        }
        subjects::check(spec, admins, &position, findings);
        for (at, subject) in admins.iter().enumerate().filter(|(_, subject)| subject.can_be_forged()) {
            findings
                .error(&position.index(at), format!("anybody can claim to be {subject}, and would bypass every limit"));
        }
    }
}

/// Checks that all names in a list are different.
fn unique<'a>(names: impl Iterator<Item = &'a str>, position: &CheckPosition, findings: &mut Findings) {
    let mut seen: Vec<&str> = Vec::new();
    for (at, name) in names.enumerate() {
        if let Some(first) = seen.iter().position(|earlier| *earlier == name) {
            findings.error(
                &position.index(at).key("name"),
                format!("duplicate name {name:?}: entry {} already uses it", first + 1),
            );
        }
        seen.push(name);
    }
}

/// Checks a name. Names are used in trailers, metrics and commands.
fn name(name: &str, position: &CheckPosition, findings: &mut Findings) {
    let position = position.key("name");
    let inner = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-' || byte == b'.';
    let ends = |byte: Option<&u8>| byte.is_some_and(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    let bytes = name.as_bytes();
    if bytes.len() > 63 || !bytes.iter().all(|byte| inner(*byte)) || !ends(bytes.first()) || !ends(bytes.last()) {
        findings.error(
            &position,
            format!(
                "invalid name {name:?}: use at most 63 lower case letters, digits, - and ., \
                                    with a letter or digit first and last"
            ),
        );
    } else if name.starts_with(OURS) {
        findings.error(&position, format!("names that begin with {OURS:?} are reserved for built-in rules"));
    }
}
