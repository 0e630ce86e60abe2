//! Detects when the upstream loses its leader, for clients that require one.
//!
//! etcd refuses calls with the metadata `hasleader: true` while it knows no leader. Streams that were opened with this
//! metadata end after three election timeouts without a leader. Only the members know their election timeout.
//!
//! So the gateway keeps an idle keep-alive stream with this metadata open to each member. When one of them ends because
//! the leader is lost, and no other member has a leader, the gateway ends the clients' streams too.
//!
//! etcd's clients never resume a stream that ends with "no leader", and resume it after any other UNAVAILABLE. So a
//! gateway that reaches no member, for example while a load balancer restarts, ends streams with a lost connection.

use std::time::Duration;

use forebay_edge::{Body, BoxError, grpc};
use forebay_proto::{
    Error,
    methods::{LEASE_KEEP_ALIVE, Scope},
};
use futures::{
    StreamExt as _,
    stream::{self, FuturesUnordered},
};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::StreamBody;
use tokio::{
    sync::watch,
    time::{self, Instant},
};
use tonic::Status;

use crate::{
    request::call::{Handler as _, OwnStream},
    response::{self, ResponsePart, ResponseReader},
    upstream::{LeaderReport, Upstream, UpstreamMember, call_requiring_a_leader},
};

/// How often the members are asked for a leader after they lost it.
const LOST_INTERVAL: Duration = Duration::from_millis(200);
/// Pause before a stream that ended is opened again.
const REOPEN_PAUSE: Duration = Duration::from_millis(500);
/// How often the followed members are compared with the gateway's current endpoints.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(1);
/// How often the members are asked for their leader while they have one.
const ABSENCE_INTERVAL: Duration = Duration::from_secs(1);
/// The most that one such question adds to the time without a leader.
const ABSENCE_STEP_MAX: Duration = Duration::from_secs(2);
/// How long all members may be unreachable before the leader counts as lost.
const UNREACHED_MAX: Duration = Duration::from_secs(3);
/// How long reachable members may have no leader before it counts as lost. With most settings, the members end their
/// streams earlier.
const ELECTION_MAX: Duration = Duration::from_secs(20);

/// Follows the upstream's leader through idle streams to all members.
pub(super) struct LeaderWatch {
    upstream: Upstream,
    /// The error with which streams that require a leader end, while there is none.
    lost: watch::Sender<Option<Error>>,
}

impl LeaderWatch {
    pub(super) fn new(upstream: &Upstream) -> LeaderWatch {
        LeaderWatch { upstream: upstream.clone(), lost: watch::Sender::new(None) }
    }

    /// Fails with etcd's error if the upstream has no leader. For calls that require one.
    pub(super) async fn check(&self) -> Result<(), Status> {
        match self.leader_report().await {
            LeaderReport::Leaderless => Err(Error::NoLeader.into()),
            LeaderReport::HasLeader | LeaderReport::Unknown => Ok(()),
        }
    }

    /// Returns whether the leader has been lost for so long that streams which require one must end.
    pub(super) fn is_lost(&self) -> bool {
        self.lost.borrow().is_some()
    }

    /// Resolves with the error for the client when a stream with this metadata must end because the leader is lost.
    pub(super) fn lost_by(&self, metadata: &HeaderMap) -> impl Future<Output = Status> + Send + use<> {
        let lost = grpc::requires_leader(metadata).then(|| self.lost.subscribe());
        async move {
            if let Some(mut lost) = lost
                && let Ok(error) = lost.wait_for(Option::is_some).await.map(|lost| *lost)
                && let Some(error) = error
            {
                return error.into();
            }
            std::future::pending().await
        }
    }

    /// Follows the upstream's leader until the future is dropped.
    pub(super) async fn follow(&self) {
        loop {
            tokio::select! {
                () = self.loss() => {}
                () = self.absence() => {}
            }
            loop {
                match self.leader_report().await {
                    LeaderReport::HasLeader => break,
                    LeaderReport::Leaderless => self.set_lost(Some(Error::NoLeader)),
                    LeaderReport::Unknown => self.set_lost(Some(Error::TimeoutDueToConnectionLost)),
                }
                time::sleep(LOST_INTERVAL).await;
            }
            self.set_lost(None);
        }
    }

    fn set_lost(&self, lost: Option<Error>) {
        self.lost.send_if_modified(|before| std::mem::replace(before, lost) != lost);
    }

    /// Resolves when a member ends its stream because it has had no leader for too long.
    async fn loss(&self) {
        loop {
            let members = self.upstream.members();
            let mut following: FuturesUnordered<_> = members.iter().map(lose_leader).collect();
            let replaced = async {
                while self.upstream.members() == members {
                    time::sleep(MEMBERS_INTERVAL).await;
                }
            };
            tokio::select! {
                // There is at least one member, so this waits until a member lost its leader.
                _ = following.next() => return,
                () = replaced => {}
            }
        }
    }

    /// Resolves when no member has had a leader for a long time, although no member ended its stream for that reason.
    /// This happens if the members are unreachable, or were when they lost the leader.
    async fn absence(&self) {
        let mut absent_for = Duration::ZERO;
        loop {
            let began = Instant::now();
            time::sleep(ABSENCE_INTERVAL).await;
            let absence_max = match self.leader_report().await {
                LeaderReport::HasLeader => {
                    absent_for = Duration::ZERO;
                    continue;
                }
                LeaderReport::Leaderless => ELECTION_MAX,
                LeaderReport::Unknown => UNREACHED_MAX,
            };
            // A longer step was a pause of this process, which says nothing about the members.
            absent_for += began.elapsed().min(ABSENCE_STEP_MAX);
            if absent_for >= absence_max {
                return;
            }
        }
    }

    /// Asks all members. Returns `HasLeader` if one has a leader, `Leaderless` if those that respond have none, or
    /// `Unknown` if none responds.
    async fn leader_report(&self) -> LeaderReport {
        let members = self.upstream.members();
        let mut reports: FuturesUnordered<_> = members.iter().map(UpstreamMember::leader_report).collect();
        let mut best = LeaderReport::Unknown;
        while let Some(report) = reports.next().await {
            best = best.max(report);
            if best == LeaderReport::HasLeader {
                break;
            }
        }
        best
    }
}

/// Resolves when a member that had a leader has been without one for three election timeouts.
async fn lose_leader(member: &UpstreamMember) {
    loop {
        // Wait until the member has a leader. Without one, it would refuse the stream at once, and the gateway would
        // not learn how long the leader has been missing.
        if member.leader_report().await == LeaderReport::HasLeader && ends_with_no_leader(member).await {
            return;
        }
        time::sleep(REOPEN_PAUSE).await;
    }
}

/// Opens a stream that requires a leader, and sends nothing on it. Returns whether the stream ended because the leader
/// was lost.
async fn ends_with_no_leader(member: &UpstreamMember) -> bool {
    let silence = stream::pending::<Result<Frame<bytes::Bytes>, BoxError>>();
    let mut call = call_requiring_a_leader(LEASE_KEEP_ALIVE, Body::new(StreamBody::new(silence)));
    call.request.extensions_mut().insert(OwnStream(Scope::Member));
    let Ok(response) = member.handle(call).await else { return false };
    match ResponseReader::new(*response).next().await {
        Ok(ResponsePart::End(trailers)) => Error::NoLeader.matches(&response::status(&trailers)),
        Ok(ResponsePart::Message(_)) | Err(_) => false,
    }
}
