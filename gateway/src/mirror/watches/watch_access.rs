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
    uses_gateway_user: bool,
    /// The members that are still to be tried after a denial. `None` if there was none since the last watch.
    untried: Option<Vec<UpstreamCaller>>,
}

impl WatchAccess {
    /// `may_use_gateway_user` must be true only if the mirror may serve the watcher. Its events are then read with the
    /// gateway's user anyway.
    pub(super) fn new(client: CallerIdentity, may_use_gateway_user: bool) -> WatchAccess {
        WatchAccess { client, may_use_gateway_user, uses_gateway_user: false, untried: None }
    }

    /// Returns the caller and the identity for the next attempt.
    pub(super) fn next_attempt(&mut self, state: &MirrorState) -> (UpstreamCaller, CallerIdentity) {
        let identity = match self.uses_gateway_user {
            true => state.accepted_token.lock().clone().map(|(identity, _)| identity).unwrap_or_default(),
            false => self.client.clone(),
        };
        (self.untried.as_mut().and_then(Vec::pop).unwrap_or_else(|| state.caller.clone()), identity)
    }

    /// Records that the upstream has created the watch.
    pub(super) fn record_accepted(&mut self) {
        self.untried = None;
    }

    /// Records that the upstream has denied the last attempt. Returns true if another one may succeed.
    pub(super) fn record_denial(&mut self, state: &MirrorState) -> bool {
        if self.may_use_gateway_user && !self.uses_gateway_user {
            self.uses_gateway_user = true;
            return true;
        }
        let untried = self.untried.get_or_insert_with(|| state.caller.for_each_member());
        // A member that is cut off would accept the token, and then send nothing.
        untried.retain(UpstreamCaller::has_healthy_member);
        // The gateway soon replaces its own token.
        !untried.is_empty() || self.uses_gateway_user
    }
}
