//! Admission decides which requests may use the upstream, and when.
//!
//! Four layers share one [`Admission`]. [`AdmitLayer`] is near the top of the stack. It reads the client and the keys
//! of a request, applies the limits of its rule, and settles the cost when the response has passed. [`QuotaLayer`]
//! follows it. [`PagedListLayer`] and [`SeatLayer`] stand right before the upstream, below all layers that can respond
//! without it. `PagedListLayer` reads large lists in pages and shares them between equal requests. `SeatLayer` gives
//! requests a seat in fair order.
//!
//! The crate `forebay-policies` makes the decisions. This module has the bytes, the clock and the waiting tasks. Every
//! call passes `admit`, where `identity` finds its client and `charge` applies its rule's limits, and ends in `settle`.
//! Calls that reach the upstream also pass `flowcontrol`. `housekeeping`, `policy_file` and `shared_rates` work in the
//! background. The other files concern only the calls that their names say.

pub(crate) mod active_policy;
mod admit;
mod charge;
pub(crate) mod config;
mod estimate;
pub(crate) mod flowcontrol;
mod housekeeping;
pub(crate) mod identity;
mod lists;
mod local_member;
mod lock_leases;
mod logins;
mod memory;
pub(crate) mod metrics;
mod namespace;
mod outage;
mod policy_file;
pub(crate) mod quotas;
mod receive;
pub(crate) mod refusal;
mod settle;
mod shared_rates;
mod token_users;
mod watches;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use arc_swap::ArcSwap;
use forebay_policies::{Accounts, Policy, SizeEstimates, WatchCounts};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

pub(crate) use self::{
    active_policy::ActivePolicy, admit::AdmitLayer, flowcontrol::seat_layer::SeatLayer, lists::PagedListLayer,
    quotas::QuotaLayer,
};
use self::{
    charge::{SettlementWaiters, WaiterLimit},
    identity::Identities,
    logins::LoginLimiter,
    memory::MemoryLimiter,
    metrics::AdmissionMetrics,
    quotas::{ByteCounts, ObjectBudgets, upstream_quotas::UpstreamQuotas},
};
pub use self::{
    config::AdmissionConfig,
    local_member::LocalMember,
    policy_file::{PolicyError, PolicyFile, PolicyOptions},
};
use crate::{operator::admin_token::AdminToken, own_calls::gateway_client::GatewayClient, reporting::Reporter};

/// The longest that a request waits for its admission. etcd's clients give up after five seconds, and their next
/// attempt costs more than the wait.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(2);
/// The longest that a large list waits if its client has set no deadline.
const LIST_WAIT_MAX: Duration = Duration::from_secs(60);

/// Prefixes whose object counts and sizes are remembered.
const SIZES: usize = 20_000;

/// The state that the layers of admission share. Cheap to clone.
#[derive(Clone)]
pub struct Admission(pub(crate) Arc<AdmissionState>);

pub(crate) struct AdmissionState {
    /// The active policy.
    pub(crate) active_policy: ArcSwap<ActivePolicy>,
    /// The usage of every flow. It is kept when the policy changes.
    pub(crate) accounts: Mutex<Accounts>,
    pub(crate) identities: Identities,
    logins: LoginLimiter,
    lock_leases: lock_leases::LockLeases,
    pub(crate) sizes: Mutex<SizeEstimates>,
    /// The text of the policy file when it was last read, or why that failed.
    pub(crate) policy_text: Mutex<Option<Result<String, String>>>,
    /// The watches that clients have open, whether the mirror or the upstream serves them.
    pub(crate) watch_counts: Mutex<WatchCounts>,
    pub(crate) memory: MemoryLimiter,
    budgets: ObjectBudgets,
    byte_counts: ByteCounts,
    /// Quotas that the upstream enforces.
    pub(crate) upstream_quotas: UpstreamQuotas,
    /// The client for the gateway's own calls to the upstream.
    pub(crate) gateway_client: OnceLock<Arc<GatewayClient>>,
    /// Reads the keys that a caller of the operator's API names. It has only the rights that the operator has given.
    operator_client: OnceLock<Arc<GatewayClient>>,
    local_member: Option<Arc<dyn LocalMember>>,
    /// Notified when another policy becomes active.
    pub(crate) policy_changed: Notify,
    settlement_waiters: SettlementWaiters,
    /// Later pages of lists that wait for a limit. They wait long, and would leave no room for other waiters.
    waiting_pages: WaiterLimit,
    /// A client that sends this token is the operator.
    pub(crate) admin_token: Option<AdminToken>,
    pub(crate) reporter: Reporter,
    pub(crate) metrics: AdmissionMetrics,
}

impl Admission {
    pub(crate) fn new(config: AdmissionConfig, metrics: AdmissionMetrics) -> Admission {
        let memory = MemoryLimiter::new(config.memory_bytes);
        metrics.memory_limit.set(i64::try_from(memory.total()).unwrap_or(i64::MAX));
        Admission(Arc::new(AdmissionState {
            active_policy: ArcSwap::from_pointee(ActivePolicy::new(config.policy, &metrics, None)),
            accounts: Mutex::new(Accounts::new()),
            identities: Identities::new(config.has_certificate_users),
            logins: LoginLimiter::default(),
            lock_leases: lock_leases::LockLeases::new(),
            policy_text: Mutex::default(),
            sizes: Mutex::new(SizeEstimates::new(SIZES)),
            watch_counts: Mutex::default(),
            memory,
            budgets: ObjectBudgets::default(),
            byte_counts: ByteCounts::default(),
            upstream_quotas: UpstreamQuotas::default(),
            gateway_client: OnceLock::new(),
            operator_client: OnceLock::new(),
            local_member: config.local_member,
            policy_changed: Notify::new(),
            settlement_waiters: SettlementWaiters::default(),
            waiting_pages: WaiterLimit::default(),
            admin_token: config.admin_token,
            reporter: Reporter::new(config.slow_request, metrics.clone()),
            metrics,
        }))
    }

    /// Sets the clients for the gateway's own calls.
    pub(crate) fn set_clients(&self, gateway_client: Arc<GatewayClient>, operator_client: Arc<GatewayClient>) {
        let _ = self.0.operator_client.set(operator_client);
        let _ = self.0.gateway_client.set(gateway_client);
    }

    /// Makes another policy active for every new request.
    pub fn set_policy(&self, policy: Policy) {
        let previous = self.0.active_policy.load();
        self.0.metrics.remove_series(&previous.policy, &policy);
        self.0.active_policy.store(Arc::new(ActivePolicy::new(policy, &self.0.metrics, Some(&previous))));
        self.0.policy_changed.notify_one();
    }
}

/// How long a request may wait for its admission: a quarter of its remaining time, and at most [`WAIT_MAX`].
fn wait_limit(now: Instant, deadline: Option<Instant>) -> Duration {
    let quarter = deadline.map(|deadline| deadline.saturating_duration_since(now) / 4);
    quarter.map_or(WAIT_MAX, |quarter| quarter.min(WAIT_MAX))
}

/// How long a large list may wait: a quarter of its remaining time, or [`LIST_WAIT_MAX`].
fn list_wait_limit(now: Instant, deadline: Option<Instant>) -> Duration {
    deadline.map_or(LIST_WAIT_MAX, |deadline| deadline.saturating_duration_since(now) / 4)
}
