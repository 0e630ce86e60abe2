//! Checks that a member has room for the tombstones of a delete.
//!
//! A delete adds a version for each key, which only a compaction frees. So the way to free a full member can also take
//! its last memory or disk space, and then the member can neither serve nor start.

use std::time::{Duration, Instant};

use forebay_keyspace::{eval, mirror::Ranges};
use forebay_proto::{KeyRange, etcdserverpb::DeleteRangeRequest};
use tonic::Status;

use crate::{
    auth::Caller,
    member::{Deadline, Member, task_failed},
};

/// The interval at which a delete checks if the compactions have finished.
const COMPACTION_POLL: Duration = Duration::from_millis(20);

/// Refuses the deletes of a request if their tombstones do not fit, or waits for a compaction to make room.
pub(super) async fn check(
    member: &Member,
    caller: &Caller,
    deletes: impl Iterator<Item = &DeleteRangeRequest>,
    deadline: Deadline,
) -> Result<(), Status> {
    let (memory, disk, reader) = (member.memory(), &member.0.backend.reserve.deletes, member.reader());
    if memory.fits_any_delete() && disk.fits_any_delete() {
        return Ok(());
    }
    // Apply refuses a caller without permission, who must not learn the size of the keys.
    let is_allowed = |delete| member.auth().authorize(caller, |rights| rights.delete_range(delete)).is_ok();
    let counts_single_keys = memory.is_overfull();
    let deletes = deletes.filter(|delete| (counts_single_keys || !delete.range_end.is_empty()) && is_allowed(delete));
    let ranges = Ranges::new(deletes.map(|delete| KeyRange::new(delete.key.clone(), delete.range_end.clone())));
    if ranges.iter().next().is_none() {
        return Ok(());
    }
    let counting = reader.clone();
    let count = move || counting.evaluate(|snapshot| Ok(eval::tombstone_memory(snapshot, ranges.iter())));
    let needed = tokio::task::spawn_blocking(count).await.map_err(task_failed)??;
    // The memory for the tombstones of leased keys is reserved already.
    memory.check_tombstones(needed.unleased)?;
    // A client that deletes and compacts in turns is faster than the compactions.
    while (memory.delays_delete(needed.all) || !disk.fits(needed.all)) && !member.0.compactions.is_empty() {
        if deadline.left(Instant::now()) < 10 * COMPACTION_POLL {
            return Err(Status::resource_exhausted(
                "forebay: the delete needs the room that a running compaction frees; try again when it has finished",
            ));
        }
        tokio::time::sleep(COMPACTION_POLL).await;
    }
    disk.reserve(needed.all)?;
    memory.spend_on_tombstones(needed.unleased, reader)
}
