//! The unanswered requests of one stream of lease renewals.
//!
//! etcd's Go client repeats an unanswered request twice a second. With a distant leader, these repeats would fill the
//! queue until the leases expire. So all requests that wait for the same lease get one renewal.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, OnceLock},
    time::Instant,
};

use forebay_proto::{Error, etcdserverpb::LeaseKeepAliveResponse};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

/// The most unanswered requests of one stream.
const UNANSWERED_MAX: usize = 256;
/// The same for a stream that has a permit for a long queue, which takes up to a megabyte.
const LONG_QUEUE: usize = 8192;

/// The result of a renewal, once it has ended. All requests that the renewal serves share it.
pub(super) type ResponseSlot = Arc<OnceLock<Result<Box<Renewed>, Status>>>;

pub(super) struct Renewed {
    pub(super) response: LeaseKeepAliveResponse,
    pub(super) at: Instant,
}

impl Renewed {
    /// Returns the response with the TTL that is left, because clients count it from when they receive it. Returns
    /// `None` if nothing is left. A TTL of 0 would be wrong then, because another stream may have renewed the lease.
    fn response_at(&self, now: Instant) -> Option<LeaseKeepAliveResponse> {
        let ttl = self.response.ttl - now.saturating_duration_since(self.at).as_secs().cast_signed();
        (ttl > 0 || self.response.ttl <= 0).then(|| LeaseKeepAliveResponse { ttl: ttl.max(0), ..self.response })
    }
}

/// The state of the oldest request in the queue.
pub(super) enum OldestRequest {
    /// Its renewal has not ended, or there is no request.
    Waits,
    /// It has this response, and has left the queue.
    Answered(LeaseKeepAliveResponse),
    /// It needs another renewal of this lease, because the response waited for longer than the TTL.
    Outdated(i64, ResponseSlot),
}

#[derive(Default)]
pub(super) struct RenewalQueue {
    /// One slot for each request, in order.
    unanswered: VecDeque<ResponseSlot>,
    /// The leases whose renewals have not begun, in order.
    waiting: VecDeque<i64>,
    /// The slots of these renewals.
    waiting_slots: HashMap<i64, ResponseSlot>,
    long_queue: Option<OwnedSemaphorePermit>,
}

impl RenewalQueue {
    /// Returns true if another request fits. A queue that becomes long takes a permit of `long_queues`.
    pub(super) fn make_room(&mut self, long_queues: &Arc<Semaphore>) -> bool {
        if self.unanswered.len() >= UNANSWERED_MAX && self.long_queue.is_none() {
            self.long_queue = Arc::clone(long_queues).try_acquire_owned().ok();
        }
        self.unanswered.len() < if self.long_queue.is_some() { LONG_QUEUE } else { UNANSWERED_MAX }
    }

    /// Adds a request. It does not join a running renewal, because its client may count the TTL from now.
    pub(super) fn push(&mut self, id: i64) {
        let slot = self.waiting_slots.entry(id).or_insert_with(|| {
            self.waiting.push_back(id);
            ResponseSlot::default()
        });
        self.unanswered.push_back(Arc::clone(slot));
    }

    /// Adds an error that ends the stream after the responses to the earlier requests.
    pub(super) fn push_error(&mut self, status: Status) {
        self.unanswered.push_back(Arc::new(OnceLock::from(Err(status))));
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Takes the next lease to renew, and the slot for the result.
    pub(super) fn next_waiting(&mut self) -> Option<(i64, ResponseSlot)> {
        self.waiting_slots.remove_entry(&self.waiting.pop_front()?)
    }

    /// Takes the response to the oldest request if it is ready. An error ends the stream.
    pub(super) fn poll_oldest(&mut self, now: Instant) -> Result<OldestRequest, Status> {
        let Some(result) = self.unanswered.front().and_then(|slot| slot.get()) else { return Ok(OldestRequest::Waits) };
        let renewed = result.as_ref().map_err(Status::clone)?;
        let Some(response) = renewed.response_at(now) else {
            if self.long_queue.is_some() {
                // The queue is longer than the leases last. The client opens a new stream for those that are left.
                return Err(Error::Timeout.into());
            }
            let (id, slot) = (renewed.response.id, ResponseSlot::default());
            self.unanswered[0] = Arc::clone(&slot);
            return Ok(OldestRequest::Outdated(id, slot));
        };
        self.unanswered.pop_front();
        if self.unanswered.len() < UNANSWERED_MAX / 2 && self.long_queue.take().is_some() {
            self.unanswered.shrink_to_fit();
            self.waiting.shrink_to_fit();
            self.waiting_slots.shrink_to_fit();
        }
        Ok(OldestRequest::Answered(response))
    }
}

#[cfg(test)]
mod tests {
    use std::{iter, time::Duration};

    use super::*;

    const TTL: Duration = Duration::from_secs(5);

    /// Ends a renewal successfully, and returns its lease.
    fn complete((id, slot): (i64, ResponseSlot), at: Instant) -> i64 {
        slot.get_or_init(|| {
            Ok(Box::new(Renewed { response: LeaseKeepAliveResponse { header: None, id, ttl: 5 }, at }))
        });
        id
    }

    fn complete_all(queue: &mut RenewalQueue, at: Instant) -> Vec<i64> {
        iter::from_fn(|| queue.next_waiting()).map(|renewal| complete(renewal, at)).collect()
    }

    /// The leases of the responses that are ready.
    fn answered(queue: &mut RenewalQueue, now: Instant) -> Vec<i64> {
        iter::from_fn(|| match queue.poll_oldest(now).expect("no error") {
            OldestRequest::Answered(response) => Some(response.id),
            _ => None,
        })
        .collect()
    }

    /// Adds requests while there is room, and returns their number.
    fn fill(queue: &mut RenewalQueue, long_queues: &Arc<Semaphore>) -> usize {
        (1..).map_while(|id| queue.make_room(long_queues).then(|| queue.push(id))).count()
    }

    #[test]
    fn a_response_that_had_to_wait_promises_only_what_is_left_of_the_ttl() {
        let ttl_after = |ttl, millis| {
            let renewed = Renewed { response: LeaseKeepAliveResponse { header: None, id: 1, ttl }, at: Instant::now() };
            renewed.response_at(renewed.at + Duration::from_millis(millis)).map(|response| response.ttl)
        };
        assert_eq!([900, 4_900, 5_000].map(|millis| ttl_after(5, millis)), [Some(5), Some(1), None]);
        assert_eq!(ttl_after(0, 9_000), Some(0), "a lease that is gone");
    }

    #[test]
    fn waiting_requests_for_a_lease_share_a_renewal_and_responses_keep_their_order() {
        let (mut queue, now) = (RenewalQueue::default(), Instant::now());
        queue.push(1);
        let running = queue.next_waiting().expect("a renewal");
        for id in [2, 1, 2, 1] {
            queue.push(id);
        }
        assert_eq!(complete_all(&mut queue, now), [2, 1], "no request joins the running renewal");
        assert_eq!(answered(&mut queue, now), [0; 0]);
        complete(running, now);
        assert_eq!(answered(&mut queue, now), [1, 2, 1, 2, 1]);
    }

    #[test]
    fn only_a_queue_with_a_permit_becomes_long_and_it_returns_the_permit() {
        let (long_queues, now) = (Arc::new(Semaphore::new(1)), Instant::now());
        let (mut first, mut second) = (RenewalQueue::default(), RenewalQueue::default());
        assert_eq!(fill(&mut first, &long_queues), LONG_QUEUE);
        assert_eq!(fill(&mut second, &long_queues), UNANSWERED_MAX);
        complete_all(&mut first, now);
        assert_eq!(answered(&mut first, now).len(), LONG_QUEUE);
        assert_eq!(fill(&mut second, &long_queues), LONG_QUEUE - UNANSWERED_MAX);
    }

    #[test]
    fn an_outdated_response_is_renewed_again_but_ends_a_long_queue() {
        let (mut queue, now) = (RenewalQueue::default(), Instant::now());
        queue.push(7);
        complete_all(&mut queue, now);
        let Ok(OldestRequest::Outdated(id, slot)) = queue.poll_oldest(now + TTL) else { panic!("no new renewal") };
        complete((id, slot), now + TTL);
        assert_eq!(answered(&mut queue, now + TTL), [7]);

        fill(&mut queue, &Arc::new(Semaphore::new(1)));
        complete_all(&mut queue, now);
        let error = queue.poll_oldest(now + TTL).err().expect("the end of the stream");
        assert_eq!(error.message(), Error::Timeout.message());
    }
}
