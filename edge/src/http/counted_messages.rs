//! Reserves memory for the messages of a forwarded stream before they are assembled.
//!
//! A gRPC client gets such a message piece by piece. JSON needs all of it at once, and keeps it until the client has read
//! the line.

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use tonic::Status;

use crate::{
    grpc::ResponseMessages,
    listener::{MemoryPermit, RequestMemory, ResponseInProgress, SHORT},
};

/// The messages of a response. Each long one has a memory permit.
pub(super) struct CountedMessages {
    messages: ResponseMessages,
    memory: RequestMemory,
    /// True once a long message has come without a permit. A service in this process reserves memory itself.
    is_forwarded: bool,
    next: NextMessage,
}

enum NextMessage {
    /// Its length has not arrived.
    Unknown,
    WaitingForMemory(BoxFuture<'static, MemoryPermit>),
    /// Meanwhile, the client has nothing to read, so it does not count as slow.
    Arriving(MemoryPermit, ResponseInProgress),
}

impl CountedMessages {
    pub(super) fn new(messages: ResponseMessages, memory: RequestMemory) -> CountedMessages {
        CountedMessages { messages, memory, is_forwarded: false, next: NextMessage::Unknown }
    }

    /// Does the same as [`ResponseMessages::poll_next`], once there is memory for the message.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        loop {
            match &mut self.next {
                NextMessage::Unknown => {
                    let len = ready!(self.messages.poll_next_len(cx));
                    let is_long = self.memory.needed_for(len) > SHORT;
                    self.is_forwarded |= is_long && !self.memory.is_counted();
                    if !(is_long && self.is_forwarded) {
                        return self.messages.poll_next(cx);
                    }
                    let memory = self.memory.clone();
                    self.next = NextMessage::WaitingForMemory(async move { memory.hold_beside_own(len).await }.boxed());
                }
                NextMessage::WaitingForMemory(permit) => {
                    self.next = NextMessage::Arriving(ready!(permit.poll_unpin(cx)), self.memory.begin_response());
                }
                NextMessage::Arriving(permit, _in_progress) => {
                    let message = ready!(self.messages.poll_next(cx)).map(|message| permit.clone().with(message));
                    self.next = NextMessage::Unknown;
                    return Poll::Ready(message);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::stream;

    use super::*;
    use crate::{Body, grpc};

    const LEN: usize = 200 << 10;

    /// A stream of two long messages. With `is_local`, each has a permit when it arrives.
    fn two_messages(memory: &RequestMemory, is_local: bool) -> CountedMessages {
        let memory = memory.of_another_request().for_json();
        let source = if is_local { memory.clone() } else { RequestMemory::default() };
        let message = move |_| Ok(source.try_hold(LEN).unwrap().with(grpc::framed(&vec![0; LEN])));
        let response = grpc::respond(Body::grpc_stream(stream::iter((0..2).map(message))));
        CountedMessages::new(ResponseMessages::new(response).1, memory)
    }

    fn next(messages: &mut CountedMessages) -> Option<Bytes> {
        poll_fn(|cx| messages.poll_next(cx)).now_or_never().map(Result::unwrap)
    }

    #[tokio::test]
    async fn each_long_message_is_counted_once_until_it_is_freed() {
        for is_local in [false, true] {
            let memory = RequestMemory::with_budget(8 << 20);
            let mut messages = two_messages(&memory, is_local);
            let both = [next(&mut messages).unwrap(), next(&mut messages).unwrap()];
            assert_eq!(memory.taken(), 2 * 3 * LEN, "{is_local}");
            drop(both);
            assert_eq!(memory.taken(), 0, "{is_local}");
        }
    }

    #[tokio::test]
    async fn a_forwarded_message_waits_for_memory() {
        let memory = RequestMemory::with_budget(2 << 20);
        let (mut first, mut second) = (two_messages(&memory, false), two_messages(&memory, false));
        let unread = next(&mut first).unwrap();
        assert!(next(&mut second).is_none());
        drop(unread);
        assert_eq!(next(&mut second).unwrap().len(), LEN);
    }
}
