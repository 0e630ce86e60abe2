//! Sends the lease renewals of many clients on one upstream stream.
//!
//! Every client keeps a stream open to renew its leases. Clients with the same identity share one upstream stream.
//! Renewals of the same lease that wait at the same time share one upstream renewal.
//!
//! The gateway never keeps a lease alive on its own. It sends a renewal only for a client that asked for it and is
//! still connected. The response goes only to clients that asked before the renewal was sent. So a lease whose clients
//! are gone expires at the same time as without a gateway.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{
    Body, BoxError, Response,
    grpc::{self, Messages},
};
use forebay_proto::{
    Error,
    etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse},
    methods::LEASE_KEEP_ALIVE,
};
use futures::{
    FutureExt as _, StreamExt as _,
    future::BoxFuture,
    stream::{self, FuturesOrdered},
};
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::{
    sync::{mpsc, oneshot},
    time::{self, Instant},
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

use super::{leader_watch::LeaderWatch, metrics::MirrorMetrics};
use crate::{
    own_calls::{caller::UpstreamCaller, identity::CallerIdentity},
    request::call::Call,
    response::{self, ResponsePart, ResponseReader},
};

/// Largest request. A renewal contains only a lease ID, so real ones are much smaller.
const REQUEST_BYTES_MAX: usize = 4096;
/// Most unanswered renewals of one client. At this limit, the gateway stops reading the client's requests.
const UNANSWERED_MAX: usize = 128;
/// If a stream ends with "no leader" sooner than this, it was refused and never had a leader to lose.
const REFUSED_MAX: Duration = Duration::from_secs(1);
/// How long a shared stream stays open without renewals.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The upstream streams that clients share. Clones share them too.
#[derive(Clone)]
pub(super) struct LeaseRenewals(Arc<RenewalStreams>);

struct RenewalStreams {
    caller: UpstreamCaller,
    leader: Arc<LeaderWatch>,
    metrics: MirrorMetrics,
    streams: Mutex<HashMap<StreamKey, mpsc::UnboundedSender<RenewalRequest>>>,
}

/// Clients with the same key can share a stream.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct StreamKey {
    identity: CallerIdentity,
    requires_leader: bool,
}

/// The framed response to a renewal, or the status with which the stream ended.
type RenewalResult = Result<Bytes, Status>;

/// A renewal that a client asked for. When the client disconnects, the receiver of `answer` is dropped.
struct RenewalRequest {
    lease: i64,
    answer: oneshot::Sender<RenewalResult>,
}

impl LeaseRenewals {
    pub(super) fn new(caller: UpstreamCaller, leader: Arc<LeaderWatch>, metrics: MirrorMetrics) -> LeaseRenewals {
        LeaseRenewals(Arc::new(RenewalStreams { caller, leader, metrics, streams: Mutex::default() }))
    }

    /// Serves one client's keep-alive stream.
    pub(super) fn serve(&self, call: Box<Call>) -> Response {
        let (head, body) = call.request.into_parts();
        let requires_leader = grpc::requires_leader(&head.headers);
        let client = RenewalSession {
            renewals: self.clone(),
            key: StreamKey { identity: CallerIdentity::of(&head.headers), requires_leader },
            requests: Some(Messages::new(&head.headers, body, REQUEST_BYTES_MAX)),
            unanswered: FuturesOrdered::new(),
            lost_leader: self.0.leader.lost_by(&head.headers).boxed(),
        };
        let answers =
            stream::try_unfold(
                client,
                |mut client| async move { Ok(client.next().await?.map(|answer| (answer, client))) },
            );
        grpc::respond(Body::grpc_stream(answers))
    }

    fn enqueue(&self, key: &StreamKey, lease: i64) -> oneshot::Receiver<RenewalResult> {
        self.0.metrics.renewal_requested();
        let (answer, answered) = oneshot::channel();
        let mut request = RenewalRequest { lease, answer };
        let mut streams = self.0.streams.lock();
        if let Some(open) = streams.get(key) {
            match open.send(request) {
                Ok(()) => return answered,
                // The stream ended on its own. Open another one.
                Err(returned) => request = returned.0,
            }
        }
        let (sender, receiver) = mpsc::unbounded_channel();
        // This cannot fail, because the receiver still exists.
        let _ = sender.send(request);
        streams.insert(key.clone(), sender);
        tokio::spawn(run(Arc::clone(&self.0), key.clone(), receiver));
        answered
    }
}

/// The keep-alive stream of one client.
struct RenewalSession {
    renewals: LeaseRenewals,
    key: StreamKey,
    /// `None` after the client has closed its side.
    requests: Option<Messages<LeaseKeepAliveRequest>>,
    /// In the order of the requests, which is also the order of the responses.
    unanswered: FuturesOrdered<oneshot::Receiver<RenewalResult>>,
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
                    return answer.unwrap_or_else(|_| Err(Error::TimeoutDueToConnectionLost.into())).map(Some);
                }
                request = request, if listening => match request? {
                    Some(request) => {
                        let response = self.renewals.enqueue(&self.key, request.id);
                        self.unanswered.push_back(response);
                    }
                    None => self.requests = None,
                },
                lost = &mut self.lost_leader => return Err(lost),
            }
        }
    }
}

/// Runs one shared stream until it is idle or breaks.
async fn run(shared: Arc<RenewalStreams>, key: StreamKey, mut requests: mpsc::UnboundedReceiver<RenewalRequest>) {
    let began = Instant::now();
    let mut leases = PendingRenewals::default();
    let end = match follow(&shared, &key, &mut requests, &mut leases).await {
        Ok(()) => return,
        // Report a lost connection instead of a lost leader in two cases. A stream that was just opened met an
        // election, which the clients' own streams would have survived. If other members have a leader, only the
        // connection is lost.
        Err(end)
            if end.message() == Error::NoLeader.message()
                && (began.elapsed() < REFUSED_MAX || shared.leader.check().await.is_ok()) =>
        {
            Error::TimeoutDueToConnectionLost.into()
        }
        Err(end) => end,
    };
    // New requests open another stream. Requests that are already here get the status of this one.
    requests.close();
    while let Some(RenewalRequest { answer, .. }) = requests.recv().await {
        let _ = answer.send(Err(end.clone()));
    }
    leases.end(&end);
}

async fn follow(
    shared: &RenewalStreams,
    key: &StreamKey,
    requests: &mut mpsc::UnboundedReceiver<RenewalRequest>,
    leases: &mut PendingRenewals,
) -> Result<(), Status> {
    let Some(first) = requests.recv().await else { return Ok(()) };
    // Unbounded, but it never holds more than one renewal of each lease.
    let (renewals, sent) = mpsc::unbounded_channel::<Result<Frame<Bytes>, BoxError>>();
    let renew = |id: i64| {
        shared.metrics.renewal_sent();
        // If the stream is broken, reading the next response fails too.
        let _ = renewals.send(Ok(Frame::data(grpc::encode(&LeaseKeepAliveRequest { id }))));
    };
    leases.enqueue(first).map(renew);
    let body = Body::new(StreamBody::new(UnboundedReceiverStream::new(sent)));
    let caller = shared.caller.with_leader_required(key.requires_leader);
    // This may take long. Without a leader, etcd waits for one before it answers the first renewal, and then reports
    // that there is none.
    let mut replies: ResponseReader = caller.stream(LEASE_KEEP_ALIVE, body, &key.identity).await?;
    loop {
        tokio::select! {
            biased;
            reply = replies.next() => match reply {
                Ok(ResponsePart::Message(message)) => {
                    if let Some(lease) = leases.on_response(&message)? {
                        renew(lease);
                    }
                }
                Ok(ResponsePart::End(trailers)) => return Err(response::status(&trailers)),
                Err(_) => return Err(Error::TimeoutDueToConnectionLost.into()),
            },
            next = requests.recv() => match next {
                Some(next) => {
                    leases.enqueue(next).map(renew);
                }
                None => return Ok(()),
            },
            () = time::sleep(IDLE_MAX), if leases.is_idle() => {
                let mut streams = shared.streams.lock();
                // No request can arrive while this is locked.
                if requests.is_empty() {
                    streams.remove(key);
                    return Ok(());
                }
            }
        }
    }
}

/// The renewals of one shared stream, and the clients that wait for them.
#[derive(Default)]
struct PendingRenewals {
    /// Leases whose renewal was sent, in the order in which etcd answers.
    in_flight: VecDeque<i64>,
    waiting: HashMap<i64, LeaseWaiters>,
}

#[derive(Default)]
struct LeaseWaiters {
    /// Clients that asked before the current renewal was sent.
    now: Vec<oneshot::Sender<RenewalResult>>,
    /// Clients that asked after it was sent. They need another renewal.
    next: Vec<oneshot::Sender<RenewalResult>>,
}

impl PendingRenewals {
    /// Adds a client's request. Returns the lease if a renewal must be sent now.
    fn enqueue(&mut self, request: RenewalRequest) -> Option<i64> {
        let RenewalRequest { lease, answer } = request;
        let waiting = self.waiting.entry(lease).or_default();
        if !waiting.now.is_empty() {
            waiting.next.push(answer);
            return None;
        }
        waiting.now.push(answer);
        self.in_flight.push_back(lease);
        Some(lease)
    }

    /// Passes the upstream's response to the clients that waited for it. Returns the lease if another renewal must be
    /// sent, for clients that asked meanwhile.
    fn on_response(&mut self, message: &Bytes) -> Result<Option<i64>, Status> {
        let answered = LeaseKeepAliveResponse::decode(message.clone()).map(|response| response.id);
        let lease = self.in_flight.pop_front().filter(|lease| answered == Ok(*lease));
        let lease = lease.ok_or_else(|| Status::internal("the upstream answered a renewal that was not sent"))?;
        let waiting = self.waiting.get_mut(&lease).expect("a pending renewal has waiters");
        let frame = grpc::framed(message);
        for answer in std::mem::take(&mut waiting.now) {
            let _ = answer.send(Ok(frame.clone()));
        }
        // Do not renew the lease for clients that are gone.
        waiting.now = std::mem::take(&mut waiting.next);
        waiting.now.retain(|answer| !answer.is_closed());
        if waiting.now.is_empty() {
            self.waiting.remove(&lease);
            return Ok(None);
        }
        self.in_flight.push_back(lease);
        Ok(Some(lease))
    }

    fn end(self, status: &Status) {
        for answer in self.waiting.into_values().flat_map(|waiting| waiting.now.into_iter().chain(waiting.next)) {
            let _ = answer.send(Err(status.clone()));
        }
    }

    fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn renewal(lease: i64) -> (RenewalRequest, oneshot::Receiver<RenewalResult>) {
        let (answer, answered) = oneshot::channel();
        (RenewalRequest { lease, answer }, answered)
    }

    fn renewed(id: i64) -> Bytes {
        LeaseKeepAliveResponse { id, ttl: 10, ..Default::default() }.encode_to_vec().into()
    }

    #[test]
    fn b42_a_renewal_answers_only_earlier_requests() {
        let mut leases = PendingRenewals::default();
        let (first, mut first_answered) = renewal(5);
        assert_eq!(leases.enqueue(first), Some(5), "sent at once");
        let (second, mut second_answered) = renewal(5);
        let (third, mut third_answered) = renewal(5);
        assert_eq!((leases.enqueue(second), leases.enqueue(third)), (None, None), "they wait for the next");
        assert_eq!(leases.on_response(&renewed(5)).unwrap(), Some(5), "which is sent for both");
        assert!(first_answered.try_recv().unwrap().is_ok());
        assert!(second_answered.try_recv().is_err());
        assert_eq!(leases.on_response(&renewed(5)).unwrap(), None);
        assert!(second_answered.try_recv().unwrap().is_ok() && third_answered.try_recv().unwrap().is_ok());
        assert!(leases.is_idle());
    }

    #[test]
    fn b42_nothing_is_renewed_for_a_client_that_has_gone() {
        let mut leases = PendingRenewals::default();
        let (first, _first) = renewal(5);
        leases.enqueue(first);
        let (gone, answered) = renewal(5);
        leases.enqueue(gone);
        drop(answered);
        assert_eq!(leases.on_response(&renewed(5)).unwrap(), None);
        assert!(leases.is_idle());
    }

    #[test]
    fn a_response_out_of_order_is_an_error() {
        let mut leases = PendingRenewals::default();
        let (five, _five) = renewal(5);
        let (six, _six) = renewal(6);
        leases.enqueue(five);
        leases.enqueue(six);
        assert!(leases.on_response(&renewed(6)).is_err());
    }
}
