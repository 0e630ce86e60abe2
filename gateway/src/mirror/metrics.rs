//! The mirror's metrics. All labels come from lists in the code.

use std::time::Duration;

use forebay_keyspace::watch::HubStats;
use forebay_services::db_values::ColdReadMetrics;
use prometheus::{
    Gauge, Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, Opts, Registry, exponential_buckets,
};

/// Reasons why a mirror is rebuilt, as `FeedError::reason` returns them.
const REBUILDS: [&str; 23] = [
    "file",
    "unreachable",
    "unauthorised",
    "refused",
    "too_large",
    "too_old",
    "namespaces",
    "compacted",
    "audit",
    "late",
    "behind",
    "cluster",
    "revision",
    "gap",
    "order",
    "split",
    "future",
    "malformed",
    "foreign",
    "backwards",
    "unknown",
    "discontinuous",
    "twice",
];

/// Handles to all metrics. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct MirrorMetrics {
    requests: IntCounterVec,
    freshness_waits: IntCounter,
    freshness_rounds: IntCounter,
    freshness_seconds: Histogram,
    pub(super) enabled: IntGauge,
    serving: IntGauge,
    bytes: IntGauge,
    pub(super) file_bytes: IntGauge,
    pub(super) cold_reads: ColdReadMetrics,
    pub(super) resumes: IntCounter,
    lag_revisions: IntGauge,
    lag_seconds: Gauge,
    watch_streams: IntGauge,
    watchers: IntGauge,
    slow_watchers: IntGauge,
    upstream_watches: IntGauge,
    private_watches: IntGauge,
    catch_ups: IntCounter,
    reconnects: IntCounterVec,
    rebuilds: IntCounterVec,
    audits: IntCounterVec,
    revoked: IntCounter,
    renewals_requested: IntCounter,
    renewals_sent: IntCounter,
}

/// How a request was answered that the mirror might have answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MirrorOutcome {
    /// From the mirror.
    Hit,
    /// By the upstream, because there is no mirror at the moment.
    Absent,
    /// By the upstream, because the keys are not mirrored.
    Uncovered,
    /// By the upstream, because the mirror did not reach the needed revision in time.
    Lagging,
    /// By the upstream, because the revision is outside the mirror's window.
    Window,
    /// By the upstream, because it did not confirm the caller's permission.
    Unconfirmed,
    /// With an error, because the upstream could not be asked for the caller's permission.
    Unavailable,
}

impl MirrorOutcome {
    const ALL: [MirrorOutcome; 7] = [
        MirrorOutcome::Hit,
        MirrorOutcome::Absent,
        MirrorOutcome::Uncovered,
        MirrorOutcome::Lagging,
        MirrorOutcome::Window,
        MirrorOutcome::Unconfirmed,
        MirrorOutcome::Unavailable,
    ];

    fn label(self) -> &'static str {
        match self {
            MirrorOutcome::Hit => "hit",
            MirrorOutcome::Absent => "absent",
            MirrorOutcome::Uncovered => "uncovered",
            MirrorOutcome::Lagging => "lagging",
            MirrorOutcome::Window => "window",
            MirrorOutcome::Unconfirmed => "unvouched",
            MirrorOutcome::Unavailable => "unavailable",
        }
    }
}

impl MirrorMetrics {
    /// Creates the metrics and registers them.
    pub(crate) fn new(registry: &Registry) -> prometheus::Result<MirrorMetrics> {
        // Every label exists from the start, because Prometheus does not see an increase from an absent value.
        let counters = |name, help, label: &str, values: &[&str]| {
            let counters = IntCounterVec::new(Opts::new(name, help), &[label])?;
            registry.register(Box::new(counters.clone()))?;
            values.iter().for_each(|value| drop(counters.with_label_values(&[value])));
            prometheus::Result::Ok(counters)
        };
        let counter = |name, help| {
            let counter = IntCounter::new(name, help)?;
            registry.register(Box::new(counter.clone()))?;
            prometheus::Result::Ok(counter)
        };
        let gauge = |name, help| {
            let gauge = IntGauge::new(name, help)?;
            registry.register(Box::new(gauge.clone()))?;
            prometheus::Result::Ok(gauge)
        };
        let lag_seconds = Gauge::new(
            "forebay_mirror_lag_seconds",
            "How long the mirror has been behind a revision that the upstream is known to have.",
        )?;
        registry.register(Box::new(lag_seconds.clone()))?;
        let freshness_seconds = Histogram::with_opts(
            HistogramOpts::new(
                "forebay_mirror_freshness_seconds",
                "Duration of a freshness round: one small upstream read that all waiting reads share.",
            )
            .buckets(exponential_buckets(0.0001, 2.0, 16)?),
        )?;
        registry.register(Box::new(freshness_seconds.clone()))?;
        Ok(MirrorMetrics {
            requests: counters(
                "forebay_mirror_requests_total",
                "Ranges and watch streams that the mirror might answer, by how they were answered.",
                "served",
                &MirrorOutcome::ALL.map(MirrorOutcome::label),
            )?,
            freshness_waits: counter(
                "forebay_mirror_freshness_waits_total",
                "Reads that joined a freshness round. Divide by the number of rounds for the mean batch size.",
            )?,
            freshness_rounds: counter(
                "forebay_mirror_freshness_rounds_total",
                "Freshness rounds sent to the upstream.",
            )?,
            freshness_seconds,
            enabled: gauge("forebay_mirror_enabled", "1 if the gateway is configured to have a mirror, otherwise 0.")?,
            serving: gauge("forebay_mirror_serving", "1 if the mirror serves requests, otherwise 0.")?,
            bytes: gauge("forebay_mirror_bytes", "Bytes of records in the mirror, its history window included.")?,
            file_bytes: gauge("forebay_mirror_file_bytes", "Size of the mirror's file; 0 without one.")?,
            cold_reads: ColdReadMetrics {
                reads: counter("forebay_mirror_cold_reads_total", "Values that were read from the mirror's file.")?,
                failures: counter(
                    "forebay_mirror_cold_read_failures_total",
                    "Reads of the mirror's file that failed.",
                )?,
            },
            resumes: counter("forebay_mirror_resumes_total", "Starts of the mirror from its file, without a list.")?,
            lag_revisions: gauge(
                "forebay_mirror_lag_revisions",
                "Revisions that the mirror was behind the upstream at the last heartbeat.",
            )?,
            lag_seconds,
            watch_streams: gauge("forebay_mirror_watch_streams", "Client watch streams that the mirror serves.")?,
            watchers: gauge("forebay_mirror_watchers", "Client watchers that the mirror serves.")?,
            slow_watchers: gauge("forebay_mirror_slow_watchers", "Client watchers that lag behind the mirror.")?,
            upstream_watches: gauge(
                "forebay_mirror_upstream_watches",
                "Watches open at the upstream, including catch-ups. \
                 Divide client watchers by this for the coalescing ratio.",
            )?,
            private_watches: gauge(
                "forebay_mirror_private_watches",
                "Upstream watches for a single watcher: catch-ups, and those of keys outside the mirror.",
            )?,
            catch_ups: counter(
                "forebay_mirror_catch_ups_total",
                "Private upstream watches for clients that start outside of the mirror's window.",
            )?,
            reconnects: counters(
                "forebay_mirror_reconnects_total",
                "Times the upstream watch was reopened and resumed, by reason.",
                "reason",
                &["unreachable", "ended", "broken", "stalled", "cancelled", "denied"],
            )?,
            rebuilds: counters(
                "forebay_mirror_rebuilds_total",
                "Times the mirror was dropped and rebuilt, by reason.",
                "reason",
                &REBUILDS,
            )?,
            audits: counters(
                "forebay_mirror_audits_total",
                "Comparisons of a page of the mirror with the upstream at one revision, by outcome.",
                "outcome",
                &["same", "different", "skipped"],
            )?,
            revoked: counter(
                "forebay_mirror_revoked_streams_total",
                "Watch streams ended because the upstream no longer authorizes them.",
            )?,
            renewals_requested: counter(
                "forebay_mirror_lease_renewals_asked_total",
                "Lease renewals that clients requested.",
            )?,
            renewals_sent: counter(
                "forebay_mirror_lease_renewals_sent_total",
                "Lease renewals sent to the upstream; fewer than requested if clients share a lease.",
            )?,
        })
    }

    pub(super) fn served(&self, served: MirrorOutcome) {
        self.requests.with_label_values(&[served.label()]).inc();
    }

    pub(super) fn joined_round(&self) {
        self.freshness_waits.inc();
    }

    pub(super) fn round(&self, took: Duration) {
        self.freshness_rounds.inc();
        self.freshness_seconds.observe(took.as_secs_f64());
    }

    pub(super) fn set_serving(&self, serving: bool) {
        self.serving.set(serving.into());
    }

    /// Sets the memory that the mirror uses.
    pub(super) fn filled(&self, bytes: u64) {
        self.bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    /// Sets how many revisions the mirror is behind, and for how long it has been behind.
    pub(super) fn lag(&self, revisions: i64, since: Option<Duration>) {
        self.lag_revisions.set(revisions.max(0));
        self.lag_seconds.set(since.map_or(0.0, |since| since.as_secs_f64()));
    }

    pub(super) fn reconnected(&self, reason: &'static str) {
        self.reconnects.with_label_values(&[reason]).inc();
    }

    pub(super) fn rebuild(&self, reason: &'static str) {
        self.rebuilds.with_label_values(&[reason]).inc();
    }

    /// Sets the numbers of watch streams and watchers that the mirror serves.
    pub(super) fn set_watch_counts(&self, hub: &HubStats) {
        self.watch_streams.set(i64::try_from(hub.streams).unwrap_or(i64::MAX));
        self.watchers.set(i64::try_from(hub.watchers).unwrap_or(i64::MAX));
        self.slow_watchers.set(i64::try_from(hub.unsynced).unwrap_or(i64::MAX));
    }

    pub(super) fn audited(&self, outcome: &'static str) {
        self.audits.with_label_values(&[outcome]).inc();
    }

    pub(super) fn renewal_requested(&self) {
        self.renewals_requested.inc();
    }

    pub(super) fn renewal_sent(&self) {
        self.renewals_sent.inc();
    }

    pub(super) fn catch_up_started(&self) {
        self.catch_ups.inc();
    }

    pub(super) fn revoked(&self, streams: usize) {
        self.revoked.inc_by(streams as u64);
    }

    /// Counts watches as open at the upstream until the returned value is dropped.
    pub(super) fn upstream_watches(&self, count: usize) -> OpenWatches {
        OpenWatches::new(&self.upstream_watches, count)
    }

    /// Counts an upstream watch for a single watcher until the returned value is dropped.
    pub(super) fn private_watch(&self) -> [OpenWatches; 2] {
        [&self.upstream_watches, &self.private_watches].map(|gauge| OpenWatches::new(gauge, 1))
    }
}

/// A number of watches that are counted as open at the upstream.
pub(super) struct OpenWatches {
    gauge: IntGauge,
    count: i64,
}

impl OpenWatches {
    fn new(gauge: &IntGauge, count: usize) -> OpenWatches {
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        gauge.add(count);
        OpenWatches { gauge: gauge.clone(), count }
    }
}

impl Drop for OpenWatches {
    fn drop(&mut self) {
        self.gauge.sub(self.count);
    }
}
