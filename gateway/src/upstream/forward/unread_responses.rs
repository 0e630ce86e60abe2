//! Gives up responses of the upstream that clients do not read.
//!
//! An unread response may fill one receive window in this process. Once the window is full, the upstream has to wait:
//! an etcd holds the rest in memory, and a member of ours may close the connection that all clients share. So a
//! response that has been unread for long is given up before that happens. If all unread responses together take too
//! much memory, the oldest are given up first. The upstream's stream is reset. If the client reads on later, it gets an
//! error.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use forebay_edge::listener::{Peer, RequestMemory};
use forebay_http2::IncomingBody;
use forebay_policies::Rpc;
use http::Extensions;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::upstream::config::{SNAPSHOT_TIMEOUT, STREAM_WINDOW};

/// How often the gateway looks for unread responses.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// How long a client may leave a response unread while the upstream has to wait. Together with two intervals of
/// `SCAN_INTERVAL`, this is shorter than a member of ours waits.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(8);
/// A scan that is this late shows that the process was paused, and not only busy.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// A window counts as full from this size on, because the upstream sends whole frames.
const FULL: usize = STREAM_WINDOW as usize / 4 * 3;
/// Maximum size of all unread responses together. Responses that have been unread for less than [`GRACE_PERIOD`] may
/// exceed it.
const UNREAD_MAX: usize = 128 << 20;
/// A stalled connection is closed if this many of its responses are overdue at once. A member of ours sends only some
/// long messages at a time, so the client's other streams would block it again and again.
const OVERDUE_MAX: usize = 16;
/// A client that leaves a response unread for no longer than this counts as reading.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The responses of a pool that are still being read.
#[derive(Debug, Default)]
pub(crate) struct UnreadResponses {
    responses: Mutex<Vec<Weak<UnreadResponse>>>,
}

/// One response that is still being read; `None` once it was given up.
pub(crate) struct UnreadResponse(Mutex<Option<UnreadStream>>);

struct UnreadStream {
    receiving: IncomingBody,
    /// The connection of the client. The gateway's own calls have none.
    client: Option<(SocketAddr, RequestMemory)>,
    /// When a check first found data that the client has not asked for since.
    unread_since: Option<Instant>,
    timeout: Duration,
}

impl UnreadResponses {
    /// Checks the responses regularly and never returns.
    pub(crate) async fn run(self: Arc<UnreadResponses>) {
        loop {
            let due = Instant::now() + SCAN_INTERVAL;
            tokio::time::sleep_until(due).await;
            if due.elapsed() >= PAUSE_MIN {
                // Clients may have read meanwhile, and their connections have not seen that yet.
                tokio::time::sleep(SCAN_INTERVAL).await;
            }
            self.give_up(UNREAD_MAX);
        }
    }

    /// Adds the response to a request with these extensions.
    pub(crate) fn add(&self, rpc: Rpc, request: &Extensions, receiving: IncomingBody) -> Arc<UnreadResponse> {
        let timeout = if rpc == Rpc::Snapshot { SNAPSHOT_TIMEOUT } else { UNREAD_TIMEOUT };
        let client = request.get::<Peer>().map(|peer| (peer.address, RequestMemory::of(request)));
        let stream = UnreadStream { receiving, client, unread_since: None, timeout };
        let response = Arc::new(UnreadResponse(Mutex::new(Some(stream))));
        self.responses.lock().push(Arc::downgrade(&response));
        response
    }

    fn give_up(&self, unread_max: usize) {
        let responses: Vec<_> = {
            let mut responses = self.responses.lock();
            responses.retain(|response| response.strong_count() > 0);
            responses.iter().filter_map(Weak::upgrade).collect()
        };
        let now = Instant::now();
        let mut unread: Vec<_> = responses
            .iter()
            .filter_map(|response| response.unread(now).map(|unread_data| (unread_data, response)))
            .collect();
        unread.sort_by_key(|(unread_data, _)| unread_data.since);
        let mut total: usize = unread.iter().map(|(unread_data, _)| unread_data.len).sum();
        let mut overdue: HashMap<SocketAddr, usize> = HashMap::new();
        for (UnreadData { since, len, is_overdue }, response) in unread {
            if is_overdue || total > unread_max && now - since > GRACE_PERIOD {
                total -= len;
                if let Some((address, memory)) = response.give_up(since).and_then(|stream| stream.client) {
                    let count = overdue.entry(address).or_default();
                    *count += usize::from(is_overdue);
                    if *count == OVERDUE_MAX {
                        memory.abort_if_stalled();
                    }
                }
            }
        }
    }
}

/// The unread part of a response.
struct UnreadData {
    since: Instant,
    len: usize,
    /// Set if the receive window is full, so that the upstream has to wait, and the client's time is over.
    is_overdue: bool,
}

impl UnreadResponse {
    /// Returns the data that has arrived and that the client has not asked for.
    fn unread(&self, now: Instant) -> Option<UnreadData> {
        let mut stream = self.0.lock();
        let UnreadStream { receiving, unread_since, timeout, .. } = stream.as_mut()?;
        let len = receiving.unread();
        (len > 0).then(|| {
            let since = *unread_since.get_or_insert(now);
            UnreadData { since, len, is_overdue: receiving.window_used() >= FULL && now - since > *timeout }
        })
    }

    /// Takes the stream, unless the client has read from it meanwhile. Dropping it resets it.
    fn give_up(&self, since: Instant) -> Option<UnreadStream> {
        self.0.lock().take_if(|stream| stream.unread_since == Some(since))
    }

    /// Returns whether the response has ended and was read completely.
    pub(crate) fn is_over(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|stream| http_body::Body::is_end_stream(&stream.receiving))
    }

    /// Reads from the response with `more`; `None` if the response was given up.
    pub(crate) fn read_with<T>(&self, more: impl FnOnce(&mut IncomingBody) -> T) -> Option<T> {
        let mut stream = self.0.lock();
        let stream = stream.as_mut()?;
        stream.unread_since = None;
        Some(more(&mut stream.receiving))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use forebay_http2::client::{ClientSettings, Upload};
    use futures::FutureExt as _;
    use http_body_util::BodyExt as _;

    use super::*;

    /// Returns responses of which nothing was read. Each has the delay and the length that `come` lists.
    async fn responses(unread: &UnreadResponses, rpc: Rpc, come: &[(Duration, usize)]) -> Vec<Arc<UnreadResponse>> {
        responses_to(&Extensions::new(), unread, rpc, come).await
    }

    async fn responses_to(
        client: &Extensions,
        unread: &UnreadResponses,
        rpc: Rpc,
        come: &[(Duration, usize)],
    ) -> Vec<Arc<UnreadResponse>> {
        let (ours, theirs) = tokio::io::duplex(1 << 20);
        let mut left = std::collections::VecDeque::from(come.to_vec());
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(theirs).await.unwrap();
            while let Some(Ok((_, mut respond))) = connection.accept().await {
                let mut stream = respond.send_response(http::Response::new(()), false).unwrap();
                let (after, len) = left.pop_front().unwrap();
                tokio::spawn(async move {
                    tokio::time::sleep(after).await;
                    stream.send_data(vec![0; len].into(), false).unwrap();
                    // The stream stays open until the client resets it.
                    std::future::poll_fn(|cx| stream.poll_reset(cx)).await
                });
            }
        });
        let long = Duration::from_secs(10_000);
        let settings = ClientSettings {
            max_header_bytes: 1 << 10,
            stream_window: STREAM_WINDOW,
            connection_window: 1 << 30,
            keepalive_interval: long,
            keepalive_timeout: long,
        };
        let (sender, connection) = forebay_http2::client::connect(ours, &settings);
        tokio::spawn(connection);
        let mut responses = Vec::new();
        for _ in come {
            let request = http::Request::get("http://upstream/").body(Upload::whole(Bytes::new())).unwrap();
            let body = sender.send(request).unwrap().await.unwrap().into_body();
            responses.push(unread.add(rpc, client, body));
        }
        // Afterwards, all responses without a delay have arrived.
        tokio::time::sleep(Duration::from_millis(1)).await;
        responses
    }

    async fn look_for(unread: &UnreadResponses, time: Duration, unread_max: usize) {
        let until = Instant::now() + time;
        while Instant::now() < until {
            tokio::time::sleep(SCAN_INTERVAL).await;
            unread.give_up(unread_max);
        }
    }

    fn read_a_frame(response: &UnreadResponse) -> usize {
        let frame = response.read_with(|receiving| receiving.frame().now_or_never()).flatten().flatten();
        frame.expect("it lies here").unwrap().into_data().unwrap().len()
    }

    fn are_given_up(responses: &[Arc<UnreadResponse>]) -> Vec<bool> {
        responses.iter().map(|response| response.0.lock().is_none()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn only_responses_that_block_the_upstream_for_long_are_dropped() {
        let (unread, window) = (UnreadResponses::default(), STREAM_WINDOW as usize);
        let at_once = |len| (Duration::ZERO, len);
        let lens = [window, window / 2, window, window];
        let responses = responses(&unread, Rpc::Watch, &lens.map(at_once)).await;
        // Reading a few frames does not yet open the window again.
        let read: usize = (0..5).map(|_| read_a_frame(&responses[3])).sum();
        assert!((50_000..100_000).contains(&read));
        look_for(&unread, UNREAD_TIMEOUT - Duration::from_secs(1), usize::MAX).await;
        let lens: Vec<_> = responses.iter().map(|response| response.unread(Instant::now()).unwrap().len).collect();
        assert_eq!(lens, [window, window / 2, window, window - read]);
        assert!(responses[2].read_with(|_| ()).is_some());
        look_for(&unread, Duration::from_secs(2), usize::MAX).await;
        assert_eq!(
            are_given_up(&responses),
            [true, false, false, true],
            "the second blocks nothing, the third is read"
        );
        assert!(responses[0].read_with(|_| ()).is_none() && !responses[0].is_over());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_connection_with_many_overdue_responses_is_closed() {
        let (unread, mut clients) = (UnreadResponses::default(), Vec::new());
        for (port, count) in [(1, OVERDUE_MAX - 1), (2, OVERDUE_MAX)] {
            let (mut client, memory) = (Extensions::new(), RequestMemory::with_budget(1 << 20));
            client.insert(Peer { address: ([127, 0, 0, 1], port).into() });
            client.insert(memory.clone());
            let come = vec![(Duration::ZERO, STREAM_WINDOW as usize); count];
            clients.push((memory, responses_to(&client, &unread, Rpc::Watch, &come).await));
        }
        look_for(&unread, UNREAD_TIMEOUT + Duration::from_secs(2), usize::MAX).await;
        let are_closed: Vec<_> = clients.iter().map(|(memory, _)| memory.aborted().now_or_never().is_some()).collect();
        assert_eq!(are_closed, [false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn clients_get_a_moment_to_read_on_after_a_pause_of_the_process() {
        let unread = Arc::new(UnreadResponses::default());
        let responses = responses(&unread, Rpc::Watch, &[(Duration::ZERO, STREAM_WINDOW as usize); 2]).await;
        tokio::spawn(Arc::clone(&unread).run());
        tokio::time::sleep(3 * SCAN_INTERVAL / 2).await;
        tokio::time::advance(2 * UNREAD_TIMEOUT).await;
        tokio::time::sleep(SCAN_INTERVAL / 2).await;
        responses[0].read_with(|_| ());
        tokio::time::sleep(SCAN_INTERVAL).await;
        assert_eq!(are_given_up(&responses), [false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_backup_may_pause_for_longer() {
        let unread = UnreadResponses::default();
        let responses = responses(&unread, Rpc::Snapshot, &[(Duration::ZERO, STREAM_WINDOW as usize)]).await;
        look_for(&unread, Duration::from_secs(59), usize::MAX).await;
        assert_eq!(are_given_up(&responses), [false]);
        look_for(&unread, Duration::from_secs(2), usize::MAX).await;
        assert_eq!(are_given_up(&responses), [true]);
    }

    #[tokio::test(start_paused = true)]
    async fn data_after_a_long_silence_gets_the_full_timeout() {
        let (unread, window, silence) = (UnreadResponses::default(), STREAM_WINDOW as usize, 10 * UNREAD_TIMEOUT);
        let responses = responses(&unread, Rpc::Watch, &[(silence, window), (silence, window)]).await;
        look_for(&unread, silence, 0).await;
        assert_eq!(responses[0].unread(Instant::now()).unwrap().len, window, "it has come between two looks");
        unread.give_up(0);
        assert_eq!(are_given_up(&responses), [false, false]);
        responses[1].read_with(|_| ());
        look_for(&unread, GRACE_PERIOD + SCAN_INTERVAL, 0).await;
        assert_eq!(are_given_up(&responses), [true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn over_the_limit_the_oldest_unread_response_is_dropped() {
        let (unread, len) = (UnreadResponses::default(), 10_000);
        let responses = responses(&unread, Rpc::Watch, &[(Duration::ZERO, len); 4]).await;
        look_for(&unread, 2 * GRACE_PERIOD, usize::MAX).await;
        for later in [&responses[0], &responses[2]] {
            later.read_with(|_| ());
            unread.give_up(usize::MAX);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // A client that read a moment ago counts as reading, however much data is unread.
        unread.give_up(len / 2);
        assert_eq!(are_given_up(&responses), [false, true, false, true]);
        tokio::time::sleep(2 * GRACE_PERIOD).await;
        unread.give_up(len);
        assert_eq!(are_given_up(&responses), [true, true, false, true]);
        // Responses that their clients dropped are not checked any more.
        drop(responses);
        unread.give_up(0);
        assert!(unread.responses.lock().is_empty());
    }

    #[tokio::test]
    async fn reading_a_response_during_a_check_does_not_block() {
        let unread = UnreadResponses::default();
        let responses = responses(&unread, Rpc::Watch, &[(Duration::ZERO, 1); 500]).await;
        std::thread::scope(|scope| {
            let looking = scope.spawn(|| {
                let until = Instant::now() + Duration::from_secs(1);
                while Instant::now() < until {
                    unread.give_up(usize::MAX);
                }
            });
            while !looking.is_finished() {
                responses[rand::random_range(0..responses.len())].read_with(|_| ());
            }
            looking.join().expect("it does not depend on what is asked meanwhile");
        });
        assert!(are_given_up(&responses).iter().all(|is| !is));
    }
}
