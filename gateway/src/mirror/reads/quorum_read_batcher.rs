//! Batches quorum reads: one small request to the upstream serves all reads that were waiting when it began.
//!
//! Each such request is a round. A read that arrives during a round must not use that round, because its revision may
//! be older than the read. The read waits for the next round, as in etcd's own ReadIndex loop. So the number of
//! rounds does not grow with the number of reads.
//!
//! The rounds of a [`BatchKey`] follow each other, with two exceptions. Reads that do not fit into one request get
//! several rounds at once. And the next round does not wait for one that is late, because its member may be slow.
//!
//! Reads of different identities never share a round, because the upstream also checks the caller's token with it (see
//! `quorum_read_request`).

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use forebay_proto::Error;
use futures::{FutureExt as _, future::join_all};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, oneshot},
    time::{self, Instant},
};
use tonic::Status;

use super::{
    quorum_read_request::{QuorumReadResult, RANGES_MAX, ReadCheck, ReadChecks},
    token_locator::TokenLocator,
};
use crate::{
    clock::upstream_timeout,
    mirror::metrics::MirrorMetrics,
    monotonic_reads::rollback_detector::{Rollback, RollbackDetector},
    own_calls::{caller::UpstreamCaller, identity::CallerIdentity},
};

/// How long the upstream may take for one round. etcd's own limit for a quorum read is 7 s.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a particular member has to confirm a token, in addition to the time of a quick round. It is short because a
/// revocation must take effect within a second.
const TOKEN_TIMEOUT: Duration = Duration::from_millis(400);
/// How long a read waits in total, including the round before its own.
const WAIT_MAX: Duration = Duration::from_secs(7);
/// How often a round is sent if users or roles change each time.
const ATTEMPTS_MAX: usize = 5;
/// The most rounds of one key that begin together.
const PARALLEL_MAX: usize = 16;
/// Rounds are late after this many times the duration of a quick one, but not before `LATE_MIN`.
const LATE_FACTOR: u32 = 4;
const LATE_MIN: Duration = Duration::from_millis(20);
/// How often late rounds of all keys may be overtaken at the same time. If all members are slow, more rounds do harm.
const OVERTAKEN_MAX: usize = 32;

/// Runs the quorum-read rounds of a mirror. Clones share them.
#[derive(Clone)]
pub(crate) struct QuorumReadBatcher(Arc<BatcherState>);

struct BatcherState {
    caller: UpstreamCaller,
    token_locator: TokenLocator,
    rollback_detector: Arc<RollbackDetector>,
    /// Called if the upstream contradicts its own past, before any waiting read gets the result.
    report_rollback: Box<dyn Fn(Rollback) + Send + Sync>,
    metrics: MirrorMetrics,
    /// Batches that wait for their round. A key has an entry only while its rounds are running.
    groups: Mutex<HashMap<BatchKey, VecDeque<PendingBatch>>>,
    /// When the last successful quorum-read round began.
    last_round: Mutex<Option<Instant>>,
    /// The most ranges in one round. It shrinks if the upstream has a low `--max-txn-ops`.
    ranges_max: AtomicUsize,
    /// About the shortest duration of recent rounds.
    quickest: Mutex<Duration>,
    /// See [`OVERTAKEN_MAX`].
    overtaken: Arc<Semaphore>,
}

/// Reads with the same key can share a round.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct BatchKey {
    identity: CallerIdentity,
    serializable: bool,
    /// True for reads at a past revision. If that revision is compacted, the whole round fails, so reads of the present
    /// must not share it.
    past: bool,
    kind: RoundKind,
}

/// The reason for a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum RoundKind {
    /// Calls of clients. They ask again if the round is refused.
    Shared,
    /// One call, for which a refusal is final.
    Alone,
    /// The repeated checks of open watches. They can be thousands, and no client's call must wait for them.
    Recheck,
}

impl BatchKey {
    fn of(kind: RoundKind, identity: &CallerIdentity, serializable: bool, read_check: &ReadCheck) -> BatchKey {
        BatchKey { identity: identity.clone(), serializable, past: read_check.revision > 0, kind }
    }
}

/// The reads that share one round.
#[derive(Default)]
struct PendingBatch {
    checks: ReadChecks,
    waiting: Vec<oneshot::Sender<Result<i64, Status>>>,
}

impl QuorumReadBatcher {
    pub(crate) fn new(
        caller: UpstreamCaller,
        rollback_detector: Arc<RollbackDetector>,
        report_rollback: impl Fn(Rollback) + Send + Sync + 'static,
        metrics: MirrorMetrics,
    ) -> QuorumReadBatcher {
        let report_rollback = Box::new(report_rollback);
        QuorumReadBatcher(Arc::new(BatcherState {
            caller,
            token_locator: TokenLocator::new(),
            rollback_detector,
            report_rollback,
            metrics,
            groups: Mutex::default(),
            last_round: Mutex::default(),
            ranges_max: AtomicUsize::new(RANGES_MAX),
            quickest: Mutex::new(TIMEOUT),
            overtaken: Arc::new(Semaphore::new(OVERTAKEN_MAX)),
        }))
    }

    /// Joins the next round. Returns a revision that the upstream had at some time after this call, if the upstream
    /// allows everything in `read_check`.
    ///
    /// A serializable round needs no quorum. Its revision is that of the member that answered.
    ///
    /// If a round is refused, the reason may be another read in it. The caller must then ask again
    /// [`alone`](QuorumReadBatcher::alone), or pass its request on to the upstream.
    pub(crate) async fn authorize(
        &self,
        identity: &CallerIdentity,
        serializable: bool,
        read_check: &ReadCheck,
    ) -> Result<i64, Status> {
        self.join_round(BatchKey::of(RoundKind::Shared, identity, serializable, read_check), read_check).await
    }

    /// Like [`QuorumReadBatcher::authorize`], for the permission of an open watch.
    pub(crate) async fn recheck(&self, identity: &CallerIdentity, read_check: ReadCheck) -> Result<i64, Status> {
        self.join_round(BatchKey::of(RoundKind::Recheck, identity, true, &read_check), &read_check).await
    }

    async fn join_round(&self, batch_key: BatchKey, read_check: &ReadCheck) -> Result<i64, Status> {
        let (began, serializable) = (Instant::now(), batch_key.serializable);
        let answer = {
            let mut groups = self.0.groups.lock();
            let is_idle = !groups.contains_key(&batch_key);
            let batches = groups.entry(batch_key.clone()).or_default();
            let ranges_max = self.0.ranges_max.load(Ordering::Relaxed);
            if !batches.back_mut().is_some_and(|last| last.checks.add(read_check, ranges_max)) {
                let mut batch = PendingBatch::default();
                assert!(batch.checks.add(read_check, 1), "an empty round has room for one");
                batches.push_back(batch);
            }
            let (sender, answer) = oneshot::channel();
            batches.back_mut().expect("a batch was pushed if there was none").waiting.push(sender);
            if is_idle {
                tokio::spawn(run(Arc::clone(&self.0), batch_key));
            }
            answer
        };
        self.0.metrics.joined_round();
        let answered = upstream_timeout(WAIT_MAX, answer).await.unwrap_or_else(|_| Ok(Err(Error::Timeout.into())));
        let revision = answered.unwrap_or_else(|_| Err(Status::unavailable("the gateway is shutting down")))?;
        if !serializable {
            let mut last = self.0.last_round.lock();
            // The round began later than this call. The earlier time is the safe one.
            if last.is_none_or(|other| other < began) {
                *last = Some(began);
            }
        }
        Ok(revision)
    }

    /// Returns when the last shared round began that a quorum answered.
    pub(crate) fn last_round(&self) -> Option<Instant> {
        *self.0.last_round.lock()
    }

    pub(crate) fn forget_last_round(&self) {
        *self.0.last_round.lock() = None;
    }

    /// Like [`QuorumReadBatcher::authorize`], but in a round of its own. So a refusal is about this caller.
    pub(crate) async fn alone(
        &self,
        identity: &CallerIdentity,
        serializable: bool,
        read_check: &ReadCheck,
    ) -> Result<i64, Status> {
        let mut checks = ReadChecks::default();
        assert!(checks.add(read_check, 1), "an empty round has room for one");
        self.0.metrics.joined_round();
        self.0.run_round(&BatchKey::of(RoundKind::Alone, identity, serializable, read_check), &checks).await
    }
}

/// Runs the rounds of one key until no read waits.
async fn run(shared: Arc<BatcherState>, batch_key: BatchKey) {
    while let Some(batches) = shared.next_batches(&batch_key) {
        let mut rounds = Box::pin(answer(Arc::clone(&shared), batch_key.clone(), batches));
        let late_after = LATE_MIN.max(LATE_FACTOR * *shared.quickest.lock());
        if time::timeout(late_after, &mut rounds).await.is_ok() {
            continue;
        }
        match Arc::clone(&shared.overtaken).try_acquire_owned() {
            Ok(permit) => drop(tokio::spawn(rounds.map(|()| drop(permit)))),
            Err(_) => rounds.await,
        }
    }
}

/// Runs a round for each batch, and passes the result to its reads.
async fn answer(shared: Arc<BatcherState>, batch_key: BatchKey, batches: Vec<PendingBatch>) {
    let (shared, batch_key) = (&shared, &batch_key);
    let round = |batch: PendingBatch| async move {
        let answer = shared.run_round(batch_key, &batch.checks).await;
        for waiting in batch.waiting {
            // This fails if the caller is gone, which is fine.
            let _ = waiting.send(answer.clone());
        }
    };
    join_all(batches.into_iter().map(round)).await;
}

impl BatcherState {
    /// Takes the batches for the next rounds of a key. Removes the key if there are none.
    fn next_batches(&self, batch_key: &BatchKey) -> Option<Vec<PendingBatch>> {
        let mut groups = self.groups.lock();
        let Some(batches) = groups.get_mut(batch_key).filter(|batches| !batches.is_empty()) else {
            groups.remove(batch_key);
            return None;
        };
        Some(batches.drain(..batches.len().min(PARALLEL_MAX)).collect())
    }

    async fn run_round(&self, batch_key: &BatchKey, checks: &ReadChecks) -> Result<i64, Status> {
        let (before, began) = (self.rollback_detector.position(), Instant::now());
        let response = self.send_until_decided(batch_key, checks).await;
        let took = began.elapsed();
        self.metrics.round(took);
        if response.is_ok() {
            let mut quickest = self.quickest.lock();
            *quickest = took.min(*quickest + *quickest / 16 + Duration::from_micros(100));
        }
        if response.as_ref().is_err_and(|status| Error::TooManyOps.matches(status)) {
            self.ranges_max.fetch_min((checks.ranges() / 2).max(1), Ordering::Relaxed);
        }
        let header = response?.header.ok_or_else(|| Status::internal("the upstream's response has no header"))?;
        let checked = match batch_key.serializable {
            true => self.rollback_detector.check_member_header(&header, &before),
            false => {
                self.rollback_detector.correct_term(&header, &before);
                self.rollback_detector.check_quorum_header(&header, &before)
            }
        };
        if let Err(rollback) = checked {
            (self.report_rollback)(rollback);
            return Err(Status::unavailable(rollback.to_string()));
        }
        Ok(header.revision)
    }

    /// Like [`BatcherState::send`], but a change of users or roles during the request is no refusal.
    async fn send_until_decided(&self, batch_key: &BatchKey, checks: &ReadChecks) -> QuorumReadResult {
        for _ in 0..ATTEMPTS_MAX {
            match self.send(batch_key, checks).await {
                Err(refusal) if batch_key.identity.has_lost_race(&refusal) => {}
                response => return response,
            }
        }
        Err(Status::unavailable("forebay: users or roles keep changing"))
    }

    /// Sends the request of a round. If its refusal would be final, one member's word on a token is not enough.
    async fn send(&self, batch_key: &BatchKey, checks: &ReadChecks) -> QuorumReadResult {
        let BatchKey { identity, serializable, kind, .. } = batch_key;
        let to_any_member = || checks.send(&self.caller, identity, *serializable, TIMEOUT);
        if *kind == RoundKind::Shared {
            return to_any_member().await;
        }
        let timeout = TOKEN_TIMEOUT + (*self.quickest.lock()).min(TOKEN_TIMEOUT);
        if let Some(response) = self.token_locator.ask_known_member(identity, checks, timeout).boxed().await {
            return response;
        }
        match to_any_member().await {
            Err(refusal) if Error::InvalidAuthToken.matches(&refusal) && !identity.has_expired() => {
                let second = self.token_locator.ask_each_member(&self.caller, identity, checks, timeout);
                second.boxed().await.unwrap_or(Err(refusal))
            }
            response => response,
        }
    }
}
