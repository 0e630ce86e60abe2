//! Keeps a forwarded watch stream from going back in time.
//!
//! A member creates a watcher at its own revision. If the member lags, the client would get an older header than
//! before, and then events from before its request. Such a watcher is moved to the revision that was known when the
//! client asked: it is reported as created there, and earlier events are left out. A quorum must confirm that revision
//! first, because after a restore of the upstream, new events have lower revisions and must not be lost.
//!
//! The headers of events and progress are never raised, because clients resume after them.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use forebay_edge::{
    Body, BoxError, Meter, Response,
    grpc::{self, PREFIX},
};
use forebay_proto::{
    etcdserverpb::{RangeRequest, WatchResponse},
    methods::{Method, RANGE},
};
use futures::stream;
use http::HeaderMap;
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time;

use super::{
    QUORUM_MAX, RevisionTracker,
    rollback_detector::{RollbackDetector, UpstreamPosition},
};
use crate::{
    request::{
        call::{Call, CallFailure, Handler},
        summary::{WatchRequestSummary, scan_watch},
    },
    response::{
        self,
        header::header,
        message_filter::{MessageFilter, StreamPart},
        watch_scanner::scan_head,
    },
};

/// A create request that has no response yet.
struct PendingCreate {
    /// A key that the client may read if the watcher is created.
    key: Bytes,
    has_start_revision: bool,
    /// The highest revision that any client had seen.
    known: i64,
}

/// In the order of the requests, which is also the order of the responses.
type PendingCreates = Arc<Mutex<VecDeque<PendingCreate>>>;

/// Reads the requests of a stream. Admission passes each of them on in a frame of its own.
struct CreateRecorder(PendingCreates, Arc<RollbackDetector>);

impl Meter for CreateRecorder {
    fn data(&mut self, data: &Bytes) {
        let request = scan_watch(&data[PREFIX.min(data.len())..]);
        if let Some(WatchRequestSummary::Create { keys, start_revision }) = request {
            let key = if keys.start().is_empty() { Bytes::from_static(b"\0") } else { keys.key_and_range_end().0 };
            let known = self.1.revision();
            self.0.lock().push_back(PendingCreate { key, has_start_revision: start_revision != 0, known });
        }
    }

    fn trailers(&mut self, _: &HeaderMap) {}
}

/// Forwards a watch stream.
pub(super) async fn forward<S: Handler>(
    tracker: &RevisionTracker,
    inner: &Arc<S>,
    mut call: Box<Call>,
) -> Result<Box<Response>, CallFailure> {
    let creates = PendingCreates::default();
    let recorder = CreateRecorder(creates.clone(), tracker.rollback_detector.clone());
    *call.request.body_mut() = std::mem::take(call.request.body_mut()).metered(recorder);
    let metadata = call.request.headers().clone();
    let opened = tracker.rollback_detector.position();
    let response = inner.handle(call).await?;
    if grpc::code(response.headers()).is_some() {
        return Ok(response);
    }
    let (head, body) = response.into_parts();
    let (tracker, inner) = (tracker.clone(), inner.clone());
    let watch = ForwardedWatch { tracker, inner, metadata, creates, opened, confirmed: 0, moved: HashMap::new() };
    let frames = stream::try_unfold((watch, MessageFilter::new(body)), async |(mut watch, mut filter)| {
        Ok::<_, BoxError>(watch.next(&mut filter).await?.map(|frame| (frame, (watch, filter))))
    });
    Ok(Response::from_parts(head, Body::new(StreamBody::new(frames))).into())
}

struct ForwardedWatch<S> {
    tracker: RevisionTracker,
    inner: Arc<S>,
    /// The client's metadata, for quorum reads in its name.
    metadata: HeaderMap,
    creates: PendingCreates,
    /// The upstream's position when the stream was opened. After a rollback, the stream's revisions are void.
    opened: UpstreamPosition,
    /// The revision of the last quorum read for this stream.
    confirmed: i64,
    /// The watchers that were moved and have had no later event, with the last revision that they must not get.
    moved: HashMap<i64, i64>,
}

impl<S: Handler> ForwardedWatch<S> {
    async fn next(&mut self, filter: &mut MessageFilter) -> Result<Option<Frame<Bytes>>, BoxError> {
        loop {
            let message = match filter.next(|head| self.passes(head)).await? {
                Some(StreamPart::Taken(message)) => message,
                Some(StreamPart::Passed(frame)) => return Ok(Some(frame)),
                None => return Ok(None),
            };
            let mut response = WatchResponse::decode(message.slice(PREFIX..))?;
            if response.created {
                // Boxed, because few streams ever need the memory for a call.
                Box::pin(self.move_watcher(&mut response)).await?;
            } else if !self.remove_old(&mut response) {
                continue;
            }
            return Ok(Some(Frame::data(grpc::encode(&response))));
        }
    }

    /// Returns true if the message with this head needs no change. Notes its revision before the client sees it.
    fn passes(&self, head: &Bytes) -> bool {
        let Some(header) = header(head) else { return true };
        self.tracker.record_member_header(&header, &self.opened);
        let scanned = scan_head(&head.slice(PREFIX..));
        if !scanned.created {
            return !self.moved.contains_key(&scanned.watch_id);
        }
        let mut creates = self.creates.lock();
        creates.is_empty() || creates.pop_front_if(|create| header.revision >= create.known).is_some()
    }

    /// Moves a new watcher to the revision that was known when the client asked for it.
    async fn move_watcher(&mut self, created: &mut WatchResponse) -> Result<(), CallFailure> {
        let create = self.creates.lock().pop_front().expect("invariant: only a response to a request is taken");
        if !create.has_start_revision && !created.canceled {
            if self.confirmed < create.known {
                let confirmed = time::timeout(QUORUM_MAX, self.quorum_revision(create.key)).await.ok().flatten();
                self.confirmed =
                    confirmed.ok_or_else(|| CallFailure::Broken("a member lags without a quorum".into()))?;
            }
            if self.confirmed < create.known {
                // The upstream was restored, so that revision means nothing.
                self.opened = self.tracker.rollback_detector.position();
                return Ok(());
            }
            self.moved.insert(created.watch_id, create.known);
        }
        created.header.get_or_insert_default().revision = create.known;
        Ok(())
    }

    async fn quorum_revision(&self, key: Bytes) -> Option<i64> {
        let range = grpc::encode(&RangeRequest { key, count_only: true, ..RangeRequest::default() });
        let mut request = http::Request::post(RANGE).body(Body::full(range)).ok()?;
        *request.headers_mut() = self.metadata.clone();
        let before = self.tracker.rollback_detector.position();
        let response = self.inner.handle(Call::new(Method::find(RANGE), None, None, request)).await.ok()?;
        let (message, _) = response::unary(response).await.ok()?.ok()?;
        let header = header(&grpc::framed(&message))?;
        self.tracker.record_header(&header, &before);
        Some(header.revision)
    }

    /// Removes what lies before a moved watcher. Returns false if nothing is left to send.
    fn remove_old(&mut self, response: &mut WatchResponse) -> bool {
        let Some(&last) = self.moved.get(&response.watch_id) else { return true };
        let is_progress = response.events.is_empty() && response.header.is_some_and(|header| header.revision >= last);
        response.events.retain(|event| event.kv.as_ref().is_none_or(|kv| kv.mod_revision > last));
        let is_sent = is_progress || response.canceled || !response.events.is_empty();
        if is_sent {
            self.moved.remove(&response.watch_id);
        }
        is_sent
    }
}

#[cfg(test)]
mod tests {
    use std::{
        assert_matches,
        sync::atomic::{AtomicI64, Ordering},
        time::Duration,
    };

    use forebay_proto::{
        etcdserverpb::{
            LeaseKeepAliveResponse, RangeResponse, RangeStreamResponse, ResponseHeader, WatchCreateRequest,
            WatchRequest, watch_request::RequestUnion,
        },
        methods::WATCH,
        mvccpb::{Event, KeyValue},
        v3electionpb::LeaderResponse,
    };
    use http_body_util::BodyExt as _;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::{super::MonotonicReadLayer, *};
    use crate::response::{ResponsePart, ResponseReader};

    type Frames = mpsc::UnboundedSender<Result<Frame<Bytes>, BoxError>>;

    fn channel() -> (Frames, Body) {
        let (frames, sent) = mpsc::unbounded_channel();
        (frames, Body::new(StreamBody::new(UnboundedReceiverStream::new(sent))))
    }

    fn at(revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader { cluster_id: 7, revision, ..Default::default() })
    }

    /// An upstream with one watch stream, whose responses a test writes.
    #[derive(Default)]
    struct ScriptedUpstream {
        /// The revision of quorum reads; 0 without a quorum.
        quorum: AtomicI64,
        requests: Mutex<Body>,
        responses: Mutex<Body>,
    }

    impl Handler for ScriptedUpstream {
        async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
            if call.method.path == WATCH {
                *self.requests.lock() = call.request.into_body();
                return Ok(grpc::respond(std::mem::take(&mut self.responses.lock())).into());
            }
            assert_eq!(call.request.headers()["token"], "mine");
            match self.quorum.load(Ordering::Relaxed) {
                0 => std::future::pending().await,
                revision => {
                    Ok(grpc::reply_message(&RangeResponse { header: at(revision), ..Default::default() }).into())
                }
            }
        }
    }

    struct Stream {
        tracker: RevisionTracker,
        upstream: Arc<ScriptedUpstream>,
        client: Frames,
        member: Frames,
        responses: ResponseReader,
    }

    impl Stream {
        /// Opens a stream through a gateway that has seen revision 100.
        async fn open(quorum: i64) -> Stream {
            let ((client, requests), (member, responses)) = (channel(), channel());
            let upstream =
                Arc::new(ScriptedUpstream { quorum: quorum.into(), responses: responses.into(), ..Default::default() });
            let tracker = RevisionTracker::without_mirror();
            tracker.rollback_detector.watched(100);
            let request = http::Request::post(WATCH).header("token", "mine").body(requests).unwrap();
            let layer = MonotonicReadLayer { inner: Arc::clone(&upstream), tracker: tracker.clone() };
            let response = layer.handle(Call::new(Method::find(WATCH), None, None, request)).await.unwrap();
            Stream { tracker, upstream, client, member, responses: ResponseReader::new(*response) }
        }

        /// Creates a watcher on a member that is at `revision`. Returns the revision that the client gets.
        async fn create(&mut self, watch_id: i64, start_revision: i64, revision: i64) -> Result<i64, CallFailure> {
            let create = RequestUnion::CreateRequest(WatchCreateRequest { start_revision, ..Default::default() });
            self.client.send(Ok(Frame::data(grpc::encode(&WatchRequest { request_union: Some(create) })))).unwrap();
            let mut requests = std::mem::take(&mut *self.upstream.requests.lock());
            requests.frame().await.unwrap().unwrap();
            *self.upstream.requests.lock() = requests;
            let created = WatchResponse { header: at(revision), watch_id, created: true, ..Default::default() };
            Ok(self.deliver(&created).await?.expect("a response").0)
        }

        /// Lets the member send events, or progress if there are none. Returns what the client gets.
        async fn send(&mut self, watch_id: i64, revision: i64, events: &[i64]) -> Option<(i64, Vec<i64>)> {
            let kv = |&mod_revision| Some(KeyValue { mod_revision, ..Default::default() });
            let events = events.iter().map(|revision| Event { kv: kv(revision), ..Default::default() }).collect();
            self.deliver(&WatchResponse { header: at(revision), watch_id, events, ..Default::default() }).await.unwrap()
        }

        async fn deliver(&mut self, response: &WatchResponse) -> Result<Option<(i64, Vec<i64>)>, CallFailure> {
            self.member.send(Ok(Frame::data(grpc::encode(response)))).unwrap();
            let Ok(part) = time::timeout(Duration::from_secs(60), self.responses.next()).await else { return Ok(None) };
            let ResponsePart::Message(message) = part? else { panic!("the stream has ended") };
            let response = WatchResponse::decode(message).unwrap();
            let events = response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect();
            Ok(Some((response.header.unwrap().revision, events)))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn b45_a_watcher_on_a_lagging_member_gets_nothing_from_before_its_request() {
        let mut stream = Stream::open(120).await;
        assert_eq!(stream.create(1, 0, 90).await.unwrap(), 100);
        assert_eq!(stream.create(2, 91, 90).await.unwrap(), 120, "the quorum read has shown this revision");
        assert_eq!(stream.send(1, 91, &[91]).await, None);
        assert_eq!(stream.send(2, 91, &[91]).await, Some((91, vec![91])), "it asked for the past");
        assert_eq!(stream.send(1, 95, &[]).await, None, "the client would resume before the watcher began");
        assert_eq!(stream.send(1, 121, &[100, 101, 121]).await, Some((121, vec![101, 121])));
        assert_eq!(stream.send(-1, 122, &[]).await, Some((122, vec![])));
        assert_eq!(stream.tracker.rollback_detector.revision(), 122, "no later read may be older");
    }

    #[tokio::test(start_paused = true)]
    async fn b45_only_a_watcher_on_a_lagging_member_needs_a_quorum() {
        let mut stream = Stream::open(0).await;
        assert_eq!(stream.create(1, 0, 100).await.unwrap(), 100);
        stream.tracker.rollback_detector.watched(101);
        assert_eq!(stream.create(2, 50, 100).await.unwrap(), 101, "nothing is left out for this one");
        assert_matches!(stream.create(3, 0, 100).await, Err(CallFailure::Broken(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn b40_a_forwarded_watcher_loses_no_event_of_a_restored_upstream() {
        let mut stream = Stream::open(50).await;
        assert_eq!(stream.create(1, 0, 48).await.unwrap(), 48);
        assert_eq!(stream.send(1, 49, &[49]).await, Some((49, vec![49])));
        assert_eq!(stream.create(2, 0, 49).await.unwrap(), 49);
    }

    #[tokio::test(start_paused = true)]
    async fn b40_a_stream_from_before_a_restore_does_not_bring_its_revisions_back() {
        let mut stream = Stream::open(100).await;
        stream.tracker.rollback_detector.forget();
        assert_eq!(stream.send(1, 101, &[101]).await, Some((101, vec![101])));
        assert_eq!(stream.tracker.rollback_detector.revision(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn b45_a_renewal_by_a_lagging_member_has_the_known_revision() {
        let (tracker, (member, responses)) = (RevisionTracker::without_mirror(), channel());
        let mut responses = ResponseReader::new(tracker.raise_headers(grpc::respond(responses)));
        for (sent, received) in [(100, 100), (90, 100), (200, 200), (100, 200)] {
            let renewal = |revision| LeaseKeepAliveResponse { header: at(revision), id: 7, ttl: 5 };
            member.send(Ok(Frame::data(grpc::encode(&renewal(sent))))).unwrap();
            let ResponsePart::Message(message) = responses.next().await.unwrap() else {
                panic!("the stream has ended")
            };
            assert_eq!(LeaseKeepAliveResponse::decode(message).unwrap(), renewal(received));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn b45_the_revisions_of_range_streams_and_of_observe_are_noted() {
        /// Answers every call with these messages, in frames of seven bytes.
        struct Answering(Vec<Bytes>);
        impl Handler for Answering {
            async fn handle(&self, _: Box<Call>) -> Result<Box<Response>, CallFailure> {
                let (member, responses) = channel();
                for piece in self.0.concat().chunks(7) {
                    member.send(Ok(Frame::data(Bytes::copy_from_slice(piece)))).unwrap();
                }
                Ok(grpc::respond(responses).into())
            }
        }
        let chunk = |header| {
            let kvs = vec![KeyValue { value: vec![0; 500].into(), ..Default::default() }];
            grpc::encode(&RangeStreamResponse {
                range_response: Some(RangeResponse { header, kvs, ..Default::default() }),
            })
        };
        let leader = |revision| grpc::encode(&LeaderResponse { header: at(revision), kv: None });
        for (path, serializable, messages) in [
            ("/etcdserverpb.KV/RangeStream", false, vec![chunk(None), chunk(at(13))]),
            ("/etcdserverpb.KV/RangeStream", true, vec![chunk(None), chunk(at(13))]),
            ("/v3electionpb.Election/Observe", false, vec![leader(5), leader(13)]),
        ] {
            let tracker = RevisionTracker::without_mirror();
            tracker.rollback_detector.watched(10);
            let layer = MonotonicReadLayer::new(Answering(messages.clone()), tracker.clone());
            let mut call = Call::new(Method::find(path), None, None, http::Request::new(Body::empty()));
            call.message = RangeRequest { serializable, ..Default::default() }.encode_to_vec().into();
            let received = layer.handle(call).await.unwrap().into_body().collect().await.unwrap().to_bytes();
            assert_eq!((received.to_vec(), tracker.rollback_detector.revision()), (messages.concat(), 13), "{path}");
        }
    }
}
