//! The Prometheus metrics of a member, with etcd's names. Raft has its own.
//!
//! Code that counts events gets the handles passed in. Values that the member knows anyway are read when the metrics
//! page is requested ([`collector`]).

mod by_kind;
mod clients;
pub(crate) mod collector;
mod quotas;

use forebay_services::db_values::ColdReadMetrics;
use prometheus::{
    Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, core::Collector,
    exponential_buckets,
};

pub(crate) use self::{
    by_kind::{HistogramsByKind, HistogramsByOutcome, RequestKind, RequestTimer},
    clients::ClientRequests,
};

/// Handles for counting events. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    pub(crate) backend: BackendMetrics,
    pub(crate) apply: ApplyMetrics,
    pub(crate) compaction: CompactionMetrics,
    pub(crate) cold_reads: ColdReadMetrics,
    pub(crate) request_seconds: HistogramsByKind,
    /// The time to evaluate a range, without waiting.
    pub(crate) range_seconds: HistogramsByOutcome,
    pub(crate) hash_revision_seconds: Histogram,
    pub(crate) learners_promoted: IntCounter,
    pub(crate) leases_renewed: IntCounter,
    pub(crate) leases_expired: IntCounter,
    pub(crate) stalled_seconds: IntGauge,
    pub(crate) disk_free_bytes: IntGauge,
    pub(crate) disk_pressure: IntGauge,
    pub(crate) slow_read_indexes: IntCounter,
    pub(crate) read_indexes_failed: IntCounter,
    /// Labelled by the direction, send or receive, and by the kind of stream.
    pub(crate) stream_failures: IntCounterVec,
    pub(crate) client_requests: ClientRequests,
    features: IntGaugeVec,
}

/// Metrics of the db file.
#[derive(Clone, Debug)]
pub(crate) struct BackendMetrics {
    pub(crate) commit_seconds: Histogram,
    /// The time to put changes into pages.
    pub(crate) spill_seconds: Histogram,
    /// The time to write the pages.
    pub(crate) write_seconds: Histogram,
    pub(crate) defragment_seconds: Histogram,
    pub(crate) defragmenting: IntGauge,
    pub(crate) snapshot_seconds: Histogram,
    pub(crate) hash_seconds: Histogram,
}

/// Metrics of the state machine, and of reads from its keyspace.
#[derive(Clone, Debug)]
pub(crate) struct ApplyMetrics {
    pub(crate) seconds: HistogramsByKind,
    pub(crate) slow: IntCounter,
    pub(crate) puts: IntCounter,
    pub(crate) put_bytes: IntGauge,
    pub(crate) deletes: IntCounter,
    pub(crate) ranges: IntCounter,
    /// Requests with more than one operation.
    pub(crate) txns: IntCounter,
    pub(crate) leases_granted: IntCounter,
    pub(crate) leases_revoked: IntCounter,
    pub(crate) lease_ttl: Histogram,
}

/// Metrics of removing old versions after a compaction.
#[derive(Clone, Debug)]
pub(crate) struct CompactionMetrics {
    pub(crate) keys: IntCounter,
    /// The end of the last compaction, in seconds since 1970.
    pub(crate) last: IntGauge,
    pub(crate) step_millis: Histogram,
    pub(crate) total_millis: Histogram,
    pub(crate) index_millis: Histogram,
}

impl Metrics {
    pub(crate) fn register(registry: &Registry) -> prometheus::Result<Metrics> {
        let make = MetricFactory(registry);
        Ok(Metrics {
            backend: BackendMetrics::register(registry)?,
            apply: ApplyMetrics::register(registry)?,
            compaction: CompactionMetrics {
                keys: make
                    .counter("etcd_debugging_mvcc_db_compaction_keys_total", "Key versions removed by compactions.")?,
                last: make.gauge(
                    "etcd_debugging_mvcc_db_compaction_last",
                    "Unix time in seconds at which the last compaction ended; 0 before the first.",
                )?,
                step_millis: make.histogram(
                    "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
                    "How long one step of a compaction keeps writers waiting.",
                    (1.0, 13),
                )?,
                total_millis: make.histogram(
                    "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
                    "How long compactions take, including pauses.",
                    (100.0, 14),
                )?,
                index_millis: make.histogram(
                    "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
                    "How long the first step of a compaction keeps writers waiting.",
                    (0.5, 14),
                )?,
            },
            cold_reads: ColdReadMetrics {
                reads: make.counter(
                    "forebay_server_cold_reads_total",
                    "Values that were read from the db file because they were not in memory.",
                )?,
                failures: make.counter(
                    "forebay_server_cold_read_failures_total",
                    "Failed reads of values from the db file. The log names the damaged page.",
                )?,
            },
            request_seconds: HistogramsByKind::register(
                registry,
                options(
                    "etcd_server_request_duration_seconds",
                    "How long requests take, waiting for raft included.",
                    (0.001, 14),
                )?,
                "type",
            )?,
            range_seconds: HistogramsByOutcome::register(
                registry,
                options("etcd_server_range_duration_seconds", "How long evaluating a range takes.", (0.0001, 20))?,
            )?,
            hash_revision_seconds: make.histogram(
                "etcd_mvcc_hash_rev_duration_seconds",
                "How long hashing the keyspace at a revision takes.",
                (0.01, 15),
            )?,
            learners_promoted: make.counter(
                "etcd_server_learner_promote_successes",
                "Learners that this member has promoted as the leader.",
            )?,
            leases_renewed: make.counter("etcd_debugging_lease_renewed_total", "Lease renewals.")?,
            leases_expired: make.counter("etcd_debugging_server_lease_expired_total", "Expired leases.")?,
            stalled_seconds: make.gauge(
                "forebay_server_stalled_seconds",
                "How long the raft thread has been blocked, usually by the disk; 0 while it works.",
            )?,
            disk_free_bytes: make.gauge(
                "forebay_server_disk_free_bytes",
                "Free space on the disk of the db file or on that of the log, whichever has less.",
            )?,
            disk_pressure: make.gauge(
                "forebay_server_disk_pressure",
                "1 if the disk is low on space or has no room for a second db file, 2 if it is nearly full, else 0.",
            )?,
            slow_read_indexes: make.counter(
                "etcd_server_slow_read_indexes_total",
                "Linearizable reads that waited too long for their read index.",
            )?,
            read_indexes_failed: make.counter(
                "etcd_server_read_indexes_failed_total",
                "Linearizable reads that failed to get a read index.",
            )?,
            stream_failures: make.family(IntCounterVec::new(
                Opts::new("etcd_network_server_stream_failures_total", "Client streams that failed."),
                &["Type", "API"],
            )?)?,
            client_requests: ClientRequests::register(registry)?,
            features: make.family(IntGaugeVec::new(
                Opts::new("etcd_server_feature_enabled", "1 if the feature is enabled, else 0."),
                &["name", "stage"],
            )?)?,
        })
    }
}

struct MetricFactory<'r>(&'r Registry);

impl MetricFactory<'_> {
    fn family<C: Collector + Clone + 'static>(&self, family: C) -> prometheus::Result<C> {
        self.0.register(Box::new(family.clone()))?;
        Ok(family)
    }

    fn counter(&self, name: &str, help: &str) -> prometheus::Result<IntCounter> {
        self.family(IntCounter::new(name, help)?)
    }

    fn gauge(&self, name: &str, help: &str) -> prometheus::Result<IntGauge> {
        self.family(IntGauge::new(name, help)?)
    }

    /// Creates a histogram. `buckets` has the bound of the first bucket, and their number. Each bound is twice the one
    /// before.
    fn histogram(&self, name: &str, help: &str, buckets: (f64, usize)) -> prometheus::Result<Histogram> {
        self.family(Histogram::with_opts(options(name, help, buckets)?)?)
    }
}

fn options(name: &str, help: &str, (first, count): (f64, usize)) -> prometheus::Result<HistogramOpts> {
    Ok(HistogramOpts::new(name, help).buckets(exponential_buckets(first, 2.0, count)?))
}

impl BackendMetrics {
    pub(crate) fn register(registry: &Registry) -> prometheus::Result<BackendMetrics> {
        let make = MetricFactory(registry);
        let phase = |name: &str, help: &str| make.histogram(name, help, (0.001, 14));
        Ok(BackendMetrics {
            commit_seconds: phase(
                "etcd_disk_backend_commit_duration_seconds",
                "How long commits of the db file take, syncs included.",
            )?,
            spill_seconds: phase(
                "etcd_debugging_disk_backend_commit_spill_duration_seconds",
                "How long a commit takes to put changes into pages.",
            )?,
            write_seconds: phase(
                "etcd_debugging_disk_backend_commit_write_duration_seconds",
                "How long a commit takes to write pages, including syncs.",
            )?,
            defragment_seconds: make.histogram(
                "etcd_disk_backend_defrag_duration_seconds",
                "How long defragmenting the db file takes.",
                (0.1, 13),
            )?,
            defragmenting: make.gauge("etcd_disk_defrag_inflight", "1 while the db file is defragmented, else 0.")?,
            snapshot_seconds: make.histogram(
                "etcd_disk_backend_snapshot_duration_seconds",
                "How long sending the db file takes.",
                (0.01, 17),
            )?,
            hash_seconds: make.histogram(
                "etcd_mvcc_hash_duration_seconds",
                "How long hashing the db file takes.",
                (0.01, 15),
            )?,
        })
    }
}

impl ApplyMetrics {
    fn register(registry: &Registry) -> prometheus::Result<ApplyMetrics> {
        let make = MetricFactory(registry);
        let seconds = options("etcd_server_apply_duration_seconds", "How long applying an entry takes.", (0.0001, 20))?;
        Ok(ApplyMetrics {
            seconds: HistogramsByKind::register(registry, seconds.const_label("version", "v3"), "op")?,
            slow: make
                .counter("etcd_server_slow_apply_total", "Requests that took longer than --warning-apply-duration.")?,
            puts: make.counter("etcd_mvcc_put_total", "Puts.")?,
            put_bytes: make
                .gauge("etcd_debugging_mvcc_total_put_size_in_bytes", "Bytes of keys and values that were put.")?,
            deletes: make.counter("etcd_mvcc_delete_total", "Deletions of a key or a range.")?,
            ranges: make.counter("etcd_mvcc_range_total", "Ranges.")?,
            txns: make.counter("etcd_mvcc_txn_total", "Transactions.")?,
            leases_granted: make.counter("etcd_debugging_lease_granted_total", "Leases that were granted.")?,
            leases_revoked: make
                .counter("etcd_debugging_lease_revoked_total", "Leases that were revoked or expired.")?,
            lease_ttl: make.histogram(
                "etcd_debugging_lease_ttl_total",
                "TTLs that were granted, in seconds.",
                (1.0, 24),
            )?,
        })
    }
}
