//! Pages of the db file that are damaged while their values are not in memory.

use std::{os::unix::fs::FileExt as _, path::Path};

use forebay_conformance::cluster::Cluster;
use forebay_proto::{
    etcdserverpb::{
        Compare, RequestOp, TxnRequest,
        compare::{CompareTarget, TargetUnion},
        range_request::SortTarget,
        request_op::Request,
    },
    methods,
};
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use rustix::process::Signal;
use tonic::{body::Body, codegen::http};
use tower::ServiceExt as _;

use super::*;

tests! {
    OwnCore a_damaged_page_fails_only_the_requests_that_need_it;
    OwnCore a_member_with_unreadable_values_heals_from_the_others;
}

/// The page size of a db file.
const PAGE: usize = 4096;
/// The number of values. They exceed a third of the memory limit, so a starting member leaves them in the file.
const COUNT: usize = 1000;
/// The damaged keys. The damage is in the revision of the first, the record of the second, and the page header of the
/// third.
const DAMAGED: [usize; 3] = [300, 500, 700];

/// Damages the db file. The member must be paused, because it could reuse a free page before that is damaged.
fn damage(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join("member/snap/db");
    let content = std::fs::read(&path)?;
    let file = std::fs::File::options().write(true).open(&path)?;
    // Free pages may hold older copies of a record, so all copies are damaged.
    let records = |at: usize| memchr::memmem::find_iter(&content, &format!("\n\t{}", key(at))).collect::<Vec<_>>();
    for record in records(DAMAGED[0]) {
        // The revision, under which the record is stored, comes before it.
        file.write_all_at(&[0xff; 17], record as u64 - 17)?;
    }
    for record in records(DAMAGED[1]) {
        file.write_all_at(b"other", record as u64 + 2)?;
    }
    for record in records(DAMAGED[2]) {
        let has_header = |page: &usize| content[page * PAGE..].starts_with(&(*page as u64).to_le_bytes());
        let page = (0..=record / PAGE).rfind(has_header).expect("a record is in a page");
        let overflow = u32::from_le_bytes(content[page * PAGE + 12..][..4].try_into()?) as usize;
        // The first page of an older copy may belong to another node by now.
        if page + overflow >= record / PAGE {
            file.write_all_at(&[0xff; 8], (page * PAGE) as u64)?;
        }
    }
    Ok(())
}

fn get(at: usize) -> RangeRequest {
    RangeRequest { key: key(at).into(), ..Default::default() }
}

#[track_caller]
fn assert_names_the_page(status: &Status) {
    assert!(status.code() == Code::DataLoss && status.message().contains("snap/db: page"), "{status}");
}

/// Returns the status that the member sends after a large range. tonic replaces it if the message is cut off.
async fn status_in_trailers(channel: &Channel, range: &RangeRequest) -> anyhow::Result<Status> {
    let framed = [&[0][..], &u32::try_from(range.encoded_len())?.to_be_bytes(), &range.encode_to_vec()].concat();
    let request = http::Request::post(methods::RANGE).header("content-type", "application/grpc");
    let response = channel.clone().oneshot(request.body(Body::new(Full::<bytes::Bytes>::from(framed)))?).await?;
    let body = response.into_body().collect().await?;
    Ok(body.trailers().and_then(Status::from_header_map).expect("the trailers have a status"))
}

/// Sends every other kind of request that needs the value of this key.
async fn check_other_requests(channel: &Channel, at: usize) -> anyhow::Result<()> {
    let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let around = RangeRequest { range_end: key(at + 5).into(), ..get(at - 5) };
    kv.range(around.clone()).await.unwrap_err();
    assert_names_the_page(&status_in_trailers(channel, &around).await?);
    let by_value = RangeRequest { sort_target: SortTarget::Value.into(), ..around };
    let first_chunk = async { kv.range_stream(by_value).await?.into_inner().message().await };
    assert_names_the_page(&first_chunk.await.unwrap_err());
    let hashed = MaintenanceClient::new(channel.clone()).hash_kv(HashKvRequest { revision: 0 }).await;
    assert_names_the_page(&hashed.unwrap_err());

    let compare = vec![Compare {
        key: key(at).into(),
        target: CompareTarget::Value.into(),
        target_union: Some(TargetUnion::Value(vec![7; VALUE_BYTES].into())),
        ..Default::default()
    }];
    let put = PutRequest { key: key(at).into(), ..Default::default() };
    for request in [Request::RequestRange(get(0)), Request::RequestPut(put.clone())] {
        let success = vec![RequestOp { request: Some(request) }];
        let txn = TxnRequest { compare: compare.clone(), success, failure: Vec::new() };
        assert_names_the_page(&kv.txn(txn).await.unwrap_err());
    }
    assert_names_the_page(&kv.put(PutRequest { ignore_value: true, ..put }).await.unwrap_err());

    let create = WatchCreateRequest { key: key(at).into(), start_revision: 1, ..Default::default() };
    let mut responses = open_watch(channel, create).await?;
    assert!(responses.message().await?.is_some_and(|response| response.created));
    let ended = responses.message().await?.expect("the stream goes on");
    assert!(ended.canceled && ended.cancel_reason.contains("snap/db: page"), "{}", ended.cancel_reason);
    Ok(())
}

async fn a_damaged_page_fails_only_the_requests_that_need_it() -> anyhow::Result<()> {
    within(async {
        let (mut target, kv) = member(&[LIMIT]).await?;
        put_all(&kv, (0..COUNT).map(key), VALUE_BYTES).await?;
        target.stop().await?;
        target.restart_as(TargetKind::Server, &[LIMIT]).await?;
        target.signal(Signal::STOP)?;
        damage(&target.data_dir())?;
        target.signal(Signal::CONT)?;

        let channel = session::connect(&target).await?;
        for at in DAMAGED {
            check_other_requests(&channel, at).await?;
        }
        let mut kv = KvClient::new(channel);
        let mut failed = Vec::new();
        for at in 0..COUNT {
            if let Err(status) = kv.range(get(at)).await {
                assert_names_the_page(&status);
                failed.push(at);
            }
        }
        // Other keys in the same leaves may fail too.
        assert!(DAMAGED.iter().all(|at| failed.contains(at)) && failed.len() < 50, "{failed:?}");
        put_all(&kv, ["still writable".to_owned()].into_iter(), 1).await?;
        examine(&[&format!("--endpoints={}", target.url())])?.expect("memory", "FAIL", "from its db file")
    })
    .await
}

async fn a_member_with_unreadable_values_heals_from_the_others() -> anyhow::Result<()> {
    let heal = Tool::ours(&["heal"])?;
    within(async {
        let mut cluster = Cluster::start(&[TargetKind::Server; 3], &[LIMIT, "--election-timeout=3000"]).await?;
        let leader = cluster.leader().await?;
        let damaged = (leader + 1) % 3;
        put_all(&cluster.members[leader].kv(), (0..COUNT).map(key), VALUE_BYTES).await?;
        cluster.agree().await?;
        cluster.stop(damaged).await?;
        cluster.restart_as(damaged, TargetKind::Server).await?;
        cluster.signal(damaged, Signal::STOP)?;
        damage(&cluster.data_dir(damaged))?;
        cluster.signal(damaged, Signal::CONT)?;
        assert_names_the_page(&cluster.members[damaged].get(&key(DAMAGED[2]), true).await.unwrap_err());

        cluster.stop(damaged).await?;
        let data_dir = format!("--data-dir={}", cluster.data_dir(damaged).display());
        heal.run(&[data_dir, format!("--endpoints={}", cluster.members[leader].url())])?;
        // The leader keeps only a part of its log in memory, so it sends a snapshot.
        cluster.restart_as(damaged, TargetKind::Server).await?;
        cluster.agree().await?;
        let healed = cluster.members[damaged].get(&key(DAMAGED[2]), true).await?;
        assert!(healed.kvs[0].value == vec![7; VALUE_BYTES]);
        Ok(())
    })
    .await
}
