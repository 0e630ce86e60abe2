//! Forwards one call: selects the endpoint, sends the call again if that is safe, and limits how long it waits.

use std::{sync::Arc, time::Duration};

use forebay_edge::{Response, grpc};
use futures::FutureExt as _;
use http::{
    HeaderMap, HeaderName, HeaderValue, Uri,
    header::{CONNECTION, CONTENT_LENGTH, HOST, TE, TRANSFER_ENCODING, UPGRADE},
    request,
};
use tokio::time::Instant;

use super::{
    Address, EndpointRank, Pool,
    connection::ConnectionSlot,
    crash_guard::{self, CrashCheck},
    endpoint::StreamUnavailable,
    exchange::{ExchangeError, exchange},
    liveness::HedgedRead,
    pool::{NotSent, TriedEndpoints},
    upload::Upload,
};
use crate::{
    own_calls::identity::CallerIdentity,
    request::{
        call::{Call, CallFailure, OwnStream},
        response_reader,
    },
};
use forebay_proto::methods::{Effect, Rpc, Shape};

/// How long a call that may last waits for another connection.
const STREAM_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long other members are preferred to one that has too much to apply, as it has after a restart.
const OVERLOADED_FOR: Duration = Duration::from_secs(1);
/// Pause after all endpoints were tried.
const ROUND_PAUSE: Duration = Duration::from_millis(50);

impl Pool {
    /// Forwards a call.
    ///
    /// The call is sent to another endpoint if it certainly did not begin: its stream was never opened, or the upstream
    /// reported that it did not process the call. If the call may have begun, it is sent again only if it changes
    /// nothing, no response has begun, and the retry budget allows it. `liveness` handles members that accept a call
    /// but are of no use.
    ///
    /// If no endpoint is available, the call waits for a quarter of its time limit, and at most for the configured
    /// `hold`. Clients that get an error at once also retry at once.
    pub(super) async fn forward(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let pool = &*self.0;
        let method = call.method;
        let call = match crash_guard::needs_check(&call, pool.message_bytes_max) {
            true => match crash_guard::check_call(call, pool.message_bytes_max).boxed().await? {
                CrashCheck::Harmless(call) => call,
                CrashCheck::Refused(permission_check, status) => {
                    let answered = response_reader::unary(Box::pin(self.forward(permission_check)).await?).await?;
                    let status = answered.map_or_else(|trailers| response_reader::status(&trailers), |_| status);
                    return Err(CallFailure::Refused(status));
                }
            },
            false => call,
        };
        if method.rpc == Rpc::MemberRemove {
            pool.prepare_removal(&call.message, &CallerIdentity::of(call.request.headers())).boxed().await;
        }
        if pool.leader_transfer.may_be_running() {
            pool.leader_transfer.finished().boxed().await;
        }
        let (head, body) = call.request.into_parts();
        let mut upload = Upload::new(method, body, pool.message_bytes_max);
        if method.shape != Shape::Duplex {
            upload.prime().await?;
        }
        pool.budget.earn();
        // Calls without facts from admission are the gateway's own.
        let (is_own, start_index) = (call.admitted.is_none(), pool.next_start_index());
        let read = if pool.may_hedge(method) { upload.take_whole() } else { None };
        upload.rewind();
        let mut tried = TriedEndpoints::default();
        let mut waiting_since = None;
        let mut failure = None;
        loop {
            let unusable =
                if read.is_some() { tried } else { pool.with_unusable(method.scope, start_index, tried).await };
            let slot = match pool.pick_connection(method, is_own, start_index, unusable) {
                Ok(slot) => slot,
                Err(reason) => {
                    let wait_max = match reason {
                        // Such a call may also have to wait after it was sent, so a longer wait is acceptable.
                        NotSent::Stream(StreamUnavailable::Connecting) => STREAM_WAIT_MAX,
                        _ => pool.hold,
                    };
                    let until = wait_deadline(*waiting_since.get_or_insert_with(Instant::now), wait_max, call.deadline);
                    if Instant::now() >= until {
                        return Err(failure.unwrap_or_else(|| pool.never_sent(method, reason)));
                    }
                    let waits = reason == NotSent::Endpoint && tried == TriedEndpoints::default();
                    pool.changed(until, if waits { pool.hold } else { ROUND_PAUSE }).await;
                    tried = TriedEndpoints::default();
                    continue;
                }
            };
            let (end, endpoint) = if let Some(message) = &read {
                let read = HedgedRead { method, head: &head, message, deadline: call.deadline, start_index };
                match pool.read(read, slot, tried).await {
                    Ok(response) => return Ok(response),
                    Err(broken) => broken,
                }
            } else {
                let ConnectionSlot { connection, permit } = slot;
                let outbound = outbound(&head, &connection.endpoint.address, call.deadline);
                match exchange(&connection, permit, method, outbound, upload).await {
                    Ok(response) => {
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
                    let endpoints = pool.endpoints.load();
                    let other = pool.candidate(&endpoints, method.scope, start_index, tried);
                    let has_other = other.is_some_and(|other| other.present_rank() == EndpointRank::Good);
                    if !has_other || !upload.rewind() || !pool.budget.spend() {
                        return Ok(refusal);
                    }
                    // Only one member is avoided. If all are overloaded, the last one would otherwise get every call.
                    if endpoints.iter().all(|any| any.present_rank() == any.rank()) {
                        endpoint.liveness.avoid(OVERLOADED_FOR);
                    }
                    pool.metrics.retried("overloaded");
                }
                ExchangeError::Lost(error) => {
                    tried.add(&endpoint);
                    if method.effect == Effect::Mutation || !upload.rewind() || !pool.budget.spend() {
                        return Err(CallFailure::Broken(error));
                    }
                    failure = Some(CallFailure::Broken(error));
                    pool.metrics.retried("lost");
                }
                ExchangeError::Ended(failure) => return Err(failure),
            }
        }
    }
}

/// Returns when a call without an endpoint is given up.
fn wait_deadline(since: Instant, hold: Duration, deadline: Option<Instant>) -> Instant {
    let quarter = deadline.map_or(hold, |deadline| deadline.saturating_duration_since(since) / 4);
    since + hold.min(quarter)
}

/// Builds the request head for the upstream, with the client's metadata, the endpoint's address and the remaining time.
pub(super) fn outbound(head: &request::Parts, address: &Address, deadline: Option<Instant>) -> http::Request<()> {
    let mut outbound = http::Request::new(());
    *outbound.method_mut() = http::Method::POST;
    *outbound.version_mut() = http::Version::HTTP_2;
    let mut uri = http::uri::Parts::default();
    uri.scheme = Some(address.scheme.clone());
    uri.authority = Some(address.authority.clone());
    uri.path_and_query = head.uri.path_and_query().cloned();
    *outbound.uri_mut() = Uri::from_parts(uri).expect("a routed path and an address make a URI");
    if let Some(own) = head.extensions.get::<OwnStream>() {
        outbound.extensions_mut().insert(*own);
    }
    let headers = outbound.headers_mut();
    *headers = head.headers.clone();
    // HTTP/2 has no header fields about the connection.
    if head.version != http::Version::HTTP_2 {
        strip_connection(headers);
    }
    for name in [HOST, CONTENT_LENGTH] {
        // Few calls have these fields, and looking for one costs less than removing it.
        if grpc::field(headers, &name).is_some() {
            headers.remove(name);
        }
    }
    headers.insert(TE, HeaderValue::from_static("trailers"));
    if let Some(deadline) = deadline {
        let left = deadline.saturating_duration_since(Instant::now());
        headers.insert(grpc::TIMEOUT, timeout(left));
    }
    outbound
}

/// Removes header fields that concern the client's connection and not the call.
fn strip_connection(headers: &mut HeaderMap) {
    while let Some(named) = headers.remove(CONNECTION) {
        for name in named.to_str().unwrap_or_default().split(',') {
            if let Ok(name) = HeaderName::try_from(name.trim()) {
                headers.remove(name);
            }
        }
    }
    for name in [UPGRADE, TRANSFER_ENCODING] {
        headers.remove(name);
    }
    for name in ["keep-alive", "proxy-connection", "http2-settings"] {
        headers.remove(name);
    }
}

/// Formats a `grpc-timeout`: at most eight digits, in the finest unit in which the value fits.
fn timeout(left: Duration) -> HeaderValue {
    const DIGITS_MAX: u128 = 99_999_999;
    let (amount, unit) = [(left.as_nanos(), 'n'), (left.as_micros(), 'u'), (left.as_millis(), 'm')]
        .into_iter()
        .find(|(amount, _)| *amount <= DIGITS_MAX)
        .unwrap_or((u128::from(left.as_secs()).min(DIGITS_MAX), 'S'));
    HeaderValue::try_from(format!("{amount}{unit}")).expect("digits and a unit are a valid header value")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_fit_eight_digits() {
        let text = |left| timeout(left).to_str().unwrap().to_owned();
        assert_eq!(text(Duration::ZERO), "0n");
        assert_eq!(text(Duration::from_millis(99)), "99000000n");
        assert_eq!(text(Duration::from_millis(4_999)), "4999000u");
        assert_eq!(text(Duration::from_secs(3600)), "3600000m");
        assert_eq!(text(Duration::from_secs(1_000_000)), "1000000S");
        assert_eq!(text(Duration::from_secs(u64::MAX)), "99999999S");
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_is_held_for_a_quarter_of_its_time_and_two_seconds_at_most() {
        let now = Instant::now();
        let most = Duration::from_secs(2);
        assert_eq!(wait_deadline(now, most, None), now + most);
        assert_eq!(wait_deadline(now, most, Some(now + Duration::from_secs(60))), now + most);
        assert_eq!(wait_deadline(now, most, Some(now + Duration::from_secs(2))), now + Duration::from_millis(500));
        assert_eq!(wait_deadline(now, most, Some(now)), now);
    }

    #[test]
    fn metadata_passes_and_connection_fields_do_not() {
        let request = http::Request::post("/etcdserverpb.KV/Range")
            .header("connection", "x-hop, keep-alive")
            .header("x-hop", "1")
            .header("host", "gateway:2379")
            .header("te", "gzip")
            .header("user-agent", "grpc-go/1.79")
            .header("token", "abc")
            .header("trace-bin", "AAEC")
            .header("dup", "1")
            .header("dup", "2")
            .body(())
            .unwrap();
        let address: Address = "etcd:2379".parse().unwrap();
        let outbound = outbound(&request.into_parts().0, &address, None);
        assert_eq!(outbound.uri(), "http://etcd:2379/etcdserverpb.KV/Range");
        let headers = outbound.headers();
        for gone in ["connection", "x-hop", "host"] {
            assert!(!headers.contains_key(gone), "{gone}");
        }
        assert_eq!(headers["te"], "trailers");
        assert_eq!(headers["user-agent"], "grpc-go/1.79");
        assert_eq!(headers["token"], "abc");
        assert_eq!(headers["trace-bin"], "AAEC");
        assert_eq!(headers.get_all("dup").iter().count(), 2);
    }
}
