//! Follows the upstream's watch: applies its events to the mirror, and detects a watch that is dead.
//!
//! A heartbeat asks for the upstream's revision, in the same quorum-read rounds as reads. If the mirror has not reached
//! this revision and the stream delivers no events for a while, the stream counts as dead, even if its connection looks
//! healthy. Another stream is then opened, most likely at another member. The heartbeat also checks whether the
//! mirror's history was compacted, and whether the gateway may still read.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_edge::blocking;
use forebay_keyspace::mirror::{Mirror, Ranges};
use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest, WatchResponse},
    methods::RANGE,
    mvccpb::Event,
};
use forebay_services::watch::SlowClientLog;
use futures::future::BoxFuture;
use tokio::{
    sync::watch,
    time::{self, Instant, MissedTickBehavior},
};
use tonic::{Code, Status};

use super::{
    audit::{self, AuditCursor, AuditResult, audit},
    error::{FeedError, is_limited},
    evacuation::Evacuation,
    file::MirrorFile,
    lag::Lag,
    resume::{compare_history, compare_last_writes},
    watch_protocol::{MirrorChange, ProtocolViolation, WatchError, WatchProtocol, mod_revision, sends_every_delete},
};
use crate::{
    mirror::{
        config::MirrorConfig,
        fragments::fragments,
        reads::quorum_read_request::ReadCheck,
        state::{MirrorState, STALENESS_MAX, ServingMirror},
        upstream_watch::{OPEN_MAX, UNFRAGMENTED_MAX, begins_at, compacted_revision, open, request_progress, watcher},
    },
    monotonic_reads::rollback_detector::Rollback,
    own_calls::{
        credentials::GatewayUser,
        identity::{CallerIdentity, denial, is_outdated_jwt},
    },
    response::{self, ResponsePart},
};

/// How often the upstream is asked for its revision.
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(500);
/// How long the mirror may lag at first before it is listed again.
///
/// After a bulk load, an etcd that lags with a watch reads its history again for every part that it sends. That can
/// take minutes, and meanwhile the upstream must answer all reads.
pub(super) const BEHIND: Duration = Duration::from_secs(15);
/// How long a stream may deliver no events while the upstream has a later revision than the mirror. After that, the
/// stream counts as dead.
///
/// The limit doubles each time, up to `STALL_LONGEST`, until the mirror has caught up. The upstream reads its history
/// before it sends the first event, and that may take long.
const STALL_MAX: Duration = Duration::from_secs(2);
const STALL_LONGEST: Duration = Duration::from_secs(60);
/// How long a mirror with history may take to reach the present. It serves nothing until then.
const PAST_MAX: Duration = Duration::from_secs(5);
/// The assumed speed of a list. A mirror with a large file may lag for as much longer as a new list would take.
const LIST_BYTES_PER_SECOND: u64 = 20 << 20;
/// Pause between two streams. It doubles each time, up to `REOPEN_PAUSE_MAX`, until a stream delivers something.
const REOPEN_PAUSE: Duration = Duration::from_millis(20);
const REOPEN_PAUSE_MAX: Duration = Duration::from_secs(1);
/// After this many refused streams in a row, the mirror gives up.
const REFUSALS_MAX: u32 = 10;
/// How long limits may refuse the comparison after an outage, and how long a failed login is repeated.
const UNVERIFIED_MAX: Duration = Duration::from_secs(30);
/// Pause before a comparison that a limit has refused begins again.
const LIMITED_PAUSE: Duration = Duration::from_secs(1);
/// How many times its memory a mirror with a file may use for a backlog, because its list takes much longer.
const BACKLOG_FACTOR_WITH_FILE: u64 = 4;
/// More events at once are applied outside the runtime, because the tasks of upstream connections must keep running.
const INLINE_EVENTS_MAX: usize = 10_000;
/// Pause between two steps that remove versions below the window.
const TRIM_PAUSE: Duration = Duration::from_millis(2);
/// Pause before the first such step with a file. A watcher may still be reading the previous values of a large delete
/// from there, and its stream would end.
const TRIM_DELAY_WITH_FILE: Duration = Duration::from_secs(60);
/// Label in metrics for a stream that counted as dead.
const STALLED: &str = "stalled";
/// Pause between two attempts to reach an upstream that is down.
const OUTAGE_PAUSE: Duration = Duration::from_millis(100);

/// Reason why one stream ended.
enum StreamEnd {
    /// Another stream can continue. The text is the label in metrics.
    Reopen(&'static str),
    /// Another stream can continue if the gateway's user may still watch.
    Denied(Status),
    /// The upstream could not answer the gateway's login, for example during an election.
    LoginFailed,
    /// A limit of the upstream has refused the stream or a watcher. The texts are the label in metrics, and the reason.
    Refused(&'static str, String),
    /// The watch was ended for a compaction that took nothing from it. A gateway reports a rollback in this way, but
    /// etcd also does it after it has installed a snapshot.
    OldCompaction,
    /// No stream can continue.
    Rebuild(FeedError),
}

impl From<FeedError> for StreamEnd {
    fn from(end: FeedError) -> StreamEnd {
        StreamEnd::Rebuild(end)
    }
}

/// Follows the upstream from the mirror's revision on, until the mirror must be listed again.
///
/// The mirror begins to serve when it has reached `present`. After that, it may lag for `behind_max`.
pub(super) async fn follow(
    state: &Arc<MirrorState>,
    gateway_user: &mut GatewayUser,
    config: &MirrorConfig,
    (mirror, file): (&mut Mirror, Option<&MirrorFile>),
    serving: &Arc<ServingMirror>,
    present: i64,
    behind_max: Duration,
) -> FeedError {
    let ranges = mirror.reader().ranges().clone();
    let file_bytes = file.map_or(0, MirrorFile::size);
    let list_time = Duration::from_secs(file_bytes / LIST_BYTES_PER_SECOND);
    let backlog_bytes = file_bytes.clamp(config.max_bytes, config.max_bytes.saturating_mul(BACKLOG_FACTOR_WITH_FILE));
    let mut tail = WatchTail {
        state,
        gateway_user,
        config,
        mirror,
        file,
        serving,
        due: Some((present, Instant::now() + PAST_MAX + list_time)),
        ranges,
        evacuation: Evacuation::default(),
        lag: Lag::default(),
        behind_max: behind_max + list_time,
        // Both limits grow together, or the writes during one list could cause the next one.
        backlog_bytes_max: backlog_bytes.saturating_mul(behind_max.as_secs() / BEHIND.as_secs()),
        last_event_at: Instant::now(),
        stall_timeout: STALL_MAX,
        denied: false,
        wants_fragments: false,
        cursor: None,
        slow_clients: SlowClientLog::default(),
    };
    tail.serve_if_due();
    let (mut pause, mut refusals) = (REOPEN_PAUSE, 0);
    loop {
        let from = tail.mirror.revision();
        let mut ended = tail.stream().await;
        // This process may have been paused during an outage.
        let was_absent = state.quorum_reads.last_round().is_some_and(|began| began.elapsed() > STALENESS_MAX);
        let was_following = state.is_following() && (!was_absent || matches!(ended, StreamEnd::Reopen(STALLED)));
        let (was_denied, was_lost) = (matches!(ended, StreamEnd::Denied(_)), matches!(ended, StreamEnd::Reopen(_)));
        state.set_following(false);
        refusals = if matches!(ended, StreamEnd::Refused(..)) { refusals + 1 } else { 0 };
        if let StreamEnd::Denied(refusal) = &ended {
            ended = tail.log_in_again(refusal.clone()).await.err().unwrap_or(ended);
        }
        let reason = match ended {
            StreamEnd::Refused(_, why) if refusals >= REFUSALS_MAX => return FeedError::Refused(why),
            StreamEnd::Rebuild(end) => return end,
            StreamEnd::OldCompaction => return tail.verify_after_outage().await.err().unwrap_or(FeedError::Compacted),
            StreamEnd::Denied(_) | StreamEnd::LoginFailed => "denied",
            StreamEnd::Reopen(reason) | StreamEnd::Refused(reason, _) => reason,
        };
        tracing::debug!(reason, "reopening the upstream watch");
        state.metrics.reconnected(reason);
        if reason == STALLED {
            // The next stream has more to send, which takes a slow upstream longer.
            tail.stall_timeout = (tail.stall_timeout * 2).min(STALL_LONGEST);
        }
        pause = if tail.mirror.revision() > from { REOPEN_PAUSE } else { (pause * 2).min(REOPEN_PAUSE_MAX) };
        time::sleep(pause).await;
        if matches!(ended, StreamEnd::LoginFailed) {
            // Watchers get no events meanwhile, although the upstream may serve everything but logins.
            let verified = time::timeout(UNVERIFIED_MAX, tail.verify_after_outage()).await;
            match verified.unwrap_or_else(|_| Err(FeedError::Unreachable(Error::Timeout.into()))) {
                Ok(()) => continue,
                Err(end) => return end,
            }
        }
        let is_outage = (!was_following && !was_denied) || !state.caller.upstream().is_connected();
        let is_in_doubt = is_outage || (was_lost && tail.may_have_other_history().await);
        if is_in_doubt && let Err(end) = tail.verify_after_outage().await {
            return end;
        }
    }
}

struct WatchTail<'a> {
    state: &'a Arc<MirrorState>,
    gateway_user: &'a mut GatewayUser,
    config: &'a MirrorConfig,
    mirror: &'a mut Mirror,
    file: Option<&'a MirrorFile>,
    serving: &'a Arc<ServingMirror>,
    /// The revision at which the mirror begins to serve, and the deadline for it. `None` once the mirror serves.
    due: Option<(i64, Instant)>,
    ranges: Ranges,
    evacuation: Evacuation,
    lag: Lag,
    behind_max: Duration,
    backlog_bytes_max: u64,
    /// When the stream was opened, or last delivered events.
    last_event_at: Instant,
    /// How long the stream may deliver no events while the mirror lags.
    stall_timeout: Duration,
    /// True if the last heartbeat or watch was refused because of the gateway's permissions.
    denied: bool,
    /// True from a response that was too long until the mirror has caught up.
    wants_fragments: bool,
    /// Where the next page of the audit begins.
    cursor: AuditCursor,
    slow_clients: SlowClientLog,
}

impl WatchTail<'_> {
    /// Opens a stream and applies its messages until it ends.
    async fn stream(&mut self) -> StreamEnd {
        let watched: Vec<KeyRange> = self.ranges.iter().collect();
        let next = self.mirror.revision() + 1;
        let create = |range| WatchCreateRequest { fragment: self.wants_fragments, ..watcher(range, next) };
        let creates = watched.iter().map(create).collect();
        let opening = open(&self.state.caller, self.gateway_user.identity(), creates);
        let (requests, mut replies) = match time::timeout(OPEN_MAX, opening).await {
            Ok(Ok(opened)) => opened,
            Ok(Err(status)) if is_limited(&status) => {
                return StreamEnd::Refused("unreachable", status.message().to_owned());
            }
            Ok(Err(_)) | Err(_) => return StreamEnd::Reopen("unreachable"),
        };
        if self.is_upstream_too_old() {
            return FeedError::TooOld.into();
        }
        if !self.wants_fragments {
            replies.limit_messages(UNFRAGMENTED_MAX);
        }
        let _open = self.state.metrics.upstream_watches(watched.len());
        let cluster_id = self.state.rollback_detector.position().cluster_id;
        let mut protocol = WatchProtocol::new(cluster_id, watched.len(), self.ranges.is_all(), next);
        let mut rollbacks = self.state.rollbacks();
        let mut heartbeat = time::interval(HEARTBEAT);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut beat: Option<BoxFuture<'static, Result<i64, Status>>> = None;
        let mut auditing = time::interval_at(Instant::now() + audit::INTERVAL, audit::INTERVAL);
        auditing.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut comparison: Option<BoxFuture<'static, (AuditResult, AuditCursor)>> = None;
        // Measure from now on how long this stream delivers nothing.
        let opened = Instant::now();
        self.last_event_at = opened;
        let mut progress_requested = false;
        let (mut buffered, mut is_replay) = (0, false);
        let trim_delay = if self.file.is_some() { TRIM_DELAY_WITH_FILE } else { TRIM_PAUSE };
        let mut trim_at = None;
        loop {
            trim_at = self.mirror.needs_trim().then(|| trim_at.unwrap_or_else(|| Instant::now() + trim_delay));
            let behind_since = self.lag.since();
            let wants_progress = protocol.is_parking() || behind_since.is_some();
            if wants_progress && !progress_requested && !self.ranges.is_all() {
                progress_requested = request_progress(&requests);
            }
            let stalled_at =
                behind_since.map_or(self.last_event_at, |since| since.max(self.last_event_at)) + self.stall_timeout;
            let late_at = self.due.map_or(self.last_event_at, |(_, until)| until);
            let relist_at = behind_since.map_or(opened, |since| since.max(opened)) + self.behind_max;
            let ended = tokio::select! {
                rollback = next_rollback(&mut rollbacks) => Err(FeedError::Rollback(rollback).into()),
                reply = replies.next() => match reply {
                    Ok(ResponsePart::Message(message)) => async {
                        for fragment in fragments(message) {
                            let (response, _) = fragment.ok_or(FeedError::Fault(ProtocolViolation::Malformed))?;
                            self.check_replay(&response, &mut is_replay).await?;
                            let is_long = protocol.waiting_events() + response.events.len() > INLINE_EVENTS_MAX;
                            let receive = || self.receive(&mut protocol, response, &mut progress_requested);
                            if is_long { blocking::in_place(receive) } else { receive() }?;
                        }
                        Ok(())
                    }.await,
                    Ok(ResponsePart::End(trailers)) => {
                        let status = response::status(&trailers);
                        tracing::debug!(%status, "the upstream ended the watch");
                        // gRPC sends no message above 2 GiB.
                        self.wants_fragments |= status.code() == Code::ResourceExhausted;
                        Err(match response::is_overload(&trailers) {
                            true => StreamEnd::Refused("ended", status.message().to_owned()),
                            false => StreamEnd::Reopen("ended"),
                        })
                    }
                    Err(_) => {
                        self.wants_fragments |= replies.oversized_len().is_some();
                        Err(StreamEnd::Reopen("broken"))
                    }
                },
                result = async { beat.as_mut().expect("checked by the guard").await }, if beat.is_some() => {
                    beat = None;
                    self.on_heartbeat(result).await
                }
                (audited, cursor) = async { comparison.as_mut().expect("checked by the guard").await },
                    if comparison.is_some() =>
                {
                    (comparison, self.cursor) = (None, cursor);
                    self.state.metrics.audited(audited.outcome());
                    if audited == AuditResult::Different { Err(FeedError::Audit.into()) } else { Ok(()) }
                }
                _ = auditing.tick(), if comparison.is_none() => {
                    comparison = Some(self.compare());
                    Ok(())
                }
                _ = heartbeat.tick(), if beat.is_none() => {
                    // A member does not answer a progress request while a watcher is not synced, so request progress
                    // again.
                    progress_requested = false;
                    beat = Some(self.send_heartbeat());
                    if self.is_upstream_too_old() { Err(FeedError::TooOld.into()) } else { Ok(()) }
                }
                () = self.state.progress_wanted.notified(), if !self.ranges.is_all() => {
                    progress_requested = request_progress(&requests);
                    Ok(())
                }
                () = time::sleep_until(stalled_at), if behind_since.is_some() => {
                    // On a slow network, one large event takes long.
                    let before = std::mem::replace(&mut buffered, replies.buffered());
                    self.last_event_at = Instant::now();
                    if buffered > 0 && buffered != before { Ok(()) } else { Err(StreamEnd::Reopen(STALLED)) }
                }
                () = time::sleep_until(trim_at.unwrap_or(opened)), if trim_at.is_some() => {
                    self.mirror.trim();
                    trim_at = Some(Instant::now() + TRIM_PAUSE);
                    Ok(())
                }
                () = time::sleep_until(late_at), if self.due.is_some() => Err(FeedError::Late.into()),
                () = time::sleep_until(relist_at), if self.due.is_none() && behind_since.is_some() => {
                    Err(FeedError::Behind.into())
                }
            };
            if let Err(end) = ended {
                return end;
            }
            if let Some(file) = self.file
                && let Err(error) = file.follow(self.mirror, self.state.rollback_detector.position()).await
            {
                return FeedError::File(error).into();
            }
            self.state.metrics.filled(self.file.map_or(self.mirror.bytes(), MirrorFile::memory));
            self.evacuation.observe(self.mirror);
        }
    }

    /// Returns true if a mirror of prefixes cannot go on, for example because an upgrade of etcd was rolled back.
    fn is_upstream_too_old(&self) -> bool {
        !self.ranges.is_all() && !self.state.caller.upstream().version().is_none_or(sends_every_delete)
    }

    /// Fails if an older etcd replays a revision at which it has compacted. It then omits the deletes, and the puts of
    /// the same transaction would hide that.
    ///
    /// `is_replay` is true from the creation of a watcher in the past until it has reached the present. Each batch of
    /// events may begin at a new compaction. The creation is checked too, because there may be no other events. A
    /// watcher that falls behind later gets a replay as well, whose first event is older than its header.
    async fn check_replay(&self, response: &WatchResponse, is_replay: &mut bool) -> Result<(), StreamEnd> {
        let (caller, identity, revision) = (&self.state.caller, self.gateway_user.identity(), self.mirror.revision());
        let may_omit_after = |first| {
            response.header.is_some_and(|header| first < header.revision)
                && self.ranges.is_all()
                && !caller.upstream().version().is_some_and(sends_every_delete)
        };
        if response.created {
            *is_replay = may_omit_after(revision);
        }
        let has_fallen_behind = !*is_replay && response.events.first().map(mod_revision).is_some_and(may_omit_after);
        if !(*is_replay || has_fallen_behind) || response.canceled {
            return Ok(());
        }
        let last = response.events.last().map_or(0, mod_revision);
        *is_replay &= response.fragment || response.header.is_some_and(|header| last < header.revision);
        let key = first_key(&self.ranges);
        let read = RangeRequest { key: key.clone(), revision, count_only: true, ..Default::default() };
        match caller.unary::<RangeResponse>(RANGE, &read, identity, OPEN_MAX).await.map_err(FeedError::from) {
            Ok(_) => Ok(()),
            Err(FeedError::Compacted) => match compacted_revision(caller, identity, key, revision).await {
                Some(compacted) if compacted == revision + 1 => Err(FeedError::OmittedDelete.into()),
                // The stream's next message reports this compaction.
                Some(_) if response.created => Ok(()),
                // It may also be a batch of a gateway, whose events are complete. The audit covers the rare other case.
                Some(_) if has_fallen_behind => Ok(()),
                // A later compaction may hide one at the next revision.
                _ => Err(StreamEnd::Reopen("unreachable")),
            },
            Err(_) => Err(StreamEnd::Reopen("unreachable")),
        }
    }

    /// Returns true if a short comparison does not show the mirror's history at the upstream. A load balancer can
    /// switch to a restored cluster without an outage, and then only the end of the stream is a sign of that.
    async fn may_have_other_history(&mut self) -> bool {
        // There is no login first, because one that fails or waits would cost a token that is still valid.
        let compared = compare_last_writes(&self.state.caller, self.gateway_user, &self.mirror.reader()).await;
        match compared.map_err(FeedError::from) {
            Ok(result) => result == AuditResult::Different,
            // A limit is no sign of a restore, and must not keep the watch closed.
            Err(FeedError::Unreachable(status)) => !is_limited(&status),
            // The next stream reports a compaction or a denial.
            Err(_) => false,
        }
    }

    /// Waits until the upstream answers again, and checks that its history is still that of the mirror.
    ///
    /// It may have been restored meanwhile, and written beyond the mirror's revision. No header shows that.
    async fn verify_after_outage(&mut self) -> Result<(), FeedError> {
        self.state.is_verified.send_replace(false);
        let (mut is_refused, mut limited_since) = (false, None);
        loop {
            self.state.metrics.set_watch_counts(&self.serving.hub.stats());
            let compared = async {
                // After a restore, etcd does not refuse an old simple token. It waits for the token's raft index.
                self.gateway_user.authenticate(&self.state.caller).await?;
                compare_history(&self.state.caller, self.gateway_user, &self.mirror.reader()).await
            };
            let compared = compared.await;
            if let Some(rollback) = self.state.pending_rollback() {
                return Err(FeedError::Rollback(rollback));
            }
            match compared.map_err(FeedError::from) {
                Ok(AuditResult::Same) => break,
                Ok(AuditResult::Different) => return Err(FeedError::Rollback(Rollback::Revision)),
                Ok(AuditResult::Skipped) => return Err(FeedError::UnverifiedFile),
                Err(FeedError::Compacted) => {
                    // The next stream reports a compaction, unless that is at its first revision. A restore with a
                    // bumped revision can look the same, but has no event there.
                    let next = self.mirror.revision() + 1;
                    match begins_at(&self.state.caller, self.gateway_user.identity(), &self.ranges, next).await {
                        true => break,
                        false => return Err(FeedError::UnverifiedCompacted),
                    }
                }
                Err(FeedError::Unreachable(status)) if is_limited(&status) => {
                    if limited_since.get_or_insert_with(Instant::now).elapsed() >= UNVERIFIED_MAX {
                        return Err(FeedError::Unverified(status.message().to_owned()));
                    }
                    time::sleep(LIMITED_PAUSE).await;
                }
                Err(FeedError::Unauthorised(status)) if self.gateway_user.is_passing(&status) => {
                    time::sleep(HEARTBEAT).await;
                }
                // Auth may have been enabled after the login.
                Err(end @ FeedError::Unauthorised(_)) if std::mem::replace(&mut is_refused, true) => return Err(end),
                Err(_) => time::sleep(OUTAGE_PAUSE).await,
            }
        }
        self.state.is_verified.send_replace(true);
        Ok(())
    }

    /// Applies one message of the stream.
    fn receive(
        &mut self,
        protocol: &mut WatchProtocol,
        response: WatchResponse,
        progress_requested: &mut bool,
    ) -> Result<(), StreamEnd> {
        if !response.events.is_empty() {
            self.last_event_at = Instant::now();
        }
        let (is_progress, is_creation) = (response.events.is_empty(), response.created);
        let steps = match protocol.receive(response) {
            Ok(steps) => steps,
            Err(WatchError::Canceled(reason)) if is_creation && denial(&reason).is_none() => {
                return Err(StreamEnd::Refused("cancelled", reason));
            }
            Err(WatchError::Canceled(reason)) => {
                tracing::debug!(reason, "the upstream cancelled the watch");
                // A member of ours does that if it has no memory for a response.
                self.wants_fragments |= denial(&reason).is_none();
                return Err(denial(&reason).map_or(StreamEnd::Reopen("cancelled"), StreamEnd::Denied));
            }
            Err(WatchError::Compacted(revision)) => {
                self.mirror.set_compacted(revision);
                let is_behind_mirror = revision <= self.mirror.revision() + 1;
                return Err(if is_behind_mirror { StreamEnd::OldCompaction } else { FeedError::Compacted.into() });
            }
            Err(WatchError::Fault(ProtocolViolation::Cluster)) => {
                return Err(FeedError::Rollback(Rollback::Cluster).into());
            }
            Err(WatchError::Fault(fault)) => return Err(FeedError::Fault(fault).into()),
        };
        let mut events: Vec<Event> = Vec::new();
        let mut quiet_until = None;
        let mut last = 0;
        for step in steps {
            match step {
                MirrorChange::Apply(revision, changes) => {
                    last = revision;
                    // The first revision may be very long, so it is not copied.
                    if events.is_empty() { events = changes } else { events.extend(changes) }
                }
                MirrorChange::Advance(revision) => {
                    last = revision;
                    quiet_until = Some(revision);
                    *progress_requested &= !is_progress;
                }
            }
        }
        // Do this before readers can see the revision. A round that begins afterwards must not return an older one.
        self.state.rollback_detector.watched(last);
        if !events.is_empty() {
            self.mirror.apply(&events).map_err(FeedError::Desync)?;
        }
        if let Some(revision) = quiet_until {
            self.mirror.advance(revision).map_err(FeedError::Desync)?;
        }
        let revision = self.mirror.revision();
        self.serving.reached.advance(revision);
        self.serve_if_due();
        if self.lag.record_reached(revision) {
            self.stall_timeout = STALL_MAX;
        }
        if self.mirror.lasting_bytes() > self.config.max_bytes {
            return Err(FeedError::TooLarge.into());
        }
        // While one prefix has a backlog and another one is quiet, the whole backlog waits. A list needs less memory.
        if protocol.parked_bytes() > self.backlog_bytes_max {
            return Err(FeedError::Behind.into());
        }
        Ok(())
    }

    fn serve_if_due(&mut self) {
        if self.due.take_if(|(due, _)| *due <= self.mirror.revision()).is_some() {
            self.state.serve(self.serving);
        }
    }

    /// Returns the oldest known revision that can be read at the upstream.
    fn oldest(&self) -> i64 {
        self.mirror.reader().compacted_revision().max(1)
    }

    /// Asks for the upstream's revision. Also checks that the oldest revision is not compacted, and that the gateway
    /// may read.
    fn send_heartbeat(&self) -> BoxFuture<'static, Result<i64, Status>> {
        let (state, identity) = (Arc::clone(self.state), self.gateway_user.identity().clone());
        let read_check = ReadCheck { range: own_range(&state, &identity, &self.ranges), revision: self.oldest() };
        Box::pin(async move { state.quorum_reads.authorize(&identity, false, &read_check).await })
    }

    fn compare(&self) -> BoxFuture<'static, (AuditResult, AuditCursor)> {
        let (state, identity) = (Arc::clone(self.state), self.gateway_user.identity().clone());
        let (reader, cursor) = (self.mirror.reader(), self.cursor.clone());
        Box::pin(async move { audit(&state.caller, &identity, &reader, cursor).await })
    }

    async fn on_heartbeat(&mut self, result: Result<i64, Status>) -> Result<(), StreamEnd> {
        self.state.metrics.set_watch_counts(&self.serving.hub.stats());
        self.slow_clients.check(&self.serving.hub);
        let status = match result {
            Ok(revision) => {
                self.denied = false;
                self.gateway_user.record_accepted();
                *self.state.accepted_token.lock() = Some((self.gateway_user.identity().clone(), Instant::now()));
                self.state.set_following(true);
                self.state.set_auth_revision(self.gateway_user.identity().auth_revision());
                let missing = revision - self.mirror.revision();
                self.state.metrics.lag(missing, self.lag.since().map(|since| since.elapsed()));
                if missing > 0 {
                    self.lag.record_missing(revision, Instant::now());
                }
                if self.wants_fragments && self.lag.since().is_none() {
                    self.wants_fragments = false;
                    return Err(StreamEnd::Reopen("ended"));
                }
                return Ok(());
            }
            Err(status) => status,
        };
        match FeedError::from(status) {
            FeedError::Compacted => {
                let identity = self.gateway_user.identity().clone();
                let key = first_key(&self.ranges);
                if let Some(revision) = compacted_revision(&self.state.caller, &identity, key, self.oldest()).await {
                    self.mirror.set_compacted(revision);
                }
                Ok(())
            }
            FeedError::Unauthorised(status) => self.log_in_again(status).await,
            end @ FeedError::Namespaces => Err(end.into()),
            // The upstream has not reached its own compaction, so it was restored. The comparison confirms that.
            FeedError::Unreachable(status) if Error::FutureRev.matches(&status) => Err(StreamEnd::Reopen("broken")),
            // Reads notice an unreachable upstream themselves, and a mirror that lags has its own time limit.
            FeedError::Unreachable(status) if status.code() == Code::Unavailable => Ok(()),
            _ => {
                self.state.set_auth_revision(None);
                Ok(())
            }
        }
    }

    /// Logs in again, because the token may have expired. The mirror must be listed again if the upstream refuses the
    /// login, or if a permission was denied again right after a login.
    async fn log_in_again(&mut self, refusal: Status) -> Result<(), StreamEnd> {
        if is_outdated_jwt(&refusal) {
            // The revision is at least one higher. Streams whose tokens are as old must not wait for the login.
            self.state.set_auth_revision(self.gateway_user.identity().auth_revision().map(|old| old.saturating_add(1)));
        }
        let is_final = !self.gateway_user.is_passing(&refusal) && std::mem::replace(&mut self.denied, true);
        let login = if is_final { Ok(()) } else { self.gateway_user.authenticate(&self.state.caller).await };
        self.state.set_auth_revision(self.gateway_user.identity().auth_revision());
        if login.as_ref().is_err_and(|status| status.code() == Code::Unavailable || is_limited(status)) {
            return Err(StreamEnd::LoginFailed);
        }
        login.map_err(FeedError::from)?;
        if is_final || self.gateway_user.identity().is_anonymous() {
            return Err(FeedError::Unauthorised(refusal).into());
        }
        Ok(())
    }
}

/// Waits until a rollback is reported.
async fn next_rollback(rollbacks: &mut watch::Receiver<Option<Rollback>>) -> Rollback {
    match rollbacks.wait_for(Option::is_some).await {
        Ok(rollback) => rollback.expect("waited until it is set"),
        Err(_) => unreachable!("the sender lives in the state, which we hold"),
    }
}

/// Returns a key that the gateway's user may read.
pub(super) fn first_key(ranges: &Ranges) -> Bytes {
    ranges.iter().next().map_or_else(Bytes::new, |range| range.key_and_range_end().0)
}

/// Returns the range for which the gateway's own rounds check the permission. `None` if the gateway calls anonymously.
pub(super) fn own_range(state: &MirrorState, identity: &CallerIdentity, ranges: &Ranges) -> Option<KeyRange> {
    if state.may_be_user(identity) { ranges.iter().next() } else { None }
}
