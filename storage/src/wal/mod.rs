//! etcd's write-ahead log (WAL), which makes acknowledged writes durable.
//!
//! A log is a directory of segments, `<sequence>-<index>.wal`. Each segment is preallocated with zeros. When it exceeds
//! [`Options::segment_bytes`], the next segment begins. A segment begins with the checksum so far, the log's metadata
//! and, except in the first segment, the hard state. Then follow entries, hard states and snapshot records in the order
//! in which they were saved. [`record`] describes the bytes. etcd 3.4 to 3.7 can use a data directory of this module,
//! and the other way round.
//!
//! [`Wal::append`] is the only call on the path of a write. It encodes a whole batch into one buffer, writes it with
//! one call and syncs it with another. Slow work, such as preallocating the next segment and removing old ones, is done
//! in the background ([`segment_worker`]).
//!
//! On a nearly full disk, the log keeps only the segments that it needs, and preallocates only a part of each.
//!
//! **A failed write or sync is final.** After it, the content of the disk is unknown. A second sync may report success
//! for bytes that the kernel has dropped. So the log is poisoned: every later call fails. Only a new [`Wal::open`],
//! which relies on checksums alone, can continue.

mod entry_data_limit;
mod error;
mod first_entries;
mod open;
mod reader;
mod record;
mod recover;
pub mod scan;
mod segment;
mod segment_worker;
#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::VecDeque,
    fmt,
    fs::DirEntry,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use forebay_proto::{
    raftpb::{Entry, HardState},
    walpb,
};
use prost::Message as _;

pub(crate) use self::segment::SegmentName;
pub use self::{
    entry_data_limit::EntryDataLimit,
    error::WalError,
    first_entries::first_entries,
    recover::{RecoveredLog, Repair, is_abandoned},
};
use self::{
    error::Context as _,
    record::{Encoder, RecordKind},
    segment_worker::{PreparedSegment, SegmentWorker},
};
use crate::{
    disk::{Disk, DiskFile},
    failpoint::{Point, reach},
};

/// The sizes of a log.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// The next segment begins after the append that reaches this size. A large value means fewer syncs of directories.
    /// With a small value, disk space is freed sooner after a snapshot.
    pub segment_bytes: u64,
    /// The number of segments to keep, including those in use. 0 keeps all. This is `--max-wals`.
    pub segments_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self { segment_bytes: 64_000_000, segments_max: 5 }
    }
}

/// The number of bytes and the times of an append, for the metrics.
#[derive(Debug, Clone, Copy, Default)]
pub struct WriteStats {
    pub bytes: u64,
    pub write: Duration,
    /// `None` if nothing was synced.
    pub sync: Option<Duration>,
}

/// A log that is open for appending. It holds the locks of its segments until it is dropped.
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: Options,
    metadata: Bytes,
    hard_state: HardState,
    /// The index of the last saved entry or snapshot. The next segment is named after it.
    last_index: u64,
    encoder: Encoder,
    tail: Segment,
    /// The offset in the tail at which the next record is written.
    offset: u64,
    /// Segments before the tail that may still be needed, oldest first.
    retained: VecDeque<Segment>,
    /// Segments that are not needed since a snapshot, oldest first. Up to `segments_max` segments are kept.
    released: VecDeque<SegmentName>,
    segment_worker: SegmentWorker,
    /// True if the disk was nearly full when segments were last purged.
    is_space_short: bool,
    poison: Option<String>,
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wal")
            .field("tail", &self.tail.name.path(&self.dir))
            .field("offset", &self.offset)
            .field("last_index", &self.last_index)
            .finish_non_exhaustive()
    }
}

/// A locked segment.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) name: SegmentName,
    pub(crate) file: Box<dyn DiskFile>,
}

/// Returns true if a directory contains a log, even a damaged one.
pub fn exists(disk: &dyn Disk, dir: &Path) -> Result<bool, WalError> {
    match disk.list(dir) {
        Ok(names) => Ok(names.iter().any(|name| SegmentName::parse(name).is_some())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).context("list", dir),
    }
}

/// Returns when the log in a directory of the operating system was last written; `None` if there is no log.
pub fn written_at(dir: &Path) -> Option<SystemTime> {
    let is_segment = |entry: &DirEntry| entry.file_name().to_str().and_then(SegmentName::parse).is_some();
    let segments = dir.read_dir().ok()?.flatten().filter(is_segment);
    segments.filter_map(|segment| segment.metadata().ok()?.modified().ok()).max()
}

/// The space that the log may take before it needs it: a third of what is free, because the db file grows too. A disk
/// is nearly full if this is less than a segment.
fn spare_bytes(disk: &dyn Disk, path: &Path) -> u64 {
    disk.space(path).map_or(u64::MAX, |space| space.free / 3)
}

impl Wal {
    /// Saves entries, then the hard state, with one write. If `sync` is true, they are durable when this returns.
    ///
    /// raft asks for `sync` if there are entries, or if the term or vote changed.
    pub fn append(
        &mut self,
        hard_state: Option<&HardState>,
        entries: &[Entry],
        sync: bool,
    ) -> Result<WriteStats, WalError> {
        /// A larger batch is written in parts, so that the buffer stays small.
        const BUFFER_BYTES_MAX: usize = 4 << 20;
        self.guarded(|wal| {
            reach(Point::WalAppend);
            let mut written = WriteStats::default();
            wal.encoder.clear();
            for entry in entries {
                wal.encoder.entry(entry);
                wal.last_index = entry.index();
                if wal.encoder.bytes().len() >= BUFFER_BYTES_MAX {
                    wal.write(&mut written)?;
                }
            }
            if let Some(hard_state) = hard_state {
                wal.encode_hard_state(hard_state);
            }
            wal.write(&mut written)?;
            reach(Point::WalAppendWritten);
            wal.finish_append(sync, &mut written)?;
            reach(Point::WalAppendSynced);
            Ok(written)
        })
    }

    /// Saves a snapshot record durably. After that, the log can be read from this snapshot on, and segments before it
    /// can be released.
    ///
    /// A snapshot with an index above 0 needs its conf state, because a restarting member reads its configuration from
    /// here.
    pub fn save_snapshot(&mut self, snapshot: &walpb::Snapshot) -> Result<WriteStats, WalError> {
        assert!(
            snapshot.index() == 0 || snapshot.conf_state.is_some(),
            "invariant: a snapshot record above index 0 carries its conf state"
        );
        self.guarded(|wal| {
            reach(Point::WalMark);
            let mut written = WriteStats::default();
            wal.encoder.clear();
            wal.encoder.record(RecordKind::Snapshot, &snapshot.encode_to_vec());
            wal.last_index = wal.last_index.max(snapshot.index());
            wal.write(&mut written)?;
            wal.finish_append(true, &mut written)?;
            reach(Point::WalMarked);
            Ok(written)
        })
    }

    /// Releases the segments that lie completely before `index`, the index of a snapshot. Removes the oldest of them
    /// beyond [`Options::segments_max`]. One more segment than necessary is kept, as in etcd.
    pub fn release_to(&mut self, index: u64) {
        reach(Point::WalRelease);
        let names = self.retained.iter().chain([&self.tail]).map(|segment| segment.name);
        let needed = names.take_while(|name| name.index < index).count().saturating_sub(1);
        self.released.extend(self.retained.drain(..needed).map(|segment| segment.name));
        self.purge();
    }

    /// The index of a snapshot that would free space on a nearly full disk, or 0 if none is needed.
    pub fn snapshot_needed_at(&self) -> u64 {
        if !self.is_space_short {
            return 0;
        }
        // The names may go backwards after a new leader has replaced entries.
        let highest = self.retained.iter().map(|segment| segment.name.index.max(self.tail.name.index)).max();
        highest.map_or(0, |index| index + 1)
    }

    /// Removes the oldest released segments beyond [`Options::segments_max`], or all of them on a nearly full disk.
    pub fn purge(&mut self) {
        self.is_space_short = spare_bytes(&*self.disk, &self.dir) < self.options.segment_bytes;
        let beyond = match self.options.segments_max {
            0 => 0,
            _ if self.is_space_short => self.released.len(),
            max => self.segments().saturating_sub(max).min(self.released.len()),
        };
        self.segment_worker.remove(self.released.drain(..beyond).map(|name| name.path(&self.dir)));
    }

    /// The number of segments, without those that are being removed.
    pub fn segments(&self) -> usize {
        self.released.len() + self.retained.len() + 1
    }

    /// Runs a step that writes. After the first failure, the log refuses all further steps.
    fn guarded<T>(&mut self, step: impl FnOnce(&mut Self) -> Result<T, WalError>) -> Result<T, WalError> {
        if let Some(cause) = &self.poison {
            return Err(WalError::Poisoned { cause: cause.clone() });
        }
        let result = step(self);
        if let Err(error) = &result {
            self.poison = Some(error.to_string());
        }
        result
    }

    /// Frees the buffer for appends, which is as large as the largest recent batch.
    pub fn free_buffer(&mut self) {
        self.encoder = Encoder::new(self.encoder.crc());
    }

    fn encode_hard_state(&mut self, hard_state: &HardState) {
        self.hard_state = *hard_state;
        self.encoder.record(RecordKind::State, &hard_state.encode_to_vec());
    }

    fn write(&mut self, written: &mut WriteStats) -> Result<(), WalError> {
        let bytes = self.encoder.bytes();
        let start = Instant::now();
        self.tail.file.write_at(bytes, self.offset).map_err(|source| self.failed("write", source))?;
        written.write += start.elapsed();
        written.bytes += bytes.len() as u64;
        self.offset += bytes.len() as u64;
        self.encoder.clear();
        Ok(())
    }

    fn finish_append(&mut self, sync: bool, written: &mut WriteStats) -> Result<(), WalError> {
        if self.offset >= self.options.segment_bytes {
            return self.cut(written);
        }
        if sync {
            self.sync(written)?;
        }
        if self.offset >= self.options.segment_bytes / 2 {
            self.segment_worker.prepare();
        }
        Ok(())
    }

    fn sync(&self, written: &mut WriteStats) -> Result<(), WalError> {
        /// etcd's threshold. Slower syncs begin to disturb heartbeats and elections.
        const SLOW_SYNC: Duration = Duration::from_secs(1);
        let start = Instant::now();
        self.tail.file.sync_data().map_err(|source| self.failed("sync", source))?;
        let took = start.elapsed();
        if took > SLOW_SYNC {
            tracing::warn!(?took, expected = ?SLOW_SYNC, "slow fdatasync");
        }
        written.sync = Some(written.sync.unwrap_or_default() + took);
        Ok(())
    }

    /// Truncates the tail to its real length and continues in a new segment.
    ///
    /// The new segment gets its name only after its first records are durable. So every named segment has them.
    fn cut(&mut self, written: &mut WriteStats) -> Result<(), WalError> {
        reach(Point::WalCut);
        self.tail.file.set_len(self.offset).map_err(|source| self.failed("truncate", source))?;
        self.sync(written)?;
        reach(Point::WalCutEnded);

        let PreparedSegment { path, file } = self.segment_worker.take()?;
        let name = SegmentName { sequence: self.tail.name.sequence + 1, index: self.last_index + 1 };
        let final_path = name.path(&self.dir);
        self.encoder = Encoder::new(self.encoder.crc());
        self.encoder.chain_start();
        self.encoder.record(RecordKind::Metadata, &self.metadata);
        if self.hard_state != HardState::default() {
            let hard_state = self.hard_state;
            self.encode_hard_state(&hard_state);
        }
        file.write_at(self.encoder.bytes(), 0).context("write", &path)?;
        file.sync_data().context("sync", &path)?;
        lock(&*file, &path)?;
        reach(Point::WalCutHead);
        self.disk.rename(&path, &final_path).context("rename", &path)?;
        reach(Point::WalCutNamed);
        self.disk.sync_dir(&self.dir).context("sync", &self.dir)?;
        reach(Point::WalCutDone);

        self.offset = self.encoder.bytes().len() as u64;
        let sealed = std::mem::replace(&mut self.tail, Segment { name, file });
        self.retained.push_back(sealed);
        self.purge();
        tracing::info!(path = %final_path.display(), "created a new WAL segment");
        Ok(())
    }

    fn failed(&self, action: &'static str, source: std::io::Error) -> WalError {
        WalError::Io { action, path: self.tail.name.path(&self.dir), source }
    }
}

fn lock(file: &dyn DiskFile, path: &Path) -> Result<(), WalError> {
    if file.try_lock_segment().context("lock", path)? {
        Ok(())
    } else {
        Err(WalError::Locked { path: path.to_owned() })
    }
}
