//! The Prometheus metrics of connections to other members, with etcd's names.

use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, IntGaugeVec, Opts, Registry, exponential_buckets};

/// Handles of the metrics for all other members. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct PeerMetrics {
    pub(super) known: IntGaugeVec,
    pub(super) active: IntGaugeVec,
    pub(super) disconnected: IntCounterVec,
    pub(super) sent_bytes: IntCounterVec,
    pub(super) received_bytes: IntCounterVec,
    pub(super) sent_failures: IntCounterVec,
    pub(super) received_failures: IntCounterVec,
    pub(super) round_trip_seconds: HistogramVec,
    pub(super) probes_failed: IntGaugeVec,
    pub(super) snapshots_sent: IntCounterVec,
    pub(super) snapshots_sent_failures: IntCounterVec,
    pub(super) snapshots_received: IntCounterVec,
    pub(super) snapshots_received_failures: IntCounterVec,
}

impl PeerMetrics {
    pub(crate) fn register(registry: &Registry) -> prometheus::Result<PeerMetrics> {
        let counter = |name: &str, help: &str, label: &str| {
            let counter = IntCounterVec::new(Opts::new(name, help), &[label])?;
            registry.register(Box::new(counter.clone()))?;
            prometheus::Result::Ok(counter)
        };
        let gauge = |name: &str, help: &str| {
            let gauge = IntGaugeVec::new(Opts::new(name, help), &["Local", "Remote"])?;
            registry.register(Box::new(gauge.clone()))?;
            prometheus::Result::Ok(gauge)
        };
        let disconnected =
            Opts::new("etcd_network_disconnected_peers_total", "Times that the member became unreachable.");
        let disconnected = IntCounterVec::new(disconnected, &["Local", "Remote"])?;
        registry.register(Box::new(disconnected.clone()))?;
        let round_trip =
            HistogramOpts::new("etcd_network_peer_round_trip_time_seconds", "How long a request to the member takes.")
                .buckets(exponential_buckets(0.0001, 2.0, 16)?);
        let round_trip_seconds = HistogramVec::new(round_trip, &["To"])?;
        registry.register(Box::new(round_trip_seconds.clone()))?;
        let help = "Probes in a row that the member has not answered, although raft still reaches it.";
        let probes_failed = IntGaugeVec::new(Opts::new("forebay_server_peer_probes_failed", help), &["To"])?;
        registry.register(Box::new(probes_failed.clone()))?;
        Ok(PeerMetrics {
            known: gauge("etcd_network_known_peers", "1 for each member, including this one; 0 after its removal.")?,
            active: gauge("etcd_network_active_peers", "1 while the member is reachable, else 0.")?,
            disconnected,
            sent_bytes: counter("etcd_network_peer_sent_bytes_total", "Bytes sent to the member.", "To")?,
            received_bytes: counter(
                "etcd_network_peer_received_bytes_total",
                "Bytes received from the member.",
                "From",
            )?,
            sent_failures: counter(
                "etcd_network_peer_sent_failures_total",
                "Messages that could not be sent to the member.",
                "To",
            )?,
            received_failures: counter(
                "etcd_network_peer_received_failures_total",
                "Messages from the member that were dropped.",
                "From",
            )?,
            round_trip_seconds,
            probes_failed,
            snapshots_sent: counter(
                "etcd_network_snapshot_send_success",
                "Snapshots sent to the member successfully.",
                "To",
            )?,
            snapshots_sent_failures: counter(
                "etcd_network_snapshot_send_failures",
                "Snapshots that could not be sent to the member.",
                "To",
            )?,
            snapshots_received: counter(
                "etcd_network_snapshot_receive_success",
                "Snapshots received from the member.",
                "From",
            )?,
            snapshots_received_failures: counter(
                "etcd_network_snapshot_receive_failures",
                "Snapshots from the member that could not be received.",
                "From",
            )?,
        })
    }
}
