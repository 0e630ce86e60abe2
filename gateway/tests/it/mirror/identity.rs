//! The mirror never sends data to a client that the upstream would refuse.

use forebay_gateway::mirror::{Credentials, MirrorConfig};
use forebay_proto::{Error, KeyRange};

use super::*;

fn key(key: &'static str) -> KeyRange {
    KeyRange::Key(key.into())
}

/// Enables auth after the mirror was filled: `alice` may read `a`, `bob` may read `b`, and the gateway may read
/// everything.
pub(super) async fn with_auth() -> Setup {
    with_auth_and(MirrorConfig::default()).await
}

async fn with_auth_and(config: MirrorConfig) -> Setup {
    let etcd = FakeEtcd::new();
    etcd.put("a", "alice's");
    etcd.put("b", "bob's");
    let user = Credentials { name: "gateway".into(), password: "secret".into(), password_file: None };
    let setup = Setup::over(etcd, MirrorConfig { user: Some(user), ..config }).await;
    setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()]), ("alice", &[key("a")]), ("bob", &[key("b")])]);
    setup.until("the gateway has a token", || setup.etcd.calls("Authenticate") >= 2).await;
    setup
}

const DENIED: (i32, &str) = (7, "etcdserver: permission denied");
const NOBODY: (i32, &str) = (3, "etcdserver: user name is empty");
const INVALID: (i32, &str) = (16, "etcdserver: invalid auth token");

#[tokio::test(start_paused = true)]
async fn b33_a_token_reads_from_the_mirror_what_it_may_and_nothing_else() {
    let setup = with_auth().await;
    for (asked, token, told) in [
        ("a", Some("alice"), Ok("alice's")),
        ("b", Some("bob"), Ok("bob's")),
        ("b", Some("alice"), Err(DENIED)),
        ("a", None, Err(NOBODY)),
        ("a", Some("mallory"), Err(INVALID)),
    ] {
        let read = setup.range(&get(asked), token).await;
        let read = read.as_ref().map(value).map_err(|(code, text)| (*code, text.as_str()));
        assert_eq!(read, told, "{asked} as {token:?}");
    }
    assert_eq!((setup.served("hit"), setup.served("unvouched")), (2.0, 3.0));
}

#[tokio::test(start_paused = true)]
async fn b36_neither_counts_nor_serializable_reads_leak() {
    let setup = with_auth().await;
    for serializable in [false, true] {
        for token in [None, Some("alice")] {
            let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), serializable, ..Default::default() };
            let counted = setup.range(&pb::RangeRequest { count_only: true, ..all.clone() }, token).await;
            assert!(counted.is_err(), "{counted:?}");
            assert!(setup.range(&all, token).await.is_err());
        }
    }
    assert_eq!(setup.served("hit"), 0.0);
}

#[tokio::test(start_paused = true)]
async fn b33_a_revocation_reaches_new_reads_at_once_and_open_streams_within_a_second() {
    let setup = with_auth().await;
    let watch = |name: &'static str| pb::WatchCreateRequest { key: name.into(), ..Default::default() };
    let (mut alice, mut bob) = (setup.watch(Some("alice")).await, setup.watch(Some("bob")).await);
    assert!(alice.create(watch("a")).await.created && bob.create(watch("b")).await.created);
    assert!(setup.range(&get("a"), Some("alice")).await.is_ok());
    setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()]), ("alice", &[]), ("bob", &[key("b")])]);
    let (code, _) = setup.range(&get("a"), Some("alice")).await.unwrap_err();
    assert_eq!(code, 7);
    let revoked = tokio::time::Instant::now();
    assert_eq!(alice.try_next().await.unwrap_err().0, 14);
    assert!(revoked.elapsed() <= Duration::from_secs(1), "{:?}", revoked.elapsed());
    setup.etcd.put("b", "for bob");
    assert_eq!(bob.events(1).await, ["4 b for bob"], "another's loss is not bob's");
    let mut alice = setup.watch(Some("alice")).await;
    let refused = alice.create(watch("a")).await;
    assert!(refused.created && refused.canceled && refused.watch_id == -1, "{refused:?}");
    assert_eq!(refused.cancel_reason, "rpc error: code = PermissionDenied desc = etcdserver: permission denied");
}

#[tokio::test(start_paused = true)]
async fn b33_a_revocation_also_ends_a_watcher_that_has_a_private_watch() {
    let setup = with_auth().await;
    setup.etcd.compact(3);
    // The previous values would be read before the compaction, so the mirror does not serve this watcher.
    let watch = pb::WatchCreateRequest { key: "a".into(), start_revision: 3, prev_kv: true, ..Default::default() };
    let mut alice = setup.watch(Some("alice")).await;
    assert!(!alice.create(watch).await.canceled);
    setup.etcd.put("a", "allowed");
    assert_eq!(alice.events(1).await, ["4 a allowed"]);
    setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()]), ("alice", &[])]);
    assert_eq!(timeout(Duration::from_secs(1), alice.try_next()).await.unwrap().unwrap_err().0, 14);
}

#[tokio::test(start_paused = true)]
async fn b33_a_stream_that_began_without_a_mirror_ends_when_there_is_one_unless_nothing_is_rechecked() {
    for rechecks_watches in [true, false] {
        let setup = with_auth_and(MirrorConfig { rechecks_watches, ..MirrorConfig::default() }).await;
        setup.etcd.enable_auth(&[("gateway", &[]), ("alice", &[key("a")])]);
        setup.etcd.break_streams();
        setup.until("the mirror is gone", || setup.metric("forebay_mirror_serving", "") == 0.0).await;
        let mut alice = setup.watch(Some("alice")).await;
        assert!(!alice.create(pb::WatchCreateRequest { key: "a".into(), ..Default::default() }).await.canceled);
        setup.etcd.put("a", "allowed");
        assert_eq!((alice.events(1).await, setup.served("absent")), (vec!["4 a allowed".to_owned()], 1.0));
        setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()]), ("alice", &[])]);
        setup.serving().await;
        setup.etcd.put("a", "secret");
        assert_eq!(alice.try_next().await.err().map(|(code, _)| code), rechecks_watches.then_some(14));
    }
}

#[tokio::test(start_paused = true)]
async fn b33_without_rechecks_a_revocation_applies_only_to_new_reads_and_watchers() {
    let setup = with_auth_and(MirrorConfig { rechecks_watches: false, ..MirrorConfig::default() }).await;
    let watch = || pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
    let mut alice = setup.watch(Some("alice")).await;
    assert!(!alice.create(watch()).await.canceled);
    setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()]), ("alice", &[])]);
    sleep(Duration::from_secs(5)).await;
    setup.etcd.put("a", "later");
    assert_eq!(alice.events(1).await, ["4 a later"]);
    assert!(alice.create(watch()).await.canceled);
    assert_eq!(setup.range(&get("a"), Some("alice")).await.unwrap_err().0, DENIED.0);
}

/// Settings under which a watcher from revision 2 needs a private watch, and no recheck ends its stream.
fn without_past_or_rechecks() -> MirrorConfig {
    MirrorConfig { past_revisions: 0, rechecks_watches: false, ..MirrorConfig::default() }
}

fn past_of_a() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: "a".into(), start_revision: 2, ..Default::default() }
}

#[tokio::test(start_paused = true)]
async fn a_watcher_catches_up_after_its_token_has_expired_only_if_its_keys_are_mirrored() {
    for (mirrored, events) in [("a", Ok(1)), ("b", Err(14))] {
        let config = MirrorConfig { prefixes: vec![mirrored.into()], is_confined: true, ..without_past_or_rechecks() };
        let setup = with_auth_and(config).await;
        let mut alice = setup.watch(Some("alice")).await;
        // The token expires after the check of the watcher, and before its private watch.
        setup.etcd.hold(true);
        alice.send_create(past_of_a()).await;
        let expire = async {
            sleep(Duration::from_millis(100)).await;
            setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()])]);
            setup.etcd.hold(false);
        };
        let (created, ()) = tokio::join!(alice.next(), expire);
        assert!(created.created && !created.canceled, "{created:?}");
        let received = alice.try_next().await.map(|response| response.events.len()).map_err(|(code, _)| code);
        assert_eq!(received, events, "with a mirror of {mirrored}");
    }
}

#[tokio::test(start_paused = true)]
async fn b33_a_watcher_that_could_not_be_checked_gets_only_what_its_own_token_allows() {
    let setup = with_auth_and(without_past_or_rechecks()).await;
    setup.etcd.run_out_of_space();
    for (token, events) in [("alice", Ok(1)), ("bob", Err(14)), ("mallory", Err(14))] {
        let mut stream = setup.watch(Some(token)).await;
        assert!(!stream.create(past_of_a()).await.canceled, "{token}");
        let received = stream.try_next().await.map(|response| response.events.len()).map_err(|(code, _)| code);
        assert_eq!(received, events, "{token}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_watcher_with_a_forgotten_token_ends_its_stream_only_after_an_outage() {
    let setup = with_auth_and(MirrorConfig { rechecks_watches: false, ..MirrorConfig::default() }).await;
    let watch = || pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
    let (mut old, mut waiting) = (setup.watch(Some("alice")).await, setup.watch(Some("alice")).await);
    assert!(!old.create(watch()).await.canceled);
    setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()])]);
    sleep(Duration::from_secs(1)).await;
    assert!(old.create(watch()).await.canceled, "an expired token ends no stream");
    setup.etcd.set_down(true);
    waiting.send_create(watch()).await;
    let restart = async {
        sleep(Duration::from_secs(3)).await;
        setup.etcd.set_down(false);
    };
    let check_again = (14, "etcdserver: watch permissions must be checked again".to_owned());
    assert_eq!(tokio::join!(waiting.try_next(), restart).0.unwrap_err(), check_again);
    old.send_create(watch()).await;
    assert_eq!(old.try_next().await.unwrap_err(), check_again);
    let refused = setup.watch(Some("alice")).await.create(watch()).await;
    assert!(refused.canceled && refused.cancel_reason.contains("invalid auth token"), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn b33_the_checks_of_many_watched_keys_do_not_wait_for_each_other() {
    let setup = with_auth().await;
    setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()]), ("alice", &[KeyRange::all()])]);
    let mut alice = setup.watch(Some("alice")).await;
    for number in 0..1_000 {
        let create = pb::WatchCreateRequest { key: number.to_string().into(), ..Default::default() };
        assert!(alice.create(create).await.created);
    }
    setup.etcd.hold(true);
    let before = setup.etcd.calls("Txn");
    setup.until("the checks begin", || setup.etcd.calls("Txn") > before + 1).await;
    let checks = setup.etcd.calls("Txn") - before;
    assert!(checks >= 8, "one request checks 128 keys, but only {checks} are under way");
}

/// Like `with_auth`, but tokens are JWTs of revision 5.
async fn with_jwts() -> Setup {
    let setup = with_auth().await;
    setup.etcd.set_jwt_revision(5);
    // The gateway logs in again, and so learns the revision.
    setup.etcd.set_down(true);
    sleep(Duration::from_secs(5)).await;
    setup.etcd.set_down(false);
    sleep(Duration::from_secs(15)).await;
    setup
}

#[tokio::test(start_paused = true)]
async fn b33_open_streams_with_jwts_cost_no_calls_and_end_within_a_second_of_a_change() {
    let setup = with_jwts().await;
    let calls_in_ten_seconds = || async {
        let calls = || setup.etcd.calls("Txn") + setup.etcd.calls("Range");
        let before = calls();
        sleep(Duration::from_secs(10)).await;
        calls() - before
    };
    let idle = calls_in_ten_seconds().await;
    let mut streams = Vec::new();
    for (user, key) in [("alice", "a"), ("bob", "b")] {
        let mut stream = setup.watch(Some(&setup.etcd.token(user))).await;
        assert!(stream.create(pb::WatchCreateRequest { key: key.into(), ..Default::default() }).await.created);
        streams.push(stream);
    }
    sleep(Duration::from_secs(1)).await;
    let with_streams = calls_in_ten_seconds().await;
    assert!(with_streams <= idle + 2, "{with_streams} calls with streams, and {idle} without");
    let checks = setup.etcd.calls("Txn");
    setup.etcd.set_jwt_revision(6);
    let changed = tokio::time::Instant::now();
    for stream in &mut streams {
        assert_eq!(stream.try_next().await.unwrap_err().0, 14);
    }
    assert!(changed.elapsed() <= Duration::from_millis(500), "{:?}", changed.elapsed());
    assert!(setup.etcd.calls("Txn") - checks <= 1, "a heartbeat is enough, so a distant upstream is asked only once");
}

#[tokio::test(start_paused = true)]
async fn changes_of_other_users_during_its_checks_end_no_watch_with_a_simple_token() {
    let setup = with_auth().await;
    let mut alice = setup.watch(Some("alice")).await;
    setup.etcd.change_users_during_calls(12);
    assert!(!alice.create(pb::WatchCreateRequest { key: "a".into(), ..Default::default() }).await.canceled);
    setup.etcd.change_users_during_calls(12);
    sleep(Duration::from_secs(3)).await;
    setup.etcd.put("a", "new");
    assert_eq!(alice.try_next().await.unwrap().events.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_watcher_that_resumes_with_a_jwt_of_a_moment_ago_gets_another_login() {
    let setup = with_jwts().await;
    let token = setup.etcd.token("alice");
    let resumed = || pb::WatchCreateRequest { key: "a".into(), start_revision: 2, ..Default::default() };
    setup.etcd.set_jwt_revision(6);
    for pause in [2, 20] {
        let mut stream = setup.watch(Some(&token)).await;
        stream.send_create(resumed()).await;
        assert_eq!(stream.try_next().await.unwrap_err().0, 14);
        sleep(Duration::from_secs(pause)).await;
    }
    setup.etcd.set_jwt_revision(7);
    sleep(Duration::from_secs(2)).await;
    let refused = setup.watch(Some(&token)).await.create(resumed()).await;
    assert!(refused.canceled && refused.cancel_reason.contains("revision of auth store is old"), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn a_series_of_changes_of_users_causes_no_new_list() {
    let setup = with_jwts().await;
    let before = (setup.metric("forebay_mirror_rebuilds_total", ""), setup.etcd.keys_read());
    for revision in 6..50 {
        setup.etcd.set_jwt_revision(revision);
        sleep(Duration::from_millis(100)).await;
    }
    sleep(Duration::from_secs(1)).await;
    setup.serving().await;
    assert_eq!((setup.metric("forebay_mirror_rebuilds_total", ""), setup.etcd.keys_read()), before);
}

#[tokio::test(start_paused = true)]
async fn tokens_that_members_refuse_during_a_change_of_keys_cause_no_new_list() {
    let setup = with_jwts().await;
    // Logins succeed, and their tokens are invalid.
    setup.etcd.enable_auth(&[]);
    sleep(Duration::from_secs(3)).await;
    setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()])]);
    sleep(Duration::from_secs(1)).await;
    setup.serving().await;
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), 0.0);

    setup.etcd.enable_auth(&[]);
    sleep(Duration::from_secs(15)).await;
    assert_eq!(setup.metric("forebay_mirror_serving", ""), 0.0, "if it lasts, the operator has to know");
}

#[tokio::test]
async fn the_mirror_stays_while_the_gateways_password_changes_in_the_file_first() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "old").unwrap();
    let etcd = FakeEtcd::new();
    etcd.enable_auth(&[("gateway", &[KeyRange::all()])]);
    etcd.set_jwt_revision(5);
    etcd.set_password("old");
    let user = Some(Credentials::read("gateway", file.path()).unwrap());
    let setup = Setup::over(etcd, MirrorConfig { user, ..MirrorConfig::default() }).await;
    std::fs::write(&file, "new").unwrap();
    for (revision, password) in [(6, "old"), (7, "new")] {
        let logins = setup.etcd.calls("Authenticate");
        setup.etcd.set_password(password);
        setup.etcd.set_jwt_revision(revision);
        setup.until("the gateway logs in again", || setup.etcd.calls("Authenticate") > logins).await;
        sleep(Duration::from_millis(500)).await;
        assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), 0.0, "{password}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_that_fails_in_an_election_causes_no_new_list_and_ends_no_watch() {
    for error in [Error::LeaderChanged, Error::Timeout, Error::TooManyRequests] {
        let setup = with_auth_and(MirrorConfig { rechecks_watches: false, ..MirrorConfig::default() }).await;
        let mut alice = setup.watch(Some("alice")).await;
        assert!(!alice.create(pb::WatchCreateRequest { key: "a".into(), ..Default::default() }).await.canceled);
        let logins = setup.etcd.calls("Authenticate");
        setup.etcd.set_login_error(Some(error));
        // The gateway's token expires.
        setup.etcd.enable_auth(&[("alice", &[key("a")])]);
        setup.until("a login has failed", || setup.etcd.calls("Authenticate") > logins).await;
        setup.etcd.put("a", "meanwhile");
        sleep(Duration::from_secs(3)).await;
        setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()]), ("alice", &[key("a")])]);
        setup.etcd.set_login_error(None);
        assert_eq!(alice.events(1).await, ["4 a meanwhile"], "{error}");
        assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), 0.0, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn watches_end_if_the_gateways_logins_keep_failing() {
    let setup = with_auth_and(MirrorConfig { rechecks_watches: false, ..MirrorConfig::default() }).await;
    let mut alice = setup.watch(Some("alice")).await;
    assert!(!alice.create(pb::WatchCreateRequest { key: "a".into(), ..Default::default() }).await.canceled);
    setup.etcd.set_login_error(Some(Error::Timeout));
    setup.etcd.enable_auth(&[("alice", &[key("a")])]);
    assert_eq!(alice.try_next().await.unwrap_err().0, 14);
}

#[tokio::test(start_paused = true)]
async fn a_failed_login_is_reported_with_its_own_cause() {
    for (error, is_denial) in [(Error::LeaderChanged, false), (Error::AuthFailed, true)] {
        let setup = with_jwts().await;
        setup.etcd.set_login_error(Some(error));
        setup.etcd.set_jwt_revision(6);
        sleep(Duration::from_secs(3)).await;
        setup.etcd.set_login_error(None);
        sleep(Duration::from_secs(10)).await;
        setup.serving().await;
        let denials = setup.metric("forebay_mirror_rebuilds_total", "unauthorised");
        assert_eq!(denials > 0.0, is_denial, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_goes_on_with_a_new_token_when_users_change() {
    let etcd = FakeEtcd::new();
    etcd.put_all((0..100).map(|number| format!("k{number}")), "v");
    etcd.enable_auth(&[("gateway", &[KeyRange::all()])]);
    etcd.set_jwt_revision(1);
    // The first page is accepted, and waits until users have changed.
    etcd.hold_lists(true);
    let changing = etcd.clone();
    tokio::spawn(async move {
        sleep(Duration::from_secs(1)).await;
        changing.set_jwt_revision(2);
        changing.hold_lists(false);
    });
    let user = Credentials { name: "gateway".into(), password: "secret".into(), password_file: None };
    let setup =
        Setup::over(etcd, MirrorConfig { user: Some(user), past_revisions: 0, ..MirrorConfig::default() }).await;
    assert_eq!((setup.metric("forebay_mirror_rebuilds_total", ""), setup.etcd.keys_read()), (0.0, 100));
}

#[tokio::test(start_paused = true)]
async fn b33_a_late_heartbeat_does_not_cause_a_check_of_every_jwt() {
    let setup = with_jwts().await;
    let (users, all): (Vec<String>, _) = ((0..300).map(|number| format!("user{number}")).collect(), [KeyRange::all()]);
    let rights: Vec<_> = users.iter().map(String::as_str).chain(["gateway"]).map(|user| (user, &all[..])).collect();
    setup.etcd.enable_auth(&rights);
    let mut streams = Vec::new();
    for user in &users {
        let mut stream = setup.watch(Some(&setup.etcd.token(user))).await;
        assert!(stream.create(pb::WatchCreateRequest { key: "a".into(), ..Default::default() }).await.created);
        streams.push(stream);
    }
    sleep(Duration::from_secs(2)).await;
    let before = setup.etcd.calls("Txn");
    setup.etcd.hold(true);
    sleep(Duration::from_millis(1200)).await;
    let checks = setup.etcd.calls("Txn") - before;
    assert!((1..100).contains(&checks), "{checks}");
    setup.etcd.set_jwt_revision(6);
    setup.etcd.hold(false);
    let changed = tokio::time::Instant::now();
    for stream in &mut streams {
        assert_eq!(stream.try_next().await.unwrap_err().0, 14);
    }
    assert!(changed.elapsed() <= Duration::from_secs(1), "{:?}", changed.elapsed());
}

#[tokio::test(start_paused = true)]
async fn b33_a_stream_outlives_its_jwt_until_users_or_roles_change() {
    let setup = with_jwts().await;
    let mut alice = setup.watch(Some(&setup.etcd.token("alice"))).await;
    assert!(alice.create(pb::WatchCreateRequest { key: "a".into(), ..Default::default() }).await.created);
    alice.is_silent().await;
    setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()])]);
    alice.is_silent().await;
    setup.etcd.put("a", "later");
    assert_eq!(alice.events(1).await, ["4 a later"]);
    setup.etcd.set_jwt_revision(6);
    let changed = tokio::time::Instant::now();
    assert_eq!(alice.try_next().await.unwrap_err().0, 14);
    assert!(changed.elapsed() <= Duration::from_secs(1), "{:?}", changed.elapsed());
}

#[tokio::test(start_paused = true)]
async fn b33_only_live_watchers_are_checked_even_with_few_operations_in_a_txn() {
    let setup = with_auth().await;
    setup.etcd.set_max_txn_ops(1);
    let rights = |own: &[KeyRange]| setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()]), ("alice", own)]);
    rights(&[key("a"), key("b"), key("c")]);
    let mut alice = setup.watch(Some("alice")).await;
    for name in ["a", "b", "c"] {
        assert!(!alice.create(pb::WatchCreateRequest { key: name.into(), ..Default::default() }).await.canceled);
    }
    let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 2 });
    alice.writer.send(pb::WatchRequest { request_union: Some(cancel) }.encode_to_vec()).await;
    assert!(alice.next().await.canceled);
    rights(&[key("a"), key("b")]);
    alice.is_silent().await;
    rights(&[key("a")]);
    assert_eq!(alice.try_next().await.unwrap_err().0, 14);
}

#[tokio::test(start_paused = true)]
async fn b34_an_invalid_token_does_not_affect_other_clients() {
    let setup = with_auth().await;
    let watch = pb::WatchCreateRequest { key: "b".into(), ..Default::default() };
    let mut bob = setup.watch(Some("bob")).await;
    assert!(bob.create(watch).await.created);
    let (served, rebuilt) = (setup.served("hit"), setup.metric("forebay_mirror_rebuilds_total", ""));
    setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()]), ("bob", &[key("b")])]);
    for round in 0..20 {
        let (a, b) = (get("a"), get("b"));
        let (alice, bobs) = tokio::join!(setup.range(&a, Some("alice")), setup.range(&b, Some("bob")));
        assert_eq!(alice.map_err(|(code, _)| code).unwrap_err(), INVALID.0);
        assert_eq!(value(&bobs.unwrap()), "bob's", "round {round}");
    }
    assert_eq!(setup.served("hit") - served, 20.0, "all of bob's reads are from the mirror");
    setup.etcd.put("b", "more");
    assert_eq!(bob.events(1).await, ["4 b more"], "on the same stream");
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), rebuilt);
}

#[tokio::test(start_paused = true)]
async fn b36_clients_without_a_token_get_only_the_permissions_of_the_common_name() {
    let etcd = FakeEtcd::new();
    etcd.put("a", "for all");
    etcd.put("b", "for few");
    let user = Credentials { name: "gateway".into(), password: "secret".into(), password_file: None };
    let config = MirrorConfig { user: Some(user), has_common_name: true, ..MirrorConfig::default() };
    let setup = Setup::over(etcd, config).await;
    setup.etcd.set_common_name("cert");
    let first_keys = KeyRange::Range("\0".into(), "b".into());
    setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()]), ("cert", &[first_keys])]);
    setup.until("the gateway has a token", || setup.etcd.calls("Authenticate") >= 2).await;
    assert_eq!(value(&setup.get("a").await), "for all");
    assert_eq!(setup.served("hit"), 1.0);
    for serializable in [false, true] {
        let (code, text) = setup.range(&pb::RangeRequest { serializable, ..get("b") }, None).await.unwrap_err();
        assert_eq!((code, text.as_str()), DENIED);
    }
    let watch = |key: &'static str| pb::WatchCreateRequest { key: key.into(), ..Default::default() };
    let (writer, watch_body) = Writer::new();
    let [json_range, json_watch] = [
        request("/etcdserverpb.KV/Range", get("a").encode_to_vec()),
        with_body("/etcdserverpb.Watch/Watch", watch_body),
    ]
    .map(|mut request| {
        request.headers_mut().insert("grpcgateway-accept", "*/*".parse().unwrap());
        request
    });
    assert_eq!(call(&setup.api, json_range).await.status(), (3, "etcdserver: user name is empty".into()));
    let mut json_watch = Stream { writer, reader: Reader::new(setup.api.call(json_watch).await.into_body()) };
    assert!(json_watch.create(watch("a")).await.cancel_reason.ends_with("user name is empty"));
    let refused = setup.watch(None).await.create(watch("b")).await;
    assert!(refused.canceled && refused.watch_id == -1, "{refused:?}");
    let mut stream = setup.watch(None).await;
    assert!(stream.create(watch("a")).await.created);
    setup.etcd.enable_auth(&[("gateway", &[KeyRange::all()]), ("cert", &[])]);
    assert_eq!(stream.try_next().await.unwrap_err().0, 14, "a revocation ends it");
}

#[tokio::test(start_paused = true)]
async fn b35_a_watch_is_refused_with_etcds_own_reasons() {
    let setup = with_auth().await;
    for (token, reason) in [
        (None, "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"),
        (Some("mallory"), "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"),
        (Some("alice"), "rpc error: code = PermissionDenied desc = etcdserver: permission denied"),
    ] {
        let mut stream = setup.watch(token).await;
        // Permissions are checked twice a second. This stream has no watcher yet, so these checks do not end it.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let refused = stream.create(all_from(0)).await;
        assert!(refused.created && refused.canceled && refused.watch_id == -1, "{refused:?}");
        assert_eq!(refused.cancel_reason, reason);
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_user_of_its_own_the_gateway_mirrors_nothing_once_auth_is_enabled() {
    let setup = Setup::new().await;
    let mut stream = setup.watch_all().await;
    setup.etcd.enable_auth(&[("alice", &[key("k")])]);
    let (code, text) = setup.range(&get("k"), None).await.unwrap_err();
    assert_eq!((code, text.as_str()), NOBODY, "at once");
    let enabled = tokio::time::Instant::now();
    assert_eq!(stream.try_next().await.unwrap_err().0, 14);
    assert!(enabled.elapsed() <= Duration::from_secs(1), "{:?}", enabled.elapsed());
    setup.until("the mirror is gone", || setup.metric("forebay_mirror_serving", "") == 0.0).await;
    assert_eq!(value(&setup.range(&get("k"), Some("alice")).await.unwrap()), "v2", "by the upstream");
}

#[tokio::test(start_paused = true)]
async fn b33_a_gateway_is_not_mirrored_while_it_has_namespaces() {
    let etcd = FakeEtcd::new();
    etcd.put("k", "outside");
    etcd.put("team/k", "inside");
    let (central, _) = local_gateway(&Config::default(), etcd.clone());
    let config = Config { mirror: Some(MirrorConfig::default()), ..Config::default() };
    let (sidecar, registry) = local_gateway(&config, central.api());
    let setup = Setup { etcd, api: sidecar.api(), gateway: sidecar, registry };
    setup.serving().await;
    let mut stream = setup.watch_all().await;

    let namespaces = "  namespaces:\n    - {name: team, subjects: ['*'], prefix: team/}\n";
    central.admission().set_policy(crate::admission::policy(namespaces));
    assert_eq!(value(&setup.get("k").await), "inside");
    assert_eq!(stream.try_next().await.unwrap_err().0, 14, "the client resumes its watch at the upstream");
    let mut stream = setup.watch_all().await;
    setup.etcd.put("k", "foreign");
    setup.etcd.put("team/k", "own");
    assert_eq!(stream.events(1).await, ["5 k own"]);
    assert!(setup.metric("forebay_mirror_rebuilds_total", "namespaces") >= 1.0);

    central.admission().set_policy(AdmissionConfig::default().policy);
    setup.serving().await;
    assert_eq!(value(&setup.get("k").await), "foreign");
}
