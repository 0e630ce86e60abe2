//! Finds a member that accepts a token. A member forgets simple tokens when it restarts, and refuses the JWTs of others
//! while their key is being changed. Neither must end the watches of all clients.
//!
//! These requests are always linearizable, because a member that is cut off still knows the tokens of an old password.

use std::time::Duration;

use forebay_proto::Error;
use futures::{StreamExt as _, stream::FuturesUnordered};
use moka::sync::Cache;

use super::quorum_read_request::{QuorumReadResult, ReadChecks};
use crate::own_calls::{caller::UpstreamCaller, identity::CallerIdentity};

/// How long a member is remembered for a token that is no longer checked.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// The members that accepted tokens which another member had refused.
pub(super) struct TokenLocator(Cache<CallerIdentity, UpstreamCaller>);

impl TokenLocator {
    pub(super) fn new() -> TokenLocator {
        TokenLocator(Cache::builder().time_to_idle(IDLE_MAX).build())
    }

    /// Asks the member that last accepted the token, if there is one. Returns `None` unless it decides in time.
    pub(super) async fn ask_known_member(
        &self,
        identity: &CallerIdentity,
        checks: &ReadChecks,
        timeout: Duration,
    ) -> Option<QuorumReadResult> {
        let member = self.0.get(identity)?;
        let response = Some(checks.send(&member, identity, false, timeout).await).filter(is_decided);
        if response.is_none() {
            self.0.invalidate(identity);
        }
        response
    }

    /// Asks all members at once. Returns the first response of one that knows the token.
    pub(super) async fn ask_each_member(
        &self,
        upstream: &UpstreamCaller,
        identity: &CallerIdentity,
        checks: &ReadChecks,
        timeout: Duration,
    ) -> Option<QuorumReadResult> {
        let members = Some(upstream.for_each_member()).filter(|members| members.len() > 1)?;
        let ask = async |member| (checks.send(&member, identity, false, timeout).await, member);
        let mut responses: FuturesUnordered<_> = members.into_iter().map(ask).collect();
        while let Some((response, member)) = responses.next().await {
            if is_decided(&response) {
                self.0.insert(identity.clone(), member);
                return Some(response);
            }
        }
        None
    }
}

/// Returns whether the member has accepted the token and made the checks.
fn is_decided(response: &QuorumReadResult) -> bool {
    let is_result = |status| Error::PermissionDenied.matches(status) || Error::Compacted.matches(status);
    response.as_ref().err().is_none_or(is_result)
}
