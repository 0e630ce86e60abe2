//! Detects members that are of no use although their connections are open.
//!
//! The member's process may be stopped, the network path to it may be cut, or it may have lost contact with the other
//! members. HTTP/2 pings detect the first two only after many seconds, because etcd treats frequent pings as an attack.
//! Probes are far apart as well.
//!
//! Before a call that cannot be repeated is sent, the member is asked whether it has a leader, unless it has just
//! confirmed that. A read is sent at once. It also goes to another member if the first one is of no use or takes too
//! long.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{Body, Response, grpc};
use forebay_policies::Rpc;
use forebay_proto::{
    etcdserverpb::RangeRequest,
    methods::{Effect, Method, Scope, Shape},
};
use futures::{
    FutureExt as _, StreamExt as _,
    future::{self, BoxFuture, Either},
    stream::FuturesOrdered,
};
use http::request;
use prost::Message as _;
use tokio::{
    sync::watch,
    time::{self, Instant},
};

use super::{
    connection::ConnectionSlot,
    endpoint::{Endpoint, EndpointHealth, EndpointRank},
    exchange::{ExchangeError, exchange},
    forward::outbound,
    member::UpstreamMember,
    pool::{PoolState, TriedEndpoints},
    upload::Upload,
};

/// How long a member's confirmation that it has a leader stays valid.
const LEADER_VALID_FOR: Duration = Duration::from_millis(100);
/// How long a member may take to answer a leader check, the smallest call there is.
pub(super) const SILENCE_MAX: Duration = Duration::from_millis(200);
/// How long a leader check stays open. A late response still shows that the member was only busy. Without it, the
/// member would count as silent until its next probe.
const LEADER_CHECK_MAX: Duration = Duration::from_secs(5);
/// How often the gateway checks the member to which a read was sent. Once the read is late, the interval doubles each
/// time, up to `CHECK_INTERVAL_MAX`.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Time after which a small read is late. Its member may still believe in a leader that it can no longer reach.
const LATE: Duration = Duration::from_millis(300);
/// Maximum number of keys that a small read asks for.
const SMALL_MAX: i64 = 100;

/// A member's report about its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeaderReport {
    /// The member does not answer, or does not report it.
    Unknown,
    /// The member has no leader.
    Leaderless,
    /// The member has a leader.
    HasLeader,
}

/// State of a member, kept up to date between its probes.
#[derive(Debug)]
pub(super) struct MemberLiveness {
    began: Instant,
    /// Time of the last response to any call, in milliseconds since `began`; 0 if there was none.
    last_response_ms: AtomicU64,
    /// Time of the last report that the member has a leader, in the same form.
    leader_confirmed_ms: AtomicU64,
    /// The time until which other members are preferred, in the same form.
    avoided_until_ms: AtomicU64,
    /// Time at which the member had left a leader check unanswered for too long, in the same form. Any response resets
    /// it to 0.
    silent_since_ms: AtomicU64,
    /// Set if the member last reported that it has no leader.
    is_leaderless: AtomicBool,
    /// Set while a leader check is under way.
    is_checking: AtomicBool,
    answered: watch::Sender<LeaderReport>,
    /// Notified when another member is more useful.
    left: watch::Sender<()>,
    /// Notified when the streams of clients must move. Each of these streams has a receiver.
    client_streams: watch::Sender<()>,
}

impl Default for MemberLiveness {
    fn default() -> MemberLiveness {
        MemberLiveness {
            began: Instant::now(),
            last_response_ms: AtomicU64::new(0),
            leader_confirmed_ms: AtomicU64::new(0),
            avoided_until_ms: AtomicU64::new(0),
            silent_since_ms: AtomicU64::new(0),
            is_leaderless: AtomicBool::new(false),
            is_checking: AtomicBool::new(false),
            answered: watch::Sender::new(LeaderReport::Unknown),
            left: watch::Sender::new(()),
            client_streams: watch::Sender::new(()),
        }
    }
}

impl MemberLiveness {
    /// Records that the member has answered any call.
    pub(super) fn record_response(&self) {
        self.note(&self.last_response_ms);
        if self.is_silent() {
            self.silent_since_ms.store(0, Ordering::Relaxed);
        }
    }

    /// Records the result of a probe.
    pub(super) fn probed(&self, health: &EndpointHealth) {
        self.is_leaderless.store(health.rank == EndpointRank::Leaderless, Ordering::Relaxed);
    }

    /// Returns whether the member leaves a leader check unanswered that a working member would have answered.
    pub(super) fn is_silent(&self) -> bool {
        self.silent_since_ms.load(Ordering::Relaxed) > 0
    }

    /// Returns how long the member has been silent; zero if it is not.
    pub(super) fn silent_for(&self) -> Duration {
        match self.silent_since_ms.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since => SILENCE_MAX + Duration::from_millis(self.now_ms().saturating_sub(since)),
        }
    }

    /// Returns whether the member last reported that it has no leader.
    pub(super) fn is_leaderless(&self) -> bool {
        self.is_leaderless.load(Ordering::Relaxed)
    }

    /// Makes calls prefer other members for this time.
    pub(super) fn avoid(&self, duration: Duration) {
        self.avoided_until_ms.fetch_max(self.now_ms() + duration.as_millis() as u64, Ordering::Relaxed);
    }

    /// Returns the rank from the last probe, or a worse one if the member is silent, avoided or has no leader now.
    pub(super) fn rank(&self, probed: EndpointRank) -> EndpointRank {
        let avoided_until_ms = self.avoided_until_ms.load(Ordering::Relaxed);
        if self.is_silent() || (avoided_until_ms > 0 && self.now_ms() < avoided_until_ms) {
            probed.max(EndpointRank::Doubtful)
        } else if self.is_leaderless() {
            probed.max(EndpointRank::Leaderless)
        } else {
            probed
        }
    }

    /// Waits until another member is more useful. Streams that any member can serve should then move there.
    pub(super) async fn left(&self) {
        // The sender lives in `self`, so waiting cannot fail.
        let _ = self.left.subscribe().changed().await;
    }

    /// Registers the stream of a client. The future resolves when the stream must move to another member.
    pub(super) fn add_client_stream(&self) -> impl Future<Output = ()> + use<> {
        let mut moved = self.client_streams.subscribe();
        async move { _ = moved.changed().await }
    }

    pub(super) fn has_client_streams(&self) -> bool {
        self.client_streams.receiver_count() > 0
    }

    pub(super) fn move_client_streams(&self) {
        self.client_streams.send_replace(());
    }

    /// Notifies `left` if another member, which gave the report `other`, is more useful than this one.
    fn leave_for(&self, other: LeaderReport) {
        if self.is_silent() || (other == LeaderReport::HasLeader && self.is_leaderless()) {
            self.left.send_replace(());
        }
    }

    /// Returns the milliseconds since `began`, plus 1 because 0 stands for "never".
    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64 + 1
    }

    fn note(&self, moment: &AtomicU64) {
        moment.store(self.now_ms(), Ordering::Relaxed);
    }

    fn is_recent(&self, moment: &AtomicU64) -> bool {
        let moment = moment.load(Ordering::Relaxed);
        moment > 0 && self.now_ms() <= moment + LEADER_VALID_FOR.as_millis() as u64
    }

    fn has_recent_leader(&self) -> bool {
        !self.is_silent() && self.is_recent(&self.leader_confirmed_ms)
    }
}

/// Returns a member's report about its leader. The member is not asked again if it has confirmed its leader within
/// `LEADER_VALID_FOR`.
pub(super) async fn leader_report(endpoint: &Arc<Endpoint>) -> LeaderReport {
    let liveness = &endpoint.liveness;
    if !endpoint.is_connected() {
        return LeaderReport::Unknown;
    }
    if liveness.has_recent_leader() {
        return LeaderReport::HasLeader;
    }
    let mut answered = liveness.answered.subscribe();
    if !liveness.is_checking.swap(true, Ordering::Relaxed) {
        tokio::spawn(check_leader(Arc::clone(endpoint)));
    }
    if liveness.is_silent() {
        // Callers do not wait for a silent member. It counts as silent until it answers any call.
        return LeaderReport::Unknown;
    }
    if time::timeout(SILENCE_MAX, answered.changed()).await.is_ok() {
        return *answered.borrow();
    }
    if liveness.is_recent(&liveness.last_response_ms) {
        // The member has just answered another call, so it is only busy, and its last report holds.
        return if liveness.is_leaderless() { LeaderReport::Leaderless } else { LeaderReport::HasLeader };
    }
    tracing::debug!(endpoint = %endpoint.address, "the endpoint does not respond; preferring other endpoints");
    liveness.note(&liveness.silent_since_ms);
    LeaderReport::Unknown
}

async fn check_leader(endpoint: Arc<Endpoint>) {
    let result = time::timeout(LEADER_CHECK_MAX, UpstreamMember::at(Arc::clone(&endpoint)).check_leader()).await;
    let (liveness, report) = (&endpoint.liveness, result.unwrap_or(LeaderReport::Unknown));
    if report == LeaderReport::HasLeader {
        liveness.note(&liveness.leader_confirmed_ms);
    }
    if report != LeaderReport::Unknown {
        liveness.is_leaderless.store(report == LeaderReport::Leaderless, Ordering::Relaxed);
    }
    liveness.is_checking.store(false, Ordering::Relaxed);
    liveness.answered.send_replace(report);
}

/// A read that can be sent to several members, because it changes nothing and its request is completely buffered.
#[derive(Clone, Copy)]
pub(super) struct HedgedRead<'a> {
    pub(super) method: &'static Method,
    pub(super) head: &'a request::Parts,
    pub(super) message: &'a Bytes,
    pub(super) deadline: Option<Instant>,
    /// Position at which the search for an endpoint begins.
    pub(super) start_index: usize,
}

impl HedgedRead<'_> {
    /// Returns whether the read costs another member very little. A large read may be late only because its member is
    /// still working on it.
    fn is_small(&self) -> bool {
        let message = self.message.get(grpc::PREFIX..).unwrap_or_default();
        self.method.rpc != Rpc::Range
            || RangeRequest::decode(message).is_ok_and(|range| {
                range.range_end.is_empty() || range.count_only || (1..=SMALL_MAX).contains(&range.limit)
            })
    }
}

/// The chosen member's report, its endpoint, and the endpoints that the call should avoid.
type BestMember<'a> = (LeaderReport, &'a Arc<Endpoint>, TriedEndpoints);

/// The response to a read, or the error and the endpoint that failed.
type ReadOutcome = Result<Box<Response>, (ExchangeError, Arc<Endpoint>)>;

impl PoolState {
    /// Returns whether there are several members and the call may be sent to more than one.
    pub(super) fn may_hedge(&self, method: &Method) -> bool {
        let is_harmless =
            method.effect == Effect::Read && method.shape == Shape::Unary && method.scope == Scope::Cluster;
        is_harmless && self.endpoints.load().len() > 1
    }

    /// Returns `tried` plus the endpoints that a call should avoid because they are of no use now. If no endpoint is
    /// usable, returns only `tried`, and the call is sent as usual.
    pub(super) async fn with_unusable(
        &self,
        scope: Scope,
        start_index: usize,
        tried: TriedEndpoints,
    ) -> TriedEndpoints {
        let endpoints = Arc::clone(&self.endpoints.load());
        let is_usable = |endpoint: &Arc<Endpoint>| endpoints.len() == 1 || endpoint.liveness.has_recent_leader();
        if self.candidate(&endpoints, scope, start_index, tried).is_none_or(is_usable) {
            return tried;
        }
        self.best_member(&endpoints, scope, start_index, tried).boxed().await.map_or(tried, |(_, _, unusable)| unusable)
    }

    /// Asks all endpoints outside `tried` at the same time. Returns the first one whose member has a leader, or else
    /// the first one whose member answers, and adds all endpoints before it to `tried`.
    async fn best_member<'e>(
        &self,
        endpoints: &'e [Arc<Endpoint>],
        scope: Scope,
        start_index: usize,
        tried: TriedEndpoints,
    ) -> Option<BestMember<'e>> {
        let (mut rest, mut reports) = (tried, FuturesOrdered::new());
        while let Some(endpoint) = self.candidate(endpoints, scope, start_index, rest) {
            rest.add(endpoint);
            reports.push_back(async move { (leader_report(endpoint).await, endpoint) });
        }
        let (mut best, mut before) = (None::<BestMember<'e>>, tried);
        while let Some((report, endpoint)) = reports.next().await {
            if report > best.map_or(LeaderReport::Unknown, |(report, ..)| report) {
                best = Some((report, endpoint, before));
            }
            // Member-specific calls do not need a leader.
            if report == LeaderReport::HasLeader || (report == LeaderReport::Leaderless && scope == Scope::Member) {
                break;
            }
            before.add(endpoint);
        }
        if let Some((best, ..)) = best {
            endpoints.iter().for_each(|endpoint| endpoint.liveness.leave_for(best));
        }
        best
    }

    /// Sends a read to a member, and also to another one if the first is slow or of no use. If all of them fail,
    /// returns the last error.
    pub(super) fn read<'a>(
        &'a self,
        read: HedgedRead<'a>,
        slot: ConnectionSlot,
        mut tried: TriedEndpoints,
    ) -> BoxFuture<'a, ReadOutcome> {
        async move {
            let endpoint = Arc::clone(&slot.connection.endpoint);
            tried.add(&endpoint);
            let mut first = std::pin::pin!(self.send(read, slot));
            let other = tokio::select! {
                biased;
                answered = &mut first => return answered,
                other = self.wait_for_hedge(&endpoint, read, tried) => other,
            };
            self.metrics.retried("silent");
            match future::select(first, self.read(read, other, tried)).await {
                Either::Left((Err(_), second)) => second.await,
                Either::Right((Err(_), first)) => first.await,
                Either::Left((answered, _)) | Either::Right((answered, _)) => answered,
            }
        }
        .boxed()
    }

    async fn send(&self, read: HedgedRead<'_>, ConnectionSlot { connection, permit }: ConnectionSlot) -> ReadOutcome {
        let endpoint = &connection.endpoint;
        let broken = |end| (end, Arc::clone(endpoint));
        let mut upload = Upload::new(read.method, Body::full(read.message.clone()), self.message_bytes_max);
        upload.prime().await.map_err(|failure| broken(ExchangeError::Ended(failure)))?;
        let head = outbound(read.head, &endpoint.address, read.deadline);
        let answered = exchange(&connection, permit, read.method, head, upload).await;
        answered.map_err(|(end, _)| broken(end)).inspect(|_| connection.served())
    }

    /// Waits until a read should also be sent to another member, and returns a connection to that member.
    async fn wait_for_hedge(
        &self,
        first_endpoint: &Arc<Endpoint>,
        read: HedgedRead<'_>,
        tried: TriedEndpoints,
    ) -> ConnectionSlot {
        let (began, mut pause) = (Instant::now(), CHECK_INTERVAL);
        loop {
            time::sleep(pause).await;
            let endpoints = Arc::clone(&self.endpoints.load());
            let (report, other) = futures::join!(
                leader_report(first_endpoint),
                self.best_member(&endpoints, Scope::Cluster, read.start_index, tried)
            );
            let is_late = began.elapsed() >= LATE;
            if let Some((other_report, other, _)) = other
                && (other_report > report
                    || (is_late && other_report == LeaderReport::HasLeader && read.is_small() && self.budget.spend()))
                && let Some(slot) = other.pick_connection()
            {
                return slot;
            }
            pause = if is_late { (pause * 2).min(CHECK_INTERVAL_MAX) } else { CHECK_INTERVAL };
        }
    }
}
