//! Keeps a client's keep-alive stream open while the upstream stream behind it changes.
//!
//! If a client loses this stream, its leases may expire, and clients that use `KeepAliveOnce` reopen it without
//! back-off. So when the upstream stream breaks, the client's stream stays open. The gateway opens another upstream
//! stream, sends all unanswered renewals again, and continues.
//!
//! The gateway never renews on its own: it sends only the client's renewals. It ends the client's stream if there is no
//! working upstream stream for a third of the shortest TTL seen. After that, a renewal would come too late anyway.
//!
//! A client that requires a leader must be told when the leader is lost, even if it sends no renewals. So it always has
//! an upstream stream.

use std::{collections::VecDeque, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_edge::{
    Body, Request, Response,
    grpc::{self, Messages},
};
use forebay_proto::{
    Error,
    etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse},
    methods::Method,
};
use futures::{FutureExt as _, future::BoxFuture, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message as _;
use tokio::{
    sync::mpsc,
    time::{self, Instant},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::{
    mirror::MirrorView,
    request::call::{Call, CallFailure, Handler, SkippableLayer},
    response::{self, ResponsePart, ResponseReader},
};

/// Most unanswered renewals. At this limit, the gateway stops reading the client's requests.
const UNANSWERED_MAX: usize = 128;
/// Largest request. A renewal contains only a lease ID, so real ones are much smaller.
const REQUEST_BYTES_MAX: usize = 4096;
/// How long there may be no working upstream stream before a TTL is known.
const OUTAGE_MAX_DEFAULT: Duration = Duration::from_secs(2);
/// How long an upstream stream without renewals must stay open to count as working. Opening a stream takes less time.
const STABLE_AFTER: Duration = Duration::from_secs(5);
/// How long a replacement stream may find no leader. etcd itself ends a stream after three election timeouts without
/// one.
const ELECTION_MAX: Duration = Duration::from_secs(3);
/// Pause between two attempts to open the upstream stream again.
const REOPEN_PAUSE: Duration = Duration::from_millis(100);

/// Layer that keeps the clients' keep-alive streams open.
pub(crate) struct LeaseKeepAliveLayer<S> {
    inner: Arc<S>,
    mirror: Option<MirrorView>,
}

impl<S> LeaseKeepAliveLayer<S> {
    /// Keeps the keep-alive streams of `inner` open. A mirror tells a lost leader from an election.
    pub(crate) fn new(inner: S, mirror: Option<MirrorView>) -> LeaseKeepAliveLayer<S> {
        LeaseKeepAliveLayer { inner: Arc::new(inner), mirror }
    }
}

impl<S: Handler> SkippableLayer for LeaseKeepAliveLayer<S> {
    type Inner = S;

    fn inner(&self) -> &S {
        &self.inner
    }
}

impl<S: Handler> Handler for LeaseKeepAliveLayer<S> {
    /// Must get only LeaseKeepAlive calls. `stack.rs` takes all other calls past this layer.
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let session = KeepAliveSession::new(Arc::clone(&self.inner), self.mirror.clone(), call);
        let frames = stream::try_unfold(session, |mut session| async move {
            let frame = session.next().await?;
            Ok(frame.map(|frame| (frame, session)))
        });
        Ok(grpc::respond(Body::grpc_stream(frames)).into())
    }
}

/// The keep-alive stream of one client.
struct KeepAliveSession<S> {
    inner: Arc<S>,
    mirror: Option<MirrorView>,
    method: &'static Method,
    deadline: Option<Instant>,
    head: http::request::Parts,
    /// The client's requests. `None` after the client has closed its side.
    client: Option<Messages<LeaseKeepAliveRequest>>,
    /// Renewals without a response, in order, including those that wait for an upstream stream. etcd answers each once
    /// and in this order; its grpc-proxy keeps the order only for each lease.
    unanswered: VecDeque<Bytes>,
    upstream: Option<UpstreamStream>,
    /// Shortest TTL seen.
    ttl: Option<Duration>,
    /// Since when there is no working upstream stream. `None` while there is one.
    outage_since: Option<Instant>,
}

/// An upstream stream.
struct UpstreamStream {
    began: Instant,
    /// `None` after the client has closed its side.
    renewals: Option<mpsc::Sender<Bytes>>,
    responses: RenewalResponses,
}

impl UpstreamStream {
    fn is_stable(&self) -> bool {
        self.began.elapsed() >= STABLE_AFTER
    }
}

/// The responses on an upstream stream.
enum RenewalResponses {
    /// etcd sends the response head only with the first response message.
    AwaitingHead(BoxFuture<'static, Result<Box<Response>, CallFailure>>),
    Streaming(ResponseReader),
}

impl RenewalResponses {
    /// Returns the next part of the response. This future may be dropped at any time without losing data.
    async fn next(&mut self) -> Result<ResponsePart, CallFailure> {
        loop {
            match self {
                RenewalResponses::AwaitingHead(response) => {
                    *self = RenewalResponses::Streaming(ResponseReader::new(*response.await?));
                }
                RenewalResponses::Streaming(replies) => return replies.next().await,
            }
        }
    }
}

impl<S: Handler> KeepAliveSession<S> {
    fn new(inner: Arc<S>, mirror: Option<MirrorView>, call: Box<Call>) -> KeepAliveSession<S> {
        let (head, body) = call.request.into_parts();
        let client = Messages::new(&head.headers, body, REQUEST_BYTES_MAX);
        KeepAliveSession {
            inner,
            mirror,
            method: call.method,
            deadline: call.deadline,
            head,
            client: Some(client),
            unanswered: VecDeque::new(),
            upstream: None,
            ttl: None,
            outage_since: None,
        }
    }

    /// Returns the next framed response, or `None` at the end.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            let Some(upstream) = &mut self.upstream else {
                if self.unanswered.is_empty() {
                    let Some(client) = &mut self.client else { return Ok(None) };
                    // A client that does not require a leader needs an upstream stream only when it sends a renewal.
                    if !grpc::requires_leader(&self.head.headers) {
                        match client.next_bytes().await? {
                            Some(renewal) => self.unanswered.push_back(renewal),
                            None => return Ok(None),
                        }
                    }
                }
                if self.outage_since.is_some() {
                    self.pause().await?;
                }
                self.upstream = Some(self.open());
                continue;
            };
            let has_capacity = self.unanswered.len() < UNANSWERED_MAX;
            let reply = tokio::select! {
                biased;
                reply = upstream.responses.next() => reply,
                renewal = next_renewal(&mut self.client), if self.client.is_some() && has_capacity => {
                    match renewal? {
                        Some(renewal) => {
                            if self.unanswered.is_empty() && upstream.is_stable() {
                                self.outage_since = None;
                            }
                            self.unanswered.push_back(renewal.clone());
                            if let Some(renewals) = &upstream.renewals {
                                // The channel has room for all unanswered renewals. If it is closed, the upstream
                                // stream broke, and the next response reports that.
                                let _ = renewals.try_send(renewal);
                            }
                        }
                        None => {
                            self.client = None;
                            upstream.renewals = None;
                        }
                    }
                    continue;
                }
            };
            match reply {
                Ok(ResponsePart::Message(message)) => return Ok(Some(self.on_response(&message))),
                Ok(ResponsePart::End(trailers)) => {
                    let status = response::status(&trailers);
                    if status.code() == Code::Ok {
                        return Ok(None);
                    }
                    self.on_status(status)?;
                }
                Err(CallFailure::Refused(status)) => self.on_status(status)?,
                Err(failure) => self.on_stream_lost(&failure)?,
            }
        }
    }

    /// Waits before the next upstream stream, and reads a renewal meanwhile. A stream that fails at once leaves no time
    /// for that, so the listener would take the client for silent and send the response head.
    async fn pause(&mut self) -> Result<(), Status> {
        let until = Instant::now() + REOPEN_PAUSE;
        if self.unanswered.is_empty()
            && let Ok(renewal) = time::timeout_at(until, next_renewal(&mut self.client)).await
        {
            match renewal? {
                Some(renewal) => self.unanswered.push_back(renewal),
                None => self.client = None,
            }
        }
        time::sleep_until(until).await;
        Ok(())
    }

    /// Removes the answered renewal, notes the TTL, and frames the response for the client.
    fn on_response(&mut self, message: &Bytes) -> Bytes {
        let response = LeaseKeepAliveResponse::decode(message.clone()).unwrap_or_default();
        remove_renewal(&mut self.unanswered, response.id);
        self.outage_since = None;
        if let Ok(seconds @ 1..) = u64::try_from(response.ttl) {
            let ttl = Duration::from_secs(seconds);
            self.ttl = Some(self.ttl.map_or(ttl, |shortest| shortest.min(ttl)));
        }
        grpc::framed(message)
    }

    /// Handles the status with which an upstream stream ended. Returns an error if the client must get this status.
    fn on_status(&mut self, status: Status) -> Result<(), Status> {
        if Error::NoLeader.matches(&status) {
            // A replacement stream may meet an election that the old stream would have survived.
            let is_recent = |since: Instant| since.elapsed() < self.outage_max().min(ELECTION_MAX);
            let may_be_election = self.outage_since.is_some_and(is_recent)
                && !self.mirror.as_ref().is_some_and(MirrorView::is_leader_lost);
            return if may_be_election { self.on_stream_lost(&status) } else { Err(status) };
        }
        // `Timeout` comes from a member that is reachable and waited for a leader in vain.
        let is_stream_lost = matches!(status.code(), Code::Unavailable | Code::Internal | Code::Cancelled)
            && !Error::Timeout.matches(&status);
        if is_stream_lost { self.on_stream_lost(&status) } else { Err(status) }
    }

    /// Handles the loss of the upstream stream. Returns an error if there has been no working one for too long.
    fn on_stream_lost(&mut self, why: &dyn fmt::Display) -> Result<(), Status> {
        tracing::debug!(%why, "lost the upstream keep-alive stream");
        if self.upstream.take().is_some_and(|upstream| self.unanswered.is_empty() && upstream.is_stable()) {
            self.outage_since = None;
        }
        let since = *self.outage_since.get_or_insert_with(Instant::now);
        if since.elapsed() < self.outage_max() { Ok(()) } else { Err(Error::TimeoutDueToConnectionLost.into()) }
    }

    /// Returns how long there may be no working upstream stream.
    fn outage_max(&self) -> Duration {
        self.ttl.map_or(OUTAGE_MAX_DEFAULT, |ttl| ttl / 3)
    }

    /// Opens an upstream stream, and sends all unanswered renewals on it.
    fn open(&self) -> UpstreamStream {
        let (renewals, receiver) = mpsc::channel(UNANSWERED_MAX);
        for renewal in &self.unanswered {
            renewals.try_send(renewal.clone()).expect("the channel has room for all unanswered renewals");
        }
        let frames = futures::StreamExt::map(ReceiverStream::new(receiver), |renewal: Bytes| {
            Ok::<_, std::convert::Infallible>(Frame::data(grpc::framed(&renewal)))
        });
        let request = Request::from_parts(self.head.clone(), Body::new(StreamBody::new(frames)));
        let call = Call::new(self.method, self.deadline, None, request);
        let inner = Arc::clone(&self.inner);
        let response = async move { inner.handle(call).await }.boxed();
        let renewals = self.client.is_some().then_some(renewals);
        UpstreamStream { began: Instant::now(), renewals, responses: RenewalResponses::AwaitingHead(response) }
    }
}

/// Removes the first renewal of a lease. If there is none, it removes the first of all.
fn remove_renewal(renewals: &mut VecDeque<Bytes>, lease: i64) {
    let is_of_lease = |renewal: &Bytes| LeaseKeepAliveRequest::decode(&renewal[..]).is_ok_and(|sent| sent.id == lease);
    renewals.remove(renewals.iter().position(is_of_lease).unwrap_or(0));
}

async fn next_renewal(client: &mut Option<Messages<LeaseKeepAliveRequest>>) -> Result<Option<Bytes>, Status> {
    match client {
        Some(client) => client.next_bytes().await,
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_out_of_order_leaves_the_other_renewals_to_be_sent_again() {
        let renewal = |id| Bytes::from(LeaseKeepAliveRequest { id }.encode_to_vec());
        let mut renewals = VecDeque::from([1, 2, 3, 2].map(renewal));
        remove_renewal(&mut renewals, 2);
        assert_eq!(renewals, [1, 3, 2].map(renewal));
    }
}
