//! Builds and sends the request that asks the upstream whether the mirror may answer a read.
//!
//! One small request with the caller's own token checks everything at once:
//!
//! - Revision: its header contains the revision that is safe to read at. The request is linearizable, unless the reads
//!   that it serves are serializable.
//! - Token: the request fails if the token is invalid, or if there is none while auth is enabled.
//! - Permission: every range to be read stands in the branch of the txn that is not taken. etcd never evaluates this
//!   branch, but checks the permission for it. So a range that the user may not read fails the request, and no key is
//!   read.
//! - Compaction: the lowest past revision to be read at stands in the branch that is taken, in a read of a single key.
//!   The request fails if that revision is compacted.
//!
//! Without ranges, the request is a plain read of one key, which is cheaper.

use std::{collections::HashSet, time::Duration};

use bytes::Bytes;
use forebay_proto::{
    KeyRange,
    etcdserverpb::{RangeRequest, RequestOp, ResponseHeader, TxnRequest, request_op},
    methods::RANGE,
};
use prost::Message;
use tonic::Status;

use crate::own_calls::{caller::UpstreamCaller, identity::CallerIdentity};

/// Most ranges in one request. This is etcd's default `--max-txn-ops`.
pub(super) const RANGES_MAX: usize = 128;
/// Most bytes in the keys of several ranges. Every etcd accepts a request of this size.
const BYTES_MAX: usize = 256 << 10;
/// The key that a request reads if it checks no range.
const DEFAULT_KEY: Bytes = Bytes::from_static(b"\0");

/// The response to the request.
pub(super) type QuorumReadResult = Result<AnyResponse, Status>;

/// The header with which every response of the KV and Lease services begins. Other fields are skipped.
#[derive(Clone, PartialEq, Message)]
pub(super) struct AnyResponse {
    #[prost(message, optional, tag = "1")]
    pub(super) header: Option<ResponseHeader>,
}

/// Checks that the upstream must make for one read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadCheck {
    /// The range that the caller must be allowed to read. `None` if the caller has no identity to check.
    pub(crate) range: Option<KeyRange>,
    /// The revision that must not be compacted, or 0.
    pub(crate) revision: i64,
}

/// Checks that the upstream must make for all reads of one round.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadChecks {
    ranges: HashSet<KeyRange>,
    /// The size of their keys.
    bytes: usize,
    /// The lowest revision that must not be compacted, or 0.
    revision: i64,
}

/// The request of one round.
#[derive(Clone, Debug, PartialEq)]
enum QuorumReadRequest {
    Range(RangeRequest),
    Txn(TxnRequest),
}

impl ReadChecks {
    /// Sends the request for these checks.
    pub(super) async fn send(
        &self,
        caller: &UpstreamCaller,
        identity: &CallerIdentity,
        serializable: bool,
        timeout: Duration,
    ) -> QuorumReadResult {
        match self.request(serializable) {
            QuorumReadRequest::Range(range) => caller.unary(RANGE, &range, identity, timeout).await,
            QuorumReadRequest::Txn(txn) => caller.read_txn(&txn, identity, timeout).await,
        }
    }

    /// The number of different ranges.
    pub(super) fn ranges(&self) -> usize {
        self.ranges.len()
    }

    /// Adds the checks for one more read. Returns false if there is no room for them.
    pub(crate) fn add(&mut self, read_check: &ReadCheck, ranges_max: usize) -> bool {
        if let Some(range) = &read_check.range
            && !self.ranges.contains(range)
        {
            let (key, range_end) = range.key_and_range_end();
            let bytes = self.bytes + key.len() + range_end.len();
            if self.ranges.len() >= ranges_max || (bytes > BYTES_MAX && !self.ranges.is_empty()) {
                return false;
            }
            self.bytes = bytes;
            self.ranges.insert(range.clone());
        }
        if read_check.revision > 0 && (self.revision == 0 || read_check.revision < self.revision) {
            self.revision = read_check.revision;
        }
        true
    }

    /// Builds the request for all checks. Without ranges, it reads [`DEFAULT_KEY`], and fails if the caller may not
    /// read that key.
    fn request(&self, serializable: bool) -> QuorumReadRequest {
        let own = RangeRequest { key: DEFAULT_KEY, revision: self.revision, serializable, ..Default::default() };
        if self.ranges.is_empty() {
            return QuorumReadRequest::Range(own);
        }
        let op = |range| RequestOp { request: Some(request_op::Request::RequestRange(range)) };
        // Read a key that the user wants to read anyway. A missing permission for another key would fail the request.
        let readable = self.ranges.iter().map(|range| range.key_and_range_end().0).min();
        let taken = RangeRequest { key: readable.unwrap_or_default(), ..own };
        let success = if self.revision > 0 { vec![op(taken)] } else { Vec::new() };
        let failure = self.ranges.iter().map(|range| op(permission_check(range, serializable))).collect();
        QuorumReadRequest::Txn(TxnRequest { compare: Vec::new(), success, failure })
    }
}

fn permission_check(range: &KeyRange, serializable: bool) -> RangeRequest {
    let (key, range_end) = range.key_and_range_end();
    RangeRequest { key, range_end, serializable, limit: 1, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_check(range: Option<(&'static [u8], &'static [u8])>, revision: i64) -> ReadCheck {
        let range = range.map(|(key, end)| KeyRange::new(Bytes::from_static(key), Bytes::from_static(end)));
        ReadCheck { range, revision }
    }

    const KEY: Bytes = Bytes::from_static(b"\0");

    #[test]
    fn b26_without_a_token_the_quorum_read_is_a_read_of_one_key() {
        let mut checks = ReadChecks::default();
        assert!(checks.add(&read_check(None, 0), RANGES_MAX));
        let expected = RangeRequest { key: KEY, ..Default::default() };
        assert_eq!(checks.request(false), QuorumReadRequest::Range(expected.clone()));
        for revision in [9, 7, 8] {
            assert!(checks.add(&read_check(None, revision), RANGES_MAX));
        }
        assert_eq!(checks.request(false), QuorumReadRequest::Range(RangeRequest { revision: 7, ..expected }));
    }

    #[test]
    fn b33_with_a_token_every_range_is_asked_for_in_the_branch_that_is_not_taken() {
        let mut checks = ReadChecks::default();
        for _ in 0..2 {
            assert!(checks.add(&read_check(Some((b"b", b"")), 0), RANGES_MAX));
            assert!(checks.add(&read_check(Some((b"c", b"\0")), 0), RANGES_MAX));
        }
        let QuorumReadRequest::Txn(txn) = checks.request(false) else { panic!("a txn") };
        assert!(txn.compare.is_empty() && txn.success.is_empty());
        assert_eq!(txn.failure.len(), 2, "each range once");
        assert!(checks.add(&read_check(Some((b"b", b"d")), 5), RANGES_MAX));
        let QuorumReadRequest::Txn(txn) = checks.request(true) else { panic!("a txn") };
        let ranges = |ops: &[RequestOp]| -> Vec<RangeRequest> {
            ops.iter()
                .map(|op| match &op.request {
                    Some(request_op::Request::RequestRange(range)) => range.clone(),
                    other => panic!("{other:?}"),
                })
                .collect()
        };
        let taken = ranges(&txn.success);
        assert_eq!((taken[0].key.as_ref(), taken[0].range_end.as_ref(), taken[0].revision), (&b"b"[..], &b""[..], 5));
        assert!(ranges(&txn.failure).iter().all(|range| range.serializable && range.revision == 0));
    }

    #[test]
    fn a_txn_has_no_more_ops_than_etcd_takes() {
        let mut checks = ReadChecks::default();
        let range = |at: usize| ReadCheck { range: Some(KeyRange::Key(Bytes::from(at.to_string()))), revision: 0 };
        assert!((0..RANGES_MAX).all(|at| checks.add(&range(at), RANGES_MAX)));
        assert!(!checks.add(&range(RANGES_MAX), RANGES_MAX) && checks.add(&range(0), RANGES_MAX));
    }
}
