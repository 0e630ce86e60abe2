//! The gateway's own calls to its upstream.

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use forebay_edge::{Body, Request, grpc};
use forebay_proto::{
    Error,
    etcdserverpb::TxnRequest,
    methods::{Effect, METHODS, Method, Rpc, Scope},
};
use futures::FutureExt as _;
use http::{HeaderMap, HeaderName, HeaderValue, header::CONTENT_TYPE};
use prost::Message;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::identity::CallerIdentity;
use crate::{
    clock::upstream_timeout,
    request::call::{Call, CallFailure, Handler, OwnStream, WideWindow},
    response::{self, ResponseReader},
    upstream::{Upstream, UpstreamMember},
};

/// Largest message that is read. A page of a list and a fragment of a watch response have a few megabytes. A single
/// value can be as large as the upstream's own limit, which an operator may have raised.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// Metadata key of the quorum reads of a mirror. A gateway with namespaces refuses them, because the mirror would show
/// one view of the keys to all its clients.
pub(crate) const MIRROR: HeaderName = HeaderName::from_static("forebay-mirror");
/// Error text of that refusal.
pub(crate) const HAS_NAMESPACES: &str = "forebay: a gateway with namespaces cannot be mirrored";

/// A txn that only reads, so it may be sent again. The table's row is for txns of clients, which may write.
static READ_ONLY_TXN: Method = Method { effect: Effect::Read, ..METHODS[Rpc::Txn as usize] };

/// Sends the gateway's own calls to the upstream, each with the identity that is passed in.
#[derive(Clone)]
pub(crate) struct UpstreamCaller {
    upstream: Upstream,
    /// The member that gets all calls. Without one, the upstream chooses.
    member: Option<UpstreamMember>,
    requires_leader: bool,
    /// A metadata key that every call carries.
    mark: Option<HeaderName>,
    has_wide_window: bool,
}

impl UpstreamCaller {
    pub(crate) fn new(upstream: Upstream) -> UpstreamCaller {
        UpstreamCaller { upstream, member: None, requires_leader: false, mark: None, has_wide_window: false }
    }

    /// Returns a caller that requires a leader, or not. A member without one refuses the calls of such a caller at
    /// once, and ends its streams.
    pub(crate) fn with_leader_required(&self, requires_leader: bool) -> UpstreamCaller {
        UpstreamCaller { requires_leader, ..self.clone() }
    }

    /// Returns a caller whose streams begin with a [`WideWindow`], or not. Those of lists always do.
    pub(crate) fn with_wide_window(&self, has_wide_window: bool) -> UpstreamCaller {
        UpstreamCaller { has_wide_window, ..self.clone() }
    }

    /// Returns a caller whose calls carry the metadata [`MIRROR`].
    pub(crate) fn for_mirror(&self) -> UpstreamCaller {
        self.with_mark(Some(MIRROR))
    }

    /// Returns a caller whose calls carry this metadata key.
    pub(super) fn with_mark(&self, mark: Option<HeaderName>) -> UpstreamCaller {
        UpstreamCaller { mark, ..self.clone() }
    }

    /// Returns a caller for each member, whose calls go only to that member.
    pub(crate) fn for_each_member(&self) -> Vec<UpstreamCaller> {
        let members = self.upstream.members().into_iter();
        members.map(|member| UpstreamCaller { member: Some(member), ..self.clone() }).collect()
    }

    /// Returns true if the calls go to one member, and that member is healthy.
    pub(crate) fn has_healthy_member(&self) -> bool {
        self.member.as_ref().is_some_and(UpstreamMember::is_healthy)
    }

    pub(crate) fn upstream(&self) -> &Upstream {
        &self.upstream
    }

    /// Sends one request and waits for one response, at most for `timeout`.
    pub(crate) async fn unary<M: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
        identity: &CallerIdentity,
        timeout: Duration,
    ) -> Result<M, Status> {
        decode(self.unary_bytes(path, grpc::encode(request), identity, timeout).await?)
    }

    /// Like [`UpstreamCaller::unary`], for a framed request. It is not generic, so it is compiled only once.
    pub(super) async fn unary_bytes(
        &self,
        path: &'static str,
        request: Bytes,
        identity: &CallerIdentity,
        timeout: Duration,
    ) -> Result<Bytes, Status> {
        // Forebay's own methods have no row in the method table. `Method::find` then returns a row with another path,
        // so the real path is passed along.
        self.call_unary(Method::find(path), path, request, identity, timeout).await
    }

    /// Sends a txn that changes nothing. It may therefore be sent to several members.
    pub(crate) async fn read_txn<M: Message + Default>(
        &self,
        request: &TxnRequest,
        identity: &CallerIdentity,
        timeout: Duration,
    ) -> Result<M, Status> {
        decode(self.call_unary(&READ_ONLY_TXN, READ_ONLY_TXN.path, grpc::encode(request), identity, timeout).await?)
    }

    async fn call_unary(
        &self,
        method: &'static Method,
        path: &'static str,
        framed: Bytes,
        identity: &CallerIdentity,
        timeout: Duration,
    ) -> Result<Bytes, Status> {
        let deadline = Instant::now() + timeout;
        let call = pin!(async {
            let request = request(path, Body::full(framed), identity);
            let response = self.send(method, request, Some(deadline)).await?.into_unary().await?;
            response.map(|(message, _)| message).map_err(|trailers| failure_of(&trailers))
        });
        let answered = upstream_timeout(timeout, call).await.unwrap_or(Err(CallFailure::DeadlineExceeded));
        answered.map_err(|failure| unavailable(failure.or_timeout(deadline)))
    }

    /// Opens a stream with this request body, and returns a reader for the responses.
    pub(crate) async fn stream(
        &self,
        path: &'static str,
        body: Body,
        identity: &CallerIdentity,
    ) -> Result<ResponseReader, Status> {
        let mut request = request(path, body, identity);
        let method = Method::find(path);
        // Only these streams need the mark. All others end by themselves.
        if method.effect == Effect::Stream {
            request.extensions_mut().insert(OwnStream(Scope::Cluster));
        }
        if self.has_wide_window || matches!(method.rpc, Rpc::Range | Rpc::RangeStream) {
            request.extensions_mut().insert(WideWindow);
        }
        self.send(method, request, None).await.map_err(unavailable)
    }

    async fn send(
        &self,
        method: &'static Method,
        mut request: Request,
        deadline: Option<Instant>,
    ) -> Result<ResponseReader, CallFailure> {
        if self.requires_leader {
            request.headers_mut().insert(grpc::HAS_LEADER, HeaderValue::from_static("true"));
        }
        if let Some(mark) = &self.mark {
            request.headers_mut().insert(mark, HeaderValue::from_static("true"));
        }
        let call = Call::new(method, deadline, None, request);
        let response = match &self.member {
            Some(member) => member.handle(call).boxed().await?,
            None => self.upstream.handle(call).await?,
        };
        Ok(ResponseReader::with_limit(*response, MESSAGE_BYTES_MAX))
    }
}

/// Decodes the message of a response.
pub(super) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::internal(format!("the upstream's answer cannot be read: {error}")))
}

fn request(path: &'static str, body: Body, identity: &CallerIdentity) -> Request {
    let mut request = http::Request::post(path).body(body).expect("a method's path is a URI");
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    request.headers_mut().insert("user-agent", HeaderValue::from_static(USER_AGENT));
    identity.sign(request.headers_mut());
    request
}

/// User agent of the gateway's own calls, as it appears in the upstream's logs.
const USER_AGENT: &str = concat!("forebay-gateway/", env!("CARGO_PKG_VERSION"));

/// Reads the status of a call that ended without a message. The deadline is the gateway's, and no concern of a client.
fn failure_of(trailers: &HeaderMap) -> CallFailure {
    match response::status(trailers) {
        status if status.code() == Code::DeadlineExceeded => CallFailure::DeadlineExceeded,
        status => CallFailure::Refused(status),
    }
}

fn unavailable(failure: CallFailure) -> Status {
    match failure {
        CallFailure::Refused(status) => status,
        CallFailure::DeadlineExceeded => Error::Timeout.into(),
        failure => {
            tracing::debug!(%failure, "a call of the mirror failed");
            Error::TimeoutDueToConnectionLost.into()
        }
    }
}
