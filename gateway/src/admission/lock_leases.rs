//! Remembers the locks that clients take, to recognize the requests that wait for them or release them.
//!
//! If a limit refused such a request, the session would keep the key, and no other client would get the lock. The form
//! of the key is not enough to tell, because other keys end with numbers too. But a client may take a lock through one
//! gateway and release it through another, so a delete also counts if its number looks like a lease of a member.

use std::{
    hash::{BuildHasher as _, RandomState},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use forebay_policies::{Client, prefix};
use moka::{policy::EvictionPolicy, sync::Cache};

use crate::request::summary::RequestSummary;

const LEASES_MAX: u64 = 100_000;
/// The longest time since the start of a member whose lease IDs are recognized. With two years, 3 % of all random
/// numbers of 64 bits are mistaken for such IDs.
const UPTIME_MAX: Duration = Duration::from_hours(2 * 365 * 24);
/// How far a member's clock may be ahead of the gateway's.
const CLOCK_SKEW_MAX: Duration = Duration::from_hours(24);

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
        let is_likely = |lease| self.leases.get(&lease).is_some() || looks_generated(lease, SystemTime::now());
        summary.follows_lock |= match (summary.range, &summary.keys[..]) {
            (None, _) => summary.lease_in_deleted_key().is_some_and(is_likely),
            (Some(range), [keys]) if range.seeks_predecessor => {
                *keys == prefix::range(keys.start())
                    && self.prefixes.get(&self.hasher.hash_one((client, keys.start()))).is_some()
            }
            (Some(_), _) => false,
        };
    }

    /// Notes that the upstream has accepted a request that takes a lock. Otherwise, a client that may only read could
    /// exempt its sorted reads of any prefix from the policy.
    pub(super) fn accepted(&self, client: &Client, summary: &RequestSummary) {
        for put in &summary.puts {
            self.prefixes.insert(self.hasher.hash_one((client, prefix::parent(summary.keys[put.key].start()))), ());
        }
    }
}

/// Returns true if a member may have chosen this lease ID. Bits 8 to 47 of such an ID are the low bits of a time in
/// milliseconds, which lies between the member's start and now. An ID without letters may be a decimal number instead,
/// and one without higher bits a MAC address.
fn looks_generated(lease: i64, now: SystemTime) -> bool {
    const TIME_MASK: u128 = (1 << 40) - 1;
    let latest = (now + CLOCK_SKEW_MAX).duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let age = latest.wrapping_sub(u128::from(lease.cast_unsigned() >> 8)) & TIME_MASK;
    age <= UPTIME_MAX.as_millis() && lease >> 48 != 0 && (0..16).any(|digit| (lease >> (4 * digit)) & 0xf > 9)
}

#[cfg(test)]
mod tests {
    use forebay_policies::Rpc;
    use forebay_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
    use prost::Message as _;

    use super::*;
    use crate::request::summary::scan;

    #[test]
    fn only_the_key_of_a_lock_is_released() {
        let leases = LockLeases::new();
        let elects = |rpc, message: Vec<u8>| {
            let mut summary = scan(rpc, &message.into()).expect("a valid message");
            leases.observe(&Client::default(), &mut summary);
            summary.elects()
        };
        let releases = |key: &str, range_end: &'static str| {
            let delete = DeleteRangeRequest { key: key.to_owned().into(), range_end: range_end.into(), prev_kv: false };
            elects(Rpc::DeleteRange, delete.encode_to_vec())
        };
        assert!(!releases("/lock/694d", ""));
        assert!(elects(
            Rpc::Put,
            PutRequest { key: "/lock/694d".into(), lease: 0x694d, ..Default::default() }.encode_to_vec()
        ));
        assert!(releases("/lock/694d", "") && elects(Rpc::Unlock, Vec::new()));
        assert!(!releases("/lock/694d", "z") && !releases("/jobs/1767000000123", ""));
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
        let elsewhere = format!("/lock/694d{:010x}04", now % (1 << 40));
        assert!(releases(&elsewhere, ""), "a lock that was taken through another gateway");
    }

    #[test]
    fn a_generated_lease_id_is_recognized_by_its_time() {
        let (id, start) = (0x694d_9b76_daa8_0004, UNIX_EPOCH + Duration::from_millis(0x19b_76da_a800));
        let days = |days: u64| Duration::from_hours(24 * days);
        let nows = [start - days(2), start - days(1), start, start + days(700), start + days(800)];
        assert_eq!(nows.map(|now| looks_generated(id, now)), [false, true, true, true, false]);
        assert!(!looks_generated(0x6940_9976_0008_0004, start) && !looks_generated(0x9b76_daa8_0004, start));
    }
}
