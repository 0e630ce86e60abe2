//! Reads the messages of a request or a response whose body arrives in pieces.

use std::{
    marker::PhantomData,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue};
use http_body::Body as _;
use prost::Message;
use tonic::{Code, Status};

use super::{ENCODING, PREFIX, field, malformed};
use crate::{Body, Response};

/// The error for a message with unsupported compression.
pub(super) fn not_installed(encoding: &HeaderValue) -> Status {
    Status::unimplemented(format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}"))
}

/// The messages of a request, in order.
pub struct Messages<M> {
    body: Body,
    /// Data that was received and not decoded yet.
    buffer: ReceiveBuffer,
    encoding: Option<HeaderValue>,
    max: usize,
    message: PhantomData<fn() -> M>,
}

impl<M: Message + Default> Messages<M> {
    /// Reads the messages in a request's body. `max` is the largest size of a message in bytes.
    pub fn new(headers: &HeaderMap, body: Body, max: usize) -> Messages<M> {
        let encoding = field(headers, &ENCODING).filter(|value| *value != "identity").cloned();
        Messages { body, buffer: ReceiveBuffer::default(), encoding, max, message: PhantomData }
    }

    /// The next message; `None` after the client has half-closed the stream. An error ends the stream. It is
    /// [`tonic::Code::Cancelled`] if the client has gone away.
    pub async fn next(&mut self) -> Result<Option<M>, Status> {
        std::future::poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Like [`Messages::next`], as a poll function. Call it again when woken, but never after it has returned `None` or
    /// an error.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<M>, Status>> {
        Poll::Ready(match ready!(self.poll_bytes(cx))? {
            None => Ok(None),
            Some(bytes) => M::decode(bytes).map(Some).map_err(malformed),
        })
    }

    /// The next message without decoding it.
    pub async fn next_bytes(&mut self) -> Result<Option<Bytes>, Status> {
        std::future::poll_fn(|cx| self.poll_bytes(cx)).await
    }

    fn poll_bytes(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            if let Some(prefix) = self.buffer.peek_prefix() {
                let len = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
                self.check(prefix[0], len)?;
                if let Some(message) = self.buffer.take_message(len) {
                    return Poll::Ready(Ok(Some(message)));
                }
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.buffer.push(data);
                    }
                }
                Some(Err(error)) => {
                    let refused = error.downcast::<Status>().map(|status| *status);
                    return Poll::Ready(Err(refused.unwrap_or_else(|_| Status::cancelled("context canceled"))));
                }
                None if self.buffer.len() == 0 => return Poll::Ready(Ok(None)),
                None => return Poll::Ready(Err(Status::internal("unexpected EOF"))),
            }
        }
    }

    fn check(&self, flag: u8, len: usize) -> Result<(), Status> {
        if len > self.max {
            let text = format!("grpc: received message larger than max ({len} vs. {})", self.max);
            return Err(Status::resource_exhausted(text));
        }
        match (flag, &self.encoding) {
            (0, _) => Ok(()),
            (1, Some(encoding)) => Err(not_installed(encoding)),
            (1, None) => Err(Status::internal("grpc: compressed flag set with identity or empty encoding")),
            (flag, _) => Err(Status::internal(format!("grpc: received unexpected payload format {flag}"))),
        }
    }
}

/// The messages of a response, in order.
pub struct ResponseMessages {
    body: Body,
    buffer: ReceiveBuffer,
    /// The status, once it has arrived.
    status: Option<Status>,
}

impl ResponseMessages {
    /// Splits a response into its header fields and its messages.
    pub fn new(response: Response) -> (HeaderMap, ResponseMessages) {
        let (head, body) = response.into_parts();
        // A response without messages carries the status in its head.
        let status = Status::from_header_map(&head.headers);
        (head.headers, ResponseMessages { body, buffer: ReceiveBuffer::default(), status })
    }

    /// The next message, or the status that ends the response. The status may be OK.
    pub async fn next(&mut self) -> Result<Bytes, Status> {
        std::future::poll_fn(|cx| self.poll_next(cx)).await
    }

    /// The length of the next message, as soon as it is known; 0 if there is no more message.
    pub async fn next_len(&mut self) -> usize {
        std::future::poll_fn(|cx| self.poll_next_len(cx)).await
    }

    /// Like [`ResponseMessages::next_len`], as a poll function.
    pub fn poll_next_len(&mut self, cx: &mut Context<'_>) -> Poll<usize> {
        loop {
            if let Some([_, len @ ..]) = self.buffer.peek_prefix() {
                return Poll::Ready(u32::from_be_bytes(len) as usize);
            }
            if self.status.is_some() {
                return Poll::Ready(0);
            }
            ready!(self.poll_more(cx));
        }
    }

    /// Like [`ResponseMessages::next`], as a poll function. Call it again when woken, but never after it has returned a
    /// status.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        loop {
            if let Some([flag, len @ ..]) = self.buffer.peek_prefix() {
                let len = u32::from_be_bytes(len) as usize;
                if flag != 0 {
                    let text = "grpc: compressed flag set with identity or empty encoding";
                    return Poll::Ready(Err(Status::internal(text)));
                }
                if let Some(message) = self.buffer.take_message(len) {
                    return Poll::Ready(Ok(message));
                }
            }
            if let Some(status) = self.status.take() {
                let cut_off = status.code() == Code::Ok && self.buffer.len() > 0;
                return Poll::Ready(Err(if cut_off { Status::internal("unexpected EOF") } else { status }));
            }
            ready!(self.poll_more(cx));
        }
    }

    /// Reads until there is more data or a status.
    fn poll_more(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => self.buffer.push(data),
                Err(frame) => self.status = frame.trailers_ref().and_then(Status::from_header_map),
            },
            Some(Err(error)) => self.status = Some(Status::unavailable(format!("error reading from server: {error}"))),
            None => {
                let text = "server closed the stream without sending trailers";
                self.status = Some(Status::internal(text));
            }
        }
        Poll::Ready(())
    }
}

/// Finds the messages in a body by their prefixes, without keeping data.
#[derive(Debug, Default)]
pub struct MessageScanner {
    prefix: [u8; PREFIX],
    /// Received bytes of the current message, including its prefix.
    received: usize,
}

impl MessageScanner {
    /// Reads the next piece. Returns the received length of the last message if it is incomplete, including its prefix.
    /// `on_message` is called with the length of each message as soon as its prefix is complete.
    pub fn read(&mut self, mut piece: &[u8], mut on_message: impl FnMut(usize)) -> usize {
        while !piece.is_empty() {
            let is_prefix = self.received < PREFIX;
            if is_prefix {
                let taken = piece.len().min(PREFIX - self.received);
                self.prefix[self.received..][..taken].copy_from_slice(&piece[..taken]);
                self.received += taken;
                piece = &piece[taken..];
            }
            if self.received >= PREFIX {
                let [_, a, b, c, d] = self.prefix;
                let len = u32::from_be_bytes([a, b, c, d]) as usize;
                if is_prefix {
                    on_message(len);
                }
                let taken = piece.len().min(PREFIX + len - self.received);
                self.received += taken;
                piece = &piece[taken..];
                if self.received == PREFIX + len {
                    self.received = 0;
                }
            }
        }
        self.received
    }

    /// Reads a piece up to the end of the current message. Returns the number of bytes that were read.
    pub(super) fn read_to_end_of_message(&mut self, piece: &[u8]) -> usize {
        let mut read = 0;
        while read < piece.len() {
            let [_, len @ ..] = self.prefix;
            let len = if self.received < PREFIX { 0 } else { u32::from_be_bytes(len) as usize };
            let step = (PREFIX + len - self.received).min(piece.len() - read);
            let received = self.read(&piece[read..][..step], |_| ());
            read += step;
            if received == 0 {
                break;
            }
        }
        read
    }
}

/// Received data, in the pieces in which it arrived. Usually a message lies in one piece, and is then taken out without
/// copying it.
#[derive(Default)]
pub(super) struct ReceiveBuffer {
    first: Bytes,
    rest: std::collections::VecDeque<Bytes>,
    len: usize,
}

impl ReceiveBuffer {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn push(&mut self, data: Bytes) {
        self.len += data.len();
        if self.first.is_empty() {
            self.first = data;
        } else if !data.is_empty() {
            self.rest.push_back(data);
        }
    }

    pub(super) fn peek_prefix(&self) -> Option<[u8; PREFIX]> {
        if self.len < PREFIX {
            return None;
        }
        let mut prefix = [0; PREFIX];
        let pieces = std::iter::once(&self.first).chain(&self.rest);
        for (to, from) in prefix.iter_mut().zip(pieces.flat_map(|piece| piece.iter())) {
            *to = *from;
        }
        Some(prefix)
    }

    /// Takes out the next message without its prefix, if it is complete.
    pub(super) fn take_message(&mut self, len: usize) -> Option<Bytes> {
        if self.len < PREFIX + len {
            return None;
        }
        self.skip(PREFIX);
        if self.first.len() >= len {
            let message = self.first.split_to(len);
            self.len -= len;
            self.skip(0);
            return Some(message);
        }
        let mut message = BytesMut::with_capacity(len);
        while message.len() < len {
            let part = self.first.split_to(self.first.len().min(len - message.len()));
            self.len -= part.len();
            message.extend_from_slice(&part);
            self.skip(0);
        }
        Some(message.freeze())
    }

    /// Drops `count` bytes, then continues with the next piece that is not empty.
    fn skip(&mut self, mut count: usize) {
        loop {
            let here = count.min(self.first.len());
            self.first.advance(here);
            self.len -= here;
            count -= here;
            if !self.first.is_empty() {
                return;
            }
            match self.rest.pop_front() {
                Some(next) => self.first = next,
                None => return,
            }
        }
    }
}
