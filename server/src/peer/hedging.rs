//! Sends a request to one member after another, without waiting long for a silent one.

use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use tokio::time::timeout;

/// How long a request runs alone before the next one is sent as well.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// Returns the results of the requests as they come. The next request is sent only when the caller asks for another
/// result, or when none has come for [`HEDGE_DELAY`].
pub(crate) fn hedged<F: Future>(requests: Vec<F>) -> impl Stream<Item = F::Output> {
    stream::unfold((requests.into_iter(), stream::FuturesUnordered::new()), |(mut unsent, mut sent)| async {
        loop {
            sent.extend(unsent.next());
            if let Ok(result) = timeout(HEDGE_DELAY, sent.next()).await {
                return Some((result?, (unsent, sent)));
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_request_delays_the_next_one_briefly_and_still_counts() {
        let began = Instant::now();
        let requests = [10, 9_000, 20, 30].map(|millis| async move {
            sleep(Duration::from_millis(millis)).await;
            (millis, began.elapsed().as_millis())
        });
        let results: Vec<_> = hedged(requests.into()).collect().await;
        assert_eq!(results, [(10, 10), (20, 530), (30, 560), (9_000, 9_010)]);
    }
}
