//! Reads a log without opening it: takes no lock, repairs nothing and keeps no records in memory.
//!
//! This is meant for tools, which may read the log of a running member. The member's latest record may then be
//! incomplete. It looks like a torn write, and is complete a moment later.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use forebay_proto::{
    raftpb::{Entry, HardState},
    walpb,
};
use prost::Message;

use super::{
    error::{Context as _, WalError},
    reader::{ReadStep, SegmentReader},
    record::{Record, RecordKind},
    segment::{self, SegmentName},
};
use crate::disk::Disk;

/// A record of a log.
#[derive(Debug, Clone, PartialEq)]
pub enum LogRecord<'a> {
    /// The checksum so far, with which a segment begins.
    Crc(u32),
    /// The bytes of an `etcdserverpb.Metadata`.
    Metadata(&'a [u8]),
    /// An entry. If its index occurred before, it replaces that entry and all later ones.
    Entry(Entry),
    /// The hard state that is valid from here on.
    State(HardState),
    /// A snapshot from which the log can be read.
    Snapshot(walpb::Snapshot),
}

/// The position of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordPosition<'a> {
    /// The segment.
    pub path: &'a Path,
    /// The offset in the segment at which the record's frame begins.
    pub offset: u64,
}

/// The reason why a visitor ended a scan: what it expected, then what it found.
pub type VisitError = (String, String);

/// The callback that receives each record.
pub type RecordVisitor<'v> = dyn FnMut(RecordPosition<'_>, LogRecord<'_>) -> Result<(), VisitError> + 'v;

/// The position at which a scan begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanStart {
    /// The oldest segment.
    Start,
    /// The last segment that may contain this index.
    Index(u64),
    /// The position at which another scan ended.
    Position(Position),
}

/// A position between two records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    sequence: u64,
    offset: u64,
    crc: Option<u32>,
}

/// The end of a scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanEnd {
    /// Pass this position to a later scan to continue.
    pub position: Position,
    /// The last segment. Its last complete record ends at `offset`.
    pub path: PathBuf,
    /// See [`ScanEnd::path`].
    pub offset: u64,
    /// True if an incomplete record follows. It is cut off when a member opens the log.
    pub is_torn: bool,
}

/// A log to read.
#[derive(Debug, Clone)]
pub struct Scan {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

impl Scan {
    /// Uses the log in this directory.
    pub fn new(disk: Arc<dyn Disk>, dir: impl Into<PathBuf>) -> Self {
        Self { disk, dir: dir.into() }
    }

    /// Calls `visit` with every record, beginning at `from`. An error from `visit` ends the scan.
    pub fn run(&self, from: ScanStart, visit: &mut RecordVisitor<'_>) -> Result<ScanEnd, WalError> {
        let (mut names, mut crc, mut offset) = (segment::list(&*self.disk, &self.dir)?, None, 0);
        match from {
            ScanStart::Start => {}
            ScanStart::Index(index) => {
                let first = names.iter().rposition(|name| name.index <= index).unwrap_or(0);
                names.drain(..first);
            }
            ScanStart::Position(position) => {
                names.retain(|name| name.sequence >= position.sequence);
                if names.first().is_none_or(|name| name.sequence != position.sequence) {
                    let expected = format!("segment {}", position.sequence);
                    return Err(WalError::Segments { path: self.dir.clone(), expected, found: "it purged".into() });
                }
                (crc, offset) = (position.crc, position.offset);
            }
        }
        let mut end = None;
        for (i, name) in names.iter().enumerate() {
            let is_last = i + 1 == names.len();
            let ended = self.segment(*name, is_last, crc, offset, visit)?;
            (crc, offset) = (ended.position.crc, 0);
            end = Some(ended);
        }
        Ok(end.expect("invariant: a log has at least one segment"))
    }

    fn segment(
        &self,
        name: SegmentName,
        is_last: bool,
        crc: Option<u32>,
        offset: u64,
        visit: &mut RecordVisitor<'_>,
    ) -> Result<ScanEnd, WalError> {
        let path = name.path(&self.dir);
        let file = self.disk.open_read_only(&path).context("open", &path)?;
        let mut reader = SegmentReader::resume(&path, &*file, is_last, crc, offset)?;
        loop {
            let (offset, is_torn) = match reader.next()? {
                ReadStep::Record { offset, record } => {
                    let position = RecordPosition { path: &path, offset };
                    scanned(record).and_then(|record| visit(position, record)).map_err(|(expected, found)| {
                        WalError::Corrupt { path: path.clone(), offset, expected, found }
                    })?;
                    continue;
                }
                ReadStep::End { offset } => (offset, false),
                ReadStep::Torn { offset } => (offset, true),
            };
            let position = Position { sequence: name.sequence, offset, crc: reader.crc() };
            return Ok(ScanEnd { position, path, offset, is_torn });
        }
    }
}

fn scanned(record: Record<'_>) -> Result<LogRecord<'_>, VisitError> {
    fn decoded<M: Message + Default>(data: &[u8], expected: &str) -> Result<M, VisitError> {
        M::decode(Bytes::copy_from_slice(data)).map_err(|error| (expected.to_owned(), error.to_string()))
    }
    Ok(match record.kind {
        RecordKind::Crc => LogRecord::Crc(record.crc),
        RecordKind::Metadata => LogRecord::Metadata(record.data),
        RecordKind::Entry => LogRecord::Entry(decoded(record.data, "an entry")?),
        RecordKind::State => LogRecord::State(decoded(record.data, "a hard state")?),
        RecordKind::Snapshot => LogRecord::Snapshot(decoded(record.data, "a snapshot")?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        data_dir::LockedDataDir,
        disk::sim::SimDisk,
        wal::{Options, Wal},
    };

    const DIR: &str = "/d/wal";

    fn create(disk: &Arc<SimDisk>, options: Options, metadata: &'static [u8]) -> Wal {
        let dir = LockedDataDir::lock(disk.clone(), Path::new("/d/snap/db"), Path::new(DIR)).unwrap();
        Wal::create(&dir, options, Bytes::from_static(metadata)).unwrap()
    }

    fn entry(index: u64) -> Entry {
        Entry { term: Some(1), index: Some(index), r#type: Some(0), data: Some(vec![index as u8; 300].into()) }
    }

    fn indexes(scan: &Scan, from: ScanStart) -> (Vec<u64>, ScanEnd) {
        let mut found = Vec::new();
        let end = scan.run(from, &mut |_, record| {
            if let LogRecord::Entry(entry) = record {
                found.push(entry.index());
            }
            Ok(())
        });
        (found, end.unwrap())
    }

    #[test]
    fn a_scan_reads_beside_the_writer_and_goes_on_where_it_ended() {
        let disk = Arc::new(SimDisk::new());
        disk.create_dir_all(Path::new("/d")).unwrap();
        let options = Options { segment_bytes: 4096, segments_max: 0 };
        let mut wal = create(&disk, options, b"m");
        let scan = Scan::new(disk, DIR);
        let mut position = ScanStart::Start;
        for round in 0..5u64 {
            let entries: Vec<_> = (round * 7 + 1..=round * 7 + 7).map(entry).collect();
            wal.append(None, &entries, true).unwrap();
            let (found, end) = indexes(&scan, position);
            assert_eq!(found, entries.iter().map(Entry::index).collect::<Vec<_>>());
            assert!(!end.is_torn);
            position = ScanStart::Position(end.position);
        }
        assert!(wal.segments() > 2, "the scan crossed from segment to segment");
        assert_eq!(indexes(&scan, ScanStart::Start).0, (1..=35).collect::<Vec<_>>());
        let (found, _) = indexes(&scan, ScanStart::Index(35));
        assert!(found.contains(&35) && !found.contains(&1), "{found:?}");
        assert!(indexes(&scan, position).0.is_empty());
    }

    #[test]
    fn a_record_that_the_visitor_refuses_is_reported_with_its_position() {
        let disk = Arc::new(SimDisk::new());
        disk.create_dir_all(Path::new("/d")).unwrap();
        drop(create(&disk, Options::default(), b""));
        let refused = Scan::new(disk, DIR).run(ScanStart::Start, &mut |_, record| match record {
            LogRecord::Snapshot(_) => Err(("something else".into(), "a snapshot".into())),
            _ => Ok(()),
        });
        let message = refused.unwrap_err().to_string();
        let path = format!("{DIR}/0000000000000000-0000000000000000.wal");
        let expected = format!("wal: {path} is damaged at offset 32: expected something else, found a snapshot");
        assert_eq!(message, expected);
    }
}
