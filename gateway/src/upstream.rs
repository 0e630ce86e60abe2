//! Connections to the upstream, and how calls are forwarded over them.
//!
//! [`Upstream::Remote`] is a pool of HTTP/2 connections to the endpoints of a cluster. The gateway uses `forebay-http2`
//! directly and no gRPC client library. Forwarding needs to know whether a stream was ever opened, which side reset it
//! and why, and when the call may be sent to another endpoint.
//! Polling a response also drives the upload of its call. So no task is spawned per call, and dropping a response
//! resets the upstream's stream at once.
//!
//! The path of a call:
//!
//! - `forward` takes the call through the next steps, and repeats them if that is safe and `retry_budget` allows it.
//! - `balancer` chooses an `endpoint`, which selects one HTTP/2 `connection`.
//! - `exchange` sends the call on it: its `request_head`, and its body as an `upload`.
//!
//! For some calls only:
//!
//! - `crash_guard` refuses requests that would crash an etcd member.
//! - `hedging` sends a slow read to a second member.
//! - `removal` moves calls and the leadership away from a member before it is removed.
//! - `member` is one particular member, which gets its calls by `direct_call`.
//!
//! In the background:
//!
//! - `pool` starts the `endpoints`. [`Address`] names one, and `connector` opens a socket to it.
//! - `lifecycle` decides when connections are opened and closed, and `keeper` does that. `connect_error` explains why
//!   an endpoint cannot be used.
//! - `probe` checks an endpoint's `health`. `cluster` detects endpoints of another cluster.
//! - `leader_check` detects unusable members between probes, and `liveness` records them. `watchdog` ends the streams
//!   at them.
//! - `host` is one IP address of an endpoint. `address_change` leaves it when the member has moved.
//! - `unread_responses` gives up responses that no client reads.

mod address;
mod address_change;
mod balancer;
mod cluster;
mod config;
mod connect_error;
mod connection;
mod connector;
mod crash_guard;
mod direct_call;
mod endpoint;
mod endpoints;
mod exchange;
mod forward;
mod health;
mod hedging;
mod host;
mod keeper;
mod leader_check;
mod lifecycle;
mod liveness;
mod member;
mod pool;
mod probe;
mod removal;
mod request_head;
mod retry_budget;
mod unread_responses;
mod upload;
mod watchdog;

use forebay_edge::{Api, Response, trace};
use futures::FutureExt as _;

pub use self::{
    address::{Address, AddressError},
    config::{KEEPALIVE_MIN, PoolConfig},
    connector::{Connector, Io, OpenedStream, TcpConnector, TlsConnector, connect},
    health::{EndpointHealth, EndpointRank},
    pool::Pool,
};
pub(crate) use self::{direct_call::call_requiring_a_leader, liveness::LeaderReport, member::UpstreamMember};
use crate::request::call::{Call, CallFailure, Handler};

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
