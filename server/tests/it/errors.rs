//! Checks the code and text of every etcd error that a single member without auth can return.

use std::collections::{BTreeMap, BTreeSet};

use forebay_proto::{
    Error,
    etcdserverpb::{alarm_request::AlarmAction, request_op::Request as Op, *},
};
use http::HeaderMap;
use tonic::{Code, Status};

use crate::support::{
    Node, alarm, all, bytes, compaction, delete, get, grant, leased, metadata, nested, op, put, refusal, watch_create,
    watching, watching_all,
};

/// etcd's errors. The expected code is looked up by the text.
const TABLE: &str = include_str!("../../../proto/testdata/errors.txt");

/// The errors that a single member without auth cannot return, with the reason.
const UNREACHABLE_ERRORS: [(&str, &[Error]); 5] = [
    (
        "a cluster of several members gives these, see cluster.rs and conformance",
        &[
            Error::MemberExist,
            Error::PeerUrlExist,
            Error::MemberNotEnoughStarted,
            Error::MemberBadUrls,
            Error::MemberNotFound,
            Error::MemberNotLearner,
            Error::LearnerNotReady,
            Error::TooManyLearners,
            Error::ClusterIdMismatch,
            Error::NotSupportedForLearner,
            Error::BadLeaderTransferee,
            Error::WrongDowngradeVersionFormat,
            Error::InvalidDowngradeTargetVersion,
            Error::ClusterVersionUnavailable,
            Error::DowngradeInProcess,
            Error::NoInflightDowngrade,
            Error::NotCapable,
        ],
    ),
    (
        "auth is refused by name",
        &[
            Error::RootUserNotExist,
            Error::RootRoleNotExist,
            Error::UserAlreadyExist,
            Error::UserEmpty,
            Error::UserNotFound,
            Error::RoleAlreadyExist,
            Error::RoleNotFound,
            Error::RoleEmpty,
            Error::AuthFailed,
            Error::PermissionNotGiven,
            Error::PermissionDenied,
            Error::RoleNotGranted,
            Error::PermissionNotGranted,
            Error::AuthNotEnabled,
            Error::InvalidAuthToken,
            Error::InvalidAuthMgmt,
            Error::AuthOldRevision,
        ],
    ),
    (
        "the only voter leads from before it serves until it stops",
        &[
            Error::NoLeader,
            Error::NotLeader,
            Error::LeaderChanged,
            Error::TimeoutDueToLeaderFail,
            Error::TimeoutDueToConnectionLost,
            Error::Unhealthy,
        ],
    ),
    (
        "only a disk that stands still or an overload brings it about",
        &[Error::Timeout, Error::TimeoutWaitAppliedIndex, Error::TooManyRequests],
    ),
    ("etcd's client makes it itself", &[Error::WatchCanceled, Error::Canceled, Error::DeadlineExceeded]),
];

/// The errors that were tested, and the responses that did not match.
#[derive(Default)]
struct ErrorChecks {
    seen: BTreeSet<&'static str>,
    wrong: Vec<String>,
}

impl ErrorChecks {
    fn check<T>(&mut self, what: &str, answer: Result<T, Status>, expected: Error) {
        let text = expected.message();
        self.seen.insert(text);
        let code = table()[text];
        match answer {
            Ok(_) => self.wrong.push(format!("{what}: accepted instead of {text:?}")),
            Err(status) if status.code() == code && status.message() == text => {}
            Err(status) => {
                self.wrong.push(format!("{what}: {:?} {:?} instead of {text:?}", status.code(), status.message()));
            }
        }
    }
}

fn table() -> BTreeMap<&'static str, Code> {
    let rows = TABLE.lines().filter(|line| !line.starts_with('#'));
    rows.map(|row| row.split_once(' ').expect("a code and a text"))
        .map(|(code, text)| (text, Code::from_i32(code.parse().expect("a number"))))
        .collect()
}

#[tokio::test]
async fn every_error_has_etcds_code_and_text() {
    let mut checks = ErrorChecks::default();
    requests(&mut checks).await;
    revisions(&mut checks).await;
    leases(&mut checks).await;
    txns(&mut checks).await;
    states(&mut checks).await;
    assert!(checks.wrong.is_empty(), "{:#?}", checks.wrong);

    let elsewhere: BTreeSet<_> =
        UNREACHABLE_ERRORS.iter().flat_map(|(_, errors)| *errors).map(|error| error.message()).collect();
    let both: Vec<_> = checks.seen.intersection(&elsewhere).collect();
    assert!(both.is_empty(), "said not to occur, and yet asked for: {both:?}");
    let missing: Vec<_> =
        table().into_keys().filter(|text| !checks.seen.contains(text) && !elsewhere.contains(text)).collect();
    assert!(missing.is_empty(), "nothing asks for {missing:?}");
}

/// Tests requests that are invalid in any state.
async fn requests(checks: &mut ErrorChecks) {
    let node = Node::start().await;
    checks.check("range", node.range(get("")).await, Error::EmptyKey);
    let to_the_end = RangeRequest { range_end: bytes("z"), ..get("") };
    checks.check("range with an end alone", node.range(to_the_end).await, Error::EmptyKey);
    let stream = node.call::<RangeStreamResponse>("/etcdserverpb.KV/RangeStream", &get("")).await;
    checks.check("range stream", stream, Error::EmptyKey);
    checks.check("put", node.put(put("", "v")).await, Error::EmptyKey);
    checks.check("delete", node.delete(delete("")).await, Error::EmptyKey);

    for (order, target) in [(3, 0), (-1, 0), (0, 5), (i32::MIN, 0), (0, i32::MAX)] {
        let odd = || RangeRequest { sort_order: order, sort_target: target, ..get("a") };
        checks.check("range in an odd order", node.range(odd()).await, Error::InvalidSortOption);
        let stream = node.call::<RangeStreamResponse>("/etcdserverpb.KV/RangeStream", &odd()).await;
        checks.check("range stream in an odd order", stream, Error::InvalidSortOption);
        let txn = all(vec![op(Op::RequestRange(odd()))]);
        checks.check("range of a txn in an odd order", node.txn(txn).await, Error::InvalidSortOption);
    }

    let both = PutRequest { ignore_value: true, ..put("a", "v") };
    checks.check("put of a value to ignore", node.put(both).await, Error::ValueProvided);
    let both = PutRequest { ignore_lease: true, ..leased("a", 7) };
    checks.check("put of a lease to ignore", node.put(both).await, Error::LeaseProvided);
    let missing = PutRequest { ignore_value: true, ..put("missing", "") };
    checks.check("put that keeps no value", node.put(missing).await, Error::KeyNotFound);
    let missing = PutRequest { ignore_lease: true, ..put("missing", "v") };
    checks.check("put that keeps no lease", node.put(missing).await, Error::KeyNotFound);

    let large = PutRequest { value: vec![0; 1_572_864].into(), ..put("a", "") };
    checks.check("put", node.put(large.clone()).await, Error::RequestTooLarge);
    checks.check("txn", node.txn(all(vec![op(Op::RequestPut(large))])).await, Error::RequestTooLarge);
    let large = DeleteRangeRequest { key: vec![b'k'; 1_572_864].into(), ..Default::default() };
    checks.check("delete", node.delete(large).await, Error::RequestTooLarge);

    let odd = || metadata("client-api-version", b"3.7\xff");
    let answer = node.call_with::<RangeResponse>("/etcdserverpb.KV/Range", odd(), &get("a")).await;
    checks.check("range of an odd client", answer, Error::InvalidClientApiVersion);
    let mut watch = node.open_with("/etcdserverpb.Watch/Watch", odd()).await;
    checks.check("watch of an odd client", watch.next::<WatchResponse>().await, Error::InvalidClientApiVersion);
    assert_eq!(node.revision().await, 1, "what is refused changes nothing");
}

/// Tests compacted and future revisions.
async fn revisions(checks: &mut ErrorChecks) {
    let node = Node::start().await;
    checks.check("compact before any", node.compact(compaction(-1)).await, Error::Compacted);
    for value in ["1", "2", "3", "4"] {
        node.put(put("a", value)).await.unwrap();
    }
    node.compact(compaction(4)).await.unwrap();
    for (revision, error) in
        [(1, Error::Compacted), (3, Error::Compacted), (6, Error::FutureRev), (i64::MAX, Error::FutureRev)]
    {
        let then = || RangeRequest { revision, ..get("a") };
        checks.check("range", node.range(then()).await, error);
        checks.check("serializable range", node.range(RangeRequest { serializable: true, ..then() }).await, error);
        checks.check("count", node.range(RangeRequest { count_only: true, ..then() }).await, error);
        let stream = node.call::<RangeStreamResponse>("/etcdserverpb.KV/RangeStream", &then()).await;
        checks.check("range stream", stream, error);
        checks.check("range of a txn", node.txn(all(vec![op(Op::RequestRange(then()))])).await, error);
        let beside_a_put = all(vec![op(Op::RequestPut(put("b", "1"))), op(Op::RequestRange(then()))]);
        checks.check("range of a txn that writes", node.txn(beside_a_put).await, error);
        checks.check("hash", node.hash_kv(HashKvRequest { revision }).await, error);
        checks.check("compact", node.compact(compaction(revision)).await, error);
    }
    for revision in [0, 4, -1, i64::MIN] {
        checks.check("compact again", node.compact(compaction(revision)).await, Error::Compacted);
    }
    assert_eq!(node.revision().await, 5, "what is refused changes nothing");
}

async fn leases(checks: &mut ErrorChecks) {
    let node = Node::start().await;
    checks.check("revoke", node.revoke(LeaseRevokeRequest { id: 7 }).await, Error::LeaseNotFound);
    checks.check("put", node.put(leased("a", 7)).await, Error::LeaseNotFound);
    let txn = all(vec![op(Op::RequestPut(leased("a", 7)))]);
    checks.check("put of a txn", node.txn(txn).await, Error::LeaseNotFound);
    node.grant(grant(7, 60)).await.unwrap();
    checks.check("grant", node.grant(grant(7, 60)).await, Error::LeaseExist);
    checks.check("grant", node.grant(grant(8, 9_000_000_001)).await, Error::LeaseTtlTooLarge);
    checks.check("grant of a known one", node.grant(grant(7, i64::MAX)).await, Error::LeaseTtlTooLarge);
}

async fn txns(checks: &mut ErrorChecks) {
    let node = Node::start().await;
    let puts = |key: &str| op(Op::RequestPut(put(key, "v")));
    let deletes =
        |key: &str, end: &str| op(Op::RequestDeleteRange(DeleteRangeRequest { range_end: bytes(end), ..delete(key) }));
    let failing = |failure| TxnRequest { failure, ..Default::default() };

    let many: Vec<_> = (0..129).map(|n| puts(&format!("k{n}"))).collect();
    checks.check("success of 129", node.txn(all(many.clone())).await, Error::TooManyOps);
    checks.check("failure of 129", node.txn(failing(many.clone())).await, Error::TooManyOps);
    let compare = vec![Compare { key: bytes("a"), ..Default::default() }; 129];
    checks.check("compare of 129", node.txn(TxnRequest { compare, ..Default::default() }).await, Error::TooManyOps);
    let one_below = nested(1, all(many[..128].to_vec()));
    checks.check("128 below one", node.txn(one_below).await, Error::TooManyOps);

    for (what, ops) in [
        ("two puts", vec![puts("a"), puts("a")]),
        ("put and delete", vec![puts("a"), deletes("a", "")]),
        ("delete and put", vec![deletes("0", "b"), puts("a")]),
        ("put and nested put", vec![puts("a"), op(Op::RequestTxn(failing(vec![puts("a")])))]),
        ("nested puts", vec![op(Op::RequestTxn(all(vec![puts("a")]))), op(Op::RequestTxn(all(vec![puts("a")])))]),
    ] {
        checks.check(what, node.txn(all(ops.clone())).await, Error::DuplicateKey);
        checks.check(what, node.txn(failing(ops)).await, Error::DuplicateKey);
    }

    let no_key = TxnRequest { compare: vec![Compare::default()], ..Default::default() };
    checks.check("compare without a key", node.txn(no_key).await, Error::EmptyKey);
    for empty in [puts(""), op(Op::RequestRange(get(""))), deletes("", "z")] {
        checks.check("operation without a key", node.txn(all(vec![empty.clone()])).await, Error::EmptyKey);
        checks.check("the same below", node.txn(nested(2, failing(vec![empty]))).await, Error::EmptyKey);
    }
    checks.check("nothing asked", node.txn(all(vec![RequestOp { request: None }])).await, Error::KeyNotFound);
    checks.check(
        "nothing asked below",
        node.txn(nested(1, failing(vec![RequestOp::default()]))).await,
        Error::KeyNotFound,
    );
    let created = PutRequest { ignore_value: true, ..put("created", "") };
    checks.check(
        "a value to keep is missing",
        node.txn(all(vec![op(Op::RequestPut(created))])).await,
        Error::KeyNotFound,
    );
    assert_eq!(node.revision().await, 1, "what is refused changes nothing");
}

/// Tests errors that depend on the member's state, such as alarms.
async fn states(checks: &mut ErrorChecks) {
    let node = Node::start().await;
    for (kind, error) in [(AlarmType::Nospace, Error::NoSpace), (AlarmType::Corrupt, Error::Corrupt)] {
        node.alarm(alarm(AlarmAction::Activate, 1, kind)).await.unwrap();
        checks.check("put", node.put(put("a", "v")).await, error);
        checks.check("grant", node.grant(grant(7, 60)).await, error);
        node.alarm(alarm(AlarmAction::Deactivate, 1, kind)).await.unwrap();
    }

    node.put(put("a", "v")).await.unwrap();
    let mut watch = node.watcher(watching("a")).await;
    let mut renewals = node.open("/etcdserverpb.Lease/LeaseKeepAlive").await;
    renewals.send(&LeaseKeepAliveRequest { id: 7 });
    renewals.next::<LeaseKeepAliveResponse>().await.unwrap();
    node.member.stop().await;
    checks.check("watch", watch.next::<WatchResponse>().await, Error::Stopped);
    checks.check("renewals", renewals.next::<LeaseKeepAliveResponse>().await, Error::Stopped);
    checks.check("put", node.put(put("a", "w")).await, Error::Stopped);
    checks.check("delete", node.delete(delete("a")).await, Error::Stopped);
    checks.check("compact", node.compact(compaction(1)).await, Error::Stopped);
    checks.check("grant", node.grant(grant(7, 60)).await, Error::Stopped);
    checks.check("range", node.range(get("a")).await, Error::Stopped);
    checks.check("alarm", node.alarm(alarm(AlarmAction::Get, 0, AlarmType::None)).await, Error::Stopped);
}

#[tokio::test]
async fn a_range_stream_has_its_own_errors_for_unsupported_options() {
    let node = Node::start().await;
    let path = "/etcdserverpb.KV/RangeStream";
    let descending = RangeRequest { sort_order: range_request::SortOrder::Descend as i32, ..get("a") };
    let refused = refusal(node.call::<RangeStreamResponse>(path, &descending).await);
    assert_eq!(refused, (Code::Unimplemented, "RangeStream does not support custom sort orders".to_owned()));
    let filtered = RangeRequest { min_mod_revision: 1, ..get("a") };
    let refused = refusal(node.call::<RangeStreamResponse>(path, &filtered).await);
    assert_eq!(refused, (Code::Unimplemented, "RangeStream does not support revision filters".to_owned()));
}

#[tokio::test]
async fn a_watch_refuses_within_its_stream() {
    let node = Node::start().await;
    for value in ["1", "2", "3"] {
        node.put(put("a", value)).await.unwrap();
    }
    node.compact(compaction(3)).await.unwrap();
    let mut watch = node.watcher(WatchCreateRequest { watch_id: 5, ..watching("a") }).await;

    let compacted = Error::Compacted.message();
    for (create, reason) in [
        (WatchCreateRequest { watch_id: 5, ..watching("b") }, "mvcc: duplicate watch ID provided on the WatchStream"),
        (WatchCreateRequest { range_end: bytes("a"), ..watching("a") }, "mvcc: watcher range is empty"),
        (WatchCreateRequest { range_end: bytes("A"), ..watching("a") }, "mvcc: watcher range is empty"),
        (WatchCreateRequest { start_revision: -1, ..watching("a") }, compacted),
        (WatchCreateRequest { start_revision: i64::MIN, ..watching("a") }, compacted),
    ] {
        watch.send(&watch_create(create));
        let refused: WatchResponse = watch.next().await.unwrap();
        assert!(refused.created && refused.canceled, "{refused:?}");
        assert_eq!((refused.watch_id, &refused.cancel_reason[..], refused.compact_revision), (-1, reason, 0));
    }
    // A watcher at a compacted revision is created first, and cancelled by a second message.
    watch.send(&watch_create(WatchCreateRequest { watch_id: 6, ..watching_all(2) }));
    let created: WatchResponse = watch.next().await.unwrap();
    assert_eq!((created.created, created.canceled, created.watch_id), (true, false, 6));
    let canceled: WatchResponse = watch.next().await.unwrap();
    assert_eq!((canceled.canceled, canceled.watch_id, canceled.compact_revision), (true, 6, 3));
    assert_eq!(canceled.cancel_reason, "");

    // The stream and its first watcher still work.
    node.put(put("a", "4")).await.unwrap();
    assert_eq!(watch.events().await.watch_id, 5);
}

#[tokio::test]
async fn a_write_whose_timeout_is_used_up_does_not_begin() {
    let node = Node::start().await;
    for text in ["0S", "1n"] {
        let timeout = metadata("grpc-timeout", text.as_bytes());
        let answer = node.call_with::<PutResponse>("/etcdserverpb.KV/Put", timeout, &put("a", "v")).await;
        assert_eq!(refusal(answer), (Code::DeadlineExceeded, "context deadline exceeded".to_owned()), "{text}");
    }
    node.put(put("b", "v")).await.unwrap();
    assert_eq!(node.everything().await.len(), 1);
}

#[tokio::test]
async fn a_stream_ends_at_its_timeout() {
    let node = Node::start().await;
    for path in ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive", "/v3electionpb.Election/Observe"] {
        let mut call = node.open_with(path, metadata("grpc-timeout", b"50m")).await;
        assert_eq!(refusal(call.next_bytes().await).0, Code::DeadlineExceeded, "{path}");
    }
}

#[tokio::test]
async fn a_malformed_timeout_is_refused_by_methods_that_use_it() {
    let node = Node::start().await;
    for text in ["", "5", "S", "5s", "-1S", "123456789S"] {
        let timeout: HeaderMap = metadata("grpc-timeout", text.as_bytes());
        let answer = node.call_with::<PutResponse>("/etcdserverpb.KV/Put", timeout, &put("a", "v")).await;
        let (code, message) = refusal(answer);
        assert_eq!(code, Code::Internal, "{text:?}");
        assert!(message.starts_with("malformed grpc-timeout: "), "{message}");
    }
    let timeout = metadata("grpc-timeout", b"99999999H");
    node.call_with::<PutResponse>("/etcdserverpb.KV/Put", timeout, &put("a", "v")).await.unwrap();
}
