//! Rewrites the messages of a response.
//!
//! A message is rewritten as a whole, so it stays in memory until the client has read it. If it came in one frame, the
//! copy keeps that frame and so its memory permit. Otherwise the listener's memory is reserved before it is collected.

use bytes::{Buf as _, Bytes, BytesMut};
use forebay_edge::{
    Body, BoxError, blocking,
    grpc::{self, PREFIX},
    listener::{MemoryPermit, RequestMemory, SHORT, with_guard},
};
use futures::stream;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::time;

use crate::{admission::WAIT_MAX, request::call::CallFailure};

/// The most memory that is reserved for one message, so that it need not wait for what its own source has reserved.
/// With the default budget, such a reservation leaves half of it to shorter messages.
const RESERVED_MAX: usize = 32 << 20;

/// Rewrites each message of a response while it passes. A message waits for its memory. If that takes long and
/// `may_refuse` is set, the response ends with an error. `rewrite` appends the replacement, or finds the message
/// malformed.
pub(crate) fn each_message(
    body: Body,
    memory: RequestMemory,
    may_refuse: bool,
    rewrite: impl FnMut(&[u8], &mut Vec<u8>) -> Option<()> + Send + 'static,
) -> Body {
    if http_body::Body::is_end_stream(&body) {
        return body;
    }
    let (buffer, source, permit) = Default::default();
    let rewriter = MessageRewriter { body, buffer, source, permit, memory, may_refuse, rewrite };
    let frames = stream::try_unfold(rewriter, |mut rewriter| async move {
        Ok::<_, BoxError>(rewriter.next().await?.map(|frame| (frame, rewriter)))
    });
    Body::new(StreamBody::new(frames))
}

struct MessageRewriter<R> {
    body: Body,
    buffer: BytesMut,
    /// The frame with which `buffer` ends.
    source: Bytes,
    /// The memory of the message that is being collected.
    permit: Option<MemoryPermit>,
    memory: RequestMemory,
    may_refuse: bool,
    rewrite: R,
}

impl<R: FnMut(&[u8], &mut Vec<u8>) -> Option<()>> MessageRewriter<R> {
    async fn next(&mut self) -> Result<Option<Frame<Bytes>>, BoxError> {
        loop {
            let len = self.message_len()?;
            if let Some(len) = len.filter(|len| self.buffer.len() >= PREFIX + len) {
                return Ok(Some(Frame::data(self.rewritten(len)?)));
            }
            self.source = Bytes::new();
            // A response that is collected for JSON has memory for all of it.
            if let Some(len) = len.filter(|_| self.permit.is_none() && !self.memory.is_collecting()) {
                let bytes = len.min(RESERVED_MAX);
                self.permit = match self.may_refuse {
                    true => time::timeout(WAIT_MAX, self.memory.hold_beside_own(bytes)).await.ok(),
                    // A watch waits for its own earlier messages too.
                    false => Some(self.memory.hold(bytes).await),
                };
                if self.permit.is_none() {
                    (self.body, self.buffer) = Default::default();
                    return Ok(Some(Frame::trailers(grpc::trailers(&self.memory.refuse().into()))));
                }
            }
            match self.body.frame().await.transpose()?.map(Frame::into_data) {
                Some(Ok(data)) => {
                    self.buffer.extend_from_slice(&data);
                    self.source = data;
                }
                Some(Err(trailers)) => return Ok(Some(trailers)),
                None => return Ok(None),
            }
        }
    }

    /// Returns the length of the next message, if its prefix has arrived.
    fn message_len(&self) -> Result<Option<usize>, CallFailure> {
        match self.buffer.first_chunk::<PREFIX>() {
            None => Ok(None),
            Some(&[0, a, b, c, d]) => Ok(Some(u32::from_be_bytes([a, b, c, d]) as usize)),
            Some(_) => Err(CallFailure::Broken("the upstream compressed a response without being asked".into())),
        }
    }

    /// Takes a complete message from the buffer, and returns its framed replacement.
    fn rewritten(&mut self, len: usize) -> Result<Bytes, CallFailure> {
        self.buffer.advance(PREFIX);
        let message = self.buffer.split_to(len);
        let guard = (self.permit.take(), self.source.clone());
        if self.buffer.is_empty() {
            // An empty buffer would keep the memory of the message.
            (self.buffer, self.source) = Default::default();
        }
        let mut framed = Vec::from(grpc::frame(len));
        blocking::convert(len, || (self.rewrite)(&message, &mut framed))
            .ok_or_else(|| CallFailure::Broken("the upstream sent a malformed response".into()))?;
        let prefix = grpc::prefix(framed.len() - PREFIX);
        framed[..PREFIX].copy_from_slice(&prefix);
        Ok(if len > SHORT { with_guard(framed, guard) } else { framed.into() })
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    /// Rewrites a message of 1 MiB that arrives in pieces.
    async fn first_frame(memory: &RequestMemory) -> Frame<Bytes> {
        let message = grpc::framed(&vec![7; 1 << 20]);
        let frames: Vec<_> = message.chunks(1 << 14).map(|piece| Frame::data(message.slice_ref(piece))).collect();
        let body = Body::new(StreamBody::new(stream::iter(frames.into_iter().map(Ok::<_, BoxError>))));
        let copy = |message: &[u8], out: &mut Vec<u8>| {
            out.extend_from_slice(message);
            Some(())
        };
        each_message(body, memory.clone(), true, copy).frame().await.unwrap().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_does_not_wait_for_the_memory_of_its_source() {
        let memory = RequestMemory::with_budget(2 << 20);
        let _of_source = memory.try_hold(768 << 10).unwrap();
        let unsent = first_frame(&memory).await;
        assert_eq!((unsent.is_data(), memory.taken()), (true, 1 << 20));
        assert!(first_frame(&memory.of_another_request()).await.is_trailers(), "no second one fits");
    }

    #[tokio::test(start_paused = true)]
    async fn a_collected_message_keeps_its_memory_until_it_is_sent() {
        let memory = RequestMemory::with_budget(2 << 20);
        // Each response is that of another request.
        let respond = async || first_frame(&memory.of_another_request()).await;
        let unsent = respond().await.into_data().unwrap();
        assert_eq!((unsent.len(), memory.taken()), (PREFIX + (1 << 20), 1 << 20));
        assert_eq!(grpc::code(respond().await.trailers_ref().unwrap()), Some(Code::ResourceExhausted));
        drop(unsent);
        assert!(respond().await.is_data());
    }
}
