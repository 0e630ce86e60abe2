//! Asks a member whether it has a leader, with the smallest call there is.

use std::{sync::Arc, time::Duration};

use forebay_edge::{Body, Response, grpc};
use forebay_proto::{Error, methods::HEALTH_CHECK};
use tokio::time::Instant;
use tonic::Code;

use super::{
    EndpointRank,
    liveness::{LEADER_VALID_FOR, LeaderReport, SILENCE_MAX},
};
use crate::{
    clock::upstream_timeout,
    request::call::{Call, CallFailure},
    response,
    upstream::{
        connections::connection::{Connection, ConnectionSlot},
        endpoint::Endpoint,
        forward::direct_call::{call_requiring_a_leader, send, send_to},
    },
};

/// How long a leader check stays open. A late response still shows that the member was only busy. Without it, the
/// member would count as silent until its next probe.
const LEADER_CHECK_MAX: Duration = Duration::from_secs(5);
/// The round-trip time from which a member is distant.
const DISTANT: Duration = Duration::from_millis(50);

/// Returns a member's report about its leader. The member is not asked again if it has just confirmed its leader.
pub(crate) async fn leader_report(endpoint: &Arc<Endpoint>) -> LeaderReport {
    let liveness = &endpoint.liveness;
    if !endpoint.is_connected() {
        return LeaderReport::Unknown;
    }
    if liveness.has_recent_leader() {
        return LeaderReport::HasLeader;
    }
    let mut answered = liveness.reports();
    if liveness.begin_check() {
        tokio::spawn(check_leader(Arc::clone(endpoint)));
    }
    if liveness.is_silent() {
        // Callers do not wait for a silent member. It counts as silent until it answers any call.
        return LeaderReport::Unknown;
    }
    if upstream_timeout(endpoint.round_trip.extend(SILENCE_MAX), answered.changed()).await.is_ok() {
        return *answered.borrow();
    }
    let report = liveness.record_late_check();
    if report == LeaderReport::Unknown {
        tracing::debug!(endpoint = %endpoint.address, "the endpoint does not respond; preferring other endpoints");
    }
    report
}

/// Like [`leader_report`], for choosing a member: one that does not serve counts as having no leader.
pub(crate) async fn report_for_choice(endpoint: &Arc<Endpoint>) -> LeaderReport {
    let report = leader_report(endpoint).await;
    if endpoint.liveness.is_not_serving() { report.min(LeaderReport::Leaderless) } else { report }
}

/// Returns true if a call that cannot be repeated may be sent to a member without waiting for a leader check.
///
/// A distant member's confirmation is old when it arrives. If the member has just answered a call, the check runs
/// beside this one, so that the calls of a busy gateway do not take twice as long.
pub(crate) fn may_send_unchecked(endpoint: &Arc<Endpoint>) -> bool {
    if endpoint.liveness.has_recent_leader() {
        return !endpoint.liveness.is_impaired();
    }
    let is_trusted = endpoint.round_trip.get() >= DISTANT
        && endpoint.present_rank() == EndpointRank::Good
        && endpoint.liveness.since_response() <= endpoint.round_trip.extend(LEADER_VALID_FOR);
    if is_trusted && !endpoint.liveness.is_checking() {
        let endpoint = Arc::clone(endpoint);
        tokio::spawn(async move { leader_report(&endpoint).await });
    }
    is_trusted
}

async fn check_leader(endpoint: Arc<Endpoint>) {
    let began = Instant::now();
    let check = async { read_check(send_to(&endpoint, *leader_check()).await).await };
    let (report, is_not_serving) =
        upstream_timeout(LEADER_CHECK_MAX, check).await.unwrap_or((LeaderReport::Unknown, false));
    if report != LeaderReport::Unknown {
        endpoint.liveness.set_not_serving(is_not_serving);
        endpoint.round_trip.record(began.elapsed());
    }
    endpoint.liveness.end_check(report);
}

/// Returns what the result of a leader check says about the member's leader.
pub(crate) async fn read_report(result: Result<Box<Response>, CallFailure>) -> LeaderReport {
    read_check(result).await.0
}

/// Like [`read_report`], and also returns whether the member has reported NOT_SERVING or is a learner.
async fn read_check(result: Result<Box<Response>, CallFailure>) -> (LeaderReport, bool) {
    let Ok(response) = result else { return (LeaderReport::Unknown, false) };
    let status = match response::unary(response).await {
        Ok(Ok((message, _))) => return (LeaderReport::HasLeader, response::is_not_serving(&message)),
        Ok(Err(trailers)) => response::status(&trailers),
        Err(_) => return (LeaderReport::HasLeader, false),
    };
    let report = match status.code() {
        _ if Error::NoLeader.matches(&status) => LeaderReport::Leaderless,
        // This error says nothing about the leader.
        Code::Unavailable => LeaderReport::Unknown,
        // The member looks for its leader first, so any other error means that it has one.
        _ => LeaderReport::HasLeader,
    };
    (report, Error::NotSupportedForLearner.matches(&status))
}

/// Returns the report of the member behind one connection, if it can be asked and answers in time.
pub(crate) async fn connection_report(connection: &Arc<Connection>) -> LeaderReport {
    if connection.sender.is_full() || connection.sender.is_closed() {
        return LeaderReport::Unknown;
    }
    let check = async { read_report(send_check(connection).await).await };
    let report = upstream_timeout(connection.endpoint.round_trip.extend(SILENCE_MAX), check).await;
    if report == Ok(LeaderReport::HasLeader) {
        connection.endpoint.hidden_members.record_leader();
    }
    report.unwrap_or(LeaderReport::Unknown)
}

/// Sends a leader check on this connection, and returns when it has a response or has failed.
pub(crate) async fn wait_for_any_response(connection: &Arc<Connection>) {
    let _ = send_check(connection).await;
}

async fn send_check(connection: &Arc<Connection>) -> Result<Box<Response>, CallFailure> {
    send(ConnectionSlot { connection: Arc::clone(connection), permit: None }, *leader_check()).await
}

/// Creates the smallest call there is.
pub(crate) fn leader_check() -> Box<Call> {
    call_requiring_a_leader(HEALTH_CHECK, Body::full(grpc::encode(&())))
}
