//! Leases and the keys attached to them.
//!
//! [`Lessor`] has no side effects: the caller passes the time, and carries out its decisions. Only the leader's lessor
//! is primary and knows when leases expire. On a follower, a lease exists until the leader's revoke comes through the
//! log.

mod lessor;
mod memory;
pub(crate) mod requests;
mod spread;

use std::time::Duration;

pub use lessor::{Grant, Lessor, Renewal};

/// The reason why a member cannot respond to a request about a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaseError {
    /// There is no such lease.
    #[error("lease not found")]
    Unknown,
    /// Another member leads.
    #[error("not a primary lessor")]
    Elsewhere,
    /// This member may not have applied the grant of the lease yet.
    #[error("waiting for node to catch up its applied index has timed out")]
    Behind,
}

/// The largest TTL that a client may request, in seconds.
pub const MAX_TTL_SECONDS: i64 = 9_000_000_000;

/// The settings of a lease table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseRules {
    /// The minimum TTL in seconds. Shorter ones are raised to it, so that a lease outlives an election.
    pub min_ttl: i64,
    /// The interval at which the remaining TTL of long leases is recorded in the log; `None` for never. With a short
    /// interval, a change of leaders extends leases only a little. With a long one, there are fewer entries.
    pub checkpoint_interval: Option<Duration>,
    /// Also stores the remaining TTLs in the db file while the cluster version is below 3.6.
    pub persist_checkpoints: bool,
}

/// The interval between checkpoints at every member that makes them. etcd has no flag for it.
pub const LEASE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);

/// The maximum number of checkpoints in one log entry.
pub const CHECKPOINTS_PER_ENTRY: usize = 1000;

/// The maximum number of leases that one expiry round revokes. The next round revokes the rest.
pub const REVOKES_PER_ROUND: usize = 500;
