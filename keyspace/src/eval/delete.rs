//! DeleteRange.

use std::ops::ControlFlow;

use forebay_proto::{KeyRange, etcdserverpb::DeleteRangeRequest};

use crate::{
    cold::ColdValues,
    record::{RecordForm, VERSION_OVERHEAD, Version},
    snapshot::Snapshot,
    store::WriteTxn,
};

/// The result of a DeleteRange.
#[derive(Clone, Debug)]
pub struct DeleteRangeResult {
    /// The revision of the deletion, or the current revision if nothing was deleted.
    pub revision: i64,
    /// The number of deleted keys.
    pub deleted: i64,
    /// The deleted versions in the order of keys, if the request has `prev_kv`.
    pub prev: Vec<Version>,
    /// Loads the values of `prev`, if some are cold.
    pub cold: Option<ColdValues>,
}

/// Evaluates a DeleteRange. It cannot fail.
pub fn delete_range(txn: &mut WriteTxn<'_>, request: &DeleteRangeRequest) -> DeleteRangeResult {
    let mut prev = txn.delete_range(&KeyRange::new(request.key.clone(), request.range_end.clone()));
    let deleted = prev.len() as i64;
    if !request.prev_kv {
        prev.clear();
    }
    let cold = txn.snapshot().cold_values(&prev, RecordForm::Full);
    DeleteRangeResult { revision: txn.revision(), deleted, prev, cold }
}

/// The memory that the tombstones of a delete would take, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct TombstoneMemory {
    pub all: u64,
    /// The part for keys that have no lease.
    pub unleased: u64,
}

/// Returns the memory that tombstones for the keys of some ranges would take.
pub fn tombstone_memory(snapshot: &Snapshot<'_>, ranges: impl Iterator<Item = KeyRange>) -> TombstoneMemory {
    let mut memory = TombstoneMemory::default();
    for range in ranges {
        snapshot.scan(&range, snapshot.revision(), &mut |version| {
            let bytes = (VERSION_OVERHEAD + version.key().len()) as u64;
            memory.all += bytes;
            memory.unleased += if version.lease() == 0 { bytes } else { 0 };
            ControlFlow::Continue(())
        });
    }
    memory
}
