//! A policy in the form that requests are checked with: rules in matching order, names resolved, defaults set.

use std::{collections::HashSet, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    Distinguisher, IdentitySource, Mode, Network, OnLimit, Rpc, Scope, Subject,
    units::{Percent, Quantity, Rate},
};

/// A policy for requests. It comes from [`crate::file::load`] or [`Policy::builtin`].
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    pub name: String,
    /// Identifies the content of the file, without its comments and layout. Empty for the built-in policy. Ends with
    /// `-shadow` after [`Policy::shadowed`].
    pub digest: String,
    /// The sources of clients' names. The first one with a value is used.
    pub identity: Vec<IdentitySource>,
    /// Peers whose identity metadata is trusted.
    pub trusted_peers: Vec<Network>,
    /// The rules in the order in which they are compared. The first ones are built in, see [`crate::builtin`]. The last
    /// one matches all requests.
    pub rules: Vec<Rule>,
    pub levels: Vec<Level>,
    pub quotas: Vec<Quota>,
    /// Clients that see only a part of the key space. The first match is used.
    pub namespaces: Vec<Namespace>,
    /// A secret seed for the hashes of flows. So no client can search for a flow that shares another client's queue.
    /// The gateway sets it to a random number.
    pub seed: u64,
}

/// An index into [`Policy::rules`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RuleId(pub usize);

/// An index into [`Policy::levels`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LevelId(pub usize);

/// A flow rule: like a flow schema of Kubernetes, but with limits.
#[derive(Clone, Debug, PartialEq)]
pub struct Rule {
    pub name: String,
    /// A hash of the name, used in accounts and flows.
    pub key: u64,
    pub precedence: u32,
    pub mode: Mode,
    pub matches: Match,
    pub distinguish: Vec<Distinguisher>,
    pub level: LevelId,
    /// The limits of each flow.
    pub limits: Limits,
    /// The limits of all flows of the rule together.
    pub total: Limits,
    pub on_limit: OnLimit,
    pub scope: Scope,
}

impl Rule {
    /// Returns true if this is the same rule as `other`, perhaps of another policy, and has the same rates.
    pub fn has_rates_of(&self, other: &Rule) -> bool {
        let rates = |limits: &Limits| (limits.requests, limits.burst, limits.load, limits.load_burst);
        self.key == other.key
            && rates(&self.limits) == rates(&other.limits)
            && rates(&self.total) == rates(&other.total)
    }
}

/// The conditions of a rule. All conditions that are set must hold.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Match {
    /// The client is one of these. An empty list means all clients.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub subjects: Vec<Subject>,
    /// The method is one of these. An empty list means all methods.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rpcs: Vec<Rpc>,
    /// All keys of the request are under these prefixes. Use it for rules that give privileges: a request does not get
    /// them by naming one such key among others.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// Some key of the request may be under these prefixes. Use it for rules that restrict: a request cannot avoid them
    /// by a wider range.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub touching: Vec<String>,
    /// The request writes a key of a lock or an election, as etcd's clients do. Only a built-in rule uses it.
    #[serde(skip)]
    pub elections: bool,
    /// The predicted response has at least this number of objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_objects: Option<Quantity>,
    /// The request and its predicted response have at least this number of bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_bytes: Option<Quantity>,
}

/// The limits of a flow or a rule. A field that is not set means no limit.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Limits {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests: Option<Rate>,
    /// Maximum number of requests at once after a pause. The default is the number for one second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub burst: Option<Quantity>,
    /// Load is requests × objects × object size: the bytes read and written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load: Option<Rate>,
    /// Maximum load at once after a pause. The default is the load for one second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_burst: Option<Quantity>,
    /// Maximum number of concurrent unary requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub concurrency: Option<u32>,
    /// Maximum number of open watches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watches: Option<u32>,
    /// Maximum number of open streams.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub streams: Option<u32>,
    /// Maximum size of a request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_bytes: Option<Quantity>,
    /// Maximum number of operations in a txn.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ops: Option<u32>,
    /// Maximum number of objects in the response to a range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub objects: Option<Quantity>,
    /// Maximum number of objects that a txn may read in its ranges, see [`Request::scanned`](crate::Request::scanned).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub txn_objects: Option<Quantity>,
}

impl Limits {
    /// Returns true if there are no limits.
    pub fn is_empty(&self) -> bool {
        *self == Limits::default()
    }
}

/// A priority level: a share of the upstream's concurrency, and queues for requests that exceed it.
#[derive(Clone, Debug, PartialEq)]
pub struct Level {
    pub name: String,
    /// True if requests of this level neither wait nor count.
    pub exempt: bool,
    /// The level's part of the concurrency is `shares` divided by the sum of all levels. Other levels may use its idle
    /// part.
    pub shares: u32,
    /// The fraction of the level's part that other levels may use while it is idle. The rest stays reserved,
    /// except for one request of a level that could not run otherwise.
    pub lendable: Percent,
    /// The fraction by which the level may exceed its own part while others are idle; `None` for no limit.
    pub borrowing: Option<Percent>,
    /// Number of queues. With more queues, it is less likely that two flows share one.
    pub queues: u32,
    /// Number of queues that a flow may use. With more queues, a flow finds an idle one sooner, but can also fill more
    /// of them.
    pub hand_size: u32,
    /// Maximum number of requests in a queue. A long queue absorbs bursts. A short one refuses requests before a long
    /// wait makes them useless.
    pub queue_length: u32,
    /// Maximum waiting time in a queue. etcd's clients give up after 5 s.
    pub max_wait: Duration,
    pub codel: Codel,
}

/// The condition under which a queue counts as overloaded. It then serves the newest request first, and drops requests
/// that have waited for `target`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Codel {
    /// A wait up to this time does not mean overload. With a small target, waits stay short. But clients that wait for
    /// each response before the next request are refused, although a little patience would be enough.
    pub target: Duration,
    /// The time for which waits must exceed the target.
    pub interval: Duration,
    /// True if the queue must also have grown by half or overflowed since the target was exceeded. Otherwise it holds a
    /// burst, or clients that wait for their responses, and can serve all of them.
    pub needs_growth: bool,
}

/// A quota for the data under a prefix. The terms are those of Kubernetes' ResourceQuota.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quota {
    pub name: String,
    pub mode: Mode,
    pub prefix: Vec<u8>,
    /// If set, each folder up to this number of slashes has its own budget. Otherwise there is one budget.
    pub per: Option<u8>,
    pub hard: HardLimits,
    /// The usage at which warnings begin.
    pub warn_at: Percent,
    /// True if updates that do not make an object larger pass while the quota is exceeded.
    pub allow_updates: bool,
}

/// The limits of a quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardLimits {
    pub objects: Option<u64>,
    /// The size of all keys and values, in their newest revisions.
    pub bytes: Option<u64>,
    /// The size of one object: key and value.
    pub object_bytes: Option<u64>,
    /// The size of all keys and values, in all revisions that are not compacted.
    pub uncompacted_bytes: Option<u64>,
}

/// A prefix that some clients are restricted to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    pub name: String,
    pub subjects: Vec<Subject>,
    pub prefix: Vec<u8>,
    /// True if requests that are not only about keys are refused: snapshots, compactions, users. etcd's grpc-proxy
    /// passes them.
    pub keys_only: bool,
}

impl Namespace {
    /// Returns true if the method does the same in every namespace, and without one.
    pub fn is_shared(rpc: Rpc) -> bool {
        matches!(
            rpc,
            Rpc::LeaseGrant
                | Rpc::LeaseRevoke
                | Rpc::LeaseKeepAlive
                | Rpc::LeaseLeases
                | Rpc::MemberList
                | Rpc::Status
                | Rpc::AuthStatus
                | Rpc::Authenticate
                | Rpc::HealthCheck
                | Rpc::HealthWatch
                | Rpc::HealthList
        )
    }

    /// Returns true if the namespace's clients may not call this method at all. They may list alarms.
    pub fn refuses(&self, rpc: Rpc) -> bool {
        let is_about_keys = matches!(
            rpc,
            Rpc::Range
                | Rpc::RangeStream
                | Rpc::Put
                | Rpc::DeleteRange
                | Rpc::Txn
                | Rpc::Watch
                | Rpc::LeaseTimeToLive
                | Rpc::Lock
                | Rpc::Unlock
                | Rpc::Campaign
                | Rpc::Leader
                | Rpc::Observe
                | Rpc::Proclaim
                | Rpc::Resign
        );
        self.keys_only && !is_about_keys && rpc != Rpc::Alarm && !Namespace::is_shared(rpc)
    }
}

impl Match {
    /// Returns true if the match names prefixes, and none has a key under this one.
    pub(crate) fn is_outside(&self, prefix: &str) -> bool {
        let is_outside = |other: &String| are_disjoint(other.as_bytes(), prefix.as_bytes());
        [&self.keys, &self.touching].into_iter().any(|keys| !keys.is_empty() && keys.iter().all(is_outside))
    }
}

/// Returns true if no key begins with both prefixes.
fn are_disjoint(one: &[u8], other: &[u8]) -> bool {
    !one.starts_with(other) && !other.starts_with(one)
}

impl Policy {
    /// Restricts every client to the keys under a prefix, as `grpc-proxy --namespace` does.
    pub fn with_namespace(mut self, prefix: &str) -> Policy {
        let (name, subjects) = ("namespace".to_owned(), vec![Subject::Everybody]);
        self.namespaces.push(Namespace { name, subjects, prefix: prefix.as_bytes().to_vec(), keys_only: false });
        self
    }

    /// Returns true after [`Policy::with_namespace`], whose namespace is the only kind that allows all methods.
    pub fn has_namespace_of_flag(&self) -> bool {
        self.prefix_of_flag().is_some()
    }

    /// The prefix that was given to [`Policy::with_namespace`].
    pub fn prefix_of_flag(&self) -> Option<&[u8]> {
        self.namespaces.iter().find(|namespace| !namespace.keys_only).map(|namespace| &namespace.prefix[..])
    }

    /// The names of the namespaces that `next` has removed, or given another prefix.
    pub fn namespaces_moved_by(&self, next: &Policy) -> Vec<&str> {
        let kept: HashSet<_> = next.namespaces.iter().map(|namespace| (&namespace.name, &namespace.prefix)).collect();
        let moved = self.namespaces.iter().filter(|namespace| !kept.contains(&(&namespace.name, &namespace.prefix)));
        moved.map(|namespace| namespace.name.as_str()).collect()
    }

    /// Returns false if [`Policy::with_namespace`] keeps all clients from the keys under this prefix.
    pub fn lets_clients_reach(&self, prefix: &[u8]) -> bool {
        self.namespaces.iter().all(|namespace| namespace.keys_only || !are_disjoint(&namespace.prefix, prefix))
    }

    /// The names of the file's rules and quotas that apply to no key under this prefix.
    pub fn names_outside(&self, prefix: &str) -> Vec<&str> {
        let rules = self.rules.iter().filter(|rule| !rule.is_ours() && rule.matches.is_outside(prefix));
        let quotas = self.quotas.iter().filter(|quota| are_disjoint(&quota.prefix, prefix.as_bytes()));
        rules.map(|rule| rule.name.as_str()).chain(quotas.map(|quota| quota.name.as_str())).collect()
    }

    /// The name under which a cluster stores the policy's quotas.
    pub fn stored_name(&self) -> &str {
        if self.name.is_empty() { "policy" } else { &self.name }
    }

    /// The quotas that a cluster stores: those that are not in Shadow mode.
    pub fn enforced_quotas(&self) -> Vec<Quota> {
        self.quotas.iter().filter(|quota| quota.mode == Mode::Enforce).cloned().collect()
    }

    /// The names of the file's rules and namespaces that apply only to clients with a certificate.
    pub fn names_needing_certificates(&self) -> Vec<&str> {
        let rules = self.rules.iter().filter(|rule| !rule.is_ours()).map(|rule| (&rule.name, &rule.matches.subjects));
        let namespaces = self.namespaces.iter().map(|namespace| (&namespace.name, &namespace.subjects));
        let is_common_name = |subject: &Subject| matches!(subject, Subject::CommonName(_));
        rules
            .chain(namespaces)
            .filter(|(_, subjects)| !subjects.is_empty() && subjects.iter().all(is_common_name))
            .map(|(name, _)| name.as_str())
            .collect()
    }

    /// The rule with this ID, which must come from this policy.
    pub fn rule(&self, id: RuleId) -> &Rule {
        &self.rules[id.0]
    }

    /// The level with this ID, which must come from this policy.
    pub fn level(&self, id: LevelId) -> &Level {
        &self.levels[id.0]
    }

    /// Returns true if a rule of the file has such a limit, for each flow or in total.
    pub fn has_limit(&self, is_set: impl Fn(&Limits) -> bool) -> bool {
        let mut own = self.rules.iter().filter(|rule| !rule.is_ours());
        own.any(|rule| is_set(&rule.limits) || is_set(&rule.total))
    }

    /// Returns true if an identity source, a rule or a namespace uses the user agents of clients.
    pub fn uses_agents(&self) -> bool {
        self.identity.contains(&IdentitySource::UserAgent) || self.subjects().any(Subject::is_agent)
    }

    /// Returns true if an identity source, a rule or a namespace uses the names that trusted peers send in metadata.
    pub fn uses_metadata(&self) -> bool {
        self.identity.iter().any(|source| matches!(source, IdentitySource::Metadata(_)))
            || self.subjects().any(|subject| matches!(subject, Subject::Metadata(_)))
    }

    /// The subjects of all rules and namespaces.
    fn subjects(&self) -> impl Iterator<Item = &Subject> {
        let rules = self.rules.iter().flat_map(|rule| &rule.matches.subjects);
        rules.chain(self.namespaces.iter().flat_map(|namespace| &namespace.subjects))
    }

    /// The same policy in Shadow mode: every rule and quota only counts, except the built-in rules.
    pub fn shadowed(mut self) -> Policy {
        self.rules.iter_mut().filter(|rule| !rule.is_ours()).for_each(|rule| rule.mode = Mode::Shadow);
        self.quotas.iter_mut().for_each(|quota| quota.mode = Mode::Shadow);
        self.digest.push_str("-shadow");
        self
    }

    /// Changes the mode of a rule of the file; `None` if there is no such rule. The digest then ends with `+NAME` for
    /// each rule that differs from the file, so that it tells this policy from that of another gateway.
    pub fn with_mode(mut self, name: &str, mode: Mode) -> Option<Policy> {
        let rule = self.rules.iter_mut().find(|rule| rule.name == name && !rule.is_ours())?;
        if std::mem::replace(&mut rule.mode, mode) != mode {
            let mut parts: Vec<&str> = self.digest.split('+').collect();
            match parts[1..].binary_search(&name) {
                Ok(at) => _ = parts.remove(1 + at),
                Err(at) => parts.insert(1 + at, name),
            }
            self.digest = parts.join("+");
        }
        Some(self)
    }
}

impl Rule {
    /// Returns true if the rule is built in.
    pub fn is_ours(&self) -> bool {
        self.name.starts_with(OURS)
    }
}

/// The names of built-in rules begin with this.
pub(crate) const OURS: &str = "forebay-";
