//! Prints a log as etcd-dump-logs does, and sums up how much each user wrote.

mod decoder;
mod filter;
mod raw;
mod totals;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use forebay_proto::{
    etcdserverpb::Metadata,
    lenient::repair_raft_request,
    raftpb::{ConfChange, Entry, EntryType, HardState, Snapshot},
};
use forebay_storage::{
    disk::OsDisk,
    schema,
    snap::SnapshotFiles,
    wal::scan::{LogRecord, Position, Scan, ScanEnd, ScanStart},
};
use prost::Message as _;

use crate::{Error, Result, files, prototext};

pub use self::{decoder::Decoder, filter::Filter, raw::raw, totals::Totals};

/// The type of the message in a normal entry.
const REQUEST: &str = "etcdserverpb.InternalRaftRequest";

/// Selects a log and a part of it.
#[derive(Clone, Debug)]
pub struct LogSelection {
    /// The member's data directory.
    pub data_dir: PathBuf,
    /// The directory of the log, if it is not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The first index to print. If `None`, printing begins after the newest snapshot file's index.
    pub start_index: Option<u64>,
    /// The first index that is not printed.
    pub end_index: u64,
    /// The snapshot file after whose index printing begins.
    pub start_snap: Option<String>,
}

impl LogSelection {
    /// The directory of the log.
    #[must_use]
    pub fn wal_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| files::wal_dir(&self.data_dir))
    }
}

/// A log that was read once from beginning to end.
#[derive(Debug)]
pub struct Log {
    scan: Scan,
    /// Only entries with a higher index are printed.
    after: u64,
    end_index: u64,
    metadata: Metadata,
    hard_state: HardState,
    survivors: SurvivingEntries,
    /// The text to print first.
    preface: String,
    position: Position,
    is_torn: bool,
}

/// The entries that were not replaced by later ones. Each takes eight bytes of memory.
///
/// Entries are numbered in the order in which they were written.
#[derive(Debug, Default)]
struct SurvivingEntries {
    /// The index before the first entry.
    base: u64,
    /// The numbers of the entries with the indexes from `base + 1` on.
    numbers: Vec<u64>,
    seen: u64,
}

impl SurvivingEntries {
    fn take(&mut self, index: u64, after: u64) {
        let number = self.seen;
        self.seen += 1;
        if index <= after {
            return;
        }
        if self.numbers.is_empty() || index > self.last() + 1 || index <= self.base {
            // This is the first entry, or the first one after a snapshot from the leader.
            self.numbers.clear();
            self.base = index - 1;
        }
        self.numbers.truncate((index - self.base - 1) as usize);
        self.numbers.push(number);
    }

    fn last(&self) -> u64 {
        self.base + self.numbers.len() as u64
    }
}

impl Log {
    /// Reads a log. Locks and changes nothing, so the member may be running.
    pub fn open(part: &LogSelection) -> Result<Self> {
        let (after, preface) = match part.start_index {
            Some(index) => (index.saturating_sub(1), format!("Start dumping log entries from index {index}.\n")),
            None => {
                let snapshot = snapshot(&part.data_dir, part.start_snap.as_deref())?;
                let after = snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref()).map_or(0, |m| m.index());
                (after, preface(snapshot.as_ref()))
            }
        };
        let scan = Scan::new(Arc::new(OsDisk), part.wal_dir());
        let (mut metadata, mut hard_state) = (Metadata::default(), HardState::default());
        let mut survivors = SurvivingEntries::default();
        let end = scan.run(ScanStart::Index(after), &mut |_, record| {
            match record {
                LogRecord::Metadata(bytes) => {
                    metadata = Metadata::decode(bytes)
                        .map_err(|error| ("the ids of member and cluster".to_owned(), error.to_string()))?;
                }
                LogRecord::State(state) => hard_state = state,
                LogRecord::Entry(entry) if entry.index() == u64::MAX => {
                    return Err(("an index that another can follow".to_owned(), entry.index().to_string()));
                }
                LogRecord::Entry(entry) => survivors.take(entry.index(), after),
                LogRecord::Crc(_) | LogRecord::Snapshot(_) => {}
            }
            Ok(())
        })?;
        let ScanEnd { position, is_torn, .. } = end;
        Ok(Self { scan, after, end_index: part.end_index, metadata, hard_state, survivors, preface, position, is_torn })
    }

    /// Returns true if the log ends with an incomplete record.
    #[must_use]
    pub fn is_torn(&self) -> bool {
        self.is_torn
    }

    /// The text that etcd-dump-logs prints before the entries.
    #[must_use]
    pub fn head(&self, with_decoder: bool) -> String {
        let (base, last) = (self.survivors.base, self.survivors.last().min(self.end_index.saturating_sub(1)));
        let count = last.saturating_sub(base);
        let HardState { term, commit, vote } = self.hard_state;
        let mut head = format!(
            "{}WAL metadata:\nnodeID={:x} clusterID={:x} term={} commitIndex={} vote={:x}\nWAL entries: {count}\n",
            self.preface,
            self.metadata.node_id(),
            self.metadata.cluster_id(),
            term.unwrap_or(0),
            commit.unwrap_or(0),
            vote.unwrap_or(0),
        );
        if count > 0 {
            head += &format!("lastIndex={last}\n");
        }
        head += "term\t     index\ttype\tdata";
        head + if with_decoder { "\tdecoder_status\tdecoded_data\n" } else { "\n" }
    }

    /// Calls `visit` for every entry that was not replaced by a later one.
    pub fn entries(&self, visit: &mut dyn FnMut(&Entry) -> Result<()>) -> Result<()> {
        let mut survivors = self.survivors.numbers.iter().copied().peekable();
        let mut number = 0;
        self.walk(ScanStart::Index(self.after), &mut |entry| {
            let survives = survivors.next_if_eq(&number).is_some();
            number += 1;
            if survives && entry.index() < self.end_index { visit(entry) } else { Ok(()) }
        })
        .map(drop)
    }

    /// Calls `visit` for every entry that was written since the last call, including entries that replace earlier ones.
    pub fn more(&mut self, visit: &mut dyn FnMut(&Entry) -> Result<()>) -> Result<()> {
        let end_index = self.end_index;
        self.position = self.walk(ScanStart::Position(self.position), &mut |entry| {
            if entry.index() < end_index { visit(entry) } else { Ok(()) }
        })?;
        Ok(())
    }

    fn walk(&self, from: ScanStart, visit: &mut dyn FnMut(&Entry) -> Result<()>) -> Result<Position> {
        let mut failed = None;
        let scanned = self.scan.run(from, &mut |_, record| match record {
            LogRecord::Entry(entry) => visit(&entry).map_err(|error| {
                failed = Some(error);
                Default::default()
            }),
            _ => Ok(()),
        });
        match failed {
            Some(error) => Err(error),
            None => Ok(scanned?.position),
        }
    }
}

fn snapshot(data_dir: &Path, name: Option<&str>) -> Result<Option<Snapshot>> {
    let snapshots = SnapshotFiles::at(Arc::new(OsDisk), &files::snap_dir(data_dir));
    Ok(match name {
        Some(name) => Some(snapshots.read(name)?),
        None => snapshots.peek()?,
    })
}

fn preface(snapshot: Option<&Snapshot>) -> String {
    let Some(metadata) = snapshot.and_then(|snapshot| snapshot.metadata.as_ref()) else {
        return "Snapshot:\nempty\nStart dumping log entries from snapshot.\n".to_owned();
    };
    let conf_state = metadata.conf_state.clone().unwrap_or_default();
    let nodes: Vec<String> = conf_state.voters.iter().map(|id| format!("{id:x}")).collect();
    let json = String::from_utf8(schema::conf_state(&conf_state).value).unwrap_or_default();
    format!(
        "Snapshot:\nterm={} index={} nodes=[{}] confstate={json}\nStart dumping log entries from snapshot.\n",
        metadata.term(),
        metadata.index(),
        nodes.join(" ")
    )
}

/// Formats an entry as one line.
#[must_use]
pub fn line(entry: &Entry) -> String {
    let data = entry.data.as_deref().unwrap_or_default();
    let (kind, text) = if entry.r#type() == EntryType::EntryNormal {
        let repaired = || prototext::print(REQUEST, &repair_raft_request(data)?);
        ("norm", prototext::print(REQUEST, data).or_else(repaired).unwrap_or_else(|| "???".to_owned()))
    } else {
        let change = (entry.r#type() == EntryType::EntryConfChange).then(|| ConfChange::decode(data).ok()).flatten();
        let text = change.map_or("???".to_owned(), |change| {
            format!("method={} id={:x}", change.r#type().as_str_name(), change.node_id())
        });
        ("conf", text)
    };
    format!("{:4}\t{:10}\t{kind}\t{text}", entry.term(), entry.index())
}

/// The text that etcd-dump-logs prints after the entries.
#[must_use]
pub fn foot(types: &str, count: u64) -> String {
    format!("\nEntry types ({types}) count is : {count}\n")
}

/// Refuses two flags that etcd-dump-logs does not allow together.
pub fn check(part: &LogSelection) -> Result<()> {
    if part.start_snap.is_some() && part.start_index.is_some_and(|index| index != 0) {
        return Err(Error::refused("start-snap and start-index flags cannot be used together."));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_replaces_those_from_its_index_on() {
        let mut survivors = SurvivingEntries::default();
        for index in [1, 2, 3, 4, 3, 4, 5] {
            survivors.take(index, 1);
        }
        assert_eq!((survivors.base, &survivors.numbers[..]), (1, &[1, 4, 5, 6][..]));
        survivors.take(100, 1);
        assert_eq!((survivors.last(), &survivors.numbers[..]), (100, &[7][..]));
    }

    #[test]
    fn entries_read_as_etcd_dump_logs_prints_them() {
        let entry = |kind: i32, data: &[u8]| Entry {
            term: Some(2),
            index: Some(77),
            r#type: Some(kind),
            data: Some(data.to_vec().into()),
        };
        assert_eq!(line(&entry(0, b"")), "   2\t        77\tnorm\t");
        assert_eq!(line(&entry(0, b"\xcf")), "   2\t        77\tnorm\t???");
        assert_eq!(line(&entry(0, b"\x08\x07")), "   2\t        77\tnorm\tID:7");
        // A put with an unknown group that ends with another number, which only etcd can skip.
        let odd_put = entry(0, b"\x22\x05\x0a\x01k\x7b\x74");
        assert_eq!(line(&odd_put), line(&entry(0, b"\x22\x03\x0a\x01k")));
        assert!(Filter::read("IRRPut").unwrap().wants(&odd_put));
        let change = ConfChange { r#type: Some(1), node_id: Some(0xab), ..ConfChange::default() }.encode_to_vec();
        assert_eq!(line(&entry(1, &change)), "   2\t        77\tconf\tmethod=ConfChangeRemoveNode id=ab");
        assert_eq!(line(&entry(1, b"\xff")), "   2\t        77\tconf\t???");
    }
}
