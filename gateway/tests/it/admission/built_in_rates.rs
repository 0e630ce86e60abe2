//! The rates of logins, locks and defragmentations that a policy file brings along.

use super::*;

#[tokio::test(start_paused = true)]
async fn the_built_in_policy_limits_neither_logins_nor_defragmentations() {
    let setup = Setup::new(Store::default(), Policy::builtin());
    for (path, times) in [(DEFRAGMENT, 50), (AUTHENTICATE, 200)] {
        for _ in 0..times {
            assert_eq!(setup.call(request(path, "")).await.status(), (0, String::new()), "{path}");
        }
    }
    let at_once = join_all((0..20).map(|_| setup.call(request(DEFRAGMENT, "")))).await;
    assert!(at_once.iter().all(|answer| answer.status().0 == 0));
}

#[tokio::test(start_paused = true)]
async fn logins_and_releases_of_locks_wait_for_their_built_in_rates() {
    let setup = Setup::new(Store::default(), policy("  flowRules: []\n"));
    for (path, calls, seconds) in [(AUTHENTICATE, 300, 10), ("/v3lockpb.Lock/Unlock", 7_000, 5)] {
        let began = Instant::now();
        let answers = join_all((0..calls).map(|_| setup.call(request(path, "")))).await;
        assert!(answers.iter().all(|answer| answer.status().0 == 0), "{path}");
        assert_eq!(began.elapsed().as_secs(), seconds, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_policy_raises_the_built_in_rates_and_shortens_their_longest_wait() {
    let setup = Setup::new(Store::default(), policy("  builtInRates: {logins: 100/s, locks: 2k/s}\n"));
    // The burst passes at once, and 10,000 more may wait.
    for (path, calls, served, seconds) in [(AUTHENTICATE, 800, 800, 3), ("/v3lockpb.Lock/Unlock", 15_000, 14_000, 5)] {
        let began = Instant::now();
        let answers = join_all((0..calls).map(|_| setup.call(request(path, "")))).await;
        assert_eq!(answers.iter().filter(|answer| answer.status().0 == 0).count(), served, "{path}");
        assert_eq!(began.elapsed().as_secs(), seconds, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_logins_follow_a_raised_rate_and_keep_their_turn_under_a_lowered_one() {
    let with_rate = |rate: &str| policy(&format!("  builtInRates: {{logins: {rate}}}\n"));
    // After two seconds, the last login has twelve more to wait.
    for (rate, seconds) in [("160/s", 5), ("20/s", 14)] {
        let setup = Setup::new(Store::default(), with_rate("40/s"));
        let change = async {
            time::sleep(Duration::from_millis(1500)).await;
            setup.gateway.admission().set_policy(with_rate(rate));
        };
        let began = Instant::now();
        let (answers, ()) = tokio::join!(join_all((0..760).map(|_| setup.call(request(AUTHENTICATE, "")))), change);
        assert!(answers.iter().all(|answer| answer.status().0 == 0), "{rate}");
        assert_eq!(began.elapsed().as_secs_f64().round() as u64, seconds, "{rate}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_waits_long_only_if_it_is_small_and_has_time_left_afterwards() {
    let setup = Setup::new(Store::default(), policy("  flowRules: []\n"));
    let large = forebay_proto::etcdserverpb::AuthenticateRequest { name: "u".repeat(5_000), password: String::new() }
        .encode_to_vec();
    let late = [
        (request(AUTHENTICATE, large), EXHAUSTED),
        (within(request(AUTHENTICATE, ""), Duration::from_secs(8)), EXHAUSTED),
        (within(request(AUTHENTICATE, ""), Duration::from_secs(12)), 0),
    ];
    let (logins, expected): (Vec<_>, Vec<_>) = late.into_iter().unzip();
    let backlog = join_all((0..200).map(|_| setup.call(request(AUTHENTICATE, ""))));
    let behind = async {
        time::sleep(Duration::from_millis(10)).await;
        join_all(logins.into_iter().map(async |login| setup.call(login).await.status().0)).await
    };
    assert_eq!(tokio::join!(backlog, behind).1, expected);
}

#[tokio::test(start_paused = true)]
async fn logins_that_give_up_do_not_delay_later_ones() {
    let setup = Setup::new(Store::default(), policy("  flowRules: []\n"));
    let logins = join_all((0..1_000).map(|_| setup.call(request(AUTHENTICATE, ""))));
    assert!(time::timeout(Duration::from_secs(1), logins).await.is_err());
    let login = within(request(AUTHENTICATE, ""), Duration::from_secs(1));
    assert_eq!(setup.call(login).await.status().0, 0);
}
