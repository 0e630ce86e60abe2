//! Connections to the upstream, and how calls are forwarded over them.
//!
//! [`Upstream::Remote`] is a pool of HTTP/2 connections to the endpoints of a cluster. The gateway uses `forebay-http2`
//! directly and no gRPC client library. Forwarding needs to know whether a stream was ever opened, which side reset it
//! and why, and when the call may be sent to another endpoint.
//! Polling a response also drives the upload of its call. So no task is spawned per call, and dropping a response
//! resets the upstream's stream at once.
//!
//! A `pool` has an `endpoint_list`, and each `endpoint` has an [`Address`]. The work is done in three folders:
//!
//! - `forward` is the path of a call. Start there.
//! - `connections` keeps the connections to an endpoint open.
//! - `health` finds out which endpoints are usable.
//!
//! A `member` is one particular endpoint, for calls that each member has to get.

mod address;
mod config;
mod connections;
mod endpoint;
mod endpoint_list;
mod forward;
mod health;
mod member;
mod pool;
pub(crate) mod version;

use std::{future::pending, sync::Arc, time::Duration};

use forebay_edge::{Api, Response, trace};
use futures::{FutureExt as _, future::join_all};
use tokio::{
    sync::watch,
    time::{self, Instant},
};

use self::health::{leader_check::leader_report, liveness::SILENCE_MAX, stream_watchdog::STREAM_INTERVAL};
pub use self::{
    address::{Address, AddressError},
    config::{KEEPALIVE_MIN, PoolConfig},
    connections::connector::{Connector, Io, OpenedStream, PlainConnector, TlsConnector, connect},
    health::{EndpointHealth, EndpointRank},
    pool::Pool,
};
pub(crate) use self::{
    config::SNAPSHOT_TIMEOUT, forward::direct_call::call_requiring_a_leader, health::liveness::LeaderReport,
    member::UpstreamMember,
};
use crate::request::call::{Call, CallFailure, Handler};

/// See [`Upstream::distance_factor`].
const DISTANCE_STEP: Duration = Duration::from_millis(25);
const DISTANCE_FACTOR_MAX: u32 = 8;

/// The upstream to which calls are forwarded.
#[derive(Clone)]
pub enum Upstream {
    /// The members of a cluster, reached over the network.
    Remote(Pool),
    /// A member in this process, called without a socket.
    Local(Api),
}

impl Upstream {
    /// Returns the current members, reachable or not. The list changes with the cluster's member list.
    pub(crate) fn members(&self) -> Vec<UpstreamMember> {
        match self {
            Upstream::Remote(Pool(pool)) => pool.endpoints.load().iter().cloned().map(UpstreamMember::at).collect(),
            Upstream::Local(api) => vec![UpstreamMember::local(api.clone())],
        }
    }

    /// Returns true if there is a connection to any member.
    pub(crate) fn is_connected(&self) -> bool {
        match self {
            Upstream::Remote(Pool(pool)) => pool.endpoints.load().iter().any(|endpoint| endpoint.is_connected()),
            Upstream::Local(_) => true,
        }
    }

    /// Returns the round-trip time to the nearest member, so that one busy member does not pass for a distant one.
    pub(crate) fn round_trip(&self) -> Duration {
        let Upstream::Remote(Pool(pool)) = self else { return Duration::ZERO };
        let endpoints = pool.endpoints.load();
        let connected = endpoints.iter().filter(|endpoint| endpoint.is_connected());
        connected.map(|endpoint| endpoint.round_trip.get()).min().unwrap_or_default()
    }

    /// Returns by which factor limits on the data under way must grow, because most of that data is in the network.
    pub(crate) fn distance_factor(&self) -> u32 {
        (1 + self.round_trip().div_duration_f32(DISTANCE_STEP) as u32).min(DISTANCE_FACTOR_MAX)
    }

    /// Returns a receiver that changes with each new connection, which may lead to another server than the last one.
    /// For a member in this process, it is closed.
    pub(crate) fn new_connections(&self) -> watch::Receiver<()> {
        match self {
            Upstream::Remote(Pool(pool)) => pool.endpoints.new_connections(),
            Upstream::Local(_) => watch::channel(()).1,
        }
    }

    /// Returns true if a member was lost or has come back within this time.
    pub(crate) fn has_lost_member_within(&self, period: Duration) -> bool {
        let Upstream::Remote(Pool(pool)) = self else { return false };
        pool.endpoints.load().iter().any(|endpoint| endpoint.liveness.was_lost_within(period))
    }

    /// Waits until a member has been silent for a while, since after this call began, although another one works.
    pub(crate) async fn member_falls_silent(&self) {
        let Upstream::Remote(Pool(pool)) = self else { return pending().await };
        let began = Instant::now();
        loop {
            time::sleep(STREAM_INTERVAL).await;
            let endpoints = Arc::clone(&pool.endpoints.load());
            let reports = join_all(endpoints.iter().map(leader_report)).await;
            let recently = STREAM_INTERVAL..=began.elapsed() + SILENCE_MAX;
            if reports.contains(&LeaderReport::HasLeader)
                && endpoints.iter().any(|endpoint| recently.contains(&endpoint.liveness.silent_for()))
            {
                return;
            }
        }
    }

    /// Returns true if writes wait, and no member has completed one for too long.
    pub(crate) fn are_writes_stalled(&self) -> bool {
        let Upstream::Remote(Pool(pool)) = self else { return false };
        pool.write_silence.elapsed() >= health::write_silence::WRITE_SILENCE_MAX + 2 * self.round_trip()
    }

    /// Returns true if no member has a leader, or if one was lost, has halted or has come back within this time.
    pub(crate) fn was_disrupted_within(&self, period: Duration) -> bool {
        let Upstream::Remote(Pool(pool)) = self else { return false };
        let endpoints = pool.endpoints.load();
        self.has_lost_member_within(period)
            || endpoints.iter().any(|endpoint| endpoint.liveness.has_halted_within(period))
            || endpoints.iter().all(|endpoint| !endpoint.is_connected() || endpoint.liveness.is_leaderless())
    }
}

impl Handler for Upstream {
    async fn handle(&self, mut call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let span = trace::outbound("upstream", call.request.headers_mut());
        let response = match self {
            // Boxed because this future is large. Calls to a member in this process do not need that space.
            Upstream::Remote(pool) => pool.forward(call).boxed().await?,
            Upstream::Local(api) => api.call(call.request).await.into(),
        };
        Ok(match span {
            Some(span) => span.until_end(*response).into(),
            None => response,
        })
    }
}
