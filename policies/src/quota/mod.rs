//! Quotas: limits for the data under a prefix.
//!
//! Only growth is refused. [`Writes`] describes what a request would write. A [`Ledger`] knows the usage of each
//! budget, including pending writes, and decides.
//!
//! | Request while a budget is full | Result |
//! |---|---|
//! | delete, lease revoke | passes |
//! | put of a new key | refused |
//! | update that makes its object smaller | passes |
//! | update with the same size | passes, except for `uncompactedBytes`, because every revision adds to it |
//! | update that makes its object larger | refused if the limit for bytes is reached |
//! | update of an object that Kubernetes is deleting | passes up to twice the limits for bytes |
//! | txn that puts and deletes | passes if it deletes as much as it adds |

mod kubernetes_write;
mod ledger;
mod prefix_index;
mod termination;
mod writes;

use std::{fmt, ops::ControlFlow};

use forebay_proto::KeyRange;

use crate::{Quota, prefix};
pub use kubernetes_write::KubernetesWrite;
pub use ledger::{Ledger, QuotaDenial, Usage};
pub use termination::is_termination;
pub use writes::{Branch, Writes};

/// A limited resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Resource {
    Objects,
    Bytes,
    ObjectBytes,
    UncompactedBytes,
}

/// Identifies a budget by the index of its quota and by its prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BudgetId {
    pub quota: usize,
    pub prefix: Vec<u8>,
}

/// The key ranges of all quotas, without overlaps.
pub fn ranges(quotas: &[Quota]) -> Vec<KeyRange> {
    let mut prefixes: Vec<&[u8]> = quotas.iter().map(|quota| &quota.prefix[..]).collect();
    prefixes.sort_unstable();
    // After sorting, all keys that begin with a prefix directly follow it.
    prefixes.dedup_by(|prefix, kept| prefix.starts_with(kept));
    prefixes.into_iter().map(prefix::range).collect()
}

/// The existing objects, as known to the process that decides.
pub trait Objects {
    /// The size of an object in bytes, key and value; `None` if the key does not exist.
    fn object(&self, key: &[u8]) -> Option<u64>;

    /// Calls `visit` for each object in a range with its size, in order, until `visit` breaks. An implementation that
    /// does not know the objects makes no call.
    fn each(&self, range: &KeyRange, visit: &mut dyn FnMut(&[u8], u64) -> ControlFlow<()>);
}

/// A budget that a request would exceed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaExceeded {
    pub quota: String,
    pub resource: Resource,
    pub prefix: Vec<u8>,
    pub used: u64,
    pub hard: u64,
    /// The amount that the request would add. For [`Resource::ObjectBytes`] it is the size of the object.
    pub requested: u64,
}

impl Quota {
    /// The prefix of the budget that a key belongs to; `None` if the quota does not apply to the key.
    pub fn budget<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        if !key.starts_with(&self.prefix) {
            return None;
        }
        let own = &key[..self.prefix.len()];
        // A key with fewer slashes belongs to its own folder, or to the prefix of the quota.
        Some(self.per.map_or(own, |depth| prefix::folder(key, depth)).max(own))
    }

    /// Returns true if both quotas divide the same keys into the same budgets.
    pub fn has_budgets_of(&self, other: &Quota) -> bool {
        self.per == other.per && self.prefix == other.prefix
    }

    /// Creates the error for an exceeded budget of this quota.
    pub fn exceeded(&self, resource: Resource, budget: &[u8], used: u64, hard: u64, requested: u64) -> QuotaExceeded {
        QuotaExceeded { quota: self.name.clone(), resource, prefix: budget.to_vec(), used, hard, requested }
    }

    fn first_exceeded(&self, used: &Usage) -> Option<(Resource, u64, u64)> {
        self.bounds(used).find(|(_, used, hard)| used > hard)
    }

    /// The part of its limit that the fullest resource uses.
    pub fn share_used(&self, used: &Usage) -> f64 {
        self.bounds(used).map(|(_, used, hard)| used as f64 / hard.max(1) as f64).fold(0.0, f64::max)
    }

    /// The limited resources, each with its usage and its limit.
    pub fn bounds(&self, used: &Usage) -> impl Iterator<Item = (Resource, u64, u64)> {
        let bounds = [
            (Resource::Objects, used.objects, self.hard.objects),
            (Resource::Bytes, used.bytes, self.hard.bytes),
            (Resource::UncompactedBytes, used.uncompacted_bytes, self.hard.uncompacted_bytes),
        ];
        bounds.into_iter().filter_map(|(resource, used, hard)| Some((resource, used, hard?)))
    }
}

impl Resource {
    /// The key in the policy file.
    pub fn name(self) -> &'static str {
        match self {
            Resource::Objects => "objects",
            Resource::Bytes => "bytes",
            Resource::ObjectBytes => "objectBytes",
            Resource::UncompactedBytes => "uncompactedBytes",
        }
    }
}

impl QuotaExceeded {
    /// The name of the quota, if the text is that of this error.
    pub fn quota_in(text: &str) -> Option<&str> {
        let (name, rest) = text.strip_prefix("forebay: quota ")?.split_once(' ')?;
        rest.starts_with("exceeded: ").then_some(name)
    }
}

/// The error text for clients. It differs from etcd's text for a full database, because clients and operators react to
/// that one differently.
impl fmt::Display for QuotaExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let QuotaExceeded { quota, resource, prefix, used, hard, requested } = self;
        let prefix = if prefix.is_empty() { "\"\"".to_owned() } else { prefix.escape_ascii().to_string() };
        match resource {
            Resource::ObjectBytes => {
                write!(
                    f,
                    "forebay: quota {quota} exceeded: an object of {requested} bytes under {prefix}, limited to {hard}"
                )
            }
            _ => {
                let resource = resource.name();
                write!(
                    f,
                    "forebay: quota {quota} exceeded: {used} of {hard} {resource} under {prefix} used, \
                     {requested} more requested"
                )
            }
        }
    }
}

#[cfg(test)]
mod tests;
