//! The driver's work on snapshots: it makes and sends its own, and installs those of the leader.

use std::{
    sync::atomic::Ordering,
    thread,
    time::{Duration, Instant},
};

use forebay_proto::{
    raftpb::{Message, Snapshot, SnapshotMetadata},
    walpb,
};
use forebay_storage::failpoint::{Point, reach};

use super::{
    RaftError, StateMachine, Transport,
    driver::{Driver, SnapshotWork},
    mailbox::SnapshotOutcome,
    thread::panic_text,
};

/// How often the driver checks whether a snapshot's file is saved. Its record in the log must follow at once: Gardener
/// replaces a data directory whose newest snapshot has none.
pub(super) const SNAPSHOT_POLL: Duration = Duration::from_millis(1);
/// The pause after a snapshot's file did not fit on the disk.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(5);

impl<S: StateMachine, T: Transport> Driver<S, T> {
    /// Does the next step of making a snapshot, without waiting.
    pub(super) fn snapshot_step(&mut self) -> Result<(), RaftError> {
        match std::mem::replace(&mut self.snapshot, SnapshotWork::None) {
            SnapshotWork::None => {
                let (index, _) = self.node.applied_mark();
                // A member that starts reads all entries since the last snapshot.
                let is_large = self.bytes_since_snapshot >= self.config.catchup_bytes_max;
                let is_needed = self.snapshot_index < self.state_machine.snapshot_needed_at();
                let frees_space_at = self.wal.snapshot_needed_at();
                if (1..=self.snapshot_index).contains(&frees_space_at) {
                    // After a start, the log has released nothing yet.
                    self.wal.release_to(self.snapshot_index);
                }
                let frees_space = (self.snapshot_index + 1..=index).contains(&frees_space_at);
                if index - self.snapshot_index >= self.config.snapshot_count || is_large || is_needed || frees_space {
                    reach(Point::RaftSnapshot);
                    let snapshot = self.current_snapshot();
                    self.state_machine.flush();
                    (self.snapshot_index, self.bytes_since_snapshot) = (index, 0);
                    self.snapshot = SnapshotWork::Flushing(snapshot);
                }
            }
            SnapshotWork::Flushing(snapshot) => {
                let metadata = snapshot.metadata.clone().unwrap_or_default();
                self.snapshot = if self.state_machine.durable_index() < metadata.index() {
                    SnapshotWork::Flushing(snapshot)
                } else {
                    reach(Point::RaftSnapshotDurable);
                    // etcd 3.6 needs the file before this one until the log has a record of this one.
                    let keep = if self.config.snapshots_max == 1 { 2 } else { self.config.snapshots_max };
                    let file = self
                        .snapshots
                        .begin_save(snapshot.clone(), keep)
                        .map_err(|error| RaftError::Library(format!("cannot start a thread: {error}")))?;
                    SnapshotWork::Saving { snapshot, file }
                };
            }
            SnapshotWork::Postponed { snapshot, until } => {
                self.snapshot = match self.clock.now() < until {
                    true => SnapshotWork::Postponed { snapshot, until },
                    false => SnapshotWork::Flushing(snapshot),
                };
            }
            SnapshotWork::Saving { snapshot, file } if !file.is_finished() => {
                self.snapshot = SnapshotWork::Saving { snapshot, file };
            }
            SnapshotWork::Saving { snapshot, file } => {
                let took = match file.join().map_err(|panic| RaftError::Panicked(panic_text(&*panic)))? {
                    // The log and the db file may still have room, and the log keeps all entries meanwhile.
                    Err(error) if error.is_disk_full() => {
                        tracing::warn!(%error, "postponed a snapshot; free some space on the disk");
                        self.snapshot = SnapshotWork::Postponed { snapshot, until: self.clock.now() + FULL_DISK_PAUSE };
                        return Ok(());
                    }
                    saved => saved?,
                };
                let metadata = snapshot.metadata.unwrap_or_default();
                self.metrics.snapshot_save_seconds.observe(took.as_secs_f64());
                // The leader has sent a newer snapshot meanwhile. etcd 3.7 opens a log at its last snapshot record.
                if metadata.index() < self.snapshot_index {
                    return Ok(());
                }
                // A start ignores a snapshot above the commit index, and the older ones may be purged.
                self.write_commit()?;
                let written = self.wal.save_snapshot(&wal_record(&metadata))?;
                self.observe_write(written);
                self.wal.release_to(metadata.index());
                if self.config.snapshots_max == 1 {
                    self.snapshots.purge(&metadata, 1)?;
                }
                tracing::info!(index = metadata.index(), term = metadata.term(), "saved snapshot");
            }
        }
        Ok(())
    }

    /// Waits until a snapshot is saved that already has a file, or that the state machine needs. It gives up if the
    /// disk is stalled.
    pub(super) fn finish_snapshot(&mut self) -> Result<(), RaftError> {
        let (needed_at, until) = (self.state_machine.snapshot_needed_at(), Instant::now() + Duration::from_secs(5));
        let is_unfinished = |driver: &Self| match driver.snapshot {
            SnapshotWork::None => driver.snapshot_index < needed_at,
            SnapshotWork::Flushing(_) => needed_at > 0,
            SnapshotWork::Saving { .. } => true,
            SnapshotWork::Postponed { .. } => false,
        };
        while is_unfinished(self) && Instant::now() < until {
            thread::sleep(SNAPSHOT_POLL);
            self.snapshot_step()?;
        }
        Ok(())
    }

    /// Creates a snapshot of the applied state, without the db.
    pub(super) fn current_snapshot(&self) -> Snapshot {
        let (index, term) = self.node.applied_mark();
        let conf_state = Some(self.node.conf_state());
        Snapshot {
            data: Some(self.state_machine.membership().to_snapshot_data().into()),
            metadata: Some(SnapshotMetadata { conf_state, index: Some(index), term: Some(term) }),
        }
    }

    /// Prepares a snapshot for a follower, unless one is on its way. Raft gets the result of that one then.
    pub(super) fn begin_snapshot_transfer(&mut self, mut message: Message) {
        if self.transfers.is_sending_to(message.to()) {
            return;
        }
        // The db may be newer than the message. So update the metadata to match the db.
        message.snapshot = Some(self.current_snapshot());
        reach(Point::RaftSnapshotSend);
        self.transfers.begin(message.to(), self.node.applied_mark().0);
        self.unsent_snapshots.push((message, self.state_machine.snapshot()));
    }

    /// Sends the snapshots whose db is ready.
    pub(super) fn send_ready_snapshots(&mut self) {
        for (message, pending) in std::mem::take(&mut self.unsent_snapshots) {
            match pending.try_recv() {
                Ok(db) => self.transport.send_snapshot(message, db),
                Err(_) => self.unsent_snapshots.push((message, pending)),
            }
        }
    }

    /// Removes the applied entries that are too old to keep for followers.
    pub(super) fn compact_log(&mut self) {
        // An etcd that joins after a downgrade would stop at the entry that set the newer version.
        if self.state_machine.snapshot_needed_at() > 0 {
            self.node.compact_first_entry();
        }
        let (node, config, is_needed) = (&mut self.node, &self.config, self.transfers.need_entries());
        match is_needed && self.state_machine.has_spare_memory() {
            true => node.compact(u64::MAX, config.transfer_bytes_max),
            false if is_needed => node.compact(u64::MAX, config.catchup_bytes_max),
            false if self.state_machine.is_out_of_memory() => {
                return node.compact(config.snapshot_catchup_entries, config.catchup_bytes_max / 8);
            }
            false => return node.compact(config.snapshot_catchup_entries, config.catchup_bytes_max),
        }
        for member in self.transfers.update(node.base_index(), |member| node.matched(member), self.clock.now()) {
            tracing::warn!(
                remote_peer_id = format_args!("{member:x}"),
                "more was written since a snapshot was made than this member can keep, so its receiver needs another \
                 one; write less until it has caught up, or raise --memory-limit"
            );
        }
    }

    /// Saves a snapshot from the leader.
    pub(super) fn persist_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), RaftError> {
        // Write the file first. A log record without its snapshot file would stop an older member.
        self.snapshots.save(snapshot)?;
        reach(Point::RaftPersistSnapshot);
        let metadata = snapshot.metadata.clone().unwrap_or_default();
        let written = self.wal.save_snapshot(&wal_record(&metadata))?;
        self.observe_write(written);
        Ok(())
    }

    /// Confirms a saved snapshot that the next start installs. Otherwise the leader would send another one then.
    pub(super) fn confirm_snapshot_and_end(&mut self, responses: Vec<Message>) -> RaftError {
        self.transport.send(responses);
        self.report_snapshots(SnapshotOutcome::AwaitsRestart);
        // Gives both responses the time to leave.
        thread::sleep(self.config.tick * self.config.election_ticks as u32);
        RaftError::RestartToRestore
    }

    /// Tells the tasks that have received snapshots what became of them.
    pub(super) fn report_snapshots(&mut self, outcome: SnapshotOutcome) {
        for done in self.snapshots_done.drain(..) {
            // This fails if the sender has stopped waiting, which is fine.
            let _ = done.send(outcome);
        }
    }

    /// Replaces the state by a saved snapshot from the leader.
    pub(super) fn restore(&mut self, snapshot: &Snapshot) -> Result<(), RaftError> {
        reach(Point::RaftRestore);
        self.state_machine.restore(snapshot).map_err(RaftError::Apply)?;
        reach(Point::RaftRestored);
        self.transport.set_members(&self.state_machine.membership());
        let index = snapshot.metadata.as_ref().map_or(0, SnapshotMetadata::index);
        self.snapshot_index = index;
        self.wal.release_to(index);
        self.shared.applied.store(index, Ordering::Release);
        self.reads.answer(index);
        self.shared.restored.notify_waiters();
        Ok(())
    }
}

/// The log record of a snapshot. It allows reading the log from that snapshot on.
fn wal_record(metadata: &SnapshotMetadata) -> walpb::Snapshot {
    walpb::Snapshot { index: metadata.index, term: metadata.term, conf_state: metadata.conf_state.clone() }
}
