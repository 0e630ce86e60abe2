//! Delays a compaction until the mirror has reached its revision.
//!
//! During a burst of writes, the mirror's watch lags. A compaction that overtook it would end every watcher of the
//! gateway, although etcd itself would keep those of quiet keys.

use std::time::Duration;

use forebay_proto::etcdserverpb::CompactionRequest;
use prost::Message as _;
use tokio::time::{self, Instant};

use super::{reads::quorum_read_request::ReadCheck, state::MirrorState};
use crate::{own_calls::identity::CallerIdentity, request::call::Call};

/// The longest delay. A cluster that is out of space must be compacted even if the mirror is stuck.
const DELAY_MAX: Duration = Duration::from_secs(10);
/// The time limit for reading the upstream's revision. Without a quorum, the compaction fails anyway.
const QUORUM_READ_MAX: Duration = Duration::from_secs(1);

/// Returns the call when it may be sent. That takes at most half of the call's time.
pub(super) async fn wait_for_mirror(state: &MirrorState, call: Box<Call>) -> Box<Call> {
    let (Some(serving), Ok(compaction)) = (state.serving(), CompactionRequest::decode(&*call.message)) else {
        return call;
    };
    if serving.reached.revision() >= compaction.revision {
        return call;
    }
    let began = Instant::now();
    let delay_max = call.deadline.map_or(DELAY_MAX, |deadline| DELAY_MAX.min((deadline - began) / 2));
    let (identity, no_checks) = (CallerIdentity::of(call.request.headers()), ReadCheck::default());
    let current = state.quorum_reads.authorize(&identity, false, &no_checks);
    let current = time::timeout(QUORUM_READ_MAX.min(delay_max), current).await;
    // The upstream refuses a future revision, so nothing is gained by waiting for it.
    if matches!(current, Ok(Ok(current)) if current >= compaction.revision) {
        state.reach(&serving, compaction.revision, delay_max.saturating_sub(began.elapsed())).await;
    }
    call
}
