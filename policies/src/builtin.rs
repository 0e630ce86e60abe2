//! The policies that are built into the binary.
//!
//! The first rules of a policy are built in. They exempt the operator from every limit, and keep the methods that
//! etcd's clients depend on out of all queues. A file can only raise their rates, so it cannot lock out its author.
//! The last rule matches all other requests.

pub use crate::file::CATCH_ALL;
use crate::{Limits, Policy, file};

/// The name of the rule for requests that take or release a lock or a leadership.
pub const ELECTIONS: &str = "forebay-elections";

/// The policy that is used without a file.
const TEXT: &str = include_str!("builtin.yaml");
/// A policy for the etcd of a Kubernetes control plane.
const KUBERNETES: &str = include_str!("kubernetes.yaml");

impl Policy {
    /// The policy that is used without a file.
    pub fn builtin() -> Policy {
        let mut policy = match file::load(TEXT) {
            Ok(loaded) => loaded.policy,
            Err(problems) => unreachable!("invariant: the built-in policy is valid: {problems:?}"),
        };
        // The limits of the built-in rules are only for operators who have written a policy file.
        policy.rules.iter_mut().for_each(|rule| rule.limits = Limits::default());
        Policy { digest: String::new(), ..policy }
    }

    /// The built-in policy for clients that are all confined to a prefix. Rules see keys with that prefix.
    pub fn builtin_in(namespace: &str) -> Policy {
        let mut policy = Policy::builtin();
        let keys = policy.rules.iter_mut().flat_map(|rule| &mut rule.matches.keys);
        keys.for_each(|key| key.insert_str(0, namespace));
        policy.with_namespace(namespace)
    }

    /// The text of [`Policy::builtin`], as a start for an own file.
    pub fn builtin_text() -> &'static str {
        TEXT
    }

    /// The text of a complete policy for the etcd of a Kubernetes control plane.
    pub fn kubernetes_text() -> &'static str {
        KUBERNETES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_file_no_rule_limits_anybody() {
        let policy = Policy::builtin();
        let limited = policy.rules.iter().filter(|rule| !rule.limits.is_empty() || !rule.total.is_empty());
        assert_eq!(limited.map(|rule| &rule.name[..]).collect::<Vec<_>>(), [""; 0]);
        assert!(policy.rules.iter().any(|rule| rule.name == ELECTIONS && rule.matches.elections));
        assert!(policy.quotas.is_empty() && policy.namespaces.is_empty());
    }
}
