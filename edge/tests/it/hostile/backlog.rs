//! Clients that leave many short responses unread. Such responses have no memory permit.

use super::*;

const TXN: &str = "/etcdserverpb.KV/Txn";
/// The length of each response.
const SHORT: usize = 15 << 10;
const BUDGET: usize = 2 << 20;

/// A listener whose responses are short.
struct ShortResponses {
    address: SocketAddr,
    /// The number of responses that are in memory.
    alive: Arc<AtomicUsize>,
}

/// The data of a response, counted while it exists.
struct CountedData(Vec<u8>, Arc<AtomicUsize>);

impl AsRef<[u8]> for CountedData {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for CountedData {
    fn drop(&mut self) {
        self.1.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ShortResponses {
    /// Each response is ready after `delay`.
    async fn start(delay: Duration, answer_timeout: Duration) -> ShortResponses {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, alive) = (listener.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
        let counter = Arc::clone(&alive);
        let answer = move |_: Request| {
            let alive = Arc::clone(&counter);
            async move {
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
                alive.fetch_add(1, Ordering::Relaxed);
                grpc::reply(Bytes::from_owner(CountedData(vec![0; SHORT], alive)))
            }
        };
        let limits = ListenerLimits { max_backlog_bytes: BUDGET, answer_timeout, ..ListenerLimits::default() };
        tokio::spawn(serve(listener, answer, limits, Drain::default(), Duration::from_secs(1)));
        ShortResponses { address, alive }
    }

    /// Connects with these settings, makes calls, and waits for the heads of their responses. Opens no further window.
    async fn flood(&self, settings: &[u8], path: &str, calls: u32) -> TcpStream {
        let mut greedy = connect_raw(self.address, settings).await;
        greedy.write_all(&(0..calls).flat_map(|n| call(2 * n + 1, path)).collect::<Vec<u8>>()).await.unwrap();
        for _ in 0..calls {
            answer_begins(&mut greedy).await;
        }
        greedy
    }

    fn bytes(&self) -> usize {
        self.alive.load(Ordering::Relaxed) * SHORT
    }
}

#[tokio::test]
async fn unread_short_responses_stop_only_the_calls_of_their_own_connection() {
    let server = ShortResponses::start(Duration::ZERO, Duration::from_secs(60)).await;
    let _greedy = server.flood(&NO_WINDOW, TXN, 900).await;
    assert!((BUDGET..BUDGET * 5 / 4).contains(&server.bytes()), "{}", server.bytes());
    assert_eq!(NormalClient::connect(server.address).await.call(RANGE).await, Code::Ok);
}

#[tokio::test]
async fn reads_that_began_together_are_refused_once_the_backlog_is_too_large() {
    let server = ShortResponses::start(Duration::from_secs(1), Duration::from_secs(60)).await;
    let _greedy = server.flood(&NO_WINDOW, RANGE, 900).await;
    assert!((BUDGET..BUDGET * 5 / 4).contains(&server.bytes()), "{}", server.bytes());
}

#[tokio::test]
async fn a_client_that_reads_may_have_four_times_the_budget() {
    let server = ShortResponses::start(Duration::ZERO, Duration::from_secs(60)).await;
    // The connection's first window takes four responses.
    let _reading = server.flood(&[], RANGE, 900).await;
    assert!((BUDGET * 4..BUDGET * 5).contains(&server.bytes()), "{}", server.bytes());
}

#[tokio::test]
async fn only_a_stalled_connection_with_a_large_backlog_is_closed() {
    let server = ShortResponses::start(Duration::ZERO, Duration::from_secs(1)).await;
    let mut small = server.flood(&NO_WINDOW, TXN, 40).await;
    let mut large = server.flood(&NO_WINDOW, TXN, 900).await;
    assert!(ends_within(Duration::from_secs(20), &mut large).await);
    assert!(!ends_within(Duration::from_secs(2), &mut small).await);
    assert_eq!(server.bytes(), 40 * SHORT);
}
