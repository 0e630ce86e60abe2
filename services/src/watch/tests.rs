//! Tests Watch calls over a mirror, with a source that each test controls.

use std::{
    assert_matches,
    collections::VecDeque,
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::Buf as _;
use forebay_keyspace::{
    mirror::{Mirror, MirrorLoader, Ranges, WindowLimits},
    watch::Events,
};
use forebay_proto::{
    etcdserverpb::{WatchCancelRequest, WatchProgressRequest, WatchResponse},
    mvccpb::{Event, KeyValue},
};
use http_body_util::{BodyExt as _, StreamBody};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};

use super::*;

/// A source that responds when the test tells it to.
#[derive(Default)]
struct ScriptedSource {
    term: AtomicU64,
    lacks_memory: Mutex<bool>,
    admissions: Mutex<VecDeque<oneshot::Receiver<CreateDecision>>>,
    fresh: Mutex<VecDeque<oneshot::Receiver<bool>>>,
    feeds: Mutex<VecDeque<mpsc::UnboundedReceiver<FeedItem>>>,
    opened: Mutex<Vec<WatchCreateRequest>>,
    /// The memory from which the items of feeds take their permits.
    memory: Mutex<RequestMemory>,
}

/// The size of the memory permit of an item.
const DELIVERED: usize = 300 << 10;

impl WatchSource for ScriptedSource {
    fn header(&self) -> HeaderBase {
        HeaderBase { cluster_id: 1, member_id: 2, raft_term: self.term.load(Ordering::Relaxed) }
    }

    fn admit(&self, _: &WatchCreateRequest) -> Option<BoxFuture<'static, CreateDecision>> {
        let admission = self.admissions.lock().pop_front()?;
        Some(admission.map(|admission| admission.expect("the test answers")).boxed())
    }

    fn lacks_memory(&self) -> bool {
        *self.lacks_memory.lock()
    }

    fn wait_until_current(&self) -> Option<BoxFuture<'static, bool>> {
        let fresh = self.fresh.lock().pop_front()?;
        Some(fresh.map(|fresh| fresh.expect("the test answers")).boxed())
    }

    fn catch_up(&self, catch_up: FeedRequest) -> BoxStream<'static, (FeedItem, MemoryPermit)> {
        self.opened.lock().push(catch_up.request);
        let feed = self.feeds.lock().pop_front().expect("the test feeds");
        let memory = self.memory.lock().clone();
        UnboundedReceiverStream::new(feed).map(move |fed| (fed, memory.try_hold(DELIVERED).unwrap())).boxed()
    }
}

impl ScriptedSource {
    fn admission(&self) -> oneshot::Sender<CreateDecision> {
        let (answer, admission) = oneshot::channel();
        self.admissions.lock().push_back(admission);
        answer
    }

    fn feed(&self) -> mpsc::UnboundedSender<FeedItem> {
        let (feed, fed) = mpsc::unbounded_channel();
        self.feeds.lock().push_back(fed);
        feed
    }
}

/// A mirror at revision 9 whose window begins at that revision.
fn mirror() -> Mirror {
    let mut load = MirrorLoader::new(Ranges::all(), 9);
    load.add(put("a", 2, 2, 9).kv.as_ref().unwrap()).unwrap();
    Mirror::new(load, WindowLimits { bytes: 1 << 20, revisions: 100 }, 0).unwrap()
}

/// A client with an open stream to a new mirror.
fn open_stream() -> (Mirror, Arc<ScriptedSource>, Client) {
    let (mirror, source) = (mirror(), Arc::new(ScriptedSource::default()));
    let client = Client::with(&mirror, &source, RequestMemory::default());
    (mirror, source, client)
}

fn put(key: &'static str, create_revision: i64, version: i64, mod_revision: i64) -> Event {
    let kv = KeyValue { key: key.into(), create_revision, version, mod_revision, ..Default::default() };
    Event { kv: Some(kv), ..Default::default() }
}

struct Client {
    /// `None` after the client has half-closed the stream.
    requests: Option<mpsc::Sender<Result<Frame<Bytes>, BoxError>>>,
    body: Body,
    received: BytesMut,
}

impl Client {
    /// Opens a stream with an extension in its request.
    fn with<T: Clone + Send + Sync + 'static>(mirror: &Mirror, source: &Arc<ScriptedSource>, extension: T) -> Client {
        let progress_interval = Duration::from_secs(600);
        let watches = WatchService { hub: mirror.hub().clone(), max_message: 1 << 20, progress_interval };
        let (requests, sent) = mpsc::channel(100);
        let mut request = Request::new(Body::new(StreamBody::new(ReceiverStream::new(sent))));
        request.extensions_mut().insert(extension);
        let response = watches.serve(request, source.clone(), futures::future::pending().boxed());
        Client { requests: Some(requests), body: response.into_body(), received: BytesMut::new() }
    }

    async fn ask(&self, union: RequestUnion) {
        let frame = Frame::data(grpc::encode(&WatchRequest { request_union: Some(union) }));
        self.requests.as_ref().unwrap().send(Ok(frame)).await.unwrap();
    }

    async fn create(&self, key: &'static str, start_revision: i64) {
        let create = WatchCreateRequest { key: key.into(), start_revision, ..Default::default() };
        self.ask(RequestUnion::CreateRequest(create)).await;
    }

    /// The next message as text, the status if the stream ends, or "nothing" if there is no message within a second.
    async fn next(&mut self) -> String {
        loop {
            if self.received.len() > grpc::PREFIX {
                self.received.advance(1);
                let len = self.received.get_u32() as usize;
                return show(&WatchResponse::decode(self.received.split_to(len)).unwrap());
            }
            // The clock is paused, so it jumps ahead when all tasks wait.
            match tokio::time::timeout(Duration::from_secs(1), self.body.frame()).await {
                Err(_) => return "nothing".into(),
                Ok(None) => return "end".into(),
                Ok(Some(frame)) => match frame.unwrap().into_data() {
                    Ok(data) => self.received.extend_from_slice(&data),
                    Err(frame) => {
                        let trailers = frame.into_trailers().unwrap();
                        return format!("status {}", trailers["grpc-status"].to_str().unwrap());
                    }
                },
            }
        }
    }
}

/// A response as text: `id@revision/term`, its flags, and its events as `key@mod_revision`.
fn show(response: &WatchResponse) -> String {
    let header = response.header.as_ref().unwrap();
    let mut line = format!("{}@{}/{}", response.watch_id, header.revision, header.raft_term);
    for (set, word) in [(response.created, " created"), (response.canceled, " canceled")] {
        line.push_str(if set { word } else { "" });
    }
    if response.compact_revision > 0 {
        line.push_str(&format!(" compacted={}", response.compact_revision));
    }
    if !response.cancel_reason.is_empty() {
        line.push_str(&format!(" ({})", response.cancel_reason));
    }
    for event in &response.events {
        let kv = event.kv.as_ref().unwrap();
        line.push_str(&format!(" {}@{}", kv.key.escape_ascii(), kv.mod_revision));
    }
    line
}

#[tokio::test(start_paused = true)]
async fn b03_every_message_has_the_current_term() {
    let (mut mirror, source, mut client) = open_stream();
    client.create("a", 0).await;
    assert_eq!(client.next().await, "0@9/0 created");
    source.term.store(7, Ordering::Relaxed);
    mirror.apply(&[put("a", 2, 3, 10)]).unwrap();
    assert_eq!(client.next().await, "0@10/7 a@10");
}

#[tokio::test(start_paused = true)]
async fn b14_creates_are_answered_in_order_when_they_are_admitted_and_events_do_not_wait() {
    let (mut mirror, source, mut client) = open_stream();
    client.create("a", 0).await;
    assert_eq!(client.next().await, "0@9/0 created");
    let (first, second) = (source.admission(), source.admission());
    client.create("a", 0).await;
    client.create("b", 0).await;
    client.ask(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 0 })).await;
    second.send(CreateDecision::Refuse("no".into())).unwrap();
    assert_eq!(client.next().await, "nothing", "the second waits for the first");
    mirror.apply(&[put("a", 2, 3, 10)]).unwrap();
    assert_eq!(client.next().await, "0@10/0 a@10");
    first.send(CreateDecision::Serve).unwrap();
    assert_eq!(client.next().await, "1@10/0 created", "at the revision of its admission, which it need not be told of");
    assert_eq!(client.next().await, "-1@10/0 created canceled (no)");
    assert_eq!(client.next().await, "0@10/0 canceled");
    mirror.apply(&[put("a", 2, 4, 11)]).unwrap();
    assert_eq!(client.next().await, "1@11/0 a@11");
}

#[tokio::test(start_paused = true)]
async fn cancels_of_existing_watchers_overtake_a_create_that_waits_for_memory() {
    let (_mirror, source, mut client) = open_stream();
    client.create("a", 0).await;
    assert_eq!(client.next().await, "0@9/0 created");
    *source.lacks_memory.lock() = true;
    let admission = source.admission();
    client.create("b", 0).await;
    for watch_id in [0, 1] {
        client.ask(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })).await;
    }
    assert_eq!([client.next().await, client.next().await], ["0@9/0 canceled", "nothing"]);
    admission.send(CreateDecision::Serve).unwrap();
    assert_eq!([client.next().await, client.next().await], ["1@9/0 created", "1@9/0 canceled"]);
}

#[tokio::test(start_paused = true)]
async fn b12_progress_is_sent_when_the_mirror_is_as_fresh_as_the_request() {
    let (mut mirror, source, mut client) = open_stream();
    client.create("a", 0).await;
    client.next().await;
    let (fresh, is_fresh) = oneshot::channel();
    source.fresh.lock().push_back(is_fresh);
    client.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    assert_eq!(client.next().await, "nothing");
    mirror.advance(20).unwrap();
    fresh.send(true).unwrap();
    assert_eq!(client.next().await, "-1@20/0");
}

#[tokio::test(start_paused = true)]
async fn b24_a_client_that_half_closes_still_gets_events() {
    let (mut mirror, _source, mut client) = open_stream();
    client.create("a", 0).await;
    client.requests = None;
    assert_eq!(client.next().await, "0@9/0 created");
    assert_eq!(client.next().await, "nothing");
    mirror.apply(&[put("a", 2, 3, 10)]).unwrap();
    assert_eq!(client.next().await, "0@10/0 a@10");
}

#[tokio::test(start_paused = true)]
async fn b24_a_request_before_the_half_close_is_answered_after_it() {
    let (_mirror, source, mut client) = open_stream();
    let admission = source.admission();
    client.create("a", 0).await;
    client.requests = None;
    assert_eq!(client.next().await, "nothing");
    admission.send(CreateDecision::Serve).unwrap();
    assert_eq!(client.next().await, "0@9/0 created");
}

#[tokio::test(start_paused = true)]
async fn b21_a_start_before_the_window_is_fed_until_the_mirror_goes_on() {
    let (mut mirror, source, mut client) = open_stream();
    let feed = source.feed();
    client.create("a", 3).await;
    assert_eq!(client.next().await, "0@9/0 created");
    assert_eq!(client.next().await, "nothing");
    let opened = source.opened.lock().pop().unwrap();
    assert_eq!((&opened.key[..], opened.start_revision), (&b"a"[..], 3));
    feed.send(FeedItem::Progress(5)).unwrap();
    feed.send(FeedItem::Events(Events::new(&[put("a", 2, 2, 9)]).unwrap())).unwrap();
    assert_eq!(client.next().await, "0@9/0 a@9");
    assert_eq!(client.next().await, "nothing");
    assert!(feed.is_closed(), "the upstream's watch ends when it is not needed any more");
    mirror.apply(&[put("a", 2, 3, 10)]).unwrap();
    assert_eq!(client.next().await, "0@10/0 a@10");
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_watcher_drops_its_idle_feed() {
    let (_mirror, source, mut client) = open_stream();
    let feed = source.feed();
    client.create("a", 3).await;
    assert_eq!(client.next().await, "0@9/0 created");
    assert_eq!(client.next().await, "nothing");
    assert!(!feed.is_closed());
    client.ask(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 0 })).await;
    assert_eq!(client.next().await, "0@9/0 canceled");
    assert_eq!(client.next().await, "nothing");
    assert!(feed.is_closed());
}

#[tokio::test(start_paused = true)]
async fn b22_a_feed_that_gives_up_ends_the_call_so_that_the_client_resumes() {
    let (_mirror, source, mut client) = open_stream();
    drop(source.feed());
    client.create("a", 3).await;
    assert_eq!(client.next().await, "0@9/0 created");
    assert_eq!(client.next().await, "status 14");
    assert_eq!(client.next().await, "end");
}

#[tokio::test(start_paused = true)]
async fn mirrored_and_unmirrored_watchers_share_a_stream() {
    let (mut mirror, source, mut client) = open_stream();
    let (feed, admission) = (source.feed(), source.admission());
    admission.send(CreateDecision::Feed).unwrap();
    client.create("elsewhere", 0).await;
    client.create("a", 0).await;
    assert_eq!(client.next().await, "0@9/0 created");
    assert_eq!(client.next().await, "1@9/0 created");
    feed.send(FeedItem::Events(Events::new(&[put("elsewhere", 11, 1, 11)]).unwrap())).unwrap();
    assert_eq!(client.next().await, "nothing", "the mirror is not there yet");
    mirror.apply(&[put("a", 2, 3, 10)]).unwrap();
    assert_eq!(client.next().await, "1@10/0 a@10");
    mirror.advance(11).unwrap();
    assert_eq!(client.next().await, "0@11/0 elsewhere@11");
}

/// An event with a value of this length.
fn long(key: &'static str, mod_revision: i64, len: usize) -> Event {
    let mut event = put(key, 2, 3, mod_revision);
    event.kv.as_mut().unwrap().value = vec![b'v'; len].into();
    event
}

#[tokio::test(start_paused = true)]
async fn a_long_message_takes_its_memory_until_its_last_byte_is_gone() {
    const LEN: usize = 100 << 10;
    let (mut mirror, source) = (mirror(), Arc::new(ScriptedSource::default()));
    let memory = RequestMemory::with_budget(1 << 20);
    let mut client = Client::with(&mirror, &source, memory.clone());
    client.create("a", 0).await;
    assert_eq!(client.next().await, "0@9/0 created");
    mirror.apply(&[long("a", 10, LEN)]).unwrap();
    let message = client.body.frame().await.unwrap().unwrap().into_data().unwrap();
    let last = message.slice(message.len() - 1..);
    drop(message);
    assert_eq!(client.next().await, "nothing");
    assert!(memory.taken() >= LEN, "what the connection has is not gone");
    drop(last);
    assert_eq!(memory.taken(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_long_message_uses_only_the_permit_of_its_own_feed() {
    const LEN: usize = 100 << 10;
    let (mut mirror, source) = (mirror(), Arc::new(ScriptedSource::default()));
    let memory = RequestMemory::with_budget(4 << 20);
    *source.memory.lock() = memory.clone();
    let mut client = Client::with(&mirror, &source, memory.clone());
    let (feed, admission) = (source.feed(), source.admission());
    admission.send(CreateDecision::Feed).unwrap();
    client.create("elsewhere", 0).await;
    client.create("a", 0).await;
    assert_eq!(client.next().await, "0@9/0 created");
    assert_eq!(client.next().await, "1@9/0 created");
    feed.send(FeedItem::Events(Events::new(&[long("elsewhere", 11, LEN)]).unwrap())).unwrap();
    assert_eq!(client.next().await, "nothing", "the mirror is not there yet");
    assert_eq!(memory.taken(), DELIVERED);
    mirror.apply(&[long("a", 10, LEN)]).unwrap();
    let of_mirror = client.body.frame().await.unwrap().unwrap().into_data().unwrap();
    assert!(memory.taken() >= DELIVERED + LEN, "what waits in a feed is not for the messages of others");
    drop(of_mirror);
    mirror.advance(11).unwrap();
    let fed = client.body.frame().await.unwrap().unwrap().into_data().unwrap();
    assert_eq!(client.next().await, "nothing");
    assert_eq!((fed.len() > LEN, memory.taken()), (true, DELIVERED), "nothing is counted twice");
    drop(fed);
    assert_eq!(memory.taken(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_revision_that_is_written_in_fragments_has_its_memory_until_the_last() {
    let (mut mirror, source) = (mirror(), Arc::new(ScriptedSource::default()));
    let memory = RequestMemory::with_budget(4 << 20);
    *source.memory.lock() = memory.clone();
    let mut client = Client::with(&mirror, &source, memory.clone());
    let (feed, admission) = (source.feed(), source.admission());
    admission.send(CreateDecision::Feed).unwrap();
    let create = WatchCreateRequest { key: "a".into(), range_end: "z".into(), fragment: true, ..Default::default() };
    client.ask(RequestUnion::CreateRequest(create)).await;
    assert_eq!(client.next().await, "0@9/0 created");
    let revision = ["b", "c", "d"].map(|key| long(key, 11, 600 << 10));
    feed.send(FeedItem::Events(Events::new(&revision).unwrap())).unwrap();
    mirror.advance(11).unwrap();
    for key in ["b", "c", "d"] {
        assert_eq!(client.next().await, format!("0@11/0 {key}@11"));
        assert_eq!(memory.taken(), DELIVERED, "after {key}");
    }
    assert_eq!(client.next().await, "nothing");
    assert_eq!(memory.taken(), 0);
}

#[tokio::test(start_paused = true)]
async fn b40_a_mirror_restart_ends_the_watchers_and_the_call() {
    let (mut mirror, _source, mut client) = open_stream();
    client.create("a", 0).await;
    assert_eq!(client.next().await, "0@9/0 created");
    mirror.restart(MirrorLoader::new(Ranges::all(), 4)).unwrap();
    assert_eq!(client.next().await, "0@0/0 canceled compacted=4");
    assert_eq!(client.next().await, "status 14");
}

#[tokio::test(start_paused = true)]
async fn the_history_limiter_delays_past_events_but_not_new_ones() {
    let (mut mirror, source) = (mirror(), Arc::new(ScriptedSource::default()));
    mirror.apply(&[put("a", 2, 3, 10)]).unwrap();
    let told = Arc::new(Mutex::new(Vec::new()));
    let pace = HistoryLimiter({
        let told = Arc::clone(&told);
        Arc::new(move |bytes| {
            let mut told = told.lock();
            told.push(bytes);
            // The first call finds the limit used up.
            Some(if told.len() == 1 { Duration::from_secs(5) } else { Duration::ZERO })
        })
    });
    let mut client = Client::with(&mirror, &source, pace);
    client.create("b", 0).await;
    assert_eq!(client.next().await, "0@10/0 created");
    client.create("a", 10).await;
    assert_eq!(client.next().await, "1@10/0 created");
    mirror.apply(&[put("b", 11, 1, 11)]).unwrap();
    assert_eq!(client.next().await, "0@11/0 b@11");
    assert_eq!(client.next().await, "nothing");
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(client.next().await, "1@11/0 a@10");
    assert_matches!(told.lock()[..], [0, 0, read] if read > 0, "{told:?}");
}

#[tokio::test(start_paused = true)]
async fn a_message_that_is_written_in_steps_keeps_its_memory() {
    let (mut mirror, source) = (mirror(), Arc::new(ScriptedSource::default()));
    let memory = RequestMemory::with_budget(8 << 20);
    let mut client = Client::with(&mirror, &source, memory.clone());
    let create = WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    client.ask(RequestUnion::CreateRequest(create)).await;
    assert_eq!(client.next().await, "0@9/0 created");
    let events: Vec<_> = (0..40_000).map(|number| put(format!("k{number}").leak(), 10, 1, 10)).collect();
    mirror.apply(&events).unwrap();
    let message = client.body.frame().await.unwrap().unwrap().into_data().unwrap();
    assert_eq!(WatchResponse::decode(&message[grpc::PREFIX..]).unwrap().events, events);
    assert!(memory.taken() >= message.len());
    drop(message);
    assert_eq!(memory.taken(), 0);
}
