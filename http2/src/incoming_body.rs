//! The received body of a stream, between its connection and its reader.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;

use crate::{Error, Reason};

/// Pieces are joined up to this length, because many tiny ones would need far more memory than their content.
const JOINED_BYTES_MAX: usize = 4 << 10;

/// The body of a request or a response. Dropping it means that the rest is not needed.
#[derive(Debug, Default)]
pub struct IncomingBody(BodyKind);

#[derive(Debug, Default)]
enum BodyKind {
    #[default]
    Empty,
    Whole(Bytes),
    Streaming(Arc<Inbox>),
}

impl IncomingBody {
    /// Creates a body whose data has completely arrived.
    pub(crate) fn whole(data: Bytes) -> IncomingBody {
        IncomingBody(if data.is_empty() { BodyKind::Empty } else { BodyKind::Whole(data) })
    }

    pub(crate) fn streaming(inbox: Arc<Inbox>) -> IncomingBody {
        IncomingBody(BodyKind::Streaming(inbox))
    }

    /// The data, if it has completely arrived in one piece and there are no trailers.
    pub fn into_whole(mut self) -> Result<Bytes, IncomingBody> {
        match &mut self.0 {
            BodyKind::Empty => Ok(Bytes::new()),
            BodyKind::Whole(data) => Ok(std::mem::take(data)),
            BodyKind::Streaming(inbox) => {
                let mut state = inbox.state.lock();
                let is_whole = state.end == Some(Ok(())) && state.trailers.is_none() && state.pieces.len() <= 1;
                let data = is_whole.then(|| inbox.take_all(&mut state));
                drop(state);
                data.ok_or(self)
            }
        }
    }

    /// The data and the trailers, if both have arrived and the data is at most one piece.
    pub fn into_short(self) -> Result<(Bytes, HeaderMap), IncomingBody> {
        if let BodyKind::Streaming(inbox) = &self.0 {
            let mut state = inbox.state.lock();
            if state.pieces.len() <= 1
                && let Some(trailers) = state.trailers.take()
            {
                return Ok((inbox.take_all(&mut state), trailers));
            }
        }
        Err(self)
    }

    /// Waits until the body begins or ends. Takes the trailers if no data comes before them.
    pub fn poll_lone_trailers(&self, cx: &Context<'_>) -> Poll<Option<HeaderMap>> {
        let BodyKind::Streaming(inbox) = &self.0 else { return Poll::Ready(None) };
        let mut state = inbox.state.lock();
        if !state.pieces.is_empty() {
            return Poll::Ready(None);
        }
        if state.end.is_some() {
            return Poll::Ready(state.trailers.take());
        }
        wait(&mut state.reader, cx);
        Poll::Pending
    }

    /// Number of bytes that have arrived and were not read.
    pub fn unread(&self) -> usize {
        match &self.0 {
            BodyKind::Empty => 0,
            BodyKind::Whole(data) => data.len(),
            BodyKind::Streaming(inbox) => inbox.state.lock().unread,
        }
    }

    /// Lets the peer send this many more bytes before they are read.
    pub fn widen_window(&self, by: usize) {
        if let BodyKind::Streaming(inbox) = &self.0 {
            let mut state = inbox.state.lock();
            state.widened += by;
            state.stream.as_ref().inspect(|stream| stream.wake_by_ref());
        }
    }

    /// Keeps the stream's window from opening until the result is dropped. What is read meanwhile still opens the
    /// window of the connection, so other streams go on.
    pub fn hold_window(&self) -> Option<HeldWindow> {
        let BodyKind::Streaming(inbox) = &self.0 else { return None };
        inbox.state.lock().is_window_held = true;
        Some(HeldWindow(Arc::clone(inbox)))
    }

    /// The used part of the stream's window: bytes that were not read, and bytes that were read since the window was
    /// last opened.
    pub fn window_used(&self) -> usize {
        match &self.0 {
            BodyKind::Streaming(inbox) => {
                let state = inbox.state.lock();
                state.unread + state.read
            }
            _ => 0,
        }
    }
}

/// See [`IncomingBody::hold_window`].
pub struct HeldWindow(Arc<Inbox>);

impl HeldWindow {
    /// Lets the window open again, and does the same as [`IncomingBody::widen_window`].
    pub fn widen(self, by: usize) {
        self.0.state.lock().widened += by;
    }
}

impl Drop for HeldWindow {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_window_held = false;
        state.stream.as_ref().inspect(|stream| stream.wake_by_ref());
    }
}

impl Drop for IncomingBody {
    fn drop(&mut self) {
        if let BodyKind::Streaming(inbox) = &self.0 {
            inbox.drop_reader();
        }
    }
}

impl Body for IncomingBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        match &self.0 {
            BodyKind::Streaming(inbox) => inbox.poll_frame(cx),
            _ => match std::mem::take(&mut self.0) {
                BodyKind::Whole(data) => Poll::Ready(Some(Ok(Frame::data(data)))),
                _ => Poll::Ready(None),
            },
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            BodyKind::Empty => true,
            BodyKind::Whole(_) => false,
            BodyKind::Streaming(inbox) => inbox.state.lock().is_over(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            BodyKind::Empty => SizeHint::with_exact(0),
            BodyKind::Whole(data) => SizeHint::with_exact(data.len() as u64),
            BodyKind::Streaming(_) => SizeHint::default(),
        }
    }
}

/// Number of bytes that were read or dropped on a connection since its window was last opened.
#[derive(Debug, Default)]
pub(crate) struct UnacknowledgedBytes {
    bytes: AtomicUsize,
    /// The number at which the connection opens its window.
    due_at: AtomicUsize,
}

impl UnacknowledgedBytes {
    /// Returns true if the connection must be woken to open its window.
    pub(crate) fn add(&self, bytes: usize) -> bool {
        self.bytes.fetch_add(bytes, Ordering::SeqCst) + bytes >= self.due_at.load(Ordering::SeqCst)
    }

    /// Takes the number and resets it to 0, if it is at least `least`.
    pub(crate) fn take(&self, least: usize) -> Option<usize> {
        if self.due_at.load(Ordering::Relaxed) != least {
            self.due_at.store(least, Ordering::SeqCst);
        }
        (self.bytes.load(Ordering::SeqCst) >= least).then(|| self.bytes.swap(0, Ordering::SeqCst))
    }
}

/// The data of a stream that has arrived and was not read yet.
#[derive(Debug)]
pub(crate) struct Inbox {
    state: Mutex<InboxState>,
    /// The count of the whole connection.
    read: Arc<UnacknowledgedBytes>,
    /// When this number of bytes was read, the connection is woken to open the stream's window.
    stream_step: usize,
}

#[derive(Debug, Default)]
struct InboxState {
    head: Option<http::response::Parts>,
    pieces: std::collections::VecDeque<Bytes>,
    unread: usize,
    trailers: Option<HeaderMap>,
    /// `None` while more data can arrive. Afterwards, it is the result of the stream.
    end: Option<Result<(), Error>>,
    /// Number of bytes read on this stream since its window was last opened.
    read: usize,
    /// Number of bytes by which the window has grown since it was last opened.
    widened: usize,
    /// See [`IncomingBody::hold_window`].
    is_window_held: bool,
    is_reader_gone: bool,
    reader: Option<Waker>,
    /// Wakes the stream's slot in its connection.
    stream: Option<Waker>,
}

impl InboxState {
    fn is_over(&self) -> bool {
        self.end == Some(Ok(())) && self.pieces.is_empty() && self.trailers.is_none()
    }
}

impl Inbox {
    pub(crate) fn new(read: Arc<UnacknowledgedBytes>, stream_step: usize) -> Inbox {
        Inbox { state: Mutex::default(), read, stream_step }
    }

    /// Sets the waker of the stream's slot in its connection.
    pub(crate) fn set_stream_waker(&self, stream: Waker) {
        self.state.lock().stream = Some(stream);
    }

    /// Takes the data. There must be at most one piece.
    fn take_all(&self, state: &mut InboxState) -> Bytes {
        let data = state.pieces.pop_front().unwrap_or_default();
        state.unread = 0;
        self.read.add(data.len());
        data
    }

    fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let mut state = self.state.lock();
        if let Some(data) = state.pieces.pop_front() {
            state.unread -= data.len();
            state.read += data.len();
            let is_due = state.end.is_none() && state.read >= self.stream_step;
            if self.read.add(data.len()) || is_due {
                state.stream.as_ref().inspect(|stream| stream.wake_by_ref());
            }
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        if let Some(trailers) = state.trailers.take() {
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        match &state.end {
            Some(Ok(())) => Poll::Ready(None),
            Some(Err(error)) => {
                let error = error.clone();
                // Nothing follows an error.
                state.end = Some(Ok(()));
                Poll::Ready(Some(Err(error)))
            }
            None => {
                wait(&mut state.reader, cx);
                Poll::Pending
            }
        }
    }

    /// Waits for the head of a response.
    pub(crate) fn poll_head(&self, cx: &mut Context<'_>) -> Poll<Result<http::response::Parts, Error>> {
        let mut state = self.state.lock();
        if let Some(head) = state.head.take() {
            return Poll::Ready(Ok(head));
        }
        match &state.end {
            Some(end) => Poll::Ready(Err(end.clone().err().unwrap_or(Error::Reset(Reason::NO_ERROR)))),
            None => {
                wait(&mut state.reader, cx);
                Poll::Pending
            }
        }
    }

    pub(crate) fn drop_reader(&self) {
        let mut state = self.state.lock();
        state.is_reader_gone = true;
        state.pieces = Default::default();
        let is_due = self.read.add(std::mem::take(&mut state.unread));
        if state.end.is_none() || is_due {
            state.stream.as_ref().inspect(|stream| stream.wake_by_ref());
        }
    }

    pub(crate) fn is_reader_gone(&self) -> bool {
        self.state.lock().is_reader_gone
    }

    /// The number of bytes by which the stream's window must be opened, if it is due.
    pub(crate) fn take_window_increment(&self) -> Option<usize> {
        let mut state = self.state.lock();
        let is_due = !state.is_window_held && (state.read >= self.stream_step || state.widened > 0);
        is_due.then(|| std::mem::take(&mut state.read) + std::mem::take(&mut state.widened))
    }

    /// Changes the state and wakes the reader.
    fn put(&self, change: impl FnOnce(&mut InboxState)) {
        let mut state = self.state.lock();
        change(&mut state);
        let reader = state.reader.take();
        drop(state);
        if let Some(reader) = reader {
            reader.wake();
        }
    }

    /// Adds the head of a response. `is_last` means that there is no body.
    pub(crate) fn put_head(&self, head: http::response::Parts, is_last: bool) {
        self.put(|state| {
            state.head = Some(head);
            state.end = is_last.then_some(Ok(()));
        });
    }

    pub(crate) fn put_data(&self, data: Bytes, is_last: bool) {
        self.put(|state| {
            if state.is_reader_gone {
                self.read.add(data.len());
            } else if !data.is_empty() {
                state.unread += data.len();
                match state.pieces.back_mut() {
                    Some(last) if last.len() + data.len() <= JOINED_BYTES_MAX => {
                        *last = [&last[..], &data].concat().into();
                    }
                    _ => state.pieces.push_back(data),
                }
            }
            if is_last {
                state.end = Some(Ok(()));
            }
        });
    }

    pub(crate) fn put_trailers(&self, trailers: HeaderMap) {
        self.put(|state| {
            state.trailers = Some(trailers).filter(|trailers| !trailers.is_empty());
            state.end = Some(Ok(()));
        });
    }

    /// Ends the stream. Data that has arrived can still be read.
    pub(crate) fn put_end(&self, end: Result<(), Error>) {
        self.put(|state| {
            state.end.get_or_insert(end);
        });
    }
}

fn wait(waiting: &mut Option<Waker>, cx: &Context<'_>) {
    match waiting {
        Some(waker) if waker.will_wake(cx.waker()) => {}
        waiting => *waiting = Some(cx.waker().clone()),
    }
}
