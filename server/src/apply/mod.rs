//! Applies committed entries. This is the only place where the replicated state changes.
//!
//! The effect of an entry depends only on the log and the state. So all members reach the same state, and so does a
//! member that applies an entry again after a crash. The current time is passed in only for the expiry of leases and
//! tokens on this member, which is not part of the replicated state.

mod auth;
pub mod describe;
mod entry;
mod machine;
mod operation_counts;
mod replica;
mod v2_data;

use forebay_keyspace::eval::{AppliedTxn, DeleteRangeResult, PutResult};
use forebay_proto::{Error, etcdserverpb::AlarmMember};
use tokio::sync::oneshot;

pub use auth::{EntryPosition, Login};
pub(crate) use entry::{old_announcement, read_entry};
pub use machine::{ReplicatedState, RestoredState};
pub use operation_counts::OperationCounts;
pub use replica::Replica;
pub use v2_data::is_v2_write;
pub(crate) use v2_data::warn_of_v2_keys;

use crate::lease::Grant;

/// The result of an entry, for its proposer.
#[derive(Debug)]
pub enum Outcome {
    /// A put, with the data for its response.
    Put(PutResult),
    /// A deletion.
    DeleteRange(DeleteRangeResult),
    /// A transaction. Its caller evaluates the ranges, so that they do not hold up raft.
    Txn(AppliedTxn),
    /// An accepted compaction. The receiver resolves when the old revisions are also removed from the db file. It fails
    /// if the member stops before that.
    Compact(oneshot::Receiver<()>),
    /// A granted lease.
    LeaseGrant(Grant),
    /// A revoked lease, with the revision that deleted its keys. Without keys, it is the current one.
    LeaseRevoke(i64),
    /// The alarms that were listed or changed.
    Alarm(Vec<AlarmMember>),
    /// A login.
    Login(Login),
    /// Success, without any data.
    Done,
}

/// The result of an entry, or the reason for its refusal.
pub type ApplyResult = Result<Outcome, Error>;
