//! Chooses the endpoint for a call: the next one in turn among those of the best rank.
//!
//! Before a call that cannot be repeated is sent, the member is asked whether it has a leader, unless it has just
//! confirmed that.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use forebay_proto::methods::{Method, Priority, Scope};
use futures::{
    FutureExt as _, StreamExt as _, future,
    stream::{FuturesOrdered, FuturesUnordered},
};
use tokio::time::{self, Instant};

use crate::upstream::{
    EndpointRank,
    connections::{StreamKind, StreamUnavailable, connection::ConnectionSlot},
    endpoint::Endpoint,
    health::{
        leader_check::{may_send_unchecked, report_for_choice},
        liveness::LeaderReport,
    },
    pool::{Pool, PoolState},
};

/// How long all members must have been silent before a call is sent to one of them regardless.
const ALL_SILENT_MAX: Duration = Duration::from_millis(800);

/// The endpoints to which a call was already sent, as a bit set of their indexes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TriedEndpoints(u64);

impl TriedEndpoints {
    pub(super) fn add(&mut self, endpoint: &Endpoint) {
        self.0 |= 1 << endpoint.index;
    }

    fn has(self, endpoint: &Endpoint) -> bool {
        self.0 & (1 << endpoint.index) != 0
    }

    /// Returns true if the call may still be sent to this endpoint, and it takes calls.
    fn allows(self, endpoint: &Endpoint) -> bool {
        !self.has(endpoint) && endpoint.rank() < EndpointRank::Ourselves && endpoint.is_connected()
    }

    pub(super) fn has_all(self, endpoints: &[Arc<Endpoint>]) -> bool {
        endpoints.iter().all(|endpoint| self.has(endpoint))
    }

    /// Adds all endpoints but the one that answered last. If all members seem silent, the gateway or its network has
    /// probably paused, and that must not send calls to a member which has been gone for long.
    fn with_all_but_the_last_heard(mut self, endpoints: &[Arc<Endpoint>]) -> TriedEndpoints {
        let left = endpoints.iter().filter(|endpoint| self.allows(endpoint));
        let order = |it: &&Arc<Endpoint>| (it.rank(), it.liveness.is_impaired(), it.liveness.since_response());
        if let Some(best) = left.min_by_key(order) {
            endpoints.iter().filter(|other| other.index != best.index).for_each(|other| self.add(other));
        }
        self
    }
}

/// Reason why a call was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoConnection {
    /// No endpoint takes calls, apart from those already tried.
    Endpoint,
    /// The call may last, and no stream is free for it.
    Stream(StreamUnavailable),
}

/// The chosen member's report, its endpoint, and the endpoints that the call should avoid.
type BestMember<'a> = (LeaderReport, &'a Arc<Endpoint>, TriedEndpoints);

/// Waits until a member outside `tried` confirms its leader, if they all fell silent a moment ago. Only that shows
/// which of them have paused, and which is gone.
async fn wait_out_silence(endpoints: &[Arc<Endpoint>], tried: TriedEndpoints) {
    let left = || endpoints.iter().filter(|endpoint| tried.allows(endpoint));
    let confirmations = left().map(|endpoint| {
        let mut reports = endpoint.liveness.reports();
        async move { reports.changed().await.is_ok() && endpoint.present_rank() == EndpointRank::Good }
    });
    let confirmations: FuturesUnordered<_> = confirmations.collect();
    let silent_for = left().map(|endpoint| endpoint.liveness.silent_for()).min().unwrap_or_default();
    if !silent_for.is_zero() && silent_for < ALL_SILENT_MAX {
        let _ = time::timeout(ALL_SILENT_MAX - silent_for, confirmations.any(future::ready)).await;
    }
}

impl Pool {
    /// Waits until an endpoint takes calls.
    pub async fn ready(&self) {
        let mut changed = self.0.changed.subscribe();
        while self.0.choose(&self.0.endpoints.load(), Scope::Cluster, 0, TriedEndpoints::default()).is_none() {
            // Waiting cannot fail, because the sender lives in the pool.
            let _ = changed.changed().await;
        }
    }
}

impl PoolState {
    /// Returns the position at which the next call begins its search.
    pub(super) fn next_start_index(&self) -> usize {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns `tried` plus the endpoints that a call should avoid because they are of no use now.
    pub(super) async fn with_unusable(
        &self,
        scope: Scope,
        start_index: usize,
        tried: TriedEndpoints,
    ) -> TriedEndpoints {
        let endpoints = Arc::clone(&self.endpoints.load());
        let is_usable = |endpoint: &Arc<Endpoint>| endpoints.len() == 1 || may_send_unchecked(endpoint);
        if self.candidate(&endpoints, scope, start_index, tried).is_none_or(is_usable) {
            return tried;
        }
        match self.best_member(&endpoints, scope, start_index, tried).boxed().await {
            Some((_, _, unusable)) => unusable,
            None if scope == Scope::Cluster => {
                wait_out_silence(&endpoints, tried).boxed().await;
                tried.with_all_but_the_last_heard(&endpoints)
            }
            None => tried,
        }
    }

    /// Returns true if a good endpoint outside `tried` has a member with a leader. Otherwise, a refusal is a better
    /// response than another attempt, which may hang.
    pub(super) async fn has_good_member(&self, scope: Scope, start_index: usize, tried: TriedEndpoints) -> bool {
        let endpoints = Arc::clone(&self.endpoints.load());
        let is_good = |endpoint: &Arc<Endpoint>| endpoint.present_rank() == EndpointRank::Good;
        if !self.candidate(&endpoints, scope, start_index, tried).is_some_and(is_good) {
            return false;
        }
        let best = self.best_member(&endpoints, scope, start_index, tried).await;
        best.is_some_and(|(report, endpoint, _)| report == LeaderReport::HasLeader && is_good(endpoint))
    }

    /// Selects an endpoint outside `tried` and a connection to it. The search begins at `start_index`. The call has
    /// waited `connecting_for` for a new connection.
    pub(super) fn pick_connection(
        &self,
        method: &Method,
        is_own: bool,
        connecting_for: Duration,
        start_index: usize,
        mut tried: TriedEndpoints,
    ) -> Result<ConnectionSlot, NoConnection> {
        let endpoints = self.endpoints.load();
        let endpoint = self.choose(&endpoints, method.scope, start_index, tried).ok_or(NoConnection::Endpoint)?;
        if !method.may_last() {
            return endpoint.connections.pick().ok_or(NoConnection::Endpoint);
        }
        let kind =
            if is_own || method.priority == Priority::Reserved { StreamKind::KeepAlive } else { StreamKind::Waiter };
        let rank = endpoint.present_rank();
        let mut next = Some(endpoint);
        while let Some(endpoint) = next.filter(|endpoint| endpoint.present_rank() == rank) {
            match endpoint.connections.reserve_stream(kind, connecting_for) {
                Ok(slot) => return Ok(slot),
                Err(StreamUnavailable::Exhausted) if method.scope == Scope::Cluster => tried.add(endpoint),
                Err(reason) => return Err(NoConnection::Stream(reason)),
            }
            next = self.choose(&endpoints, method.scope, start_index, tried);
        }
        Err(NoConnection::Stream(StreamUnavailable::Exhausted))
    }

    /// Chooses an endpoint outside `tried`. For a member-specific call, later ones stay with this endpoint.
    fn choose<'e>(
        &self,
        endpoints: &'e [Arc<Endpoint>],
        scope: Scope,
        start_index: usize,
        tried: TriedEndpoints,
    ) -> Option<&'e Arc<Endpoint>> {
        let endpoint = self.candidate(endpoints, scope, start_index, tried)?;
        if scope == Scope::Member && endpoint.index != self.chosen.load(Ordering::Relaxed) {
            tracing::info!(endpoint = %endpoint.address, "member-specific calls now go to a different endpoint");
            self.chosen.store(endpoint.index, Ordering::Relaxed);
        }
        Some(endpoint)
    }

    /// Returns the endpoint that [`PoolState::choose`] would choose, and changes nothing.
    pub(super) fn candidate<'e>(
        &self,
        endpoints: &'e [Arc<Endpoint>],
        scope: Scope,
        start_index: usize,
        tried: TriedEndpoints,
    ) -> Option<&'e Arc<Endpoint>> {
        let start = match scope {
            Scope::Cluster => start_index,
            Scope::Member => {
                let chosen = self.chosen.load(Ordering::Relaxed);
                endpoints.iter().position(|endpoint| endpoint.index == chosen).unwrap_or(0)
            }
        };
        let count = endpoints.len();
        let in_order = (0..count).map(|offset| &endpoints[(start + offset) % count]);
        let mut usable = in_order.filter(|endpoint| tried.allows(endpoint));
        match scope {
            // Takes the best rank. Among equals, `min_by_key` returns the first one from `start_index` on.
            Scope::Cluster => usable.min_by_key(|endpoint| endpoint.present_rank()),
            Scope::Member => usable.next(),
        }
    }

    /// Asks all endpoints outside `tried` at the same time. Returns the first one whose member has a leader, or else
    /// the first one whose member answers, and adds all endpoints before it to `tried`.
    pub(super) async fn best_member<'e>(
        &self,
        endpoints: &'e [Arc<Endpoint>],
        scope: Scope,
        start_index: usize,
        tried: TriedEndpoints,
    ) -> Option<BestMember<'e>> {
        let (mut rest, mut reports) = (tried, FuturesOrdered::new());
        while let Some(endpoint) = self.candidate(endpoints, scope, start_index, rest) {
            rest.add(endpoint);
            reports.push_back(async move { (report_for_choice(endpoint).await, endpoint) });
        }
        let (mut best, mut before) = (None::<BestMember<'e>>, tried);
        while let Some((report, endpoint)) = reports.next().await {
            if report > best.map_or(LeaderReport::Unknown, |(report, ..)| report) {
                best = Some((report, endpoint, before));
            }
            // Member-specific calls do not need a leader.
            if report == LeaderReport::HasLeader || (report == LeaderReport::Leaderless && scope == Scope::Member) {
                break;
            }
            before.add(endpoint);
        }
        if let Some((best, ..)) = best {
            endpoints.iter().for_each(|endpoint| endpoint.liveness.leave_for(best));
        }
        best
    }

    /// Waits until an endpoint or a stream may have become available, at most until `until` and for `at_most`.
    pub(super) async fn changed(&self, until: Instant, at_most: Duration) {
        let mut changed = self.changed.subscribe();
        let until = until.min(Instant::now() + at_most);
        let _ = time::timeout_at(until, changed.changed()).await;
    }
}
