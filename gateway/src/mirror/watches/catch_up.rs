//! Private upstream watches, for client watchers that need revisions which the mirror does not have.
//!
//! A private watch is opened with the client's token, so the upstream checks the client's permission. [`WatchAccess`]
//! decides what follows a denial.
//!
//! The watch requests progress notifications. Without them, a watch of a range in which nothing happens would never
//! show that it has reached the mirror's revision. Old releases answer such requests too early or not at all, so there
//! the watch relies on periodic notifications. etcd has always sent those only to synced watchers, and behind their
//! events.
//!
//! Memory for each message is reserved at the client's listener before the message is received. Otherwise, many clients
//! that do not read could each keep the whole history in memory. If there is no memory, the watch is closed. It is
//! opened again at the same revision when there is memory.
//!
//! A [`CatchUpLimiter`](super::catch_up_limiter::CatchUpLimiter) limits how many catch-ups receive past events. A
//! catch-up that must return its permit, or returns it because its client does not read, closes its watch and opens it
//! again later. So no past events stay in flow-control windows and buffers for clients that do not read.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_edge::{
    blocking,
    listener::{MemoryExhausted, MemoryPermit, RequestMemory, ResponseInProgress, SHORT},
};
use forebay_keyspace::watch::{Events, FeedItem, FeedRequest};
use forebay_proto::{
    etcdserverpb::{WatchCreateRequest, WatchResponse},
    mvccpb::Event,
};
use futures::stream::{BoxStream, StreamExt as _};
use tokio::{
    sync::{mpsc, watch},
    time::{self, Instant},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;

use super::watch_access::WatchAccess;
use crate::{
    mirror::{
        feed::watch_protocol::{always_reports_progress, has_reliable_progress, split_unfinished},
        fragments::fragments,
        metrics::OpenWatches,
        state::MirrorState,
        upstream_watch::{UNFRAGMENTED_MAX, WatchRequestSender, open, request_progress},
    },
    own_calls::identity::denial,
    response::{self, ResponsePart, ResponseReader},
};

/// Pause between two progress requests. A member does not answer them while a watcher lags.
const PROGRESS_PAUSE: Duration = Duration::from_millis(100);
/// Pause between two progress requests once the watch has reached the present.
const PROGRESS_LATER: Duration = Duration::from_secs(5);
/// Pause before the first progress request to an older etcd. After a request that comes before the watcher is synced,
/// which takes 100 ms, it answers none until the next event.
const PROGRESS_FIRST_OF_OLD: Duration = Duration::from_millis(250);
/// How often a broken stream is opened again without delivering anything, before the client's stream ends.
const ATTEMPTS_MAX: u32 = 10;
/// Pause before a broken stream is opened again.
const REOPEN_PAUSE: Duration = Duration::from_millis(200);
/// How long a catch-up keeps its permit while nothing comes.
const QUIET_MAX: Duration = Duration::from_secs(1);
/// A lasting watch that starts within this many revisions of the present has no past worth a permit.
const RECENT_REVISIONS: i64 = 100;
/// How long a client may leave past events unread before its watch is closed.
const UNREAD_MAX: Duration = Duration::from_millis(250);
/// Memory for each byte of a message: one for its events, and one for the response to the client.
const MEMORY_FACTOR: usize = 2;
/// The size of a fragment at etcd's default settings.
const FRAGMENT_BYTES: usize = 2 << 20;
/// How long opening a stream may take.
const OPEN_MAX: Duration = Duration::from_secs(5);

/// Returns a stream of everything that the watcher must see. It ends if the upstream cannot deliver the events.
/// `awaited` is a revision for which a progress notice to the client waits.
pub(super) fn catch_up(
    state: Arc<MirrorState>,
    access: WatchAccess,
    memory: RequestMemory,
    wanted: FeedRequest,
    awaited: watch::Receiver<i64>,
) -> BoxStream<'static, (FeedItem, MemoryPermit)> {
    state.metrics.catch_up_started();
    let private = PrivateWatch {
        requests_progress: false,
        state: Arc::clone(&state),
        access,
        memory,
        is_lasting: wanted.lasting,
        awaited,
        prepaid: None,
        request: WatchCreateRequest { fragment: false, watch_id: 0, progress_notify: true, ..wanted.request },
        open: None,
        received: VecDeque::new(),
        attempts: 0,
    };
    let (sender, fed) = mpsc::channel(1);
    let task = AbortOnDropHandle::new(tokio::spawn(async move { private.run(&state, sender).await }));
    let of_task = move |fed| {
        // The closure owns the task, so dropping the stream aborts the task.
        let _ = &task;
        fed
    };
    ReceiverStream::new(fed).map(of_task).boxed()
}

struct PrivateWatch {
    state: Arc<MirrorState>,
    access: WatchAccess,
    memory: RequestMemory,
    /// True if the watch is needed for as long as its watcher exists.
    is_lasting: bool,
    awaited: watch::Receiver<i64>,
    prepaid: Option<ReservedMemory>,
    /// Starts at the first revision that was not received yet.
    request: WatchCreateRequest,
    open: Option<OpenStream>,
    /// The rest of a long message. It outlasts the stream, because the upstream would send all of it again.
    received: VecDeque<ReceiveOutcome>,
    /// Attempts since something was delivered.
    attempts: u32,
    requests_progress: bool,
}

/// Memory for which the catch-up waited. It is kept until the messages for it have come.
struct ReservedMemory {
    /// How many bytes of messages may still use this memory.
    left: usize,
    memory_permit: MemoryPermit,
    /// Tells the listener that the client is not the one who delays.
    _in_progress: ResponseInProgress,
}

struct OpenStream {
    requests: WatchRequestSender,
    replies: ResponseReader,
    /// Events of a revision that the next fragment may continue. `bytes` is the size of the messages that contained
    /// them, and `memory_permit` the memory of those messages.
    unfinished: Vec<Event>,
    bytes: usize,
    memory_permit: MemoryPermit,
    /// Memory for the message that is being received.
    incoming_permit: Option<MemoryPermit>,
    /// When to request progress.
    progress_request_at: Instant,
    /// The earliest time for that, so that a client cannot flood the upstream through its private watches.
    progress_allowed_at: Instant,
    _counted: [OpenWatches; 2],
}

impl OpenStream {
    async fn new(
        state: &MirrorState,
        access: &mut WatchAccess,
        request: &WatchCreateRequest,
        is_wide: bool,
    ) -> Option<OpenStream> {
        let (caller, identity) = access.next_attempt(state);
        let caller = caller.with_wide_window(is_wide);
        let opening = open(&caller, &identity, vec![request.clone()]);
        let (requests, replies) = time::timeout(OPEN_MAX, opening).await.ok()?.ok()?;
        let _counted = state.metrics.private_watch();
        let is_recent = state.caller.upstream().version().is_some_and(always_reports_progress);
        let progress_at = Instant::now() + if is_recent { Duration::ZERO } else { PROGRESS_FIRST_OF_OLD };
        Some(OpenStream {
            requests,
            replies,
            unfinished: Vec::new(),
            bytes: 0,
            memory_permit: MemoryPermit::default(),
            incoming_permit: None,
            progress_request_at: progress_at,
            progress_allowed_at: progress_at,
            _counted,
        })
    }
}

/// Returns how many round trips a turn takes at most. A wide window opens after the first one. A narrow one must double
/// four times before it holds a long turn.
fn round_trips_of_turn(is_long: bool, is_wide: bool) -> u32 {
    match (is_long, is_wide) {
        (false, _) => 1,
        (true, true) => 2,
        (true, false) => 5,
    }
}

/// The result of waiting for the upstream.
enum ReceiveOutcome {
    /// Something to deliver, with its memory and the size of its messages.
    Fed(FeedItem, MemoryPermit, usize),
    /// There is no memory for the next message. The number estimates how many bytes the whole revision needs.
    Full(usize),
    /// The stream broke.
    Broken,
    /// The upstream cannot deliver the events.
    Refused,
}

impl PrivateWatch {
    /// Delivers until the upstream fails or the receiver is dropped.
    async fn run(mut self, state: &MirrorState, sender: mpsc::Sender<(FeedItem, MemoryPermit)>) {
        let mut is_long = false;
        while self.attempts < ATTEMPTS_MAX {
            while let Some(received) = self.received.pop_front() {
                let ReceiveOutcome::Fed(fed, memory_permit, _) = received else { return };
                if sender.send((fed, memory_permit)).await.is_err() {
                    return;
                }
            }
            if self.attempts > 0 {
                time::sleep(REOPEN_PAUSE).await;
            }
            self.attempts += 1;
            let version = state.caller.upstream().version();
            self.requests_progress = version.is_some_and(has_reliable_progress);
            let behind = state.rollback_detector.revision().saturating_sub(self.request.start_revision);
            let mut catch_up_permit = match self.is_lasting && behind < RECENT_REVISIONS {
                true => None,
                false => Some(state.catch_ups.next(is_long).await),
            };
            // A window cannot shrink, so a lasting watch would keep a wide one from others for ever.
            let is_wide = is_long && !self.is_lasting;
            let round_trip = state.caller.upstream().round_trip();
            if let Some(catch_up_permit) = &catch_up_permit {
                catch_up_permit.record_network_time(round_trip * round_trips_of_turn(is_long, is_wide));
            }
            self.open = OpenStream::new(state, &mut self.access, &self.request, is_wide).await;
            while self.open.is_some() {
                let slot = match time::timeout(UNREAD_MAX, sender.reserve()).await {
                    Ok(slot) => slot,
                    Err(_) => {
                        if let Some(catch_up_permit) = catch_up_permit.take() {
                            // Close the watch, so that other catch-ups can receive meanwhile.
                            catch_up_permit.abandon();
                            self.open = None;
                        }
                        sender.reserve().await
                    }
                };
                let Ok(slot) = slot else { return };
                let received = match &catch_up_permit {
                    None => self.receive().await,
                    Some(_) => match time::timeout(QUIET_MAX, self.receive()).await {
                        Ok(received) => received,
                        Err(_) => {
                            catch_up_permit = None;
                            if !version.is_some_and(always_reports_progress) {
                                slot.send((FeedItem::Quiet, MemoryPermit::default()));
                            }
                            continue;
                        }
                    },
                };
                let (fed, memory_permit, bytes) = match received {
                    ReceiveOutcome::Fed(fed, memory_permit, bytes) => (fed, memory_permit, bytes),
                    ReceiveOutcome::Full(len) => {
                        // Other catch-ups can use the connection and the permit during the wait for memory.
                        self.open = None;
                        if let Some(catch_up_permit) = catch_up_permit.take() {
                            catch_up_permit.abandon();
                        }
                        let memory_permit = tokio::select! {
                            memory_permit = self.memory.hold(MEMORY_FACTOR * len) => memory_permit,
                            () = sender.closed() => return,
                        };
                        self.prepaid = Some(ReservedMemory {
                            left: len,
                            memory_permit,
                            _in_progress: self.memory.begin_response(),
                        });
                        self.attempts = 0;
                        break;
                    }
                    ReceiveOutcome::Broken => break,
                    ReceiveOutcome::Refused => return,
                };
                if matches!(fed, FeedItem::Progress(_)) {
                    // The watch has reached the present. New events need no permit.
                    catch_up_permit = None;
                }
                if let FeedItem::Events(events) = &fed
                    && self.is_lasting
                    && state.serving().is_some_and(|serving| serving.reached.revision() < events.last())
                {
                    // The events wait for the mirror, which does not see changes of other keys.
                    state.progress_wanted.notify_one();
                }
                slot.send((fed, memory_permit));
                if catch_up_permit.as_mut().is_some_and(|catch_up_permit| catch_up_permit.is_spent_by(bytes)) {
                    is_long = true;
                    // Return the permit first, so that waiting catch-ups get it.
                    drop(catch_up_permit.take());
                    catch_up_permit = state.catch_ups.try_acquire_long();
                    match &catch_up_permit {
                        Some(next) => next.record_network_time(round_trip * round_trips_of_turn(true, is_wide)),
                        None => self.open = None,
                    }
                }
            }
            self.open = None;
        }
    }

    /// Returns the next thing to deliver. Dropping this future loses nothing that was received.
    async fn receive(&mut self) -> ReceiveOutcome {
        while let Some(open) = &mut self.open {
            if let Some(received) = self.received.pop_front() {
                return received;
            }
            let len = tokio::select! {
                len = open.replies.next_len() => len,
                () = time::sleep_until(open.progress_request_at), if self.requests_progress => {
                    request_progress(&open.requests);
                    open.progress_allowed_at = Instant::now() + PROGRESS_PAUSE;
                    // A member does not answer for a watch that starts after its revision, as on an idle cluster.
                    let latest = self.state.rollback_detector.revision().max(*self.awaited.borrow());
                    let pause = if self.request.start_revision > latest { PROGRESS_LATER } else { PROGRESS_PAUSE };
                    open.progress_request_at = Instant::now() + pause;
                    continue;
                }
                Ok(()) = self.awaited.changed() => {
                    if *self.awaited.borrow() >= self.request.start_revision {
                        open.progress_request_at = open.progress_allowed_at;
                    }
                    continue;
                }
            };
            let Ok(len) = len else { break };
            if open.incoming_permit.is_none() {
                // Several catch-ups run at once, so each gets a part of the mirror's limit.
                let reserved = match self.request.fragment || len <= UNFRAGMENTED_MAX / 4 {
                    true => reserve_memory(&mut self.prepaid, &self.memory, len),
                    false => Err(MemoryExhausted),
                };
                match reserved {
                    Ok(memory_permit) => open.incoming_permit = Some(memory_permit),
                    Err(MemoryExhausted) if !self.request.fragment && len > FRAGMENT_BYTES => {
                        self.request.fragment = true;
                        return ReceiveOutcome::Full(FRAGMENT_BYTES);
                    }
                    // The next watch receives this revision from its beginning. Add as much again, because many more
                    // fragments may follow.
                    Err(MemoryExhausted) => return ReceiveOutcome::Full(2 * open.bytes + len),
                }
            }
            let message = match open.replies.next().await {
                Ok(ResponsePart::Message(message)) => message,
                Ok(ResponsePart::End(trailers)) => {
                    // gRPC sends no message above 2 GiB.
                    self.request.fragment |= response::status(&trailers).code() == Code::ResourceExhausted;
                    break;
                }
                Err(_) => break,
            };
            let memory_permit = open.incoming_permit.take().unwrap_or_default();
            // This message may complete a revision.
            if blocking::convert(open.bytes + message.len(), || self.take_all(message, &memory_permit)).is_none() {
                return ReceiveOutcome::Refused;
            }
        }
        ReceiveOutcome::Broken
    }

    /// Queues what a message delivers. Returns `None` if it is malformed.
    fn take_all(&mut self, message: Bytes, memory_permit: &MemoryPermit) -> Option<()> {
        for fragment in fragments(message) {
            let (response, bytes) = fragment?;
            if let Some(received) = self.take(response, bytes, memory_permit.clone()) {
                self.prepaid = None;
                self.received.push_back(received);
            }
        }
        Some(())
    }

    /// Processes a fragment. Returns `None` if there is nothing to deliver yet.
    fn take(&mut self, response: WatchResponse, bytes: usize, memory_permit: MemoryPermit) -> Option<ReceiveOutcome> {
        let header = response.header.unwrap_or_default();
        if response.canceled {
            if denial(&response.cancel_reason).is_some() && self.access.record_denial(&self.state) {
                return Some(ReceiveOutcome::Broken);
            }
            // Only a compaction is delivered. The client gets any other reason from the upstream when it reconnects.
            let is_compacted = response.compact_revision > 0;
            if !is_compacted && !response.created && !std::mem::replace(&mut self.request.fragment, true) {
                // A member of ours cancels a watcher if it has no memory for a response.
                return Some(ReceiveOutcome::Broken);
            }
            let fed = is_compacted.then_some(ReceiveOutcome::Fed(
                FeedItem::Compacted(response.compact_revision),
                MemoryPermit::default(),
                0,
            ));
            return Some(fed.unwrap_or(ReceiveOutcome::Refused));
        }
        if header.cluster_id != self.state.rollback_detector.position().cluster_id {
            return Some(ReceiveOutcome::Refused);
        }
        let open = self.open.as_mut()?;
        if response.created {
            self.access.record_accepted();
            return None;
        }
        let is_progress = response.events.is_empty() && !response.fragment && open.unfinished.is_empty();
        if is_progress {
            let is_awaited = *self.awaited.borrow() >= self.request.start_revision.max(header.revision + 1);
            open.progress_request_at = Instant::now() + if is_awaited { PROGRESS_PAUSE } else { PROGRESS_LATER };
            if header.revision < self.request.start_revision {
                return None;
            }
            self.request.start_revision = header.revision + 1;
            self.attempts = 0;
            return Some(ReceiveOutcome::Fed(FeedItem::Progress(header.revision), MemoryPermit::default(), 0));
        }
        open.unfinished.extend(response.events);
        open.bytes += bytes;
        open.memory_permit.add(memory_permit.clone());
        let rest = if response.fragment { split_unfinished(&mut open.unfinished) } else { Vec::new() };
        let whole = std::mem::replace(&mut open.unfinished, rest);
        if whole.is_empty() {
            return None;
        }
        // The events that are left came in this message, so its memory stays reserved.
        let (bytes, left) =
            if open.unfinished.is_empty() { (0, MemoryPermit::default()) } else { (bytes, memory_permit) };
        let (bytes, memory_permit) =
            (std::mem::replace(&mut open.bytes, bytes), std::mem::replace(&mut open.memory_permit, left));
        let Ok(events) = Events::new(&whole) else { return Some(ReceiveOutcome::Refused) };
        self.request.start_revision = self.request.start_revision.max(events.last() + 1);
        self.attempts = 0;
        Some(ReceiveOutcome::Fed(FeedItem::Events(events), memory_permit, bytes))
    }
}

/// Reserves memory for a message. Memory for which the catch-up waited is used first.
fn reserve_memory(
    prepaid: &mut Option<ReservedMemory>,
    memory: &RequestMemory,
    len: usize,
) -> Result<MemoryPermit, MemoryExhausted> {
    if MEMORY_FACTOR * len <= SHORT {
        return Ok(MemoryPermit::default());
    }
    if let Some(prepaid) = prepaid.as_mut().filter(|prepaid| prepaid.left >= len) {
        prepaid.left -= len;
        return Ok(prepaid.memory_permit.clone());
    }
    *prepaid = None;
    memory.try_hold(MEMORY_FACTOR * len)
}
