//! Receives snapshots from the leader: a raft message, followed by the db file.
//!
//! All slow work happens here, outside the raft thread: the file is written, checked and read into a keyspace. After
//! raft has accepted the message, its thread only replaces the current data. Only one snapshot is received at a time,
//! to limit disk space and memory. That of a new leader ends the transfer from a former one, which may never finish.

use std::{
    fs,
    io::{self, Write as _},
    mem::ManuallyDrop,
    panic::resume_unwind,
    path::{Path, PathBuf},
    sync::{Arc, mpsc::sync_channel},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_proto::raftpb::{Message, MessageType, SnapshotMetadata};
use forebay_storage::{
    data_dir::LockedDataDir,
    db::{Db, Leaf, Replacement},
    schema,
    snap::received_db_name,
};
use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{MutexGuard, mpsc, watch};

use super::{
    codec::{BodyReader, Source, StreamError},
    id_text,
    peers::Network,
};
use crate::{
    backend::{
        Backend, load,
        state::{StateError, StoredState},
    },
    lease::LeaseRules,
    maintenance::memory::MemoryLimit,
    raft::SnapshotOutcome,
};

/// The size limit of the message before a db. It has the membership, but not the keys.
const MESSAGE_BYTES_MAX: u64 = 64 << 20;
/// The longest pause of the sender, which reads its db from a disk.
pub(super) const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of frames that wait to be written.
const FRAMES_AHEAD: usize = 16;
/// The file is synced each time this many bytes were written, while more data arrives. So the last sync is short.
const SYNCED_BYTES: usize = 64 << 20;
/// The space that a received db must leave. Raft then saves the snapshot's small file, and stops if that fails.
const FREE_BYTES_MIN: u64 = 1 << 20;

/// A snapshot that is ready to be installed.
pub(crate) struct PreparedSnapshot {
    pub(crate) index: u64,
    /// `None` if its keys fit into memory only without the current ones. The next start installs it then.
    pub(crate) loaded: Option<(Replacement, StoredState)>,
}

impl PreparedSnapshot {
    /// Reads and checks the db file at `path`. Fails if it is not at entry `index`.
    pub(crate) fn open(
        db: &Db,
        path: PathBuf,
        index: u64,
        leases: LeaseRules,
        memory: &MemoryLimit,
    ) -> Result<PreparedSnapshot, SaveError> {
        let open = |show: &mut dyn FnMut(Leaf)| db.open_replacement(path.clone(), schema::KEY, show);
        let (replacement, keys) = match load::while_opening(memory.snapshot_values(&path), open) {
            Ok((replacement, keys)) => (replacement, Some(keys)),
            Err(StateError::Memory { needed_mib, .. }) if needed_mib <= memory.bytes() >> 20 => {
                (open(&mut drop).map_err(StateError::from)?, None)
            }
            Err(StateError::Memory { needed_mib, .. }) => {
                return Err(StateError::Memory { needed_mib, limit_mib: memory.bytes() >> 20 }.into());
            }
            Err(error) => return Err(error.into()),
        };
        let is_loaded = keys.is_some();
        let state = StoredState::read(&replacement.begin_read(), keys.unwrap_or_default(), leases)?;
        if state.applied.index != index {
            return Err(SaveError::Index { file: state.applied.index, message: index });
        }
        Ok(PreparedSnapshot { index, loaded: is_loaded.then_some((replacement, state)) })
    }
}

/// Receives snapshots.
pub(crate) struct SnapshotReceiver {
    backend: Arc<Backend>,
    leases: LeaseRules,
    memory: Arc<MemoryLimit>,
    /// The prepared snapshot, for the raft thread.
    prepared: Arc<Mutex<Option<PreparedSnapshot>>>,
    /// Locked while a snapshot is received. True if no other one may follow.
    receiving: tokio::sync::Mutex<bool>,
    /// The term of the leader whose snapshot is being received, or of a later one whose snapshot waits.
    leader_term: watch::Sender<u64>,
}

/// An error response: the status and its text.
pub(super) type ErrorResponse = (StatusCode, String);

impl SnapshotReceiver {
    pub(crate) fn new(
        backend: Arc<Backend>,
        leases: LeaseRules,
        memory: Arc<MemoryLimit>,
        prepared: Arc<Mutex<Option<PreparedSnapshot>>>,
    ) -> SnapshotReceiver {
        let (receiving, leader_term) = Default::default();
        SnapshotReceiver { backend, leases, memory, prepared, receiving, leader_term }
    }

    /// Receives a snapshot and passes it to raft. The sender gets its response when the snapshot is installed, or when
    /// raft has ignored it.
    pub(super) async fn receive<B: Source>(
        &self,
        network: &Network,
        mut bytes: BodyReader<B>,
    ) -> Result<(), ErrorResponse> {
        let message = bytes
            .message(MESSAGE_BYTES_MAX)
            .await
            .map_err(|error| (StatusCode::BAD_REQUEST, format!("failed to decode raft message ({error})")))?;
        if message.r#type() != MessageType::MsgSnap {
            return Err((StatusCode::BAD_REQUEST, "wrong raft message type".into()));
        }
        network.vet(&message).map_err(|refused| (StatusCode::FORBIDDEN, refused.to_string()))?;
        let metadata = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.clone()).unwrap_or_default();
        let unsaved = |error: &dyn std::fmt::Display| {
            (StatusCode::INTERNAL_SERVER_ERROR, format!("failed to save KV snapshot ({error})"))
        };
        let Some(mut is_closed) = self.lock_for_term(message.term()).await.filter(|is_closed| !**is_closed) else {
            return Err(unsaved(&"another snapshot is being received"));
        };
        let (from, index, began) = (id_text(message.from()), metadata.index(), Instant::now());
        tracing::info!(remote_snapshot_sender_id = from, index, "receiving database snapshot");
        let _claim = self.backend.claim_for_raft();
        let _loan = self.backend.reserve.lend_to_snapshot();
        let file = self.save(index, message.term(), bytes).await.map_err(|error| unsaved(&error))?;
        let (bytes, took) = (fs::metadata(&file.0).ok().map(|file| file.len()), began.elapsed());
        network.metrics.received_bytes.with_label_values(&[&from]).inc_by(bytes.unwrap_or(0));
        tracing::info!(remote_snapshot_sender_id = from, index, bytes, ?took, "received and saved database snapshot");
        self.prepare(&file, &metadata).await.map_err(|error| unsaved(&error))?;
        // Once raft has accepted the snapshot, the file must outlast this call and this process.
        let file = ManuallyDrop::new(file);
        let outcome = self.step(network, message).await;
        // Raft takes the snapshot if it installs it. Drop it otherwise.
        *self.prepared.lock() = None;
        match outcome {
            Ok(SnapshotOutcome::Processed) => drop(ManuallyDrop::into_inner(file)),
            // Raft has ended. Another snapshot at the same index would replace the file, and then remove it.
            _ => *is_closed = true,
        }
        outcome.map(drop)
    }

    /// Locks `receiving` for a leader of this term. Returns `None` if the snapshot of the same or a later leader is
    /// being received.
    async fn lock_for_term(&self, term: u64) -> Option<MutexGuard<'_, bool>> {
        let mut turn = None;
        let is_next = self.leader_term.send_if_modified(|latest| {
            turn = self.receiving.try_lock().ok();
            let is_next = turn.is_some() || term > *latest;
            if is_next {
                *latest = term;
            }
            is_next
        });
        match turn {
            None if is_next => Some(self.receiving.lock().await),
            turn => turn,
        }
    }

    async fn step(&self, network: &Network, message: Message) -> Result<SnapshotOutcome, ErrorResponse> {
        let stopped = |_| (StatusCode::INTERNAL_SERVER_ERROR, "failed to process raft message (stopped)".to_owned());
        network.raft.step_snapshot(message).map_err(|_| stopped(()))?.await.map_err(|_| stopped(()))
    }

    /// Writes the db to a file beside the current one, and syncs it.
    async fn save<B: Source>(
        &self,
        index: u64,
        term: u64,
        mut bytes: BodyReader<B>,
    ) -> Result<TemporaryFile, SaveError> {
        let dir = self.backend.db().path().parent().unwrap_or(Path::new(".")).to_owned();
        let path = dir.join(received_db_name(index));
        let temporary = TemporaryFile(dir.join(format!("tmp.{}", received_db_name(index))));
        // Create the file before the writing task starts. Then `temporary` removes it even if this call is cancelled.
        let mut options = tokio::fs::File::options();
        let file =
            options.write(true).create(true).truncate(true).mode(0o600).open(&temporary.0).await?.into_std().await;
        let (frames, received) = mpsc::channel(FRAMES_AHEAD);
        let writing = tokio::task::spawn_blocking(move || write(&file, received));
        let mut leader_term = self.leader_term.subscribe();
        while let Some(data) = tokio::select! {
            frame = bytes.frame() => frame?,
            _ = leader_term.wait_for(|latest| *latest > term) => return Err(SaveError::Superseded),
        } {
            // The writing task ends early only if it fails. Its error is returned below.
            if frames.send(data).await.is_err() {
                break;
            }
        }
        drop(frames);
        let written = writing.await.unwrap_or_else(|panic| resume_unwind(panic.into_panic()));
        let is_disk_full = || self.backend.db().disk_space().is_ok_and(|space| space.free < FREE_BYTES_MIN);
        let written =
            written.and_then(|()| if is_disk_full() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) });
        written.map_err(|error| SaveError::Write { path: temporary.0.clone(), error })?;
        tokio::fs::rename(&temporary.0, &path).await?;
        let renamed = TemporaryFile(path);
        tokio::fs::File::open(&dir).await?.sync_all().await?;
        Ok(renamed)
    }

    /// Reads the received file.
    async fn prepare(&self, file: &TemporaryFile, metadata: &SnapshotMetadata) -> Result<(), SaveError> {
        let (path, index) = (file.0.clone(), metadata.index());
        let (backend, leases, memory) = (self.backend.clone(), self.leases, self.memory.clone());
        let read = move || PreparedSnapshot::open(backend.db(), path, index, leases, &memory);
        let reading = tokio::task::spawn_blocking(read);
        let prepared = reading.await.unwrap_or_else(|panic| resume_unwind(panic.into_panic()))?;
        *self.prepared.lock() = Some(prepared);
        Ok(())
    }
}

/// Writes all received data to a file, and syncs it. One part is synced while the next one is being received.
fn write(mut file: &fs::File, mut received: mpsc::Receiver<Bytes>) -> io::Result<()> {
    thread::scope(|scope| {
        let (due, parts) = sync_channel(0);
        let syncing = scope.spawn(move || parts.iter().try_for_each(|()| file.sync_data()));
        let mut unsynced = 0;
        while let Some(data) = received.blocking_recv() {
            file.write_all(&data)?;
            unsynced += data.len();
            if unsynced >= SYNCED_BYTES {
                // The syncing thread ends early only if it fails. Its error is returned below.
                if due.send(()).is_err() {
                    break;
                }
                unsynced = 0;
            }
        }
        drop(due);
        syncing.join().unwrap_or_else(|panic| resume_unwind(panic))
    })?;
    file.sync_all()
}

/// The reason why a db was refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SaveError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("cannot write {}: {error}", path.display())]
    Write { path: PathBuf, error: io::Error },
    #[error("a newer leader sends a snapshot")]
    Superseded,
    #[error("{0}")]
    Stream(#[from] StreamError),
    #[error("the received db cannot be used: {0}")]
    State(#[from] StateError),
    #[error("the db file is at entry {file}, but the message is at entry {message}")]
    Index { file: u64, message: u64 },
}

/// A file that is removed when this value is dropped, unless it was renamed.
struct TemporaryFile(PathBuf);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Removes received dbs from before the last restart, including incomplete ones.
pub(crate) fn remove_received(dir: &LockedDataDir) -> io::Result<()> {
    for name in dir.disk().list(dir.snap_dir())? {
        if name.ends_with(".snap.db") || name.starts_with("tmp") {
            dir.disk().remove(&dir.snap_dir().join(name))?;
        }
    }
    Ok(())
}
