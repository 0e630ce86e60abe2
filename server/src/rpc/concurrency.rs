//! Functions that the Lock and Election services share. In etcd they are in the client's package `concurrency`.
//!
//! Each client that waits for a lock or an election puts a key under the same prefix. The client whose key was created
//! first has the lock, or is the leader.

use bytes::Bytes;
use forebay_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    range_request::{SortOrder, SortTarget},
    request_op::Request as Op,
};
use tonic::Status;

use super::local_client::LocalClient;

/// The TTL in seconds of a lease that is granted because the request has none.
const SESSION_TTL: i64 = 60;

/// Returns the lease of a request, or grants a new one.
pub(super) async fn session(caller: &LocalClient, lease: i64) -> Result<i64, Status> {
    match lease {
        0 => Ok(caller.grant(&LeaseGrantRequest { id: 0, ttl: SESSION_TTL }).await?.id),
        lease => Ok(lease),
    }
}

/// The prefix of all keys that belong to the lock or election `name`.
pub(super) fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The end of the range with all keys under a prefix.
pub(super) fn end(prefix: &[u8]) -> Bytes {
    let name = prefix.strip_suffix(b"/").expect("a prefix ends in a slash");
    [name, b"0"].concat().into()
}

/// The key of the client that has `lease`.
pub(super) fn key(prefix: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    [prefix, format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
}

/// A request for the key under `prefix` that was created first.
pub(super) fn first(prefix: &Bytes) -> RangeRequest {
    by_creation(prefix, SortOrder::Ascend)
}

/// A request for the oldest or the newest key under `prefix`.
pub(super) fn by_creation(prefix: &Bytes, order: SortOrder) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: end(prefix),
        limit: 1,
        sort_order: order as i32,
        sort_target: SortTarget::Create as i32,
        ..Default::default()
    }
}

/// A comparison that is true if the key has this create revision. 0 means that the key does not exist.
pub(super) fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}

pub(super) fn put(put: PutRequest) -> RequestOp {
    RequestOp { request: Some(Op::RequestPut(put)) }
}

pub(super) fn get(range: RangeRequest) -> RequestOp {
    RequestOp { request: Some(Op::RequestRange(range)) }
}

/// A transaction that deletes the key of a comparison if that is true.
pub(super) fn delete_if(compare: Compare) -> TxnRequest {
    let delete = DeleteRangeRequest { key: compare.key.clone(), ..Default::default() };
    let success = vec![RequestOp { request: Some(Op::RequestDeleteRange(delete)) }];
    TxnRequest { compare: vec![compare], success, failure: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_id_in_a_key_is_formatted_as_hex_like_in_go() {
        for (lease, expected) in [(5, "p/5"), (0x7e, "p/7e"), (-1, "p/-1"), (i64::MIN, "p/-8000000000000000")] {
            assert_eq!(key(&prefix(b"p"), lease), expected);
        }
        assert_eq!((prefix(b""), end(&prefix(b"a"))), ("/".into(), "a0".into()));
    }
}
