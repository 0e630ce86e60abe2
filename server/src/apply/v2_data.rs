//! Detects keys of etcd's v2 API. A member does not keep them, so they are gone after its next snapshot.

use forebay_proto::raftpb::{Entry, EntryType, Snapshot};
use forebay_storage::snap::has_v2_keys;

use super::entry::{EntryError, read_entry};

/// Returns true if the entry changes a client's key in the v2 store.
pub fn is_v2_write(entry: &Entry) -> bool {
    let request = || read_entry(entry.data.clone().unwrap_or_default());
    entry.r#type() == EntryType::EntryNormal
        && matches!(request(), Err(EntryError::Store2 { path, .. }) if path.starts_with("/1/"))
}

/// Warns and returns true if a snapshot has v2 keys, or if the entries after it write any.
pub(crate) fn warn_of_v2_keys(snapshot: Option<&Snapshot>, entries: &[Entry]) -> bool {
    let may_have_keys =
        snapshot.is_some_and(|snapshot| has_v2_keys(snapshot.data())) || entries.iter().any(is_v2_write);
    if may_have_keys {
        tracing::warn!(
            "the data may have keys of etcd's v2 API, which this member deletes with its next snapshot; if you need \
             them, stop it now and copy the data directory"
        );
    }
    may_have_keys
}
