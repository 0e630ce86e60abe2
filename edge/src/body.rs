//! The body type of all requests and responses. With a single type, layers need no boxing of their own.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, future::BoxFuture, stream};
use http::HeaderMap;
use http_body::{Frame, SizeHint};
use http_body_util::{BodyStream, StreamBody};
use tonic::{Code, Status};

use crate::{
    grpc::{self, MessageScanner, PREFIX},
    listener::{
        MemoryPermit, RequestBuffer, RequestMemory,
        upload_turns::{NARROW_WINDOW, UploadInProgress, UploadTurns, WIDE_WINDOW},
    },
};

/// A response up to this length is sent in one piece.
const PIECE: usize = 64 << 10;

/// The error type of bodies.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Observes the data that passes through a body. It is dropped with the body, even if only a part has passed.
pub trait Meter: Send {
    /// Called for each piece of data.
    fn data(&mut self, data: &Bytes);
    /// Called for the trailers, which end the body.
    fn trailers(&mut self, trailers: &HeaderMap);
}

/// Calls both meters in order.
impl<M: Meter> Meter for (Box<dyn Meter>, M) {
    fn data(&mut self, data: &Bytes) {
        self.0.data(data);
        self.1.data(data);
    }

    fn trailers(&mut self, trailers: &HeaderMap) {
        self.0.trailers(trailers);
        self.1.trailers(trailers);
    }
}

/// The body of a request or a response.
pub struct Body {
    kind: BodyKind,
    meter: Option<Box<dyn Meter>>,
    /// The memory permit of the whole body, if the body is large and its data has no permit of its own.
    permit: MemoryPermit,
    /// True if the data that is ready has its own memory permit.
    is_counted: bool,
    /// For a gRPC request from the network: the incomplete message, which the reader has to buffer.
    partial_message: Option<Box<PartialMessage>>,
}

/// A message of which only a part has arrived.
struct PartialMessage {
    message: MessageScanner,
    collected: RequestBuffer,
    /// The turns of the connection, until the stream has asked for one.
    turns: Option<Arc<UploadTurns>>,
    upload: Option<UploadInProgress>,
}

impl PartialMessage {
    /// Accounts for the next piece of `body`.
    fn read(&mut self, data: &[u8], body: &BodyKind) -> Result<(), Status> {
        let mut len = 0;
        let received = self.message.read(data, |begun| len = PREFIX + begun);
        if received <= data.len() {
            // An earlier message has ended.
            self.upload = None;
        }
        if received > 0
            && len > NARROW_WINDOW as usize
            && let BodyKind::Stream(stream) = body
            && let Some(turns) = self.turns.take()
            && let Some(window) = stream.hold_window()
        {
            let (turn, upload) = turns.take(window, len);
            self.collected.keep_until_response(turn);
            self.upload = Some(upload);
        }
        Ok(self.collected.set(received)?)
    }
}

enum BodyKind {
    /// Data and trailers that are ready. What was sent is taken out.
    Ready { data: Option<Bytes>, trailers: Option<Trailers> },
    /// Data from the network, over HTTP/2.
    Stream(forebay_http2::IncomingBody),
    /// Any other body.
    Boxed(Pin<Box<dyn http_body::Body<Data = Bytes, Error = BoxError> + Send>>),
}

/// Trailers in a small type, because bodies are moved often. Most bodies end with the same trailers.
enum Trailers {
    /// The status OK without further fields.
    Ok,
    Fields(Box<HeaderMap>),
}

impl Trailers {
    fn fields(&self) -> &HeaderMap {
        match self {
            Trailers::Ok => &grpc::OK,
            Trailers::Fields(fields) => fields,
        }
    }

    fn into_fields(self) -> HeaderMap {
        match self {
            Trailers::Ok => grpc::OK.clone(),
            Trailers::Fields(fields) => *fields,
        }
    }
}

impl Body {
    fn of(kind: BodyKind) -> Body {
        Body { kind, meter: None, permit: MemoryPermit::default(), is_counted: false, partial_message: None }
    }

    /// Marks the body of a gRPC request from the network. The received part of an incomplete message counts towards the
    /// memory limit, because its reader must keep it until the client sends the rest.
    pub(crate) fn counting_partial_messages(self, memory: &RequestMemory, turns: &Arc<UploadTurns>) -> Body {
        if self.is_ready() {
            return self;
        }
        let partial_message = PartialMessage {
            message: MessageScanner::default(),
            collected: RequestBuffer::new(memory.clone()),
            turns: Some(turns.clone()),
            upload: None,
        };
        Body { partial_message: Some(Box::new(partial_message)), ..self }
    }

    /// Marks the body of a request from the network that is not gRPC. It has no prefix with a length, so it takes no
    /// turn.
    pub(crate) fn with_wide_window(self) -> Body {
        if let BodyKind::Stream(stream) = &self.kind {
            stream.widen_window((WIDE_WINDOW - NARROW_WINDOW) as usize);
        }
        self
    }

    /// Returns true if the whole body is in memory.
    pub(crate) fn is_ready(&self) -> bool {
        matches!(self.kind, BodyKind::Ready { .. })
    }

    /// The length of the data that is ready and has no memory permit.
    pub(crate) fn uncounted(&self) -> usize {
        match &self.kind {
            BodyKind::Ready { data: Some(data), .. } if !self.is_counted => data.len(),
            _ => 0,
        }
    }

    /// Returns true if the body is ready. Its trailers, if it has any, are then passed to `edit`.
    pub(crate) fn edit_trailers_if_ready(&mut self, edit: fn(&mut HeaderMap)) -> bool {
        let BodyKind::Ready { trailers, .. } = &mut self.kind else { return false };
        if let Some(mut fields) = trailers.take().map(Trailers::into_fields) {
            edit(&mut fields);
            *trailers = Some(Trailers::Fields(Box::new(fields)));
        }
        true
    }

    /// Keeps a memory permit until the body was dropped and its data was freed.
    pub fn holding(mut self, permit: MemoryPermit) -> Body {
        match &mut self.kind {
            BodyKind::Ready { data: Some(data), .. } => {
                self.is_counted = permit.is_counted();
                *data = permit.with(std::mem::take(data));
            }
            _ => self.permit = permit,
        }
        self
    }

    /// Lets `meter` observe the body from now on. If the body is ready and is sent in one piece, the meter sees it at
    /// once.
    pub fn metered(self, mut meter: impl Meter + 'static) -> Body {
        if let BodyKind::Ready { data, trailers } = &self.kind
            && data.as_ref().is_none_or(|data| data.len() <= PIECE)
        {
            data.iter().for_each(|data| meter.data(data));
            trailers.iter().for_each(|trailers| meter.trailers(trailers.fields()));
            return self;
        }
        let meter: Box<dyn Meter> = match self.meter {
            Some(first) => Box::new((first, meter)),
            None => Box::new(meter),
        };
        Body { meter: Some(meter), ..self }
    }

    /// The message and the trailers of a response that is ready and is sent in one piece. A caller that wants to see
    /// them need not follow the body to its end.
    pub fn whole(&self) -> Option<(&Bytes, &HeaderMap)> {
        match &self.kind {
            BodyKind::Ready { data: Some(data), trailers: Some(trailers) } if data.len() <= PIECE => {
                Some((data, trailers.fields()))
            }
            _ => None,
        }
    }

    /// The message of a request, if the body is exactly one complete message that is not compressed and has at most
    /// `max` bytes. This is the usual case.
    pub fn message(&self, max: usize) -> Option<Bytes> {
        // The meter must see the data pass, so the message cannot be taken out here.
        let BodyKind::Ready { data: Some(data), trailers: None } = &self.kind else { return None };
        if self.meter.is_some() {
            return None;
        }
        let Some(([0, len @ ..], message)) = data.split_first_chunk::<PREFIX>() else { return None };
        let is_all = u32::from_be_bytes(*len) as usize == message.len() && message.len() <= max;
        is_all.then(|| data.slice(PREFIX..))
    }

    /// A body without data and trailers.
    pub fn empty() -> Body {
        Body::of(BodyKind::Ready { data: None, trailers: None })
    }

    /// One piece of data without trailers.
    pub fn full(data: impl Into<Bytes>) -> Body {
        Body::of(BodyKind::Ready { data: Some(data.into()), trailers: None })
    }

    /// One piece of data, then trailers.
    pub fn with_trailers(data: Bytes, trailers: HeaderMap) -> Body {
        let is_ok = trailers.len() == 1 && grpc::code(&trailers) == Some(Code::Ok);
        let trailers = if is_ok { Trailers::Ok } else { Trailers::Fields(Box::new(trailers)) };
        Body::of(BodyKind::Ready { data: Some(data), trailers: Some(trailers) })
    }

    /// One piece of data, then the status OK.
    pub fn ok(data: Bytes) -> Body {
        Body::of(BodyKind::Ready { data: Some(data), trailers: Some(Trailers::Ok) })
    }

    /// Wraps any other body.
    pub fn new<B>(body: B) -> Body
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        Body::of(BodyKind::Boxed(Box::pin(http_body_util::BodyExt::map_err(body, Into::into))))
    }

    /// Returns a frame that was taken from this streamed body, so that it comes first again.
    pub(crate) fn put_back(self, first: Option<Result<Frame<Bytes>, BoxError>>) -> Body {
        match first {
            Some(first) => Body::new(StreamBody::new(stream::iter([first]).chain(BodyStream::new(self)))),
            None => self,
        }
    }

    /// Ends a gRPC response with the status of `end` as soon as it resolves, even in the middle of the response.
    pub fn until(self, end: impl Future<Output = Status> + Send + 'static) -> Body {
        Body::of(BodyKind::Boxed(Box::pin(InterruptibleBody { inner: Some((self, Box::pin(end))) })))
    }

    /// The body of a gRPC response. Each item must consist of complete gRPC frames. The end of the stream, or its
    /// error, becomes the status in the trailers.
    pub fn grpc_stream<S>(frames: S) -> Body
    where
        S: Stream<Item = Result<Bytes, Status>> + Send + 'static,
    {
        Body::of(BodyKind::Boxed(Box::pin(GrpcStream { frames: Some(Box::pin(frames)) })))
    }
}

impl BodyKind {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self {
            BodyKind::Ready { data, trailers } => {
                let trailers = || trailers.take().map(|trailers| Frame::trailers(trailers.into_fields()));
                Poll::Ready(data.take().map(Frame::data).or_else(trailers).map(Ok))
            }
            BodyKind::Stream(body) => http_body::Body::poll_frame(Pin::new(body), cx).map_err(Into::into),
            BodyKind::Boxed(body) => body.as_mut().poll_frame(cx),
        }
    }
}

impl Default for Body {
    fn default() -> Body {
        Body::empty()
    }
}

impl From<forebay_http2::IncomingBody> for Body {
    fn from(body: forebay_http2::IncomingBody) -> Body {
        match body.into_whole() {
            Ok(data) if data.is_empty() => Body::empty(),
            Ok(data) => Body::full(data),
            Err(body) => Body::of(BodyKind::Stream(body)),
        }
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Body { kind, meter, partial_message, .. } = &mut *self;
        let frame = std::task::ready!(kind.poll_frame(cx));
        if let (Some(partial), Some(Ok(frame))) = (partial_message.as_deref_mut(), &frame)
            && let Some(data) = frame.data_ref()
            && let Err(refusal) = partial.read(data, kind)
        {
            *partial_message = None;
            return Poll::Ready(Some(Err(refusal.into())));
        }
        if let (Some(meter), Some(Ok(frame))) = (meter, &frame) {
            if let Some(data) = frame.data_ref() {
                meter.data(data);
            } else if let Some(trailers) = frame.trailers_ref() {
                meter.trailers(trailers);
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.kind {
            BodyKind::Ready { data, trailers } => data.is_none() && trailers.is_none(),
            BodyKind::Stream(body) => body.is_end_stream(),
            BodyKind::Boxed(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.kind {
            BodyKind::Ready { data, trailers: None } => {
                SizeHint::with_exact(data.as_ref().map_or(0, |data| data.len() as u64))
            }
            // With a known length, some clients stop reading before the trailers. curl is one of them.
            BodyKind::Ready { .. } => SizeHint::default(),
            BodyKind::Stream(body) => body.size_hint(),
            BodyKind::Boxed(body) => body.size_hint(),
        }
    }
}

struct GrpcStream<S> {
    /// `None` after the trailers were sent.
    frames: Option<Pin<Box<S>>>,
}

impl<S: Stream<Item = Result<Bytes, Status>>> http_body::Body for GrpcStream<S> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Some(frames) = &mut self.frames else { return Poll::Ready(None) };
        let status = match std::task::ready!(frames.as_mut().poll_next(cx)) {
            Some(Ok(bytes)) => return Poll::Ready(Some(Ok(Frame::data(bytes)))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        self.frames = None;
        Poll::Ready(Some(Ok(Frame::trailers(crate::grpc::trailers(&status)))))
    }

    fn is_end_stream(&self) -> bool {
        self.frames.is_none()
    }
}

/// See [`Body::until`].
struct InterruptibleBody {
    /// Dropped at the end, together with the work that the body still had to do.
    inner: Option<(Body, BoxFuture<'static, Status>)>,
}

impl http_body::Body for InterruptibleBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Some((body, end)) = &mut self.inner else { return Poll::Ready(None) };
        // `end` is polled first. Otherwise a stream that always has data would never end.
        if let Poll::Ready(status) = end.as_mut().poll(cx) {
            self.inner = None;
            return Poll::Ready(Some(Ok(Frame::trailers(grpc::trailers(&status)))));
        }
        Pin::new(body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(|(body, _)| body.is_end_stream())
    }
}
