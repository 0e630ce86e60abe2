//! Quotas in every state of the mirror. An allowed write is stored, or its client learns which quota could not decide
//! and why.

use forebay_gateway::mirror::Credentials;
use forebay_proto::{Error, KeyRange};
use tokio::time::Instant;

use super::{quotas::with_quota, *};
use crate::local_member::MemberWithOutages;

/// State of the mirror when a write arrives.
#[derive(Clone, Copy, Debug, PartialEq)]
enum MirrorCondition {
    Off,
    /// The upstream does not answer the mirror's list.
    Filling,
    /// The gateway has just been started.
    Starting,
    /// The keys do not fit into the mirror.
    TooSmall,
    Behind,
    Current,
}

const MIRRORS: [MirrorCondition; 6] = [
    MirrorCondition::Off,
    MirrorCondition::Filling,
    MirrorCondition::Starting,
    MirrorCondition::TooSmall,
    MirrorCondition::Behind,
    MirrorCondition::Current,
];

/// Size of a value that exceeds a page of a list, and the limit for reading short responses.
const LARGE: usize = 1_400_000;

async fn in_front_of(etcd: FakeEtcd, hard: &str, mirror: MirrorCondition) -> Setup {
    let config = match mirror {
        MirrorCondition::Off => None,
        MirrorCondition::TooSmall => Some(MirrorConfig { max_bytes: 1000, ..MirrorConfig::default() }),
        _ => Some(MirrorConfig::default()),
    };
    etcd.hold_lists(mirror == MirrorCondition::Filling);
    let setup = Setup::start(etcd, with_quota(hard, "Enforce", config));
    match mirror {
        MirrorCondition::Off | MirrorCondition::Filling | MirrorCondition::Starting => {}
        MirrorCondition::TooSmall => {
            setup.until("it is too small", || setup.metric("forebay_mirror_rebuilds_total", "too_large") == 1.0).await;
        }
        MirrorCondition::Behind => {
            setup.serving().await;
            setup.etcd.set_mute(true);
            setup.etcd.put_often("k", 1000);
        }
        MirrorCondition::Current => setup.serving().await,
    }
    setup
}

/// Creates a store with a large object under the quota's prefix, and one for each of these keys outside it.
fn stored(others: &[&str]) -> FakeEtcd {
    let etcd = FakeEtcd::new();
    for key in others.iter().chain(&["/q/a"]) {
        etcd.put(key, &"v".repeat(LARGE));
    }
    etcd
}

#[tokio::test(start_paused = true)]
async fn an_object_quota_is_exact_in_every_mirror_state() {
    for mirror in MIRRORS {
        for others in [&[][..], &["/r/1", "/r/2", "/r/3"], &["/p/1", "/p/2", "/p/3", "/r/1", "/r/2", "/r/3"]] {
            let setup = in_front_of(stored(others), "objects: 3", mirror).await;
            for key in ["/q/b", "/q/c", "/q/a"] {
                assert_eq!(setup.put_object(key, LARGE).await, (0, String::new()), "{key}, {mirror:?}, {others:?}");
            }
            let refused = setup.put_object("/q/d", 10).await;
            let text = "forebay: quota small exceeded: 3 of 3 objects under /q/ used, 1 more requested";
            assert_eq!(refused, (8, text.into()), "{mirror:?}, {others:?}");
            setup.etcd.delete("/q/b");
            assert_eq!(setup.put_object("/q/d", 10).await.0, 0, "there is room again, {mirror:?}, {others:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_byte_quota_admits_writes_that_fit_or_reports_why_it_is_undecided() {
    for mirror in MIRRORS {
        let setup = in_front_of(stored(&["/r/1", "/r/2", "/r/3"]), "bytes: 3M", mirror).await;
        let began = Instant::now();
        let status = setup.put_object("/q/b", LARGE).await;
        match mirror {
            MirrorCondition::Filling => {
                let why = "the mirror, which counts its bytes, is being filled";
                assert_eq!(status, (8, format!("forebay: quota small could not be decided: {why}; try again")));
                assert!(began.elapsed() < Duration::from_secs(3), "long before clients give up");
                setup.etcd.hold_lists(false);
                setup.serving().await;
                assert_eq!(setup.put_object("/q/b", LARGE).await.0, 0);
            }
            _ => assert_eq!(status, (0, String::new()), "{mirror:?}"),
        }
        let is_held = !matches!(mirror, MirrorCondition::Off | MirrorCondition::TooSmall);
        let (code, text) = setup.put_object("/q/c", LARGE).await;
        assert_eq!(code, if is_held { 8 } else { 0 }, "{mirror:?}: {text}");
        assert!(!is_held || text.contains("quota small"), "{mirror:?}: {text}");
        assert_eq!(setup.is_uncounted("small").await, !is_held, "{mirror:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_upstream_that_does_not_count_in_time_leaves_the_quota_undecided_and_nothing_is_written() {
    let setup = in_front_of(FakeEtcd::new(), "objects: 3", MirrorCondition::Off).await;
    setup.etcd.hold(true);
    let began = Instant::now();
    let (code, text) = setup.put_object("/q/a", 10).await;
    assert_eq!(code, 8);
    assert!(text.starts_with("forebay: quota small could not be decided: "), "{text}");
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
    setup.etcd.hold(false);
    assert_eq!((setup.get("/q/a").await.count, setup.etcd.calls("Put")), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_write_whose_quota_is_undecided_because_of_an_outage_may_be_retried() {
    let member = MemberWithOutages { leaderless_at: Some(Instant::now()).into(), ..Default::default() };
    let mut config = with_quota("objects: 1", "Enforce", None);
    config.admission.local_member = Some(std::sync::Arc::new(member));
    let setup = Setup::start(FakeEtcd::new(), config);
    setup.etcd.hold(true);
    assert_eq!(setup.put_object("/q/a", 10).await, (14, "there is no connection available".into()));
    setup.etcd.hold(false);
    assert_eq!(setup.put_object("/q/b", 10).await.0, 0);
    assert_eq!(setup.put_object("/q/c", 10).await.0, 8, "a full quota is no outage");
}

fn put_op(key: String, bytes: usize) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.into(), value: vec![b'v'; bytes].into(), ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

#[tokio::test(start_paused = true)]
async fn the_largest_txns_that_etcd_accepts_work_under_a_quota() {
    let setup = in_front_of(stored(&["/r/1", "/r/2", "/r/3"]), "objects: 200", MirrorCondition::Current).await;
    let many = |prefix: &str| {
        let success = (0..128).map(|n| put_op(format!("/q/{prefix}{n}"), 1)).collect();
        pb::TxnRequest { success, ..Default::default() }.encode_to_vec()
    };
    assert_eq!(setup.call("KV/Txn", many("one"), None).await.status(), (0, String::new()), "as many as it takes");
    let (code, text) = setup.call("KV/Txn", many("two"), None).await.status();
    assert_eq!((code, text.contains("129 of 200 objects under /q/ used, 128 more requested")), (8, true), "{text}");
    assert_eq!(setup.call("KV/Txn", many("one"), None).await.status().0, 0, "updates");
    let range = pb::RangeRequest { key: "/r/".into(), range_end: "/r0".into(), ..Default::default() };
    let range = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) };
    let txn = pb::TxnRequest { success: vec![put_op("/q/new".into(), 1), range], ..Default::default() };
    let answer = setup.call("KV/Txn", txn.encode_to_vec(), None).await;
    assert_eq!(answer.status(), (0, String::new()));
    assert!(answer.messages[0].len() > 3 * LARGE, "it answers with all that it was asked for");
}

#[tokio::test(start_paused = true)]
async fn only_a_client_that_may_read_its_keys_gets_the_quota_error() {
    let user = Credentials { name: "gateway".into(), password: "secret".into(), password_file: None };
    let mirror = MirrorConfig { user: Some(user), ..MirrorConfig::default() };
    let etcd = FakeEtcd::new();
    let own = KeyRange::Range("/q/".into(), "/q0".into());
    etcd.enable_auth(&[("gateway", &[KeyRange::all()]), ("writer", &[own]), ("stranger", &[])]);
    let setup = Setup::configured(etcd, with_quota("bytes: 100", "Enforce", Some(mirror))).await;
    let put = |key: &'static str| {
        let put = pb::PutRequest { key: key.into(), value: vec![b'v'; 60].into(), ..Default::default() };
        setup.call("KV/Put", put.encode_to_vec(), Some("writer"))
    };
    assert_eq!(put("/q/a").await.status(), (0, String::new()));
    let (code, text) = put("/q/b").await.status();
    assert_eq!((code, text.contains("quota small exceeded: 64 of 100 bytes")), (8, true), "{text}");
    for (user, error) in [(Some("stranger"), Error::PermissionDenied), (None, Error::UserEmpty)] {
        let put = pb::PutRequest { key: "/q/a".into(), value: vec![b'v'; 200].into(), ..Default::default() };
        assert_eq!(setup.call("KV/Put", put.encode_to_vec(), user).await.status().1, error.message());
    }
}

#[tokio::test(start_paused = true)]
async fn a_count_that_the_gateway_may_not_renew_is_shown_for_ten_minutes() {
    let etcd = FakeEtcd::new();
    etcd.enable_auth(&[("writer", &[KeyRange::all()])]);
    let setup = Setup::start(etcd, with_quota("objects: 1", "Enforce", None));
    let put = pb::PutRequest { key: "/q/a".into(), ..Default::default() };
    assert_eq!(setup.call("KV/Put", put.encode_to_vec(), Some("writer")).await.status(), (0, String::new()));
    for (minutes, used) in [(9, 1.0), (3, 0.0)] {
        tokio::time::timeout(Duration::from_secs(60 * minutes), setup.gateway.run(None)).await.unwrap_err();
        assert_eq!(setup.metric("forebay_quota_used", "small"), used);
    }
}
