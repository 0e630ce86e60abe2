//! Watch streams that the mirror serves.
//!
//! `authorizer` ends a stream when its client loses a permission. A watcher from before the mirror's window gets a
//! `catch_up`, `watch_access` chooses its token, and `catch_up_limiter` bounds how many catch-ups run at once.

pub(super) mod authorizer;
mod catch_up;
pub(super) mod catch_up_limiter;
mod watch_access;

use std::{
    mem::replace,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use forebay_edge::{
    Request, Response,
    listener::{MemoryPermit, RequestMemory},
};
use forebay_keyspace::{
    cold::ValueError,
    watch::{FeedItem, FeedRequest, HeaderBase},
};
use forebay_proto::{Error, KeyRange, etcdserverpb::WatchCreateRequest};
use forebay_services::watch::{CreateDecision, WatchService, WatchSource};
use futures::{FutureExt as _, future::BoxFuture, stream::BoxStream};
use tokio::{
    sync::{SetOnce, watch},
    time::{self, Instant},
};
use tonic::Status;

use self::{authorizer::StreamAuthorization, catch_up::catch_up, watch_access::WatchAccess};
use super::{
    feed::error::FeedError,
    reads::quorum_read_request::ReadCheck,
    start::ActiveMirror,
    state::{MirrorState, ServingMirror},
};
use crate::{own_calls::identity::is_outdated_jwt, response::watch_scanner::cancel_reason};

/// How long a progress request waits for a mirror that lags. After that, it gets no response.
const LAG_MAX: Duration = Duration::from_secs(1);
/// Pause before the upstream is asked again whether a watcher may be created.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long the first watcher of a stream waits for an upstream that does not answer. Then the stream ends, so that the
/// client can try another gateway. Later watchers wait on, because the end would also interrupt the others.
const FIRST_WATCHER_WAIT_MAX: Duration = Duration::from_secs(10);
pub(super) const CHECK_AGAIN: &str = "etcdserver: watch permissions must be checked again";

/// Serves a watch stream until the mirror, the permissions or a required leader are lost.
pub(super) fn serve(mirror: &ActiveMirror, serving: Arc<ServingMirror>, request: Request) -> Response {
    let (authorization, mut denied) = mirror.authorizer.admit(mirror.state.identity_of(request.headers()));
    let streams_ended = mirror.state.streams_ended(&serving);
    let lost_leader = mirror.state.leader.lost_by(request.headers());
    let stream = Arc::new(StreamControl::new());
    let ending = Arc::clone(&stream);
    let ended = async move {
        tokio::select! {
            // The client resumes its watches. Then the upstream serves them, or the next mirror does.
            () = streams_ended => Status::unavailable("etcdserver: the gateway's mirror is unavailable"),
            _ = denied.changed() => Status::unavailable(CHECK_AGAIN),
            lost = lost_leader => lost,
            status = ending.ended() => status,
        }
    };
    let watches = WatchService {
        hub: serving.hub.clone(),
        max_message: mirror.max_message,
        progress_interval: mirror.progress_interval,
    };
    let memory = RequestMemory::of(request.extensions());
    let (state, authorization) = (Arc::clone(&mirror.state), Arc::new(authorization));
    let source = MirroredWatch { state, serving, authorization, memory, awaited: OnceLock::new(), stream };
    watches.serve(request, Arc::new(source), ended.boxed())
}

/// One client's watch stream, as a source for the shared Watch service.
struct MirroredWatch {
    state: Arc<MirrorState>,
    serving: Arc<ServingMirror>,
    authorization: Arc<StreamAuthorization>,
    memory: RequestMemory,
    /// The revision that the stream's private watches should report soon. Few streams have any.
    awaited: OnceLock<watch::Sender<i64>>,
    stream: Arc<StreamControl>,
}

impl WatchSource for MirroredWatch {
    fn header(&self) -> HeaderBase {
        self.state.rollback_detector.header()
    }

    fn known_revision(&self) -> i64 {
        self.state.rollback_detector.revision()
    }

    fn admit(&self, request: &WatchCreateRequest) -> Option<BoxFuture<'static, CreateDecision>> {
        let create = PendingWatcher {
            state: Arc::clone(&self.state),
            serving: Arc::clone(&self.serving),
            authorization: Arc::clone(&self.authorization),
            range: KeyRange::watched(request),
            start_revision: request.start_revision,
            prev_kv: request.prev_kv,
            stream: Arc::clone(&self.stream),
        };
        let admitted = async move {
            let admission = create.admit().await;
            let PendingWatcher { state, authorization, range, .. } = create;
            match admission {
                CreateDecision::Refuse(_) => {}
                _ if state.may_be_user(authorization.identity()) => authorization.add(range),
                _ => authorization.record_auth_disabled(),
            }
            admission
        };
        Some(admitted.boxed())
    }

    fn check_memory(&self, needed: usize) -> Result<(), ValueError> {
        self.state.check_memory(needed)
    }

    fn created(&self, id: Option<i64>) {
        self.stream.has_had_watcher.fetch_or(id.is_some(), Ordering::Relaxed);
        self.authorization.created(id);
    }

    fn canceled(&self, id: i64) {
        self.authorization.canceled(id);
    }

    fn wait_until_current(&self) -> Option<BoxFuture<'static, bool>> {
        let (state, serving) = (Arc::clone(&self.state), Arc::clone(&self.serving));
        let identity = self.authorization.identity().clone();
        let caught_up = async move {
            // A progress response needs no quorum, because etcd's members report only their own revision. For a user,
            // the highest known revision is used: there is no key that every user may read, so the upstream cannot be
            // asked.
            if !state.may_be_user(&identity) {
                let _ = state.quorum_reads.authorize(&identity, true, &ReadCheck::default()).await;
            }
            state.reach(&serving, state.rollback_detector.revision(), LAG_MAX).await
        };
        Some(caught_up.boxed())
    }

    fn catch_up(&self, wanted: FeedRequest) -> BoxStream<'static, (FeedItem, MemoryPermit)> {
        let awaited = self.awaited.get_or_init(Default::default).subscribe();
        let may_use_gateway_user = !self.stream.has_unchecked_watcher.load(Ordering::Acquire)
            && self.serving.reader.ranges().covers(&KeyRange::watched(&wanted.request));
        let access = WatchAccess::new(self.authorization.identity().clone(), may_use_gateway_user);
        catch_up(Arc::clone(&self.state), access, self.memory.clone(), wanted, awaited)
    }

    fn await_feeds(&self, revision: i64) {
        self.awaited.get_or_init(Default::default).send_if_modified(|awaited| replace(awaited, revision) != revision);
    }
}

/// Lets a watcher that is to be created end its whole stream.
struct StreamControl {
    opened_at: Instant,
    has_had_watcher: AtomicBool,
    /// See [`PendingWatcher::unchecked`].
    has_unchecked_watcher: AtomicBool,
    status: SetOnce<Status>,
}

impl StreamControl {
    fn new() -> StreamControl {
        StreamControl {
            opened_at: Instant::now(),
            has_had_watcher: AtomicBool::new(false),
            has_unchecked_watcher: AtomicBool::new(false),
            status: SetOnce::new(),
        }
    }

    /// Ends the stream. Never returns, so that the client gets no response for the watcher and creates it again.
    async fn end(&self, status: Status) -> CreateDecision {
        // If this fails, the stream is already ending.
        let _ = self.status.set(status);
        std::future::pending().await
    }

    async fn ended(&self) -> Status {
        self.status.wait().await.clone()
    }
}

/// A watcher that is to be created.
struct PendingWatcher {
    state: Arc<MirrorState>,
    serving: Arc<ServingMirror>,
    authorization: Arc<StreamAuthorization>,
    range: KeyRange,
    start_revision: i64,
    prev_kv: bool,
    stream: Arc<StreamControl>,
}

impl PendingWatcher {
    /// Asks the upstream whether the watcher may be created. Like etcd itself, this asks one member and needs no
    /// quorum. If the upstream may have been restored meanwhile, a quorum is asked.
    async fn admit(&self) -> CreateDecision {
        let identity = self.authorization.identity();
        let checked_range = self.range.clone();
        // For an empty range, check the permission for its first key. The hub then refuses the range.
        let checked_range =
            if checked_range.is_empty() { KeyRange::Key(checked_range.start().to_vec().into()) } else { checked_range };
        let read_check = ReadCheck {
            range: self.state.may_be_user(identity).then_some(checked_range),
            revision: self.oldest_read(),
        };
        let began = Instant::now();
        let is_first = !self.stream.has_had_watcher.load(Ordering::Relaxed);
        loop {
            // A member that lags cannot tell a lost revision from a new one.
            let asks_one_member = self.state.is_following() && !self.resumes_at_lost_revision();
            let mut authorized = self.state.quorum_reads.authorize(identity, asks_one_member, &read_check).await;
            // These errors may be about another watcher in the same round.
            if let Err(FeedError::Compacted | FeedError::Unauthorised(_)) = authorized.clone().map_err(FeedError::from)
            {
                authorized = self.state.quorum_reads.alone(identity, asks_one_member, &read_check).await;
            }
            // If the upstream watch broke meanwhile, another cluster may have answered. If the mirror does not serve,
            // it may contain revisions that the upstream has lost.
            let is_sure = self.state.serving().is_some() && (!asks_one_member || self.state.is_following());
            let status = match authorized {
                Ok(_) if is_sure => return self.granted(),
                Ok(_) => Status::unavailable("the mirror cannot confirm the upstream's state"),
                Err(status) => status,
            };
            match FeedError::from(status.clone()) {
                // The private upstream watch reports the compaction with its revision. An error has no header, so it
                // does not show a rollback. Believe it only while the upstream watch is open.
                FeedError::Compacted if asks_one_member && is_sure => return self.unchecked(),
                // A member forgets simple tokens when it restarts. The client has not noticed that, because its stream
                // is still open. On a new stream it logs in again, but a refused watcher would be lost.
                FeedError::Unauthorised(status)
                    if Error::InvalidAuthToken.matches(&status)
                        && identity.auth_revision().is_none()
                        && self.state.has_lost_member_since(self.stream.opened_at) =>
                {
                    return self.stream.end(Status::unavailable(CHECK_AGAIN)).await;
                }
                FeedError::Unauthorised(status) if is_outdated_jwt(&status) && self.resumes_amid_changes_of_users() => {
                    time::sleep(RETRY_PAUSE).await;
                    return self.stream.end(Status::unavailable(CHECK_AGAIN)).await;
                }
                FeedError::Unauthorised(status) => return CreateDecision::Refuse(cancel_reason(&status)),
                // etcd 3.5.1 refuses every txn while it has no space, also one that only reads.
                _ if Error::NoSpace.matches(&status) => return self.unchecked(),
                _ if is_first && began.elapsed() >= FIRST_WATCHER_WAIT_MAX => {
                    return self.stream.end(Error::TimeoutDueToConnectionLost.into()).await;
                }
                _ => {
                    tracing::debug!(%status, "cannot authorize a watcher yet; retrying");
                    time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Returns true if the gateway may have ended this watcher's last stream for a change of users or roles, and the
    /// next change has outdated the client's new JWT. On another stream, the client logs in once more. One that keeps
    /// its JWT is refused some seconds later.
    fn resumes_amid_changes_of_users(&self) -> bool {
        let revision = self.authorization.identity().auth_revision();
        self.state.rechecks_watches
            && self.start_revision > 0
            && revision.is_some_and(|revision| self.state.may_be_just_outdated(revision))
    }

    fn resumes_at_lost_revision(&self) -> bool {
        self.state.rollback_detector.is_lost(self.start_revision.saturating_sub(1))
    }

    /// Returns the lowest past revision that the watcher reads, or 0 if it starts in the future. This revision must not
    /// be compacted.
    fn oldest_read(&self) -> i64 {
        let current = self.serving.reader.revision().max(self.state.rollback_detector.revision());
        match self.start_revision {
            start @ 1.. if start <= current => {
                if self.prev_kv {
                    (start - 1).max(1)
                } else {
                    start
                }
            }
            _ => 0,
        }
    }

    /// Admits a watcher whose check has failed with an error that says nothing certain about its permission. Only its
    /// private watch checks that, so the stream's private watches must all keep the client's token.
    fn unchecked(&self) -> CreateDecision {
        self.stream.has_unchecked_watcher.store(true, Ordering::Release);
        CreateDecision::Feed
    }

    /// Decides how to serve a watcher that may be created. The upstream's revision is known by now. If the mirror lags,
    /// it delivers later events as soon as it has them.
    fn granted(&self) -> CreateDecision {
        if self.resumes_at_lost_revision() {
            // The client was away during a rollback. It would keep its wrong state, and miss the next events.
            CreateDecision::Compacted
        } else if self.serving.reader.ranges().covers(&self.range) {
            CreateDecision::Serve
        } else {
            CreateDecision::Feed
        }
    }
}
