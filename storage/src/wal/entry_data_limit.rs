//! Limits the memory for the entries of a log that is being opened.
//!
//! etcd makes a snapshot after a number of entries, whatever their size, so the log after its last one can have
//! gigabytes. The db file has applied nearly all of them, and their data is not needed again.

use std::sync::mpsc::Receiver;

use forebay_proto::raftpb::Entry;

/// Decides which entries lose their data. They keep their index, term and type.
#[derive(Debug)]
pub struct EntryDataLimit {
    bytes_max: usize,
    is_needed: fn(&Entry) -> bool,
    applied: Receiver<u64>,
    received_applied: Option<u64>,
    /// The bytes that were added since the entries were last checked.
    unchecked_bytes: usize,
    stripped_to: u64,
    has_warned: bool,
}

impl EntryDataLimit {
    /// Keeps the data of the last `bytes_max` bytes of the log, of entries for which `is_needed` returns true, and of
    /// those that are not applied.
    ///
    /// `applied` gets the index of the db file. Only a log beyond the limit waits for it, so that both files can
    /// usually be read at the same time. If its sender is dropped, all entries count as applied, so the log must not be
    /// used then.
    pub fn new(bytes_max: usize, is_needed: fn(&Entry) -> bool, applied: Receiver<u64>) -> Self {
        Self {
            bytes_max,
            is_needed,
            applied,
            received_applied: None,
            unchecked_bytes: 0,
            stripped_to: 0,
            has_warned: false,
        }
    }

    /// The highest index whose entry may have lost its data.
    pub(super) fn stripped_to(&self) -> u64 {
        self.stripped_to
    }

    /// Call this after each entry that was added. It acts once for each quarter of the limit, because it has to read
    /// all entries that still have their data.
    pub(super) fn enforce(&mut self, entries: &mut [Entry]) {
        self.unchecked_bytes += entries.last().map_or(0, |entry| entry.data().len());
        if self.unchecked_bytes < self.bytes_max / 4 {
            return;
        }
        self.unchecked_bytes = 0;
        let first = entries.partition_point(|entry| entry.index() <= self.stripped_to);
        let (entries, mut bytes) = (&mut entries[first..], 0);
        let Some(last_beyond) = entries.iter().rposition(|entry| {
            bytes += entry.data().len();
            bytes > self.bytes_max
        }) else {
            return;
        };
        let applied = *self.received_applied.get_or_insert_with(|| self.applied.recv().unwrap_or(u64::MAX));
        if entries[last_beyond].index() > applied && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                db_index = applied,
                "the db file is far behind the log, whose later entries must all fit into memory; if this start runs \
                 out of memory, give it more once"
            );
        }
        for entry in entries[..=last_beyond].iter_mut().take_while(|entry| entry.index() <= applied) {
            if !(self.is_needed)(entry) {
                entry.data = None;
            }
            self.stripped_to = entry.index();
        }
    }
}
