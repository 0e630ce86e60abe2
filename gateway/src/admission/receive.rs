//! Receives a request that is long or arrives slowly, within the gateway's memory budget.

use std::mem;

use bytes::Bytes;
use forebay_edge::listener;
use forebay_proto::methods::Shape;
use tokio::time::Instant;

use super::{
    memory::{self, MemoryLimiter, MemoryReservation, OutOfMemory},
    refusal::Refusal,
};
use crate::request::{
    buffered_request::{self, BufferedRequest},
    call::{Call, CallFailure},
};

/// The first message of a call, and its memory if it is long.
type FirstMessage = (Option<Bytes>, Option<MemoryReservation>);

/// The reasons why a request was not received.
pub(super) enum ReceiveError {
    /// The gateway has no memory for the request.
    Refused(Refusal),
    Failed(CallFailure),
}

impl From<CallFailure> for ReceiveError {
    fn from(failure: CallFailure) -> ReceiveError {
        ReceiveError::Failed(failure)
    }
}

/// Waits for a message that has not arrived completely, or is long. Until the gateway has memory for it, the message
/// counts towards the listener's memory. The listener closes the connections of clients that stall.
pub(super) async fn receive(
    call: &mut Call,
    memory: &MemoryLimiter,
    message_bytes_max: usize,
) -> Result<FirstMessage, ReceiveError> {
    let listener_memory = listener::RequestMemory::of(call.request.extensions()).of_request();
    let (mut bytes, mut listener_permit) = (0, listener::MemoryPermit::default());
    let reserve = |whole| {
        bytes = whole;
        if bytes > memory::SMALL {
            listener_permit = listener_memory
                .try_hold_with_reserve(bytes)
                .map_err(|_| ReceiveError::Refused(Refusal::no_memory()))?;
        }
        Ok::<(), ReceiveError>(())
    };
    let read_to_end = call.method.shape == Shape::Responses;
    let body = mem::take(call.request.body_mut());
    let BufferedRequest { message, body } =
        buffered_request::read(body, message_bytes_max, read_to_end, reserve).await?;
    *call.request.body_mut() = body;
    let mut reserved = None;
    if bytes > memory::SMALL {
        let wait_max = super::wait_limit(Instant::now(), call.deadline);
        let grown = reserved.insert(memory.empty_reservation()).grow(bytes, wait_max).await;
        grown.map_err(|OutOfMemory| ReceiveError::Refused(Refusal::no_memory()))?;
    }
    drop(listener_permit);
    call.arrived_at = Instant::now();
    Ok((message, reserved))
}
