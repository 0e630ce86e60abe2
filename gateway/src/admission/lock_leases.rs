//! Remembers the leases with which clients have taken locks, to recognize the deletes that release them.
//!
//! If a limit refused such a delete, the session would keep the key, and no other client would get the lock. The form
//! of the key is not enough to tell, because other keys end with numbers too.

use moka::{policy::EvictionPolicy, sync::Cache};

use crate::request::summary::RequestSummary;

const LEASES_MAX: u64 = 100_000;

pub(super) struct LockLeases(Cache<i64, ()>);

impl LockLeases {
    pub(super) fn new() -> LockLeases {
        LockLeases(Cache::builder().max_capacity(LEASES_MAX).eviction_policy(EvictionPolicy::lru()).build())
    }

    /// Notes a request that takes a lock, and marks one that releases it.
    pub(super) fn observe(&self, summary: &mut RequestSummary) {
        if summary.lease != 0 && summary.elects() {
            self.0.insert(summary.lease, ());
        } else if summary.lease_in_deleted_key().is_some_and(|lease| self.0.get(&lease).is_some()) {
            summary.releases = true;
        }
    }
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
            leases.observe(&mut summary);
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
