//! The layer before the upstream: each request takes a seat, in fair order.
//!
//! The layer stands below every layer that can respond without the upstream, so only requests that reach the upstream
//! take a seat. A call without an [`AdmittedRequest`] is the gateway's own and takes none.
//!
//! Some upstreams respond to a read of one key in the first poll. A member in this process does so if it need not
//! contact other members. Such a read would give its seat back immediately, so it takes none and does not queue.
//!
//! While most seats are free, a small request is only counted. Some small requests still take the full path, so that
//! the gateway keeps measuring how the upstream copes with its load.

use std::{
    cell::Cell,
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{Body, BoxError, Response, grpc, listener::RequestMemory, trace};
use forebay_policies::{RejectReason, Rpc, SeatRequest, Work, adaptive::UpstreamOutcome};
use forebay_proto::{Error, KeyRange, methods::Shape};
use futures::FutureExt as _;
use http_body::{Frame, SizeHint};
use tokio::time::Instant;
use tonic::Code;

use super::seats::{Seat, SeatFeedback, Seats};
use crate::{
    admission::{
        Admission,
        active_policy::{LONG_SCANS, LONG_WRITES},
        memory::{MemoryReservation, OutOfMemory, RESPONSE_WINDOW, SMALL},
        outage::{self, OutageDetector, WriteStallDetector},
        refusal::{Refusal, RefusalKind},
    },
    clock::now,
    request::{
        admitted::AdmittedRequest,
        call::{Call, CallFailure, Handler, has_passed_upstream, waiting_call_bytes},
    },
    response,
    upstream::Upstream,
};

/// A write of at least this size also takes seats for long writes: one for each multiple of this size.
const LONG_WRITE: usize = 100 << 10;
/// A scan of at least this size also takes seats for long scans, in the same way.
const LONG_SCAN: u64 = 4 << 20;

/// One of this many small requests takes the full path although most seats are free. The number is prime, so that a
/// client that repeats a short sequence of reads and writes has each of them measured.
const SAMPLED: u32 = 17;

/// The shortest call whose end at its caller's deadline says something about load. etcd answers "request timed out"
/// then, however short the deadline was.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The name of the trace span that covers the wait for a seat.
const WAIT_SPAN: &str = "wait for a seat";

/// The permits that a request holds until the upstream has responded.
struct SeatedRequest {
    seat: Seat,
    /// The seats of a long scan and of a long write.
    additional_seats: Vec<Seat>,
    /// Memory for a response that is not small.
    reserved: Option<MemoryReservation>,
    /// The time at which the upstream could begin with the request.
    began: std::time::Instant,
}

/// Gives each request a seat before it goes to the upstream.
pub(crate) struct SeatLayer<S> {
    inner: S,
    admission: Admission,
    upstream: Upstream,
    outages: OutageDetector,
    write_stalls: WriteStallDetector,
    /// True if the last read of one key that took a seat was answered in its first poll.
    responds_immediately: AtomicBool,
}

impl<S> SeatLayer<S> {
    pub(crate) fn new(inner: S, admission: Admission, upstream: Upstream) -> SeatLayer<S> {
        let outages = OutageDetector::new(&admission, upstream.clone());
        let (write_stalls, responds_immediately) = Default::default();
        SeatLayer { inner, admission, upstream, outages, write_stalls, responds_immediately }
    }

    /// Returns true if memory is reserved for the response before the request is sent. A member in this process makes
    /// its own reservation.
    fn reserves_memory(&self, admitted: &AdmittedRequest) -> bool {
        admitted.rpc.work() == Work::Read
            && response_memory(admitted) > SMALL
            && self.admission.0.local_member.is_none()
    }

    /// The response to a request that got no seat.
    fn refused(&self, admitted: &AdmittedRequest, rejected: RejectReason) -> Box<Response> {
        let reason = match rejected {
            RejectReason::QueueFull => "queue-full",
            RejectReason::TimedOut => "queue-timeout",
            RejectReason::Overloaded => "overload",
        };
        let rule = admitted.policy.policy.rule(admitted.class.rule);
        let level = admitted.policy.policy.level(admitted.class.level);
        let kind = match admitted.rpc.work() {
            Work::Write | Work::Control if self.write_stalls.check(&self.upstream) => RefusalKind::Stalled,
            _ => RefusalKind::RetryAfter(level.max_wait),
        };
        Refusal { rule: rule.name.as_str().into(), reason, kind }.response()
    }

    /// Waits for every permit that a request needs. The error is the response to a request that did not get them.
    /// `scanned` is the number of bytes that the upstream loads at once for it.
    async fn acquire(
        &self,
        admitted: &AdmittedRequest,
        scanned: u64,
        deadline: Option<Instant>,
    ) -> Result<SeatedRequest, Box<Response>> {
        let shared = &self.admission.0;
        let (policy, level, kind) = (&admitted.policy.policy, admitted.class.level, admitted.rpc.work());
        let flow = policy.flow(admitted.class.rule, &admitted.request());
        let seats = seats_of(admitted);
        let arrived_at = Instant::now();
        let wait_max = crate::admission::wait_limit(arrived_at, deadline);
        let arrived_at = arrived_at.into_std();
        let written = if kind == Work::Write { admitted.bytes() } else { 0 };
        if written >= LONG_WRITE {
            admitted.policy.long_writes.set_limit(LONG_WRITES * self.upstream.distance_factor());
        }
        let long_work = [
            (&admitted.policy.long_scans, (scanned / LONG_SCAN).min(LONG_SCANS.into()) as u32),
            (&admitted.policy.long_writes, (written / LONG_WRITE).min(LONG_WRITES as usize) as u32),
        ];
        let (mut additional_seats, mut waited) = (Vec::new(), Duration::ZERO);
        let entry = |seats, waited| SeatRequest {
            level,
            flow,
            seats,
            bytes: admitted.bytes(),
            wait_max: wait_max.saturating_sub(waited),
        };
        let refused = |rejected, waited_before| {
            admitted.waits.seat(match rejected {
                RejectReason::QueueFull => waited_before,
                RejectReason::TimedOut | RejectReason::Overloaded => now().saturating_duration_since(arrived_at),
            });
            self.refused(admitted, rejected)
        };
        for (pool, seats) in long_work.into_iter().filter(|(_, seats)| *seats > 0) {
            let taken = pool.take(arrived_at + waited, entry(seats, waited)).boxed().await;
            let seat = taken.map_err(|rejected| refused(rejected, waited))?;
            waited += seat.waited;
            additional_seats.push(seat);
        }
        let span = trace::part(WAIT_SPAN);
        let taken = seats.take(arrived_at + waited, entry(admitted.cost.seats, waited)).await;
        drop(span);
        let seat = taken.map_err(|rejected| refused(rejected, waited))?;
        waited += seat.waited;
        let mut began = arrived_at + waited;
        admitted.waits.seat(waited);
        shared.metrics.waited_for_seat(waited);
        let mut reserved = None;
        if self.reserves_memory(admitted) {
            let reserved = reserved.insert(shared.memory.empty_reservation());
            if admitted.waits.memory(reserved.grow(response_memory(admitted), wait_max)).boxed().await.is_err() {
                return Err(Refusal::no_memory().response());
            }
            began = now();
        }
        Ok(SeatedRequest { seat, additional_seats, reserved, began })
    }
}

impl<S: Handler> Handler for SeatLayer<S> {
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        // A stream holds no seat, because its messages are charged one by one. A call that waits for other clients
        // holds none either: those clients may need the seat to let the call continue.
        let holds_a_seat = |rpc: Rpc| call.method.shape != Shape::Duplex && !rpc.waits_for_clients();
        let admitted = match &call.admitted {
            Some(admitted) if holds_a_seat(admitted.rpc) => Arc::clone(admitted),
            _ => return self.inner.handle(call).await,
        };
        let deadline = call.deadline;
        let mut response_future = pin!(async {
            match call.request.extensions().get::<RequestMemory>() {
                Some(memory) if self.reserves_memory(&admitted) => memory.mark_as_counted(),
                // Thousands of its calls may have queued before the client stopped reading.
                Some(memory) if memory.exceeds_backlog() => return Err(CallFailure::Refused(memory.refuse().into())),
                _ => {}
            }
            self.inner.handle(call).await
        });
        let reads_one_key = admitted.rpc == Rpc::Range
            && response_memory(&admitted) <= SMALL
            && admitted.summary.as_ref().is_some_and(|summary| matches!(summary.keys[..], [KeyRange::Key(_)]));
        if reads_one_key && self.responds_immediately.load(Ordering::Relaxed) {
            return match futures::poll!(&mut response_future) {
                Poll::Ready(response) => response,
                Poll::Pending => {
                    // The read has begun, so it continues without a seat. Later reads take seats again.
                    self.responds_immediately.store(false, Ordering::Relaxed);
                    response_future.await
                }
            };
        }
        if admitted.range().is_some_and(|range| range.is_reversed) && self.admission.0.may_front_etcd() {
            admitted.is_reversed_by_etcd.store(true, Ordering::Relaxed);
        }
        let scanned = self.admission.0.scanned_bytes(&admitted);
        if is_small(&admitted)
            && scanned < LONG_SCAN
            && !is_sampled()
            && let Some(_seat) = seats_of(&admitted).take_free(admitted.class.level)
        {
            drop(trace::part(WAIT_SPAN));
            return response_future.await;
        }
        let SeatedRequest { seat, mut additional_seats, reserved, began } =
            match self.acquire(&admitted, scanned, deadline).boxed().await {
                Ok(seated) => seated,
                Err(_) if self.outages.has_outage() => {
                    // The call keeps its message during the pause, so there is none without memory for that.
                    let mut kept = self.admission.0.memory.empty_reservation();
                    return Err(match kept.grow(waiting_call_bytes(admitted.bytes()), Duration::ZERO).boxed().await {
                        Ok(()) => outage::failure(deadline).boxed().await,
                        Err(OutOfMemory) => CallFailure::Unreachable,
                    });
                }
                Err(refused) => return Ok(refused),
            };
        admitted.sent_at.get_or_init(|| began);
        let mut polls = 0;
        // One write that hangs at a silent member would keep all long writes from the other members.
        let is_long_write = admitted.rpc.work() == Work::Write && admitted.bytes() >= LONG_WRITE;
        let mut silence = is_long_write.then(|| self.upstream.member_falls_silent().boxed());
        let polled = poll_fn(|cx| {
            polls += 1;
            if silence.take_if(|silence| silence.poll_unpin(cx).is_ready()).is_some() {
                additional_seats.clear();
            }
            response_future.as_mut().poll(cx)
        });
        let response = polled.await;
        if reads_one_key && polls == 1 && response.is_ok() {
            self.responds_immediately.store(true, Ordering::Relaxed);
        }
        let now = now();
        let duration = now.saturating_duration_since(began);
        let is_cut_off =
            duration < TIMEOUT_MIN && deadline.is_some_and(|deadline| has_passed_upstream(deadline, now.into()));
        let is_measured = !is_cut_off && !self.outages.explains(duration);
        let feedback = outcome(admitted.rpc, &response).filter(|_| is_measured).map(|outcome| SeatFeedback {
            duration,
            units: admitted.cost.units,
            outcome,
        });
        // When the response's head arrives, the upstream has done the work, so the seat is released here. The rest of
        // the response only needs memory, however slowly the client reads.
        seat.release(now, feedback);
        drop(additional_seats);
        let response = response?;
        Ok(match reserved {
            Some(_reserved) => response.map(|inner| Body::new(MemoryBoundBody { inner, _reserved })).into(),
            None => response,
        })
    }
}

/// Returns true if the request needs one seat only, and no memory that is worth counting.
fn is_small(admitted: &AdmittedRequest) -> bool {
    admitted.cost.seats == 1 && admitted.bytes() < LONG_WRITE && response_memory(admitted) <= SMALL
}

/// Returns true for the first call, and then for one in [`SAMPLED`]. Each thread counts for itself, so that no cache
/// line is shared.
fn is_sampled() -> bool {
    thread_local!(static CALLS: Cell<u32> = const { Cell::new(0) });
    CALLS.replace((CALLS.get() + 1) % SAMPLED) == 0
}

/// The seats for requests of this kind.
fn seats_of(admitted: &AdmittedRequest) -> &Arc<Seats> {
    match admitted.rpc.work() {
        Work::Read | Work::Stream => &admitted.policy.reads,
        Work::Write | Work::Control => &admitted.policy.writes,
    }
}

/// The most memory that the response will need here, as far as admission could predict.
fn response_memory(admitted: &AdmittedRequest) -> usize {
    usize::try_from(admitted.cost.load).map_or(RESPONSE_WINDOW, |load| load.min(RESPONSE_WINDOW))
}

/// Tells from the response how the upstream copes with its load. Refusals of bad requests are faster than normal
/// responses, so they say nothing about load.
fn outcome(rpc: Rpc, response: &Result<Box<Response>, CallFailure>) -> Option<UpstreamOutcome> {
    if !matches!(rpc, Rpc::Range | Rpc::Put | Rpc::DeleteRange | Rpc::Txn) {
        return None;
    }
    let Ok(response) = response else { return None };
    if response.body().whole().is_some() {
        return Some(UpstreamOutcome::Served);
    }
    let Some(code) = grpc::code(response.headers()) else { return Some(UpstreamOutcome::Served) };
    let text = response::status(response.headers());
    let overloaded = Error::TooManyRequests.matches(&text)
        || code == Code::Unavailable && text.message().starts_with(Error::Timeout.message());
    overloaded.then_some(UpstreamOutcome::Overloaded)
}

/// A response body that keeps its memory reservation until it was sent.
struct MemoryBoundBody {
    inner: Body,
    _reserved: MemoryReservation,
}

impl http_body::Body for MemoryBoundBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Pin::new(&mut self.inner).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
