//! The key with which a client waits for a lock or an election.
//!
//! A call that ends early deletes its key, so that it does not block the clients behind it. The client may have called
//! again by then, at any member, and all calls with one lease share a key. A late delete must not take the lock from
//! such a call. So a call deletes the key only if nobody has put it since, and later calls put it again. A later call
//! at an etcd member does not, so it is not protected.
//!
//! A key that is the oldest when a call puts it is never deleted by that call. So a key that has never waited needs no
//! further put, as in etcd.

use std::time::Duration;

use bytes::Bytes;
use forebay_proto::{
    Error,
    etcdserverpb::{
        Compare, InternalRaftRequest, PutRequest, RangeRequest, ResponseHeader, TxnRequest, TxnResponse,
        WatchCreateRequest,
        compare::{CompareTarget, TargetUnion},
        range_request::SortOrder,
        response_op::Response,
    },
    mvccpb::{KeyValue, event::EventType},
};
use tokio::runtime::Handle;
use tonic::Status;

use super::{
    concurrency::{self, by_creation, created_at, get, put},
    local_client::LocalClient,
};
use crate::member::task_failed;

/// How long a member that stops tries to delete the key of a waiting client. There may be no quorum any more.
const LEAVE_AT_STOP_MAX: Duration = Duration::from_secs(1);

/// The key of a waiting client. It is deleted when this value is dropped.
pub(super) struct WaitingKey {
    caller: LocalClient,
    prefix: Bytes,
    key: Bytes,
    /// The key's create revision.
    pub(super) created: i64,
    /// The header of this call's last transaction. If the key is to be deleted, that is the one that has put it.
    header: ResponseHeader,
    /// True if the key was the oldest one in that transaction.
    was_first: bool,
    is_kept: bool,
    /// The runtime for deleting the key, because a call may be dropped on any thread.
    runtime: Handle,
}

impl WaitingKey {
    /// Puts the key of `lease` under `prefix`. Without a `value`, a key that exists keeps its own. Also returns the
    /// header of the transaction that has created or found the key.
    pub(super) async fn put(
        caller: &LocalClient,
        prefix: Bytes,
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<(WaitingKey, ResponseHeader), Status> {
        let key = concurrency::key(&prefix, lease);
        let create =
            PutRequest { key: key.clone(), value: value.clone().unwrap_or_default(), lease, ..Default::default() };
        loop {
            let (own, answer) = WaitingKey::put_if(caller, &prefix, 0, create.clone()).await?;
            let header = own.header;
            let Some(before) = found(&answer, 0) else { return Ok((own, header)) };
            let again = match &value {
                Some(value) if *value != before.value => create.clone(),
                _ if has_waited(caller, &prefix, own.created).await => touch(&key),
                _ => return Ok((own, header)),
            };
            // This fails if an earlier call has deleted the key meanwhile.
            let (own, answer) = WaitingKey::put_if(caller, &prefix, own.created, again).await?;
            if answer.succeeded {
                return Ok((own, header));
            }
        }
    }

    /// Puts a key if it has this create revision, and otherwise reads it.
    async fn put_if(
        caller: &LocalClient,
        prefix: &Bytes,
        created: i64,
        request: PutRequest,
    ) -> Result<(WaitingKey, TxnResponse), Status> {
        let (caller, prefix, key) = (caller.clone(), prefix.clone(), request.key.clone());
        let txn = TxnRequest {
            compare: vec![created_at(&key, created)],
            success: vec![put(request), get(oldest(&prefix))],
            failure: vec![get(RangeRequest { key: key.clone(), ..Default::default() }), get(oldest(&prefix))],
        };
        let task = async move {
            let answer = caller.txn(&txn).await?;
            let header = answer.header.unwrap_or_default();
            let put_created = if created == 0 { header.revision } else { created };
            let created = found(&answer, 0).map_or(put_created, |before| before.create_revision);
            let was_first = found(&answer, 1).is_none_or(|oldest| oldest.create_revision == created);
            // If the key is the oldest, another call may tell the client that it holds the lock.
            let is_kept = was_first || !answer.succeeded;
            let runtime = Handle::current();
            Ok((WaitingKey { caller, prefix, key, created, header, was_first, is_kept, runtime }, answer))
        };
        // A proposal cannot be cancelled. If the call is, the task drops its result, which deletes the key.
        tokio::spawn(task).await.map_err(task_failed)?
    }

    pub(super) fn key(&self) -> Bytes {
        self.key.clone()
    }

    /// Waits until this key is the oldest under its prefix, and returns the header of the request that confirms it.
    ///
    /// Returns `None` if the key was deleted meanwhile, for example by the end of its lease. The clients behind it then
    /// no longer wait for this one.
    pub(super) async fn wait_until_first(&self) -> Result<Option<ResponseHeader>, Status> {
        if self.was_first {
            return Ok(Some(self.header));
        }
        wait_for_those_before(&self.caller.clone().waiting_for_turn(), &self.prefix, self.created).await?;
        let own = self.caller.range(&RangeRequest { key: self.key(), ..Default::default() }).await?;
        match own.kvs.iter().find(|kv| kv.create_revision == self.created) {
            None => Ok(None),
            Some(kv) if kv.mod_revision == self.header.revision => Ok(own.header),
            // Another call has put the key, and could still delete it.
            Some(_) => {
                let (_, answer) =
                    WaitingKey::put_if(&self.caller, &self.prefix, self.created, touch(&self.key)).await?;
                Ok(answer.header.filter(|_| answer.succeeded))
            }
        }
    }

    /// Deletes the key before the call ends, because a member that stops waits only for calls.
    pub(super) async fn leave(self) {
        let delete = self.delete();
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

    /// A transaction that deletes the key unless it was put again.
    fn delete(&self) -> TxnRequest {
        let unchanged = Compare {
            target: CompareTarget::Mod as i32,
            target_union: Some(TargetUnion::ModRevision(self.header.revision)),
            ..created_at(&self.key, self.created)
        };
        concurrency::delete_if(unchanged)
    }
}

impl Drop for WaitingKey {
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
        let (caller, delete) = (self.caller.clone(), self.delete());
        self.runtime.spawn(async move { delete_or_warn(&caller, &delete).await });
    }
}

/// A request for the oldest key under `prefix`, without its value.
fn oldest(prefix: &Bytes) -> RangeRequest {
    RangeRequest { keys_only: true, ..concurrency::first(prefix) }
}

/// Returns false if a key is known to have been the oldest under `prefix` when it was created.
async fn has_waited(caller: &LocalClient, prefix: &Bytes, created: i64) -> bool {
    let then = caller.range(&RangeRequest { revision: created, serializable: true, ..oldest(prefix) }).await;
    !then.is_ok_and(|then| then.kvs.iter().any(|oldest| oldest.create_revision == created))
}

/// A put that changes only the mod revision and the version of a key.
fn touch(key: &Bytes) -> PutRequest {
    PutRequest { key: key.clone(), ignore_value: true, ignore_lease: true, ..Default::default() }
}

/// The first key in the response to an operation of a transaction.
fn found(answer: &TxnResponse, operation: usize) -> Option<&KeyValue> {
    match &answer.responses.get(operation)?.response {
        Some(Response::ResponseRange(range)) => range.kvs.first(),
        _ => None,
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
