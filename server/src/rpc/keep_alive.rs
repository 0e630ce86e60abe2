//! The stream of lease renewals.
//!
//! Each renewal waits for a quorum. One client may have thousands of leases, so the renewals of a stream run at the same
//! time and share that wait. Their responses keep the order of the requests.
//!
//! etcd's Go client repeats an unanswered request twice a second. With a distant leader, these repeats would fill the
//! queue until the leases expire. So all requests that wait for the same lease get one renewal.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, OnceLock},
    time::Instant,
};

use bytes::Bytes;
use forebay_edge::{Body, Request, Response, grpc};
use forebay_proto::{
    Error,
    etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse},
};
use futures::{
    FutureExt as _, StreamExt as _,
    future::BoxFuture,
    stream::{self, FuturesUnordered},
};
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Status};

use crate::{auth::Credentials, member::Member};

/// The most unanswered requests of one stream.
const UNANSWERED_MAX: usize = 256;
/// The same for a stream that has a permit for a long queue, which takes up to a megabyte.
const LONG_QUEUE: usize = 8192;
/// The number of these permits.
pub(crate) const LONG_QUEUES_MAX: usize = 16;
/// The most running renewals of one stream on the leader.
const RUNNING_MAX: usize = 256;
/// The same on another member, where each needs a connection to the leader.
const FORWARDED_MAX: usize = 8;
/// While a member has this many running renewals, it forwards only one of each stream.
pub(crate) const FORWARDED_RENEWALS_MAX: usize = 256;

pub(super) fn keep_alive(member: &Member, request: Request) -> Response {
    let credentials = Arc::new(Member::credentials(&request));
    let (parts, body) = request.into_parts();
    let session = KeepAliveSession {
        member: member.clone(),
        credentials,
        requests: Some(grpc::Messages::new(&parts.headers, body, member.config().max_message_bytes())),
        unanswered: VecDeque::new(),
        queue: VecDeque::new(),
        queued: HashMap::new(),
        long_queue: None,
        running: FuturesUnordered::new(),
    };
    let responses =
        stream::try_unfold(session, |mut session| async move { Ok(session.next().await?.map(|next| (next, session))) });
    grpc::respond(Body::grpc_stream(responses))
}

/// The result of a renewal, once it has ended. All requests that the renewal serves share it.
type ResponseSlot = Arc<OnceLock<Result<Box<Renewed>, Status>>>;

struct Renewed {
    response: LeaseKeepAliveResponse,
    at: Instant,
}

impl Renewed {
    /// Returns the response with the TTL that is left, because clients count it from when they receive it. Returns
    /// `None` if nothing is left. A TTL of 0 would be wrong then, because another stream may have renewed the lease.
    fn response_at(&self, now: Instant) -> Option<LeaseKeepAliveResponse> {
        let ttl = self.response.ttl - now.saturating_duration_since(self.at).as_secs().cast_signed();
        (ttl > 0 || self.response.ttl <= 0).then(|| LeaseKeepAliveResponse { ttl: ttl.max(0), ..self.response })
    }
}

struct KeepAliveSession {
    member: Member,
    credentials: Arc<Credentials>,
    /// `None` after the last request.
    requests: Option<grpc::Messages<LeaseKeepAliveRequest>>,
    /// One slot for each request, in order.
    unanswered: VecDeque<ResponseSlot>,
    /// The leases whose renewals have not begun, in order.
    queue: VecDeque<i64>,
    /// The slots of these renewals.
    queued: HashMap<i64, ResponseSlot>,
    long_queue: Option<OwnedSemaphorePermit>,
    running: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl KeepAliveSession {
    /// Returns the next framed response, or `None` at the end.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            self.begin_renewals();
            if let Some(response) = self.pop_response()? {
                return Ok(Some(grpc::encode(&response)));
            }
            let has_room = self.make_room();
            let Some(requests) = self.requests.as_mut().filter(|_| has_room) else {
                match self.running.next().await {
                    Some(()) => continue,
                    None => return Ok(None),
                }
            };
            let request = tokio::select! {
                biased;
                Some(()) = self.running.next() => continue,
                () = self.member.draining() => Err(Error::Stopped.into()),
                request = requests.next() => request,
            };
            match request {
                Ok(Some(request)) => self.enqueue(request.id),
                Ok(None) => self.requests = None,
                Err(status) => self.end_with(status),
            }
        }
    }

    /// Returns the response to the oldest request if it is ready.
    fn pop_response(&mut self) -> Result<Option<LeaseKeepAliveResponse>, Status> {
        let Some(result) = self.unanswered.front().and_then(|slot| slot.get()) else { return Ok(None) };
        let renewed = result.as_ref().map_err(Status::clone)?;
        let Some(response) = renewed.response_at(Instant::now()) else {
            if self.long_queue.is_some() {
                // The queue is longer than the leases last. The client opens a new stream for those that are left.
                return Err(Error::Timeout.into());
            }
            let (id, slot) = (renewed.response.id, ResponseSlot::default());
            self.unanswered[0] = Arc::clone(&slot);
            self.begin(id, slot);
            return Ok(None);
        };
        self.unanswered.pop_front();
        if self.unanswered.len() < UNANSWERED_MAX / 2 && self.long_queue.take().is_some() {
            self.unanswered.shrink_to_fit();
            self.queue.shrink_to_fit();
            self.queued.shrink_to_fit();
        }
        Ok(Some(response))
    }

    /// Returns true if another request may be read.
    fn make_room(&mut self) -> bool {
        if self.unanswered.len() >= UNANSWERED_MAX && self.long_queue.is_none() {
            self.long_queue = Arc::clone(&self.member.0.long_renewal_queues).try_acquire_owned().ok();
        }
        self.unanswered.len() < if self.long_queue.is_some() { LONG_QUEUE } else { UNANSWERED_MAX }
    }

    /// Adds a request. It does not join a running renewal, because its client may count the TTL from now.
    fn enqueue(&mut self, id: i64) {
        let slot = self.queued.entry(id).or_insert_with(|| {
            self.queue.push_back(id);
            ResponseSlot::default()
        });
        self.unanswered.push_back(Arc::clone(slot));
    }

    /// Begins as many queued renewals as may run.
    fn begin_renewals(&mut self) {
        while let Some(&id) = self.queue.front()
            && self.running.len() < self.running_max()
        {
            self.queue.pop_front();
            let slot = self.queued.remove(&id).expect("invariant: a queued lease has a slot");
            if self.member.is_draining() {
                slot.get_or_init(|| Err(Error::Stopped.into()));
            } else {
                self.begin(id, slot);
            }
        }
    }

    fn begin(&mut self, id: i64, slot: ResponseSlot) {
        self.running.push(self.renew(id).map(move |result| _ = slot.set(result)).boxed());
    }

    fn running_max(&self) -> usize {
        match self.member.raft_status().leader == self.member.id() {
            true => RUNNING_MAX,
            false => FORWARDED_MAX.min(self.member.0.forwarded_renewals.available_permits() + 1),
        }
    }

    /// Renews one lease. The header is created first, so that its revision is not newer than the renewal.
    fn renew(&self, id: i64) -> impl Future<Output = Result<Box<Renewed>, Status>> + use<> {
        let (member, credentials) = (self.member.clone(), Arc::clone(&self.credentials));
        let (header, deadline) = (Some(member.header()), member.internal_deadline());
        let permit = Arc::clone(&member.0.forwarded_renewals).try_acquire_owned();
        async move {
            let _permit = permit;
            let caller = member.identify(&credentials, deadline).await?;
            member.auth().authorize(&caller, |rights| {
                rights.user()?;
                rights.write_lease(id, &member.lessor())
            })?;
            let ttl = member.renew(id, deadline).await?;
            Ok(Box::new(Renewed { response: LeaseKeepAliveResponse { header, id, ttl }, at: Instant::now() }))
        }
    }

    /// Ends the stream with an error, after the responses to the earlier requests.
    fn end_with(&mut self, status: Status) {
        // A client that disconnects is not a failure.
        if status.code() != Code::Cancelled && !self.member.is_draining() {
            self.member.metrics().stream_failures.with_label_values(&["receive", "lease-keepalive"]).inc();
        }
        self.requests = None;
        self.unanswered.push_back(Arc::new(OnceLock::from(Err(status))));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_response_that_had_to_wait_promises_only_what_is_left_of_the_ttl() {
        let ttl_after = |ttl, millis| {
            let renewed = Renewed { response: LeaseKeepAliveResponse { header: None, id: 1, ttl }, at: Instant::now() };
            renewed.response_at(renewed.at + Duration::from_millis(millis)).map(|response| response.ttl)
        };
        assert_eq!([900, 4_900, 5_000].map(|millis| ttl_after(5, millis)), [Some(5), Some(1), None]);
        assert_eq!(ttl_after(0, 9_000), Some(0), "a lease that is gone");
    }
}
