//! Opens the gateway's own watch streams at the upstream, and sends requests on them.

use std::time::Duration;

use bytes::Bytes;
use forebay_edge::{Body, BoxError, grpc};
use forebay_keyspace::mirror::Ranges;
use forebay_proto::{
    KeyRange,
    etcdserverpb::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
    },
    methods::WATCH,
};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message as _;
use tokio::{sync::mpsc, time};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::{
    own_calls::{caller::UpstreamCaller, identity::CallerIdentity},
    response::{ResponsePart, ResponseReader},
};

/// How long opening a stream may take.
pub(super) const OPEN_MAX: Duration = Duration::from_secs(3);

/// The longest response that is taken in one piece. Only for longer ones does the gateway ask for fragments: to make a
/// fragment, etcd needs time that grows with the square of its number of events. One large delete would keep it busy
/// for minutes.
pub(super) const UNFRAGMENTED_MAX: usize = 64 << 20;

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

/// Finds the revision of the upstream's last compaction, which must be above `below`.
///
/// A watch that starts at a compacted revision is cancelled with the revision of the compaction. This one watches a
/// single key, so the upstream has no history to read.
pub(super) async fn compacted_revision(
    caller: &UpstreamCaller,
    identity: &CallerIdentity,
    key: Bytes,
    below: i64,
) -> Option<i64> {
    let result = async {
        let (_requests, mut replies) = open(caller, identity, vec![watcher(&KeyRange::Key(key), below)]).await.ok()?;
        while let Ok(ResponsePart::Message(message)) = replies.next().await {
            let response = WatchResponse::decode(message).ok()?;
            if response.canceled {
                return Some(response.compact_revision).filter(|revision| *revision > 0);
            }
        }
        None
    };
    time::timeout(OPEN_MAX, result).await.ok()?
}

/// Returns true if a watch of these ranges from `revision` begins with an event of that revision, or is compacted.
pub(super) async fn begins_at(
    caller: &UpstreamCaller,
    identity: &CallerIdentity,
    ranges: &Ranges,
    revision: i64,
) -> bool {
    let result = async {
        let watchers = ranges.iter().map(|range| watcher(&range, revision)).collect();
        let (_requests, mut replies) = open(caller, identity, watchers).await.ok()?;
        replies.limit_messages(UNFRAGMENTED_MAX);
        while let Ok(ResponsePart::Message(message)) = replies.next().await {
            let response = WatchResponse::decode(message).ok()?;
            if let Some(event) = response.events.first() {
                return Some(event.kv.as_ref()?.mod_revision == revision);
            }
            if response.canceled {
                return Some(response.compact_revision > 0);
            }
        }
        None
    };
    time::timeout(OPEN_MAX, result).await == Ok(Some(true))
}

/// Returns the request for a watcher of this range.
pub(super) fn watcher(range: &KeyRange, start_revision: i64) -> WatchCreateRequest {
    let (key, range_end) = range.key_and_range_end();
    WatchCreateRequest { key, range_end, start_revision, ..Default::default() }
}

fn framed(request: RequestUnion) -> Frame<Bytes> {
    Frame::data(grpc::encode(&WatchRequest { request_union: Some(request) }))
}
