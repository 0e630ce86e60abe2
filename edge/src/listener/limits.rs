//! The limits that a port sets for its clients.

use std::time::Duration;

use super::metrics::PortMetrics;

/// The limits for clients. The defaults protect against hostile clients. With larger values, a single client can use
/// more of the process.
#[derive(Clone, Debug)]
pub struct ListenerLimits {
    /// Open streams on one HTTP/2 connection. Further calls wait in the client.
    pub max_concurrent_streams: u32,
    /// The size of all header fields of a request.
    pub max_header_bytes: u32,
    /// How long a client may take for the TLS handshake and the first bytes that show its HTTP version. It also applies
    /// to the head of each HTTP/1.1 request.
    pub header_timeout: Duration,
    /// The idle time after which the server sends a ping to check that the client is still there.
    pub keepalive_interval: Duration,
    /// How long the client may take to respond to that ping.
    pub keepalive_timeout: Duration,
    /// The shortest time between two pings of a client. Zero allows any number of pings.
    pub keepalive_min_time: Duration,
    /// Open connections. A further one replaces a connection that is opening or idle. If all are in use, it waits in
    /// the kernel's backlog.
    pub max_connections: usize,
    /// Connections that have not shown their HTTP version yet. A further one replaces the oldest of them.
    pub max_opening: usize,
    /// Open connections from one address. `None` sets no limit, because a proxy has one address and many clients.
    pub max_connections_per_source: Option<usize>,
    /// Shows that a limit of connections, of open files or of memory is reached, and counts TLS handshakes.
    pub metrics: PortMetrics,
    /// How long a connection may have no requests. gRPC clients reconnect by themselves.
    pub idle_timeout: Duration,
    /// Memory for long responses that are being sent and for long requests that are being received. With the overhead
    /// of allocator and connections, they use less than a quarter of a GiB.
    ///
    /// When it is used up, long responses wait, and ranges are refused after a while. Long requests can use a reserve
    /// of another quarter meanwhile, and are refused beyond that. Requests that need more than an eighth of it at once
    /// share one half.
    pub max_answer_bytes: usize,
    /// Memory for short and forwarded responses that wait for their clients. Clients that read may use four times this.
    pub max_backlog_bytes: usize,
    /// How long a client may stop reading a long response, or sending a long request, while other requests need the
    /// memory. A client must also be fast enough to finish within thirty times this duration.
    pub answer_timeout: Duration,
    /// Resident memory of the process above which long messages that can wait are slowed down.
    pub max_resident_bytes: Option<u64>,
}

impl ListenerLimits {
    /// The default of `max_header_bytes`, which no flag changes.
    pub const HEADER_BYTES: u32 = 64 << 10;
}

impl Default for ListenerLimits {
    fn default() -> ListenerLimits {
        ListenerLimits {
            max_concurrent_streams: 1000,
            max_header_bytes: ListenerLimits::HEADER_BYTES,
            header_timeout: Duration::from_secs(10),
            keepalive_interval: Duration::from_secs(2 * 3600),
            keepalive_timeout: Duration::from_secs(20),
            keepalive_min_time: Duration::ZERO,
            max_connections: 10_000,
            max_opening: 2_000,
            max_connections_per_source: None,
            metrics: PortMetrics::default(),
            idle_timeout: Duration::from_secs(30 * 60),
            max_answer_bytes: 128 << 20,
            max_backlog_bytes: 128 << 20,
            answer_timeout: Duration::from_secs(10),
            max_resident_bytes: None,
        }
    }
}
