//! The two bidirectional streams: watches and lease keep-alives.
//!
//! A task collects the messages of a stream, because etcd answers the call only with its first message. A case waits
//! until the expected messages have arrived, with a time limit. Then it records the stream by watch ID, because etcd
//! guarantees an order only within a watcher.

use std::{collections::BTreeMap, time::Duration};

use forebay_proto::etcdserverpb::{
    self as pb, lease_client::LeaseClient, watch_client::WatchClient, watch_request::RequestUnion,
};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Response, Status, Streaming};

use crate::{
    outcome::{Names, outcome},
    session::Session,
};

/// Time limit for an expected message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(15);

/// Time limit for progress. It is shorter, because some cases show that none is reported.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(6);

/// A stream is quiet if no message arrives for this time.
const QUIET: Duration = Duration::from_millis(250);

/// A Watch stream and all messages that it has received.
#[derive(Debug)]
pub struct WatchStream {
    requests: Option<mpsc::UnboundedSender<pb::WatchRequest>>,
    responses: mpsc::UnboundedReceiver<Result<pb::WatchResponse, Status>>,
    /// All messages so far, in order.
    pub seen: Vec<pb::WatchResponse>,
    /// The end of the stream, if it has ended.
    pub end: Option<Result<(), Status>>,
    /// Expected messages that did not arrive.
    pub missed: Vec<String>,
}

/// Selects if message boundaries are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchComparison {
    /// Compares the messages of a watcher. This is for synced watchers, where each revision has its own message.
    Messages,
    /// Compares the events of a watcher in their order. This is for watchers that catch up, where message boundaries
    /// depend on timing.
    Events,
}

impl WatchStream {
    pub(crate) fn open(session: &Session) -> WatchStream {
        let (requests, outgoing) = mpsc::unbounded_channel();
        let (incoming, responses) = mpsc::unbounded_channel();
        let request = session.prepare(UnboundedReceiverStream::new(outgoing));
        let mut client = WatchClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
        tokio::spawn(async move { forward_responses(client.watch(request).await, incoming).await });
        WatchStream { requests: Some(requests), responses, seen: Vec::new(), end: None, missed: Vec::new() }
    }

    /// Sends a request.
    pub fn send(&self, request: Option<RequestUnion>) {
        if let Some(requests) = &self.requests {
            // This fails if the stream has ended. The record shows that.
            let _ = requests.send(pb::WatchRequest { request_union: request });
        }
    }

    /// Creates a watcher, and waits for the response.
    pub async fn create(&mut self, request: pb::WatchCreateRequest) -> Option<pb::WatchResponse> {
        let before = self.created();
        self.send(Some(RequestUnion::CreateRequest(request)));
        self.until("the created message", |stream| stream.created() > before).await;
        self.seen.iter().rev().find(|response| response.created).cloned()
    }

    /// Cancels a watcher, and waits for the response.
    pub async fn cancel(&mut self, watch_id: i64) {
        let canceled = |stream: &WatchStream| stream.seen.iter().filter(|response| response.canceled).count();
        let before = canceled(self);
        self.send_cancel(watch_id);
        self.until("the canceled message", |stream| canceled(stream) > before).await;
    }

    /// Cancels a watcher without waiting.
    pub fn send_cancel(&self, watch_id: i64) {
        self.send(Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })));
    }

    /// Requests progress without waiting.
    pub fn send_progress(&self) {
        self.send(Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})));
    }

    /// Requests progress until it is reported for a revision. Then all events up to that revision have arrived. Only
    /// the last progress message is kept, because the number of requests depends on timing.
    pub async fn barrier(&mut self, revision: i64) {
        let reached = |stream: &WatchStream| {
            stream.seen.iter().any(|response| is_progress(response) && revision_of(response) >= revision)
        };
        let before = self.seen.iter().filter(|response| is_progress(response)).count();
        let deadline = tokio::time::Instant::now() + PROGRESS_TIMEOUT;
        while !reached(self) && tokio::time::Instant::now() < deadline && self.end.is_none() {
            self.send_progress();
            self.wait(Duration::from_millis(60), reached).await;
        }
        if !reached(self) {
            self.missed.push(format!("progress to revision {revision}"));
        }
        // Drop the remaining responses. Two progress requests may have one response or two, depending on timing.
        self.wait(QUIET, |_| false).await;
        let mut progress = 0;
        self.seen.retain(|response| {
            progress += usize::from(is_progress(response));
            !is_progress(response) || progress <= before
        });
    }

    /// Reads until `done` returns true. After the time limit, `what` is recorded as missing.
    pub async fn until(&mut self, what: &str, done: impl Fn(&WatchStream) -> bool) {
        if !self.wait(MESSAGE_TIMEOUT, done).await {
            self.missed.push(what.to_owned());
        }
    }

    /// Reads until a watcher has received this many events.
    pub async fn until_events(&mut self, watch_id: i64, count: usize) {
        let what = format!("{count} events of watch {watch_id}");
        self.until(&what, |stream| stream.events(watch_id).count() >= count).await;
    }

    /// Reads until the stream is quiet.
    pub async fn settle(&mut self) {
        self.settle_for(QUIET).await;
    }

    /// Reads until no message has arrived for this time.
    pub async fn settle_for(&mut self, quiet: Duration) {
        loop {
            let before = self.seen.len();
            if !self.wait(quiet, |stream| stream.seen.len() > before).await || self.end.is_some() {
                return;
            }
        }
    }

    /// Closes this side of the stream. The server's side stays open.
    pub fn half_close(&mut self) {
        self.requests = None;
    }

    /// Returns the events of one watcher so far.
    pub fn events(&self, watch_id: i64) -> impl Iterator<Item = &forebay_proto::mvccpb::Event> {
        self.seen.iter().filter(move |response| response.watch_id == watch_id).flat_map(|response| &response.events)
    }

    fn created(&self) -> usize {
        self.seen.iter().filter(|response| response.created).count()
    }

    async fn wait(&mut self, limit: Duration, done: impl Fn(&WatchStream) -> bool) -> bool {
        let deadline = tokio::time::Instant::now() + limit;
        while !done(self) {
            if self.end.is_some() {
                return false;
            }
            match tokio::time::timeout_at(deadline, self.responses.recv()).await {
                Ok(Some(Ok(response))) => self.seen.push(response),
                Ok(Some(Err(status))) => self.end = Some(Err(status)),
                Ok(None) => self.end = Some(Ok(())),
                Err(_) => return false,
            }
        }
        true
    }

    /// Converts the stream to a tree: the messages of each watcher, the end of the stream, and missing messages.
    /// `comparison` is called with each watch ID.
    pub fn tree_by(&self, names: &Names, comparison: impl Fn(i64) -> WatchComparison) -> Value {
        let mut watches: BTreeMap<String, Vec<Value>> = BTreeMap::new();
        for response in &self.seen {
            let messages = watches.entry(format!("watch {}", response.watch_id)).or_default();
            if comparison(response.watch_id) == WatchComparison::Messages || response.events.is_empty() {
                messages.push(names.tree(response));
            } else {
                messages.extend(response.events.iter().map(|event| names.tree(event)));
            }
        }
        let end = match &self.end {
            None => json!("open"),
            Some(Ok(())) => json!("closed"),
            Some(Err(status)) => outcome(names, Err::<&(), _>(status)),
        };
        json!({ "watches": watches, "end": end, "waited in vain for": self.missed })
    }
}

fn is_progress(response: &pb::WatchResponse) -> bool {
    response.watch_id == -1 && !response.created && !response.canceled && response.events.is_empty()
}

fn revision_of(response: &pb::WatchResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

/// A LeaseKeepAlive stream.
#[derive(Debug)]
pub struct KeepAliveStream {
    requests: mpsc::UnboundedSender<pb::LeaseKeepAliveRequest>,
    responses: mpsc::UnboundedReceiver<Result<pb::LeaseKeepAliveResponse, Status>>,
}

impl KeepAliveStream {
    pub(crate) fn open(session: &Session) -> KeepAliveStream {
        let (requests, outgoing) = mpsc::unbounded_channel();
        let (incoming, responses) = mpsc::unbounded_channel();
        let request = session.prepare(UnboundedReceiverStream::new(outgoing));
        let mut client = LeaseClient::new(session.channel.clone());
        tokio::spawn(async move { forward_responses(client.lease_keep_alive(request).await, incoming).await });
        KeepAliveStream { requests, responses }
    }

    /// Renews a lease, and records the response.
    pub async fn renew(&mut self, session: &mut Session, id: i64) -> Option<pb::LeaseKeepAliveResponse> {
        let request = pb::LeaseKeepAliveRequest { id };
        // This fails if the stream has ended. The response shows that.
        let _ = self.requests.send(request);
        let answer = match tokio::time::timeout(MESSAGE_TIMEOUT, self.responses.recv()).await {
            Ok(Some(answer)) => answer,
            Ok(None) => Err(Status::unknown("conformance: the stream has ended")),
            Err(_) => Err(Status::unknown("conformance: no answer in time")),
        };
        session.record("keep_alive", &request, &answer);
        answer.ok()
    }
}

impl Session {
    /// Records all messages of a stream.
    pub fn record_watch(&mut self, what: &str, stream: &WatchStream) {
        let tree = stream.tree_by(&self.names, |_| WatchComparison::Messages);
        self.note(format!("watch: {what}"), tree);
    }
}

/// Sends the messages of a call to `incoming`, up to and including the first error.
async fn forward_responses<M>(
    call: Result<Response<Streaming<M>>, Status>,
    incoming: mpsc::UnboundedSender<Result<M, Status>>,
) {
    let mut stream = match call {
        Ok(response) => response.into_inner(),
        Err(status) => return drop(incoming.send(Err(status))),
    };
    while let Some(message) = stream.message().await.transpose() {
        let failed = message.is_err();
        if incoming.send(message).is_err() || failed {
            return;
        }
    }
}
