//! Evaluates Range, Put, DeleteRange and Txn requests.
//!
//! Requests must have passed [`crate::check`]. Errors that depend on the state (a revision, a lease, a missing key) are
//! found before anything is written. After that, an evaluation does not fail.
//!
//! Results hold versions, not messages. [`Response`] writes the encoded records to the wire as they are in memory.

mod chunks;
mod compare;
mod deferred;
mod delete;
mod put;
mod range;
mod response;
#[cfg(test)]
mod tests;
mod txn;

pub(crate) use self::chunks::as_range;
pub use self::{
    chunks::{RangeChunk, RangeChunks, ResultChunks},
    deferred::AppliedTxn,
    delete::{DeleteRangeResult, TombstoneMemory, delete_range, tombstone_memory},
    put::{PutResult, put},
    range::{RangeResult, range},
    response::Response,
    txn::{
        OpResult, TxnResult, compares_value_ranges, depends_on_values, dry_run, is_read_only, is_serializable, ranges,
        txn, txn_read, txn_read_checked,
    },
};
