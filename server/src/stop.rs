//! Stops a member, and reports when it has ended by itself.

use std::sync::Arc;

use tokio::sync::watch;

use crate::{
    apply::ApplyResult,
    member::{Member, MemberEnd},
    propose::waiters::Waiters,
    raft::{RaftError, RaftThread},
};

impl Member {
    /// Resolves with the reason when the member cannot continue. The caller should then stop it.
    pub async fn ended(&self) -> MemberEnd {
        let mut failed = self.0.failed.subscribe();
        match failed.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or(MemberEnd::Removed),
            // The sender lives as long as the member, and `self` keeps the member alive.
            Err(_) => std::future::pending().await,
        }
    }

    /// Begins to stop: streams other than snapshots end, and no new ones start.
    pub fn drain(&self) {
        self.0.stopping.start();
    }

    /// Returns true if the member has begun to stop.
    pub(crate) fn is_draining(&self) -> bool {
        self.0.stopping.has_started()
    }

    /// Resolves when the member begins to stop.
    pub(crate) async fn draining(&self) {
        self.0.stopping.started().await;
    }

    /// Stops the member. Afterwards all proposals are finished or dropped, and everything applied is in the db file.
    pub async fn stop(&self) {
        self.drain();
        self.0.backend.begin_stop();
        self.replace_leader(self.id(), std::time::Duration::MAX).await;
        self.0.raft.stop();
        let mut ended = self.0.raft_ended.subscribe();
        let _ = ended.wait_for(|ended| *ended).await;
        self.0.peers.close();
        self.0.peers_closing.start();
        let member = self.clone();
        let stopped = tokio::task::spawn_blocking(move || {
            // The raft thread had the last handle of the compactor, so the compactor ends after its current step.
            if let Some(compactor) = member.0.compactor_thread.lock().take() {
                let _ = compactor.join();
            }
            member.0.backend.stop();
        });
        if let Err(panic) = stopped.await {
            std::panic::resume_unwind(panic.into_panic());
        }
    }
}

/// Starts a thread that waits for the end of the raft thread, and then notifies everything that depends on it.
/// The returned value is then set to true.
pub(crate) fn watch_raft<S: Send + 'static>(
    thread: RaftThread<S>,
    waiters: Arc<Waiters<ApplyResult>>,
    fail: impl FnOnce(RaftError) + Send + 'static,
) -> watch::Sender<bool> {
    let raft_ended = watch::Sender::new(false);
    let ended = raft_ended.clone();
    let wait = move || {
        if let Err(error) = thread.join() {
            fail(error);
        }
        waiters.clear();
        ended.send_replace(true);
    };
    std::thread::Builder::new().name("raft-end".into()).spawn(wait).expect("a thread can be started");
    raft_ended
}

/// Records why the member ends. Only the first reason is kept.
pub(crate) fn record_end(ended: &watch::Sender<Option<MemberEnd>>, reason: MemberEnd) {
    ended.send_if_modified(|first| first.is_none().then(|| *first = Some(reason)).is_some());
}
