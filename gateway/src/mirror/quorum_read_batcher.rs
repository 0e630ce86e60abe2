//! Batches quorum reads: one small request to the upstream serves all reads that were waiting when it began.
//!
//! Each such request is a round. A read that arrives during a round must not use that round, because its revision may
//! be older than the read. The read waits for the next round, as in etcd's own ReadIndex loop. So at most one round of
//! each [`BatchKey`] is under way, and the number of rounds does not grow with the number of reads.
//!
//! Reads of different identities never share a round, because the upstream also checks the caller's token with it (see
//! `quorum_read_request`).

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use forebay_proto::Error;
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{self, Instant},
};
use tonic::Status;

use super::{
    metrics::Metrics,
    quorum_read_request::{QuorumReadRequest, ReadCheck, ReadChecks},
    rollback_detector::{Rollback, RollbackDetector},
};
use crate::own_calls::{caller::UpstreamCaller, identity::CallerIdentity, messages::AnyResponse};

/// How long the upstream may take for one round. etcd's own limit for a quorum read is 7 s.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long a read waits in total, including the round before its own.
const WAIT_MAX: Duration = Duration::from_secs(7);

const RANGE: &str = "/etcdserverpb.KV/Range";

/// Runs the quorum-read rounds of a mirror. Clones share them.
#[derive(Clone)]
pub(super) struct QuorumReadBatcher(Arc<Shared>);

struct Shared {
    caller: UpstreamCaller,
    /// The key that a round reads if it checks no range.
    key: Bytes,
    rollback_detector: Arc<RollbackDetector>,
    /// Called if the upstream contradicts its own past, before any waiting read gets the result.
    alarm: Box<dyn Fn(Rollback) + Send + Sync>,
    metrics: Metrics,
    /// Batches that wait for their round. A key has an entry only while its rounds are running.
    groups: Mutex<HashMap<BatchKey, VecDeque<PendingBatch>>>,
}

/// Reads with the same key can share a round.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct BatchKey {
    identity: CallerIdentity,
    serializable: bool,
    /// True for reads at a past revision. If that revision is compacted, the whole round fails, so reads of the present
    /// must not share it.
    past: bool,
}

impl BatchKey {
    fn of(identity: &CallerIdentity, serializable: bool, read_check: &ReadCheck) -> BatchKey {
        BatchKey { identity: identity.clone(), serializable, past: read_check.revision > 0 }
    }
}

/// The reads that share one round.
#[derive(Default)]
struct PendingBatch {
    checks: ReadChecks,
    waiting: Vec<oneshot::Sender<Result<i64, Status>>>,
}

impl QuorumReadBatcher {
    pub(super) fn new(
        caller: UpstreamCaller,
        key: Bytes,
        rollback_detector: Arc<RollbackDetector>,
        alarm: impl Fn(Rollback) + Send + Sync + 'static,
        metrics: Metrics,
    ) -> QuorumReadBatcher {
        let alarm = Box::new(alarm);
        QuorumReadBatcher(Arc::new(Shared { caller, key, rollback_detector, alarm, metrics, groups: Mutex::default() }))
    }

    /// Joins the next round. Returns a revision that the upstream had at some time after this call, if the upstream
    /// allows everything in `read_check`.
    ///
    /// A serializable round needs no quorum. Its revision is that of the member that answered.
    ///
    /// If a round is refused, the reason may be another read in it. The caller must then ask again
    /// [`alone`](QuorumReadBatcher::alone), or pass its request on to the upstream.
    pub(super) async fn join(
        &self,
        identity: &CallerIdentity,
        serializable: bool,
        read_check: &ReadCheck,
    ) -> Result<i64, Status> {
        let kind = BatchKey::of(identity, serializable, read_check);
        let answer = {
            let mut groups = self.0.groups.lock();
            let is_idle = !groups.contains_key(&kind);
            let batches = groups.entry(kind.clone()).or_default();
            if !batches.back_mut().is_some_and(|last| last.checks.add(read_check)) {
                let mut batch = PendingBatch::default();
                assert!(batch.checks.add(read_check), "an empty round has room for one");
                batches.push_back(batch);
            }
            let (sender, answer) = oneshot::channel();
            batches.back_mut().expect("a batch was pushed if there was none").waiting.push(sender);
            if is_idle {
                tokio::spawn(run(Arc::clone(&self.0), kind));
            }
            answer
        };
        self.0.metrics.asked();
        let answered = time::timeout(WAIT_MAX, answer).await.unwrap_or_else(|_| Ok(Err(Error::Timeout.into())));
        answered.unwrap_or_else(|_| Err(Status::unavailable("the gateway is shutting down")))
    }

    /// Like [`QuorumReadBatcher::join`], but in a round of its own. So a refusal is about this caller.
    pub(super) async fn alone(
        &self,
        identity: &CallerIdentity,
        serializable: bool,
        read_check: &ReadCheck,
    ) -> Result<i64, Status> {
        let mut checks = ReadChecks::default();
        assert!(checks.add(read_check), "an empty round has room for one");
        self.0.metrics.asked();
        self.0.ask(&BatchKey::of(identity, serializable, read_check), &checks).await
    }
}

/// Runs the rounds of one key, one after another, until no read waits.
async fn run(shared: Arc<Shared>, kind: BatchKey) {
    loop {
        let batch = {
            let mut groups = shared.groups.lock();
            match groups.get_mut(&kind).and_then(VecDeque::pop_front) {
                Some(batch) => batch,
                None => {
                    groups.remove(&kind);
                    return;
                }
            }
        };
        let answer = shared.ask(&kind, &batch.checks).await;
        for waiting in batch.waiting {
            // This fails if the caller is gone, which is fine.
            let _ = waiting.send(answer.clone());
        }
    }
}

impl Shared {
    async fn ask(&self, kind: &BatchKey, checks: &ReadChecks) -> Result<i64, Status> {
        let (before, began) = (self.rollback_detector.now(), Instant::now());
        let asked: Result<AnyResponse, Status> = match checks.probe(&self.key, kind.serializable) {
            QuorumReadRequest::Range(range) => self.caller.unary(RANGE, &range, &kind.identity, TIMEOUT).await,
            QuorumReadRequest::Txn(txn) => self.caller.read_txn(&txn, &kind.identity, TIMEOUT).await,
        };
        self.metrics.round(began.elapsed());
        let header = asked?.header.ok_or_else(|| Status::internal("the upstream's response has no header"))?;
        let sighted = match kind.serializable {
            true => self.rollback_detector.member(&header, &before),
            false => self.rollback_detector.quorum(&header, &before),
        };
        if let Err(rollback) = sighted {
            (self.alarm)(rollback);
            return Err(Status::unavailable(rollback.to_string()));
        }
        Ok(header.revision)
    }
}
