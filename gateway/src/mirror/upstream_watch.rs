//! Opens the gateway's own watch streams at the upstream, and sends requests on them.

use bytes::Bytes;
use forebay_edge::{Body, BoxError, grpc};
use forebay_proto::{
    etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, watch_request::RequestUnion},
    methods::WATCH,
};
use http_body::Frame;
use http_body_util::StreamBody;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::{
    own_calls::{caller::UpstreamCaller, identity::CallerIdentity},
    request::response_reader::ResponseReader,
};

/// Sends requests on an open watch stream.
pub(super) type WatchRequestSender = mpsc::Sender<Result<Frame<Bytes>, BoxError>>;

/// Opens an upstream watch stream, and creates these watchers on it.
pub(super) async fn open(
    caller: &UpstreamCaller,
    identity: &CallerIdentity,
    creates: Vec<WatchCreateRequest>,
) -> Result<(WatchRequestSender, ResponseReader), Status> {
    // Room for every create request, and for a progress request.
    let (requests, sent) = mpsc::channel(creates.len() + 2);
    for create in creates {
        let sent = requests.try_send(Ok(framed(RequestUnion::CreateRequest(create))));
        sent.expect("the channel has room for every watcher");
    }
    let body = Body::new(StreamBody::new(ReceiverStream::new(sent)));
    Ok((requests, caller.stream(WATCH, body, identity).await?))
}

/// Requests a progress notification. Returns false if the channel has no room for the request.
pub(super) fn request_progress(requests: &WatchRequestSender) -> bool {
    requests.try_send(Ok(framed(RequestUnion::ProgressRequest(WatchProgressRequest {})))).is_ok()
}

fn framed(request: RequestUnion) -> Frame<Bytes> {
    Frame::data(grpc::encode(&WatchRequest { request_union: Some(request) }))
}
