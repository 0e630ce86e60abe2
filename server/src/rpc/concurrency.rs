//! Functions that the Lock and Election services share. In etcd they are in the client's package `concurrency`.
//!
//! Each client that waits for a lock or an election puts a key under the same prefix. The client whose key was created
//! first has the lock, or is the leader.

use std::time::Duration;

use bytes::Bytes;
use forebay_proto::{
    Error,
    etcdserverpb::{
        Compare, DeleteRangeRequest, InternalRaftRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp,
        ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
        request_op::Request as Op,
        response_op::Response as PeerResponse,
    },
    mvccpb::{KeyValue, event::EventType},
};
use tokio::runtime::Handle;
use tonic::Status;

use super::local_client::LocalClient;

/// The TTL in seconds of a lease that is granted because the request has none.
const SESSION_TTL: i64 = 60;
/// How long a member that stops tries to delete the key of a waiting client. There may be no quorum any more.
const LEAVE_AT_STOP_MAX: Duration = Duration::from_secs(1);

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

fn by_creation(prefix: &Bytes, order: SortOrder) -> RangeRequest {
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

pub(super) fn put(key: &Bytes, value: Bytes, lease: i64) -> RequestOp {
    let put = PutRequest { key: key.clone(), value, lease, ..Default::default() };
    RequestOp { request: Some(Op::RequestPut(put)) }
}

pub(super) fn get(range: RangeRequest) -> RequestOp {
    RequestOp { request: Some(Op::RequestRange(range)) }
}

/// A transaction that deletes a key if it was created at this revision.
pub(super) fn delete(key: &Bytes, created: i64) -> TxnRequest {
    let delete = DeleteRangeRequest { key: key.clone(), ..Default::default() };
    let success = vec![RequestOp { request: Some(Op::RequestDeleteRange(delete)) }];
    TxnRequest { compare: vec![created_at(key, created)], success, failure: Vec::new() }
}

/// The first key in the response to an operation of a transaction.
pub(super) fn found(answer: &TxnResponse, operation: usize) -> Option<&KeyValue> {
    match &answer.responses.get(operation)?.response {
        Some(PeerResponse::ResponseRange(range)) => range.kvs.first(),
        _ => None,
    }
}

/// Returns the create revision of a key. The transaction must put the key if it does not exist, and otherwise read it,
/// as its first operation.
pub(super) fn created(answer: &TxnResponse) -> i64 {
    match found(answer, 0) {
        Some(before) => before.create_revision,
        None => answer.header.map_or(0, |header| header.revision),
    }
}

/// Waits until no key under `prefix` is older than `revision`.
async fn wait_for_those_before(caller: &LocalClient, prefix: &Bytes, revision: i64) -> Result<(), Status> {
    let last = RangeRequest { max_create_revision: revision - 1, ..by_creation(prefix, SortOrder::Descend) };
    loop {
        // The key is copied, so that the predecessor's value is not kept during the wait.
        let create = {
            let found = caller.range(&last).await?;
            let Some(predecessor) = found.kvs.first() else { return Ok(()) };
            let start_revision = found.header.map_or(0, |header| header.revision);
            WatchCreateRequest { key: Bytes::copy_from_slice(&predecessor.key), start_revision, ..Default::default() }
        };
        let mut watcher = caller.watch(create).await;
        while !watcher.next().await?.events.iter().any(|event| event.r#type() == EventType::Delete) {}
    }
}

/// The key of a waiting client. It is deleted when this value is dropped, so that a client that stops waiting does not
/// block the clients behind it.
pub(super) struct WaitingKey {
    caller: LocalClient,
    key: Bytes,
    /// The key's create revision.
    created: i64,
    is_kept: bool,
    /// The runtime for deleting the key, because a call may be dropped on any thread.
    runtime: Handle,
}

impl WaitingKey {
    pub(super) fn new(caller: &LocalClient, key: Bytes, created: i64) -> WaitingKey {
        WaitingKey { caller: caller.clone(), key, created, is_kept: false, runtime: Handle::current() }
    }

    /// Waits until this key is the oldest under `prefix`, and returns the header of the read that confirms it.
    ///
    /// Returns `None` if the key was deleted meanwhile: by the end of its lease, or for an earlier call with the same
    /// lease that was cancelled. The clients behind it then no longer wait for this one.
    pub(super) async fn wait_until_first(&self, prefix: &Bytes) -> Result<Option<ResponseHeader>, Status> {
        wait_for_those_before(&self.caller, prefix, self.created).await?;
        let own = self.caller.range(&RangeRequest { key: self.key.clone(), ..Default::default() }).await?;
        Ok(own.header.filter(|_| own.kvs.iter().any(|kv| kv.create_revision == self.created)))
    }

    /// Deletes the key now. A later delete could hit the client's next attempt, which uses the same key.
    pub(super) async fn leave(self) {
        let delete = delete(&self.key, self.created);
        let stopped = async {
            self.caller.member().draining().await;
            tokio::time::sleep(LEAVE_AT_STOP_MAX).await;
        };
        tokio::select! {
            () = delete_or_warn(&self.caller, &delete) => {}
            () = stopped => {}
        }
        self.keep();
    }

    /// Keeps the key when this value is dropped.
    pub(super) fn keep(mut self) {
        self.is_kept = true;
    }
}

impl Drop for WaitingKey {
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
        let (caller, delete) = (self.caller.clone(), delete(&self.key, self.created));
        self.runtime.spawn(async move { delete_or_warn(&caller, &delete).await });
    }
}

/// Deletes a key that the caller has put. If the caller's token or permission has ended while it waited, the member
/// does so in its own name.
async fn delete_or_warn(caller: &LocalClient, delete: &TxnRequest) {
    let denials = [Error::InvalidAuthToken, Error::AuthOldRevision, Error::UserEmpty, Error::PermissionDenied];
    let deleted = match caller.txn(delete).await {
        Err(status) if denials.iter().any(|denial| denial.matches(&status)) => {
            let (member, txn) = (caller.member(), Some(delete.clone()));
            let request = InternalRaftRequest { txn, ..Default::default() };
            member.propose(&member.auth().root(), request, member.internal_deadline()).await.map(drop)
        }
        deleted => deleted.map(drop),
    };
    if let Err(status) = deleted {
        // The key is deleted when its lease expires.
        tracing::warn!(error = status.message(), "failed to delete the key of a client that no longer waits");
    }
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
