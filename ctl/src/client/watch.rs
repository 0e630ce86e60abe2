//! A watch that continues at the same revision after its stream has broken.

use std::{rc::Rc, time::Duration};

use forebay_proto::{
    Error as Known,
    etcdserverpb::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
    },
};
use tokio::sync::{broadcast, mpsc};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Code;

use super::{Client, Error, ResponseStream, stubs};

/// Pause after a stream has broken.
const PAUSE: Duration = Duration::from_millis(100);

/// A message of a watch.
#[derive(Clone, Debug, Default)]
pub struct WatchMessage {
    pub response: WatchResponse,
    /// The error that ended the watch. There are no messages after it.
    pub error: Option<Error>,
}

/// A watch of some keys.
pub struct WatchEvents {
    client: Rc<Client>,
    /// The create request, with the revision at which the watch continues.
    create: WatchCreateRequest,
    stream: Option<(mpsc::UnboundedSender<WatchRequest>, ResponseStream<WatchResponse>)>,
    /// The fragments of a message that is not complete yet.
    parts: Option<WatchResponse>,
    is_over: bool,
    without_leader: WithoutLeader,
    /// True if the response that begins each stream is a message too.
    reports_streams: bool,
}

/// The behaviour of a watch whose member has no leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WithoutLeader {
    /// It ends with an error.
    End,
    /// It tries the endpoints in turn, because a member that is cut off would never report an event. If the watch was
    /// quiet for long, its revision may be compacted by then.
    Move,
    /// It stays on that member.
    Wait,
}

impl WatchEvents {
    pub fn new(client: Rc<Client>, create: WatchCreateRequest, without_leader: WithoutLeader) -> WatchEvents {
        WatchEvents {
            client,
            create,
            stream: None,
            parts: None,
            is_over: false,
            without_leader,
            reports_streams: false,
        }
    }

    /// Also returns the response that begins each stream. Its header shows where the watch continues.
    pub fn reporting_streams(self) -> WatchEvents {
        WatchEvents { reports_streams: true, ..self }
    }

    /// Receives the messages in a task, and requests progress for each item of `progress`.
    ///
    /// As in etcd's Go client, the queue has no limit. If a slow caller held the stream up, the watcher would fall
    /// behind on the server, and a compaction would end it.
    pub fn read_ahead(mut self, mut progress: broadcast::Receiver<()>) -> mpsc::UnboundedReceiver<WatchMessage> {
        let (queue, messages) = mpsc::unbounded_channel();
        tokio::task::spawn_local(async move {
            loop {
                tokio::select! {
                    message = self.next() => {
                        if message.is_none_or(|message| queue.send(message).is_err()) {
                            return;
                        }
                    }
                    Ok(()) = progress.recv() => self.ask_progress(),
                }
            }
        });
        messages
    }

    /// Requests progress. The response is a message without events.
    fn ask_progress(&self) {
        if let Some((asks, _)) = &self.stream {
            let _ = asks.send(request(RequestUnion::ProgressRequest(WatchProgressRequest {})));
        }
    }

    /// Returns the next message, or `None` at the end. The future may be dropped before it is ready.
    pub async fn next(&mut self) -> Option<WatchMessage> {
        while !self.is_over {
            match self.receive().await {
                Ok(Some(response)) => {
                    if let Some(message) = self.take(response) {
                        return Some(message);
                    }
                }
                Ok(None) => self.stream = None,
                Err(error) if self.is_final(&error) => {
                    self.is_over = true;
                    let response = WatchResponse { canceled: true, ..WatchResponse::default() };
                    return Some(WatchMessage { response, error: Some(error) });
                }
                Err(_) => {
                    self.stream = None;
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
        None
    }

    async fn receive(&mut self) -> Result<Option<WatchResponse>, Error> {
        if self.stream.is_none() {
            self.parts = None;
            let (sender, asks) = mpsc::unbounded_channel();
            let _ = sender.send(request(RequestUnion::CreateRequest(self.create.clone())));
            let (asks, requires_leader) =
                (UnboundedReceiverStream::new(asks), self.without_leader != WithoutLeader::Wait);
            let opened = self
                .client
                .open(None, requires_leader, asks, async |channel, asks| stubs::watch(channel).watch(asks).await);
            self.stream = Some((sender, opened.await?));
        }
        let (_, answers) = self.stream.as_mut().expect("invariant: it was opened above");
        self.client.next(answers).await
    }

    /// Processes a response. Returns a message when it is complete and has news for the caller.
    fn take(&mut self, response: WatchResponse) -> Option<WatchMessage> {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.created {
            if response.canceled && !response.cancel_reason.is_empty() {
                self.is_over = true;
                let error = Error::answered(Code::Unknown, &response.cancel_reason);
                let error =
                    if matches!(error, Error::Etcd { .. }) { error } else { Error::Local(response.cancel_reason) };
                let response = WatchResponse { canceled: true, ..WatchResponse::default() };
                return Some(WatchMessage { response, error: Some(error) });
            }
            if self.create.start_revision == 0 {
                self.create.start_revision = revision + 1;
            }
            return self.reports_streams.then_some(WatchMessage { response, error: None });
        }
        if response.canceled && response.compact_revision == 0 {
            self.is_over = true;
            if !response.cancel_reason.is_empty() {
                crate::screen::print_hint(&response.cancel_reason);
            }
            return None;
        }
        let whole = match self.parts.take() {
            None => response,
            Some(mut first) => {
                first.events.extend(response.events);
                first.fragment = response.fragment;
                first
            }
        };
        if whole.fragment {
            self.parts = Some(whole);
            return None;
        }
        if whole.compact_revision != 0 {
            self.is_over = true;
            let gone = Known::Compacted;
            return Some(WatchMessage { response: whole, error: Some(Error::answered(gone.code(), gone.message())) });
        }
        let last = whole.events.last().and_then(|event| event.kv.as_ref()).map(|kv| kv.mod_revision);
        // A lagging member of an old release reports progress below the start of the watch.
        self.create.start_revision = self.create.start_revision.max(last.unwrap_or(revision) + 1);
        Some(WatchMessage { response: whole, error: None })
    }

    /// Returns true if a new stream would fail in the same way.
    fn is_final(&self, error: &Error) -> bool {
        match error {
            _ if error.is(Known::NoLeader) => self.without_leader == WithoutLeader::End,
            _ if error.is(Known::NotSupportedForLearner) => self.client.settings.endpoints.len() == 1,
            Error::Etcd { code, .. } | Error::Status { code, .. } => {
                !matches!(code, Code::Unavailable | Code::Internal)
            }
            Error::Broken(_) => false,
            Error::Deadline { .. } | Error::Local(_) => true,
        }
    }
}

fn request(union: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(union) }
}
