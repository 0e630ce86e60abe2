//! Connects again while the first connection is silent. It may have led to a frozen member behind a shared name or a
//! load balancer.

use std::time::Duration;

use futures::{FutureExt as _, future::select_ok};
use tokio::time::sleep;

/// The attempts that may begin beside the first one.
const HEDGES: u32 = 4;

/// Makes an attempt, and another one after each `delay`. Returns the first success. Only the first attempt's error
/// counts, because its server may just be slow.
pub async fn connect_hedged<T, E, F>(delay: Duration, attempt: impl Fn() -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let hedges = (1..=HEDGES).map(|number| Box::pin(sleep(delay * number).then(|()| attempt())));
    tokio::select! {
        first = attempt() => first,
        Ok((hedge, _)) = select_ok(hedges) => Ok(hedge),
    }
}
