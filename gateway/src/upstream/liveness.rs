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
    pool::{Shared, TriedEndpoints},
    upload::Upload,
};

/// How long a member's confirmation that it has a leader stays valid.
const FRESH: Duration = Duration::from_millis(100);
/// How long a member may take to answer a leader check, the smallest call there is.
const SILENCE_MAX: Duration = Duration::from_millis(200);
/// How long a leader check stays open. A late response still shows that the member was only busy. Without it, the
/// member would count as silent until its next probe.
const QUESTION_MAX: Duration = Duration::from_secs(5);
/// How often the gateway checks the member to which a read was sent. Once the read is late, the interval doubles each
/// time, up to `LOOK_MAX`.
const LOOK: Duration = Duration::from_millis(100);
const LOOK_MAX: Duration = Duration::from_secs(1);
/// Time after which a small read is late. Its member may still believe in a leader that it can no longer reach.
const LATE: Duration = Duration::from_millis(300);
/// Maximum number of keys that a small read asks for.
const SMALL_MAX: i64 = 100;

/// A member's report about its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeaderReport {
    /// The member does not answer, or does not report it.
    Nothing,
    /// The member has no leader.
    Leaderless,
    /// The member has a leader.
    Led,
}

/// State of a member, kept up to date between its probes.
#[derive(Debug)]
pub(super) struct MemberLiveness {
    began: Instant,
    /// Time of the last response to any call, in milliseconds since `began`; 0 if there was none.
    heard_ms: AtomicU64,
    /// Time of the last report that the member has a leader, in the same form.
    led_ms: AtomicU64,
    /// Set when the member has left a leader check unanswered for too long, until it answers any call.
    is_silent: AtomicBool,
    /// Set if the member last reported that it has no leader.
    is_leaderless: AtomicBool,
    /// Set while a leader check is under way.
    is_asked: AtomicBool,
    answered: watch::Sender<LeaderReport>,
    /// Notified when another member is more useful.
    left: watch::Sender<()>,
}

impl Default for MemberLiveness {
    fn default() -> MemberLiveness {
        MemberLiveness {
            began: Instant::now(),
            heard_ms: AtomicU64::new(0),
            led_ms: AtomicU64::new(0),
            is_silent: AtomicBool::new(false),
            is_leaderless: AtomicBool::new(false),
            is_asked: AtomicBool::new(false),
            answered: watch::Sender::new(LeaderReport::Nothing),
            left: watch::Sender::new(()),
        }
    }
}

impl MemberLiveness {
    /// Records that the member has answered any call.
    pub(super) fn heard(&self) {
        self.note(&self.heard_ms);
        if self.is_silent() {
            self.is_silent.store(false, Ordering::Relaxed);
        }
    }

    /// Records the result of a probe.
    pub(super) fn probed(&self, health: &EndpointHealth) {
        self.is_leaderless.store(health.rank == EndpointRank::Leaderless, Ordering::Relaxed);
    }

    /// Returns whether the member leaves a leader check unanswered that a working member would have answered.
    pub(super) fn is_silent(&self) -> bool {
        self.is_silent.load(Ordering::Relaxed)
    }

    /// Returns the rank from the last probe, or a worse one if the member is silent or has no leader now.
    pub(super) fn rank(&self, probed: EndpointRank) -> EndpointRank {
        if self.is_silent() {
            probed.max(EndpointRank::Doubtful)
        } else if self.is_leaderless.load(Ordering::Relaxed) {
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

    /// Notifies `left` if another member, which gave the report `other`, is more useful than this one.
    fn leave_for(&self, other: LeaderReport) {
        if self.is_silent() || (other == LeaderReport::Led && self.is_leaderless.load(Ordering::Relaxed)) {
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
        moment > 0 && self.now_ms() <= moment + FRESH.as_millis() as u64
    }

    fn is_led(&self) -> bool {
        !self.is_silent() && self.is_recent(&self.led_ms)
    }
}

/// Returns a member's report about its leader. The member is not asked again if it has confirmed its leader within
/// `FRESH`.
pub(super) async fn told(endpoint: &Arc<Endpoint>) -> LeaderReport {
    let alive = &endpoint.alive;
    if !endpoint.is_connected() {
        return LeaderReport::Nothing;
    }
    if alive.is_led() {
        return LeaderReport::Led;
    }
    let mut answered = alive.answered.subscribe();
    if !alive.is_asked.swap(true, Ordering::Relaxed) {
        tokio::spawn(ask(Arc::clone(endpoint)));
    }
    if alive.is_silent() {
        // Callers do not wait for a silent member. It counts as silent until it answers any call.
        return LeaderReport::Nothing;
    }
    if time::timeout(SILENCE_MAX, answered.changed()).await.is_ok() {
        return *answered.borrow();
    }
    if alive.is_recent(&alive.heard_ms) {
        // The member has just answered another call, so it is only busy.
        return LeaderReport::Led;
    }
    tracing::debug!(endpoint = %endpoint.address, "the endpoint does not respond; preferring other endpoints");
    alive.is_silent.store(true, Ordering::Relaxed);
    LeaderReport::Nothing
}

async fn ask(endpoint: Arc<Endpoint>) {
    let asked = time::timeout(QUESTION_MAX, UpstreamMember::at(Arc::clone(&endpoint)).ask()).await;
    let (alive, told) = (&endpoint.alive, asked.unwrap_or(LeaderReport::Nothing));
    if told == LeaderReport::Led {
        alive.note(&alive.led_ms);
    }
    if told != LeaderReport::Nothing {
        alive.is_leaderless.store(told == LeaderReport::Leaderless, Ordering::Relaxed);
    }
    alive.is_asked.store(false, Ordering::Relaxed);
    alive.answered.send_replace(told);
}

/// A read that can be sent to several members, because it changes nothing and its request is completely buffered.
#[derive(Clone, Copy)]
pub(super) struct HedgedRead<'a> {
    pub(super) method: &'static Method,
    pub(super) head: &'a request::Parts,
    pub(super) message: &'a Bytes,
    pub(super) deadline: Option<Instant>,
    /// Position at which the search for an endpoint begins.
    pub(super) turn: usize,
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
type FittestMember<'a> = (LeaderReport, &'a Arc<Endpoint>, TriedEndpoints);

/// The response to a read, or the error and the endpoint that failed.
type ReadOutcome = Result<Box<Response>, (ExchangeError, Arc<Endpoint>)>;

impl Shared {
    /// Returns whether there are several members and the call may be sent to more than one.
    pub(super) fn may_ask_several(&self, method: &Method) -> bool {
        let is_harmless =
            method.effect == Effect::Read && method.shape == Shape::Unary && method.scope == Scope::Cluster;
        is_harmless && self.endpoints.load().len() > 1
    }

    /// Returns `tried` plus the endpoints that a call should avoid because they are of no use now. If no endpoint is
    /// usable, returns only `tried`, and the call is sent as usual.
    pub(super) async fn without_unfit(&self, scope: Scope, turn: usize, tried: TriedEndpoints) -> TriedEndpoints {
        let endpoints = Arc::clone(&self.endpoints.load());
        let is_fit = |endpoint: &Arc<Endpoint>| endpoints.len() == 1 || endpoint.alive.is_led();
        if self.candidate(&endpoints, scope, turn, tried).is_none_or(is_fit) {
            return tried;
        }
        self.fittest(&endpoints, scope, turn, tried).boxed().await.map_or(tried, |(_, _, unfit)| unfit)
    }

    /// Asks all endpoints outside `tried` at the same time. Returns the first one whose member has a leader, or else
    /// the first one whose member answers, and adds all endpoints before it to `tried`.
    async fn fittest<'e>(
        &self,
        endpoints: &'e [Arc<Endpoint>],
        scope: Scope,
        turn: usize,
        tried: TriedEndpoints,
    ) -> Option<FittestMember<'e>> {
        let (mut rest, mut asked) = (tried, FuturesOrdered::new());
        while let Some(endpoint) = self.candidate(endpoints, scope, turn, rest) {
            rest.add(endpoint);
            asked.push_back(async move { (told(endpoint).await, endpoint) });
        }
        let (mut best, mut before) = (None::<FittestMember<'e>>, tried);
        while let Some((told, endpoint)) = asked.next().await {
            if told > best.map_or(LeaderReport::Nothing, |(told, ..)| told) {
                best = Some((told, endpoint, before));
            }
            // Member-specific calls do not need a leader.
            if told == LeaderReport::Led || (told == LeaderReport::Leaderless && scope == Scope::Member) {
                break;
            }
            before.add(endpoint);
        }
        if let Some((best, ..)) = best {
            endpoints.iter().for_each(|endpoint| endpoint.alive.leave_for(best));
        }
        best
    }

    /// Sends a read to a member, and also to another one if the first is slow or of no use. If all of them fail,
    /// returns the last error.
    pub(super) fn read<'a>(
        &'a self,
        read: HedgedRead<'a>,
        place: ConnectionSlot,
        mut tried: TriedEndpoints,
    ) -> BoxFuture<'a, ReadOutcome> {
        async move {
            let endpoint = Arc::clone(&place.connection.endpoint);
            tried.add(&endpoint);
            let mut first = std::pin::pin!(self.send(read, place));
            let other = tokio::select! {
                biased;
                answered = &mut first => return answered,
                other = self.in_place_of(&endpoint, read, tried) => other,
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
    async fn in_place_of(&self, asked: &Arc<Endpoint>, read: HedgedRead<'_>, tried: TriedEndpoints) -> ConnectionSlot {
        let (began, mut pause) = (Instant::now(), LOOK);
        loop {
            time::sleep(pause).await;
            let endpoints = Arc::clone(&self.endpoints.load());
            let (told, other) = futures::join!(told(asked), self.fittest(&endpoints, Scope::Cluster, read.turn, tried));
            let is_late = began.elapsed() >= LATE;
            if let Some((of_other, other, _)) = other
                && (of_other > told
                    || (is_late && of_other == LeaderReport::Led && read.is_small() && self.budget.spend()))
                && let Some(place) = other.place()
            {
                return place;
            }
            pause = if is_late { (pause * 2).min(LOOK_MAX) } else { LOOK };
        }
    }
}
