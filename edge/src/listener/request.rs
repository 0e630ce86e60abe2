//! Passes one request to the service, and accounts for the memory of its response.

use std::{
    future::Future,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use forebay_proto::json::Route;
use futures::{FutureExt as _, future, future::Either};
use http_body::{Frame, SizeHint};

use super::{
    connection_limiter::{ConnectionPermit, RequestGuard},
    host,
    memory::{RequestMemory, backlog::ResponseBacklog},
    upload_turns::UploadTurns,
};
use crate::{
    Api, Body, BoxError, Request, Response,
    grpc::PREFIX,
    http::plain_response::{refused, refused_request},
    tls::TlsPeer,
};

/// Facts about the connection for request handlers, as an extension of the request.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The address of the client.
    pub address: SocketAddr,
}

/// The client of one connection.
pub(super) struct ConnectionContext<'s> {
    pub(super) service: &'s Api,
    pub(super) address: SocketAddr,
    pub(super) tls: Option<TlsPeer>,
    pub(super) permit: ConnectionPermit,
    pub(super) turns: Arc<UploadTurns>,
}

impl ConnectionContext<'_> {
    pub(super) fn respond<B: Into<Body>>(
        &self,
        request: http::Request<B>,
    ) -> impl Future<Output = http::Response<ResponseBody>> + use<'_, B> {
        let mut request: Request = request.map(Into::into);
        let memory = RequestMemory::new(self.permit.clone());
        let extensions = request.extensions_mut();
        extensions.insert(Peer { address: self.address });
        extensions.insert(memory.clone());
        if let Some(tls) = &self.tls {
            extensions.insert(tls.clone());
        }
        let open = self.permit.open();
        let is_grpc = is_grpc(&request);
        let only_reads = only_reads(is_grpc, request.method(), request.uri().path());
        let request = request.map(|body| {
            if is_grpc { body.counting_partial_messages(&memory, &self.turns) } else { body.with_wide_window() }
        });
        let fault = if is_grpc { None } else { host::fault(&request) };
        let response_future = match fault {
            None if memory.exceeds_backlog() => Either::Right(future::ready(too_many_requests(&memory, is_grpc))),
            None => Either::Left(self.service.call(request)),
            Some(fault) => {
                let status = http::StatusCode::BAD_REQUEST;
                Either::Right(future::ready(refused_request(status, fault)))
            }
        };
        response_future.map(move |response| {
            let uncounted = response.body().uncounted();
            let response = match memory.try_reserve(uncounted, true) {
                Ok(memory_permit) if memory_permit.is_counted() => response.map(|body| body.holding(memory_permit)),
                Ok(_) if only_reads && uncounted > 0 && memory.exceeds_backlog() => too_many_requests(&memory, is_grpc),
                Ok(_) => response,
                Err(_) if only_reads => too_many_requests(&memory, is_grpc),
                // The request may already have changed data, so it must not be refused now. Such a response is not long
                // either.
                Err(_) => response,
            };
            let backlog = ResponseBacklog::new(memory, response.body().uncounted());
            response.map(|body| ResponseBody {
                body,
                rest: Bytes::new(),
                announced: (!is_grpc).then_some(0),
                backlog,
                _open: open,
            })
        })
    }
}

/// Returns true if a request is a gRPC call. Other requests belong to the HTTP side of the port, which checks hosts and
/// origins. gRPC needs HTTP/2, which a web page cannot speak without TLS.
pub fn is_grpc(request: &Request) -> bool {
    request.version() == http::Version::HTTP_2 && content_type_is_grpc(request.headers())
}

pub(super) fn content_type_is_grpc(headers: &http::HeaderMap) -> bool {
    let content_type = crate::grpc::field(headers, &http::header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// The methods that change no data and may have a long response.
const READS: [&str; 9] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/etcdserverpb.Auth/UserGet",
    "/etcdserverpb.Auth/UserList",
    "/etcdserverpb.Auth/RoleGet",
    "/etcdserverpb.Auth/RoleList",
    "/etcdserverpb.Cluster/MemberList",
    "/v3electionpb.Election/Leader",
];

/// Returns true if a request certainly changes no data. Such a request may still be refused after it was carried out.
fn only_reads(is_grpc: bool, method: &http::Method, path: &str) -> bool {
    match is_grpc {
        true => READS.contains(&path),
        false => method == http::Method::GET || Route::find(path).is_some_and(|route| READS.contains(&route.grpc_path)),
    }
}

/// The response that etcd sends when it has too many requests.
fn too_many_requests(memory: &RequestMemory, is_grpc: bool) -> Response {
    let status = memory.refuse().into();
    if is_grpc { crate::grpc::refuse(status) } else { refused(&status) }
}

/// The largest piece that a connection gets at once. It asks for the next piece only if the client reads, so small
/// pieces show if a client still reads a long response.
const PIECE: usize = 64 << 10;
/// The part of a forwarded message that a gateway receives although its client does not read.
const BUFFERED_MAX: usize = 256 << 10;

/// The length of the gRPC message that begins in `data`, with its prefix; 0 if the prefix is incomplete.
fn framed_len(data: &[u8]) -> usize {
    data.first_chunk::<PREFIX>().map_or(0, |[_, len @ ..]| PREFIX + u32::from_be_bytes(*len) as usize)
}

/// The body of a response. It keeps the request open until the response was sent or given up, and reports progress.
pub(super) struct ResponseBody {
    body: Body,
    /// The rest of data that was too long for one piece.
    rest: Bytes,
    /// The bytes of the first gRPC message that the body has not yielded yet; `None` before its first piece.
    announced: Option<usize>,
    backlog: ResponseBacklog,
    _open: RequestGuard,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        // The connection asks for a piece only after it has sent the one before.
        self.backlog.end_piece();
        if self.rest.is_empty() {
            let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
            match frame.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => {
                    let announced = self.announced.unwrap_or_else(|| framed_len(&data));
                    (self.announced, self.rest) = (Some(announced.saturating_sub(data.len())), data);
                }
                Some(Ok(Err(other))) => return Poll::Ready(Some(Ok(other))),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
        let len = self.rest.len().min(PIECE);
        let unsent = self.rest.len() + self.announced.unwrap_or(0).min(BUFFERED_MAX);
        self.backlog.begin_piece(len, unsent);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(len)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = SizeHint::new();
        match self.body.size_hint().exact() {
            Some(exact) => hint.set_exact(self.rest.len() as u64 + exact),
            // From this, HTTP/1.1 knows which pieces belong into one chunk.
            None => hint.set_lower(self.rest.len() as u64),
        }
        hint
    }
}
