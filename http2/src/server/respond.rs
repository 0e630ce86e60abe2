//! Calls the handler of each request, and sends its response.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode, header::CONTENT_LENGTH};
use http_body::Body;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{Connection, ResponseState, ServerStream};
use crate::{
    IncomingBody, Reason,
    incoming_body::Inbox,
    outgoing_body::{OutgoingBody, SendProgress},
};

/// Above this number of streams of which only the head has arrived, a handler waits for its message. A head
/// alone takes far less memory.
const HEAD_ONLY_HANDLERS_MAX: usize = 1000;

impl<S, H, F, B> Connection<S, H, F, B>
where
    S: AsyncRead + AsyncWrite + Unpin,
    H: FnMut(Request<IncomingBody>) -> F,
    F: Future<Output = Response<B>>,
    B: Body<Data = Bytes> + Unpin,
{
    /// Calls the handlers of incomplete requests. A client may wait for the response's head before it sends data.
    pub(super) fn call_deferred_handlers(&mut self) {
        let has_room = self.head_only_streams <= HEAD_ONLY_HANDLERS_MAX;
        if has_room && !self.parked.is_empty() {
            self.deferred.extend(std::mem::take(&mut self.parked));
        }
        while let Some(slot) = self.deferred.pop_front() {
            if !has_room && self.streams.get(slot).is_some_and(|stream| stream.is_head_only) {
                self.parked.insert(slot);
            } else if self.call_handler(slot) {
                self.poll_or_wake(slot);
            }
        }
    }

    /// Calls the handler, if this was not done yet. Returns false otherwise.
    pub(super) fn call_handler(&mut self, slot: usize) -> bool {
        let Some(stream) = self.streams.get(slot) else { return false };
        let ResponseState::Deferred(deferred) = &mut stream.response else { return false };
        let request = std::mem::take(&mut deferred.request);
        let body = if stream.inbox.is_none() && !stream.is_receiving {
            let data = std::mem::take(&mut deferred.data);
            self.wire.unacknowledged().add(data.len());
            IncomingBody::whole(data)
        } else {
            IncomingBody::streaming(self.inbox(slot).clone())
        };
        let response = self.start_handler(request.map(|()| body));
        self.streams.get(slot).expect("the slot has a stream").response = response;
        true
    }

    pub(super) fn start_handler(&mut self, request: Request<IncomingBody>) -> ResponseState<F, B> {
        self.running_handlers += 1;
        ResponseState::Running(Box::pin((self.handler)(request)), false)
    }

    /// The inbox of a request that arrives in more than one piece.
    pub(super) fn inbox(&mut self, slot: usize) -> &Arc<Inbox> {
        let Connection { wire, streams, ready_streams, .. } = self;
        let stream = streams.get(slot).expect("the slot has a stream");
        stream.inbox.get_or_insert_with(|| {
            let inbox = Inbox::new(wire.unacknowledged().clone(), wire.stream_step());
            inbox.set_stream_waker(ready_streams.waker(slot));
            if let ResponseState::Deferred(deferred) = &mut stream.response {
                inbox.put_data(std::mem::take(&mut deferred.data), false);
            }
            Arc::new(inbox)
        })
    }

    /// Does the pending work of a slot at once. If the output buffer is full, or if the slot waits for space, the work
    /// is done in the slot's turn.
    pub(super) fn poll_or_wake(&mut self, slot: usize) {
        match self.wire.is_full() || self.ready_streams.waits_for_output(slot) {
            true => self.ready_streams.waker(slot).wake(),
            false => self.poll_stream(slot),
        }
    }

    /// Does the pending work of a slot.
    fn poll_stream(&mut self, slot: usize) {
        let waker = self.ready_streams.waker(slot);
        let cx = &mut Context::from_waker(&waker);
        let Connection { wire, streams, running_handlers: count, .. } = self;
        let Some(stream) = streams.get(slot) else { return };
        if stream.is_receiving
            && let Some(by) = stream.inbox.as_ref().and_then(|inbox| inbox.take_window_increment())
        {
            stream.receive_window += by as i64;
            wire.open_window(stream.id, by);
        }
        loop {
            let id = stream.id;
            match &mut stream.response {
                ResponseState::Deferred(_) => return,
                ResponseState::Running(handler, has_begun) => {
                    *has_begun = true;
                    // A panic ends only its own stream.
                    let answered = match catch_unwind(AssertUnwindSafe(|| handler.as_mut().poll(cx))) {
                        Ok(Poll::Pending) => {
                            if std::mem::take(&mut stream.expects_continue) && stream.is_receiving {
                                wire.write_response(id, StatusCode::CONTINUE, &HeaderMap::new(), false);
                            }
                            return;
                        }
                        Ok(Poll::Ready(response)) => response,
                        Err(_) => return self.reset(id, Reason::INTERNAL_ERROR),
                    };
                    *count -= 1;
                    let (mut head, body) = answered.into_parts();
                    let is_empty = body.is_end_stream();
                    if let Some(len) = body.size_hint().exact().filter(|_| !is_empty) {
                        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| len.into());
                    }
                    let is_last = is_empty || stream.is_head;
                    wire.write_response(id, head.status, &head.headers, is_last);
                    stream.response =
                        if is_last { ResponseState::Sent } else { ResponseState::Sending(OutgoingBody::new(body)) };
                }
                ResponseState::Sending(sending) => {
                    let sent = catch_unwind(AssertUnwindSafe(|| sending.poll(id, &mut stream.window, wire, cx)));
                    match sent {
                        Ok(SendProgress::Pending) => return,
                        Ok(SendProgress::WindowExhausted) => return self.ready_streams.wait_for_window(slot),
                        Ok(SendProgress::Yield) => return waker.wake(),
                        Ok(SendProgress::Finished) => stream.response = ResponseState::Sent,
                        Ok(SendProgress::Failed(_)) | Err(_) => return self.reset(id, Reason::INTERNAL_ERROR),
                    }
                }
                ResponseState::Sent if !stream.is_receiving => {
                    streams.remove(id);
                    return;
                }
                ResponseState::Sent => {
                    // After the response, the rest of the request is not needed, unless the handler still reads it.
                    if stream.inbox.as_ref().is_none_or(|inbox| inbox.is_reader_gone()) {
                        self.reset(id, Reason::NO_ERROR);
                    }
                    return;
                }
            }
        }
    }

    /// Does the pending work of the slots that are woken now, until the turn is over. Returns false if there were none.
    /// While the output buffer is full, only handlers that have already started are polled.
    pub(super) fn poll_ready_streams(&mut self) -> bool {
        let mut made_progress = false;
        let count = if self.wire.is_full() { self.ready_streams.woken() } else { self.ready_streams.len() };
        for _ in 0..count {
            let Connection { wire, streams, ready_streams, .. } = self;
            let has_begun = |slot| {
                matches!(streams.get(slot), Some(ServerStream { response: ResponseState::Running(_, true), .. }))
            };
            let next = if wire.is_full() { ready_streams.next_without_room(has_begun) } else { ready_streams.next() };
            if let Some(slot) = next {
                self.poll_stream(slot);
                made_progress = true;
                if self.wire.is_turn_over() {
                    break;
                }
            }
        }
        made_progress
    }
}
