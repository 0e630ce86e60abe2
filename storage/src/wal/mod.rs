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
//! in the background ([`helper`]).
//!
//! **A failed write or sync is final.** After it, the content of the disk is unknown. A second sync may report success
//! for bytes that the kernel has dropped. So the log is poisoned: every later call fails. Only a new [`Wal::open`],
//! which relies on checksums alone, can continue.

mod error;
mod first;
mod helper;
mod reader;
mod record;
mod recover;
pub mod scan;
mod segment;
#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::VecDeque,
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_proto::{
    raftpb::{Entry, HardState},
    walpb,
};
use prost::Message as _;

pub(crate) use self::segment::SegmentName;
use self::{
    error::Context as _,
    helper::{PreparedSegment, SegmentWorker},
    reader::{Reader, Step},
    record::{Encoder, Kind},
    recover::Collector,
};
pub use self::{
    error::WalError,
    first::first_entries,
    recover::{RecoveredLog, Repair},
};
use crate::{
    data_dir::LockedDataDir,
    disk::{Disk, DiskFile, create_dir_all_durably},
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
    helper: SegmentWorker,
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

impl Wal {
    /// Creates a log. `metadata` is repeated at the beginning of every segment.
    ///
    /// The first segment gets its name after it is durable, so a log that exists is complete. Other files in the
    /// directory are left alone.
    pub fn create(locked: &LockedDataDir, options: Options, metadata: Bytes) -> Result<Self, WalError> {
        let (disk, dir) = (locked.disk().clone(), locked.wal_dir());
        create_dir_all_durably(&*disk, dir).context("create", dir)?;
        if exists(&*disk, dir)? {
            return Err(WalError::Exists { path: dir.to_owned() });
        }
        let building = dir.join(helper::temporary_name(0));
        let file = disk.create(&building).context("create", &building)?;
        lock(&*file, &building)?;
        file.preallocate(options.segment_bytes).context("allocate", &building)?;
        let mut encoder = Encoder::new(0);
        encoder.chain_start();
        encoder.record(Kind::Metadata, &metadata);
        let first = walpb::Snapshot { index: Some(0), term: Some(0), conf_state: None };
        encoder.record(Kind::Snapshot, &first.encode_to_vec());
        file.write_at(encoder.bytes(), 0).context("write", &building)?;
        file.sync_data().context("sync", &building)?;
        reach(Point::WalCreateBuilt);
        let name = SegmentName { sequence: 0, index: 0 };
        disk.rename(&building, &name.path(dir)).context("rename", &building)?;
        reach(Point::WalCreated);
        disk.sync_dir(dir).context("sync", dir)?;
        // The previous process may have ended after it created the directory and before the directory's name was
        // durable.
        let parent = parent(dir);
        disk.sync_dir(parent).context("sync", parent)?;
        let offset = encoder.bytes().len() as u64;
        Ok(Self {
            helper: SegmentWorker::new(disk.clone(), dir.to_owned(), options.segment_bytes),
            disk,
            dir: dir.to_owned(),
            options,
            metadata,
            hard_state: HardState::default(),
            last_index: 0,
            encoder,
            tail: Segment { name, file },
            offset,
            retained: VecDeque::new(),
            released: VecDeque::new(),
            poison: None,
        })
    }

    /// Opens a log and reads it to its end. A torn record at the end is cut off; any other damage is an error.
    ///
    /// The returned entries begin after `start`, or after the newest committed snapshot if `start` is `None`. The log
    /// must contain a record of the snapshot `start`.
    pub fn open(
        locked: &LockedDataDir,
        options: Options,
        start: Option<walpb::Snapshot>,
    ) -> Result<(Self, RecoveredLog), WalError> {
        let (disk, dir) = (locked.disk().clone(), locked.wal_dir());
        let names = segment::list(&*disk, dir)?;
        let mut retained = VecDeque::from(locked.take_segments()?);
        let mut released = VecDeque::new();
        if let Some(start) = &start {
            let first = names.iter().rposition(|name| name.index <= start.index()).unwrap_or(0);
            released.extend(retained.drain(..first).map(|segment| segment.name));
        }
        for stale in disk.list(dir).context("list", dir)?.iter().filter(|name| helper::is_temporary(name)) {
            let path = dir.join(stale);
            disk.remove(&path).context("remove", &path)?;
        }

        // If a sync of the previous process failed, the page cache may hold data that is not on the disk. The member
        // must not acknowledge such entries. So sync again, then drop the cache and read from the disk. Only the last
        // segment needs this: the others were synced before it got its name.
        let tail = retained.back().expect("a log has at least one segment");
        let path = tail.name.path(dir);
        tail.file.sync_data().context("sync", &path)?;
        tail.file.len().and_then(|len| tail.file.forget(len)).context("reread", &path)?;

        let mut collector = Collector::new(retained[0].name.index, start);
        let (mut crc, mut offset, mut is_torn) = (None, 0, false);
        for (position, segment) in retained.iter().enumerate() {
            let is_last = position + 1 == retained.len();
            let path = segment.name.path(dir);
            (crc, offset, is_torn) = read_segment(segment, &path, is_last, crc, &mut collector)?;
        }
        let tail = retained.pop_back().expect("a log has at least one segment");
        let path = tail.name.path(dir);
        confirm_end(&tail, &path, crc, offset, is_torn)?;
        let last_index = collector.last_index();
        let mut recovered = collector.finish().map_err(|(index, term, found)| WalError::Snapshot {
            path: dir.to_owned(),
            index,
            term,
            found,
        })?;
        let last = recovered.snapshot.index() + recovered.entries.len() as u64;
        if recovered.hard_state.commit() > last {
            return Err(WalError::CommitBeyondLog { path, offset, commit: recovered.hard_state.commit(), last });
        }

        reach(Point::WalOpenRead);
        // Repair only now, so that a log with an error is left unchanged for inspection.
        if is_torn {
            keep_broken(&*disk, &tail, &path, offset)?;
            recovered.repair = Some(Repair { path: path.clone(), offset });
        }
        // Remove everything after the end. It may contain later sectors of a torn write, which must not be read as
        // records when new records reach them.
        tail.file.set_len(offset).context("truncate", &path)?;
        tail.file.preallocate(options.segment_bytes.max(offset)).context("allocate", &path)?;
        reach(Point::WalOpenCut);
        tail.file.sync_data().context("sync", &path)?;
        // The previous process may have ended after it named a segment and before the name was durable.
        disk.sync_dir(dir).context("sync", dir)?;
        let parent = parent(dir);
        disk.sync_dir(parent).context("sync", parent)?;
        let wal = Self {
            helper: SegmentWorker::new(disk.clone(), dir.to_owned(), options.segment_bytes),
            disk,
            dir: dir.to_owned(),
            options,
            metadata: recovered.metadata.clone(),
            hard_state: recovered.hard_state,
            last_index,
            encoder: Encoder::new(crc.unwrap_or_default()),
            tail,
            offset,
            retained,
            released,
            poison: None,
        };
        Ok((wal, recovered))
    }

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
            wal.settle(sync, &mut written)?;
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
            wal.encoder.record(Kind::Snapshot, &snapshot.encode_to_vec());
            wal.last_index = wal.last_index.max(snapshot.index());
            wal.write(&mut written)?;
            wal.settle(true, &mut written)?;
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
        let beyond = match self.options.segments_max {
            0 => 0,
            max => self.segments().saturating_sub(max).min(self.released.len()),
        };
        self.helper.remove(self.released.drain(..beyond).map(|name| name.path(&self.dir)));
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
        self.encoder.record(Kind::State, &hard_state.encode_to_vec());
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

    fn settle(&mut self, sync: bool, written: &mut WriteStats) -> Result<(), WalError> {
        if self.offset >= self.options.segment_bytes {
            return self.cut(written);
        }
        if sync {
            self.sync(written)?;
        }
        if self.offset >= self.options.segment_bytes / 2 {
            self.helper.prepare();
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

        let PreparedSegment { path, file } = self.helper.take()?;
        let name = SegmentName { sequence: self.tail.name.sequence + 1, index: self.last_index + 1 };
        let final_path = name.path(&self.dir);
        self.encoder = Encoder::new(self.encoder.crc());
        self.encoder.chain_start();
        self.encoder.record(Kind::Metadata, &self.metadata);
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
        tracing::info!(path = %final_path.display(), "created a new WAL segment");
        Ok(())
    }

    fn failed(&self, action: &'static str, source: std::io::Error) -> WalError {
        WalError::Io { action, path: self.tail.name.path(&self.dir), source }
    }
}

/// Reads one segment into the collector. Returns the checksum after it, the offset of its end, and true if a torn
/// record follows there.
fn read_segment(
    segment: &Segment,
    path: &Path,
    is_last: bool,
    crc: Option<u32>,
    collector: &mut Collector,
) -> Result<(Option<u32>, u64, bool), WalError> {
    let mut reader = Reader::new(path, &*segment.file, is_last, crc)?;
    let corrupt = |offset, (expected, found)| WalError::Corrupt { path: path.to_owned(), offset, expected, found };
    for position in 0u64.. {
        let (end, torn) = match reader.next()? {
            Step::Record { offset, record } => {
                if position == 1 && record.kind != Kind::Metadata {
                    return Err(corrupt(offset, ("a metadata record".into(), format!("{:?}", record.kind))));
                }
                collector.take(record).map_err(|contradiction| corrupt(offset, contradiction))?;
                continue;
            }
            Step::End { offset } => (offset, false),
            Step::Torn { offset } => (offset, true),
        };
        if position < 2 {
            let found = format!("{position} records");
            return Err(corrupt(end, ("a segment with its crc and metadata records".into(), found)));
        }
        return Ok((reader.crc(), end, torn));
    }
    unreachable!("a segment has fewer than 2^64 records")
}

/// Reads the end of the log a second time, from the disk, and fails if the result differs.
///
/// A single wrong read must not lead to cutting off acknowledged records.
fn confirm_end(segment: &Segment, path: &Path, crc: Option<u32>, end: u64, was_torn: bool) -> Result<(), WalError> {
    segment.file.len().and_then(|len| segment.file.forget(len)).context("reread", path)?;
    let found = match Reader::resume(path, &*segment.file, true, crc, end)?.next()? {
        Step::End { .. } if !was_torn => return Ok(()),
        Step::Torn { .. } if was_torn => return Ok(()),
        Step::End { .. } => "the end",
        Step::Torn { .. } => "a torn record",
        Step::Record { .. } => "a record",
    };
    let expected = if was_torn { "a torn record" } else { "the end" };
    let twice = format!("the disk returned {expected} at offset {end}, and {found} when it was read again");
    Err(io::Error::other(twice)).context("read", path)
}

/// Copies a segment before its torn end is cut off.
fn keep_broken(disk: &dyn Disk, segment: &Segment, path: &Path, offset: u64) -> Result<(), WalError> {
    let broken = suffixed(path, ".broken");
    let copy = disk.create(&broken).context("create", &broken)?;
    let mut chunk = vec![0; 1 << 20];
    let mut at = 0;
    loop {
        let read = segment.file.read_at(&mut chunk, at).context("read", path)?;
        if read == 0 {
            break;
        }
        copy.write_at(&chunk[..read], at).context("write", &broken)?;
        at += read as u64;
    }
    copy.sync_data().context("sync", &broken)?;
    tracing::warn!(path = %path.display(), offset, "cut a torn write off the WAL; the original has suffix .broken");
    Ok(())
}

fn parent(dir: &Path) -> &Path {
    match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

fn lock(file: &dyn DiskFile, path: &Path) -> Result<(), WalError> {
    if file.try_lock_segment().context("lock", path)? {
        Ok(())
    } else {
        Err(WalError::Locked { path: path.to_owned() })
    }
}

fn suffixed(path: &Path, suffix: &str) -> PathBuf {
    // Change only the file name, because the path of a directory may end with a slash.
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(suffix);
    path.with_file_name(name)
}
