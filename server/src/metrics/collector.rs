//! Metrics that are read from the member when the metrics page is requested.

use prometheus::{
    IntCounter, IntGauge, IntGaugeVec, Opts, Registry,
    core::{Collector, Desc},
    proto::MetricFamily,
};

use crate::{member::Member, version};

/// Reads the value of a metric.
type Lookup = fn(&Member) -> i64;

/// The metrics whose values come from the member.
pub(super) struct MemberCollector {
    member: Member,
    gauges: Vec<(IntGauge, Lookup)>,
    /// Counters that are maintained in other modules.
    counters: Vec<(IntCounter, Lookup)>,
    constants: Vec<IntGauge>,
    cluster_version: IntGaugeVec,
    alarms: IntGaugeVec,
}

/// Registers the metrics whose values are read from the member when the page is requested.
pub(crate) fn register(registry: &Registry, member: &Member) -> prometheus::Result<()> {
    for feature in &member.config().features {
        member.metrics().features.with_label_values(&[feature.name, feature.stage]).set(feature.enabled.into());
    }
    registry.register(Box::new(MemberCollector::new(member.clone())?))
}

impl MemberCollector {
    pub(super) fn new(member: Member) -> prometheus::Result<MemberCollector> {
        let gauges: [(&str, &str, Lookup); 20] = [
            // The raft thread cannot keep these two, because they must change while it is stalled.
            ("etcd_server_has_leader", "1 while this member knows a leader, else 0.", |member| {
                member.has_leader().into()
            }),
            ("etcd_server_is_leader", "1 while this member leads, else 0.", |member| {
                (member.has_leader() && member.raft_status().leader == member.id()).into()
            }),
            ("etcd_mvcc_db_total_size_in_bytes", "Bytes of the db file.", |member| member.db_sizes().total as i64),
            ("etcd_mvcc_db_total_size_in_use_in_bytes", "Bytes of the db file that are in use.", |member| {
                member.db_sizes().in_use as i64
            }),
            ("etcd_mvcc_db_open_read_transactions", "Read transactions open on the db file.", |member| {
                member.backend().db().open_readers() as i64
            }),
            (
                "etcd_server_quota_backend_bytes",
                "Maximum size of the db file in bytes; -1 without a quota.",
                |member| member.config().quota_backend_bytes.map_or(-1, |quota| quota as i64),
            ),
            ("etcd_server_proposals_pending", "Proposals that wait for their outcome.", |member| {
                member.0.waiters.len() as i64
            }),
            // This is always 0, because a snapshot is applied before this page is served.
            ("etcd_server_snapshot_apply_in_progress_total", "1 while a snapshot is applied, else 0.", |_| 0),
            ("etcd_debugging_auth_revision", "The revision of users and roles.", |member| {
                member.auth().revision() as i64
            }),
            ("etcd_debugging_mvcc_current_revision", "The current revision.", |member| member.reader().revision()),
            ("etcd_debugging_mvcc_compact_revision", "The revision of the last compaction.", |member| {
                member.reader().compacted_revision().max(0)
            }),
            ("etcd_debugging_mvcc_keys_total", "Number of keys.", |member| member.key_count()),
            ("etcd_debugging_mvcc_watch_stream_total", "Open watch streams.", |member| {
                member.watches().hub.stats().streams as i64
            }),
            ("etcd_debugging_mvcc_watcher_total", "Watchers of all streams.", |member| {
                member.watches().hub.stats().watchers as i64
            }),
            ("etcd_debugging_mvcc_slow_watcher_total", "Watchers that lag behind.", |member| {
                member.watches().hub.stats().unsynced as i64
            }),
            ("etcd_debugging_mvcc_pending_events_total", "Events that wait to be sent.", |member| {
                member.watches().hub.stats().pending as i64
            }),
            ("forebay_server_alarms", "Number of alarms that are raised in the cluster.", |member| {
                member.alarms().len() as i64
            }),
            ("forebay_server_leases", "Number of leases.", |member| member.lessor().count() as i64),
            ("forebay_server_memory_limit_bytes", "The process's memory limit; 0 for none.", |member| {
                member.0.memory.bytes() as i64
            }),
            (
                "forebay_server_memory_pressure",
                "1 if keys, leases and watchers use most of the memory limit, 2 if new data is refused, else 0.",
                |member| member.0.memory.pressure().into(),
            ),
        ];
        let gauges = gauges
            .into_iter()
            .map(|(name, help, value)| Ok((IntGauge::new(name, help)?, value)))
            .collect::<prometheus::Result<_>>()?;
        let events: Lookup = |member| member.watches().hub.stats().events as i64;
        let evicted: Lookup = |member| member.0.memory.evicted() as i64;
        let failed: Lookup = |member| member.0.waiters.failed() as i64;
        let counters = vec![
            (
                IntCounter::new("etcd_server_proposals_failed_total", "Proposals that were dropped or timed out.")?,
                failed,
            ),
            (IntCounter::new("etcd_debugging_mvcc_events_total", "Events that were sent to watchers.")?, events),
            (IntCounter::new("forebay_server_evicted_bytes_total", "Bytes of values evicted from memory.")?, evicted),
        ];
        let constants = vec![
            constant("etcd_server_id", "The member's id.", "server_id", &format!("{:x}", member.id()))?,
            constant(
                "etcd_server_version",
                "The etcd release that the member is compatible with.",
                "server_version",
                version::SERVER,
            )?,
        ];
        let cluster_version =
            IntGaugeVec::new(Opts::new("etcd_cluster_version", "The cluster version."), &["cluster_version"])?;
        let alarms = IntGaugeVec::new(
            Opts::new("etcd_debugging_server_alarms", "Alarms that are raised."),
            &["server_id", "alarm_type"],
        )?;
        Ok(MemberCollector { member, gauges, counters, constants, cluster_version, alarms })
    }

    fn collectors(&self) -> impl Iterator<Item = &dyn Collector> {
        let gauges = self.gauges.iter().map(|(gauge, _)| gauge).chain(&self.constants);
        gauges
            .map(|gauge| gauge as &dyn Collector)
            .chain(self.counters.iter().map(|(counter, _)| counter as &dyn Collector))
            .chain([&self.cluster_version as &dyn Collector, &self.alarms])
    }
}

/// Creates a gauge with the value 1. Its information is in the label.
fn constant(name: &str, help: &str, label: &str, value: &str) -> prometheus::Result<IntGauge> {
    let gauge = IntGauge::with_opts(Opts::new(name, help).const_label(label, value))?;
    gauge.set(1);
    Ok(gauge)
}

impl Collector for MemberCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.collectors().flat_map(Collector::desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        for (gauge, value) in &self.gauges {
            gauge.set(value(&self.member));
        }
        for (counter, value) in &self.counters {
            // Set the value instead of adding to it: two concurrent requests could both add the same difference.
            counter.reset();
            counter.inc_by(value(&self.member) as u64);
        }
        self.cluster_version.reset();
        if let Some((minor, _)) = self.member.cluster_version().as_deref().and_then(|version| version.rsplit_once('.'))
        {
            self.cluster_version.with_label_values(&[minor]).set(1);
        }
        self.alarms.reset();
        for alarm in self.member.alarms() {
            let id = format!("{:x}", alarm.member_id);
            self.alarms.with_label_values(&[&id[..], alarm.alarm().as_str_name()]).set(1);
        }
        self.collectors().flat_map(Collector::collect).collect()
    }
}
