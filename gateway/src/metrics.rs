//! The gateway's metrics.
//!
//! The number of labels is bounded: methods come from the table in [`forebay_proto::methods`], endpoints from the
//! configuration.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use forebay_policies::Rpc;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
    exponential_buckets,
};
use tonic::Code;

use crate::{admission::metrics::AdmissionMetrics, mirror::metrics::MirrorMetrics};
use forebay_proto::methods::Method;

/// Reasons of `error_mapping` for giving a client another status than the upstream's.
const REMAPS: [&str; 7] = ["refused", "deadline", "unreachable", "broken", "draining", "overloaded", "unavailable"];

/// Number of gRPC codes, from OK to UNAUTHENTICATED.
const CODES: usize = 17;

/// Handles to all metrics. Clones share them.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<MetricHandles>);

#[derive(Debug)]
pub struct MetricHandles {
    requests: IntCounterVec,
    request_seconds: HistogramVec,
    /// Metrics of each method, in the order of [`Rpc::ALL`].
    methods: [MethodMetrics; Rpc::ALL.len()],
    requests_in_flight: IntGauge,
    remaps: IntCounterVec,
    upstream_requests: IntCounterVec,
    upstream_seconds: HistogramVec,
    upstream_connections: IntGaugeVec,
    upstream_retries: IntCounterVec,
    pub(crate) mirror: MirrorMetrics,
    /// Metrics of admission.
    pub(crate) admission: AdmissionMetrics,
}

impl Metrics {
    /// Creates the metrics and registers them.
    pub fn new(registry: &Registry) -> prometheus::Result<Metrics> {
        let buckets = || exponential_buckets(0.0005, 2.0, 15);
        let metrics = MetricHandles {
            requests: IntCounterVec::new(
                Opts::new("forebay_gateway_requests_total", "Calls completed, by method and gRPC code."),
                &["method", "code"],
            )?,
            request_seconds: HistogramVec::new(
                HistogramOpts::new(
                    "forebay_gateway_request_duration_seconds",
                    "Time from a unary call's arrival to its status, by method.",
                )
                .buckets(buckets()?),
                &["method"],
            )?,
            methods: std::array::from_fn(|_| MethodMetrics::default()),
            requests_in_flight: IntGauge::new(
                "forebay_gateway_requests_in_flight",
                "Calls in flight, including streams.",
            )?,
            remaps: IntCounterVec::new(
                Opts::new(
                    "forebay_gateway_remaps_total",
                    "Calls whose status the gateway set in place of the upstream's, by reason.",
                ),
                &["reason"],
            )?,
            upstream_requests: IntCounterVec::new(
                Opts::new(
                    "forebay_gateway_upstream_requests_total",
                    "Attempts to forward a call, by endpoint and outcome.",
                ),
                &["endpoint", "outcome"],
            )?,
            upstream_seconds: HistogramVec::new(
                HistogramOpts::new(
                    "forebay_gateway_upstream_response_seconds",
                    "Time from opening an upstream stream to its response head or until it is abandoned, by endpoint; \
                     streams and long-running calls are left out.",
                )
                .buckets(buckets()?),
                &["endpoint"],
            )?,
            upstream_connections: IntGaugeVec::new(
                Opts::new("forebay_gateway_upstream_connections", "Open connections that take new calls, by endpoint."),
                &["endpoint"],
            )?,
            upstream_retries: IntCounterVec::new(
                Opts::new("forebay_gateway_upstream_retries_total", "Calls retried on another endpoint, by reason."),
                &["reason"],
            )?,
            mirror: MirrorMetrics::new(registry)?,
            admission: AdmissionMetrics::new(registry)?,
        };
        // Every label exists from the start, because Prometheus does not see an increase from an absent value.
        for reason in REMAPS {
            metrics.remaps.with_label_values(&[reason]);
        }
        for reason in ["unsent", "refused", "lost", "silent", "overloaded"] {
            metrics.upstream_retries.with_label_values(&[reason]);
        }
        registry.register(Box::new(metrics.requests.clone()))?;
        registry.register(Box::new(metrics.request_seconds.clone()))?;
        registry.register(Box::new(metrics.requests_in_flight.clone()))?;
        registry.register(Box::new(metrics.remaps.clone()))?;
        registry.register(Box::new(metrics.upstream_requests.clone()))?;
        registry.register(Box::new(metrics.upstream_seconds.clone()))?;
        registry.register(Box::new(metrics.upstream_connections.clone()))?;
        registry.register(Box::new(metrics.upstream_retries.clone()))?;
        Ok(Metrics(Arc::new(metrics)))
    }
}

impl std::ops::Deref for Metrics {
    type Target = MetricHandles;

    fn deref(&self) -> &MetricHandles {
        &self.0
    }
}

impl MetricHandles {
    /// Returns the number of calls that have begun and not ended.
    pub(crate) fn in_flight(&self) -> i64 {
        self.requests_in_flight.get()
    }

    pub(crate) fn began(&self) {
        self.requests_in_flight.inc();
    }

    /// Records the end of a call. `unary` is the duration of a unary call.
    pub(crate) fn ended(&self, method: &Method, code: Code, unary: Option<Duration>) {
        self.requests_in_flight.dec();
        let MethodMetrics { ended, seconds } = &self.methods[method.rpc as usize];
        let find = || self.requests.with_label_values(&[method.label(), code_name(code)]);
        ended[code as usize].get_or_init(find).inc();
        if let Some(duration) = unary {
            let find = || self.request_seconds.with_label_values(&[method.label()]);
            seconds.get_or_init(find).observe(duration.as_secs_f64());
        }
    }

    pub(crate) fn remapped(&self, reason: &'static str) {
        self.remaps.with_label_values(&[reason]).inc();
    }

    pub(crate) fn retried(&self, reason: &'static str) {
        self.upstream_retries.with_label_values(&[reason]).inc();
    }

    /// Looks up the handles of one endpoint, so that its calls need no lookup.
    pub(crate) fn endpoint(&self, name: &str) -> EndpointMetrics {
        let [answered, unsent, refused, broken, abandoned] =
            OUTCOMES.map(|outcome| self.upstream_requests.with_label_values(&[name, outcome]));
        EndpointMetrics {
            answered,
            unsent,
            refused,
            broken,
            abandoned,
            seconds: self.upstream_seconds.with_label_values(&[name]),
            connections: self.upstream_connections.with_label_values(&[name]),
        }
    }

    /// Removes the series of an endpoint. Otherwise, dashboards would count a replaced member as down.
    pub(crate) fn remove_endpoint(&self, name: &str) {
        // A removal fails only if the series does not exist.
        for outcome in OUTCOMES {
            let _ = self.upstream_requests.remove_label_values(&[name, outcome]);
        }
        let _ = self.upstream_seconds.remove_label_values(&[name]);
        let _ = self.upstream_connections.remove_label_values(&[name]);
    }
}

/// The metrics of one method. Each is looked up when it is first needed.
#[derive(Debug, Default)]
struct MethodMetrics {
    /// Number of ended calls, by gRPC code.
    ended: [OnceLock<IntCounter>; CODES],
    seconds: OnceLock<Histogram>,
}

/// The outcomes of an attempt at an endpoint.
const OUTCOMES: [&str; 5] = ["answered", "unsent", "refused", "broken", "abandoned"];

/// The metrics of one endpoint.
#[derive(Debug)]
pub(crate) struct EndpointMetrics {
    pub(crate) answered: IntCounter,
    pub(crate) unsent: IntCounter,
    pub(crate) refused: IntCounter,
    pub(crate) broken: IntCounter,
    pub(crate) abandoned: IntCounter,
    pub(crate) seconds: Histogram,
    pub(crate) connections: IntGauge,
}

/// Returns the name of a code in grpc-go's metrics, which etcd's dashboards use.
fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}
