//! Classifies requests. Identity, method and keys of a request select its rule. The rule sets its level and its flow.

use std::hash::{BuildHasher as _, Hash as _, Hasher as _};

use foldhash::quality::FixedState;

use crate::{
    Client, Distinguisher, LevelId, Match, Mode, Namespace, Policy, Request, RuleId, Subject, cost::Cost,
    policy::Level, prefix, units::Percent,
};

/// The class of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestClass {
    /// The rule that applies to the request.
    pub rule: RuleId,
    /// The priority level of the rule.
    pub level: LevelId,
    /// The rule in Shadow mode that would apply instead if it were enforced.
    pub shadow: Option<RuleId>,
}

impl Namespace {
    fn applies_to(&self, client: &Client) -> bool {
        self.subjects.iter().any(|subject| subject.matches(client))
    }
}

impl Policy {
    /// Finds the first matching rule. A matching rule in Shadow mode is only noted, and the search continues.
    pub fn classify(&self, request: &Request<'_>, predicted: &Cost) -> RequestClass {
        let mut shadow = None;
        for (at, rule) in self.rules.iter().enumerate() {
            if !rule.matches.holds(request, predicted) {
                continue;
            }
            match rule.mode {
                Mode::Enforce => return RequestClass { rule: RuleId(at), level: rule.level, shadow },
                Mode::Shadow => shadow = shadow.or(Some(RuleId(at))),
            }
        }
        unreachable!("invariant: the last rule matches every request")
    }

    /// The levels as they divide the seats. A level without an enforced rule gets no requests, so it keeps no seats.
    pub fn effective_levels(&self) -> Vec<Level> {
        let mut levels = self.levels.clone();
        for (at, level) in levels.iter_mut().enumerate() {
            if !self.rules.iter().any(|rule| rule.mode == Mode::Enforce && rule.level == LevelId(at)) {
                level.lendable = Percent(100);
            }
        }
        levels
    }

    /// The namespace that the client is restricted to, if any.
    pub fn namespace(&self, client: &Client) -> Option<&Namespace> {
        self.namespaces.iter().find(|namespace| namespace.applies_to(client))
    }

    /// Returns true if the client's namespace cannot be chosen without knowing its user.
    pub fn namespace_depends_on_user(&self, client: &Client) -> bool {
        let earlier = self.namespaces.iter().take_while(|namespace| !namespace.applies_to(client));
        earlier.flat_map(|namespace| &namespace.subjects).any(|subject| matches!(subject, Subject::User(_)))
    }

    /// The flow of a request under a rule. Only limits and queues need it.
    pub fn flow(&self, rule: RuleId, request: &Request<'_>) -> u64 {
        let rule = self.rule(rule);
        // The seed is secret, so that no client can choose a name that shares another client's flow.
        let mut hasher = FixedState::with_seed(self.seed).build_hasher();
        rule.key.hash(&mut hasher);
        for distinguisher in &rule.distinguish {
            match *distinguisher {
                Distinguisher::Client => request.client.name(&self.identity).hash(&mut hasher),
                Distinguisher::Prefix(depth) => prefix::folder(request.key(), depth).hash(&mut hasher),
                Distinguisher::Rpc => request.rpc.hash(&mut hasher),
            }
        }
        hasher.finish()
    }
}

impl Match {
    /// Returns true if the rule applies to the request.
    pub fn holds(&self, request: &Request<'_>, predicted: &Cost) -> bool {
        self.unmet(request, predicted).is_none()
    }

    /// The first condition that does not hold, by its key in the policy file.
    pub fn unmet(&self, request: &Request<'_>, predicted: &Cost) -> Option<&'static str> {
        let under = |prefixes: &[String], test: fn(&[u8], &forebay_proto::KeyRange) -> bool, keys| {
            prefixes.iter().any(|prefix| test(prefix.as_bytes(), keys))
        };
        if !self.rpcs.is_empty() && !self.rpcs.contains(&request.rpc) {
            return Some("rpcs");
        }
        if !self.subjects.is_empty() && !self.subjects.iter().any(|subject| subject.matches(request.client)) {
            return Some("subjects");
        }
        if !self.keys.is_empty()
            && (request.keys.is_empty() || !request.keys.iter().all(|keys| under(&self.keys, prefix::holds, keys)))
        {
            return Some("keys");
        }
        if !self.touching.is_empty() && !request.keys.iter().any(|keys| under(&self.touching, prefix::touches, keys)) {
            return Some("touching");
        }
        if self.elections && !request.elects {
            return Some("elections");
        }
        if self.min_objects.is_some_and(|least| predicted.objects < least.0) {
            return Some("minObjects");
        }
        if self.min_bytes.is_some_and(|least| predicted.load < least.0) {
            return Some("minBytes");
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use forebay_proto::KeyRange;

    use super::*;
    use crate::{Rpc, file};

    const FILE: &str = "
apiVersion: forebay.dev/v1alpha1
kind: TrafficPolicy
spec:
  flowRules:
    - {name: late, matchingPrecedence: 50, mode: Enforce, match: {rpcs: [Range]}, priorityLevel: catch-all}
    - {name: elections, matchingPrecedence: 10, mode: Enforce, match: {keys: [/leases/]}, priorityLevel: catch-all}
    - {name: tried, matchingPrecedence: 5, match: {touching: [/leases/, /jobs/]}, priorityLevel: catch-all}
    - {name: jobs, matchingPrecedence: 20, mode: Enforce, match: {touching: [/jobs/], minObjects: 10}, priorityLevel: catch-all}
    - name: greedy
      matchingPrecedence: 1
      mode: Enforce
      match: {}
      priorityLevel: catch-all
      distinguishBy: []
      limits: {requests: 1/h}
  namespaces:
    - {name: team, subjects: [user=a*], prefix: /teams/a/}
";

    fn policy(without: &str) -> Policy {
        let mut policy = file::load(FILE).unwrap_or_else(|problems| panic!("{problems:?}")).policy;
        policy.rules.retain(|rule| rule.name != without);
        policy
    }

    fn rule<'p>(
        policy: &'p Policy,
        client: &Client,
        rpc: Rpc,
        keys: &[KeyRange],
        objects: u64,
    ) -> (&'p str, Option<&'p str>) {
        let request = Request { keys, ..Request::new(client, rpc) };
        let class = policy.classify(&request, &Cost { objects, ..Cost::default() });
        (&policy.rule(class.rule).name, class.shadow.map(|rule| policy.rule(rule).name.as_str()))
    }

    #[test]
    fn the_first_matching_rule_applies_and_shadow_rules_only_count() {
        let (policy, client) = (policy("greedy"), Client::default());
        let key = |key: &'static str| KeyRange::Key(Bytes::from_static(key.as_bytes()));
        let all = KeyRange::all();
        for (rpc, keys, objects, wanted) in [
            (Rpc::Range, vec![key("/leases/a")], 1, ("elections", Some("tried"))),
            // Naming one privileged key among others does not help.
            (Rpc::Range, vec![key("/leases/a"), key("/b")], 1, ("late", Some("tried"))),
            (Rpc::Put, vec![key("/b")], 1, ("forebay-catch-all", None)),
            (Rpc::Range, vec![prefix::range(b"/jobs/")], 10, ("jobs", Some("tried"))),
            (Rpc::Range, vec![prefix::range(b"/jobs/")], 9, ("late", Some("tried"))),
            // A wider range does not avoid a restriction.
            (Rpc::Range, vec![all], 10, ("jobs", Some("tried"))),
            (Rpc::LeaseGrant, vec![], 0, ("forebay-catch-all", None)),
        ] {
            assert_eq!(rule(&policy, &client, rpc, &keys, objects), wanted, "{rpc} {keys:?}");
        }
    }

    #[test]
    fn no_file_overrides_the_admin_and_reserved_rules() {
        let (policy, client) = (policy(""), Client::default());
        let root = Client { user: Some("root".into()), ..Client::default() };
        for &rpc in Rpc::ALL {
            assert_eq!(rule(&policy, &root, rpc, &[], 0).0, "forebay-admin", "{rpc}");
            let own = rule(&policy, &client, rpc, &[], 0).0.starts_with("forebay-");
            assert_eq!(own, rpc.is_reserved() || matches!(rpc, Rpc::Unlock | Rpc::Resign), "{rpc}");
        }
    }

    #[test]
    fn the_admin_token_stays_exempt_if_the_file_names_other_admins() {
        let text = "apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec: {admin: [CN=ops]}";
        let policy = crate::file::load(text).unwrap().policy;
        let with_token = Client { listener: Some("admin".into()), ..Client::default() };
        let root = Client { user: Some("root".into()), ..Client::default() };
        assert_eq!(rule(&policy, &with_token, Rpc::Range, &[], 0).0, "forebay-admin");
        assert_ne!(rule(&policy, &root, Rpc::Range, &[], 0).0, "forebay-admin");
    }

    #[test]
    fn flows_follow_the_distinguishers_of_the_rule() {
        let policy = Policy { seed: 7, ..policy("greedy") };
        let flow = |policy: &Policy, user: &str, key: &str| {
            let client = Client { user: Some(user.into()), ..Client::default() };
            let keys = [KeyRange::Key(Bytes::copy_from_slice(key.as_bytes()))];
            let request = Request { keys: &keys, ..Request::new(&client, Rpc::Range) };
            policy.flow(policy.classify(&request, &Cost::default()).rule, &request)
        };
        assert_eq!(flow(&policy, "a", "/x"), flow(&policy, "a", "/y"));
        assert_ne!(flow(&policy, "a", "/x"), flow(&policy, "b", "/x"));
        let mut by_prefix = policy.clone();
        by_prefix.rules.iter_mut().for_each(|rule| rule.distinguish = vec![Distinguisher::Prefix(2)]);
        assert_eq!(flow(&by_prefix, "a", "/x/1"), flow(&by_prefix, "b", "/x/2"));
        assert_ne!(flow(&by_prefix, "a", "/x/1"), flow(&by_prefix, "a", "/y/1"));
        let other = Policy { seed: 8, ..policy.clone() };
        assert_ne!(flow(&policy, "a", "/x"), flow(&other, "a", "/x"));
    }

    #[test]
    fn a_client_is_confined_to_the_first_matching_namespace() {
        let policy = policy("");
        let user = |user: &str| Client { user: Some(user.into()), ..Client::default() };
        assert_eq!(policy.namespace(&user("alice")).map(|namespace| &namespace.prefix[..]), Some(&b"/teams/a/"[..]));
        assert_eq!(policy.namespace(&user("bob")), None);
    }

    #[test]
    fn the_user_matters_unless_an_earlier_namespace_matches() {
        let mut policy = policy("").with_namespace("/others/");
        assert!(policy.namespace_depends_on_user(&Client::default()));
        policy.namespaces.reverse();
        assert!(!policy.namespace_depends_on_user(&Client::default()));
    }
}
