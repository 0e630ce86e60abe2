//! Checks again and again whether clients may keep their open watch streams.
//!
//! etcd checks permissions only when a watch is created. A stream that the mirror serves would therefore stay open
//! after the upstream has revoked its client's rights. So the gateway asks the upstream twice a second with the
//! client's own token, in the same quorum-read rounds as reads. One small request covers all streams of a token.
//!
//! If the upstream refuses, all streams of that token end. Their clients reconnect, and each of their watches is then
//! checked on its own.

use std::{collections::HashMap, sync::Arc, time::Duration};

use forebay_proto::KeyRange;
use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{self, MissedTickBehavior},
};

use crate::{
    mirror::{feed::error::FeedError, reads::quorum_read_request::ReadCheck, state::MirrorState},
    own_calls::identity::CallerIdentity,
};

/// How often permissions are checked. A revocation takes effect after this interval and one round, which is well within
/// a second.
const INTERVAL: Duration = Duration::from_millis(500);

/// The permissions on which open streams depend, grouped by identity.
#[derive(Default)]
pub(crate) struct WatchAuthorizer(Mutex<HashMap<CallerIdentity, AuthorizedStreams>>);

struct AuthorizedStreams {
    /// The watched ranges, each with its number of watchers.
    ranges: HashMap<KeyRange, usize>,
    /// True if an anonymous caller was allowed to watch because auth is disabled. This must then be checked again.
    relies_on_disabled_auth: bool,
    streams: usize,
    denied: watch::Sender<()>,
}

/// The watched ranges of one stream. Dropping this value removes them from the checks.
pub(crate) struct StreamAuthorization {
    authorizer: Arc<WatchAuthorizer>,
    identity: CallerIdentity,
    /// Ranges of all watchers that the stream ever had.
    ranges: Mutex<Vec<KeyRange>>,
}

impl WatchAuthorizer {
    /// Registers a new stream. The receiver changes when the stream must end.
    pub(crate) fn admit(
        self: &Arc<WatchAuthorizer>,
        identity: CallerIdentity,
    ) -> (StreamAuthorization, watch::Receiver<()>) {
        let mut all = self.0.lock();
        let new = || AuthorizedStreams {
            ranges: HashMap::new(),
            relies_on_disabled_auth: false,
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
        loop {
            interval.tick().await;
            let checks: Vec<(CallerIdentity, ReadCheck)> = self.checks();
            let results: FuturesUnordered<_> = checks
                .iter()
                .map(async |(identity, read_check)| {
                    match state.quorum_reads.authorize(identity, true, read_check).await {
                        Err(status) if matches!(FeedError::from(status.clone()), FeedError::Unauthorised(_)) => {
                            Some(identity)
                        }
                        // If the upstream does not respond, streams stay open.
                        _ => None,
                    }
                })
                .collect();
            let denied: Vec<_> = results.filter_map(async |denied| denied).collect().await;
            for identity in denied {
                if let Some(rights) = self.0.lock().get(identity) {
                    state.metrics.revoked(rights.streams);
                    rights.denied.send_replace(());
                }
            }
        }
    }

    fn checks(&self) -> Vec<(CallerIdentity, ReadCheck)> {
        let all = self.0.lock();
        let each = all.iter().flat_map(|(identity, rights)| {
            let nothing = rights.relies_on_disabled_auth.then(ReadCheck::default);
            let ranges = rights.ranges.keys().map(|range| ReadCheck { range: Some(range.clone()), revision: 0 });
            nothing.into_iter().chain(ranges).map(|read_check| (identity.clone(), read_check))
        });
        each.collect()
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

    /// Records that a watcher of this range was allowed.
    pub(crate) fn add(&self, range: KeyRange) {
        if let Some(rights) = self.authorizer.0.lock().get_mut(&self.identity) {
            *rights.ranges.entry(range.clone()).or_default() += 1;
        }
        self.ranges.lock().push(range);
    }
}

impl Drop for StreamAuthorization {
    fn drop(&mut self) {
        let mut all = self.authorizer.0.lock();
        let Some(rights) = all.get_mut(&self.identity) else { return };
        for range in self.ranges.get_mut() {
            if let Some(count) = rights.ranges.get_mut(range) {
                *count -= 1;
                if *count == 0 {
                    rights.ranges.remove(range);
                }
            }
        }
        rights.streams -= 1;
        if rights.streams == 0 {
            all.remove(&self.identity);
        }
    }
}
