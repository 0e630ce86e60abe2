//! The stream of lease renewals.
//!
//! Each renewal waits for a quorum. One client may have thousands of leases, so the renewals of a stream run at the
//! same time and share that wait. Their responses keep the order of the requests.

mod queue;

use std::{sync::Arc, time::Instant};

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
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use self::queue::{OldestRequest, RenewalQueue, Renewed, ResponseSlot};
use crate::{auth::Credentials, member::Member};

/// The number of streams that may have a long queue.
pub(crate) const LONG_QUEUES_MAX: usize = 16;
/// The most running renewals of one stream on the leader.
const RUNNING_MAX: usize = 256;
/// The same on another member, where each needs a connection to the leader.
const FORWARDED_MAX: usize = 8;
/// While a member has this many forwarded renewals, it forwards only one of each stream.
pub(crate) const FORWARDED_RENEWALS_MAX: usize = 256;

pub(super) fn keep_alive(member: &Member, request: Request) -> Response {
    let credentials = Arc::new(Member::credentials(&request));
    let (parts, body) = request.into_parts();
    let session = KeepAliveSession {
        member: member.clone(),
        credentials,
        requests: Some(grpc::Messages::new(&parts.headers, body, member.config().max_message_bytes())),
        queue: RenewalQueue::default(),
        running: FuturesUnordered::new(),
    };
    let responses =
        stream::try_unfold(session, |mut session| async move { Ok(session.next().await?.map(|next| (next, session))) });
    grpc::respond(Body::grpc_stream(responses))
}

struct KeepAliveSession {
    member: Member,
    credentials: Arc<Credentials>,
    /// `None` after the last request.
    requests: Option<grpc::Messages<LeaseKeepAliveRequest>>,
    queue: RenewalQueue,
    running: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl KeepAliveSession {
    /// Returns the next framed response, or `None` at the end.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            self.begin_renewals();
            match self.queue.poll_oldest(Instant::now())? {
                OldestRequest::Answered(response) => return Ok(Some(grpc::encode(&response))),
                OldestRequest::Outdated(id, slot) => self.begin(id, slot),
                OldestRequest::Waits => {}
            }
            let has_room = self.queue.make_room(&self.member.0.long_renewal_queues);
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
                Ok(Some(request)) => self.queue.push(request.id),
                Ok(None) => self.requests = None,
                Err(status) => self.end_with(status),
            }
        }
    }

    /// Begins as many queued renewals as may run.
    fn begin_renewals(&mut self) {
        while self.queue.has_waiting()
            && self.running.len() < self.running_max()
            && let Some((id, slot)) = self.queue.next_waiting()
        {
            if self.member.is_draining() {
                slot.get_or_init(|| Err(Error::Stopped.into()));
            } else {
                self.begin(id, slot);
            }
        }
    }

    fn begin(&mut self, id: i64, slot: ResponseSlot) {
        let renewal = self.renew(id).map(move |result| _ = slot.set(result));
        if self.is_on_leader() {
            return self.running.push(renewal.boxed());
        }
        // The stream is not polled while its client does not read. A forwarded renewal must end even then, because it
        // holds permits that all clients share.
        self.running.push(AbortOnDropHandle::new(tokio::spawn(renewal)).map(drop).boxed());
    }

    fn is_on_leader(&self) -> bool {
        self.member.raft_status().leader == self.member.id()
    }

    fn running_max(&self) -> usize {
        match self.is_on_leader() {
            true => RUNNING_MAX,
            false => FORWARDED_MAX.min(self.member.0.forwarded_renewals.available_permits() + 1),
        }
    }

    /// Renews one lease. The header is created first, so that its revision is not newer than the renewal.
    fn renew(&self, id: i64) -> impl Future<Output = Result<Box<Renewed>, Status>> + use<> {
        let (member, credentials) = (self.member.clone(), Arc::clone(&self.credentials));
        let (header, deadline) = (Some(member.header()), member.internal_deadline());
        let permit = (!self.is_on_leader()).then(|| Arc::clone(&member.0.forwarded_renewals).try_acquire_owned());
        async move {
            let _permit = permit;
            member.authorize_renewal(&credentials, id, deadline).await?;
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
        self.queue.push_error(status);
    }
}
