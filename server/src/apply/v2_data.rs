//! Detects keys of etcd's v2 API. A member does not keep them, so they are gone after its next snapshot.

use forebay_proto::raftpb::{Entry, EntryType, Snapshot};
use forebay_storage::snap::has_v2_keys;

use super::entry::{EntryError, read_entry};

/// Warns if a snapshot, or the entries after it, have v2 keys.
pub(crate) fn warn_of_v2_keys(snapshot: Option<&Snapshot>, entries: &[Entry]) {
    let is_v2_write = |entry: &Entry| {
        let request = read_entry(entry.data.clone().unwrap_or_default());
        matches!(request, Err(EntryError::Store2 { path, .. }) if path.starts_with("/1/"))
    };
    let mut requests = entries.iter().filter(|entry| entry.r#type() == EntryType::EntryNormal);
    if snapshot.is_some_and(|snapshot| has_v2_keys(snapshot.data())) || requests.any(is_v2_write) {
        tracing::warn!(
            "the data has keys of etcd's v2 API, which this member deletes with its next snapshot; if you need them, \
             stop it now and copy the data directory"
        );
    }
}
