//! State that the feed, the reads and the watches of a mirror share.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwapOption;
use forebay_edge::process_memory::resident;
use forebay_keyspace::{
    cold::ValueError,
    mirror::MirrorReader,
    watch::{Hub, HubStats},
};
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::{self, Instant},
};

use super::{
    MirrorConfig,
    leader_watch::LeaderWatch,
    metrics::MirrorMetrics,
    reads::{quorum_read_batcher::QuorumReadBatcher, revision_waiters::RevisionWaiters},
    watches::catch_up_limiter::CatchUpLimiter,
};
use crate::{
    monotonic_reads::rollback_detector::{Rollback, RollbackDetector},
    own_calls::{caller::UpstreamCaller, identity::CallerIdentity},
};

/// How long after its end a JWT may still be that of a login of a moment ago.
const JUST_OUTDATED: Duration = Duration::from_secs(10);

/// Oldest state that may answer a serializable read. Everything that the upstream committed earlier than this is
/// included.
pub(super) const STALENESS_MAX: Duration = Duration::from_secs(1);

/// A message that needs more memory than this is written only if the process has room for it.
const UNCHECKED_BYTES_MAX: usize = 16 << 20;

/// The shared state of one mirror.
pub(super) struct MirrorState {
    pub(super) caller: UpstreamCaller,
    pub(super) leader: Arc<LeaderWatch>,
    pub(super) rollback_detector: Arc<RollbackDetector>,
    pub(super) quorum_reads: QuorumReadBatcher,
    /// The free part of [`MirrorConfig::waiting_bytes_max`] for gets and for lists, in KiB.
    pub(super) room_for_gets: Semaphore,
    pub(super) room_for_lists: Semaphore,
    pub(super) catch_ups: CatchUpLimiter,
    pub(super) metrics: MirrorMetrics,
    /// See [`MirrorConfig::has_common_name`].
    has_common_name: bool,
    /// See [`MirrorConfig::process_bytes_max`].
    process_bytes_max: u64,
    /// The mirror, while it may serve requests.
    serving: ArcSwapOption<ServingMirror>,
    /// The last rollback of the upstream, until the feed has handled it.
    rollback: watch::Sender<Option<Rollback>>,
    /// Tells new streams whether waiting for a mirror makes sense.
    availability: watch::Sender<Availability>,
    /// Each increment ends all streams that the mirror serves.
    stream_generation: watch::Sender<u64>,
    /// Tells the feed to request a progress notification.
    pub(super) progress_wanted: Notify,
    /// See [`MirrorState::is_following`].
    following: AtomicBool,
    /// When `following` last changed.
    following_changed_at: Mutex<Instant>,
    /// False from an outage of the upstream until its history was compared with the mirror.
    pub(super) is_verified: watch::Sender<bool>,
    /// The revision of the upstream's users and roles, while it is known. Only JWTs show it.
    pub(super) auth_revision: watch::Sender<Option<u64>>,
    /// The revisions before it, each with the time at which it ended, for [`JUST_OUTDATED`].
    past_auth_revisions: Mutex<VecDeque<(u64, Instant)>>,
    /// See [`MirrorConfig::rechecks_watches`].
    pub(super) rechecks_watches: bool,
    /// The gateway's token that the upstream last accepted in a heartbeat, and the time of that.
    pub(super) accepted_token: Mutex<Option<(CallerIdentity, Instant)>>,
}

/// Tells a new stream whether it can expect a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Availability {
    /// The mirror is being filled.
    Filling,
    Serving,
    /// There will be no mirror until an operator changes something.
    None,
}

/// A mirror that may serve requests.
pub(super) struct ServingMirror {
    pub(super) reader: MirrorReader,
    pub(super) hub: Hub,
    pub(super) reached: Arc<RevisionWaiters>,
}

impl MirrorState {
    pub(super) fn new(
        caller: UpstreamCaller,
        leader: Arc<LeaderWatch>,
        config: &MirrorConfig,
        metrics: MirrorMetrics,
    ) -> Arc<MirrorState> {
        Arc::new_cyclic(|state: &std::sync::Weak<MirrorState>| {
            let rollback_detector = Arc::new(RollbackDetector::default());
            let state = state.clone();
            let report_rollback = move |rollback| {
                if let Some(state) = state.upgrade() {
                    state.report_rollback(rollback);
                }
            };
            MirrorState {
                quorum_reads: QuorumReadBatcher::new(
                    caller.for_mirror(),
                    Arc::clone(&rollback_detector),
                    report_rollback,
                    metrics.clone(),
                ),
                caller,
                leader,
                rollback_detector,
                catch_ups: CatchUpLimiter::default(),
                metrics,
                room_for_gets: Semaphore::new(config.waiting_bytes_max >> 10),
                room_for_lists: Semaphore::new(config.waiting_bytes_max >> 10),
                has_common_name: config.has_common_name,
                process_bytes_max: config.process_bytes_max,
                rechecks_watches: config.rechecks_watches,
                serving: ArcSwapOption::empty(),
                rollback: watch::Sender::new(None),
                availability: watch::Sender::new(Availability::Filling),
                stream_generation: watch::Sender::new(0),
                progress_wanted: Notify::new(),
                following_changed_at: Mutex::new(Instant::now()),
                following: AtomicBool::new(false),
                is_verified: watch::Sender::new(true),
                auth_revision: watch::Sender::new(None),
                past_auth_revisions: Mutex::default(),
                accepted_token: Mutex::new(None),
            }
        })
    }

    /// Fails if the process has no room for a message that needs this many bytes at once.
    pub(super) fn check_memory(&self, needed: usize) -> Result<(), ValueError> {
        if needed <= UNCHECKED_BYTES_MAX {
            return Ok(());
        }
        let left = self.process_bytes_max.saturating_sub(resident().unwrap_or(0));
        let limit = usize::try_from(left).unwrap_or(usize::MAX).max(UNCHECKED_BYTES_MAX);
        if needed <= limit { Ok(()) } else { Err(ValueError::NoMemory { needed, limit }) }
    }

    /// Returns the mirror if it may serve requests now.
    pub(super) fn serving(&self) -> Option<Arc<ServingMirror>> {
        self.serving.load_full()
    }

    /// Returns whether results from `serving` may still be sent to clients.
    pub(super) fn is_serving(&self, serving: &Arc<ServingMirror>) -> bool {
        self.serving.load().as_ref().is_some_and(|now| Arc::ptr_eq(now, serving))
    }

    /// Lets this mirror serve requests, unless a rollback was reported since it was listed.
    pub(super) fn serve(&self, serving: &Arc<ServingMirror>) {
        // `report_rollback` takes the same lock.
        self.rollback.send_if_modified(|rollback| {
            if rollback.is_none() {
                self.is_verified.send_replace(true);
                self.serving.store(Some(Arc::clone(serving)));
                self.metrics.set_serving(true);
                self.availability.send_replace(Availability::Serving);
            }
            false
        });
    }

    /// Stops serving from the mirror until the next call of [`MirrorState::serve`].
    pub(super) fn suspend(&self) {
        self.serving.store(None);
        self.metrics.set_serving(false);
        self.metrics.set_watch_counts(&HubStats::default());
        self.availability.send_replace(Availability::Filling);
    }

    /// Records that there will be no mirror for a while.
    pub(super) fn set_unavailable(&self) {
        self.availability.send_replace(Availability::None);
    }

    /// Returns whether there is a mirror, or will soon be one.
    pub(super) fn is_expected(&self) -> bool {
        *self.availability.borrow() != Availability::None
    }

    /// Waits until the mirror is filled, for at most `at_most`. Returns early if there will be no mirror.
    ///
    /// The wait is worth it for a stream: once passed on, it cannot move to the mirror without ending.
    pub(super) async fn wait_until_serving(&self, at_most: Duration) -> Option<Arc<ServingMirror>> {
        let mut availability = self.availability.subscribe();
        let decided = availability.wait_for(|availability| *availability != Availability::Filling);
        let _ = tokio::time::timeout(at_most, decided).await;
        self.serving()
    }

    /// Resolves once a mirror serves requests, or the gateway is gone.
    pub(super) fn next_serving(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut availability = self.availability.subscribe();
        async move { drop(availability.wait_for(|availability| *availability == Availability::Serving).await) }
    }

    /// Reports a rollback of the upstream. The mirror stops serving at once.
    pub(super) fn report_rollback(&self, rollback: Rollback) {
        self.rollback.send_modify(|pending| {
            self.suspend();
            *pending = Some(rollback);
        });
    }

    /// Returns the rollback that the feed has not handled yet.
    pub(super) fn pending_rollback(&self) -> Option<Rollback> {
        *self.rollback.borrow()
    }

    /// Subscribes to rollbacks. The first value is the current one.
    pub(super) fn rollbacks(&self) -> watch::Receiver<Option<Rollback>> {
        self.rollback.subscribe()
    }

    /// Discards everything that was learnt from the upstream.
    pub(super) fn forget(&self) {
        self.rollback_detector.forget();
        self.quorum_reads.forget_last_round();
        self.rollback.send_replace(None);
    }

    /// Ends the streams that the mirror serves. Their clients resume them.
    pub(super) fn end_streams(&self) {
        self.stream_generation.send_modify(|count| *count += 1);
    }

    /// Returns whether the mirror reaches a revision of the upstream in time. The upstream is asked for progress,
    /// because the revision may have changed only keys that are not mirrored.
    pub(super) async fn reach(&self, serving: &ServingMirror, revision: i64, wait_max: Duration) -> bool {
        if serving.reached.revision() >= revision {
            return true;
        }
        self.progress_wanted.notify_one();
        time::timeout(wait_max, serving.reached.wait(revision)).await.is_ok()
    }

    /// Resolves when a stream that `serving` begins to serve now must end.
    pub(super) fn streams_ended(&self, serving: &Arc<ServingMirror>) -> impl Future<Output = ()> + Send + use<> {
        let mut stream_generation = self.stream_generation.subscribe();
        // The mirror may have been dropped just before the subscription.
        if !self.is_serving(serving) {
            stream_generation.mark_changed();
        }
        async move {
            // An error means that the mirror was dropped, which ends its streams too.
            let _ = stream_generation.changed().await;
        }
    }

    /// Returns the identity with which the upstream is asked about a client's call.
    pub(super) fn identity_of(&self, metadata: &HeaderMap) -> CallerIdentity {
        if self.has_common_name { CallerIdentity::beside_common_name(metadata) } else { CallerIdentity::of(metadata) }
    }

    /// Returns whether the upstream may know the caller as a user. Then the user's permissions must be checked.
    pub(super) fn may_be_user(&self, identity: &CallerIdentity) -> bool {
        !identity.is_anonymous() || self.has_common_name
    }

    /// Returns whether the upstream watch is open and a quorum has responded since it was opened. If not, the upstream
    /// may have been restored, and the response of a single member would not show that.
    pub(super) fn is_following(&self) -> bool {
        self.following.load(Ordering::SeqCst)
    }

    /// See [`MirrorState::is_following`].
    pub(super) fn set_following(&self, following: bool) {
        if self.following.swap(following, Ordering::SeqCst) != following {
            *self.following_changed_at.lock() = Instant::now();
        }
        if !following {
            self.set_auth_revision(None);
        }
    }

    /// Returns true if a member was lost or has come back after this time. Behind a load balancer, only the upstream
    /// watch shows that.
    pub(super) fn has_lost_member_since(&self, time: Instant) -> bool {
        *self.following_changed_at.lock() > time || self.caller.upstream().has_lost_member_within(time.elapsed())
    }

    pub(super) fn set_auth_revision(&self, revision: Option<u64>) {
        let known = *self.auth_revision.borrow();
        if let Some(ended) = known.filter(|_| known < revision) {
            let mut past = self.past_auth_revisions.lock();
            past.retain(|(_, ended_at)| ended_at.elapsed() < JUST_OUTDATED);
            past.push_back((ended, Instant::now()));
        }
        self.auth_revision.send_if_modified(|known| std::mem::replace(known, revision) != revision);
    }

    /// Returns true if a JWT of this revision may have been valid within [`JUST_OUTDATED`].
    pub(super) fn may_be_just_outdated(&self, revision: u64) -> bool {
        let known = *self.auth_revision.borrow();
        let past = self.past_auth_revisions.lock();
        let recent = past.iter().filter(|(_, ended_at)| ended_at.elapsed() < JUST_OUTDATED).map(|(past, _)| *past);
        recent.chain(known).any(|valid| valid <= revision)
    }

    /// Returns the lowest revision at which a serializable read may be answered.
    ///
    /// Returns `None` if the mirror may be too old. It is recent enough if the upstream watch is open and the last
    /// quorum-read round is young. If the upstream has lost its leader, an old round is enough, because nothing new can
    /// be committed.
    pub(super) fn serializable_revision(&self) -> Option<i64> {
        let began = self.quorum_reads.last_round()?;
        let is_young = began.elapsed() <= STALENESS_MAX || self.leader.is_lost();
        (is_young && self.is_following()).then(|| self.rollback_detector.revision())
    }
}
