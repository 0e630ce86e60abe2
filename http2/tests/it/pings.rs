//! The times at which a server replies to the pings of its clients.

use std::collections::BTreeSet;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{
    frames::{POST, frame},
    *,
};

const INTERVAL: Duration = Duration::from_secs(10);

/// A client that writes its frames by hand.
struct Client(DuplexStream);

impl Client {
    async fn connect(settings: &server::ServerSettings) -> Client {
        let mut client = Client(serve(settings.clone()));
        client.send(&[PREFACE, SETTINGS].concat()).await;
        client.wait_for(&frame(4, 1, 0, &[])).await;
        client
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
    }

    /// Reads until these bytes have arrived, and returns how long that took.
    async fn wait_for(&mut self, wanted: &[u8]) -> Duration {
        let (began, mut received) = (Instant::now(), Vec::new());
        while !received.windows(wanted.len()).any(|bytes| bytes == wanted) {
            let read = timeout(INTERVAL, self.0.read_buf(&mut received)).await;
            assert!(read.expect("the bytes arrive").unwrap() > 0, "the connection has ended");
        }
        began.elapsed()
    }

    /// Returns the time until the reply.
    async fn ping(&mut self) -> Duration {
        self.send(&frame(6, 0, 0, b"any data")).await;
        self.wait_for(&frame(6, 1, 0, b"any data")).await
    }
}

/// Lets clients ping twice as gRPC does: the second time an interval after the first reply. The first pings are spread
/// evenly. Returns the longest wait for a reply, and the number of different times at which the second pings were sent.
async fn keep_alive(clients: u32) -> (Duration, usize) {
    let settings = server_settings();
    let pings = (0..clients).map(async |n| {
        let mut client = Client::connect(&settings).await;
        sleep(INTERVAL * n / clients).await;
        let first = client.ping().await;
        sleep(INTERVAL).await;
        let sent = Instant::now();
        (first.max(client.ping().await), sent)
    });
    let (waits, times): (Vec<_>, BTreeSet<_>) = join_all(pings).await.into_iter().unzip();
    (waits.into_iter().max().unwrap(), times.len())
}

#[tokio::test(start_paused = true)]
async fn the_pings_of_few_clients_get_their_replies_at_once() {
    assert_eq!(keep_alive(500).await, (Duration::ZERO, 500));
}

#[tokio::test(start_paused = true)]
async fn the_pings_of_many_clients_come_to_arrive_in_batches() {
    let (longest, times) = keep_alive(5_000).await;
    assert!(longest <= Duration::from_millis(100), "{longest:?}");
    assert!(times < 700, "the pings woke the server {times} times");
}

/// Returns a new client of a port that has just had many pings. The next tick is 70 ms away.
async fn among_many_pings() -> Client {
    let settings = server_settings();
    for _ in 0..100 {
        Client::connect(&settings).await.ping().await;
    }
    sleep(Duration::from_millis(30)).await;
    Client::connect(&settings).await
}

#[tokio::test(start_paused = true)]
async fn pings_are_batched_only_while_there_are_many() {
    let mut client = among_many_pings().await;
    assert_eq!(client.ping().await, Duration::from_millis(70));
    sleep(Duration::from_millis(2_030)).await;
    assert_eq!(client.ping().await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_request_does_not_wait_for_a_batch_of_pings() {
    let mut client = among_many_pings().await;
    client.send(&[frame(6, 0, 0, b"any data"), frame(1, 4, 1, POST), frame(0, 1, 1, b"abc")].concat()).await;
    assert_eq!(client.wait_for(b"abc").await, Duration::ZERO);
    assert_eq!(client.wait_for(&frame(6, 1, 0, b"any data")).await, Duration::from_millis(70));
}

#[tokio::test(start_paused = true)]
async fn a_ping_after_a_response_measures_the_round_trip_and_does_not_wait() {
    let mut client = among_many_pings().await;
    client.send(&[frame(1, 4, 1, POST), frame(0, 1, 1, b"abc")].concat()).await;
    client.wait_for(b"abc").await;
    assert_eq!(client.ping().await, Duration::ZERO);
    assert_eq!(client.ping().await, Duration::from_millis(70));
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_becomes_busy_does_not_put_off_its_reply() {
    let mut client = among_many_pings().await;
    let upload = frame(0, 0, 1, &[0; 16_000]).repeat(4);
    client.send(&[frame(6, 0, 0, b"any data"), frame(1, 4, 1, POST), upload].concat()).await;
    assert_eq!(client.wait_for(&frame(6, 1, 0, b"any data")).await, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_second_ping_does_not_replace_one_that_waits() {
    let mut client = among_many_pings().await;
    client.send(&[frame(6, 0, 0, b"number 1"), frame(6, 0, 0, b"number 2")].concat()).await;
    assert_eq!(client.wait_for(&frame(6, 1, 0, b"number 1")).await, Duration::ZERO);
    assert_eq!(client.wait_for(&frame(6, 1, 0, b"number 2")).await, Duration::from_millis(70));
}
