//! Admits watchers one by one. Other messages of a Watch stream pass unchanged.
//!
//! A create request that is over its rate waits in its stream. This is enough back-pressure for clientv3, which sends
//! one create request at a time. If a client sends several, each waits until the previous one has a response. A request
//! over a hard limit gets the response that etcd gives when it refuses a watcher. Neither case ends the stream, because
//! that would end all its other watchers. A create request holds a seat until it has a response, for half a second at
//! most. Later events are never delayed.

mod create;
mod responses;

use std::{collections::HashMap, mem, sync::Arc};

use bytes::Bytes;
use forebay_edge::{
    Body, BoxError, Request as HttpRequest, Response,
    grpc::{self, Messages},
};
use forebay_policies::{Client, Request, Rpc};
use forebay_proto::etcdserverpb::WatchRequest;
use forebay_services::watch::HistoryLimiter;
use futures::{FutureExt as _, stream, task::AtomicWaker};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time,
};
use tonic::Code;

use self::{
    create::{CreateOutcome, OpenWatch},
    responses::UpstreamResponses,
};
use super::{Admission, namespace::rewrite_response_body, settle::AdmittedCall};
use crate::{
    clock::now,
    request::{
        admitted::AdmittedRequest,
        call::{Call, CallFailure, Handler},
        summary::{WatchRequestSummary, refuse_unreadable, scan_watch},
    },
    response::watch_scanner::{self, ScannedMessage},
};

/// Marks a stream whose namespace cannot be told from its token. Like etcd, the gateway refuses the watchers of an
/// invalid token and not the stream, because only then do all clients log in again.
#[derive(Clone, Copy)]
pub(super) struct UnknownToken;

/// Passes an admitted Watch stream on to `inner`.
pub(super) async fn open_stream(
    inner: &Arc<impl Handler>,
    admission: &Admission,
    message_bytes_max: usize,
    mut call: Box<Call>,
    mut admitted_call: Box<AdmittedCall>,
) -> Result<Box<Response>, CallFailure> {
    let has_unknown_token = call.request.extensions().get::<UnknownToken>().is_some();
    let session = WatchSession::new(admission.clone(), admitted_call.request().client.clone(), has_unknown_token);
    call.request = session.requests(mem::take(&mut call.request), message_bytes_max);
    call.request.extensions_mut().insert(history_limiter(admission, admitted_call.request()));
    let inner = Arc::clone(inner);
    let mut opening = match has_unknown_token {
        true => discard(mem::take(&mut call.request)).boxed(),
        false => async move { inner.handle(call).await }.boxed(),
    };
    tokio::select! {
        response = &mut opening => {
            let response = response.inspect_err(|failure| admitted_call.record_failure(failure))?;
            if let Some(code) = grpc::code(response.headers()) {
                admitted_call.failed(&response, code);
                return Ok(response);
            }
            session.began();
            let namespace = admitted_call.take_namespace();
            let open = |body| {
                let body = session.responses(UpstreamResponses::Open(body), admitted_call);
                rewrite_response_body(namespace, Rpc::Watch, body)
            };
            Ok(response.map(open).into())
        }
        // etcd sends the head of its response together with the first response to a create request. If the gateway
        // refuses that request, it must also send the head.
        () = session.refused() => {
            let namespace = admitted_call.take_namespace();
            let body = session.responses(UpstreamResponses::Opening(opening), admitted_call);
            Ok(grpc::respond(rewrite_response_body(namespace, Rpc::Watch, body)).into())
        }
    }
}

/// Takes the upstream's place for a stream that must not reach it. Reads the requests, and never responds.
async fn discard(request: HttpRequest) -> Result<Box<Response>, CallFailure> {
    let mut body = request.into_body();
    while body.frame().await.transpose().map_err(CallFailure::from_body)?.is_some() {}
    std::future::pending().await
}

/// The limiter that charges the client for the history that its watches read.
fn history_limiter(admission: &Admission, admitted: &Arc<AdmittedRequest>) -> HistoryLimiter {
    let (shared, admitted) = (Arc::clone(&admission.0), Arc::clone(admitted));
    HistoryLimiter(Arc::new(move |bytes| {
        let load = bytes as u64;
        shared.metrics.load.inc_by(load);
        // A stream can outlive a policy, so the active one is used.
        let policy = &shared.active_policy.load().policy;
        let request = Request::new(&admitted.client, admitted.rpc);
        let class = policy.classify(&request, &admitted.cost);
        shared.accounts.lock().spend(now(), policy, &class, &request, load)
    }))
}

/// The Watch stream of one client.
struct WatchSession {
    admission: Admission,
    client: Client,
    has_unknown_token: bool,
    opened_at: time::Instant,
    state: Mutex<SessionState>,
    /// The task that reads the responses. It is woken when the gateway has a response of its own.
    reader: AtomicWaker,
    /// Notified when a create request was refused.
    refused: Notify,
    /// Notified when a create request got its response.
    answered: Notify,
}

#[derive(Default)]
struct SessionState {
    /// The create request that has no response yet.
    create: Option<CreateOutcome>,
    /// Dropping the sender releases the seat of that request.
    seat: Option<oneshot::Sender<()>>,
    /// The open watchers, by ID.
    open: HashMap<i64, Box<OpenWatch>>,
    /// The header of the upstream's last response to a create request.
    header: Bytes,
}

impl WatchSession {
    fn new(admission: Admission, client: Client, has_unknown_token: bool) -> Arc<WatchSession> {
        Arc::new(WatchSession {
            admission,
            client,
            has_unknown_token,
            opened_at: time::Instant::now(),
            state: Mutex::default(),
            reader: AtomicWaker::new(),
            refused: Notify::new(),
            answered: Notify::new(),
        })
    }

    /// The requests of the stream, each passed on when it is admitted.
    fn requests(self: &Arc<WatchSession>, request: HttpRequest, message_bytes_max: usize) -> HttpRequest {
        let (head, body) = request.into_parts();
        let messages = Messages::<WatchRequest>::new(&head.headers, body, message_bytes_max);
        let session = Arc::clone(self);
        let frames = stream::try_unfold((session, messages), |(session, mut messages)| async move {
            // Readers of a request body pass an error on to the client only if it is a `Status`.
            let frame = session.next_request(&mut messages).await.map_err(|failure| match failure {
                CallFailure::Refused(status) => BoxError::from(status),
                failure => failure.into(),
            })?;
            Ok::<_, BoxError>(frame.map(|frame| (Frame::data(frame), (session, messages))))
        });
        HttpRequest::from_parts(head, Body::new(StreamBody::new(frames)))
    }

    async fn next_request(&self, messages: &mut Messages<WatchRequest>) -> Result<Option<Bytes>, CallFailure> {
        loop {
            let next = messages.next_bytes().await.map_err(|status| match status.code() {
                Code::Cancelled => CallFailure::Broken("the client disconnected".into()),
                _ => CallFailure::Refused(status),
            })?;
            let Some(message) = next else { return Ok(None) };
            let summary = scan_watch(&message);
            if summary.is_none() {
                refuse_unreadable(&message)?;
            }
            if let Some(WatchRequestSummary::Create { keys, .. }) = summary {
                while self.state.lock().create.is_some() {
                    self.answered.notified().await;
                }
                let create = self.admit(keys, message.len()).await;
                let is_refused = matches!(create, CreateOutcome::Refused(_));
                self.state.lock().create = Some(create);
                if is_refused {
                    self.refused.notify_one();
                    self.reader.wake();
                    continue;
                }
            }
            return Ok(Some(grpc::framed(&message)));
        }
    }

    /// Waits until a create request is refused.
    async fn refused(&self) {
        self.refused.notified().await;
    }

    /// Releases the seat when the upstream has begun to respond. etcd begins with the response to the first create
    /// request. The client may read it much later.
    fn began(&self) {
        self.state.lock().seat = None;
    }

    /// Returns true if the gateway must respond to the current create request.
    fn has_own_response(&self) -> bool {
        matches!(self.state.lock().create, Some(CreateOutcome::Refused(_)))
    }

    /// Takes the gateway's own response, if there is one to send.
    fn take_own_response(&self) -> Option<Bytes> {
        let mut state = self.state.lock();
        let refused = state.create.take_if(|create| matches!(create, CreateOutcome::Refused(_)));
        let Some(CreateOutcome::Refused(reason)) = refused else { return None };
        self.answered.notify_one();
        Some(watch_scanner::refused(&state.header, reason))
    }

    /// Records a response of the upstream.
    fn on_upstream_message(&self, message: ScannedMessage) {
        if !message.created && !message.canceled {
            return;
        }
        let mut state = self.state.lock();
        if message.created {
            if let Some(CreateOutcome::Forwarded(open)) = state.create.take()
                && !message.canceled
            {
                state.open.insert(message.watch_id, open);
            }
            state.seat = None;
            state.header = message.header;
            self.answered.notify_one();
        } else {
            state.open.remove(&message.watch_id);
        }
    }
}
