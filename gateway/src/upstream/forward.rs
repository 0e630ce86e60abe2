//! Forwards one call: selects the endpoint, sends the call again if that is safe, and limits how long it waits.
//!
//! Every call takes these steps, and repeats them if that is safe and `retry_budget` allows it:
//!
//! 1. `balancer` chooses an endpoint and one of its connections.
//! 2. `exchange` sends the call on it: its `request_head`, and its body as an `upload`.
//!
//! For some calls only:
//!
//! - `request_guard` refuses requests that would crash an etcd member, and removes an `empty_range_end`.
//! - `token_check` refuses tokens for which a restored etcd would wait.
//! - `catch_up` lets a member apply all earlier writes before a snapshot, a hash or a list of leases.
//! - `hedging` sends a slow read to a second member.
//! - `removal` moves calls and the leadership away from a member before it is removed.
//! - `direct_call` sends a call to one particular member.
//! - `receive_window` lets a distant member send a long response faster.
//! - `unread_responses` gives up responses that no client reads.

mod balancer;
pub(super) mod catch_up;
pub(super) mod direct_call;
mod empty_range_end;
pub(super) mod exchange;
pub(super) mod hedging;
pub(super) mod receive_window;
pub(super) mod removal;
mod request_guard;
mod request_head;
pub(super) mod retry_budget;
pub(super) mod token_check;
pub(super) mod unread_responses;
pub(super) mod upload;

use std::{sync::Arc, time::Duration};

use forebay_edge::Response;
use forebay_proto::methods::{Effect, Method, Rpc, Scope, Shape};
use futures::FutureExt as _;
use tokio::time::Instant;
use tonic::{Code, Status};

use self::{
    balancer::{NoConnection, TriedEndpoints},
    exchange::{ExchangeError, exchange},
    hedging::HedgedRead,
    upload::Upload,
};
use super::{
    Pool,
    connections::{StreamUnavailable, connection::ConnectionSlot},
    endpoint::Endpoint,
    health::{stall_check, write_silence},
};
use crate::{
    own_calls::identity::CallerIdentity,
    request::call::{Call, CallFailure, OwnCall},
};

/// How long a call that may last waits for another connection.
const STREAM_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long other members are preferred to one that has too much to apply, as it has after a restart.
const OVERLOADED_FOR: Duration = Duration::from_secs(1);
/// Pause after all endpoints were tried.
const ROUND_PAUSE: Duration = Duration::from_millis(50);
/// How many times a call is sent while a load balancer reaches no member. The next one may be alive.
pub(super) const BAD_GATEWAYS_MAX: usize = 6;

/// How long a call waits for a new connection before it also tries other endpoints. A member may serve its old
/// connections and refuse new ones, for example after its certificate has expired.
const CONNECT_LATE: Duration = Duration::from_millis(200);

/// Error text for a call that may last and finds no free stream.
const NO_STREAM: &str =
    "forebay: the upstream has no free streams for watches, locks, elections and other long-running calls";

impl Pool {
    /// Forwards a call.
    ///
    /// The call is sent to another endpoint if it certainly did not begin: its stream was never opened, or the upstream
    /// reported that it did not process the call. If the call may have begun, it is sent again only if it changes
    /// nothing, no response has begun, and the retry budget allows it. After a load balancer's 502 or 503, logins
    /// are sent again too, and the gateway's own calls need no budget. `hedging` handles members that accept a read but
    /// are of no use.
    ///
    /// If no endpoint is available, the call waits for a quarter of its time limit, and at most for the configured
    /// `hold`. Clients that get an error at once also retry at once.
    pub(super) async fn forward(&self, mut call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let pool = &*self.0;
        let method = call.method;
        if request_guard::may_be_harmful(&call, pool.message_bytes_max) {
            call = Box::pin(request_guard::make_harmless(self, call)).await?;
        }
        if method.rpc == Rpc::MemberRemove {
            pool.prepare_removal(&call.message, &CallerIdentity::of(call.request.headers())).boxed().await;
        }
        if pool.leader_transfer.may_be_running() {
            pool.leader_transfer.finished().boxed().await;
        }
        let is_write = write_silence::waits_for_log(&call);
        let (head, body) = call.request.into_parts();
        let mut upload = Upload::new(method, body, pool.message_bytes_max);
        if method.shape != Shape::Duplex {
            upload.prime().await?;
        }
        pool.retry_budget.earn();
        // Calls without facts from admission are the gateway's own.
        let (is_own, mut start_index) = (call.admitted.is_none(), pool.next_start_index());
        let is_own_call = || is_own || head.extensions.get::<OwnCall>().is_some();
        let read = if self.may_hedge(method, is_own_call) { upload.take_whole() } else { None };
        upload.rewind();
        let (mut tried, mut unsuitable) = (TriedEndpoints::default(), TriedEndpoints::default());
        let (mut waiting_since, mut connecting_since) = (None, None);
        let (mut failure, mut bad_gateways) = (None, 0);
        loop {
            let unusable =
                if read.is_some() { tried } else { pool.with_unusable(method.scope, start_index, tried).await };
            let connecting_for = connecting_since.map(|since: Instant| since.elapsed()).unwrap_or_default();
            let slot = match pool.pick_connection(method, is_own, connecting_for, start_index, unusable) {
                Ok(slot) => slot,
                Err(reason) => {
                    let wait_max = match reason {
                        // Such a call may also have to wait after it was sent, so a longer wait is acceptable.
                        NoConnection::Stream(StreamUnavailable::Connecting) => STREAM_WAIT_MAX,
                        _ => pool.hold,
                    };
                    let since = *waiting_since.get_or_insert_with(Instant::now);
                    let until = wait_deadline(since, wait_max, call.deadline);
                    if reason == NoConnection::Stream(StreamUnavailable::Connecting) {
                        connecting_since.get_or_insert_with(Instant::now);
                        start_index += usize::from(since.elapsed() > CONNECT_LATE);
                    }
                    if Instant::now() >= until {
                        return Err(failure.unwrap_or_else(|| self.never_sent(method, reason)));
                    }
                    let waits = reason == NoConnection::Endpoint && tried == unsuitable;
                    pool.changed(until, if waits { pool.hold } else { ROUND_PAUSE }).await;
                    tried = unsuitable;
                    continue;
                }
            };
            let (end, endpoint) = if let Some(message) = &read {
                let read = HedgedRead { method, head: &head, message, deadline: call.deadline, start_index };
                let sent = match pool.endpoints.load().len() {
                    1 => pool.send_repeated(read, slot),
                    _ => pool.send_hedged(read, slot, tried),
                };
                match sent.await {
                    Ok(response) => return Ok(response),
                    Err(broken) => broken,
                }
            } else {
                let ConnectionSlot { connection, permit } = slot;
                if method.rpc.reads_local_state() && !pool.catch_up(&connection, call.deadline).boxed().await {
                    let mut lagging = tried;
                    lagging.add(&connection.endpoint);
                    if method.scope == Scope::Cluster
                        && pool.has_good_member(method.scope, start_index, lagging).boxed().await
                    {
                        tried = lagging;
                        unsuitable.add(&connection.endpoint);
                        continue;
                    }
                }
                let _pending = is_write.then(|| pool.write_silence.begin_write());
                if is_write && stall_check::record_write(&connection.endpoint) {
                    stall_check::begin(&connection.endpoint, &pool.endpoints.load());
                }
                match exchange(&connection, permit, method, &head, call.deadline, upload).await {
                    Ok(response) => {
                        if is_write {
                            pool.write_silence.end();
                            connection.endpoint.liveness.write_silence.end();
                        }
                        connection.served();
                        return Ok(response);
                    }
                    Err((end, rest)) => {
                        upload = rest;
                        (end, Arc::clone(&connection.endpoint))
                    }
                }
            };
            match end {
                ExchangeError::Unsent | ExchangeError::Refused if !upload.rewind() => {
                    return Err(CallFailure::Broken("the upstream refused a stream that is too long to retry".into()));
                }
                // `exchange` has retired the connection, so the next attempt uses another one.
                ExchangeError::Unsent => pool.metrics.retried("unsent"),
                ExchangeError::Refused => {
                    tried.add(&endpoint);
                    pool.metrics.retried("refused");
                }
                ExchangeError::Overloaded(refusal) => {
                    tried.add(&endpoint);
                    let has_other = pool.retry_budget.can_spend()
                        && pool.has_good_member(method.scope, start_index, tried).boxed().await;
                    if !has_other || !upload.rewind() || !pool.retry_budget.spend() {
                        return Ok(refusal);
                    }
                    // Only one member is avoided. If all are overloaded, the last one would otherwise get every call.
                    if pool.endpoints.load().iter().all(|any| any.present_rank() == any.rank()) {
                        endpoint.liveness.avoid(OVERLOADED_FOR);
                    }
                    pool.metrics.retried("overloaded");
                }
                ExchangeError::Unsupported(refusal) => {
                    tried.add(&endpoint);
                    unsuitable.add(&endpoint);
                    if unsuitable.has_all(&pool.endpoints.load()) || !upload.rewind() {
                        return Ok(refusal);
                    }
                    pool.metrics.retried("refused");
                }
                ExchangeError::UnknownToken(refusal) => {
                    tried.add(&endpoint);
                    let has_other = pool.has_good_member(method.scope, start_index, tried).boxed().await;
                    if !has_other || !upload.rewind() {
                        return Ok(refusal);
                    }
                    pool.metrics.retried("refused");
                }
                ExchangeError::Lost(error) => {
                    tried.add(&endpoint);
                    if method.effect == Effect::Mutation || !upload.rewind() || !pool.retry_budget.spend() {
                        return Err(CallFailure::Broken(error));
                    }
                    failure = Some(CallFailure::Broken(error));
                    pool.metrics.retried("lost");
                }
                ExchangeError::BadGateway(status) => {
                    tried.add(&endpoint);
                    // The budget allows one retry in ten calls, and a load balancer may send one in three to a dead
                    // member. The gateway's own calls are few, and many clients depend on each.
                    bad_gateways += 1;
                    let is_affordable =
                        || bad_gateways < BAD_GATEWAYS_MAX && (is_own_call() || pool.retry_budget.spend());
                    if !method.is_repeatable() || !upload.rewind() || !is_affordable() {
                        return Err(CallFailure::Refused(status));
                    }
                    failure = Some(CallFailure::Refused(status));
                    pool.metrics.retried("lost");
                }
                ExchangeError::Ended(failure) => return Err(failure),
            }
        }
    }

    /// Returns whether the call may be sent to more than one member. Behind a load balancer, that holds only for the
    /// gateway's own calls. A call that needs `catch_up` leaves a slow member there.
    fn may_hedge(&self, method: &Method, is_own: impl FnOnce() -> bool) -> bool {
        let is_harmless =
            method.effect == Effect::Read && method.shape == Shape::Unary && method.scope == Scope::Cluster;
        is_harmless
            && !method.rpc.reads_local_state()
            && match &self.0.endpoints.load()[..] {
                [only] => only.hidden_members.are_several() && is_own(),
                endpoints => endpoints.len() > 1,
            }
    }

    /// Returns the error for a call that was never sent.
    fn never_sent(&self, method: &Method, reason: NoConnection) -> CallFailure {
        if let NoConnection::Stream(_) = reason {
            // Clients reopen a stream after UNAVAILABLE, but give up their watches after RESOURCE_EXHAUSTED.
            let code = if method.shape == Shape::Unary { Code::ResourceExhausted } else { Code::Unavailable };
            return CallFailure::Refused(Status::new(code, NO_STREAM));
        }
        // Clients retry after `Unreachable`. If no retry can help, they get the cause instead.
        let is_permanent = |endpoint: &Arc<Endpoint>| {
            !endpoint.is_connected()
                && endpoint.connect_error().is_some_and(|connect_error| connect_error.is_permanent())
        };
        match self.fault().filter(|_| self.0.endpoints.load().iter().all(is_permanent)) {
            Some(fault) => {
                CallFailure::Refused(Status::unavailable(format!("forebay: no endpoint can be used: {fault}")))
            }
            None => CallFailure::Unreachable,
        }
    }
}

/// Returns when a call without an endpoint is given up.
fn wait_deadline(since: Instant, hold: Duration, deadline: Option<Instant>) -> Instant {
    let quarter = deadline.map_or(hold, |deadline| deadline.saturating_duration_since(since) / 4);
    since + hold.min(quarter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_call_is_held_for_a_quarter_of_its_time_and_two_seconds_at_most() {
        let now = Instant::now();
        let most = Duration::from_secs(2);
        assert_eq!(wait_deadline(now, most, None), now + most);
        assert_eq!(wait_deadline(now, most, Some(now + Duration::from_secs(60))), now + most);
        assert_eq!(wait_deadline(now, most, Some(now + Duration::from_secs(2))), now + Duration::from_millis(500));
        assert_eq!(wait_deadline(now, most, Some(now)), now);
    }
}
