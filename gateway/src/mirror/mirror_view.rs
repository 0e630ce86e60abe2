//! Read access to the mirror for layers above it, which count what it contains.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use forebay_keyspace::mirror::MirrorReader;
use forebay_proto::KeyRange;
use http::HeaderMap;
use tokio::time;

use super::{
    feed::tail::HEARTBEAT,
    metrics::MirrorOutcome,
    reads::{NotServable, quorum_read_request::ReadCheck, wait_until_fresh},
    state::{MirrorState, ServingMirror},
};

/// Access to the mirror while one exists.
#[derive(Clone)]
pub(crate) struct MirrorView(pub(super) Arc<MirrorState>);

/// The mirror since it was last filled from a list. After the next list, the contents may contradict this one.
pub(crate) struct FilledMirror(Arc<ServingMirror>);

/// Identifies a [`FilledMirror`]. The default value identifies none.
#[derive(Default)]
pub(crate) struct FilledMirrorId(Weak<ServingMirror>);

impl MirrorView {
    /// Returns the mirror if it is filled.
    pub(crate) fn filled(&self) -> Option<FilledMirror> {
        self.0.serving().map(FilledMirror)
    }

    /// Waits for the mirror for at most `at_most`. Returns `None` if it is not filled by then, or will not be filled.
    pub(crate) async fn filled_within(&self, at_most: Duration) -> Option<FilledMirror> {
        match self.filled() {
            Some(mirror) => Some(mirror),
            None => self.0.wait_until_serving(at_most).await.map(FilledMirror),
        }
    }

    /// Returns whether the upstream has had no leader for so long that streams which require one must end.
    pub(crate) fn is_leader_lost(&self) -> bool {
        self.0.leader.is_lost()
    }

    /// Returns whether there is a mirror, or will soon be one.
    pub(crate) fn expects_a_mirror(&self) -> bool {
        self.0.is_expected()
    }

    /// Waits until the mirror contains everything that was committed before this call. Returns false if that fails.
    /// `key` is one that the caller should be allowed to read.
    pub(crate) async fn catch_up(&self, mirror: &FilledMirror, caller: &HeaderMap, key: &[u8]) -> bool {
        let identity = self.0.identity_of(caller);
        let range = self.0.may_be_user(&identity).then(|| KeyRange::Key(Bytes::copy_from_slice(key)));
        match wait_until_fresh(&self.0, &mirror.0, &identity, false, &ReadCheck { range, revision: 0 }).await {
            Err(NotServable::Pass(MirrorOutcome::Unconfirmed)) => {
                // The caller may not read the key, although it may write. Wait for the gateway's next heartbeat, which
                // learns the upstream's revision with the gateway's own identity.
                time::sleep(2 * HEARTBEAT).await;
                mirror.0.reached.wait(self.0.rollback_detector.revision()).await;
                self.0.is_serving(&mirror.0)
            }
            fresh => fresh.is_ok(),
        }
    }
}

impl FilledMirror {
    pub(crate) fn reader(&self) -> &MirrorReader {
        &self.0.reader
    }

    /// Returns whether `id` identifies this mirror.
    pub(crate) fn is(&self, id: &FilledMirrorId) -> bool {
        std::ptr::eq(Arc::as_ptr(&self.0), id.0.as_ptr())
    }

    /// Returns an ID that does not keep the mirror in memory.
    pub(crate) fn id(&self) -> FilledMirrorId {
        FilledMirrorId(Arc::downgrade(&self.0))
    }
}
