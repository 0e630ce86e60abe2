//! Lets Kubernetes compact a member whose memory is full.
//!
//! Before each compaction, an API server claims it with a write. If that were refused like other new data, nothing
//! would ever free the history that fills the memory.

use std::time::{Duration, Instant};

use forebay_proto::etcdserverpb::{RequestOp, TxnRequest, request_op::Request};

use super::{MemoryLimit, take_turn};

/// The key to which API servers write the revision of their next compaction.
const CLAIM_KEY: &[u8] = b"compact_rev_key";
/// The longest such key with the prefix that a proxy's `--namespace` adds.
const KEY_LEN_MAX: usize = 256;
/// The most digits of a revision.
const REVISION_LEN_MAX: usize = 19;
/// The shortest time between two claims, so that claims cannot take the remaining memory.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

impl MemoryLimit {
    /// Returns true if new data is refused, but this txn is an exception.
    pub(crate) fn admits_compaction_claim(&self, txn: &TxnRequest) -> bool {
        self.check_room().is_err()
            && is_claim(txn)
            && take_turn(&mut self.compaction_claimed_at.lock(), Instant::now(), INTERVAL_MIN)
    }
}

fn is_claim(txn: &TxnRequest) -> bool {
    let [RequestOp { request: Some(Request::RequestPut(put)) }] = &txn.success[..] else { return false };
    let only_reads = txn.failure.iter().all(|op| matches!(op.request, Some(Request::RequestRange(_))));
    let is_claim_key = put.key.ends_with(CLAIM_KEY) && put.key.len() <= KEY_LEN_MAX;
    is_claim_key && put.value.len() <= REVISION_LEN_MAX && !put.ignore_value && only_reads
}

#[cfg(test)]
mod tests {
    use forebay_proto::etcdserverpb::PutRequest;

    use super::*;

    #[test]
    fn a_claim_may_have_the_prefix_of_a_namespace() {
        let claims = |key: String| {
            let put = PutRequest { key: key.into(), value: "12".into(), ..Default::default() };
            let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
            is_claim(&TxnRequest { success, ..Default::default() })
        };
        let prefixes = ["", "/a/", &"a".repeat(KEY_LEN_MAX)];
        assert_eq!(prefixes.map(|prefix| claims(format!("{prefix}compact_rev_key"))), [true, true, false]);
        assert!(!claims("compact_rev_key/1".into()));
    }

    #[test]
    fn refused_claims_do_not_delay_the_next_one() {
        let (mut claimed_at, start) = (None, Instant::now());
        let is_admitted =
            |millis: &u64| take_turn(&mut claimed_at, start + Duration::from_millis(*millis), INTERVAL_MIN);
        let admitted: Vec<u64> = (0..2500).step_by(100).filter(is_admitted).collect();
        assert_eq!(admitted, [0, 1000, 2000]);
    }
}
