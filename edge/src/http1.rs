//! HTTP/1.1 for JSON clients, browsers and probes. A connection serves one request after another.
//!
//! The server accepts what Go's HTTP server accepts, because etcd uses that one; [`head`] parses requests as leniently.
//! A client may half-close its connection right after a request and still gets the response. If it closes later, or
//! has asked for a lock, it has given up, and its call is cancelled. An idle connection stays open until the listener
//! closes it.

mod head;
mod input;
mod output;
#[cfg(test)]
mod tests;

use std::{
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use ::http::{Request, Response, StatusCode};
use bytes::Bytes;
use futures::{FutureExt as _, task::AtomicWaker};
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{Notify, oneshot},
    time::{Instant, sleep_until, timeout},
};

use self::{
    head::{Head, InvalidRequestHead},
    input::{Input, NoHead},
    output::Output,
};
use crate::{Body, BoxError, rewind::Rewind};

/// How long a response may take after the client has half-closed the connection. The client may be gone, and only
/// sending a response would show this.
const HALF_CLOSED: Duration = Duration::from_secs(10);
/// How soon after its request a client must close its side for that to count as a half-close. A later close cancels the
/// call.
const HALF_CLOSE_DELAY_MAX: Duration = Duration::from_millis(50);
/// The longest unread rest of a body after which the connection serves another request.
const UNREAD_MAX: u64 = 256 << 10;
/// How long the rest of a body is read and dropped. Many clients read the response only after they have sent it all.
const DISCARD_MAX: Duration = Duration::from_secs(30);
/// How long a client may pause in such a rest, or take to read the last response before the connection is closed.
const LINGER: Duration = Duration::from_secs(1);

/// The connection after a request has upgraded it to another protocol.
pub(crate) type Upgraded = Rewind<Box<dyn Stream>>;

/// A stream of bytes in both directions.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// The connection after a response with status 101, as an extension of the request.
#[derive(Clone)]
pub(crate) struct Upgrade(Arc<Mutex<Option<oneshot::Receiver<Upgraded>>>>);

impl Upgrade {
    /// Waits until that response was sent. Only the first call gets the connection.
    pub(crate) async fn upgraded(self) -> Option<Upgraded> {
        let upgraded = self.0.lock().take()?;
        upgraded.await.ok()
    }
}

/// Serves a client until it or the server ends the connection. `ahead` has the bytes that were already read. The client
/// has `header_timeout` to send the head of a request, from its first byte on. After `leaving` is notified, the current
/// request is the last one.
pub(crate) async fn serve<S, H, F, B>(
    stream: S,
    ahead: &[u8],
    header_timeout: Duration,
    leaving: &Notify,
    mut handler: H,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    H: FnMut(Request<Body>) -> F,
    F: Future<Output = Response<B>>,
    B: http_body::Body<Data = Bytes, Error = BoxError> + Unpin,
{
    let (reader, writer) = tokio::io::split(stream);
    let (mut input, mut output) = (Input::new(reader, ahead), Output::new(writer));
    let mut is_leaving = false;
    loop {
        let head = tokio::select! {
            head = input.head(header_timeout) => head,
            () = leaving.notified(), if !is_leaving => {
                is_leaving = true;
                if input.is_idle() {
                    return output.shutdown().await;
                }
                continue;
            }
        };
        let head = match head {
            Ok(None) => return output.shutdown().await,
            Ok(Some(bytes)) => Head::parse(&bytes),
            Err(NoHead::Refused(refusal)) => Err(refusal),
            Err(NoHead::Failed(error)) => return Err(error),
        };
        let Head { mut request, length, is_lasting, is_expecting } = match head {
            Ok(head) => head,
            Err(InvalidRequestHead(status, reason)) => {
                output.refuse(status, reason).await?;
                linger(&mut input).await;
                return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
            }
        };
        output.begin(&request, is_lasting && !is_leaving);
        let upgrade = request.headers().contains_key(::http::header::UPGRADE).then(oneshot::channel);
        let upgrade = upgrade.map(|(sender, receiver)| {
            request.extensions_mut().insert(Upgrade(Arc::new(Mutex::new(Some(receiver)))));
            sender
        });
        let whole = input.begin(length);
        let may_half_close = !takes_lock(request.uri().path());
        if !may_half_close && futures::poll!(std::future::poll_fn(|cx| input.poll_end(cx))).is_ready() {
            return Err(client_closed());
        }
        let exchange = Arc::new(OpenExchange::new(input, is_expecting && whole.is_none()));
        let body = match whole {
            Some(data) if data.is_empty() => Body::empty(),
            Some(data) => Body::full(data),
            None => Body::new(UnreadBody(Arc::clone(&exchange))),
        };
        let mut answering =
            ResponseWait { exchange: &exchange, output: &mut output, may_half_close, half_closed_until: None };
        let response = answering.wait(handler(request.map(|()| body))).await?;
        is_leaving |= leaving.notified().now_or_never().is_some();
        let (head, mut body) = response.into_parts();
        if is_leaving || !exchange.can_skip_rest(body.size_hint().exact().is_none()) {
            answering.output.is_lasting = false;
        }
        answering.output.head(&head, &body);
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            output.flush().await?;
            let input = exchange.take();
            let stream: Box<dyn Stream> = Box::new(input.stream.unsplit(output.into_stream()));
            let upgraded = Rewind { ahead: input.buffer.freeze(), stream };
            upgrade.map(|upgrade| upgrade.send(upgraded));
            return Ok(());
        }
        while answering.output.takes_more() {
            // Pieces that are ready are sent together.
            let frame = match futures::poll!(body.frame()) {
                Poll::Ready(frame) => frame,
                Poll::Pending => {
                    answering.output.flush().await?;
                    answering.wait(body.frame()).await?
                }
            };
            match frame {
                Some(Ok(frame)) => answering.output.frame(frame, body.size_hint().lower()).await?,
                Some(Err(error)) => {
                    // The last piece may tell the client why the response ends early.
                    answering.output.flush().await?;
                    return Err(io::Error::other(error));
                }
                None => answering.output.end()?,
            }
        }
        drop(body);
        output.flush().await?;
        input = exchange.take();
        if !output.is_lasting || !discard_body(&mut input, leaving).await {
            output.shutdown().await?;
            if !output.is_lasting && !is_leaving {
                discard_body(&mut input, leaving).await;
            }
            linger(&mut input).await;
            return Ok(());
        }
    }
}

/// Returns true for the paths of Lock and Campaign. A lock that goes to a client that has left blocks all others until
/// its lease ends. After a stall or a load balancer's queue, such a client looks like one that has half-closed.
fn takes_lock(path: &str) -> bool {
    path.ends_with("/lock/lock") || path.ends_with("/election/campaign")
}

fn client_closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the client closed the connection")
}

/// Reads and drops the rest of a body. Returns true if it has reached the end, so that another request can follow.
async fn discard_body<S: AsyncRead + Unpin>(input: &mut Input<S>, leaving: &Notify) -> bool {
    let read = async {
        while let Ok(Ok(data)) = timeout(LINGER, std::future::poll_fn(|cx| input.poll_data(cx))).await {
            if data.is_none() {
                return true;
            }
        }
        false
    };
    tokio::select! {
        biased;
        is_over = timeout(DISCARD_MAX, read) => is_over.unwrap_or(false),
        () = leaving.notified() => false,
    }
}

/// Reads until the client has closed its side. If the server closed the connection with unread data, the client's
/// system would drop the response.
async fn linger<S: AsyncRead + Unpin>(input: &mut Input<S>) {
    let rest = async {
        loop {
            input.buffer.clear();
            if !matches!(std::future::poll_fn(|cx| input.poll_read(cx)).await, Ok(1..)) {
                return;
            }
        }
    };
    let _ = timeout(LINGER, rest).await;
}

/// A request whose response is being made. The connection and the reader of the body share it.
struct OpenExchange<S> {
    /// `None` after the response has ended, because the body is no longer read.
    reading: Mutex<Option<BodyReader<S>>>,
    /// Wakes the task of the connection.
    connection: AtomicWaker,
}

struct BodyReader<S> {
    input: Input<S>,
    /// True if the client waits for `100 Continue` before it sends the body.
    is_expecting: bool,
    /// True if the handler has begun to read the body.
    is_wanted: bool,
    /// True while the handler waits for more of the body. The socket wakes only one task, so the connection must not
    /// read then.
    is_awaited: bool,
    /// When the connection saw the last part of the request so far.
    received_at: Option<Instant>,
}

/// An event that the connection must handle while a response is being made.
enum ExchangeEvent {
    /// The client must get `100 Continue`.
    Continue,
    /// The client has half-closed the connection, or is gone.
    HalfClosed,
    /// The client has stopped waiting.
    Closed,
}

impl<S: AsyncRead + Unpin> OpenExchange<S> {
    fn new(input: Input<S>, is_expecting: bool) -> OpenExchange<S> {
        let reading = BodyReader { input, is_expecting, is_wanted: false, is_awaited: false, received_at: None };
        OpenExchange { reading: Mutex::new(Some(reading)), connection: AtomicWaker::new() }
    }

    /// Returns true if another request may follow the unread rest of the body. The response's head must say so, or the
    /// client would send that request on a connection that closes.
    fn can_skip_rest(&self, is_streamed_response: bool) -> bool {
        // A client that still waits for `100 Continue` may send its body or leave it out. The handler of a streamed
        // response may still read its chunks.
        self.reading.lock().as_ref().is_some_and(|reading| {
            !reading.is_expecting && reading.input.left().map_or(is_streamed_response, |left| left <= UNREAD_MAX)
        })
    }

    fn take(&self) -> Input<S> {
        self.reading.lock().take().expect("the stream is taken only once").input
    }

    fn poll_event(&self, cx: &mut Context<'_>) -> Poll<io::Result<ExchangeEvent>> {
        self.connection.register(cx.waker());
        let mut reading = self.reading.lock();
        let Some(BodyReader { input, is_expecting, is_wanted, is_awaited, received_at }) = reading.as_mut() else {
            return Poll::Pending;
        };
        if *is_wanted && std::mem::take(is_expecting) {
            return Poll::Ready(Ok(ExchangeEvent::Continue));
        }
        if *is_awaited {
            return Poll::Pending;
        }
        let buffered = input.buffer.len();
        let ended = input.poll_end(cx);
        if input.buffer.len() > buffered {
            *received_at = None;
        }
        let received_at = received_at.get_or_insert_with(Instant::now);
        ended.map_ok(|()| match received_at.elapsed() <= HALF_CLOSE_DELAY_MAX {
            true => ExchangeEvent::HalfClosed,
            false => ExchangeEvent::Closed,
        })
    }
}

/// A request body that has not arrived completely.
struct UnreadBody<S>(Arc<OpenExchange<S>>);

impl<S: AsyncRead + Unpin> http_body::Body for UnreadBody<S> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut reading = self.0.reading.lock();
        let Some(BodyReader { input, is_expecting, is_wanted, is_awaited, received_at }) = reading.as_mut() else {
            return Poll::Ready(Some(Err("the request was answered before its body was read".into())));
        };
        if *is_expecting && !std::mem::replace(is_wanted, true) {
            self.0.connection.wake();
        }
        *is_awaited = true;
        let data = ready!(input.poll_data(cx));
        // The handler may not come back for long, so the connection must now watch if the client goes away.
        (*is_awaited, *received_at) = (false, None);
        self.0.connection.wake();
        Poll::Ready(data.transpose().map(|data| data.map(Frame::data).map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.0.reading.lock().as_ref().is_some_and(|reading| reading.input.is_over())
    }

    fn size_hint(&self) -> SizeHint {
        let left = self.0.reading.lock().as_ref().and_then(|reading| reading.input.left());
        left.map(SizeHint::with_exact).unwrap_or_default()
    }
}

impl<S> Drop for UnreadBody<S> {
    fn drop(&mut self) {
        if self.0.reading.lock().as_mut().is_some_and(|reading| std::mem::take(&mut reading.is_awaited)) {
            self.0.connection.wake();
        }
    }
}

/// The connection while a response is being made.
struct ResponseWait<'c, S> {
    exchange: &'c OpenExchange<S>,
    output: &'c mut Output<S>,
    may_half_close: bool,
    /// The time until which a client that has half-closed its connection may wait.
    half_closed_until: Option<Instant>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> ResponseWait<'_, S> {
    /// Waits for a part of the response, for as long as the client may wait.
    async fn wait<T>(&mut self, part: impl Future<Output = T>) -> io::Result<T> {
        let mut part = pin!(part);
        loop {
            let until = self.half_closed_until;
            tokio::select! {
                biased;
                part = &mut part => return Ok(part),
                event = std::future::poll_fn(|cx| self.exchange.poll_event(cx)), if until.is_none() => match event? {
                    ExchangeEvent::Continue => self.output.send_continue().await?,
                    ExchangeEvent::HalfClosed if self.may_half_close => {
                        self.half_closed_until = Some(Instant::now() + HALF_CLOSED);
                    }
                    ExchangeEvent::HalfClosed | ExchangeEvent::Closed => break,
                },
                () = sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => break,
            }
        }
        Err(client_closed())
    }
}
