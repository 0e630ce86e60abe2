//! The endpoints of a pool. The list can change while the pool is in use.

use std::{
    fmt,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
    time::Instant,
};

use super::{
    Address, Connector, EndpointRank,
    config::PoolConfig,
    connections::{address_change::follow_addresses, keeper::keep_connected},
    endpoint::Endpoint,
    forward::unread_responses::UnreadResponses,
    health::{
        cluster_check::{ClusterCheck, Standing},
        stream_watchdog,
    },
};
use crate::metrics::Metrics;

/// Time that calls have to end after their endpoint was removed from the list.
const DRAIN_TIME: Duration = Duration::from_secs(60);

/// Settings and handles that all endpoints of a pool share.
pub(super) struct EndpointContext {
    pub(super) config: Arc<PoolConfig>,
    pub(super) connector: Arc<dyn Connector>,
    pub(super) via: HeaderValue,
    pub(super) metrics: Metrics,
    pub(super) unread: Arc<UnreadResponses>,
    pub(super) highest_token_index: Arc<AtomicU64>,
    pub(super) changed: watch::Sender<()>,
    pub(super) connected: watch::Sender<()>,
}

/// The endpoints, and the tasks that keep them connected.
pub(super) struct EndpointList {
    list: Arc<ArcSwap<Vec<Arc<Endpoint>>>>,
    context: EndpointContext,
    cluster: Arc<ClusterCheck>,
    keepers: Mutex<KeeperTasks>,
}

#[derive(Default)]
struct KeeperTasks {
    /// Aborts the keepers when the pool is dropped.
    tasks: JoinSet<()>,
    /// True once an endpoint has led to this gateway. Others may then lead to gateways too, which would only use each
    /// other, so the voters' endpoints are kept.
    may_loop: bool,
    all: Vec<KeeperTask>,
}

struct KeeperTask {
    endpoint: Arc<Endpoint>,
    task: AbortHandle,
    /// When the endpoint was removed from the list.
    removed_at: Option<Instant>,
}

impl fmt::Debug for EndpointList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.list.load().iter()).finish()
    }
}

impl EndpointList {
    pub(super) fn new(context: EndpointContext, addresses: Vec<Address>) -> EndpointList {
        let endpoints = EndpointList {
            list: Arc::default(),
            context,
            cluster: Arc::new(ClusterCheck::new(addresses.len(), Address::MAX)),
            keepers: Mutex::default(),
        };
        let mut keepers = endpoints.keepers.lock();
        let list = addresses
            .into_iter()
            .filter_map(|address| endpoints.add(&mut keepers, address, Standing::Voting))
            .collect();
        endpoints.list.store(Arc::new(list));
        drop(keepers);
        endpoints
    }

    /// The endpoints that take calls, in order.
    pub(super) fn load(&self) -> Guard<Arc<Vec<Arc<Endpoint>>>> {
        self.list.load()
    }

    /// Returns a receiver that changes with each new connection for calls.
    pub(super) fn new_connections(&self) -> watch::Receiver<()> {
        self.context.connected.subscribe()
    }

    /// Replaces the endpoints by `wanted`. A member list may contain addresses that this gateway cannot reach. So the
    /// old endpoints stay until a wanted one is good, and that of one of the `voter_ids` until this voter's is.
    pub(super) fn replace(&self, wanted: &[Address], voter_ids: &[u64]) {
        let mut keepers = self.keepers.lock();
        keepers.all.retain(|keeper| {
            let is_over = keeper.removed_at.is_some_and(|removed_at| removed_at.elapsed() > DRAIN_TIME);
            if is_over {
                keeper.task.abort();
            }
            !is_over
        });
        while keepers.tasks.try_join_next().is_some() {}
        let before = self.list.load_full();
        let mut list = Vec::clone(&before);
        for address in wanted.iter().filter(|address| before.iter().all(|known| known.address != **address)) {
            if let Some(endpoint) = self.add(&mut keepers, address.clone(), Standing::Candidate) {
                tracing::info!(endpoint = %address, "added an endpoint from the member list");
                list.push(endpoint);
            }
        }
        let is_wanted = |endpoint: &Arc<Endpoint>| wanted.contains(&endpoint.address);
        let good = list.iter().filter(|endpoint| is_wanted(endpoint) && endpoint.is_good());
        let reached: Vec<Option<u64>> = good.map(|endpoint| endpoint.member_id()).collect();
        keepers.may_loop |= list.iter().any(|endpoint| endpoint.rank() == EndpointRank::Ourselves);
        let may_loop = keepers.may_loop;
        let is_needed = |endpoint: &Endpoint| {
            endpoint.member_id().is_some_and(|id| voter_ids.contains(&id) && (may_loop || !reached.contains(&Some(id))))
        };
        if !reached.is_empty() {
            for gone in list.extract_if(.., |endpoint| !is_wanted(endpoint) && !is_needed(endpoint)) {
                tracing::info!(
                    endpoint = %gone.address,
                    "removed an endpoint that is no longer in the member list, or is spare"
                );
                self.cluster.retire(gone.index);
                self.context.metrics.remove_endpoint(&gone.address.to_string());
                let keeper = keepers.all.iter_mut().find(|keeper| Arc::ptr_eq(&keeper.endpoint, &gone));
                keeper.expect("invariant: every endpoint has a keeper").removed_at = Some(Instant::now());
            }
        }
        self.list.store(Arc::new(list));
        self.context.changed.send_replace(());
    }

    /// Adds an endpoint and begins to connect to it. Returns `None` if the pool already has the maximum number of
    /// endpoints.
    fn add(&self, keepers: &mut KeeperTasks, address: Address, standing: Standing) -> Option<Arc<Endpoint>> {
        let is_free = |index: &usize| keepers.all.iter().all(|keeper| keeper.endpoint.index != *index);
        let index = (0..Address::MAX).find(is_free)?;
        let EndpointContext { config, connector, via, .. } = &self.context;
        self.cluster.admit(index, standing);
        let endpoint = Arc::new(Endpoint::new(index, address, Arc::clone(&self.cluster), &self.context));
        let keeping = keep_connected(Arc::clone(&endpoint), Arc::clone(connector), Arc::clone(config), via.clone());
        let (guarded, all, connector) = (Arc::clone(&endpoint), Arc::clone(&self.list), Arc::clone(connector));
        let task = keepers.tasks.spawn(async move {
            tokio::join!(
                keeping,
                stream_watchdog::move_client_streams(&guarded, &all),
                follow_addresses(&guarded, &*connector)
            );
        });
        keepers.all.push(KeeperTask { endpoint: Arc::clone(&endpoint), task, removed_at: None });
        Some(endpoint)
    }
}
