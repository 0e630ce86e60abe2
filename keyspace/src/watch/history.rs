//! The past revisions that watchers read to catch up.

use std::sync::Arc;

use forebay_proto::KeyRange;

use crate::{batch::Batch, cold::ColdValues, reader::Reader};

/// The revisions that watches can read: all since the last compaction, or a window of them.
///
/// Implementations must not call the hub.
pub trait History: Send + Sync + 'static {
    /// The newest revision that readers can see. It goes down only in [`super::Hub::purge`]. A batch must be visible
    /// here before it is published.
    fn revision(&self) -> i64;

    /// The revision of the last compaction. It is raised before the compaction removes anything from
    /// [`History::changes`]. Above this revision no change is missing. At this revision some changes may be missing.
    fn compacted(&self) -> i64;

    /// The lowest revision at which [`History::changes`] can begin. It differs from [`History::compacted`] if a window
    /// drops more than compaction does. It is also raised before anything is removed.
    fn retained(&self) -> i64 {
        self.compacted()
    }

    /// The batches that contain every change from revision `from` to the end of the last returned batch. The result is
    /// empty only if there is no such change. It ends with the batch that completes `max_revisions`. So the first batch
    /// may begin before `from`, and the last one may contain more revisions.
    fn changes(&self, from: i64, max_revisions: usize) -> Vec<Arc<Batch>>;

    /// All changes to the keys of a range from revision `from` to the current one. Returns `None` if reading
    /// [`History::changes`] is faster, or the range has more than `keys_max` keys or changes. The result contains no
    /// other keys.
    fn changes_of(&self, _range: &KeyRange, _from: i64, _keys_max: usize) -> Option<Vec<Arc<Batch>>> {
        None
    }

    /// The size from which a slice of the history gets no further revision, so that its message fits into memory.
    fn slice_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// Access to the values of cold versions, if there may be any.
    fn cold_values(&self) -> Option<ColdValues> {
        None
    }
}

impl History for Reader {
    fn revision(&self) -> i64 {
        self.revision()
    }

    fn compacted(&self) -> i64 {
        self.compacted_revision()
    }

    fn changes(&self, from: i64, max_revisions: usize) -> Vec<Arc<Batch>> {
        self.history(from, max_revisions)
    }

    fn changes_of(&self, range: &KeyRange, from: i64, keys_max: usize) -> Option<Vec<Arc<Batch>>> {
        self.history_of(range, from, keys_max)
    }

    fn slice_bytes_max(&self) -> usize {
        // As JSON, a message takes three times its size.
        self.shared.cold.load_max.get() / 3
    }

    fn cold_values(&self) -> Option<ColdValues> {
        self.shared.cold.values()
    }
}
