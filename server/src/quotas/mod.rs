//! Quotas: limits for the data under a prefix. The leader of the cluster enforces them exactly.
//!
//! The leader decides before a write is appended to the log, because only the leader knows all earlier writes: those
//! that are stored, and those that are proposed but not applied. So the log has no refused writes. This matters if an
//! etcd member is in the same cluster, or takes over the data directory: it applies all entries of the log. If quotas
//! were checked when an entry is applied, etcd would apply writes that Forebay members refuse, and would have different
//! data.
//!
//! | Member that receives a write | What happens |
//! |---|---|
//! | the leader | It decides. If only pending writes leave no room, the write waits for them ([`Ledger`]). |
//! | another Forebay member | It asks the leader to decide and to propose the write. |
//! | an etcd member | Quotas are not enforced; see [`RECORDS`]. |
//!
//! A new leader knows all pending writes once it has applied all entries of earlier terms. Its proposals are bound to
//! its term, so a write that it has admitted cannot be appended by another leader.
//!
//! The quotas are stored in keys, one for each policy that defines any. So they are replicated, compacted, backed up
//! and restored like any other key. etcd ignores them.

mod admin;
mod propose;

use std::{
    ops::ControlFlow,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

pub(crate) use admin::QUOTAS_PATH;
pub(crate) use propose::{ForwardedProposal, PROPOSE, peer_status};

use forebay_keyspace::{Change, Keyspace, Snapshot, Version};
use forebay_policies::{
    Quota,
    file::{QUOTAS_MAX, quotas_from_json},
    prefix,
    quota::{self, Branch, Ledger, Objects, QuotaDenial, Usage, Writes},
};
use forebay_proto::{
    KeyRange,
    etcdserverpb::{InternalRaftRequest, TxnRequest, request_op::Request},
    own_keys::{QUOTA_RECORDS, is_own_key},
    txn_operations,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// The prefix of the keys with the quotas. There is one key for each policy, with its quotas in JSON.
///
/// Quotas are enforced while a Forebay member leads. In a mixed cluster, they are not enforced while an etcd member
/// leads, nor for writes that clients send to an etcd member.
pub(crate) const RECORDS: &[u8] = QUOTA_RECORDS.as_bytes();

/// Returns true for the keys with the quotas. Their values must stay in memory.
pub(crate) fn is_record(key: &[u8]) -> bool {
    key.starts_with(RECORDS)
}

/// How long a decision blocks its thread for the keyspace, and then pauses.
const KEYSPACE_WAIT_MAX: Duration = Duration::from_millis(5);
/// The number of changes after which requests that wait for the usage get their turn.
const CHANGES_PER_LOCK: usize = 1024;

/// The quotas, and the data for decisions about them.
#[derive(Debug)]
pub(crate) struct Quotas {
    keyspace: Arc<Mutex<Keyspace>>,
    /// Set if there are any quotas.
    any: AtomicBool,
    /// Set if a key with quotas has changed since usage was last counted.
    outdated: AtomicBool,
    /// Set if the last attempt to lock the keyspace for a decision has failed.
    is_keyspace_busy: AtomicBool,
    /// Held by the request that keeps trying meanwhile.
    busy_turn: tokio::sync::Mutex<()>,
    /// To avoid a deadlock, lock the keyspace before this.
    state: Mutex<QuotaState>,
    /// Notified when a pending write is done.
    done: Notify,
}

#[derive(Debug, Default)]
struct QuotaState {
    ledger: Ledger,
    /// The records from which the ledger has its quotas.
    records: Arc<[Record]>,
    /// The term in which this member leads and knows all pending writes.
    settled: u64,
    /// The term in which the pending writes in the ledger were admitted.
    term: u64,
    /// The last term whose leader was found to be an etcd member, and when.
    etcd_leader: Option<(u64, std::time::Instant)>,
}

/// The enforced quotas of one policy.
#[derive(Debug)]
struct Record {
    policy: String,
    quotas: Vec<Quota>,
}

impl Quotas {
    /// Reads the quotas from the keyspace, and counts the usage.
    pub(crate) fn new(keyspace: Arc<Mutex<Keyspace>>) -> Quotas {
        let (any, outdated, is_keyspace_busy, busy_turn) = Default::default();
        let quotas = Quotas {
            keyspace,
            any,
            outdated,
            is_keyspace_busy,
            busy_turn,
            state: Mutex::default(),
            done: Notify::new(),
        };
        quotas.reload(&quotas.keyspace.lock());
        quotas
    }

    /// Updates the usage after an entry was applied.
    pub(crate) fn observe(&self, changes: &[Change]) {
        if changes.iter().any(|change| change.version.key().starts_with(RECORDS)) {
            self.outdated.store(true, Ordering::Relaxed);
        }
        if !self.any() {
            return;
        }
        let mut state = self.state.lock();
        for (index, Change { version, prev }) in changes.iter().enumerate() {
            if (index + 1) % CHANGES_PER_LOCK == 0 {
                MutexGuard::bump(&mut state);
            }
            let before = prev.as_ref().map(Version::size);
            match version.is_tombstone() {
                true => state.ledger.delete(version.key(), before.unwrap_or(0)),
                false => state.ledger.put(version.key(), before, version.size()),
            }
        }
    }

    /// Updates the usage after a compaction removed a version.
    pub(crate) fn compacted(&self, version: &Version) {
        if self.any() {
            self.state.lock().ledger.compact(version.key(), version.size());
        }
    }

    /// Takes over quotas that have changed. Call this after a batch was applied. Only new budgets are counted, because
    /// all writes wait meanwhile.
    pub(crate) fn refresh(&self, keyspace: &Keyspace) {
        if !self.outdated.swap(false, Ordering::Relaxed) {
            return;
        }
        let quotas = self.read_records(keyspace);
        let state = self.state.lock();
        if quotas == state.ledger.quotas() {
            return;
        }
        let added = quotas.iter().filter(|quota| !state.ledger.counts(quota)).cloned().collect();
        let mut ledger = Ledger::new(quotas);
        ledger.copy_usage(&state.ledger);
        drop(state);
        ledger.copy_usage(&count(keyspace, added));
        self.replace(keyspace, ledger);
    }

    /// Reads the quotas from a keyspace, and counts the usage.
    pub(crate) fn reload(&self, keyspace: &Keyspace) {
        self.replace(keyspace, count(keyspace, self.read_records(keyspace)));
    }

    /// Reads the records, and returns all their quotas.
    fn read_records(&self, keyspace: &Keyspace) -> Vec<Quota> {
        let records = recorded(&keyspace.snapshot());
        let quotas = records.iter().flat_map(|record| &record.quotas).cloned().collect();
        self.state.lock().records = records.into();
        quotas
    }

    fn replace(&self, keyspace: &Keyspace, ledger: Ledger) {
        self.any.store(!ledger.quotas().is_empty(), Ordering::Release);
        let mut state = self.state.lock();
        let before = std::mem::replace(&mut state.ledger, ledger);
        state.ledger.carry(before, &StoredObjects(keyspace.snapshot()));
        // There may be pending writes to which no quota applied until now. They are unknown here.
        state.settled = 0;
        drop(state);
        self.done.notify_waiters();
    }

    /// Records that requests were applied, or never will be.
    pub(crate) fn done(&self, ids: impl Iterator<Item = u64>) {
        if !self.any() {
            return;
        }
        let mut state = self.state.lock();
        if ids.fold(false, |any, id| state.ledger.done(id) | any) {
            drop(state);
            self.done.notify_waiters();
        }
    }

    /// Records that this member no longer leads.
    pub(crate) fn step_down(&self) {
        let mut state = self.state.lock();
        state.ledger.forget();
        state.settled = 0;
        drop(state);
        self.done.notify_waiters();
    }

    /// Returns true if a quota applies to this request. Quotas do not refuse Forebay's own keys. Otherwise a quota for
    /// all keys could prevent its own increase, or keep gateways from dividing their rates.
    pub(crate) fn applies_to(&self, request: &InternalRaftRequest) -> bool {
        self.any() && {
            let state = self.state.lock();
            put_keys(request).any(|key| !is_own_key(key) && state.ledger.is_about(key))
        }
    }

    fn is_settled(&self, term: u64) -> bool {
        self.state.lock().settled == term
    }

    /// Records that all entries of earlier terms are applied.
    fn settle(&self, term: u64) {
        let mut state = self.state.lock();
        if state.term != term {
            state.ledger.forget();
            state.term = term;
        }
        state.settled = term;
    }

    /// Decides about a request in a term. An admitted request counts as pending until [`Quotas::done`]. If this member
    /// does not know all pending writes of the term yet, the request must wait.
    ///
    /// The keyspace may be locked for seconds, for example by a large deletion. Only one request then keeps trying, so
    /// that the threads stay free for other clients.
    async fn admit(&self, id: u64, term: u64, request: &InternalRaftRequest) -> Result<(), QuotaDenial> {
        let mut turn = None;
        loop {
            if turn.is_none() && self.is_keyspace_busy.load(Ordering::Relaxed) {
                turn = Some(self.busy_turn.lock().await);
            }
            let decision = self.try_admit(id, term, request);
            self.is_keyspace_busy.store(decision.is_none(), Ordering::Relaxed);
            match decision {
                Some(decision) => return decision,
                None => tokio::time::sleep(KEYSPACE_WAIT_MAX).await,
            }
        }
    }

    fn try_admit(&self, id: u64, term: u64, request: &InternalRaftRequest) -> Option<Result<(), QuotaDenial>> {
        let keyspace = self.keyspace.try_lock_for(KEYSPACE_WAIT_MAX)?;
        let view = StoredObjects(keyspace.snapshot());
        let writes = writes_of(request, &view);
        let mut state = self.state.lock();
        Some(if state.settled == term { state.ledger.admit(id, &writes, &view) } else { Err(QuotaDenial::Wait) })
    }

    /// Describes the `most` fullest budgets. `describe` gets the quota, the budget's prefix and its usage.
    pub(crate) fn fullest<T>(&self, most: usize, mut describe: impl FnMut(&Quota, &[u8], &Usage) -> T) -> Vec<T> {
        let state = self.state.lock();
        let budgets = state.ledger.fullest(most).into_iter();
        budgets.map(|(id, usage)| describe(&state.ledger.quotas()[id.quota], &id.prefix, usage)).collect()
    }

    fn any(&self) -> bool {
        self.any.load(Ordering::Acquire)
    }
}

/// Counts the usage of these quotas.
fn count(keyspace: &Keyspace, quotas: Vec<Quota>) -> Ledger {
    let mut ledger = Ledger::new(quotas);
    for range in quota::ranges(ledger.quotas()) {
        keyspace.for_each_version(&range, &mut |version, is_newest| match version.is_tombstone() || !is_newest {
            true => ledger.keep(version.key(), version.size()),
            false => ledger.put(version.key(), None, version.size()),
        });
    }
    ledger
}

/// The quotas of all policies, ordered by key, up to the maximum number.
fn recorded(snapshot: &Snapshot<'_>) -> Vec<Record> {
    let (mut records, mut room) = (Vec::new(), QUOTAS_MAX);
    snapshot.scan(&prefix::range(RECORDS), snapshot.revision(), &mut |record| {
        let key = record.key().escape_ascii();
        let mut quotas = match quotas_from_json(record.value()) {
            Ok(quotas) => quotas,
            Err(error) => {
                tracing::error!(%key, error, "cannot parse these stored quotas; they are not enforced");
                return ControlFlow::Continue(());
            }
        };
        let left_out: Vec<String> = quotas.drain(room.min(quotas.len())..).map(|quota| quota.name).collect();
        room -= quotas.len();
        if !quotas.is_empty() {
            records.push(Record { policy: String::from_utf8_lossy(&record.key()[RECORDS.len()..]).into(), quotas });
        }
        if left_out.is_empty() {
            return ControlFlow::Continue(());
        }
        tracing::error!(%key, ?left_out, "more than {QUOTAS_MAX} quotas: these and later records are not enforced");
        ControlFlow::Break(())
    });
    records
}

/// The stored objects, as the ledger reads them.
struct StoredObjects<'s>(Snapshot<'s>);

impl StoredObjects<'_> {
    fn revision(&self) -> i64 {
        self.0.revision()
    }
}

impl Objects for StoredObjects<'_> {
    fn object(&self, key: &[u8]) -> Option<u64> {
        self.0.get(key, self.0.revision()).as_ref().map(Version::size)
    }

    fn each(&self, range: &KeyRange, visit: &mut dyn FnMut(&[u8], u64) -> ControlFlow<()>) {
        self.0.scan(range, self.0.revision(), &mut |version| visit(version.key(), version.size()));
    }
}

/// The writes of a request. Empty if the request can only delete.
fn writes_of<'r>(request: &'r InternalRaftRequest, view: &StoredObjects<'_>) -> Writes<'r> {
    if let Some(put) = &request.put {
        return Writes::of_put(put);
    }
    let certain = &mut |txn: &TxnRequest| Branch::certain(txn, view.revision(), view);
    request.txn.as_ref().map_or_else(Writes::default, |txn| Writes::of_txn(txn, certain))
}

/// All keys that a request may put.
fn put_keys(request: &InternalRaftRequest) -> impl Iterator<Item = &[u8]> {
    let put = request.put.iter().map(|put| &put.key[..]);
    put.chain(request.txn.iter().flat_map(txn_operations).filter_map(|request| match request {
        Request::RequestPut(put) => Some(&put.key[..]),
        _ => None,
    }))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn decisions_wait_for_a_locked_keyspace_without_blocking_their_thread() {
        let keyspace = Arc::new(Mutex::new(Keyspace::new()));
        let (quotas, request) = (Quotas::new(keyspace.clone()), InternalRaftRequest::default());
        quotas.settle(1);
        let mut decisions = Box::pin(futures::future::join_all((0..20).map(|id| quotas.admit(id, 1, &request))));
        {
            let _applying = keyspace.lock();
            assert!((&mut decisions).now_or_never().is_none());
        }
        assert!(quotas.busy_turn.try_lock().is_err(), "one request tries for all");
        assert!(decisions.await.iter().all(Result::is_ok));
    }
}
