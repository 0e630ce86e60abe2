//! A member that stores more than it may keep in memory.

pub(crate) mod bursts;
pub(crate) mod damage;
pub(crate) mod hostile;
pub(crate) mod long_log;

use std::time::{Duration, Instant};

use forebay_conformance::{
    cases::requests::{Operation as _, always, put},
    cluster::Cluster,
    session,
    target::{Target, TargetKind, require},
    tools::Tool,
};
use forebay_proto::Error;
use forebay_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse, kv_client::KvClient,
    lease_client::LeaseClient, maintenance_client::MaintenanceClient, request_op, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tonic::{Code, Status, Streaming, transport::Channel};

use crate::{doctor::examine, harness::tests, within};

tests! {
    OwnCore a_member_serves_more_data_than_it_may_keep_in_memory;
    OwnCore a_compaction_returns_memory_within_ten_seconds = within(check_compaction(12_000, 10_000, 4));
    // A hard case: the allocator would round these values up by a fifth, and the buffers of all threads are large
    // compared with only 40 MB of live data.
    OwnCore a_compaction_returns_memory_of_a_small_store_too = within(check_compaction(4_000, 10 << 10, 10));
    OwnCore keys_beyond_the_memory_limit_and_a_limit_below_the_keys_are_refused;
    OwnCore a_full_member_is_freed_by_deletes_and_compactions_in_quick_turns;
    OwnCore a_full_member_returns_the_memory_of_keys_that_were_written_between_others;
    OwnCore a_full_follower_that_catches_up_waits_for_its_compactions;
    OwnCore deletes_without_a_compaction_are_refused_while_the_member_can_still_start;
    OwnCore a_member_that_is_full_of_leased_keys_serves_and_restarts_after_their_end;
}

const KEYS: usize = 250;
const VERSIONS: usize = 24;
const VALUE_BYTES: usize = 64 << 10;
/// Less than half of the 375 MiB of all values.
const LIMIT: &str = "--memory-limit=160MiB";
const LIMIT_BYTES: u64 = 160 << 20;

fn value(key: usize, version: usize) -> Vec<u8> {
    let word = format!("{key}/{version} ");
    word.repeat(VALUE_BYTES / word.len() + 1).as_bytes()[..VALUE_BYTES].to_vec()
}

fn key(key: usize) -> String {
    format!("large/{key:03}")
}

/// The revision of a put. The first one creates revision 2.
fn revision(key: usize, version: usize) -> i64 {
    (version * KEYS + key + 2) as i64
}

async fn hash(channel: &Channel) -> anyhow::Result<u32> {
    let hash = MaintenanceClient::new(channel.clone()).hash_kv(HashKvRequest { revision: 0 }).await?;
    Ok(hash.into_inner().hash)
}

/// Reads some keys, now and in the past, and compares their values.
async fn check_reads(channel: &Channel) -> anyhow::Result<()> {
    let mut kv = KvClient::new(channel.clone());
    for version in [VERSIONS - 1, 3, 11] {
        let read_at = revision(KEYS - 1, version);
        for at in (0..KEYS).step_by(17) {
            let request = RangeRequest { key: key(at).into(), revision: read_at, ..Default::default() };
            let found = kv.range(request).await?.into_inner().kvs;
            assert!(found[0].value == value(at, version), "{} at revision {read_at}", key(at));
        }
        let all = RangeRequest {
            key: "large/".into(),
            range_end: "large0".into(),
            limit: 40,
            revision: read_at,
            ..Default::default()
        };
        let listed = kv.range(all).await?.into_inner().kvs;
        let expected = (0..40).map(|at| value(at, version));
        assert!(listed.into_iter().map(|kv| kv.value.to_vec()).eq(expected), "a list at revision {read_at}");
    }
    Ok(())
}

async fn open_watch(channel: &Channel, create: WatchCreateRequest) -> Result<Streaming<WatchResponse>, Status> {
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    Ok(client.watch(stream::iter([request]).chain(stream::pending())).await?.into_inner())
}

/// Watches from the first revision on, and compares every event.
async fn check_watch(channel: &Channel) -> anyhow::Result<()> {
    let create = WatchCreateRequest {
        key: "large/".into(),
        range_end: "large0".into(),
        start_revision: 2,
        prev_kv: true,
        ..Default::default()
    };
    let mut events = open_watch(channel, create).await?;
    let mut seen = 0;
    while seen < KEYS * VERSIONS {
        for event in events.message().await?.expect("the watch goes on").events {
            let (kv, prev) = (event.kv.expect("an event has a key"), event.prev_kv);
            let (at, version) = (seen % KEYS, seen / KEYS);
            assert_eq!(kv.mod_revision, revision(at, version));
            assert!(kv.value == value(at, version), "the event of revision {}", kv.mod_revision);
            let before = version.checked_sub(1).map(|before| value(at, before));
            assert!(prev.map(|prev| prev.value.to_vec()) == before, "what revision {} replaced", kv.mod_revision);
            seen += 1;
        }
    }
    Ok(())
}

async fn a_member_serves_more_data_than_it_may_keep_in_memory() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    within(async {
        let mut target = Target::start(TargetKind::Server, &[LIMIT]).await?;
        let channel = session::connect(&target).await?;
        for version in 0..VERSIONS {
            // Put one key at a time, because the test computes the revision of each put from its position.
            let mut kv = KvClient::new(channel.clone());
            for at in 0..KEYS {
                let put = PutRequest { key: key(at).into(), value: value(at, version).into(), ..Default::default() };
                kv.put(put).await?;
            }
            let used = target.anonymous_memory()?;
            assert!(used <= LIMIT_BYTES, "{used} bytes after {version} versions");
        }
        check_reads(&channel).await?;
        check_watch(&channel).await?;
        let before = hash(&channel).await?;

        target.restart_as(TargetKind::Server, &[LIMIT]).await?;
        let used = target.anonymous_memory()?;
        assert!(used <= LIMIT_BYTES, "{used} bytes after a restart");
        let channel = session::connect(&target).await?;
        assert_eq!(hash(&channel).await?, before, "a restart changes nothing");
        check_reads(&channel).await?;
        check_watch(&channel).await?;
        let used = target.anonymous_memory()?;
        assert!(used <= LIMIT_BYTES, "{used} bytes after everything was read");

        let snapshot = target.scratch().join("snapshot");
        target.save(&snapshot).await?;
        let saved = Tool::ours(&["hashkv"])?.run(&[snapshot])?;
        assert!(saved.starts_with(&format!("{before},")), "a snapshot has the evicted values: {saved}");

        let mut kv = KvClient::new(channel.clone());
        kv.compact(CompactionRequest { revision: revision(KEYS - 1, VERSIONS - 1), physical: true }).await?;
        for at in 0..KEYS {
            let found = kv.range(RangeRequest { key: key(at).into(), ..Default::default() }).await?.into_inner().kvs;
            assert!(found[0].value == value(at, VERSIONS - 1), "{} after a compaction", key(at));
        }
        Ok(())
    })
    .await
}

/// Starts a member and connects to it.
async fn member(args: &[&str]) -> anyhow::Result<(Target, KvClient<Channel>)> {
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, args).await?;
    let kv = KvClient::new(session::connect(&target).await?);
    Ok((target, kv))
}

/// Puts a value of this length to each key. Returns the last revision.
async fn put_all(kv: &KvClient<Channel>, keys: impl Iterator<Item = String>, bytes: usize) -> Result<i64, Status> {
    let put = async |key: String| {
        let put = PutRequest { key: key.into(), value: vec![7; bytes].into(), ..Default::default() };
        Ok(kv.clone().put(put).await?.into_inner().header.unwrap_or_default().revision)
    };
    stream::iter(keys).map(put).buffer_unordered(16).try_fold(0, async |last, revision| Ok(revision.max(last))).await
}

/// Writes `versions` times as much as the live data, and compacts. The member's memory must then fall to 1.3 times the
/// live data.
async fn check_compaction(live_keys: usize, bytes: usize, versions: usize) -> anyhow::Result<()> {
    let (target, mut kv) = member(&[]).await?;
    let idle = target.anonymous_memory()?;
    // The versions that stay are spread evenly, so that no page of memory becomes free by itself.
    let keys = (0..versions * live_keys).map(|n| key(if n % versions == 0 { n } else { 0 }));
    let revision = put_all(&kv, keys, bytes).await?;
    let live = (live_keys * bytes) as u64;
    assert!(target.anonymous_memory()? > versions as u64 * live);
    kv.compact(CompactionRequest { revision, physical: true }).await?;
    let began = Instant::now();
    while let used = target.anonymous_memory()?
        && used > idle + live * 13 / 10
    {
        assert!(began.elapsed() < Duration::from_secs(10), "{used} bytes for {live}; {idle} without data");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for at in (0..versions * live_keys).step_by(7 * versions) {
        let found = kv.range(RangeRequest { key: key(at).into(), ..Default::default() }).await?.into_inner().kvs;
        assert!(found[0].value == vec![7; bytes], "{} after a compaction", key(at));
    }
    Ok(())
}

async fn a_member_that_is_full_of_leased_keys_serves_and_restarts_after_their_end() -> anyhow::Result<()> {
    within(async {
        let args = ["--memory-limit=128MiB"];
        let (mut target, mut kv) = member(&args).await?;
        let mut leases = LeaseClient::new(session::connect(&target).await?);
        leases.lease_grant(LeaseGrantRequest { id: 1, ttl: 600 }).await?;
        let mut puts = (0..2_000_000).map(|n| {
            let put = PutRequest { key: format!("/k/{n:07}").into(), lease: 1, ..Default::default() };
            RequestOp { request: Some(request_op::Request::RequestPut(put)) }
        });
        loop {
            let success: Vec<_> = puts.by_ref().take(128).collect();
            assert!(!success.is_empty(), "the member has never become full");
            match kv.txn(TxnRequest { success, ..Default::default() }).await {
                Err(status) if status.message() == Error::NoSpace.message() => break,
                Err(status) if status.message() != Error::TooManyRequests.message() => return Err(status.into()),
                _ => {}
            }
        }
        leases.lease_revoke(LeaseRevokeRequest { id: 1 }).await?;
        target.stop().await?;
        target.restart_as(TargetKind::Server, &args).await?;
        let mut kv = KvClient::new(session::connect(&target).await?);
        let began = Instant::now();
        // Just after its start, the process may be at its limit for a moment.
        while let Err(status) = kv.range(RangeRequest { key: "/k/0000000".into(), ..Default::default() }).await {
            assert!(began.elapsed() < Duration::from_secs(10), "{status}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    })
    .await
}

/// With this pace, the compactions of a few long keys take as long as those of millions of short ones.
const SLOW_COMPACTIONS: [&str; 3] =
    ["--memory-limit=200MiB", "--compaction-batch-limit=100", "--compaction-sleep-interval=200ms"];
/// The number of long keys that nearly fill that limit.
const LONG_KEYS: usize = 14_000;

fn long_key(number: usize) -> String {
    format!("{number:08000}")
}

/// Deletes one tenth of the long keys, and starts a compaction.
async fn delete_and_compact(kv: &mut KvClient<Channel>, tenth: usize) -> Result<(), Status> {
    let [key, range_end] = [tenth, tenth + 1].map(|tenths| long_key(tenths * LONG_KEYS / 10).into());
    let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
    let deleted = loop {
        match kv.delete_range(delete.clone()).await {
            Err(status) if status.message().contains("a running compaction") => {}
            result => break result?.into_inner(),
        }
    };
    let revision = deleted.header.unwrap_or_default().revision;
    kv.compact(CompactionRequest { revision, physical: false }).await.map(drop)
}

async fn a_full_member_is_freed_by_deletes_and_compactions_in_quick_turns() -> anyhow::Result<()> {
    within(async {
        let (mut target, mut kv) = member(&SLOW_COMPACTIONS).await?;
        put_all(&kv, (0..LONG_KEYS).map(long_key), 1).await?;
        for tenth in 0..9 {
            delete_and_compact(&mut kv, tenth).await?;
            let used = target.anonymous_memory()?;
            assert!(used <= 200 << 20, "{used} bytes after tenth {tenth}");
        }
        target.restart_as(TargetKind::Server, &SLOW_COMPACTIONS).await
    })
    .await
}

/// Keys of ten prefixes are written in turns, so that deleting some prefixes empties no page of memory.
async fn a_full_member_returns_the_memory_of_keys_that_were_written_between_others() -> anyhow::Result<()> {
    within(async {
        let (target, mut kv) = member(&["--memory-limit=128MiB"]).await?;
        // The keys differ only at their ends, so the separators and prefixes in the tree are as long as they are.
        let mut puts = (0..200_000).map(|n| put(format!("{}/{n:0900}", n % 10), "").op());
        loop {
            let puts: Vec<_> = puts.by_ref().take(128).collect();
            assert!(!puts.is_empty(), "the member has never become full");
            match kv.txn(always(puts)).await {
                Err(status) if status.code() == Code::ResourceExhausted => break,
                result => drop(result?),
            }
        }
        let (full, began) = (target.anonymous_memory()?, Instant::now());
        for prefix in 0..3 {
            let [key, range_end] = [prefix, prefix + 1].map(|prefix| prefix.to_string().into());
            let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
            // A full process refuses calls for a moment.
            while let Err(status) = delete_and_wait_for_compaction(&mut kv, &delete).await {
                assert!(began.elapsed() < Duration::from_secs(40), "{status}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        // The last compaction keeps the tombstones of its own revision, so a fifth of the keys is gone.
        while let used = target.anonymous_memory()?
            && used > full / 100 * 88
        {
            assert!(began.elapsed() < Duration::from_secs(50), "{used} of {full} bytes are still in use");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    })
    .await
}

async fn delete_and_wait_for_compaction(kv: &mut KvClient<Channel>, delete: &DeleteRangeRequest) -> Result<(), Status> {
    let revision = kv.delete_range(delete.clone()).await?.into_inner().header.unwrap_or_default().revision;
    match kv.compact(CompactionRequest { revision, physical: true }).await {
        // An earlier attempt has timed out, but was applied.
        Err(status) if Error::Compacted.matches(&status) => Ok(()),
        result => result.map(drop),
    }
}

async fn a_full_follower_that_catches_up_waits_for_its_compactions() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    within(async {
        let args = ["--memory-limit=128MiB", "--log-level=info"];
        let mut cluster = Cluster::start(&[TargetKind::Server; 3], &args).await?;
        let leader = cluster.leader().await?;
        let (mut kv, follower) = (cluster.members[leader].kv(), (leader + 1) % 3);
        put_all(&kv, (0..LONG_KEYS / 2).map(long_key), 1).await?;
        cluster.agree().await?;
        cluster.stop(follower).await?;
        for tenth in 0..4 {
            delete_and_compact(&mut kv, tenth).await?;
        }
        // At the revision of a compaction, only some members may have kept the hash from before it. So the hashes are
        // compared at a later revision.
        kv.delete_range(DeleteRangeRequest { key: long_key(LONG_KEYS / 2 - 1).into(), ..Default::default() }).await?;
        cluster.restart_as(follower, TargetKind::Server).await?;
        cluster.agree().await?;
        let log = cluster.members[follower].log();
        assert!(log.contains("catching up pauses until a compaction has freed memory"), "{log}");
        Ok(())
    })
    .await
}

async fn deletes_without_a_compaction_are_refused_while_the_member_can_still_start() -> anyhow::Result<()> {
    within(async {
        let args = ["--memory-limit=200MiB"];
        let (mut target, mut kv) = member(&args).await?;
        let mut keys = (0..LONG_KEYS).map(long_key);
        put_all(&kv, keys.clone(), 1).await?;
        let refusal = loop {
            let key = keys.next().expect("not all tombstones fit").into();
            if let Err(status) = kv.delete_range(DeleteRangeRequest { key, ..Default::default() }).await {
                break status;
            }
        };
        assert!(refusal.message().contains("compact before you delete more keys"), "{refusal}");
        target.restart_as(TargetKind::Server, &args).await
    })
    .await
}

async fn keys_beyond_the_memory_limit_and_a_limit_below_the_keys_are_refused() -> anyhow::Result<()> {
    within(async {
        // With less, the code of a debug build takes the process to 96 % before keys take their part.
        let args = ["--memory-limit=256MiB", "--log-level=warn"];
        let (mut target, kv) = member(&args).await?;
        let mut keys = (0..67_000).map(|n| format!("{n:08000}"));
        let refusal = loop {
            match put_all(&kv, &mut keys, 1).await.expect_err("twice the limit does not fit") {
                status if status.message() == Error::TooManyRequests.message() => {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                status => break status,
            }
        };
        assert_eq!(refusal.message(), Error::NoSpace.message());
        assert!(target.anonymous_memory()? <= 256 << 20);
        let warning = "keys, leases and watchers use most of the memory";
        assert!(target.logs().contains(warning), "a warning comes first: {}", target.logs());
        examine(&[&format!("--endpoints={}", target.url())])?.expect("memory", "FAIL", "new data is refused")?;
        // Kubernetes must write this key before it compacts.
        let write = async |key: &'static str| {
            let put = PutRequest { key: key.into(), value: "12".into(), ..Default::default() };
            let success = vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }];
            loop {
                match kv.clone().txn(TxnRequest { success: success.clone(), ..Default::default() }).await {
                    Err(status) if Error::TooManyRequests.matches(&status) => {
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                    result => break result.map(drop),
                }
            }
        };
        write("compact_rev_key").await?;
        assert!(write("another").await.is_err_and(|status| Error::NoSpace.matches(&status)));

        let refused =
            target.restart_as(TargetKind::Server, &["--memory-limit=128MiB"]).await.expect_err("the keys need more");
        assert!(format!("{refused:#}").contains("MiB of memory, but the limit is 128 MiB"), "{refused:#}");
        target.restart_as(TargetKind::Server, &args).await?;
        let mut kv = KvClient::new(session::connect(&target).await?);
        let all = DeleteRangeRequest { key: "0".into(), range_end: "1".into(), prev_kv: false };
        let part = |from: usize| {
            let [key, range_end] = [from, from + 2000].map(|number| format!("{number:08000}").into());
            let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
            RequestOp { request: Some(request_op::Request::RequestDeleteRange(delete)) }
        };
        let in_parts = TxnRequest { success: (0..20_000).step_by(2000).map(part).collect(), ..Default::default() };
        let inner = RequestOp { request: Some(request_op::Request::RequestTxn(in_parts.clone())) };
        let nested = TxnRequest { success: vec![inner], ..Default::default() };
        for txn in [None, Some(in_parts), Some(nested)] {
            let began = Instant::now();
            let result = loop {
                let result = match txn.clone() {
                    None => kv.delete_range(all.clone()).await.map(drop),
                    Some(txn) => kv.txn(txn).await.map(drop),
                };
                // Just after its start, the process may be at its limit for a moment.
                let is_busy = result.as_ref().is_err_and(|status| status.message() == Error::TooManyRequests.message());
                if !is_busy || began.elapsed() > Duration::from_secs(5) {
                    break result;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            };
            let refusal = result.expect_err("the tombstones would double the keys");
            assert!(refusal.message().contains("delete a tenth of the keys at a time"), "{refusal}");
        }
        let some = DeleteRangeRequest { key: "0".into(), range_end: format!("{:08000}", 4000).into(), prev_kv: false };
        let revision = kv.delete_range(some).await?.into_inner().header.unwrap_or_default().revision;
        kv.compact(CompactionRequest { revision, physical: true }).await?;
        // A compaction keeps the tombstones of its own revision, so one more deletion is needed.
        let one = DeleteRangeRequest { key: format!("{:08000}", 4000).into(), ..Default::default() };
        kv.delete_range(one).await?;
        kv.compact(CompactionRequest { revision: revision + 1, physical: true }).await?;
        while put_all(&kv, [key(0)].into_iter(), 1).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    })
    .await
}
