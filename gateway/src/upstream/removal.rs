//! Moves calls away from a member before it is removed.
//!
//! A removed member stops at once, and cannot report the result of the writes that it has proposed.

use std::time::Duration;

use forebay_proto::etcdserverpb::MemberRemoveRequest;
use prost::Message as _;

use super::pool::PoolState;

/// How long the member is avoided. By then it has stopped, or the removal was refused.
const AVOIDED_FOR: Duration = Duration::from_secs(15);
/// The time in which the member can finish the calls that it already has.
const DRAIN_TIME: Duration = Duration::from_millis(500);

impl PoolState {
    /// Prefers other endpoints to the member that a `MemberRemoveRequest` names, and waits for its open calls.
    pub(super) async fn drain_before_removal(&self, request: &[u8]) {
        let Ok(MemberRemoveRequest { id }) = MemberRemoveRequest::decode(request) else { return };
        let endpoints = self.endpoints.load().to_vec();
        let (leaving, staying): (Vec<_>, Vec<_>) = endpoints.iter().partition(|endpoint| {
            let status = endpoint.health().status.clone();
            status.is_some_and(|status| status.header.as_ref().is_some_and(|header| header.member_id == id))
        });
        if !leaving.is_empty() && !staying.is_empty() {
            leaving.iter().for_each(|endpoint| endpoint.liveness.avoid(AVOIDED_FOR));
            tokio::time::sleep(DRAIN_TIME).await;
        }
    }
}
