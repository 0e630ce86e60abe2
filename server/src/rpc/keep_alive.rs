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
use tonic::{Code, Status};

use crate::{auth::Credentials, member::Member};

/// The most unanswered requests of one stream.
const UNANSWERED_MAX: usize = 8192;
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
        running: FuturesUnordered::new(),
    };
    let responses =
        stream::try_unfold(session, |mut session| async move { Ok(session.next().await?.map(|next| (next, session))) });
    grpc::respond(Body::grpc_stream(responses))
}

/// The framed response of a renewal, once it has ended. All requests that the renewal serves share it.
type ResponseSlot = Arc<OnceLock<Result<Bytes, Status>>>;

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
    running: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl KeepAliveSession {
    /// Returns the next framed response, or `None` at the end.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            self.begin_renewals();
            if let Some(slot) = self.unanswered.pop_front_if(|slot| slot.get().is_some()) {
                return slot.get().cloned().transpose();
            }
            let Some(requests) = self.requests.as_mut().filter(|_| self.unanswered.len() < UNANSWERED_MAX) else {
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
                self.running.push(self.renew(id).map(move |response| _ = slot.set(response)).boxed());
            }
        }
    }

    fn running_max(&self) -> usize {
        match self.member.raft_status().leader == self.member.id() {
            true => RUNNING_MAX,
            false => FORWARDED_MAX.min(self.member.0.forwarded_renewals.available_permits() + 1),
        }
    }

    /// Renews one lease. The header is created first, so that its revision is not newer than the renewal.
    fn renew(&self, id: i64) -> impl Future<Output = Result<Bytes, Status>> + use<> {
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
            Ok(grpc::encode(&LeaseKeepAliveResponse { header, id, ttl }))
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
