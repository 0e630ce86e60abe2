//! Remembers the locks that clients take, to recognize the reads that wait for them and the deletes that release them.
//!
//! If a limit refused such a request, the session would keep the key, and no other client would get the lock. The form
//! of the key is not enough to tell, because other keys end with numbers too.

use std::hash::{BuildHasher as _, RandomState};

use forebay_policies::Client;
use forebay_proto::{KeyRange, prefix_end};
use moka::{policy::EvictionPolicy, sync::Cache};

use crate::request::summary::RequestSummary;

const LEASES_MAX: u64 = 100_000;

pub(super) struct LockLeases {
    leases: Cache<i64, ()>,
    /// The hashes of clients with the prefixes of their locks.
    prefixes: Cache<u64, ()>,
    hasher: RandomState,
}

impl LockLeases {
    pub(super) fn new() -> LockLeases {
        LockLeases {
            leases: Cache::builder().max_capacity(LEASES_MAX).eviction_policy(EvictionPolicy::lru()).build(),
            prefixes: Cache::builder().max_capacity(LEASES_MAX).eviction_policy(EvictionPolicy::lru()).build(),
            hasher: RandomState::new(),
        }
    }

    /// Notes a request that takes a lock, and marks one that waits for it or releases it.
    pub(super) fn observe(&self, client: &Client, summary: &mut RequestSummary) {
        if summary.lease != 0 && summary.elects() {
            return self.leases.insert(summary.lease, ());
        }
        let has_lock_key = || summary.lease_in_key().is_some_and(|lease| self.leases.get(&lease).is_some());
        let waits_under = |prefix| self.prefixes.get(&self.hasher.hash_one((client, prefix))).is_some();
        summary.follows_lock |= match (summary.range, &summary.keys[..]) {
            (None, _) => summary.writes_max() == 1 && has_lock_key(),
            (Some(_), [KeyRange::Key(key)]) => has_lock_key() && waits_under(lock_prefix(key)),
            (Some(range), [keys]) if range.seeks_predecessor => {
                let prefix = keys.start();
                *keys == KeyRange::new(prefix.to_vec().into(), prefix_end(prefix)) && waits_under(prefix)
            }
            (Some(_), _) => false,
        };
    }

    /// Notes that the upstream has accepted a request that takes a lock. Otherwise, a client that may only read could
    /// exempt its sorted reads of any prefix from the policy.
    pub(super) fn accepted(&self, client: &Client, summary: &RequestSummary) {
        for put in &summary.puts {
            self.prefixes.insert(self.hasher.hash_one((client, lock_prefix(summary.keys[put.key].start()))), ());
        }
    }
}

/// Returns a lock's key without the lease's ID.
fn lock_prefix(key: &[u8]) -> &[u8] {
    &key[..key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1)]
}

#[cfg(test)]
mod tests {
    use forebay_policies::Rpc;
    use forebay_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
    use prost::Message as _;

    use super::*;
    use crate::request::summary::scan;

    #[test]
    fn only_the_key_of_a_lock_that_was_taken_is_released() {
        let leases = LockLeases::new();
        let elects = |rpc, message: Vec<u8>| {
            let mut summary = scan(rpc, &message.into()).expect("a valid message");
            leases.observe(&Client::default(), &mut summary);
            summary.elects()
        };
        let releases = |key: &'static str, range_end: &'static str| {
            let delete = DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false };
            elects(Rpc::DeleteRange, delete.encode_to_vec())
        };
        assert!(!releases("/lock/694d", ""));
        assert!(elects(
            Rpc::Put,
            PutRequest { key: "/lock/694d".into(), lease: 0x694d, ..Default::default() }.encode_to_vec()
        ));
        assert!(releases("/lock/694d", "") && elects(Rpc::Unlock, Vec::new()));
        assert!(!releases("/lock/694d", "z") && !releases("/jobs/1767000000123", ""));
    }
}
