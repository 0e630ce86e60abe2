//! Checks again and again whether clients may keep their open watch streams.
//!
//! etcd checks permissions only when a watch is created. A stream that the mirror serves would therefore stay open
//! after the upstream has revoked its client's rights. So the gateway asks the upstream twice a second with the
//! client's own token, in rounds like those of reads. One request covers 128 ranges of a token's streams, and many more
//! if the user may also read the keys between them.
//!
//! If the upstream refuses, all streams of that token end. Their clients reconnect, and each of their watches is then
//! checked on its own.
//!
//! The upstream accepts a JWT only until users or roles change. So while it accepts the gateway's own JWT, those of
//! clients need no further checks. An expired token cannot be checked; its streams stay open until such a change.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use forebay_proto::{Error, KeyRange};
use futures::{
    StreamExt as _,
    future::{OptionFuture, join_all},
    stream::FuturesUnordered,
};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::{self, Instant, MissedTickBehavior},
};
use tonic::{Code, Status};

use crate::{
    mirror::{
        feed::{error::FeedError, tail::HEARTBEAT},
        reads::quorum_read_request::ReadCheck,
        state::MirrorState,
    },
    own_calls::identity::{CallerIdentity, denial},
};

/// How often permissions are checked. A revocation takes effect after this interval and one round, which is well within
/// a second.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long a heartbeat shows that users and roles are unchanged: a little longer than until the next one.
const HEARTBEAT_VALIDITY: Duration = HEARTBEAT.saturating_add(Duration::from_millis(100));
/// The most ranges that are checked at once: as many as the rounds that begin together can take.
const CHECKED_TOGETHER_MAX: usize = 2048;
/// The most JWTs that are checked at once only because a heartbeat is late. Thousands would delay the next one too.
const UNCONFIRMED_MAX: usize = 64;

/// The permissions on which open streams depend, grouped by identity.
#[derive(Default)]
pub(crate) struct WatchAuthorizer(Mutex<HashMap<CallerIdentity, AuthorizedStreams>>);

struct AuthorizedStreams {
    /// The watched ranges, each with its number of watchers. They are sorted, so that neighbours can share a check.
    ranges: BTreeMap<KeyRange, usize>,
    /// True if an anonymous caller was allowed to watch because auth is disabled. This must then be checked again.
    relies_on_disabled_auth: bool,
    /// The revision of users and roles at which the upstream allowed all of this, if it was known.
    accepted_at: Option<u64>,
    /// True if the upstream no longer accepts the token.
    is_expired: bool,
    streams: usize,
    denied: watch::Sender<()>,
}

/// The watched ranges of one stream. Dropping this value removes them from the checks.
pub(crate) struct StreamAuthorization {
    authorizer: Arc<WatchAuthorizer>,
    identity: CallerIdentity,
    /// The range of each watcher, by its ID. The watcher that is being created has none yet.
    ranges: Mutex<HashMap<Option<i64>, KeyRange>>,
}

impl WatchAuthorizer {
    /// Registers a new stream. The receiver changes when the stream must end.
    pub(crate) fn admit(
        self: &Arc<WatchAuthorizer>,
        identity: CallerIdentity,
    ) -> (StreamAuthorization, watch::Receiver<()>) {
        let mut all = self.0.lock();
        let new = || AuthorizedStreams {
            ranges: BTreeMap::new(),
            relies_on_disabled_auth: false,
            accepted_at: None,
            is_expired: false,
            streams: 0,
            denied: watch::Sender::new(()),
        };
        let rights = all.entry(identity.clone()).or_insert_with(new);
        rights.streams += 1;
        let denied = rights.denied.subscribe();
        (StreamAuthorization { authorizer: Arc::clone(self), identity, ranges: Mutex::default() }, denied)
    }

    /// Checks all permissions repeatedly until the future is dropped.
    pub(crate) async fn run(self: Arc<WatchAuthorizer>, state: Arc<MirrorState>) {
        let mut interval = time::interval(INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut auth_revision = state.auth_revision.subscribe();
        let turns = Semaphore::new(UNCONFIRMED_MAX);
        let (mut checks, mut is_checked) = (FuturesUnordered::new(), HashSet::new());
        loop {
            let confirmed = confirmed_revision(&state);
            tokio::select! {
                _ = interval.tick() => {}
                Some(()) = OptionFuture::from(confirmed.map(|(_, until)| time::sleep_until(until))) => {
                    if confirmed_revision(&state).is_some() {
                        continue;
                    }
                    interval.reset();
                }
                _ = auth_revision.changed() => {}
                Some(identity) = checks.next() => {
                    is_checked.remove(&identity);
                    continue;
                }
            }
            // A token for which the upstream does not answer must not delay the checks of others.
            for identity in self.due(&state).into_iter().filter(|identity| is_checked.insert(identity.clone())) {
                checks.push(self.check_in_turn(&state, identity, &turns));
            }
        }
    }

    /// Returns the tokens whose permissions may have changed since their last check.
    fn due(&self, state: &MirrorState) -> Vec<CallerIdentity> {
        let revision = confirmed_revision(state).map(|(revision, _)| revision);
        let all = self.0.lock();
        let due = all.iter().filter(|(_, rights)| revision.is_none() || rights.accepted_at != revision);
        due.map(|(identity, _)| identity.clone()).collect()
    }

    /// Like [`WatchAuthorizer::check`]. A JWT that was accepted before waits for a turn, and is not checked if a
    /// heartbeat has confirmed it by then.
    async fn check_in_turn(&self, state: &MirrorState, identity: CallerIdentity, turns: &Semaphore) -> CallerIdentity {
        let accepted_at = self.0.lock().get(&identity).and_then(|rights| rights.accepted_at);
        let mut auth_revision = state.auth_revision.subscribe();
        let _turn = tokio::select! {
            turn = turns.acquire(), if accepted_at.is_some() => Some(turn),
            // A JWT of an earlier revision is refused without a call, so it needs no turn.
            _ = auth_revision.wait_for(|now| accepted_at.is_none() || accepted_at < *now) => None,
        };
        if accepted_at.is_some() && accepted_at == confirmed_revision(state).map(|(revision, _)| revision) {
            return identity;
        }
        Box::pin(self.check(state, identity)).await
    }

    /// Checks the permissions of one token, and ends its streams if they are lost. Returns the token.
    async fn check(&self, state: &MirrorState, identity: CallerIdentity) -> CallerIdentity {
        let before = *state.auth_revision.borrow();
        let (checks, accepted_at) =
            self.0.lock().get(&identity).map(|rights| (rights.checks(), rights.accepted_at)).unwrap_or_default();
        // The upstream would refuse a JWT of an earlier revision, so asking it would only take time.
        let mut is_denied = accepted_at.zip(before).is_some_and(|(accepted_at, now)| accepted_at < now);
        let checks = if is_denied { Vec::new() } else { checks };
        let failures = failures(&checks, |check| state.quorum_reads.recheck(&identity, check)).await;
        let mut all = self.0.lock();
        let Some(rights) = all.get_mut(&identity) else { return identity };
        if rights.accepted_at.is_none() && !checks.is_empty() && failures.is_empty() {
            // A member that lags may still accept a token of an older revision.
            rights.accepted_at = before.filter(|_| before == identity.auth_revision());
        }
        // If the upstream does not respond, streams stay open.
        for failure in failures {
            match failure {
                FeedError::Unauthorised(status) if Error::InvalidAuthToken.matches(&status) => {
                    rights.is_expired = true;
                }
                FeedError::Unauthorised(_) => is_denied = true,
                _ => {}
            }
        }
        let is_unchanged = rights.accepted_at.is_some() && rights.accepted_at == *state.auth_revision.borrow();
        if is_denied || (rights.is_expired && !is_unchanged) {
            // A member that did not respond in time may still know the token, so new streams get new checks.
            (rights.accepted_at, rights.is_expired) = (None, false);
            state.metrics.revoked(rights.streams);
            rights.denied.send_replace(());
        }
        identity
    }
}

/// Makes the checks with `recheck`, until the upstream refuses the token or a range. Returns the errors.
///
/// Many ranges are first checked as one that spans them. If that range is refused, each half is checked.
async fn failures<F>(checks: &[ReadCheck], recheck: impl Fn(ReadCheck) -> F) -> Vec<FeedError>
where
    F: Future<Output = Result<i64, Status>>,
{
    let (mut parts, mut failures) = (vec![checks], Vec::new());
    while let Some(part) = parts.pop() {
        if part.len() > CHECKED_TOGETHER_MAX {
            let range = KeyRange::spanning(part.iter().filter_map(|check| check.range.as_ref()));
            match recheck(ReadCheck { range, revision: 0 }).await {
                Ok(_) => {}
                Err(status) if depends_on_range(&status) => parts.extend(<[_; 2]>::from(part.split_at(part.len() / 2))),
                Err(status) => return vec![status.into()],
            }
            continue;
        }
        let results = join_all(part.iter().cloned().map(&recheck)).await;
        let checked = failures.len();
        failures.extend(results.into_iter().filter_map(Result::err).map(FeedError::from));
        if failures[checked..].iter().any(|failure| matches!(failure, FeedError::Unauthorised(_))) {
            break;
        }
    }
    failures
}

/// Returns false if a smaller range would fail too, because of the token or because the upstream does not respond.
fn depends_on_range(status: &Status) -> bool {
    match denial(status.message()) {
        Some(denial) => Error::PermissionDenied.matches(&denial),
        None => !matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded),
    }
}

/// The revision of users and roles if a recent heartbeat has confirmed it, and the time until which that holds.
fn confirmed_revision(state: &MirrorState) -> Option<(u64, Instant)> {
    let until = state.accepted_token.lock().as_ref().map(|(_, at)| *at + HEARTBEAT_VALIDITY);
    state.auth_revision.borrow().zip(until.filter(|until| Instant::now() < *until))
}

impl AuthorizedStreams {
    fn checks(&self) -> Vec<ReadCheck> {
        if self.is_expired {
            return Vec::new();
        }
        let ranges = self.ranges.keys().map(|range| ReadCheck { range: Some(range.clone()), revision: 0 });
        self.relies_on_disabled_auth.then(ReadCheck::default).into_iter().chain(ranges).collect()
    }

    fn release(&mut self, range: &KeyRange) {
        if let Some(count) = self.ranges.get_mut(range) {
            *count -= 1;
            if *count == 0 {
                self.ranges.remove(range);
            }
        }
    }
}

impl StreamAuthorization {
    pub(crate) fn identity(&self) -> &CallerIdentity {
        &self.identity
    }

    /// Records that this stream's watcher was allowed because auth is disabled.
    pub(crate) fn record_auth_disabled(&self) {
        if let Some(rights) = self.authorizer.0.lock().get_mut(&self.identity) {
            rights.relies_on_disabled_auth = true;
        }
    }

    /// Records that a watcher of this range was allowed. [`StreamAuthorization::created`] follows.
    pub(crate) fn add(&self, range: KeyRange) {
        if let Some(rights) = self.authorizer.0.lock().get_mut(&self.identity) {
            *rights.ranges.entry(range.clone()).or_default() += 1;
        }
        self.ranges.lock().insert(None, range);
    }

    /// Records the ID of the watcher that was just allowed, or that it was not created.
    pub(crate) fn created(&self, id: Option<i64>) {
        let mut ranges = self.ranges.lock();
        match (ranges.remove(&None), id) {
            (Some(range), Some(_)) => drop(ranges.insert(id, range)),
            (range, _) => self.release(range),
        }
    }

    /// Stops checking the range of a watcher.
    pub(crate) fn canceled(&self, id: i64) {
        let range = self.ranges.lock().remove(&Some(id));
        self.release(range);
    }

    fn release(&self, range: Option<KeyRange>) {
        if let Some(range) = range
            && let Some(rights) = self.authorizer.0.lock().get_mut(&self.identity)
        {
            rights.release(&range);
        }
    }
}

impl Drop for StreamAuthorization {
    fn drop(&mut self) {
        let mut all = self.authorizer.0.lock();
        let Some(rights) = all.get_mut(&self.identity) else { return };
        self.ranges.get_mut().values().for_each(|range| rights.release(range));
        rights.streams -= 1;
        if rights.streams == 0 {
            all.remove(&self.identity);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Checks 100,000 keys under each of `a/` and `c/` for a user who may read these ranges. Returns whether the user
    /// was refused, and the number of checked ranges.
    async fn check_for(readable: &[(&str, &str)]) -> (bool, usize) {
        let keys = ["a", "c"].into_iter().flat_map(|folder| (0..100_000).map(move |n| format!("{folder}/{n:06}")));
        let checks: Vec<_> =
            keys.map(|key| ReadCheck { range: Some(KeyRange::Key(key.into())), revision: 0 }).collect();
        let checked = Cell::new(0);
        let recheck = |check: ReadCheck| {
            checked.set(checked.get() + 1);
            let range = check.range.unwrap();
            let covers = |(from, to): &(&str, &str)| from.as_bytes() <= range.start() && range.is_past(to.as_bytes());
            std::future::ready(if readable.iter().any(covers) { Ok(1) } else { Err(Error::PermissionDenied.into()) })
        };
        (!failures(&checks, recheck).await.is_empty(), checked.get())
    }

    #[tokio::test]
    async fn b33_the_ranges_of_many_watchers_need_few_checks() {
        assert_eq!(check_for(&[("a", "d")]).await, (false, 1));
        assert_eq!(check_for(&[("a", "b"), ("c", "d")]).await, (false, 3));
        for readable in [&[][..], &[("a", "b")], &[("c", "d")], &[("a", "c/031337"), ("c/031338", "d")]] {
            let (is_refused, checked) = check_for(readable).await;
            assert!(is_refused && checked <= 2 * CHECKED_TOGETHER_MAX, "{readable:?}: {checked}");
        }
    }

    #[tokio::test]
    async fn b33_an_invalid_token_and_a_timeout_end_the_checks_at_once() {
        let checks = vec![ReadCheck { range: Some(KeyRange::all()), revision: 0 }; 10 * CHECKED_TOGETHER_MAX];
        for error in [Error::InvalidAuthToken, Error::AuthOldRevision, Error::Timeout] {
            let checked = Cell::new(0);
            let recheck = |_| {
                checked.set(checked.get() + 1);
                std::future::ready(Err(error.into()))
            };
            assert_eq!((failures(&checks, recheck).await.len(), checked.get()), (1, 1), "{error:?}");
        }
    }
}
