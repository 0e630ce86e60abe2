//! The data directories on which a member starts, and those that it refuses.

use std::{path::Path, sync::Arc, time::Duration};

use forebay_proto::etcdserverpb::*;
use forebay_server::Config;
use forebay_storage::{
    db::{self, Db},
    disk::OsDisk,
    schema,
};

use crate::support::{Node, compaction, copy_dir, eventually, new_dir, put, zero};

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
