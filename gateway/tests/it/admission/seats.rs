//! Which requests need a seat, and wait for one.

use super::*;

#[tokio::test(start_paused = true)]
async fn reserved_methods_do_not_queue_during_a_flood() {
    let store = Store::new(0, 0, Duration::from_secs(10));
    let setup = Setup::new(store, Policy::builtin());
    let flood = join_all((0..2000).map(|_| setup.call(within(put("a", 10), Duration::from_secs(20)))));
    let reserved = async {
        time::sleep(Duration::from_millis(100)).await;
        let began = Instant::now();
        for path in [STATUS, LEASE_REVOKE, "/etcdserverpb.Cluster/MemberList", "/grpc.health.v1.Health/Check"] {
            assert_eq!(setup.call(request(path, "")).await.status().0, 0, "{path}");
        }
        began.elapsed()
    };
    let (answers, took) = tokio::join!(flood, reserved);
    assert_eq!(took, Duration::from_secs(40), "four calls of ten seconds, without a wait");
    let refused = answers.iter().filter(|answer| answer.status() == (EXHAUSTED, TOO_MANY.into())).count();
    assert!(refused > 1000, "{refused} of 2000 were told to come later");
}

/// An upstream that answers a read of the key `now` at once, and all other reads later.
struct FastKeyUpstream;

const LATER: Duration = Duration::from_secs(10);

impl Service for FastKeyUpstream {
    fn call(&self, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(async move {
            let message = Reader::new(request.into_body()).next().await.unwrap_or_default();
            if RangeRequest::decode(message).unwrap().key != "now" {
                time::sleep(LATER).await;
            }
            grpc::reply_message(&RangeResponse::default())
        })
    }
}

#[tokio::test(start_paused = true)]
async fn reads_need_no_seat_while_the_upstream_responds_immediately() {
    let api = local_gateway(&Config::default(), FastKeyUpstream).0.api();
    let took = async |key| {
        let began = Instant::now();
        assert_eq!(call(&api, within(get(key), Duration::from_secs(60))).await.status().0, 0, "{key}");
        began.elapsed()
    };
    let first = |_| call(&api, request(RANGE, RangeRequest { limit: 1, ..list() }.encode_to_vec()));
    assert_eq!(took("now").await, Duration::ZERO);
    let reads = async {
        time::sleep(LATER / 100).await;
        let prompt = took("now").await;
        // From here on, the gateway knows that some of the upstream's responses take long.
        let (_, later, behind) = tokio::join!(took("later"), took("later"), took("now"));
        (prompt, later, behind)
    };
    let (firsts, (prompt, later, behind)) = tokio::join!(join_all((0..200).map(first)), reads);
    assert!(firsts.iter().any(|answer| answer.status().0 == EXHAUSTED), "all seats are taken");
    assert_eq!(prompt, Duration::ZERO);
    assert!(later > LATER && behind > Duration::ZERO, "{later:?} {behind:?}");
}

#[tokio::test(start_paused = true)]
async fn long_writes_are_queued_and_short_ones_are_not() {
    const TAKES: Duration = Duration::from_millis(20);
    let setup = Setup::new(Store::new(0, 0, TAKES), policy("  flowRules: []\n"));
    let began = Instant::now();
    let long = (0..8).map(|_| async {
        assert_eq!(setup.call(put("/r/long", 1 << 20)).await.status().0, 0);
        began.elapsed()
    });
    let short = async {
        time::sleep(TAKES / 2).await;
        assert_eq!(setup.call(put("/r/short", 100)).await.status().0, 0);
        began.elapsed()
    };
    let (mut long, short) = tokio::join!(join_all(long), short);
    long.sort();
    assert!(short < 2 * TAKES, "{short:?}");
    assert!(long.iter().zip(1..).all(|(took, turn)| *took >= turn * TAKES), "{long:?}");
    assert_eq!(setup.store.0.running_max.load(Ordering::SeqCst), 2);
}

#[tokio::test(start_paused = true)]
async fn sorted_ranges_take_turns_once_they_are_known_to_be_long() {
    use forebay_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
    for (value_bytes, at_once) in [(1 << 10, 8), (1 << 20, 2)] {
        let setup = Setup::new(Store::new(28, value_bytes, Duration::from_millis(20)), Policy::builtin());
        let first_page = RangeRequest { limit: 1, ..list() };
        assert_eq!(setup.call(request(RANGE, first_page.encode_to_vec())).await.status().0, 0);
        let (sort_order, sort_target) = (SortOrder::Descend.into(), SortTarget::Mod.into());
        // The limits differ, so that no two requests share a response.
        let sorted = |limit| RangeRequest { limit, sort_order, sort_target, ..list() }.encode_to_vec();
        let answers = join_all((1..=8).map(|limit| setup.call(request(RANGE, sorted(limit))))).await;
        assert!(answers.iter().all(|answer| answer.status().0 == 0));
        assert_eq!(setup.store.0.running_max.load(Ordering::SeqCst), at_once, "values of {value_bytes} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_timeout_at_a_tiny_deadline_is_no_sign_of_overload() {
    let seats_after_timeouts = async |timeout| {
        let setup = Setup::new(Store::new(0, 0, Duration::from_millis(2)), Policy::builtin());
        for _ in 0..2000 {
            let answer = setup.call(within(put("/late", 0), timeout)).await;
            assert_eq!(answer.status().1, forebay_proto::Error::Timeout.message());
        }
        let housekeeping = setup.gateway.admission().run(None);
        time::timeout(Duration::from_millis(1), housekeeping).await.expect_err("it updates the gauges");
        setup.metric_of("forebay_admission_seats", "limit")
    };
    let overloaded = seats_after_timeouts(Duration::from_secs(5)).await;
    let healthy = seats_after_timeouts(Duration::from_millis(3)).await;
    assert!(overloaded + 100.0 < healthy, "{overloaded} and {healthy} seats");
}
