//! A mirror that is far behind its upstream, and members that lag. No client may see an older state than before.

use super::*;

/// Number of revisions by which the mirror is behind.
const BEHIND: usize = 100_000;

/// Sets up a mirror that has `k` up to revision 3. Also returns the upstream's revision.
async fn behind() -> (Setup, i64) {
    let setup = Setup::new().await;
    setup.etcd.set_mute(true);
    let current = setup.etcd.put_often("k", BEHIND);
    (setup, current)
}

fn created_at(created: &pb::WatchResponse) -> i64 {
    assert!(created.created && !created.canceled, "{created:?}");
    created.header.as_ref().expect("a header").revision
}

#[tokio::test(start_paused = true)]
async fn b45_a_watch_begins_at_the_upstreams_revision_however_far_the_mirror_is_behind() {
    let (setup, current) = behind().await;
    let mut stream = setup.watch(None).await;
    assert_eq!(created_at(&stream.create(all_from(0)).await), current);
    assert_eq!(created_at(&stream.create(all_from(current)).await), current);
    setup.etcd.set_mute(false);
    let next = setup.etcd.put("k", "next");
    let mut seen = [Vec::new(), Vec::new()];
    while seen[0].len() + seen[1].len() < 3 {
        let response = stream.next().await;
        let revisions = response.events.iter().map(|event| event.kv.as_ref().expect("an event has a key").mod_revision);
        seen[response.watch_id as usize].extend(revisions);
    }
    assert_eq!(seen, [vec![next], vec![current, next]], "nothing from before it");
}

#[tokio::test(start_paused = true)]
async fn b45_progress_is_never_older_than_an_earlier_response() {
    let (setup, current) = behind().await;
    let mut stream = setup.watch(None).await;
    stream.create(pb::WatchCreateRequest { key: "other".into(), progress_notify: true, ..Default::default() }).await;
    assert_eq!(revision(&setup.get("k").await), current);
    let union = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
    let ask = pb::WatchRequest { request_union: Some(union) }.encode_to_vec();
    stream.writer.send(ask.clone()).await;
    stream.is_silent().await;
    setup.until("the mirror is listed anew", || setup.metric("forebay_mirror_rebuilds_total", "behind") == 1.0).await;
    setup.serving().await;
    stream.writer.send(ask).await;
    assert_eq!(stream.next().await.header.unwrap().revision, current);
}

/// Calls whose responses contain a revision.
const CALLS: [&str; 9] =
    ["get", "serializable", "past", "txn", "serializable txn", "put", "lease", "watch", "watch from the past"];

impl Setup {
    /// Returns the revision in the response to a call.
    async fn revision_of(&self, call: &str) -> i64 {
        let serializable = call.starts_with("serializable");
        let range = pb::RangeRequest { serializable, ..get("k") };
        match call {
            "put" => self.put("mine", "v").await,
            "txn" | "serializable txn" => {
                let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) };
                let txn = pb::TxnRequest { success: vec![op], ..Default::default() };
                let answer = self.call("KV/Txn", txn.encode_to_vec(), None).await;
                pb::TxnResponse::decode(answer.messages[0].clone()).unwrap().header.unwrap().revision
            }
            "lease" => {
                let answer = self.call("Lease/LeaseTimeToLive", Vec::new(), None).await;
                let response = pb::LeaseTimeToLiveResponse::decode(answer.messages[0].clone()).unwrap();
                assert_eq!((response.id, response.ttl), (7, 5), "all else is as it was");
                response.header.unwrap().revision
            }
            "watch" | "watch from the past" => {
                let start = if call == "watch" { 0 } else { 3 };
                created_at(&self.watch(None).await.create(all_from(start)).await)
            }
            "past" => revision(&self.range(&pb::RangeRequest { revision: 3, ..range }, None).await.unwrap()),
            _ => revision(&self.range(&range, None).await.unwrap()),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn b45_revisions_never_decrease_between_calls() {
    let (setup, current) = behind().await;
    setup.etcd.lag_at(current - 10);
    let mut last = ("nothing", current);
    for first in CALLS {
        for second in CALLS {
            for call in [first, second] {
                setup.etcd.put("other", "v");
                let told = setup.revision_of(call).await;
                assert!(told >= last.1, "{call} is answered at {told}, after {} was at {}", last.0, last.1);
                last = (call, told);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn b45_a_lagging_member_is_no_rollback_for_a_large_list_or_a_txn_that_only_compares() {
    let (setup, _) = behind().await;
    let written = setup.put("k", "mine").await;
    setup.etcd.lag_at(written - 1);
    let list = pb::RangeRequest { range_end: "l".into(), serializable: true, revision: -1, ..get("k") };
    for revision in [0, -1] {
        assert_eq!(value(&setup.range(&pb::RangeRequest { revision, ..list.clone() }, None).await.unwrap()), "mine");
    }
    let compare = vec![pb::Compare { key: "k".into(), ..Default::default() }];
    for compare in [compare, Vec::new()] {
        let succeeded = compare.is_empty();
        let answer = setup.call("KV/Txn", pb::TxnRequest { compare, ..Default::default() }.encode_to_vec(), None).await;
        let txn = pb::TxnResponse::decode(answer.messages[0].clone()).unwrap();
        assert_eq!((txn.header.unwrap().revision, txn.succeeded, txn.responses), (written, succeeded, Vec::new()));
    }
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", "revision"), 0.0);
}

#[tokio::test(start_paused = true)]
async fn b45_a_revision_that_a_client_has_written_is_not_in_the_future() {
    let setup = Setup::new().await;
    setup.etcd.set_mute(true);
    let written = setup.put("k", "mine").await;
    setup.etcd.lag_at(written - 1);
    let at = |revision| pb::RangeRequest { serializable: true, revision, ..get("k") };
    assert_eq!(value(&setup.range(&at(written), None).await.expect("a quorum has it")), "mine");
    assert_eq!(setup.range(&at(written + 1), None).await.expect_err("nobody has it").0, 11);
}

#[tokio::test(start_paused = true)]
async fn b45_without_a_quorum_a_serializable_read_does_not_go_back() {
    let setup = Setup::new().await;
    let current = setup.put("k", "v3").await;
    assert_eq!(revision(&setup.get("k").await), current);
    setup.etcd.lag_at(current - 1);
    setup.etcd.set_leaderless(true);
    let serializable = pb::RangeRequest { serializable: true, ..get("k") };
    for _ in 0..10 {
        match setup.range(&serializable, None).await {
            Ok(read) => assert_eq!((revision(&read), value(&read)), (current, "v3")),
            Err((code, _)) => assert_eq!(code, 14),
        }
        sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(revision(&setup.range(&serializable, None).await.expect("the mirror has it")), current);
}
