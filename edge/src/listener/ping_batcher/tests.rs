//! Clients on real sockets, with a clock that advances by a millisecond whenever the server is idle.

use std::{
    collections::BTreeSet,
    io::{Read as _, Write as _},
    net::SocketAddr,
    time::Duration,
};

use futures::future::join_all;
use tokio::{net::TcpListener, time::sleep};

use super::*;
use crate::{
    Body, Response,
    listener::{Drain, limits::ListenerLimits, serve},
};

const INTERVAL: Duration = Duration::from_secs(10);
const MILLISECOND: Duration = Duration::from_millis(1);
/// The time of an exchange that does not wait for a batch.
const AT_ONCE: Duration = Duration::from_millis(3);

const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
const SETTINGS_ACK: &[u8] = b"\0\0\0\x04\x01\0\0\0\0";
const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0any data";
const PONG: &[u8] = b"\0\0\x08\x06\x01\0\0\0\0any data";
/// A `GET` that is one byte longer than a ping.
const REQUEST: &[u8] = b"\0\0\x09\x01\x05\0\0\0\x01\x82\x86\x84\x01\x04host";
const RESPONSE: &[u8] = b"response";

/// Starts a server, and returns its address and the start of its first slot.
async fn server() -> (SocketAddr, Instant) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let service = |_| async { Response::new(Body::full(RESPONSE)) };
    tokio::spawn(serve(listener, service, ListenerLimits::default(), Drain::default(), Duration::ZERO));
    (address, Instant::now())
}

struct Client(std::net::TcpStream);

impl Client {
    async fn connect(address: SocketAddr) -> Client {
        let mut client = Client(std::net::TcpStream::connect(address).unwrap());
        client.0.set_nonblocking(true).unwrap();
        client.0.set_nodelay(true).unwrap();
        client.exchange(&[forebay_http2::PREFACE, SETTINGS].concat(), SETTINGS_ACK).await;
        client
    }

    /// Sends bytes, and returns the time until the wanted ones have arrived.
    async fn exchange(&mut self, sent: &[u8], wanted: &[u8]) -> Duration {
        self.0.write_all(sent).unwrap();
        let (began, mut received) = (Instant::now(), Vec::new());
        while !received.windows(wanted.len()).any(|bytes| bytes == wanted) {
            assert!(began.elapsed() < INTERVAL, "the bytes do not arrive");
            if began.elapsed() == MILLISECOND {
                // A busy kernel may deliver the bytes later, and the paused clock would not wait for that.
                std::thread::sleep(2 * MILLISECOND);
            }
            sleep(MILLISECOND).await;
            assert_eq!(self.0.read_to_end(&mut received).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        }
        began.elapsed()
    }
}

/// Lets clients ping ten times, beginning at times that are spread over a slot. Returns the longest wait for a reply,
/// and the largest number of different times at which the replies of a round arrived, from the third round on.
async fn keep_alive(clients: u32, is_fixed: bool) -> (Duration, usize) {
    let (address, start) = server().await;
    let pings = (0..clients).map(async |n| {
        let (mut client, mut replies) = (Client::connect(address).await, Vec::new());
        let mut due = start + Duration::from_secs(3) + SLOT * n / clients;
        for _ in 0..10 {
            sleep_until(due).await;
            replies.push((client.exchange(PING, PONG).await, Instant::now()));
            due = if is_fixed { due } else { Instant::now() } + INTERVAL;
        }
        replies
    });
    let replies = join_all(pings).await;
    let times = |round: usize| replies.iter().map(|replies| replies[round].1).collect::<BTreeSet<_>>().len();
    (replies.iter().flatten().map(|reply| reply.0).max().unwrap(), (2..10).map(times).max().unwrap())
}

#[tokio::test(start_paused = true)]
async fn the_pings_of_few_clients_get_their_replies_at_once() {
    let (longest, times) = keep_alive(4, true).await;
    assert!(longest <= AT_ONCE, "{longest:?}");
    assert_eq!(times, 4);
}

#[tokio::test(start_paused = true)]
async fn the_pings_of_many_clients_are_read_in_batches_whatever_their_schedule() {
    for is_fixed in [true, false] {
        let (longest, times) = keep_alive(50, is_fixed).await;
        assert!(longest <= SLOT + AT_ONCE, "{longest:?}");
        assert!(times <= 10, "50 pings got their replies at {times} times; fixed schedule: {is_fixed}");
    }
}

/// Returns clients whose pings are expected now, 70 ms before the end of their slot.
async fn muted_clients() -> Vec<Client> {
    let (address, start) = server().await;
    let clients = (0..BATCH_MIN).map(async |_| {
        let mut client = Client::connect(address).await;
        sleep_until(start + INTERVAL + 30 * MILLISECOND).await;
        assert!(client.exchange(PING, PONG).await <= AT_ONCE);
        sleep_until(start + 2 * INTERVAL + 30 * MILLISECOND).await;
        client
    });
    join_all(clients).await
}

#[tokio::test(start_paused = true)]
async fn an_expected_ping_waits_for_the_end_of_its_slot() {
    let wait = muted_clients().await[0].exchange(PING, PONG).await;
    assert!(wait.abs_diff(70 * MILLISECOND) <= AT_ONCE, "{wait:?}");
}

#[tokio::test(start_paused = true)]
async fn a_request_does_not_wait_and_neither_does_a_ping_after_it() {
    let client = &mut muted_clients().await[0];
    assert!(client.exchange(REQUEST, RESPONSE).await <= AT_ONCE);
    assert!(client.exchange(PING, PONG).await <= AT_ONCE);
}

#[tokio::test(start_paused = true)]
async fn a_ping_that_waits_is_read_with_any_further_input() {
    let client = &mut muted_clients().await[0];
    assert!(client.exchange(&[PING, SETTINGS].concat(), PONG).await <= AT_ONCE);
}

#[tokio::test(start_paused = true)]
async fn a_ping_that_comes_later_than_expected_does_not_wait() {
    let client = &mut muted_clients().await[0];
    sleep(SLOT).await;
    assert!(client.exchange(PING, PONG).await <= AT_ONCE);
}

#[test]
fn only_a_short_echo_after_a_silence_is_a_ping() {
    let start = Instant::now();
    let next = |silence: Duration, read: usize, written: usize| {
        let mut forecast = PingForecast::new(SlotClock::new(start), start + SLOT / 2);
        let now = start + SLOT / 2 + silence;
        forecast.read(read, now);
        forecast.wrote(written, now).map(|ping| (ping.slot, ping.len))
    };
    // Without TLS, with TLS 1.3, and with TLS 1.2.
    for len in [17, 39, 46] {
        assert_eq!(next(INTERVAL, len, len), Some((200, len)));
    }
    assert_eq!(next(INTERVAL, 24, 40), None, "a lease keep-alive");
    assert_eq!(next(INTERVAL, 47, 47), None);
    assert_eq!(next(SILENCE_MIN - SLOT, 17, 17), None);
}

#[test]
fn old_kernels_get_no_batches() {
    assert_eq!(["4.18.0-553.el8.x86_64\n", "5.4.0", "10.0-rc1"].map(can_unmute), [true; 3]);
    assert_eq!(["3.10.0-1160.el7.x86_64", "4.9.0", "4.17.19", ""].map(can_unmute), [false; 4]);
}
