//! Converts a checked document to a policy. Names become IDs, and missing values get their defaults.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    time::Duration,
};

use sha2::{Digest as _, Sha256};

use super::{
    Allowed, Document, LevelSpec, NamespaceSpec, QuotaSpec, RuleSpec, builtin_rules,
    document::{CATCH_ALL, EXEMPT},
};
use crate::{
    Distinguisher, IdentitySource, Mode, Policy, Rule,
    policy::{Codel, HardLimits, Level, LevelId, Namespace, Quota},
    units::{GoDuration, Percent},
};

pub(super) fn policy(document: &Document) -> Policy {
    let spec = &document.spec;
    let mut levels: Vec<Level> = spec.priority_levels.iter().map(LevelSpec::resolve).collect();
    for name in [EXEMPT, CATCH_ALL] {
        if levels.iter().all(|level| level.name != name) {
            levels.push(default_level(name));
        }
    }
    let level = |name: &str| {
        let found = levels.iter().position(|level| level.name == name);
        LevelId(found.expect("invariant: the check found every level that a rule names"))
    };
    let mut rules: Vec<Rule> = spec.flow_rules.iter().map(|rule| rule.resolve(level(&rule.priority_level))).collect();
    rules.sort_by_key(|rule| rule.precedence);
    let admin = builtin_rules::admins(spec.admin.as_deref());
    rules.splice(..0, builtin_rules::first_rules(admin, spec.built_in_rates.unwrap_or_default(), level(EXEMPT)));
    rules.push(builtin_rules::last_rule(level(CATCH_ALL)));
    Policy {
        name: document.metadata.as_ref().map_or_else(String::new, |metadata| metadata.name.clone()),
        digest: digest(document),
        identity: spec.identity.clone().unwrap_or_else(default_identity),
        trusted_peers: spec.trusted_peers.clone(),
        rules,
        levels,
        quotas: spec.quotas.iter().map(QuotaSpec::resolve).collect(),
        namespaces: spec.namespaces.iter().map(NamespaceSpec::resolve).collect(),
        seed: 0,
    }
}

/// The first twelve hex digits of the SHA-256 hash of the document as JSON. It leaves out the order of entries where
/// that has no meaning, and `apiVersion` and `spec.mode`, whose effect is filled in by now.
fn digest(document: &Document) -> String {
    let mut spec = document.spec.clone();
    spec.priority_levels.sort_by(|a, b| a.name.cmp(&b.name));
    spec.flow_rules.sort_by_key(|rule| rule.matching_precedence);
    spec.quotas.sort_by(|a, b| a.name.cmp(&b.name));
    spec.mode = None;
    let json = serde_json::to_vec(&(&document.metadata, spec)).expect("invariant: a document is JSON");
    Sha256::digest(json)[..6].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The default for a level that the file does not define. It queues as many requests as the built-in policy does,
/// because a file without enforced rules must not refuse more than no file.
pub(crate) fn default_level(name: &str) -> Level {
    let spec = LevelSpec { exempt: name == EXEMPT, ..LevelSpec::named(name) };
    Level { shares: 5, queue_length: 4096, ..spec.resolve() }
}

fn default_identity() -> Vec<IdentitySource> {
    vec![IdentitySource::TlsCommonName, IdentitySource::AuthUser, IdentitySource::PeerIp]
}

/// The default hand size, as in Kubernetes.
const HAND_SIZE: u32 = 6;

/// The default for CoDel. A thousand clients that each wait for their responses can cause each other this delay, so it
/// does not mean overload.
const CODEL: Codel =
    Codel { target: Duration::from_millis(250), interval: Duration::from_millis(250), needs_growth: true };

impl LevelSpec {
    /// A level with only a name.
    pub(crate) fn named(name: &str) -> LevelSpec {
        LevelSpec {
            name: name.to_owned(),
            exempt: false,
            shares: None,
            lendable: None,
            borrowing: None,
            queues: None,
            hand_size: None,
            queue_length: None,
            max_wait: None,
            codel: None,
        }
    }

    pub(crate) fn resolve(&self) -> Level {
        let queues = self.queues.unwrap_or(64);
        let codel =
            self.codel.map(|codel| Codel { target: codel.target.0, interval: codel.interval.0, needs_growth: false });
        Level {
            name: self.name.clone(),
            exempt: self.exempt,
            shares: self.shares.unwrap_or(30),
            lendable: self.lendable.unwrap_or(Percent(100)),
            borrowing: self.borrowing,
            queues,
            hand_size: self.hand_size.unwrap_or(HAND_SIZE.min(queues)),
            queue_length: self.queue_length.unwrap_or(50),
            max_wait: self.max_wait.unwrap_or(GoDuration(Duration::from_secs(2))).0,
            codel: codel.unwrap_or(CODEL),
        }
    }
}

impl RuleSpec {
    fn resolve(&self, level: LevelId) -> Rule {
        Rule {
            name: self.name.clone(),
            key: Rule::key_of(&self.name),
            precedence: self.matching_precedence,
            mode: self.mode.unwrap_or_default(),
            matches: self.matches.clone(),
            distinguish: self.distinguish_by.clone().unwrap_or_else(|| vec![Distinguisher::Client]),
            level,
            limits: self.limits.clone().unwrap_or_default(),
            total: self.total.clone().unwrap_or_default(),
            on_limit: self.on_limit,
            scope: self.scope,
        }
    }
}

impl Rule {
    pub(crate) fn key_of(name: &str) -> u64 {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        hasher.finish()
    }
}

impl QuotaSpec {
    pub(super) fn resolve(&self) -> Quota {
        Quota {
            name: self.name.clone(),
            // Gateways of the first release sent quotas without a mode, and expected them to be enforced.
            mode: self.mode.unwrap_or(Mode::Enforce),
            prefix: self.prefix.clone().into_bytes(),
            per: self.per.map(|segment| segment.0),
            hard: HardLimits {
                objects: self.hard.objects.map(|objects| objects.0),
                bytes: self.hard.bytes.map(|bytes| bytes.0),
                object_bytes: self.hard.object_bytes.map(|bytes| bytes.0),
                uncompacted_bytes: self.hard.uncompacted_bytes.map(|bytes| bytes.0),
            },
            warn_at: self.warn_at.unwrap_or(Percent(80)),
            allow_updates: self
                .allow_when_exceeded
                .as_ref()
                .is_none_or(|allowed| allowed.contains(&Allowed::UpdateNotLarger)),
        }
    }
}

impl NamespaceSpec {
    fn resolve(&self) -> Namespace {
        Namespace {
            name: self.name.clone(),
            subjects: self.subjects.clone(),
            prefix: self.prefix.clone().into_bytes(),
            keys_only: true,
        }
    }
}
