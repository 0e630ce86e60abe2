//! The configuration of the connections to endpoints.

use std::time::Duration;

/// How the gateway connects to its endpoints.
#[derive(Clone, Debug)]
pub struct PoolConfig {
    /// Number of HTTP/2 connections to each endpoint. More connections spread the work over more cores on both sides.
    pub connections: usize,
    /// Time limit for opening a connection.
    pub connect_timeout: Duration,
    /// How often a connection with open streams is pinged. Never below [`KEEPALIVE_MIN`].
    pub keepalive_interval: Duration,
    /// How long a ping may stay unanswered before the gateway gives up the connection.
    pub keepalive_timeout: Duration,
    /// How long a call waits for an endpoint, unless its own deadline is earlier.
    pub hold: Duration,
}

/// Shortest keepalive interval. etcd closes connections that ping more often than every 5 s; the sixth second allows
/// for clock jitter.
pub const KEEPALIVE_MIN: Duration = Duration::from_secs(6);

/// How often the gateway checks the health of an endpoint.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a health check may take before other endpoints are preferred.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a member may be silent or without a leader before calls are ended. A short pause or an election is no
/// reason, because many clients would reconnect at once.
pub(super) const UNUSABLE_MAX: Duration = Duration::from_secs(2);

impl Default for PoolConfig {
    fn default() -> PoolConfig {
        PoolConfig {
            connections: 2,
            connect_timeout: Duration::from_secs(2),
            keepalive_interval: Duration::from_secs(10),
            keepalive_timeout: Duration::from_secs(5),
            hold: Duration::from_secs(2),
        }
    }
}

/// Receive window of a new stream. This is the most that the gateway holds for a client that never reads. A list of
/// five hundred objects fits. `forward::receive_window` widens it for long responses of distant members.
pub(super) const STREAM_WINDOW: u32 = 256 << 10;
/// How long a client may leave a snapshot unread. A backup that waits for its disk or pipe cannot resume, and a member
/// closes no connection because of it. But it keeps old pages of the upstream's db file, so it has a limit too.
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
