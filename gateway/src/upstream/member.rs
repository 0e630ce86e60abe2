//! Single members of the upstream, for calls that each member has to get.

use std::sync::Arc;

use forebay_edge::{Api, Response};

use super::{
    endpoint::Endpoint,
    forward::direct_call::send_to,
    health::{
        EndpointRank,
        leader_check::{leader_check, leader_report, read_report},
        liveness::LeaderReport,
    },
};
use crate::request::call::{Call, CallFailure, Handler};

/// One member. Calls to it are never sent to another member.
#[derive(Clone)]
pub(crate) struct UpstreamMember(MemberRoute);

#[derive(Clone)]
enum MemberRoute {
    Remote(Arc<Endpoint>),
    Local(Api),
}

impl UpstreamMember {
    pub(super) fn at(endpoint: Arc<Endpoint>) -> UpstreamMember {
        UpstreamMember(MemberRoute::Remote(endpoint))
    }

    pub(super) fn local(api: Api) -> UpstreamMember {
        UpstreamMember(MemberRoute::Local(api))
    }

    /// Returns true if the member is connected, answers and has a leader, as far as the gateway knows.
    pub(crate) fn is_healthy(&self) -> bool {
        match &self.0 {
            MemberRoute::Remote(endpoint) => endpoint.is_connected() && endpoint.present_rank() == EndpointRank::Good,
            MemberRoute::Local(_) => true,
        }
    }

    /// Returns the member's report about its leader, which may be a moment old. The member has little time to answer.
    pub(crate) async fn leader_report(&self) -> LeaderReport {
        match &self.0 {
            MemberRoute::Remote(endpoint) => leader_report(endpoint).await,
            MemberRoute::Local(_) => read_report(self.handle(leader_check()).await).await,
        }
    }
}

impl PartialEq for UpstreamMember {
    fn eq(&self, other: &UpstreamMember) -> bool {
        match (&self.0, &other.0) {
            (MemberRoute::Remote(one), MemberRoute::Remote(other)) => Arc::ptr_eq(one, other),
            // A process has only one member.
            (MemberRoute::Local(_), MemberRoute::Local(_)) => true,
            _ => false,
        }
    }
}

impl Handler for UpstreamMember {
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        match &self.0 {
            MemberRoute::Remote(endpoint) => send_to(endpoint, *call).await,
            MemberRoute::Local(api) => Ok(api.call(call.request).await.into()),
        }
    }
}
