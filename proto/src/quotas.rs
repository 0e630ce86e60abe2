//! The method by which a gateway sends quotas to a Forebay member. It is our own method, so an etcd does not know it.

use bytes::Bytes;
use prost::Message;

use crate::etcdserverpb::ResponseHeader;

/// The path of the method. It is unary, from [`HoldRequest`] to [`HoldResponse`].
pub const HOLD: &str = "/forebay.v1.Quotas/Hold";

/// Asks a member to enforce quotas.
#[derive(Clone, PartialEq, Message)]
pub struct HoldRequest {
    /// The name of the policy. The new quotas replace all earlier ones of this policy.
    #[prost(string, tag = "1")]
    pub policy: String,
    /// The quotas as JSON, with the keys of a policy file. If empty, nothing is changed, and the response only reports
    /// the current state.
    #[prost(bytes = "bytes", tag = "2")]
    pub quotas: Bytes,
}

/// Reports the enforced quotas.
#[derive(Clone, PartialEq, Message)]
pub struct HoldResponse {
    /// The same header as in all responses.
    #[prost(message, optional, tag = "1")]
    pub header: Option<ResponseHeader>,
    /// True if the members enforce quotas. They do not while a member of the cluster is an etcd.
    #[prost(bool, tag = "2")]
    pub held: bool,
    /// The quotas of the policy as JSON; empty if it has none.
    #[prost(bytes = "bytes", tag = "3")]
    pub quotas: Bytes,
    /// The usage of the budgets of all policies, at most a thousand.
    #[prost(message, repeated, tag = "4")]
    pub usage: Vec<BudgetUsage>,
    /// The quotas of all other policies. Older members do not send them.
    #[prost(message, repeated, tag = "5")]
    pub others: Vec<PolicyQuotas>,
}

/// The stored quotas of one policy.
#[derive(Clone, PartialEq, Message)]
pub struct PolicyQuotas {
    /// The name of the policy.
    #[prost(string, tag = "1")]
    pub policy: String,
    /// Its quotas as JSON.
    #[prost(bytes = "bytes", tag = "2")]
    pub quotas: Bytes,
}

/// The usage of a budget.
#[derive(Clone, PartialEq, Message)]
pub struct BudgetUsage {
    /// The name of the quota.
    #[prost(string, tag = "1")]
    pub quota: String,
    /// The prefix of the budget.
    #[prost(bytes = "bytes", tag = "2")]
    pub prefix: Bytes,
    /// Number of keys.
    #[prost(uint64, tag = "3")]
    pub objects: u64,
    /// The size of all keys and values, in their newest revisions.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
    /// The size of all keys and values, in all revisions that are not compacted.
    #[prost(uint64, tag = "5")]
    pub uncompacted_bytes: u64,
    /// The limits, because two policies may have quotas of one name. Older members do not send them.
    #[prost(message, optional, tag = "6")]
    pub hard: Option<BudgetLimits>,
}

/// The limits for the numbers of a [`BudgetUsage`].
#[derive(Clone, Copy, PartialEq, Message)]
pub struct BudgetLimits {
    /// See [`BudgetUsage::objects`].
    #[prost(uint64, optional, tag = "1")]
    pub objects: Option<u64>,
    /// See [`BudgetUsage::bytes`].
    #[prost(uint64, optional, tag = "2")]
    pub bytes: Option<u64>,
    /// See [`BudgetUsage::uncompacted_bytes`].
    #[prost(uint64, optional, tag = "3")]
    pub uncompacted_bytes: Option<u64>,
}
