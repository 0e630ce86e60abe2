//! Creates a log, or opens one and cuts off a torn write at its end.

use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use forebay_proto::{raftpb::HardState, walpb};
use prost::Message as _;

use super::{
    EntryDataLimit, Options, Segment, Wal,
    error::{Context as _, WalError},
    exists, lock,
    reader::{ReadStep, SegmentReader},
    record::{Encoder, RecordKind},
    recover::{RecordCollector, RecoveredLog, Repair},
    segment::{self, SegmentName},
    segment_worker::{self, SegmentWorker},
    spare_bytes,
};
use crate::{
    data_dir::LockedDataDir,
    disk::{Disk, create_dir_all_durably, directory_of, sync_dir_if_possible},
    failpoint::{Point, reach},
};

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
        let building = dir.join(segment_worker::temporary_name(0));
        let file = disk.create(&building).context("create", &building)?;
        lock(&*file, &building)?;
        file.preallocate(options.segment_bytes).context("allocate", &building)?;
        let mut encoder = Encoder::new(0);
        encoder.chain_start();
        encoder.record(RecordKind::Metadata, &metadata);
        let first = walpb::Snapshot { index: Some(0), term: Some(0), conf_state: None };
        encoder.record(RecordKind::Snapshot, &first.encode_to_vec());
        file.write_at(encoder.bytes(), 0).context("write", &building)?;
        file.sync_data().context("sync", &building)?;
        reach(Point::WalCreateBuilt);
        let name = SegmentName { sequence: 0, index: 0 };
        disk.rename(&building, &name.path(dir)).context("rename", &building)?;
        reach(Point::WalCreated);
        disk.sync_dir(dir).context("sync", dir)?;
        // The previous process may have ended after it created the directory and before the directory's name was
        // durable.
        let parent = directory_of(dir);
        sync_dir_if_possible(&*disk, parent).context("sync", parent)?;
        let offset = encoder.bytes().len() as u64;
        Ok(Self {
            segment_worker: SegmentWorker::new(disk.clone(), dir.to_owned(), options.segment_bytes),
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
            is_space_short: false,
            poison: None,
        })
    }

    /// Opens a log and reads it to its end. A torn record at the end is cut off; any other damage is an error.
    ///
    /// The returned entries begin after `start`, or after the newest committed snapshot if `start` is `None`. The log
    /// must contain a record of the snapshot `start`. With a `limit`, old entries lose their data while they are read.
    pub fn open(
        locked: &LockedDataDir,
        options: Options,
        start: Option<walpb::Snapshot>,
        limit: Option<EntryDataLimit>,
    ) -> Result<(Self, RecoveredLog), WalError> {
        let (disk, dir) = (locked.disk().clone(), locked.wal_dir());
        let names = segment::list(&*disk, dir)?;
        let mut retained = VecDeque::from(locked.take_segments()?);
        let mut released = VecDeque::new();
        if let Some(start) = &start {
            let first = names.iter().rposition(|name| name.index <= start.index()).unwrap_or(0);
            released.extend(retained.drain(..first).map(|segment| segment.name));
        }
        for stale in disk.list(dir).context("list", dir)?.iter().filter(|name| segment_worker::is_temporary(name)) {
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

        let mut collector = RecordCollector::new(retained[0].name.index, start, limit);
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
        let is_space_short = spare_bytes(&*disk, dir) < options.segment_bytes;
        // Repair only now, so that a log with an error is left unchanged for inspection.
        if is_torn {
            // A full disk is a common cause of a torn write, and the member needs the space more than the copy.
            let original = if is_space_short {
                "the disk has no room for a copy of the original"
            } else {
                keep_broken(&*disk, &tail, &path)?;
                "the original has suffix .broken"
            };
            tracing::warn!(path = %path.display(), offset, "cut a torn write off the WAL; {original}");
            recovered.repair = Some(Repair { path: path.clone(), offset });
        }
        let allocated = if is_space_short { tail.file.len().context("read", &path)? } else { options.segment_bytes };
        // Remove everything after the end. It may contain later sectors of a torn write, which must not be read as
        // records when new records reach them.
        tail.file.set_len(offset).context("truncate", &path)?;
        tail.file.preallocate(allocated.max(offset)).context("allocate", &path)?;
        reach(Point::WalOpenCut);
        tail.file.sync_data().context("sync", &path)?;
        // The previous process may have ended after it named a segment and before the name was durable.
        disk.sync_dir(dir).context("sync", dir)?;
        let parent = directory_of(dir);
        sync_dir_if_possible(&*disk, parent).context("sync", parent)?;
        let wal = Self {
            segment_worker: SegmentWorker::new(disk.clone(), dir.to_owned(), options.segment_bytes),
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
            is_space_short,
            poison: None,
        };
        Ok((wal, recovered))
    }
}

/// Reads one segment into the collector. Returns the checksum after it, the offset of its end, and true if a torn
/// record follows there.
fn read_segment(
    segment: &Segment,
    path: &Path,
    is_last: bool,
    crc: Option<u32>,
    collector: &mut RecordCollector,
) -> Result<(Option<u32>, u64, bool), WalError> {
    let mut reader = SegmentReader::new(path, &*segment.file, is_last, crc)?;
    let corrupt = |offset, (expected, found)| WalError::Corrupt { path: path.to_owned(), offset, expected, found };
    for position in 0u64.. {
        let (end, torn) = match reader.next()? {
            ReadStep::Record { offset, record } => {
                if position == 1 && record.kind != RecordKind::Metadata {
                    return Err(corrupt(offset, ("a metadata record".into(), format!("{:?}", record.kind))));
                }
                collector.take(record).map_err(|contradiction| corrupt(offset, contradiction))?;
                continue;
            }
            ReadStep::End { offset } => (offset, false),
            ReadStep::Torn { offset } => (offset, true),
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
    let found = match SegmentReader::resume(path, &*segment.file, true, crc, end)?.next()? {
        ReadStep::End { .. } if !was_torn => return Ok(()),
        ReadStep::Torn { .. } if was_torn => return Ok(()),
        ReadStep::End { .. } => "the end",
        ReadStep::Torn { .. } => "a torn record",
        ReadStep::Record { .. } => "a record",
    };
    let expected = if was_torn { "a torn record" } else { "the end" };
    let twice = format!("the disk returned {expected} at offset {end}, and {found} when it was read again");
    Err(io::Error::other(twice)).context("read", path)
}

/// Copies a segment before its torn end is cut off.
fn keep_broken(disk: &dyn Disk, segment: &Segment, path: &Path) -> Result<(), WalError> {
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
    copy.sync_data().context("sync", &broken)
}

pub(super) fn suffixed(path: &Path, suffix: &str) -> PathBuf {
    // Change only the file name, because the path of a directory may end with a slash.
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(suffix);
    path.with_file_name(name)
}
