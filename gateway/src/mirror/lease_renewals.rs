//! Sends the lease renewals of many clients on few upstream streams.
//!
//! Every client keeps a stream open to renew its leases. Clients with the same identity share a [`pool`] of upstream
//! streams. Renewals of the same lease that wait at the same time share one upstream renewal.
//!
//! The gateway never keeps a lease alive on its own. It sends a renewal only for a client that asked for it and is
//! still connected. The response goes only to clients that asked before the renewal was sent. So a lease whose clients
//! are gone expires at the same time as without a gateway.

mod pending;
mod pool;

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{
    Body, BoxError, Response,
    grpc::{self, Messages},
};
use forebay_proto::{Error, etcdserverpb::LeaseKeepAliveRequest, methods::LEASE_KEEP_ALIVE};
use futures::{
    FutureExt as _, StreamExt as _,
    future::BoxFuture,
    stream::{self, FuturesOrdered},
};
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::{self, Instant},
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

use self::{
    pending::{RenewalRequest, RenewalResult},
    pool::{ClientId, NewStream, StreamId, StreamPool},
};
use super::{leader_watch::LeaderWatch, metrics::MirrorMetrics};
use crate::{
    own_calls::{caller::UpstreamCaller, identity::CallerIdentity},
    request::call::Call,
    response::{self, ResponsePart},
};

/// Largest request. A renewal contains only a lease ID, so real ones are much smaller.
const REQUEST_BYTES_MAX: usize = 4096;
/// Most unanswered renewals of one client. At this limit, the gateway stops reading the client's requests.
const UNANSWERED_MAX: usize = 128;
/// If a stream ends with "no leader" sooner than this, it was refused and never had a leader to lose.
const REFUSED_MAX: Duration = Duration::from_secs(1);
/// How long an upstream stream stays open without renewals.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// With more pools than this, one without clients keeps no streams. A client that logs in for each renewal would
/// otherwise take all streams of the upstream.
const IDLE_POOLS_MAX: usize = 16;

/// The upstream streams that clients share. Clones share them too.
#[derive(Clone)]
pub(super) struct LeaseRenewals(Arc<RenewalStreams>);

struct RenewalStreams {
    caller: UpstreamCaller,
    leader: Arc<LeaderWatch>,
    metrics: MirrorMetrics,
    pools: Mutex<HashMap<StreamKey, StreamPool>>,
    /// The source of IDs for clients and streams.
    ids: AtomicU64,
}

/// Clients with the same key can share a stream.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct StreamKey {
    identity: CallerIdentity,
    requires_leader: bool,
}

impl LeaseRenewals {
    pub(super) fn new(caller: UpstreamCaller, leader: Arc<LeaderWatch>, metrics: MirrorMetrics) -> LeaseRenewals {
        LeaseRenewals(Arc::new(RenewalStreams {
            caller,
            leader,
            metrics,
            pools: Mutex::default(),
            ids: AtomicU64::new(0),
        }))
    }

    /// Serves one client's keep-alive stream.
    pub(super) fn serve(&self, call: Box<Call>, identity: CallerIdentity) -> Response {
        let (head, body) = call.request.into_parts();
        let requires_leader = grpc::requires_leader(&head.headers);
        let client = RenewalSession {
            renewals: self.clone(),
            id: self.0.new_id(),
            key: StreamKey { identity, requires_leader },
            requests: Some(Messages::new(&head.headers, body, REQUEST_BYTES_MAX)),
            unanswered: FuturesOrdered::new(),
            streams: VecDeque::new(),
            lost_leader: self.0.leader.lost_by(&head.headers).boxed(),
        };
        self.0.with_pool(&client.key, StreamPool::add_client);
        let answers =
            stream::try_unfold(
                client,
                |mut client| async move { Ok(client.next().await?.map(|answer| (answer, client))) },
            );
        grpc::respond(Body::grpc_stream(answers))
    }

    fn enqueue(
        &self,
        key: &StreamKey,
        client: ClientId,
        waits_on: Option<StreamId>,
        lease: i64,
    ) -> (StreamId, oneshot::Receiver<RenewalResult>) {
        self.0.metrics.renewal_requested();
        let (answer, answered) = oneshot::channel();
        let request = RenewalRequest { lease, answer };
        let (id, new) = self.0.with_pool(key, |pool| pool.enqueue(client, waits_on, request, || self.0.new_id()));
        if let Some(new) = new {
            tokio::spawn(run(Arc::clone(&self.0), key.clone(), id, new));
        }
        (id, answered)
    }
}

impl RenewalStreams {
    fn new_id(&self) -> u64 {
        self.ids.fetch_add(1, Ordering::Relaxed)
    }

    /// Changes the pool of a key. A pool exists only while it has streams or clients.
    fn with_pool<T>(&self, key: &StreamKey, change: impl FnOnce(&mut StreamPool) -> T) -> T {
        let mut pools = self.pools.lock();
        let pool = pools.entry(key.clone()).or_default();
        let result = change(pool);
        if pool.is_empty() {
            pools.remove(key);
        }
        result
    }
}

/// The keep-alive stream of one client.
struct RenewalSession {
    renewals: LeaseRenewals,
    id: ClientId,
    key: StreamKey,
    /// `None` after the client has closed its side.
    requests: Option<Messages<LeaseKeepAliveRequest>>,
    /// In the order of the requests, which is also the order of the responses.
    unanswered: FuturesOrdered<oneshot::Receiver<RenewalResult>>,
    /// The lease and the upstream stream of each of them.
    streams: VecDeque<(i64, StreamId)>,
    /// Resolves when the client must be told that the leader is lost, even if it sends no renewal.
    lost_leader: BoxFuture<'static, Status>,
}

impl RenewalSession {
    /// Returns the next response, or `None` at the end.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            let listening = self.requests.is_some() && self.unanswered.len() < UNANSWERED_MAX;
            if !listening && self.unanswered.is_empty() {
                return Ok(None);
            }
            let request = async {
                match &mut self.requests {
                    Some(requests) => requests.next().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                Some(answer) = self.unanswered.next() => {
                    self.streams.pop_front();
                    return answer.unwrap_or_else(|_| Err(Error::TimeoutDueToConnectionLost.into())).map(Some);
                }
                request = request, if listening => match request? {
                    Some(request) => {
                        let waits_on = self.streams.iter().rfind(|sent| sent.0 == request.id).map(|sent| sent.1);
                        let (stream, response) = self.renewals.enqueue(&self.key, self.id, waits_on, request.id);
                        self.streams.push_back((request.id, stream));
                        self.unanswered.push_back(response);
                    }
                    None => self.requests = None,
                },
                lost = &mut self.lost_leader => return Err(lost),
            }
        }
    }
}

impl Drop for RenewalSession {
    fn drop(&mut self) {
        // The pool sees from the closed channels that this client is gone.
        self.unanswered = FuturesOrdered::new();
        for (_, id) in self.streams.drain(..) {
            self.renewals.0.with_pool(&self.key, |pool| pool.abort_if_abandoned(id));
        }
        let keeps_idle = self.renewals.0.pools.lock().len() <= IDLE_POOLS_MAX;
        self.renewals.0.with_pool(&self.key, |pool| pool.remove_client(keeps_idle));
    }
}

/// Runs one upstream stream until it is idle or breaks.
async fn run(shared: Arc<RenewalStreams>, key: StreamKey, id: StreamId, stream: NewStream) {
    let began = Instant::now();
    let ended = tokio::select! {
        ended = follow(&shared, &key, id, stream.leases) => ended,
        Ok(()) = stream.aborted => return,
    };
    let Err(end) = ended else { return };
    let unanswered = shared.with_pool(&key, |pool| pool.close(id));
    // Report a lost connection instead of a lost leader in two cases. A stream that was just opened met an election,
    // which the clients' own streams would have survived. If other members have a leader, only the connection is lost.
    let is_connection_lost =
        Error::NoLeader.matches(&end) && (began.elapsed() < REFUSED_MAX || shared.leader.check().await.is_ok());
    unanswered.end(&if is_connection_lost { Error::TimeoutDueToConnectionLost.into() } else { end });
}

async fn follow(
    shared: &RenewalStreams,
    key: &StreamKey,
    id: StreamId,
    leases: mpsc::UnboundedReceiver<i64>,
) -> Result<(), Status> {
    let metrics = shared.metrics.clone();
    let renewals = UnboundedReceiverStream::new(leases).map(move |id| {
        metrics.renewal_sent();
        Ok::<_, BoxError>(Frame::data(grpc::encode(&LeaseKeepAliveRequest { id })))
    });
    let caller = shared.caller.with_leader_required(key.requires_leader);
    // This may take long. Without a leader, etcd waits for one before it answers the first renewal, and then reports
    // that there is none.
    let mut replies = caller.stream(LEASE_KEEP_ALIVE, Body::new(StreamBody::new(renewals)), &key.identity).await?;
    loop {
        match time::timeout(IDLE_MAX, replies.next()).await {
            Ok(Ok(ResponsePart::Message(message))) => shared.with_pool(key, |pool| pool.on_response(id, &message))?,
            Ok(Ok(ResponsePart::End(trailers))) => return Err(response::status(&trailers)),
            Ok(Err(_)) => return Err(Error::TimeoutDueToConnectionLost.into()),
            Err(_) if shared.with_pool(key, |pool| (!pool.is_busy(id)).then(|| pool.close(id))).is_some() => {
                return Ok(());
            }
            Err(_) => {}
        }
    }
}
