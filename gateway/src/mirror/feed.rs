//! Keeps the mirror filled: it lists the upstream's keys at one revision, and then watches from the next revision on.
//!
//! The first list is at a past revision, so that the watch delivers the history that clients need to resume. After a
//! restart of the gateway, all clients reconnect with revisions from just before it. Each client that starts before the
//! mirror's window costs the upstream a private watch.
//!
//! The reaction to an error depends on its kind:
//!
//! - The stream breaks, stalls or is cancelled: another stream continues at the next revision. Reads go on.
//! - No member is left, or that stream fails too: reads wait until the upstream is back, and has been compared with
//!   the mirror.
//! - The upstream has compacted that revision, or violates the watch protocol: the mirror serves nothing until it is
//!   listed again. Then watches continue where they were.
//! - The upstream was restored to an older state, is another cluster, has other keys than the mirror, or may have
//!   omitted a delete: the same, but every watch ends as compacted.
//! - The history takes too long to load, or does not fit: the keys are listed at the current revision instead. The
//!   mirror has served nothing yet.
//! - The mirror lags for too long: it is listed again. Then watches continue where they were.
//! - Auth is enabled and the gateway has no user, the upstream has namespaces or limits that refuse the mirror, or the
//!   keys do not fit: there is no mirror. Its streams end, and clients resume them at the upstream.
//! - The mirror's file fails: its streams end, and the keys are listed into a new file. If that fails too, the mirror
//!   does without a file.
//!
//! `list` fills the mirror, and `tail` keeps it current. `watch_protocol` is the state machine for the messages of that
//! watch, and `audit` compares the result with the upstream. With a `file`, values can leave memory, and a restarted
//! gateway can `resume`.

mod audit;
pub(super) mod error;
mod evacuation;
mod file;
mod lag;
mod list;
mod resume;
pub(super) mod tail;
pub(super) mod watch_protocol;

use std::{sync::Arc, time::Duration};

use forebay_keyspace::mirror::{Desync, DroppedMirror, Mirror, MirrorLoader, Ranges};
use forebay_proto::{
    Error,
    etcdserverpb::{StatusRequest, StatusResponse},
    methods::STATUS,
};
use tokio::time::{self, Instant};

use self::{
    error::FeedError,
    file::{FileError, MirrorDir, MirrorFile, SavedMirror},
    tail::BEHIND,
    watch_protocol::sends_every_delete,
};
use super::{
    config::MirrorConfig,
    reads::{quorum_read_request::ReadCheck, revision_waiters::RevisionWaiters},
    state::{MirrorState, ServingMirror},
    upstream_watch::compacted_revision,
};
use crate::{
    own_calls::{credentials::GatewayUser, identity::CallerIdentity},
    upstream::version,
};

/// Pause before the mirror is built again. It doubles each time, up to `PAUSE_MAX`.
const PAUSE: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How long another gateway may keep the directory. One that stops ends within this time.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(8);
/// Pause after an error that only an operator can fix.
const PAUSE_MISCONFIGURED: Duration = Duration::from_secs(5);
/// Pause after a limit of the upstream has refused the mirror. Each attempt costs a list.
const PAUSE_REFUSED: Duration = Duration::from_secs(60);
/// Pause before keys that did not fit are listed again, because a list is expensive for the upstream.
const PAUSE_TOO_LARGE: Duration = Duration::from_secs(300);
/// The limit of the lag doubles with each list that it causes in a row, from [`BEHIND`] up to this.
const BEHIND_LONGEST: Duration = Duration::from_secs(240);
/// How long the upstream may take to tell its version.
const VERSION_WAIT_MAX: Duration = Duration::from_secs(3);
/// How long the disk may take to replace the file.
const CREATE_WAIT_MAX: Duration = Duration::from_secs(10);
/// After this many failures of the file in a row, the mirror does without one.
const FILE_FAILURES_MAX: u32 = 2;
/// How often the log says that the upstream keeps failing the mirror's requests.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// How long watch streams stay open while the mirror is built again.
const ORPHANED_MAX: Duration = Duration::from_secs(5);
/// How long streams may take to tell their clients that the watchers are compacted.
const PURGE_GRACE: Duration = Duration::from_millis(500);
/// How long a dropped mirror stays readable. After that, only streams whose clients do not read refer to it.
const DROPPED_GRACE: Duration = Duration::from_secs(10);

/// The keys that are mirrored, and the reason.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MirrorScope {
    All,
    /// The configured prefixes, because all keys did not fit.
    Reduced,
    /// The configured prefixes, because they are a namespace.
    Confined,
    /// All keys in spite of a namespace, because the upstream is too old for a mirror of prefixes.
    Widened,
}

/// The task that keeps a mirror filled.
pub(super) struct MirrorFeed {
    state: Arc<MirrorState>,
    config: MirrorConfig,
    gateway_user: GatewayUser,
    /// Kept while the mirror is built again, because watchers depend on it.
    mirror: Option<Mirror>,
    dir: Option<Arc<MirrorDir>>,
    file: Option<MirrorFile>,
    /// The checkpoint's cluster while the mirror is one from the file that was not compared with the upstream yet.
    saved_cluster: Option<u64>,
    /// True if the current session began from the file.
    is_resumed: bool,
    /// The failures of the file since it last worked for a while.
    file_failures: u32,
    /// Kept as long as the mirror's revisions only grow.
    reached: Arc<RevisionWaiters>,
    scope: MirrorScope,
    /// True if a new mirror of this scope begins without history.
    skips_history: bool,
    /// The revision at which the history ends, if the current session began at a past revision.
    history_end: Option<i64>,
    /// True if the upstream's history does not continue that of the mirror, and so not what watchers have seen.
    is_contradicted: bool,
    /// How long the mirror may lag before it is listed again.
    behind_max: Duration,
    /// When the mirror last followed the upstream. Its streams have received nothing since.
    orphaned_at: Instant,
}

impl MirrorFeed {
    pub(super) fn new(state: Arc<MirrorState>, config: MirrorConfig) -> MirrorFeed {
        let gateway_user = GatewayUser::new(config.user.clone());
        let scope = if config.is_confined { MirrorScope::Confined } else { MirrorScope::All };
        MirrorFeed {
            state,
            config,
            gateway_user,
            mirror: None,
            dir: None,
            file: None,
            saved_cluster: None,
            is_resumed: false,
            file_failures: 0,
            reached: Arc::default(),
            scope,
            skips_history: false,
            history_end: None,
            is_contradicted: false,
            behind_max: BEHIND,
            orphaned_at: Instant::now(),
        }
    }

    /// Keeps the mirror filled until the future is dropped.
    pub(super) async fn run(mut self) {
        // Watches wait while the mirror is filled, so the start does not wait for the directory.
        self.load_file(Duration::ZERO).await;
        let (mut pause, mut last_reason, mut warned_at) = (PAUSE, "", Instant::now());
        loop {
            let began = Instant::now();
            let (listed, end) = self.session().await;
            let reached = self.mirror.as_ref().map_or(0, Mirror::revision);
            let end = match (end, self.history_end.take()) {
                // The keys that did not fit may have been deleted since.
                (FeedError::TooLarge, Some(history_end)) if reached < history_end => FeedError::Late,
                (end, _) => end,
            };
            self.state.suspend();
            self.state.metrics.rebuild(end.reason());
            let is_repeated = std::mem::replace(&mut last_reason, end.reason()) == end.reason() && !listed;
            let warns = match end {
                // The pool logs an outage. It does not notice an upstream that is healthy and fails every list.
                FeedError::Unreachable(_) => {
                    is_repeated
                        && warned_at.elapsed() >= WARNING_INTERVAL
                        && self.state.caller.upstream().is_connected()
                }
                _ => !is_repeated,
            };
            if warns || !is_repeated {
                warned_at = Instant::now();
            }
            match warns {
                true => tracing::warn!(reason = %end, "the mirror serves no requests until it is rebuilt"),
                false => tracing::debug!(reason = %end, "the mirror cannot be built yet"),
            }
            if matches!(end, FeedError::TooLarge) && self.config.dir.is_some() && self.dir.is_none() {
                // The gateway that this one replaces may have had the directory while it drained.
                self.pause_without_mirror(Duration::ZERO).await;
                self.load_file(LOCK_WAIT_MAX).await;
                if self.dir.is_some() {
                    continue;
                }
            }
            match &end {
                FeedError::Rollback(_) => {
                    self.is_contradicted = true;
                    self.state.forget();
                }
                FeedError::Audit
                | FeedError::OmittedDelete
                | FeedError::UnverifiedCompacted
                | FeedError::UnverifiedFile
                | FeedError::Desync(Desync::Unknown { .. } | Desync::Discontinuous { .. }) => {
                    self.is_contradicted = true;
                }
                FeedError::TooLarge if self.scope == MirrorScope::All && !self.config.prefixes.is_empty() => {
                    (self.scope, self.skips_history) = (MirrorScope::Reduced, false);
                    self.drop_mirror().await;
                    continue;
                }
                FeedError::File(_) => {
                    self.file_failures += 1;
                    self.drop_mirror().await;
                }
                FeedError::Late => {
                    self.skips_history |= !self.is_resumed;
                    self.drop_mirror().await;
                    continue;
                }
                // The gateway had access before. Since then, auth was enabled or permissions were changed. The next
                // session logs in again.
                FeedError::Unauthorised(status) if listed || self.gateway_user.is_passing(status) => {}
                // The next session mirrors all keys. Streams that opened during a pause would stay at the upstream.
                FeedError::TooOld if self.scope == MirrorScope::Confined => {}
                FeedError::Unauthorised(_) | FeedError::TooOld | FeedError::Namespaces => {
                    self.pause_without_mirror(PAUSE_MISCONFIGURED).await;
                    continue;
                }
                FeedError::Refused(_) | FeedError::Unverified(_) => {
                    self.is_contradicted |= matches!(end, FeedError::Unverified(_));
                    self.pause_without_mirror(PAUSE_REFUSED).await;
                    continue;
                }
                FeedError::TooLarge => {
                    self.skips_history = true;
                    self.pause_without_mirror(PAUSE_TOO_LARGE).await;
                    // The disk may have room again.
                    self.file_failures = self.file_failures.saturating_sub(1);
                    continue;
                }
                _ => {}
            }
            self.behind_max = match end {
                FeedError::Behind if began.elapsed() < BEHIND_LONGEST => (self.behind_max * 2).min(BEHIND_LONGEST),
                _ => BEHIND,
            };
            pause = if listed { PAUSE } else { (pause * 2).min(PAUSE_MAX) };
            time::sleep(pause).await;
        }
    }

    /// Drops the mirror, and waits. A rollback ends the pause, because only this task handles it.
    async fn pause_without_mirror(&mut self, pause: Duration) {
        self.drop_mirror().await;
        self.state.set_unavailable();
        self.state.metrics.lag(0, None);
        let mut rollbacks = self.state.rollbacks();
        if time::timeout(pause, rollbacks.wait_for(Option::is_some)).await.is_ok() {
            self.state.forget();
        }
    }

    /// Drops the mirror, and ends the streams that it serves.
    async fn drop_mirror(&mut self) {
        if self.mirror.is_some() {
            self.end_streams().await;
            self.reached = Arc::default();
        }
        if let Some(dropped) = self.mirror.take().map(DroppedMirror::from) {
            tokio::spawn(async {
                time::sleep(DROPPED_GRACE).await;
                tokio::task::spawn_blocking(|| dropped.free());
            });
        }
        (self.file, self.saved_cluster) = (None, None);
        self.state.metrics.filled(0);
    }

    /// Returns a future that ends the mirror's streams. If the upstream contradicts the mirror, their watchers end as
    /// compacted first. Otherwise clients would resume them, and keep their wrong state.
    fn end_streams(&self) -> impl Future<Output = ()> + use<> {
        let state = Arc::clone(&self.state);
        let outdated_hub = self.mirror.as_ref().filter(|_| self.is_contradicted).map(|mirror| mirror.hub().clone());
        async move {
            if let Some(hub) = outdated_hub {
                // Nothing is known about the new history, and any history has this revision.
                hub.purge(|| 1);
                time::sleep(PURGE_GRACE).await;
            }
            state.end_streams();
        }
    }

    /// Lists the upstream and follows it once. Returns whether the list succeeded, and why the session ended.
    async fn session(&mut self) -> (bool, FeedError) {
        let listed = {
            let (end_streams, deadline) = (self.end_streams(), self.orphaned_at + ORPHANED_MAX);
            let has_streams = self.mirror.is_some();
            let mut listing = std::pin::pin!(self.fill());
            tokio::select! {
                biased;
                () = time::sleep_until(deadline), if has_streams => {
                    // The streams have received nothing for too long. Their clients may still reach the upstream
                    // directly.
                    tokio::join!(end_streams, listing).1
                }
                listed = &mut listing => listed,
            }
        };
        let (serving, present) = match listed {
            Ok(listed) => listed,
            Err(end) => return (false, self.state.pending_rollback().map_or(end, FeedError::Rollback)),
        };
        let filled = Instant::now();
        let (mirror, file) = (self.mirror.as_mut().expect("a mirror was listed"), self.file.as_ref());
        let behind_max = self.behind_max;
        let end = tail::follow(
            &self.state,
            &mut self.gateway_user,
            &self.config,
            (mirror, file),
            &serving,
            present,
            behind_max,
        )
        .await;
        self.orphaned_at = Instant::now();
        if filled.elapsed() > PAUSE_TOO_LARGE {
            self.file_failures = 0;
        }
        (true, end)
    }

    /// Opens the directory. Waits up to `wait_max` if another gateway has it.
    async fn load_file(&mut self, wait_max: Duration) {
        let began = Instant::now();
        while let Err(error) = self.open_dir().await {
            if !matches!(error, FileError::Locked) || began.elapsed() >= wait_max {
                let dir = self.config.dir.as_ref().map(|dir| tracing::field::display(dir.display()));
                return tracing::warn!(%error, dir, "cannot load the mirror from its file");
            }
            time::sleep(PAUSE).await;
        }
    }

    /// Locks the directory, and reads the mirror that an earlier process has left there.
    async fn open_dir(&mut self) -> Result<(), FileError> {
        let Some(path) = self.config.dir.clone() else { return Ok(()) };
        let (max_bytes, metrics) = (self.config.max_bytes, self.state.metrics.clone());
        let dir = Arc::new(blocking(move || MirrorDir::lock(&path, max_bytes, metrics)).await?);
        self.dir = Some(dir.clone());
        let Some(SavedMirror { file, keyspace, checkpoint }) = blocking(move || dir.read()).await? else {
            return Ok(());
        };
        // With more memory or other prefixes, all keys are tried again.
        let was_reduced = self.config.max_bytes <= checkpoint.max_bytes && checkpoint.is_of(&self.config.ranges());
        self.scope = match self.scope {
            MirrorScope::All if was_reduced => MirrorScope::Reduced,
            MirrorScope::Confined if checkpoint.is_of(&Ranges::all()) => MirrorScope::Widened,
            scope => scope,
        };
        if checkpoint.is_of(&self.ranges()) {
            self.mirror =
                Some(Mirror::resume(keyspace, self.ranges(), self.config.window(), self.config.max_request_bytes));
            (self.file, self.saved_cluster) = (Some(file), Some(checkpoint.cluster_id));
        }
        Ok(())
    }

    fn ranges(&self) -> Ranges {
        match self.scope {
            MirrorScope::All | MirrorScope::Widened => Ranges::all(),
            MirrorScope::Reduced | MirrorScope::Confined => self.config.ranges(),
        }
    }

    /// Returns true if the mirror is one from the file, and can continue. If it cannot, it is dropped.
    async fn resume(&mut self, present: i64) -> Result<bool, FeedError> {
        let (Some(cluster_id), Some(mirror)) = (self.saved_cluster, &self.mirror) else { return Ok(false) };
        let (state, reader) = (&self.state, mirror.reader());
        let compared = if cluster_id == state.rollback_detector.position().cluster_id && reader.revision() <= present {
            match resume::compare_history(&state.caller, &mut self.gateway_user, &reader).await.map_err(FeedError::from)
            {
                Err(FeedError::Compacted) => audit::AuditResult::Skipped,
                compared => compared?,
            }
        } else {
            audit::AuditResult::Different
        };
        let continues = compared == audit::AuditResult::Same;
        self.saved_cluster = None;
        if continues {
            state.metrics.resumes.inc();
            tracing::info!(revision = reader.revision(), "the mirror resumes from its file");
        } else {
            tracing::info!(revision = reader.revision(), "the upstream no longer has the state in the mirror's file");
            // Clients have seen later revisions than the file has: the last ones, and those through other gateways.
            let is_restored = compared == audit::AuditResult::Different;
            state.rollback_detector.record_lost(if is_restored { i64::MAX } else { reader.revision() });
            self.drop_mirror().await;
        }
        Ok(continues)
    }

    /// Lists the upstream at a revision, into a new file if there is a directory.
    async fn list_at(&mut self, revision: i64) -> Result<MirrorLoader, FeedError> {
        let keeps_failing = self.file_failures >= FILE_FAILURES_MAX;
        if let Some(dir) = self.dir.clone() {
            let old = self.file.take();
            if keeps_failing {
                tracing::warn!("the mirror's file in --data-dir is given up; all values must fit into memory");
                // The disk may be full, so the space is freed. It may also hang, so nothing waits for this.
                tokio::task::spawn_blocking(move || dir.clear());
            } else {
                let renew = move || {
                    old.into_iter().for_each(MirrorFile::close);
                    dir.create()
                };
                let Ok(created) = time::timeout(CREATE_WAIT_MAX, blocking(renew)).await else {
                    // The attempt goes on, and would delete the file of another one.
                    self.file_failures = FILE_FAILURES_MAX;
                    return Err(FileError::Failed(format!("creating it takes more than {CREATE_WAIT_MAX:?}")).into());
                };
                self.file = Some(created?);
            }
        }
        let (ranges, live_bytes) = (self.ranges(), self.config.max_bytes - self.config.window_bytes());
        list::list(&self.state.caller, &mut self.gateway_user, ranges, revision, live_bytes, self.file.as_ref()).await
    }

    /// Fills the mirror from a list.
    async fn list(&mut self, present: i64) -> Result<(), FeedError> {
        let begin = match self.mirror {
            None if !self.skips_history => past(present, &self.config),
            // Do not load history again, because it may contain the reason why the mirror is built again.
            _ => present,
        };
        self.history_end = (begin < present).then_some(present);
        let load = match self.list_at(begin).await {
            Err(FeedError::Compacted) if begin < present => {
                let key = tail::first_key(&self.ranges());
                let oldest = compacted_revision(&self.state.caller, self.gateway_user.identity(), key, begin).await;
                self.list_at(oldest.map_or(present, |oldest| oldest.clamp(begin, present))).await?
            }
            listed => listed?,
        };
        match &mut self.mirror {
            Some(mirror) if self.is_contradicted => mirror.restart(load)?,
            Some(mirror) => mirror.replace(load)?,
            None => self.mirror = Some(Mirror::new(load, self.config.window(), self.config.max_request_bytes)?),
        }
        Ok(())
    }

    /// Returns the ranges for a new session. They depend on the upstream's version, which an upgrade changes.
    async fn choose_ranges(&mut self) -> Result<Ranges, FeedError> {
        if self.scope == MirrorScope::All {
            return Ok(Ranges::all());
        }
        let is_recent = can_mirror_prefixes(&self.state, self.gateway_user.identity()).await?;
        let is_widened_by_file = self.scope == MirrorScope::Widened && self.saved_cluster.is_some();
        if !is_recent && (self.scope == MirrorScope::Confined || is_widened_by_file) {
            tracing::warn!(reason = %FeedError::TooOld, "mirroring all keys, also those outside the namespace");
        }
        self.scope = match (self.scope, is_recent) {
            (MirrorScope::Reduced, false) => return Err(FeedError::TooOld),
            (MirrorScope::Confined, false) => MirrorScope::Widened,
            (MirrorScope::Widened, true) => MirrorScope::Confined,
            _ => return Ok(self.ranges()),
        };
        self.drop_mirror().await;
        Ok(self.ranges())
    }

    /// Fills the mirror from its file or from a list. Returns the mirror, and the revision that it must reach before it
    /// may serve.
    async fn fill(&mut self) -> Result<(Arc<ServingMirror>, i64), FeedError> {
        self.gateway_user.authenticate(&self.state.caller).await?;
        let ranges = self.choose_ranges().await?;
        let MirrorFeed { state, gateway_user, .. } = self;
        let read_check = ReadCheck { range: tail::own_range(state, gateway_user.identity(), &ranges), revision: 0 };
        let present = state.quorum_reads.authorize(gateway_user.identity(), false, &read_check).await?;
        self.is_resumed = self.resume(present).await?;
        if self.is_resumed {
            self.history_end = Some(present);
        } else {
            self.list(present).await?;
        }
        let mirror = self.mirror.as_ref().expect("the mirror was just filled");
        tracing::info!(
            revision = mirror.revision(),
            bytes = mirror.bytes(),
            catches_up_to = present,
            "the mirror is filled"
        );
        if self.scope == MirrorScope::Reduced {
            tracing::warn!("only the keys under --mirror-prefix are mirrored, because all keys did not fit");
        }
        if std::mem::take(&mut self.is_contradicted) {
            // The reached revisions belong to the old history.
            self.reached = Arc::default();
        }
        self.reached.advance(mirror.revision());
        let (reader, hub, reached) = (mirror.reader(), mirror.hub().clone(), Arc::clone(&self.reached));
        Ok((Arc::new(ServingMirror { reader, hub, reached }), present))
    }
}

/// Returns true if the upstream's version allows a mirror of prefixes. Right after a start, this waits for the first
/// health check. That has no user, so with auth it may learn no version.
async fn can_mirror_prefixes(state: &MirrorState, identity: &CallerIdentity) -> Result<bool, FeedError> {
    let until = Instant::now() + VERSION_WAIT_MAX;
    while state.caller.upstream().version().is_none() && Instant::now() < until {
        time::sleep(PAUSE).await;
    }
    if let Some(version) = state.caller.upstream().version() {
        return Ok(sends_every_delete(version));
    }
    match state.caller.unary::<StatusResponse>(STATUS, &StatusRequest {}, identity, VERSION_WAIT_MAX).await {
        Ok(status) => Ok(sends_every_delete(version::parse(&status.version))),
        // The releases that are too old tell their status to everyone.
        Err(denied) if Error::PermissionDenied.matches(&denied) => Ok(true),
        Err(failed) => Err(failed.into()),
    }
}

/// Runs work that waits for the disk.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, FileError> + Send + 'static,
) -> Result<T, FileError> {
    tokio::task::spawn_blocking(work).await.map_err(std::io::Error::from)?
}

/// Returns the revision at which a new mirror's history should begin.
fn past(present: i64, config: &MirrorConfig) -> i64 {
    let revisions = config.past_revisions.min(config.window().revisions);
    present.saturating_sub_unsigned(revisions).max(1).min(present)
}
