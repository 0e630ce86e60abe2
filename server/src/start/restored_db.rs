//! Founds a cluster on the db file of a restore whose own log is not there.
//!
//! A restore sets the file's index to the number of its members. A new log also has one entry for each member, so it
//! seems to explain the file, although it has none of its keys. Members that join later would replay that log, and lack
//! the keys. So the log begins with a snapshot instead, as that of a restore does.

use forebay_storage::schema;

use super::error::StartError;
use crate::{
    backend::{BackendOp, state::StoredState},
    membership::history,
    raft::OpenedLog,
};

/// Moves the state to the end of a log that only founds a cluster, and gives it that log's members. Returns the changes
/// for the db file, or `None` if the file is no restored one.
pub(super) fn adopt(
    state: &mut StoredState,
    log: &OpenedLog,
    is_new_log: bool,
) -> Result<Option<Vec<BackendOp>>, StartError> {
    let founders = log.founders().unwrap_or(0) as u64;
    // The revision shows such a file after a start that ended before the snapshot.
    let has_other_past = is_new_log && state.applied.index > 0 || state.keyspace.reader().revision() > 1;
    if founders == 0 || state.applied.index > founders || !has_other_past {
        return Ok(None);
    }
    let (_, entries) = log.entries()?.unwrap_or_default();
    let Some(members) = history::members(None, entries, founders, &state.membership, usize::MAX) else {
        return Ok(None);
    };
    if founders > 1 {
        tracing::warn!(
            "founding a cluster on a restored db file; members that start without the same file lack its keys"
        );
    }
    (state.applied.index, state.term) = (founders, entries[entries.len() - 1].term());
    let mut repairs = history::repair(state, &members);
    repairs.push(BackendOp::Put(schema::conf_state(&members.conf_state())));
    Ok(Some(repairs))
}
