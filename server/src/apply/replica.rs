//! Connects the raft thread with the state machine. It decodes entries, applies them and publishes the results in a
//! fixed order.

use std::{
    fmt::Display,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use forebay_keyspace::watch::Hub;
use forebay_proto::{
    Error,
    raftpb::{ConfChange, ConfState, Entry, Snapshot},
};
use forebay_storage::{
    db::SnapshotReader,
    failpoint::{Point, reach},
    snap::Membership,
};
use parking_lot::Mutex;

use super::{ApplyResult, EntryPosition, Outcome, ReplicatedState, describe, read_entry, warn_of_v2_keys};
use crate::{
    backend::Backend,
    clock::Clock,
    lease::Lessor,
    maintenance::memory::MemoryLimit,
    membership::{
        change::{self, LearnerLimit, MembershipChange},
        history,
    },
    metrics::{ApplyMetrics, RequestKind},
    peer::PreparedSnapshot,
    propose::waiters::Waiters,
    quotas::Quotas,
    raft::{self, BoxError, DropReason, Leadership, PendingSnapshotData, SnapshotData, StateMachine},
};

/// The state machine as raft uses it.
pub struct Replica {
    /// The replicated state.
    pub machine: ReplicatedState,
    /// Writes the changes to the db file.
    pub backend: Arc<Backend>,
    /// Sends the changes to watchers.
    pub hub: Hub,
    /// The requests that wait for the outcome of their entries.
    pub waiters: Arc<Waiters<ApplyResult>>,
    /// The quotas, which count pending writes.
    pub quotas: Arc<Quotas>,
    /// The lease table. It is primary while this member leads.
    pub lessor: Arc<Mutex<Lessor>>,
    /// The time by which every lease is extended when this member becomes leader.
    pub lease_extension: Duration,
    pub metrics: ApplyMetrics,
    /// Entries are logged if applying them takes longer.
    pub warning_apply_duration: Duration,
    pub learner_limit: LearnerLimit,
    /// The clock for the expiry of leases.
    pub clock: Clock,
    /// A received snapshot that waits to be installed.
    pub prepared: Arc<Mutex<Option<PreparedSnapshot>>>,
    pub memory: Arc<MemoryLimit>,
    /// The position of the db file when it was opened.
    pub restored: raft::AppliedPosition,
    /// Index, term and kind of the entry that is being applied.
    pub applying: Option<(u64, u64, RequestKind)>,
}

impl Replica {
    /// Publishes the results of a batch: first to readers, then to the db file, to watchers and to waiting requests. So
    /// a client that gets its response can read what it has written.
    fn finish(&mut self, entry: &Entry, outcomes: Vec<(u64, ApplyResult)>, began: Instant) {
        reach(Point::ApplyPublish);
        let batch = self.machine.publish(&self.backend, entry.index(), entry.term());
        reach(Point::ApplyPublished);
        if let Some(batch) = batch {
            self.hub.publish(&batch);
        }
        reach(Point::ApplyWatched);
        self.quotas.done(outcomes.iter().map(|(id, _)| *id));
        self.waiters.complete(outcomes.into_iter(), began);
        reach(Point::ApplyAnswered);
    }

    /// Waits until earlier compactions have freed their memory. A follower that catches up would otherwise hold all
    /// the versions at once that the leader had one after the other.
    fn wait_for_compactions(&self) {
        tracing::info!("catching up pauses until a compaction has freed memory");
        while self.machine.is_compacting() && !self.backend.is_stopping() {
            thread::sleep(Duration::from_millis(1));
        }
    }
}

impl StateMachine for Replica {
    fn applied(&self) -> raft::AppliedPosition {
        self.restored.clone()
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<(), BoxError> {
        let Some(last) = entries.last() else { return Ok(()) };
        // The end time of one entry is the start time of the next.
        let began = self.clock.now();
        let mut now = began;
        let mut outcomes = Vec::with_capacity(entries.len());
        for (position, entry) in entries.iter().enumerate() {
            let Some(data) = entry.data.as_ref().filter(|data| !data.is_empty()) else { continue };
            let request = read_entry(data.clone()).map_err(|error| apply_error(entry, "a request", &error))?;
            let id = request.header.as_ref().map_or(request.id, |header| header.id);
            reach(Point::ApplyEntry);
            let kind = RequestKind::of(&request);
            if self.machine.is_compacting() && !self.backend.is_stopping() && self.memory.delays_apply() {
                // The compactor removes only what is published.
                if let Some(previous) = entries[..position].last() {
                    self.finish(previous, std::mem::take(&mut outcomes), began);
                }
                self.wait_for_compactions();
                now = self.clock.now();
            }
            self.applying = Some((entry.index(), entry.term(), kind));
            let applied = self.machine.apply(&request, EntryPosition { index: entry.index(), now });
            let outcome = applied.ok_or_else(|| {
                apply_error(entry, kind.name(), &"this version does not support this kind of request")
            })?;
            self.applying = None;
            let took = self.clock.now() - now;
            now += took;
            self.metrics.seconds.observe(RequestKind::applied(&request), outcome.is_ok(), took);
            if took > self.warning_apply_duration {
                self.metrics.slow.inc();
                tracing::warn!(
                    ?took,
                    "expected-duration" = ?self.warning_apply_duration,
                    prefix = "",
                    request = %describe::LoggedRequest(&request),
                    error = outcome.as_ref().err().map(tracing::field::display),
                    "apply request took too long"
                );
            }
            outcomes.push((id, outcome));
        }
        self.finish(last, outcomes, began);
        Ok(())
    }

    fn applying(&self) -> Option<String> {
        self.applying.map(|(index, term, kind)| format!("entry {index} of term {term}, {}", kind.name()))
    }

    fn snapshot_needed_at(&self) -> u64 {
        // etcd replays the log since the last snapshot, and stops at entries of a release that it does not support.
        // After a forced start, the db file may have keys that the log lacks.
        self.machine.snapshot_needed_at
    }

    fn accepts(&self, change: &ConfChange) -> bool {
        change::decide(self.machine.membership(), change, &self.learner_limit).is_ok()
    }

    fn apply_conf_change(
        &mut self,
        entry: &Entry,
        change: &ConfChange,
        accepted: bool,
        conf_state: &ConfState,
    ) -> Result<(), BoxError> {
        reach(Point::ApplyMembership);
        let began = self.clock.now();
        let decided = change::decide(self.machine.membership(), change, &self.learner_limit);
        let outcome = match decided {
            Ok(MembershipChange::Nothing) => Ok(Outcome::Done),
            Ok(decided) if accepted => {
                self.machine.change_membership(decided);
                Ok(Outcome::Done)
            }
            Ok(_) => Err(Error::MemberNotFound),
            Err(error) => {
                let member = format_args!("{:x}", change.node_id());
                tracing::warn!(%error, %member, "refused a change of the membership");
                Err(error)
            }
        };
        self.machine.set_conf_state(conf_state);
        self.finish(entry, vec![(change.id(), outcome)], began);
        Ok(())
    }

    fn dropped(&mut self, proposal: u64, reason: DropReason) {
        let error = match reason {
            DropReason::Refused => Error::LeaderChanged,
            // The same error as from the request's own timeout, which may end later.
            DropReason::TimedOut => Error::Timeout,
            DropReason::Stopped => Error::Stopped,
        };
        self.quotas.done(std::iter::once(proposal));
        self.waiters.refuse(proposal, Err(error));
    }

    fn proposed(&mut self, proposals: impl Iterator<Item = u64>, term: u64) {
        self.waiters.record_term(proposals, term);
    }

    fn abandon_before(&mut self, term: u64) {
        self.waiters.abandon_before(term, || Err(Error::TimeoutDueToLeaderFail));
    }

    fn leader_changed(&mut self, leadership: Leadership) {
        let mut lessor = self.lessor.lock();
        match leadership.is_settled {
            true if lessor.primary_term() == Some(leadership.term) => {}
            true => lessor.promote(leadership.term, self.clock.now(), self.lease_extension),
            false => {
                lessor.demote();
                self.quotas.step_down();
            }
        }
    }

    fn flush(&mut self) {
        self.backend.begin_flush();
    }

    fn durable_index(&self) -> u64 {
        self.backend.durable_index()
    }

    fn membership(&self) -> Membership {
        self.machine.membership().clone()
    }

    fn snapshot(&mut self) -> PendingSnapshotData {
        let (sender, pending) = mpsc::channel::<Box<dyn SnapshotData>>();
        // Sending fails if the raft thread has ended, which is fine.
        self.backend.begin_snapshot(move |db| _ = sender.send(Box::new(db)));
        pending
    }

    fn has_spare_memory(&self) -> bool {
        self.memory.has_spare()
    }

    fn is_out_of_memory(&self) -> bool {
        self.memory.is_full()
    }

    fn is_disk_low(&self) -> bool {
        self.backend.reserve.is_low()
    }

    fn needs_restart_to_restore(&self) -> bool {
        self.prepared.lock().as_ref().is_some_and(|prepared| prepared.loaded.is_none())
    }

    fn restore(&mut self, snapshot: &Snapshot) -> Result<(), BoxError> {
        let metadata = snapshot.metadata.clone().unwrap_or_default();
        let (index, term) = (metadata.index(), metadata.term());
        let prepared = self.prepared.lock().take().filter(|prepared| prepared.index == index);
        let Some(PreparedSnapshot { loaded: Some((replacement, state)), .. }) = prepared else {
            return Err(format!("invariant: an accepted snapshot has a db file (entry {index})").into());
        };
        let (backend, revision) = (&self.backend, state.keyspace.revision());
        warn_of_v2_keys(Some(snapshot), &[]);
        let snapshot_membership = history::members_in_snapshot(snapshot);
        self.machine
            .restore(state, snapshot_membership.as_ref(), || backend.replace(replacement, index, term, revision))?;
        // Watchers continue at their current revision, in the new history.
        self.hub.resync();
        tracing::info!(index, revision, "applied snapshot");
        Ok(())
    }
}

/// The error for an entry that cannot be applied. It names the entry, so that it can be found in the log.
fn apply_error(entry: &Entry, kind: &str, why: &dyn Display) -> String {
    format!("entry {} of term {}, {kind}, cannot be applied: {why}", entry.index(), entry.term())
}

impl SnapshotData for SnapshotReader {
    fn len(&self) -> u64 {
        self.size()
    }
}
