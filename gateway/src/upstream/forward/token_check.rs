//! Refuses simple tokens from before a restore, for which etcd would wait.
//!
//! A simple token ends in the raft index of its login, and etcd answers only once it has applied that index. A restore
//! begins the log anew, so calls with an old token hang. A direct client logs in again when its streams break. A
//! gateway's client keeps its streams, and needs "invalid auth token" instead.
//!
//! A restore breaks all connections. So before a call, a connection checks only tokens that may be older than itself.
//! It checks any other token when a call with it is late, because calls that hang would keep their seats.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use forebay_edge::{Body, grpc};
use forebay_policies::Rpc;
use forebay_proto::methods::{LEASE_KEEP_ALIVE, Method, TXN};
use futures::future::{self, BoxFuture, FutureExt as _};
use http::HeaderValue;
use tokio::time;

use super::direct_call::{own_call, send};
use crate::{
    own_calls::identity::{TOKEN, simple_token_index},
    upstream::{
        connections::connection::{Connection, ConnectionSlot},
        health::stall_check,
    },
};

/// How long a near member may take to check a token.
const CHECK_MAX: Duration = Duration::from_millis(300);

/// The indexes of the tokens that one connection must check.
pub(crate) struct TokenCheck {
    /// The highest index that the pool has sent.
    highest_sent: Arc<AtomicU64>,
    /// That index when the connection was opened.
    highest_old: u64,
    /// The lowest index for which a call has hung. It counts until the member has passed it.
    lowest_hung: AtomicU64,
    /// The highest index for which the member has answered.
    highest_passed: AtomicU64,
}

/// Marks the call that checks a token, which is not checked itself.
#[derive(Clone, Copy)]
struct CheckingCall;

impl TokenCheck {
    pub(crate) fn new(highest_sent: Arc<AtomicU64>) -> TokenCheck {
        let highest_old = highest_sent.load(Ordering::Relaxed);
        TokenCheck { highest_sent, highest_old, lowest_hung: AtomicU64::new(0), highest_passed: AtomicU64::new(0) }
    }

    /// Notes the token of a call. Returns its index unless the member is known to have applied that.
    pub(super) fn unconfirmed_index(&self, method: &Method, head: &http::request::Parts) -> Option<u64> {
        let index = simple_token_index(&head.headers)?;
        if index > self.highest_sent.load(Ordering::Relaxed) {
            self.highest_sent.fetch_max(index, Ordering::Relaxed);
        }
        let is_unconfirmed = !self.has_passed(index);
        // Some clients send their old token with the login that replaces it.
        (is_unconfirmed && method.rpc != Rpc::Authenticate && head.extensions.get::<CheckingCall>().is_none())
            .then_some(index)
    }

    /// Returns true if a call with this unconfirmed index must wait for [`is_from_before_restore`].
    pub(super) fn is_doubtful(&self, index: u64) -> bool {
        let hung = self.lowest_hung.load(Ordering::Relaxed);
        index <= self.highest_old || index >= hung && !self.has_passed(hung)
    }

    /// Notes that a call with this index has succeeded. With auth, every release checks the token of these methods.
    pub(super) fn succeeded(&self, rpc: Rpc, index: u64) {
        if matches!(rpc, Rpc::Range | Rpc::Put | Rpc::DeleteRange | Rpc::Txn) {
            self.highest_passed.fetch_max(index, Ordering::Relaxed);
        }
    }

    fn has_passed(&self, index: u64) -> bool {
        index <= self.highest_passed.load(Ordering::Relaxed)
    }
}

/// Resolves if a call that was sent with this index hangs because of it. Later calls are then checked first.
pub(super) async fn hangs(connection: &Arc<Connection>, method: &Method, index: u64) {
    let check = &connection.token_check;
    loop {
        time::sleep(connection.endpoint.round_trip.extend(CHECK_MAX)).await;
        if check.has_passed(index) {
            return future::pending().await;
        }
        if is_from_before_restore(connection, method, index).await {
            let lowest = |hung: u64| if check.has_passed(hung) { index } else { hung.min(index) };
            check.lowest_hung.update(Ordering::Relaxed, Ordering::Relaxed, lowest);
            return;
        }
    }
}

/// Returns true if the member is up to date and answers for index 0, but not for the token's index.
pub(super) fn is_from_before_restore<'a>(
    connection: &'a Arc<Connection>,
    method: &Method,
    index: u64,
) -> BoxFuture<'a, bool> {
    // Older releases renew leases with any token, and must go on with that.
    let path = if method.is_keep_alive() { LEASE_KEEP_ALIVE } else { TXN };
    let answered = async move {
        if is_answered(connection, path, index).await && path == TXN {
            connection.token_check.highest_passed.fetch_max(index, Ordering::Relaxed);
        }
        false
    };
    let overdue = async move {
        let patience = connection.endpoint.round_trip.extend(CHECK_MAX);
        time::sleep(patience).await;
        // The index is tried again, because the first attempt may still wait for a leader that has been replaced.
        stall_check::read_on(connection).await == Some(true)
            && time::timeout(patience, is_answered(connection, path, 0)).await == Ok(true)
            && time::timeout(patience, is_answered(connection, path, index)).await.is_err()
    };
    future::select(answered.boxed(), overdue.boxed()).map(|first| first.factor_first().0).boxed()
}

/// Sends an empty request with a made-up token. etcd waits for the index before it finds that the token is unknown, and
/// does no other work for it.
async fn is_answered(connection: &Arc<Connection>, path: &'static str, index: u64) -> bool {
    let token = HeaderValue::try_from(format!("forebay-check.{index}")).expect("it is ASCII");
    let mut call = own_call(path, Body::full(grpc::framed(b"")));
    call.request.headers_mut().insert(TOKEN, token);
    call.request.extensions_mut().insert(CheckingCall);
    send(ConnectionSlot { connection: Arc::clone(connection), permit: None }, *call).await.is_ok()
}
