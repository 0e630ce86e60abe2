//! Chooses the token and the member with which a private watch is opened.
//!
//! etcd checks a token only when it creates a watcher. A private watch is opened again and again, and may be needed
//! hours later. By then the client's token may have expired, or a member that has restarted may have forgotten it.

use crate::{
    mirror::state::MirrorState,
    own_calls::{caller::UpstreamCaller, identity::CallerIdentity},
};

/// The ways in which one private watch may be opened. The first one is the client's token, at any member.
pub(super) struct WatchAccess {
    client: CallerIdentity,
    may_use_gateway_user: bool,
    was_denied: bool,
    /// The members that were not tried since a denial.
    untried: Vec<UpstreamCaller>,
}

impl WatchAccess {
    /// `may_use_gateway_user` must be true only if the mirror may serve the watcher. Its events are then read with the
    /// gateway's user anyway.
    pub(super) fn new(client: CallerIdentity, may_use_gateway_user: bool) -> WatchAccess {
        WatchAccess { client, may_use_gateway_user, was_denied: false, untried: Vec::new() }
    }

    /// Returns the caller and the identity for the next attempt.
    pub(super) fn next_attempt(&mut self, state: &MirrorState) -> (UpstreamCaller, CallerIdentity) {
        let identity = match self.was_denied && self.may_use_gateway_user {
            true => state.gateway_identity.lock().clone(),
            false => self.client.clone(),
        };
        (self.untried.pop().unwrap_or_else(|| state.caller.clone()), identity)
    }

    /// Records that the upstream has denied the last attempt. Returns true if another one may succeed.
    pub(super) fn record_denial(&mut self, state: &MirrorState) -> bool {
        self.was_denied = true;
        if self.untried.is_empty() {
            self.untried = state.caller.for_each_member();
            return self.may_use_gateway_user || self.untried.len() > 1;
        }
        true
    }
}
