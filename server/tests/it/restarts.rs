//! Acknowledged writes survive a stop, and a crash at any moment.
//!
//! To simulate a crash, a test copies the directory of a running member and starts another member on the copy.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use forebay_proto::{
    Error,
    etcdserverpb::{alarm_request::AlarmAction, request_op::Request as Op, *},
    mvccpb::{Event, KeyValue},
};
use forebay_server::Config;
use forebay_storage::{
    db::{self, Db},
    disk::OsDisk,
    schema,
};

use crate::support::{
    Node, alarm, all, bytes, compaction, copy_dir, delete, error, eventually, get, grant, leased, new_dir, op, put,
    refusal, watching_all, zero,
};

/// The state that clients can see, and that a restart must not change.
#[derive(Debug, PartialEq)]
struct VisibleState {
    revision: i64,
    /// The lowest revision that can be read.
    compacted: i64,
    /// Every key at every revision that can be read.
    keys: BTreeMap<i64, Vec<KeyValue>>,
    /// The events since the compacted revision.
    history: Vec<Event>,
    hash: (u32, i64),
    /// Leases with their TTL and keys.
    leases: BTreeMap<i64, (i64, Vec<Bytes>)>,
    alarms: Vec<AlarmMember>,
    members: Vec<Member>,
    cluster_id: u64,
}

async fn state(node: &Node) -> VisibleState {
    let revision = node.revision().await;
    let mut keys = BTreeMap::new();
    for at in 1..=revision {
        let then = RangeRequest { key: zero(), range_end: zero(), revision: at, ..Default::default() };
        match node.range(then).await {
            Ok(answer) => drop(keys.insert(at, answer.kvs)),
            Err(status) => assert_eq!(refusal::<()>(Err(status)), error(Error::Compacted)),
        }
    }
    let compacted = *keys.keys().next().expect("the present can be read");
    let mut history = Vec::new();
    if revision > 1 {
        let mut watch = node.watcher(WatchCreateRequest { prev_kv: true, ..watching_all(compacted) }).await;
        while history.last().is_none_or(|event: &Event| event.kv.as_ref().unwrap().mod_revision < revision) {
            history.extend(watch.events().await.events);
        }
    }
    let hashed = node.hash_kv(HashKvRequest { revision: 0 }).await.unwrap();
    let mut leases = BTreeMap::new();
    for lease in node.leases(LeaseLeasesRequest {}).await.unwrap().leases {
        let mut left = node.time_to_live(LeaseTimeToLiveRequest { id: lease.id, keys: true }).await.unwrap();
        left.keys.sort();
        leases.insert(lease.id, (left.granted_ttl, left.keys));
    }
    let members = node.member_list(MemberListRequest { linearizable: true }).await.unwrap();
    VisibleState {
        revision,
        compacted,
        keys,
        history,
        hash: (hashed.hash, hashed.compact_revision),
        leases,
        alarms: node.alarm(alarm(AlarmAction::Get, 0, AlarmType::None)).await.unwrap().alarms,
        members: members.members,
        cluster_id: members.header.unwrap().cluster_id,
    }
}

/// Makes every kind of change that is stored.
async fn make_all_changes(node: &Node) {
    for id in [7, -8, 9] {
        node.grant(grant(id, 1000 + id)).await.unwrap();
    }
    for value in ["1", "2", "3"] {
        node.put(put("often", value)).await.unwrap();
        node.put(put("deleted", value)).await.unwrap();
    }
    node.delete(delete("deleted")).await.unwrap();
    for key in ["leased/1", "leased/2", "moved"] {
        node.put(leased(key, 7)).await.unwrap();
    }
    node.put(leased("moved", -8)).await.unwrap();
    node.compact(compaction(6)).await.unwrap();
    let ops = ["txn/1", "txn/2", "txn/3"].map(|key| op(Op::RequestPut(put(key, "in one revision"))));
    node.txn(all(ops.into())).await.unwrap();
    node.put(leased("revoked", 9)).await.unwrap();
    node.revoke(LeaseRevokeRequest { id: 9 }).await.unwrap();
    node.put(put("deleted", "and back")).await.unwrap();
    node.put(PutRequest { key: Bytes::from_static(b"\xff\0\xfe"), value: vec![0xaa; 70_000].into(), ..put("", "") })
        .await
        .unwrap();
    node.delete(DeleteRangeRequest { range_end: bytes("txn/3"), ..delete("txn/") }).await.unwrap();
    // Alarms come last, because they block writes.
    node.alarm(alarm(AlarmAction::Activate, 1, AlarmType::Corrupt)).await.unwrap();
    node.alarm(alarm(AlarmAction::Activate, 2, AlarmType::Nospace)).await.unwrap();
    node.alarm(alarm(AlarmAction::Activate, 3, AlarmType::Nospace)).await.unwrap();
    node.alarm(alarm(AlarmAction::Deactivate, 3, AlarmType::Nospace)).await.unwrap();
}

async fn disarm(node: &Node) {
    for AlarmMember { member_id, alarm: kind } in node.member.alarms() {
        let off = AlarmRequest { action: AlarmAction::Deactivate as i32, member_id, alarm: kind };
        assert_eq!(node.alarm(off).await.unwrap().alarms.len(), 1);
    }
}

/// Delays commits of the db file until the member stops. After a crash, everything must be recovered from the log.
fn lazy_backend(config: &mut Config) {
    config.backend_batch_interval = Duration::from_secs(3600);
}

#[tokio::test]
async fn the_state_survives_a_stop() {
    let node = Node::start().await;
    make_all_changes(&node).await;
    let before = state(&node).await;
    assert_eq!((before.leases.len(), before.alarms.len(), before.compacted), (2, 2, 6));
    let node = node.restart().await;
    assert_eq!(state(&node).await, before);
    let node = node.restart().await;
    assert_eq!(state(&node).await, before, "after a second one");
    disarm(&node).await;
    assert_eq!(node.put(put("often", "4")).await.unwrap().header.unwrap().revision, before.revision + 1);
}

#[tokio::test]
async fn the_state_survives_a_crash_with_none_of_it_in_the_db_file() {
    let node = Node::with(lazy_backend).await;
    make_all_changes(&node).await;
    let crashed = node.crashed().await;
    let before = state(&node).await;
    assert_eq!(state(&crashed).await, before);
    // The recovered member accepts writes, and survives a second crash.
    disarm(&crashed).await;
    crashed.put(put("more", "1")).await.unwrap();
    let before = state(&crashed).await;
    let again = crashed.crashed_with(lazy_backend).await;
    assert_eq!(state(&again).await, before);
    let again = again.restart().await;
    assert_eq!(state(&again).await, before);
}

#[tokio::test]
async fn the_state_survives_a_crash_with_half_of_it_in_the_db_file() {
    let node = Node::start().await;
    node.put(put("often", "before")).await.unwrap();
    node.grant(grant(100, 1000)).await.unwrap();
    node.put(leased("before", 100)).await.unwrap();
    let node = node.restart_with(lazy_backend).await;
    node.revoke(LeaseRevokeRequest { id: 100 }).await.unwrap();
    make_all_changes(&node).await;
    let crashed = node.crashed().await;
    assert_eq!(state(&crashed).await, state(&node).await);
}

#[tokio::test]
async fn the_state_survives_a_crash_with_all_of_it_in_the_db_file() {
    let node = Node::start().await;
    make_all_changes(&node).await;
    // Hashing flushes the backend.
    node.hash(HashRequest {}).await.unwrap();
    let crashed = node.crashed().await;
    assert_eq!(state(&crashed).await, state(&node).await);
}

#[tokio::test]
async fn a_revision_bump_keeps_the_outcome_of_txns_that_are_only_in_the_log() {
    let node = Node::with(|config| config.backend_batch_interval = Duration::from_secs(3600)).await;
    let revision = node.put(put("k", "1")).await.unwrap().header.unwrap().revision;
    let (target, target_union) = (compare::CompareTarget::Mod as i32, compare::TargetUnion::ModRevision(revision));
    let compare = vec![Compare { key: bytes("k"), target, target_union: Some(target_union), ..Compare::default() }];
    assert!(node.txn(TxnRequest { compare, ..all(vec![op(Op::RequestPut(put("k", "2")))]) }).await.unwrap().succeeded);
    let before = node.everything().await;

    let bump = |is_forced: bool| {
        move |config: &mut Config| (config.force_new_cluster, config.force_new_cluster_bump_amount) = (is_forced, 1000)
    };
    let node = node.crashed_with(bump(true)).await;
    assert_eq!((node.revision().await, node.everything().await), (revision + 1001, before.clone()));
    let past = RangeRequest { revision: revision + 1000, ..get("k") };
    assert_eq!(refusal(node.range(past).await), error(Error::Compacted));

    let node = node.restart_with(bump(false)).await;
    assert_eq!((node.revision().await, node.everything().await), (revision + 1001, before));
}

#[tokio::test]
async fn the_log_records_a_snapshot_without_waiting_for_the_next_tick() {
    let hour = Duration::from_secs(3600);
    let node = Node::with(|config| {
        (config.snapshot_count, config.heartbeat_interval, config.election_timeout) = (10, hour, 10 * hour);
    })
    .await;
    let is_snapshot = |file: std::fs::DirEntry| file.path().extension().is_some_and(|end| end == "snap");
    while !std::fs::read_dir(node.path().join("member/snap")).unwrap().flatten().any(is_snapshot) {
        node.put(put("k", "1")).await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    eventually("the record", || async { node.metric("etcd_debugging_snap_save_total_duration_seconds") > 0.0 }).await;
}

#[tokio::test]
async fn frequent_snapshots_lose_nothing() {
    let often = |config: &mut Config| {
        config.snapshot_count = 50;
        config.snapshot_catchup_entries = 5;
        config.max_snapshots = 2;
    };
    let mut node = Node::with(often).await;
    let mut revision = 1;
    for round in 0..4 {
        for n in 0..130 {
            node.put(put(&format!("k{}", n % 17), &format!("{round}/{n}"))).await.unwrap();
        }
        revision += 130;
        node.compact(compaction(revision - 20)).await.unwrap();
        node.hash(HashRequest {}).await.unwrap();
        let before = state(&node).await;
        assert_eq!((before.revision, before.compacted), (revision, revision - 20));
        assert_eq!(state(&node.crashed_with(often).await).await, before, "after crash {round}");
        node = node.restart_with(often).await;
        assert_eq!(state(&node).await, before, "after stop {round}");
    }
    let files = std::fs::read_dir(node.path().join("member/snap")).unwrap();
    let snapshots = files.filter(|file| file.as_ref().unwrap().path().extension().is_some_and(|end| end == "snap"));
    let snapshots = snapshots.count();
    assert!((1..=3).contains(&snapshots), "{snapshots} snapshot files are kept");
}

#[tokio::test]
async fn a_log_of_many_segments_is_read_from_where_it_is_needed() {
    let config = |config: &mut Config| {
        config.snapshot_count = 20;
        config.max_wals = 2;
        config.backend_batch_interval = Duration::from_millis(20);
    };
    let node = Node::with(config).await;
    // A segment is 64 MB, so this takes three.
    for n in 0..140 {
        let value = Bytes::from(vec![n as u8; 1 << 20]);
        node.put(PutRequest { value, ..put(&format!("k{}", n % 3), "") }).await.unwrap();
        if n % 20 == 19 {
            node.compact(compaction(n + 2)).await.unwrap();
        }
    }
    let segments = |node: &Node| {
        let files = std::fs::read_dir(node.path().join("member/wal")).unwrap();
        let mut names: Vec<_> = files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
        names.retain(|name| name.ends_with(".wal"));
        names.sort();
        names
    };
    let last = segments(&node).pop().expect("a segment");
    assert!(last.starts_with("0000000000000002-"), "{last} is the third segment");
    let before = node.everything().await;
    assert_eq!(before.iter().map(|kv| kv.value[0]).collect::<Vec<_>>(), [138, 139, 137]);
    let crashed = node.crashed_with(config).await;
    assert_eq!(crashed.everything().await, before);
    drop(crashed);
    let node = node.restart_with(config).await;
    assert_eq!(node.everything().await, before);
    assert_eq!(node.revision().await, 141);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_under_load_keeps_acknowledged_writes_and_txns_stay_atomic() {
    const WRITERS: usize = 4;
    let config = |config: &mut Config| {
        lazy_backend(config);
        config.unsafe_no_fsync = false;
    };
    let node = Arc::new(Node::with(config).await);
    let acknowledged: Arc<[AtomicU64; WRITERS]> = Arc::default();
    let stopping = Arc::new(AtomicU64::new(0));
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let (node, acknowledged, stopping) = (node.clone(), acknowledged.clone(), stopping.clone());
            tokio::spawn(async move {
                let mut n = 0;
                while stopping.load(Ordering::Relaxed) == 0 {
                    n += 1;
                    // After the crash, either both keys must have this value or neither.
                    let number = n.to_string();
                    let [one, two] =
                        ["one", "two"].map(|side| op(Op::RequestPut(put(&format!("{writer}/{side}"), &number))));
                    node.txn(all(vec![one, two])).await.unwrap();
                    acknowledged[writer].store(n, Ordering::Release);
                }
            })
        })
        .collect();
    for _ in 0..4 {
        let target = acknowledged[0].load(Ordering::Acquire) + 20;
        eventually("20 more writes", async || acknowledged[0].load(Ordering::Acquire) >= target).await;
        let promised = acknowledged.each_ref().map(|number| number.load(Ordering::Acquire));
        let crashed = node.crashed().await;
        let mut total = 0;
        for (writer, promised) in promised.into_iter().enumerate() {
            let kvs = [
                crashed.range(get(&format!("{writer}/one"))).await.unwrap().kvs,
                crashed.range(get(&format!("{writer}/two"))).await.unwrap().kvs,
            ]
            .concat();
            let found = |kv: &KeyValue| std::str::from_utf8(&kv.value).unwrap().parse::<u64>().unwrap();
            if promised == 0 && kvs.is_empty() {
                continue;
            }
            let [one, two] = &kvs[..] else { panic!("writer {writer} has written both: {kvs:?}") };
            assert!(found(one) >= promised, "writer {writer}: {} was acknowledged, {} is there", promised, found(one));
            assert_eq!((found(one), one.mod_revision, one.version), (found(two), two.mod_revision, two.version));
            assert_eq!(one.version as u64, found(one), "each write is there once");
            total += found(one);
        }
        assert_eq!(crashed.revision().await as u64, total + 1, "each txn made one revision");
    }
    stopping.store(1, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_under_load_answers_everybody_and_loses_nothing() {
    const WRITERS: usize = 16;
    let node = Arc::new(Node::start().await);
    let written = Arc::new(AtomicU64::new(0));
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let (node, written) = (node.clone(), written.clone());
            tokio::spawn(async move {
                for n in 1.. {
                    match node.put(put(&format!("k{writer}"), &n.to_string())).await {
                        Ok(_) => drop(written.fetch_add(1, Ordering::Relaxed)),
                        Err(status) => return (n - 1, refusal::<()>(Err(status))),
                    }
                }
                unreachable!("it writes until it is refused")
            })
        })
        .collect();
    eventually("500 writes", async || written.load(Ordering::Relaxed) >= 500).await;
    node.member.stop().await;
    let mut promised = Vec::new();
    for writer in writers {
        let (acknowledged, refused) = writer.await.unwrap();
        assert_eq!(refused, error(Error::Stopped));
        promised.push(acknowledged);
    }
    let node = Arc::into_inner(node).expect("the writers are done").restart().await;
    for (writer, promised) in promised.into_iter().enumerate() {
        let kv = node.range(get(&format!("k{writer}"))).await.unwrap().kvs.pop().expect("it has written");
        // The write in progress may have been applied or not.
        assert!((promised..=promised + 1).contains(&(kv.version as u64)), "{} of {promised} writes", kv.version);
        assert_eq!(kv.value, bytes(&kv.version.to_string()));
    }
}

#[tokio::test]
async fn a_compaction_that_a_crash_interrupts_is_in_force_and_finished_later() {
    let node = Node::with(|config| {
        lazy_backend(config);
        config.compaction_batch_limit = 1;
        config.compaction_sleep_interval = Duration::from_millis(20);
    })
    .await;
    for n in 0..60 {
        node.put(put(&format!("k{}", n % 5), &n.to_string())).await.unwrap();
    }
    node.compact(CompactionRequest { revision: 50, physical: false }).await.unwrap();
    let crashed = node.crashed().await;
    assert_eq!(refusal(crashed.range(RangeRequest { revision: 49, ..get("k0") }).await), error(Error::Compacted));
    assert_eq!(refusal(crashed.compact(compaction(50)).await), error(Error::Compacted));
    assert_eq!(crashed.range(RangeRequest { revision: 50, ..get("k0") }).await.unwrap().count, 1);
    // Compactions finish in order, so this also waits for the interrupted one.
    crashed.compact(compaction(55)).await.unwrap();
    node.compact(compaction(55)).await.unwrap();
    let finished = state(&crashed).await;
    assert_eq!(finished.compacted, 55);
    assert_eq!(state(&node).await, finished);
    assert_eq!(state(&crashed.restart().await).await, finished);
}

#[tokio::test]
async fn a_watch_goes_on_over_a_restart_without_a_gap() {
    let mut node = Node::start().await;
    let mut seen = Vec::new();
    for round in 0..3 {
        let from = seen.len() as i64 + 2;
        let mut watch = node.watcher(watching_all(from)).await;
        for n in 0..10 {
            node.put(put("k", &format!("{round}/{n}"))).await.unwrap();
        }
        // The watcher reads half of the events before the member stops.
        while seen.len() < round * 10 + 5 {
            seen.extend(watch.events().await.events.into_iter().map(|event| event.kv.unwrap().mod_revision));
        }
        drop(watch);
        node = node.restart().await;
    }
    let mut watch = node.watcher(watching_all(seen.len() as i64 + 2)).await;
    while seen.len() < 30 {
        seen.extend(watch.events().await.events.into_iter().map(|event| event.kv.unwrap().mod_revision));
    }
    assert_eq!(seen, (2..32).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_defragmented_file_is_as_good_as_before() {
    let node = Node::start().await;
    make_all_changes(&node).await;
    let before = state(&node).await;
    node.defragment(DefragmentRequest {}).await.unwrap();
    assert_eq!(state(&node).await, before);
    assert_eq!(state(&node.crashed().await).await, before);
    disarm(&node).await;
    node.put(put("more", "1")).await.unwrap();
    let before = state(&node).await;
    assert_eq!(state(&node.restart().await).await, before);
}

#[tokio::test]
async fn a_directory_is_used_by_one_member_at_a_time() {
    let node = Node::start().await;
    let config = Config { data_dir: node.path().to_owned(), ..Config::default() };
    let second =
        forebay_server::start(config, forebay_server::PeerPorts::default(), &prometheus::Registry::new()).await;
    let error = second.err().expect("the directory is in use").to_string();
    assert!(error.contains("locked"), "{error}");
    node.put(put("a", "1")).await.unwrap();
}

#[tokio::test]
async fn the_log_of_another_cluster_is_refused_and_neither_is_changed() {
    let members = [("short", 3), ("long", 10)].map(|(token, keys)| (Arc::new(new_dir()), token, keys));
    let start = async |data: usize, log: usize, force_new_cluster: bool| {
        let change = |config: &mut Config| {
            config.force_new_cluster = force_new_cluster;
            config.initial_cluster_token = members[data].1.into();
            config.wal_dir = Some(members[log].0.path().join("log"));
        };
        Node::try_on_disk(members[data].0.clone(), Arc::new(OsDisk), change).await
    };
    for (n, (_, token, keys)) in members.iter().enumerate() {
        let node = start(n, n, false).await.unwrap();
        for key in 0..*keys {
            node.put(put(&format!("{token}{key}"), "")).await.unwrap();
        }
        node.member.stop().await;
    }
    for version in ["3.7.0", "3.5.0"] {
        members.iter().for_each(|(dir, ..)| set_cluster_version(dir.path(), version));
        for (data, log, force_new_cluster) in [(0, 1, false), (1, 0, false), (0, 1, true)] {
            let started = tokio::time::timeout(Duration::from_secs(60), start(data, log, force_new_cluster)).await;
            let error = started.expect("it ends").err().expect("the log is foreign").to_string();
            assert!(error.contains("belong to different clusters"), "{error}");
        }
    }
    for (n, (_, _, keys)) in members.iter().enumerate() {
        assert_eq!(start(n, n, false).await.unwrap().everything().await.len(), *keys);
    }
}

#[tokio::test]
async fn a_member_does_not_use_an_old_log_if_its_data_directory_has_a_newer_one() {
    let dir = Arc::new(new_dir());
    let start = async |wal_dir: Option<&str>| {
        let change = |config: &mut Config| config.wal_dir = wal_dir.map(|name| dir.path().join(name));
        Node::try_on_disk(dir.clone(), Arc::new(OsDisk), change).await
    };
    let old = start(Some("log")).await.unwrap();
    old.put(put("old", "")).await.unwrap();
    old.member.stop().await;
    // This leaves the same kind of files as a restore without --wal-dir.
    std::fs::remove_dir_all(old.member.config().data_dir.join("member")).unwrap();
    start(None).await.unwrap().member.stop().await;
    let error = start(Some("log")).await.err().expect("the old log is refused").to_string();
    assert!(error.contains("has a newer log than --wal-dir"), "{error}");
}

#[tokio::test]
async fn a_member_with_an_empty_wal_dir_names_the_log_in_its_data_directory() {
    let dir = Arc::new(new_dir());
    Node::try_on_disk(dir.clone(), Arc::new(OsDisk), |_| {}).await.unwrap().member.stop().await;
    for is_forced in [false, true] {
        let change = |config: &mut Config| {
            (config.wal_dir, config.force_new_cluster) = (Some(dir.path().join("log")), is_forced);
        };
        let error =
            Node::try_on_disk(dir.clone(), Arc::new(OsDisk), change).await.err().expect("it is refused").to_string();
        assert!(error.contains("member/wal has one"), "{error}");
    }
}

#[tokio::test]
async fn a_missing_db_file_is_reported_and_not_replaced_by_an_empty_one() {
    let dir = Arc::new(new_dir());
    let start = async || Node::try_on_disk(dir.clone(), Arc::new(OsDisk), |config| config.snapshot_count = 1).await;
    let node = start().await.unwrap();
    let saved = async || node.metric("etcd_debugging_snap_save_total_duration_seconds") > 0.0;
    eventually("a snapshot is saved", saved).await;
    node.member.stop().await;
    let db = dir.path().join("member/snap/db");
    std::fs::remove_file(&db).unwrap();
    let error = start().await.err().expect("the file is missing").to_string();
    assert!(error.contains("member/snap/db is missing") && !db.exists(), "{error}");
}

#[tokio::test]
async fn a_member_starts_without_a_defragmentation_that_does_not_fit() {
    let (disk, dir) = (Arc::new(crate::disk::TestDisk::default()), Arc::new(new_dir()));
    let start = async || {
        Node::try_on_disk(dir.clone(), disk.clone(), |config| config.bootstrap_defrag_threshold_bytes = Some(0)).await
    };
    let node = start().await.unwrap();
    for key in 0..20 {
        node.put(put(&key.to_string(), &"v".repeat(1 << 20))).await.unwrap();
    }
    node.member.stop().await;
    let inode = || std::os::unix::fs::MetadataExt::ino(&dir.path().join("member/snap/db").metadata().unwrap());
    let before = inode();
    disk.is_tight.store(true, std::sync::atomic::Ordering::Relaxed);
    start().await.unwrap().put(put("a", "1")).await.unwrap();
    assert_eq!(inode(), before);
}

#[tokio::test]
async fn a_member_does_not_start_on_the_directory_of_an_unfinished_restore() {
    let dir = Arc::new(new_dir());
    let start =
        async || Node::try_on_disk(dir.clone(), Arc::new(OsDisk), |config| config.data_dir = dir.path().into()).await;
    forebay_storage::data_dir::UnfinishedMarker(dir.path()).set().unwrap();
    let error = start().await.err().expect("the directory is refused").to_string();
    assert!(error.contains("did not finish"), "{error}");
    assert!(!dir.path().join("member").exists());
}

#[tokio::test]
async fn a_member_founds_no_empty_cluster_above_a_restore() {
    let dir = Arc::new(new_dir());
    let start =
        async || Node::try_on_disk(dir.clone(), Arc::new(OsDisk), |config| config.data_dir = dir.path().into()).await;
    // The second start finds the empty db file of the first.
    for (name, advice) in [("forebay-unfinished", "restore again"), ("member", "Give that as --data-dir")] {
        let left = dir.path().join("restored").join(name);
        std::fs::create_dir_all(&left).unwrap();
        let error = start().await.err().expect("the directory is refused").to_string();
        assert!(error.contains(advice), "{error}");
        std::fs::remove_dir(left).unwrap();
    }
    start().await.expect("an empty directory is no restore");
}

#[tokio::test]
async fn a_single_member_without_its_log_starts_only_by_force_and_then_with_any_id() {
    let dir = Arc::new(new_dir());
    let start = async |force_new_cluster: bool, token: &str| {
        let change = |config: &mut Config| {
            (config.force_new_cluster, config.initial_cluster_token) = (force_new_cluster, token.into());
        };
        Node::try_on_disk(dir.clone(), Arc::new(OsDisk), change).await
    };
    let old = start(false, "old").await.unwrap();
    old.put(put("a", "1")).await.unwrap();
    old.member.stop().await;
    std::fs::remove_dir_all(dir.path().join("member/wal")).unwrap();
    let error = start(false, "old").await.err().expect("the log is missing").to_string();
    assert!(error.contains("has no log"), "{error}");

    let new = start(true, "new").await.unwrap();
    let new = new.restart_with(|config| config.force_new_cluster = false).await;
    assert_eq!(new.everything().await.len(), 1);
    let members = new.member_list(Default::default()).await.unwrap().members;
    let members: Vec<_> = members.into_iter().map(|member| (member.id, member.peer_ur_ls)).collect();
    assert_eq!(members, [(new.member.id(), new.member.config().advertise_peer_urls.clone())]);

    // The first ID is now that of a removed member.
    new.member.stop().await;
    std::fs::remove_dir_all(dir.path().join("member/wal")).unwrap();
    assert_eq!(start(true, "old").await.unwrap().everything().await.len(), 1);
}

#[tokio::test]
async fn a_new_cluster_starts_from_a_copied_db_file_of_3_5() {
    let old = Node::start().await;
    old.put(put("a", "1")).await.unwrap();
    old.member.stop().await;
    std::fs::remove_dir_all(old.path().join("member/wal")).unwrap();
    set_cluster_version(old.path(), "3.5.0");
    let without_commits = |config: &mut Config| {
        (config.initial_cluster_token, config.backend_batch_interval) = ("new".into(), Duration::from_secs(3600));
    };
    let new = old.restart_with(without_commits).await;
    new.put(put("b", "1")).await.unwrap();
    assert_eq!(new.crashed().await.everything().await.len(), 2);
    assert_eq!(new.restart().await.everything().await.len(), 2);
}

fn set_cluster_version(data_dir: &Path, version: &str) {
    let db = Db::open(data_dir.join("member/snap/db"), db::Options::default()).unwrap();
    let mut txn = db.begin_write().unwrap();
    schema::cluster_version(version).put(&mut txn).unwrap();
    txn.commit().unwrap();
}

#[tokio::test]
async fn a_stopped_member_unlocks_its_files_even_if_handles_remain() {
    let node = Node::start().await;
    node.put(put("a", "1")).await.unwrap();
    let still_known = node.member.clone();
    let node = node.restart().await;
    node.put(put("a", "2")).await.unwrap();
    drop(still_known);
    assert_eq!(node.restart().await.everything().await[0].version, 2);
}

#[tokio::test]
async fn a_member_that_cannot_publish_itself_releases_its_files() {
    let node = Node::start().await;
    node.put(put("a", "1")).await.unwrap();
    let dir = node.path().to_owned();
    node.member.stop().await;
    let config = Config { data_dir: dir.clone(), max_request_bytes: 10, ..Config::default() };
    let start = async |config| {
        forebay_server::start(config, forebay_server::PeerPorts::default(), &prometheus::Registry::new()).await.unwrap()
    };
    let failed = start(config.clone()).await;
    let error = failed.join().await.expect_err("too small");
    failed.stop().await;
    assert!(error.to_string().contains("publish"), "{error}");
    // The failed start has ended its threads and released its file locks.
    let config = Config { max_request_bytes: 1 << 20, ..config };
    let member = start(config).await;
    member.join().await.unwrap();
    member.stop().await;
}

#[tokio::test]
async fn a_fragmented_file_is_defragmented_at_start_if_configured() {
    let node = Node::start().await;
    for n in 0..100 {
        node.put(put(&format!("k{n}"), &"v".repeat(10_000))).await.unwrap();
    }
    // Hashing flushes the backend.
    node.hash(HashRequest {}).await.unwrap();
    let everything = DeleteRangeRequest { key: zero(), range_end: zero(), prev_kv: false };
    node.call::<DeleteRangeResponse>("/etcdserverpb.KV/DeleteRange", &everything).await.unwrap();
    node.compact(compaction(102)).await.unwrap();
    let size = async |node: &Node| node.status(StatusRequest {}).await.unwrap().db_size;
    let hollow = size(&node).await;
    let node = node.restart_with(|config| config.bootstrap_defrag_threshold_bytes = Some(1 << 30)).await;
    assert!(size(&node).await >= hollow, "not worth it");
    let node = node.restart_with(|config| config.bootstrap_defrag_threshold_bytes = Some(1 << 19)).await;
    assert!(size(&node).await < hollow / 4, "{hollow}");
}

#[tokio::test]
async fn a_directory_that_others_may_enter_is_used_and_its_files_are_private() {
    use std::{fs, os::unix::fs::PermissionsExt as _};
    let dir = Arc::new(new_dir());
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let node = Node::try_on_disk(dir.clone(), Arc::new(OsDisk), |_| {}).await.unwrap();
    node.put(put("key", "value")).await.unwrap();
    let mode = |path: &str| fs::metadata(dir.path().join(path)).unwrap().permissions().mode() & 0o777;
    assert_eq!([mode(""), mode("member"), mode("member/snap/db")], [0o755, 0o700, 0o600]);
    node.member.stop().await;
}

#[tokio::test]
async fn a_member_continues_from_its_db_file_if_the_log_has_lost_its_end() {
    let node = Node::start().await;
    node.put(put("a", "1")).await.unwrap();
    let (log, older_log) = (node.path().join("member/wal"), new_dir());
    copy_dir(&log, older_log.path());
    for value in ["1", "2", "3"] {
        node.put(put("b", value)).await.unwrap();
    }
    let had = node.everything().await;
    let stopped = node.stopped().await;
    std::fs::remove_dir_all(&log).unwrap();
    std::fs::create_dir(&log).unwrap();
    copy_dir(older_log.path(), &log);

    let node = stopped.start().await;
    assert_eq!(node.everything().await, had);
    node.put(put("c", "1")).await.unwrap();
    let had = node.everything().await;
    let node = node.crashed().await;
    assert_eq!(node.everything().await, had, "what was written since is in the log");
}
