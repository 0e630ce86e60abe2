//! Admission decides which requests may use the upstream, and when.
//!
//! Three layers share one [`Admission`]. [`AdmitLayer`] is near the top of the stack. It reads the client and the keys
//! of a request, applies the limits of its rule, and settles the cost when the response has passed. [`PagedLists`] and
//! [`SeatLayer`] stand right before the upstream, below all layers that can respond without it. `PagedLists` reads
//! large lists in pages and shares them between equal requests. `SeatLayer` gives requests a seat in fair order.
//!
//! The crate `forebay-policies` makes the decisions. This module has the bytes, the clock and the waiting tasks. Read
//! it in this order: `identity` finds the client, `admit` is the layer, `refusal` is the response to a refused request,
//! and `settle` ends a call. Then read `flowcontrol` for the seats, and `lists` with `memory`.

mod admit;
pub(crate) mod config;
mod flowcontrol;
mod identity;
mod lists;
mod login_limiter;
mod memory;
mod metrics;
mod namespace;
pub(crate) mod quotas;
pub(crate) mod refusal;
mod refusal_log;
mod reload;
mod response_counter;
mod settle;
mod shares;
mod upstream_quotas;
mod watches;

use std::{
    hash::RandomState,
    net::IpAddr,
    num::NonZeroU32,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use forebay_edge::{Response, grpc};
use forebay_policies::{
    Accounts, Charge, ClientName, Limit, OnLimit, Policy, Request, Rpc, Sizes, Verdict, WatchCounts,
    guesses::FailedLoginLimiter,
    heavy::{Accounting, Sums},
    prefix,
};
use futures::FutureExt as _;
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, OwnedSemaphorePermit},
    time::{self, Instant},
};
use tonic::Code;

pub(crate) use self::{
    admit::AdmitLayer,
    flowcontrol::{active_policy::ActivePolicy, seat_layer::SeatLayer, seats::now},
    identity::TokenId,
    lists::PagedLists,
    metrics::AdmissionMetrics,
    quotas::QuotaLayer,
};
pub use self::{
    config::AdmissionConfig,
    identity::OwnCall,
    reload::{PolicyError, PolicyFile},
};
use self::{
    flowcontrol::pressure::Pressure,
    identity::Identities,
    login_limiter::LoginLimiter,
    memory::MemoryLimiter,
    quotas::{Budgets, ByteQuotas},
    refusal::{Refusal, RefusalReport},
    refusal_log::{RefusalLog, RefusalSummary},
    upstream_quotas::UpstreamQuotas,
};
pub use crate::operator::admin_token::AdminToken;
pub(crate) use crate::own_calls::gateway_client::GatewayClient;
use crate::{
    mirror::MirrorView,
    operator::{
        recent::Recent,
        tap::TapSubscribers,
        traffic_recorder::{TrafficOutcome, TrafficRecorder},
    },
    request::{admitted::AdmittedRequest, call::Handler},
};

/// The longest that a request waits for its admission. etcd's clients give up after five seconds, and their next
/// attempt costs more than the wait.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(2);

/// Rows of the accounting. Each row has one client, prefix and method.
const ROWS: usize = 4096;
/// Prefixes whose object counts and sizes are remembered.
const SIZES: usize = 20_000;
/// The number of slashes in the prefixes of the accounting, such as `/registry/pods/default/`.
const ACCOUNT_DEPTH: u8 = 4;
/// Bytes that HTTP/2 needs for a call in addition to its messages: frame headers, and indexed header fields. They are
/// added so that the accounting agrees with the bytes on the wire.
const HTTP2_OVERHEAD_BYTES: u64 = 87;
/// The limit for log lines about slow requests.
const SLOW_LINES: Quota = Quota::per_second(NonZeroU32::new(10).unwrap()).allow_burst(NonZeroU32::new(50).unwrap());

/// The state that the layers of admission share. Cheap to clone.
#[derive(Clone)]
pub struct Admission(pub(crate) Arc<AdmissionState>);

pub(crate) struct AdmissionState {
    /// The active policy.
    pub(crate) active_policy: ArcSwap<ActivePolicy>,
    /// The usage of every flow. It is kept when the policy changes.
    pub(crate) accounts: Mutex<Accounts>,
    pub(crate) identities: Identities,
    /// Failed logins, which delay the next ones.
    pub(crate) failed_logins: Mutex<FailedLoginLimiter>,
    /// Limits the logins that run at once.
    logins: LoginLimiter,
    pub(crate) sizes: Mutex<Sizes>,
    /// The text of the policy file when it was last read.
    pub(crate) policy_text: Mutex<Option<String>>,
    /// The watches that clients have open, whether the mirror or the upstream serves them.
    pub(crate) watched: Mutex<WatchCounts>,
    pub(crate) memory: MemoryLimiter,
    budgets: Budgets,
    byte_quotas: ByteQuotas,
    /// Quotas that the upstream enforces.
    upstream_quotas: UpstreamQuotas,
    /// The client for the gateway's own calls to the upstream.
    pub(crate) gateway_client: OnceLock<Arc<GatewayClient>>,
    /// Notified when another policy becomes active.
    pub(crate) policy_changed: Notify,
    /// Notified when a request ends that counted towards a limit of its rule.
    pub(crate) ended: Notify,
    /// Requests that wait for such a notification.
    pub(crate) queued: AtomicU64,
    /// The load of the upstream, and how long requests wait for seats.
    pub(crate) pressure: Pressure,
    /// A client that sends this token is the operator.
    pub(crate) admin_token: Option<AdminToken>,
    /// The load of each client, prefix and method.
    pub(crate) accounting: Mutex<Accounting>,
    /// The load and the refusals of the last hour.
    pub(crate) recent: Mutex<Recent>,
    /// The requests of the last hour, to try other policies on them.
    pub(crate) recorder: TrafficRecorder,
    /// Receives every request that has ended, for the operator's tap.
    pub(crate) tap: TapSubscribers,
    /// A request that takes at least this long is slow.
    pub(crate) slow: Duration,
    pub(crate) slow_lines: DefaultDirectRateLimiter,
    refusals: Mutex<RefusalLog>,
    pub(crate) metrics: AdmissionMetrics,
}

/// Requests that may wait at once for other requests of their rule to end. Every end wakes all of them, so their number
/// must be small.
const QUEUED_MAX: u64 = 1_000;

/// Counts a waiting request until it is dropped.
struct ConcurrencyWaiter<'a>(&'a AtomicU64);

impl ConcurrencyWaiter<'_> {
    fn try_new(queued: &AtomicU64) -> Option<ConcurrencyWaiter<'_>> {
        let waiter = ConcurrencyWaiter(queued);
        (queued.fetch_add(1, Ordering::Relaxed) < QUEUED_MAX).then_some(waiter)
    }
}

impl Drop for ConcurrencyWaiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Admission {
    pub(crate) fn new(config: AdmissionConfig, metrics: AdmissionMetrics) -> Admission {
        let memory = MemoryLimiter::new(config.memory_bytes);
        metrics.memory_limit.set(i64::try_from(memory.total()).unwrap_or(i64::MAX));
        Admission(Arc::new(AdmissionState {
            active_policy: ArcSwap::from_pointee(ActivePolicy::new(config.policy, &metrics, None)),
            accounts: Mutex::new(Accounts::new()),
            identities: Identities::new(),
            failed_logins: Mutex::new(FailedLoginLimiter::new(RandomState::new(), self::flowcontrol::seats::now(), 1)),
            logins: LoginLimiter::default(),
            policy_text: Mutex::default(),
            sizes: Mutex::new(Sizes::new(SIZES)),
            watched: Mutex::default(),
            memory,
            budgets: Budgets::default(),
            byte_quotas: ByteQuotas::default(),
            upstream_quotas: UpstreamQuotas::default(),
            gateway_client: OnceLock::new(),
            policy_changed: Notify::new(),
            ended: Notify::new(),
            queued: AtomicU64::new(0),
            pressure: Pressure::new(),
            admin_token: config.admin_token,
            accounting: Mutex::new(Accounting::new(ROWS)),
            recent: Mutex::default(),
            recorder: TrafficRecorder::new(self::flowcontrol::seats::now()),
            tap: TapSubscribers::new(),
            slow: config.slow_request,
            slow_lines: RateLimiter::direct(SLOW_LINES),
            refusals: Mutex::default(),
            metrics,
        }))
    }

    /// Sets the client for the gateway's own calls.
    pub(crate) fn set_gateway_client(&self, gateway_client: Arc<GatewayClient>) {
        let _ = self.0.gateway_client.set(gateway_client);
    }

    /// Makes another policy active for every new request.
    pub fn set_policy(&self, policy: Policy) {
        let previous = self.0.active_policy.load();
        self.0.active_policy.store(Arc::new(ActivePolicy::new(policy, &self.0.metrics, Some(&previous))));
        self.0.policy_changed.notify_one();
    }

    /// Creates the layer for large lists. With `in_pages`, it reads them in pages.
    pub(crate) fn lists<S: Handler>(&self, inner: S, in_pages: bool) -> PagedLists<S> {
        PagedLists::new(inner, in_pages, self.0.memory.clone(), self.0.metrics.clone())
    }

    /// Creates the layer that enforces quotas. Byte quotas need a mirror.
    pub(crate) fn quotas<S>(&self, inner: S, mirror: Option<MirrorView>) -> QuotaLayer<S> {
        QuotaLayer::new(inner, self.clone(), mirror)
    }
}

impl AdmissionState {
    /// Updates the gauges.
    fn observe(&self) {
        let active_policy = self.active_policy.load();
        let recorded = self.recorder.covered(self::flowcontrol::seats::now());
        self.metrics.recorded_seconds.set(i64::try_from(recorded.as_secs()).unwrap_or(i64::MAX));
        self.metrics.memory_held.set(i64::try_from(self.memory.reserved_bytes()).unwrap_or(i64::MAX));
        self.metrics.set_seats("read", active_policy.reads.seats());
        self.metrics.set_seats("write", active_policy.writes.seats());
    }

    /// Waits until a login may start. The error tells the client how long it must wait because of earlier wrong
    /// passwords.
    async fn acquire_login_permit(&self, address: IpAddr, user: &[u8]) -> Result<OwnedSemaphorePermit, Refusal> {
        let permit = self.logins.acquire(address).await;
        let wait = self.failed_logins.lock().wait(self::flowcontrol::seats::now(), address, user);
        if wait.is_zero() {
            return Ok(permit);
        }
        Err(Refusal::guesses(wait))
    }

    /// Charges a request.
    ///
    /// If only the number of concurrent requests is over a limit, and the rule lets requests wait, this waits for
    /// another request to end.
    async fn charge(&self, began: Instant, admitted: &AdmittedRequest, wait_max: Duration) -> Charge {
        let mut now = began;
        let AdmittedRequest { class, cost, .. } = admitted;
        let (policy, request) = (&admitted.policy.policy, admitted.request());
        let rule = policy.rule(class.rule);
        let until = now + wait_max.min(policy.level(class.level).max_wait);
        loop {
            let ended = self.ended.notified();
            let charge = self.accounts.lock().charge(now.into_std(), policy, class, &request, cost, wait_max);
            match charge.verdict {
                Verdict::Refuse(refusal) if refusal.limit == Limit::Concurrency && rule.on_limit != OnLimit::Reject => {
                    let Some(_waiter) = ConcurrencyWaiter::try_new(&self.queued) else { return charge };
                    if time::timeout_at(until, ended).boxed().await.is_err() {
                        return charge;
                    }
                    now = Instant::now();
                }
                _ => {
                    admitted.waits.rate(now - began);
                    return charge;
                }
            }
        }
    }

    /// Charges a refused request for its size. Returns how long the refusal must be delayed.
    fn spend(&self, admitted: &AdmittedRequest) -> Duration {
        let (policy, rule, request) = (&admitted.policy.policy, admitted.class.rule, admitted.request());
        let flow = policy.flow(rule, &request);
        self.accounts
            .lock()
            .spend(self::flowcontrol::seats::now(), policy, rule, flow, request.bytes)
            .unwrap_or_default()
    }

    /// The response to a refused request. `began` is the time at which its admission began.
    fn refuse(&self, admitted: &AdmittedRequest, refusal: &Refusal, began: Instant) -> Box<Response> {
        let response = refusal.response();
        let (policy, request) = (&admitted.policy.policy, &admitted.request());
        let sums = Sums { requests: 1, bytes: request.bytes, refused: 1, ..Sums::default() };
        self.count(policy, request, sums, None);
        let report = RefusalReport::from_headers(response.headers());
        let code = grpc::code(response.headers()).unwrap_or(Code::Unknown);
        self.publish_to_tap(admitted, sums, began.elapsed(), code, report.as_ref(), None);
        if let Some(report) = report {
            let outcome = TrafficOutcome::Refused { by: &report.rule, reason: &report.reason };
            self.recorder.add(&admitted.traffic_entry(request), began.into_std(), Duration::ZERO, outcome);
            self.report_refusal(admitted.client.name(&policy.identity), admitted.rpc, admitted.key(), &report);
        }
        response
    }

    /// Counts and logs a refusal. This is called once for every refusal that a client receives.
    fn report_refusal(&self, client: ClientName<'_>, rpc: Rpc, key: &[u8], report: &RefusalReport) {
        self.metrics.refused.with_label_values(&[&*report.rule, &*report.reason]).inc();
        let folder = prefix::folder(key, ACCOUNT_DEPTH);
        self.accounting.lock().record_refusal(client, folder, rpc, &report.rule, report.retry_after);
        self.recent.lock().refused(client, rpc, folder, report);
        let client = client.to_string();
        let first = self.refusals.lock().add(self::flowcontrol::seats::now(), client, report);
        if let Some(client) = first {
            tracing::warn!(
                client,
                rpc = %rpc,
                prefix = %folder.escape_ascii(),
                rule = &*report.rule,
                reason = &*report.reason,
                retry_after_ms = report.retry_after.map(|after| after.as_millis() as u64),
                error = &*report.text,
                "refused a request"
            );
        }
    }

    /// Logs how many more refusals there were.
    fn log_refusal_summaries(&self) {
        for RefusalSummary { client, refused, last } in self.refusals.lock().due(self::flowcontrol::seats::now()) {
            tracing::warn!(
                client,
                refused,
                rule = &*last.rule,
                reason = &*last.reason,
                retry_after_ms = last.retry_after.map(|after| after.as_millis() as u64),
                error = &*last.text,
                "refused more requests since the last log line"
            );
        }
    }

    /// Adds a request to the accounting.
    fn count(&self, policy: &Policy, request: &Request<'_>, sums: Sums, duration: Option<Duration>) {
        let name = request.client.name(&policy.identity);
        let folder = prefix::folder(request.key(), ACCOUNT_DEPTH);
        let sums = Sums { bytes: sums.bytes + HTTP2_OVERHEAD_BYTES, ..sums };
        self.accounting.lock().record(name, folder, request.rpc, sums, duration);
    }

    /// Sends a request to the operator's tap.
    fn publish_to_tap(
        &self,
        admitted: &AdmittedRequest,
        sums: Sums,
        duration: Duration,
        code: Code,
        refused: Option<&RefusalReport>,
        count: Option<u64>,
    ) {
        self.tap.publish(|| crate::operator::tap::event(admitted, sums, duration, code, refused, count));
    }

    /// Logs a slow request. Under overload all requests are slow, so the number of log lines is limited.
    fn log_slow_request(&self, admitted: &AdmittedRequest, sums: Sums, duration: Duration, code: Code) {
        if self.slow_lines.check().is_err() {
            return;
        }
        let policy = &admitted.policy.policy;
        let milliseconds = |duration: Duration| duration.as_millis() as u64;
        tracing::warn!(
            client = %admitted.client.name(&policy.identity),
            rpc = %admitted.rpc,
            prefix = %prefix::folder(admitted.key(), ACCOUNT_DEPTH).escape_ascii(),
            rule = policy.rule(admitted.class.rule).name,
            took_ms = milliseconds(duration),
            rate_wait_ms = milliseconds(admitted.waits.rate_waited()),
            seat_wait_ms = milliseconds(admitted.waits.seat_waited()),
            bytes = sums.bytes,
            objects = sums.objects,
            code = ?code,
            "slow request"
        );
    }

    /// Counts a request that a rule in Shadow mode would have refused.
    fn count_shadow(&self, policy: &Policy, refusal: Option<forebay_policies::Refusal>) {
        if let Some(refusal) = refusal {
            let rule = &policy.rule(refusal.rule).name;
            self.metrics.shadow_refused.with_label_values(&[rule, refusal.limit.name()]).inc();
        }
    }
}

/// How long a request may wait for its admission: a quarter of its remaining time, and at most [`WAIT_MAX`].
fn wait_limit(now: Instant, deadline: Option<Instant>) -> Duration {
    let quarter = deadline.map(|deadline| deadline.saturating_duration_since(now) / 4);
    quarter.map_or(WAIT_MAX, |quarter| quarter.min(WAIT_MAX))
}
