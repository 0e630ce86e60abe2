//! The metrics that all ports of a process share.

use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry};

/// A limit of connections.
#[derive(Clone, Copy)]
pub(super) enum ConnectionLimit {
    Port,
    Address,
    OpenFiles,
}

/// The name of each [`ConnectionLimit`] in the log and in the gauge.
pub(super) const LIMIT_NAMES: [&str; 3] = ["connections", "connections_per_address", "open_files"];

/// The numbers of ports that have recently reached each limit, and of TLS handshakes. Clones share them.
#[derive(Clone, Debug)]
pub struct PortMetrics {
    pub(super) connections: IntGaugeVec,
    pub(super) memory: IntGauge,
    handshakes: IntCounterVec,
    pub(super) handshakes_completed: IntCounter,
    pub(super) handshakes_refused: IntCounter,
}

impl Default for PortMetrics {
    fn default() -> PortMetrics {
        let help = "Ports that have reached a limit of connections in the last minute, by limit.";
        let connections = IntGaugeVec::new(Opts::new("forebay_ports_at_connection_limit", help), &["limit"]);
        let connections = connections.expect("invariant: the names are valid");
        for name in LIMIT_NAMES {
            connections.with_label_values(&[name]);
        }
        let help =
            "Ports that have refused a request in the last minute, because messages in transit fill their memory.";
        let memory = IntGauge::new("forebay_ports_at_memory_limit", help).expect("invariant: the name is valid");
        let help = "TLS handshakes on the ports of this process that were completed, or refused by either side.";
        let handshakes = IntCounterVec::new(Opts::new("forebay_tls_handshakes_total", help), &["outcome"]);
        let handshakes = handshakes.expect("invariant: the names are valid");
        let [handshakes_completed, handshakes_refused] =
            ["completed", "refused"].map(|outcome| handshakes.with_label_values(&[outcome]));
        PortMetrics { connections, memory, handshakes, handshakes_completed, handshakes_refused }
    }
}

impl PortMetrics {
    /// Adds the metrics to a metrics page.
    pub fn register(&self, registry: &Registry) -> prometheus::Result<()> {
        registry.register(Box::new(self.connections.clone()))?;
        registry.register(Box::new(self.handshakes.clone()))?;
        registry.register(Box::new(self.memory.clone()))
    }
}
