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
        let limits = ListenerLimits { max_answer_bytes: BUDGET, answer_timeout, ..ListenerLimits::default() };
        tokio::spawn(serve(listener, answer, limits, Drain::default(), Duration::from_secs(1)));
        ShortResponses { address, alive }
    }

    /// Makes calls on a connection that opens no window, and waits for the heads of their responses.
    async fn flood(&self, path: &str, calls: u32) -> TcpStream {
        let mut greedy = connect_raw(self.address, &NO_WINDOW).await;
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
async fn unread_short_responses_hold_back_only_the_requests_of_their_own_connection() {
    let server = ShortResponses::start(Duration::ZERO, Duration::from_secs(60)).await;
    let _greedy = server.flood(TXN, 900).await;
    assert!((BUDGET / 2..BUDGET).contains(&server.bytes()), "{}", server.bytes());
    assert_eq!(NormalClient::connect(server.address).await.call(RANGE).await, Code::Ok);
}

#[tokio::test]
async fn reads_that_began_together_are_refused_once_the_backlog_is_full() {
    let server = ShortResponses::start(Duration::from_secs(1), Duration::from_secs(60)).await;
    let _greedy = server.flood(RANGE, 900).await;
    assert!((BUDGET / 2..BUDGET * 5 / 4).contains(&server.bytes()), "{}", server.bytes());
}

#[tokio::test]
async fn a_stalled_connection_is_closed_only_if_the_backlog_is_high() {
    let server = ShortResponses::start(Duration::ZERO, Duration::from_secs(1)).await;
    let mut small = server.flood(TXN, 40).await;
    assert!(!ends_within(Duration::from_secs(3), &mut small).await);
    drop(small);
    let mut large = connect_raw(server.address, &NO_WINDOW).await;
    large.write_all(&(0..900).flat_map(|n| call(2 * n + 1, TXN)).collect::<Vec<u8>>()).await.unwrap();
    assert!(ends_within(Duration::from_secs(20), &mut large).await);
    assert_eq!(server.bytes(), 0);
}

#[tokio::test]
async fn requests_that_wait_for_the_backlog_are_served_when_their_client_reads() {
    const CALLS: u32 = 150;
    let server = ShortResponses::start(Duration::ZERO, Duration::from_secs(60)).await;
    let mut slow = connect_raw(server.address, &NO_WINDOW).await;
    slow.write_all(&(0..CALLS).flat_map(|n| call(2 * n + 1, RANGE)).collect::<Vec<u8>>()).await.unwrap();
    answer_begins(&mut slow).await;
    let windows = [frame(4, 0, 0, &[0, 4, 0, 1, 0, 0]), frame(8, 0, 0, &0x7000_0000_u32.to_be_bytes())];
    slow.write_all(&windows.concat()).await.unwrap();
    let mut all = vec![0; CALLS as usize * SHORT];
    tokio::time::timeout(Duration::from_secs(10), slow.read_exact(&mut all)).await.expect("none is refused").unwrap();
}
