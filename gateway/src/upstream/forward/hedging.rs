//! Sends a read to a second member as well, if the first one is of no use or takes too long.
//!
//! Behind a load balancer, the gateway cannot choose the member. It sends its own reads to the same endpoint again,
//! because all reads of the mirror depend on them.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_edge::{Body, Response, grpc};
use forebay_policies::Rpc;
use forebay_proto::{
    etcdserverpb::RangeRequest,
    methods::{Method, Scope},
};
use futures::{
    FutureExt as _, future,
    future::{BoxFuture, Either},
};
use http::request;
use prost::Message as _;
use tokio::{time, time::Instant};

use super::{
    balancer::TriedEndpoints,
    exchange::{ExchangeError, exchange},
    upload::Upload,
};
use crate::upstream::{
    connections::connection::ConnectionSlot,
    endpoint::Endpoint,
    health::{leader_check::report_for_choice, liveness::LeaderReport, stall_check},
    pool::PoolState,
};

/// How often the gateway checks the member to which a read was sent. Once the read is late, the interval doubles each
/// time, up to `CHECK_INTERVAL_MAX`.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Time after which a small read is late. Its member may still believe in a leader that it can no longer reach.
const LATE: Duration = Duration::from_millis(300);
/// Maximum number of keys that a small read asks for.
const SMALL_MAX: i64 = 100;
/// Maximum number of reads under way that repeat another one at a load balancer. If all its members are slow, they only
/// add load.
pub(crate) const REPEATED_MAX: usize = 64;

/// A read that can be sent to several members, because it changes nothing and its request is completely buffered.
#[derive(Clone, Copy)]
pub(super) struct HedgedRead<'a> {
    pub(super) method: &'static Method,
    pub(super) head: &'a request::Parts,
    pub(super) message: &'a Bytes,
    pub(super) deadline: Option<Instant>,
    /// Position at which the search for an endpoint begins.
    pub(super) start_index: usize,
}

impl HedgedRead<'_> {
    /// Returns whether the read costs another member very little. A large read may be late only because its member is
    /// still working on it.
    fn is_small(&self) -> bool {
        self.is_no_range_or(|range| {
            range.range_end.is_empty() || range.count_only || (1..=SMALL_MAX).contains(&range.limit)
        })
    }

    fn is_no_range_or(&self, condition: impl FnOnce(RangeRequest) -> bool) -> bool {
        let message = self.message.get(grpc::PREFIX..).unwrap_or_default();
        self.method.rpc != Rpc::Range || RangeRequest::decode(message).is_ok_and(condition)
    }
}

/// The response to a read, or the error and the endpoint that failed.
type HedgedReadResult = Result<Box<Response>, (ExchangeError, Arc<Endpoint>)>;

impl PoolState {
    /// Sends a read to a member, and also to another one if the first is slow or of no use. If all of them fail,
    /// returns the last error.
    pub(super) fn send_hedged<'a>(
        &'a self,
        read: HedgedRead<'a>,
        slot: ConnectionSlot,
        mut tried: TriedEndpoints,
    ) -> BoxFuture<'a, HedgedReadResult> {
        async move {
            let endpoint = Arc::clone(&slot.connection.endpoint);
            tried.add(&endpoint);
            let mut first = std::pin::pin!(self.send(read, slot));
            loop {
                let other = tokio::select! {
                    biased;
                    answered = &mut first => return answered,
                    other = self.wait_for_hedge(&endpoint, read, tried) => other,
                };
                self.metrics.retried("silent");
                match future::select(&mut first, self.send_hedged(read, other, tried)).await {
                    Either::Left((Err(_), second)) => return second.await,
                    Either::Right((Err((_, failed)), _)) => tried.add(&failed),
                    Either::Left((answered, _)) | Either::Right((answered, _)) => return answered,
                }
            }
        }
        .boxed()
    }

    /// Sends a read to a load balancer, and repeats it if it is late.
    pub(super) fn send_repeated<'a>(
        &'a self,
        read: HedgedRead<'a>,
        slot: ConnectionSlot,
    ) -> BoxFuture<'a, HedgedReadResult> {
        async move {
            let endpoint = Arc::clone(&slot.connection.endpoint);
            tokio::select! {
                biased;
                answered = self.send(read, slot) => answered,
                Some(response) = self.repeat(read, &endpoint) => Ok(response),
            }
        }
        .boxed()
    }

    /// Sends a late read that is no list until it is answered. Each attempt gets more time, and replaces the one
    /// before.
    async fn repeat(&self, read: HedgedRead<'_>, endpoint: &Endpoint) -> Option<Box<Response>> {
        let mut patience = CHECK_INTERVAL;
        time::sleep(endpoint.round_trip.extend(patience)).await;
        let is_cheap = read.is_no_range_or(|range| range.range_end.is_empty());
        let _permit = is_cheap.then(|| self.repeated_reads.acquire())?.await;
        loop {
            patience = (patience * 2).min(CHECK_INTERVAL_MAX);
            let until = Instant::now() + endpoint.round_trip.extend(patience);
            self.metrics.retried("silent");
            if let Ok(Ok(response)) = time::timeout_at(until, self.send(read, endpoint.connections.pick()?)).await {
                return Some(response);
            }
            time::sleep_until(until).await;
        }
    }

    async fn send(
        &self,
        read: HedgedRead<'_>,
        ConnectionSlot { connection, permit }: ConnectionSlot,
    ) -> HedgedReadResult {
        let endpoint = &connection.endpoint;
        let broken = |end| (end, Arc::clone(endpoint));
        let mut upload = Upload::new(read.method, Body::full(read.message.clone()), self.message_bytes_max);
        upload.prime().await.map_err(|failure| broken(ExchangeError::Ended(failure)))?;
        let answered = exchange(&connection, permit, read.method, read.head, read.deadline, upload).await;
        answered.map_err(|(end, _)| broken(end)).inspect(|_| connection.served())
    }

    /// Waits until a read should also be sent to another member, and returns a connection to that member.
    async fn wait_for_hedge(
        &self,
        first_endpoint: &Arc<Endpoint>,
        read: HedgedRead<'_>,
        tried: TriedEndpoints,
    ) -> ConnectionSlot {
        let (began, mut pause) = (Instant::now(), first_endpoint.round_trip.extend(CHECK_INTERVAL));
        loop {
            time::sleep(pause).await;
            let endpoints = Arc::clone(&self.endpoints.load());
            let (report, other) = futures::join!(
                report_for_choice(first_endpoint),
                self.best_member(&endpoints, Scope::Cluster, read.start_index, tried)
            );
            if let Some((other_report, ..)) = other {
                // The other member has answered before the first one counted as silent.
                first_endpoint.liveness.leave_for(other_report);
            }
            let is_late = began.elapsed() >= first_endpoint.round_trip.extend(LATE);
            if is_late && report == LeaderReport::HasLeader && read.is_small() {
                stall_check::begin(first_endpoint, &endpoints);
            }
            if let Some((other_report, other, _)) = other
                && (other_report > report
                    || (is_late
                        && other_report == LeaderReport::HasLeader
                        && read.is_small()
                        && self.retry_budget.spend()))
                && let Some(slot) = other.connections.pick()
            {
                return slot;
            }
            pause = if is_late { (pause * 2).min(CHECK_INTERVAL_MAX) } else { CHECK_INTERVAL };
        }
    }
}
