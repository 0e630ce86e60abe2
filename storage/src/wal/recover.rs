//! Rebuilds a member's state from the records of all segments.

use bytes::Bytes;
use forebay_proto::{
    raftpb::{Entry, EntryType, HardState},
    walpb,
};
use prost::Message;

use super::{
    EntryDataLimit,
    record::{Record, RecordKind},
};

/// The state that a log contains.
#[derive(Debug, Clone, PartialEq)]
pub struct RecoveredLog {
    /// The metadata with which the log was created.
    pub metadata: Bytes,
    /// The last hard state. All fields are zero if the log has none.
    pub hard_state: HardState,
    /// The snapshot after which the entries begin: the newest committed one, or the one that the caller requested.
    pub snapshot: walpb::Snapshot,
    /// The entries after the snapshot, without a gap. Entries above `hard_state.commit` may still be replaced.
    pub entries: Vec<Entry>,
    /// The entries up to this index may have lost their data to an [`EntryDataLimit`].
    pub stripped_to: u64,
    /// The torn record that was cut off, if there was one.
    pub repair: Option<Repair>,
}

impl RecoveredLog {
    /// Returns the entries that may have lost their data, and those after them.
    pub fn split_stripped(&self) -> (&[Entry], &[Entry]) {
        self.entries.split_at(self.entries.partition_point(|entry| entry.index() <= self.stripped_to))
    }
}

/// Describes a torn record that was cut off. A copy of the segment before the repair has the suffix `.broken`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repair {
    pub path: std::path::PathBuf,
    /// The end of the last complete record.
    pub offset: u64,
}

/// Describes a record that contradicts earlier ones: the expected value, then the value found.
pub(super) type Contradiction = (String, String);

/// Collects the records of a log in order.
///
/// Invariant: `entries` has no gap, its first entry has the index `base + 1`, and terms never decrease.
#[derive(Debug, Default)]
pub(super) struct RecordCollector {
    metadata: Option<Bytes>,
    hard_state: HardState,
    snapshots: Vec<walpb::Snapshot>,
    base: u64,
    entries: Vec<Entry>,
    last_index: u64,
    /// The snapshot that the caller requested. Entries are kept from there on, even if there are later snapshots.
    wanted: Option<walpb::Snapshot>,
    limit: Option<EntryDataLimit>,
}

impl RecordCollector {
    /// Starts before a segment whose first entry may have the index `first_index`.
    pub(super) fn new(first_index: u64, wanted: Option<walpb::Snapshot>, limit: Option<EntryDataLimit>) -> Self {
        let base = wanted.as_ref().map_or(first_index.saturating_sub(1), walpb::Snapshot::index);
        Self { base, wanted, limit, ..Self::default() }
    }

    /// The index of the last entry in the log, or of the last snapshot if that is higher.
    pub(super) fn last_index(&self) -> u64 {
        self.last_index
    }

    pub(super) fn take(&mut self, record: Record<'_>) -> Result<(), Contradiction> {
        match record.kind {
            RecordKind::Crc => Ok(()),
            RecordKind::Metadata => self.take_metadata(record.data),
            RecordKind::Entry => self.take_entry(decode_exact(Bytes::copy_from_slice(record.data), "an entry")?),
            RecordKind::State => self.take_state(decode_exact(Bytes::copy_from_slice(record.data), "a hard state")?),
            RecordKind::Snapshot => self.take_snapshot(record.data),
        }
    }

    fn take_metadata(&mut self, data: &[u8]) -> Result<(), Contradiction> {
        match &self.metadata {
            Some(metadata) if metadata != data => Err((
                format!("the metadata of the other segments, {metadata:x}"),
                format!("{:x}", Bytes::copy_from_slice(data)),
            )),
            Some(_) => Ok(()),
            None => {
                self.metadata = Some(Bytes::copy_from_slice(data));
                Ok(())
            }
        }
    }

    fn take_entry(&mut self, entry: Entry) -> Result<(), Contradiction> {
        let kind = entry.r#type.unwrap_or_default();
        let is_conf_change = kind == EntryType::EntryConfChange as i32;
        if !(kind == EntryType::EntryNormal as i32 || is_conf_change && entry.data.is_some()) {
            return Err(("a normal entry or a conf change".into(), format!("an entry of type {kind}")));
        }
        let index = followed(entry.index())?;
        if index <= self.last_index {
            self.forget_abandoned(index);
        }
        let is_first = std::mem::replace(&mut self.last_index, index) == 0;
        let next = self.base.saturating_add(1 + self.entries.len() as u64);
        if index > next {
            // A gap in the log is valid only after a snapshot that the leader sent. `etcdutl backup` writes the record
            // of its snapshot after the entries, and `finish` requires it.
            let follows_snapshot = self.snapshots.iter().rev().any(|snapshot| snapshot.index() == index - 1);
            if !(follows_snapshot || is_first) || self.wanted.is_some() {
                return Err((format!("an entry up to index {next}"), format!("index {index}")));
            }
            self.entries.clear();
            self.base = index - 1;
        }
        if index <= self.base {
            return Ok(());
        }
        self.entries.truncate((index - self.base - 1) as usize);
        if let Some(previous) = self.entries.last().filter(|previous| previous.term() > entry.term()) {
            return Err((format!("a term from {} on", previous.term()), format!("term {}", entry.term())));
        }
        self.entries.push(entry);
        if let Some(limit) = &mut self.limit {
            limit.enforce(&mut self.entries);
        }
        Ok(())
    }

    fn take_state(&mut self, state: HardState) -> Result<(), Contradiction> {
        if state.term() < self.hard_state.term() || state.commit() < self.hard_state.commit() {
            return Err((format!("a state not before {:?}", self.hard_state), format!("{state:?}")));
        }
        self.hard_state = state;
        self.forget_covered();
        Ok(())
    }

    fn take_snapshot(&mut self, data: &[u8]) -> Result<(), Contradiction> {
        let snapshot = walpb::Snapshot::decode(data).map_err(|error| ("a snapshot".to_owned(), error.to_string()))?;
        self.last_index = self.last_index.max(followed(snapshot.index())?);
        self.snapshots.push(snapshot);
        self.forget_covered();
        Ok(())
    }

    /// Drops entries that a committed snapshot covers, so that a long log does not fill the memory.
    fn forget_covered(&mut self) {
        if self.wanted.is_some() {
            return;
        }
        let Some(index) = self.newest_committed().map(walpb::Snapshot::index) else { return };
        if index > self.base {
            let covered = self.entries.len().min((index - self.base) as usize);
            self.entries.drain(..covered);
            self.base = index;
        }
    }

    /// Drops the snapshots that an entry at `index` shows to be abandoned, unless the log has no other start.
    fn forget_abandoned(&mut self, index: u64) {
        let has_other_start = self.newest_committed().is_some_and(|snapshot| snapshot.index() >= self.base);
        if self.wanted.is_none() && has_other_start {
            let commit = self.hard_state.commit();
            self.snapshots.retain(|snapshot| !is_abandoned(snapshot, commit, index));
        }
    }

    fn newest_committed(&self) -> Option<&walpb::Snapshot> {
        let commit = self.hard_state.commit();
        self.snapshots.iter().filter(|snapshot| snapshot.index() <= commit).max_by_key(|snapshot| snapshot.index())
    }

    /// Returns the collected state. If the needed snapshot record is missing, `Err` has its index and term, and
    /// describes the snapshot records that exist.
    pub(super) fn finish(mut self) -> Result<RecoveredLog, (u64, u64, String)> {
        let snapshot = match &self.wanted {
            Some(wanted) => self
                .snapshots
                .iter()
                .find(|snapshot| (snapshot.index(), snapshot.term()) == (wanted.index(), wanted.term()))
                .ok_or_else(|| (wanted.index(), wanted.term(), self.snapshots_found()))?,
            None => self
                .newest_committed()
                .filter(|snapshot| snapshot.index() >= self.base)
                .ok_or_else(|| (self.base, self.hard_state.term(), self.snapshots_found()))?,
        }
        .clone();
        let covered = self.entries.len().min((snapshot.index() - self.base) as usize);
        self.entries.drain(..covered);
        Ok(RecoveredLog {
            metadata: self.metadata.unwrap_or_default(),
            hard_state: self.hard_state,
            snapshot,
            entries: self.entries,
            stripped_to: self.limit.as_ref().map_or(0, EntryDataLimit::stripped_to),
            repair: None,
        })
    }

    fn snapshots_found(&self) -> String {
        let found: Vec<_> = self.snapshots.iter().map(|snapshot| (snapshot.index(), snapshot.term())).collect();
        format!("records for {found:?}, committed is {}", self.hard_state.commit())
    }
}

/// Returns true if a snapshot was never installed, because an entry at `index` follows its record while the log is
/// committed only up to `commit`.
///
/// A crash can leave the record of a received snapshot without its hard state. It would count once the log has passed
/// it, although its db file is gone, and `--force-new-cluster` may have begun another history. A record of etcd 3.4
/// always counts, because the one before it is useless if its snapshot file was removed.
pub fn is_abandoned(snapshot: &walpb::Snapshot, commit: u64, index: u64) -> bool {
    snapshot.conf_state.is_some() && snapshot.index() > commit && snapshot.index() >= index
}

/// Checks that an index is not the highest possible one, because every index in a log must have a successor.
fn followed(index: u64) -> Result<u64, Contradiction> {
    if index < u64::MAX { Ok(index) } else { Err(("an index that another can follow".into(), index.to_string())) }
}

/// Decodes a message, and fails if it has unknown fields.
///
/// The checksum does not cover a record's type. If damage changed the type, unknown fields usually reveal it.
fn decode_exact<M: Message + Default>(data: Bytes, what: &str) -> Result<M, Contradiction> {
    let len = data.len();
    let message = M::decode(data).map_err(|error| (what.to_owned(), error.to_string()))?;
    if message.encoded_len() != len {
        return Err((what.to_owned(), "fields of another kind of record".to_owned()));
    }
    Ok(message)
}
