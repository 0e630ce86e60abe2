//! The multi-version keyspace that members and gateways share.
//!
//! A member applies raft entries to a keyspace. A gateway applies the events of an upstream watch. Ranges, txns and
//! watches are then served by the same code. The crate uses no file, socket, thread, clock or random number, and no
//! order depends on a hash.

mod batch;
pub mod check;
pub mod cold;
pub mod compact;
pub mod evacuate;
pub mod eval;
pub mod evict;
pub mod hash;
pub mod mirror;
mod protobuf;
pub mod reader;
pub mod record;
pub mod restore;
mod retained;
pub mod revision;
mod shared;
mod snapshot;
pub mod store;
mod tree;
pub mod watch;

pub use batch::{Batch, Change};
pub use compact::CompactStep;
pub use hash::HashJob;
pub use reader::{RangeSize, Reader, View};
pub use record::{Put, RecordError, RecordForm, Version};
pub use restore::{Restore, RestorePiece};
pub use revision::Revision;
pub use shared::RevisionHash;
pub use snapshot::Snapshot;
pub use store::{Keyspace, WriteTxn};
