//! Reserves memory for the messages of a forwarded stream before they are assembled.
//!
//! A gRPC client gets such a message piece by piece. JSON needs all of it at once, and keeps it until the client has
//! read the line.

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use tonic::Status;

use crate::{
    grpc::ResponseMessages,
    listener::{MemoryPermit, RequestMemory, ResponseInProgress, SHORT},
};

/// The usual length of the JSON of a message. Base64 makes four bytes of three.
pub(super) fn json_len(message_len: usize) -> usize {
    message_len + message_len / 2
}

/// The messages of a response. Each long one that was forwarded comes with a permit for its JSON. A service that
/// reserves memory for its messages attaches that permit to them instead.
pub(super) struct CountedMessages {
    messages: ResponseMessages,
    memory: RequestMemory,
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
    pub(super) fn new(messages: ResponseMessages, memory: &RequestMemory) -> CountedMessages {
        CountedMessages { messages, memory: memory.of_request(), next: NextMessage::Unknown }
    }

    /// Does the same as [`ResponseMessages::poll_next`], once there is memory for the message.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<(Bytes, MemoryPermit), Status>> {
        loop {
            match &mut self.next {
                NextMessage::Unknown => {
                    let len = json_len(ready!(self.messages.poll_next_len(cx)));
                    if len <= SHORT || self.memory.is_reserved_by_service() {
                        return self.messages.poll_next(cx).map_ok(|message| (message, MemoryPermit::default()));
                    }
                    let memory = self.memory.clone();
                    self.next = NextMessage::WaitingForMemory(async move { memory.hold_beside_own(len).await }.boxed());
                }
                NextMessage::WaitingForMemory(permit) => {
                    self.next = NextMessage::Arriving(ready!(permit.poll_unpin(cx)), self.memory.begin_response());
                }
                NextMessage::Arriving(permit, _in_progress) => {
                    let message = ready!(self.messages.poll_next(cx)).map(|message| (message, permit.clone()));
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
        CountedMessages::new(ResponseMessages::new(response).1, &memory)
    }

    fn next(messages: &mut CountedMessages) -> Option<(Bytes, MemoryPermit)> {
        poll_fn(|cx| messages.poll_next(cx)).now_or_never().map(Result::unwrap)
    }

    #[tokio::test]
    async fn each_long_message_is_counted_once_until_it_is_freed() {
        for (is_local, each) in [(false, LEN * 3 / 2), (true, LEN * 3)] {
            let memory = RequestMemory::with_budget(8 << 20);
            let mut messages = two_messages(&memory, is_local);
            let both = [next(&mut messages).unwrap(), next(&mut messages).unwrap()];
            assert_eq!(memory.taken(), 2 * each, "{is_local}");
            drop(both);
            assert_eq!(memory.taken(), 0, "{is_local}");
        }
    }

    #[tokio::test]
    async fn a_service_that_has_reserved_memory_once_is_never_counted_twice() {
        let memory = RequestMemory::with_budget(8 << 20);
        let mut messages = two_messages(&memory, false);
        drop(messages.memory.for_json().try_hold(LEN).unwrap());
        assert!(!next(&mut messages).unwrap().1.is_counted());
    }

    #[tokio::test]
    async fn a_forwarded_message_waits_for_memory() {
        let memory = RequestMemory::with_budget(1 << 20);
        let (mut first, mut second) = (two_messages(&memory, false), two_messages(&memory, false));
        let unread = next(&mut first).unwrap();
        assert!(next(&mut second).is_none());
        drop(unread);
        assert_eq!(next(&mut second).unwrap().0.len(), LEN);
    }
}
