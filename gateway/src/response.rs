//! Reads a gRPC response message by message, for the few calls whose responses the gateway reads.
//!
//! All other responses pass as bytes. The submodules look into those while they pass, without collecting them.

pub(crate) mod counter;
pub(crate) mod header;
pub(crate) mod interruption;
pub(crate) mod message_filter;
pub(crate) mod watch_scanner;

use std::{ops::Range, pin::Pin, time::Duration};

use bytes::{Buf as _, Bytes, BytesMut};
use forebay_edge::{
    Body, Response,
    grpc::{self, PREFIX},
};
use forebay_proto::{
    Error, VERIFY_ONLY_KEY,
    health::{HealthCheckResponse, health_check_response::ServingStatus},
};
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use http::{HeaderMap, header::CONTENT_LENGTH};
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use prost::Message as _;
use tonic::{Code, Status};

use crate::{clock::upstream_timeout, request::call::CallFailure};

/// Default limit for one message. The calls that use it have small responses.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// The memory of a longer message is not reused for the next one.
const REUSED_BYTES_MAX: usize = 64 << 10;

/// Reader for the messages of a response, and then its status.
pub(crate) struct ResponseReader {
    body: Pin<Box<Body>>,
    buffer: BytesMut,
    /// The trailers, or the head of a trailers-only response, once received.
    trailers: Option<HeaderMap>,
    message_bytes_max: usize,
}

/// The next part of a response.
#[derive(Debug)]
pub(crate) enum ResponsePart {
    /// A message without its prefix.
    Message(Bytes),
    /// The end of the response, with its trailers.
    End(HeaderMap),
}

impl ResponseReader {
    pub(crate) fn new(response: Response) -> ResponseReader {
        ResponseReader::with_limit(response, MESSAGE_BYTES_MAX)
    }

    /// Creates a reader that accepts messages of at most `message_bytes_max` bytes.
    pub(crate) fn with_limit(response: Response, message_bytes_max: usize) -> ResponseReader {
        let (head, body) = response.into_parts();
        let trailers = grpc::code(&head.headers).is_some().then_some(head.headers);
        ResponseReader { body: Box::pin(body), buffer: BytesMut::new(), trailers, message_bytes_max }
    }

    /// Returns the next message or the end. This future may be dropped at any time without losing data.
    pub(crate) async fn next(&mut self) -> Result<ResponsePart, CallFailure> {
        loop {
            if let Some(message) = self.take_message()? {
                return Ok(ResponsePart::Message(message));
            }
            if let Some(trailers) = self.trailers.take() {
                return Ok(ResponsePart::End(trailers));
            }
            self.read_on().await?;
        }
    }

    /// Like [`ResponseReader::next`], but fails if no byte arrives for `stall_max`. A message may take any time.
    pub(crate) async fn next_unless_stalled(&mut self, stall_max: Duration) -> Result<ResponsePart, CallFailure> {
        loop {
            let before = self.buffered();
            match upstream_timeout(stall_max, self.next()).await {
                Ok(next) => return next,
                Err(_) if self.buffered() == before => return Err(CallFailure::DeadlineExceeded),
                Err(_) => {}
            }
        }
    }

    /// Lowers the limit for a message.
    pub(crate) fn limit_messages(&mut self, message_bytes_max: usize) {
        self.message_bytes_max = self.message_bytes_max.min(message_bytes_max);
    }

    /// Returns the length of the next message if it is above the limit, so that reading it fails.
    pub(crate) fn oversized_len(&self) -> Option<usize> {
        self.announced_len().filter(|len| *len > self.message_bytes_max)
    }

    fn announced_len(&self) -> Option<usize> {
        let [_, a, b, c, d] = *self.buffer.first_chunk::<PREFIX>()?;
        Some(u32::from_be_bytes([a, b, c, d]) as usize)
    }

    /// Returns the number of bytes that have arrived of further messages.
    pub(crate) fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the length of the next message as soon as its prefix is there, or 0 at the end. This future may be
    /// dropped at any time without losing data.
    pub(crate) async fn next_len(&mut self) -> Result<usize, CallFailure> {
        loop {
            if let Some(len) = self.announced_len() {
                return Ok(len);
            }
            if self.trailers.is_some() {
                return Ok(0);
            }
            self.read_on().await?;
        }
    }

    /// Reads until `find` has a result for what has arrived of the next message, or until the end.
    pub(crate) async fn read_until<T>(&mut self, find: impl Fn(&[u8]) -> Option<T>) -> Result<Option<T>, CallFailure> {
        while self.trailers.is_none() {
            if let [0, _, _, _, _, message @ ..] = &self.buffer[..]
                && let Some(found) = find(message)
            {
                return Ok(Some(found));
            }
            self.read_on().await?;
        }
        Ok(None)
    }

    /// Returns a body whose message consists of `head` and this range of the next message, and which ends as the
    /// response does. The start of the range must have arrived, and the end of the response must not.
    pub(crate) fn into_excerpt(self, head: &[u8], range: Range<usize>) -> Body {
        let arrived = &self.buffer[PREFIX + range.start..];
        let arrived = &arrived[..arrived.len().min(range.len())];
        let first = [&grpc::prefix(head.len() + range.len()), head, arrived].concat();
        let mut left = range.len() - arrived.len();
        let rest = BodyStream::new(self.body).try_filter_map(move |mut frame| {
            if let Some(data) = frame.data_mut() {
                data.truncate(left);
                left -= data.len();
            }
            future::ok(Some(frame).filter(|frame| !frame.data_ref().is_some_and(Bytes::is_empty)))
        });
        Body::new(StreamBody::new(stream::iter([Ok(Frame::data(first.into()))]).chain(rest)))
    }

    /// Reads a unary response to its end. See [`unary`].
    pub(crate) async fn into_unary(mut self) -> Result<Result<(Bytes, HeaderMap), HeaderMap>, CallFailure> {
        let mut message = None;
        loop {
            match self.next().await? {
                ResponsePart::Message(bytes) => message = Some(bytes),
                ResponsePart::End(trailers) => {
                    return Ok(match message {
                        Some(message) => Ok((message, trailers)),
                        None => Err(trailers),
                    });
                }
            }
        }
    }

    async fn read_on(&mut self) -> Result<(), CallFailure> {
        let Some(frame) = self.body.frame().await else {
            return Err(CallFailure::Broken("the upstream ended its response without a status".into()));
        };
        match frame.map_err(CallFailure::from_body)?.into_data() {
            Ok(data) => self.buffer.extend_from_slice(&data),
            Err(frame) => self.trailers = frame.into_trailers().ok(),
        }
        Ok(())
    }

    fn take_message(&mut self) -> Result<Option<Bytes>, CallFailure> {
        let Some(len) = self.announced_len() else { return Ok(None) };
        if self.buffer[0] != 0 || len > self.message_bytes_max {
            return Err(CallFailure::Broken("the upstream sent a compressed or oversized message".into()));
        }
        if self.buffer.len() < PREFIX + len {
            return Ok(None);
        }
        self.buffer.advance(PREFIX);
        let message = self.buffer.split_to(len).freeze();
        // The rest would keep a long message's memory for as long as the stream is open.
        if len > REUSED_BYTES_MAX.max(self.buffer.len()) {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        Ok(Some(message))
    }
}

/// Reads a unary response: either its message and trailers, or the trailers of an error.
pub(crate) async fn unary(response: Box<Response>) -> Result<Result<(Bytes, HeaderMap), HeaderMap>, CallFailure> {
    ResponseReader::new(*response).into_unary().await
}

/// Like [`unary`], but without a size limit, for responses as large as the client asked for.
pub(crate) async fn unary_of_any_length(
    response: Box<Response>,
) -> Result<Result<(Bytes, HeaderMap), HeaderMap>, CallFailure> {
    ResponseReader::with_limit(*response, usize::MAX).into_unary().await
}

/// Replaces the message of a unary response. Its head and its trailers stay.
pub(crate) async fn rewrite_unary(
    response: Box<Response>,
    rewrite: impl AsyncFnOnce(Bytes) -> Result<Bytes, CallFailure>,
) -> Result<Box<Response>, CallFailure> {
    let (mut head, body) = response.into_parts();
    let body = match unary(Response::from_parts(head.clone(), body).into()).await? {
        Ok((message, trailers)) => {
            head.headers.remove(CONTENT_LENGTH);
            Body::with_trailers(grpc::framed(&rewrite(message).await?), trailers)
        }
        // The upstream returned only a status. Pass it on as a trailers-only response.
        Err(trailers) => {
            head.headers.extend(trailers);
            Body::empty()
        }
    };
    Ok(Response::from_parts(head, body).into())
}

/// Returns the status in trailers.
pub(crate) fn status(trailers: &HeaderMap) -> Status {
    Status::from_header_map(trailers).unwrap_or_else(|| Status::unknown("no status"))
}

/// Returns the decoded text of a status.
pub(crate) fn status_text(headers: &HeaderMap) -> String {
    Status::from_header_map(headers).map(|status| status.message().to_owned()).unwrap_or_default()
}

/// Returns whether a status says that this member never serves such a call, although others may: it is a learner, or
/// cannot sign tokens. The code depends on the release of etcd.
pub(crate) fn is_unsupported_by_member(headers: &HeaderMap) -> bool {
    let status = status(headers);
    Error::NotSupportedForLearner.matches(&status) || status.message() == VERIFY_ONLY_KEY
}

/// Returns whether a status is grpc-go's error for a message that is too large.
pub(crate) fn is_oversized(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && status.message().starts_with("grpc: received message larger than max")
}

/// Returns whether a message of the health service says NOT_SERVING.
pub(crate) fn is_not_serving(message: &[u8]) -> bool {
    HealthCheckResponse::decode(message).is_ok_and(|response| response.status() == ServingStatus::NotServing)
}

/// Returns whether a status has etcd's text for an overloaded member.
pub(crate) fn is_overload(headers: &HeaderMap) -> bool {
    Error::TooManyRequests.matches(&status(headers))
}

/// Returns whether a status has etcd's text for a token that the member does not know.
pub(crate) fn is_invalid_token(headers: &HeaderMap) -> bool {
    Error::InvalidAuthToken.matches(&status(headers))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test]
    async fn the_reader_does_not_keep_the_memory_of_a_long_message() {
        let (long, short) = (vec![1; 2 * REUSED_BYTES_MAX], vec![2; 10]);
        let body = Bytes::from([grpc::framed(&long), grpc::framed(&short)].concat());
        let mut reader = ResponseReader::new(Response::new(Body::full(body)));
        assert_matches!(reader.next().await, Ok(ResponsePart::Message(first)) if first == long && first.is_unique());
        assert_matches!(reader.next().await, Ok(ResponsePart::Message(second)) if second == short);
    }
}
