//! The types that pass through the stack: a call on the way in, a response or a failure on the way out.

use std::{future::Future, sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_edge::{BoxError, Request, Response, grpc, listener::ListenerLimits};
use forebay_proto::methods::{Method, OTHER, Scope};
use tokio::time::Instant;
use tonic::Status;

use super::admitted::AdmittedRequest;

/// The most metadata of a call. A JSON request can have more than a gRPC request. A member would then close the
/// connection, which other clients share.
const METADATA_BYTES_MAX: usize = ListenerLimits::HEADER_BYTES as usize;

/// A routed request.
pub(crate) struct Call {
    /// The method's row in the table, which says how the gateway may treat the call.
    pub(crate) method: &'static Method,
    /// When the call arrived. For a call that was long or arrived slowly: when it was complete and had its memory.
    pub(crate) arrived_at: Instant,
    /// The caller's deadline.
    pub(crate) deadline: Option<Instant>,
    /// Facts from admission. If the gateway makes this call to answer a client's request, they describe that request.
    pub(crate) admitted: Option<Arc<AdmittedRequest>>,
    /// The request's only message without its prefix. It is empty until the request is admitted, and if the message
    /// cannot be read. It always belongs to this call, while `admitted` may describe the client's request behind it.
    pub(crate) message: Bytes,
    /// The request, undecoded.
    pub(crate) request: Request,
}

impl Call {
    /// Creates a call that arrives now.
    pub(crate) fn new(
        method: &'static Method,
        deadline: Option<Instant>,
        admitted: Option<Arc<AdmittedRequest>>,
        request: Request,
    ) -> Box<Call> {
        let message = request.body().message(usize::MAX).unwrap_or_default();
        Box::new(Call { method, arrived_at: Instant::now(), deadline, admitted, message, request })
    }

    /// Returns true if the call is known to write. Most txns do.
    pub(crate) fn writes(&self) -> bool {
        let summary = self.admitted.as_ref().and_then(|admitted| admitted.summary.as_ref());
        summary.is_some_and(|summary| summary.writes_max() > 0)
    }
}

/// Reads the path and the deadline of a request.
///
/// A valid path is exactly `/service/Method`. All others are refused with grpc-go's error text before any layer sees
/// them. Otherwise, admission and the upstream could read the same path in two ways. Valid paths of unknown services
/// and methods pass.
pub(crate) fn route(request: Request) -> Result<Box<Call>, Status> {
    let path = request.uri().path_and_query().map_or("", |path| path.as_str());
    let method = Method::find(path);
    if *method == OTHER && !is_canonical(path) {
        return Err(grpc::unknown_method(path));
    }
    // HTTP/2 counts 32 more bytes for each field.
    let field_bytes = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + 32);
    if field_bytes.sum::<usize>() > METADATA_BYTES_MAX {
        return Err(Status::invalid_argument("forebay: the request's header fields are longer than 64 KiB"));
    }
    let arrived_at = Instant::now();
    let deadline = grpc::deadline(request.headers(), arrived_at.into_std())?.map(Instant::from_std);
    Ok(Box::new(Call { method, arrived_at, deadline, admitted: None, message: Bytes::new(), request }))
}

/// Returns true if a call's deadline may have passed at the upstream. `grpc-timeout` is rounded down, so it can be a
/// little earlier there.
pub(crate) fn has_passed_upstream(deadline: Instant, now: Instant) -> bool {
    now + Duration::from_millis(1) >= deadline
}

fn is_canonical(path: &str) -> bool {
    let Some((service, method)) = path.strip_prefix('/').and_then(|path| path.split_once('/')) else { return false };
    let is_word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    let is_service = |byte: u8| is_word(byte) || byte == b'.';
    !service.is_empty() && !method.is_empty() && service.bytes().all(is_service) && method.bytes().all(is_word)
}

/// Marks a call that this process makes itself, for example for its health page. No limit applies to it, so that health
/// can always be reported.
#[derive(Clone, Copy, Debug)]
pub struct OwnCall;

/// Request extension that marks a stream which the gateway opened for itself.
///
/// The stream is broken when its connection is retired, because a member that stops waits for its streams to end. A
/// stream that any member can serve is also broken when another member is more useful. The code that opened the stream
/// then opens it again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnStream(pub(crate) Scope);

/// Marks a request for which the gateway expects some megabytes: a page of a list, or a turn of a long catch-up. The
/// response needs no small receive window at first.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WideWindow;

/// One layer of the stack, with everything below it.
///
/// The stack is composed with tower's `ServiceBuilder`, which accepts any types. A layer is not a `tower::Service`,
/// because no layer needs `poll_ready`. This way a future can borrow the stack instead of cloning it. Dropping the
/// future cancels the call.
///
/// A future contains the futures of all layers below it, and is moved when a layer first awaits it. So layers with much
/// state of their own box the futures that they await. Without that, moving futures took one seventh of a call's CPU
/// time.
pub(crate) trait Handler: Send + Sync + 'static {
    /// Answers one call. Call and response are boxed because every layer moves them several times.
    fn handle(&self, call: Box<Call>) -> impl Future<Output = Result<Box<Response>, CallFailure>> + Send;
}

/// A layer that concerns only some calls. `stack.rs` says which, and takes the others past it.
pub(crate) trait SkippableLayer: Handler {
    type Inner: Handler;

    /// Returns the layer below.
    fn inner(&self) -> &Self::Inner;
}

/// Reason why a call has no response, or why its body ended early. `error_mapping` turns it into a status.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallFailure {
    /// The call was refused before anything was forwarded.
    #[error("refused: {}", .0.message())]
    Refused(Status),
    /// No endpoint could take the call. The call was certainly not sent.
    #[error("no endpoint is reachable")]
    Unreachable,
    /// The upstream's stream broke. The call may have been carried out.
    #[error("the upstream's stream broke")]
    Broken(#[source] BoxError),
    /// The gateway gave up a response that the client did not read. The call was carried out.
    #[error("forebay: the response was dropped because the client did not read it")]
    Unread,
    /// The caller's own deadline passed. The call may have been carried out.
    #[error("the deadline passed")]
    DeadlineExceeded,
    /// The gateway is shutting down and did not accept the call. The call was certainly not sent.
    #[error("the gateway is shutting down")]
    Draining,
    /// The gateway is shutting down and ended a stream that was still open.
    #[error("the gateway ended the stream to shut down")]
    Stopped,
}

impl CallFailure {
    /// Converts the error of a body. Any error that is neither a `CallFailure` nor a refusal by the listener means that
    /// the stream broke.
    pub(crate) fn from_body(error: BoxError) -> CallFailure {
        let error = match error.downcast::<CallFailure>() {
            Ok(failure) => return *failure,
            Err(error) => error,
        };
        match error.downcast::<Status>() {
            Ok(refusal) => CallFailure::Refused(*refusal),
            Err(error) => CallFailure::Broken(error),
        }
    }

    /// Turns a stream that broke at the deadline into a timeout.
    ///
    /// The upstream gets the deadline too. etcd 3.7 resets the stream when it passes, and that reset can arrive before
    /// the gateway's own timer fires.
    pub(crate) fn or_timeout(self, deadline: Instant) -> CallFailure {
        match self {
            CallFailure::Broken(_) if has_passed_upstream(deadline, Instant::now()) => CallFailure::DeadlineExceeded,
            failure => failure,
        }
    }

    /// Copies the failure for another caller that waited for the same response.
    pub(crate) fn duplicate(&self) -> CallFailure {
        match self {
            CallFailure::Refused(status) => CallFailure::Refused(status.clone()),
            CallFailure::Unreachable => CallFailure::Unreachable,
            CallFailure::Broken(error) => CallFailure::Broken(error.to_string().into()),
            CallFailure::Unread => CallFailure::Unread,
            CallFailure::DeadlineExceeded => CallFailure::DeadlineExceeded,
            CallFailure::Draining => CallFailure::Draining,
            CallFailure::Stopped => CallFailure::Stopped,
        }
    }
}

impl From<Status> for CallFailure {
    fn from(status: Status) -> CallFailure {
        CallFailure::Refused(status)
    }
}

/// About the most memory that a call with a message of this length takes while it waits. Layers copy its keys.
pub(crate) fn waiting_call_bytes(message_len: usize) -> usize {
    (8 << 10) + 4 * message_len
}

#[cfg(test)]
mod tests {
    use forebay_edge::Body;
    use http::Uri;
    use tonic::Code;

    use super::*;

    fn routed(path: &str) -> Result<Box<Call>, Status> {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = path.parse::<Uri>().expect("a URI");
        route(request)
    }

    #[test]
    fn metadata_that_would_close_a_shared_connection_is_refused() {
        let with_cookie = |len| {
            let request = http::Request::post("/etcdserverpb.KV/Range").header("cookie", "c".repeat(len));
            route(request.body(Body::empty()).unwrap()).map(drop).map_err(|status| status.code())
        };
        assert_eq!([60_000, 70_000].map(with_cookie), [Ok(()), Err(Code::InvalidArgument)]);
    }

    #[test]
    fn one_spelling_of_a_path_is_routed() {
        assert_eq!(routed("/etcdserverpb.KV/Range").unwrap().method.path, "/etcdserverpb.KV/Range");
        assert_eq!(routed("http://host:1/etcdserverpb.KV/Range").unwrap().method.path, "/etcdserverpb.KV/Range");
        assert_eq!(routed("/new.Service/Method_2").unwrap().method.label(), "other");
        for path in [
            "/",
            "/etcdserverpb.KV",
            "/etcdserverpb.KV/",
            "//Range",
            "//etcdserverpb.KV/Range",
            "/etcdserverpb.KV//Range",
            "/etcdserverpb.KV/Range/",
            "/etcdserverpb.KV/Range?x=1",
            "/etcdserverpb.KV/%52ange",
            "/etcdserverpb%2EKV/Range",
            "/etcdserverpb.KV/Ran;ge",
            "*",
        ] {
            let status = routed(path).err().expect(path);
            assert_eq!(status.code(), Code::Unimplemented, "{path}: {status}");
        }
        let case = routed("/etcdserverpb.kv/range").unwrap();
        assert_eq!(case.method.label(), "other", "another case is another service");
    }

    #[test]
    fn invalid_paths_get_the_error_texts_of_grpc_go() {
        let text = |path| routed(path).err().expect(path).message().to_owned();
        assert_eq!(text("/etcdserverpb.KV/Range?x"), "unknown method Range?x for service etcdserverpb.KV");
        assert_eq!(text("/etcdserverpb.KV//Range"), "unknown service etcdserverpb.KV/");
        assert_eq!(text("/nothing"), "malformed method name: \"/nothing\"");
    }
}
