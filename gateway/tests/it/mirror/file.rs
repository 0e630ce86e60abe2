//! A mirror with a file: more values than memory, and restarts without a list.

use std::{fs, os::unix::fs::FileExt as _, path::Path};

use forebay_edge::listener::RequestMemory;
use forebay_storage::db::{self, Db};

use super::*;

const MEMORY: u64 = 1 << 20;
/// Ten times as many bytes as there is memory.
const KEYS: usize = 1280;
const VALUE_BYTES: usize = 8 << 10;

fn key(number: usize) -> String {
    format!("k{number:04}")
}

fn large(number: usize, round: &str) -> String {
    format!("{:.<VALUE_BYTES$}", format!("{number} {round}"))
}

fn write_all(etcd: &FakeEtcd, round: &str) -> i64 {
    (0..KEYS).map(|number| etcd.put(&key(number), &large(number, round))).max().unwrap()
}

async fn start(etcd: &FakeEtcd, dir: &Path) -> Setup {
    let config = MirrorConfig { max_bytes: MEMORY, dir: Some(dir.into()), past_revisions: 0, ..Default::default() };
    Setup::over(etcd.clone(), config).await
}

/// Starts a gateway in front of a store with large values.
async fn filled() -> (Setup, tempfile::TempDir) {
    let (etcd, dir) = (FakeEtcd::new(), tempfile::tempdir().unwrap());
    // Keys of one revision must not replace each other in the file.
    etcd.put_all((0..100).map(|number| format!("shared{number}")), &large(0, "shared"));
    write_all(&etcd, "first");
    (start(&etcd, dir.path()).await, dir)
}

/// Stops the gateway, and waits until its file is closed.
pub(super) async fn stop(setup: Setup, dir: &Path) -> FakeEtcd {
    setup.until("the file has a checkpoint", || setup.metric("forebay_mirror_bytes", "") > 0.0).await;
    let etcd = setup.etcd.clone();
    drop(setup);
    let is_free = |path: &Path| fs::File::open(path).unwrap().try_lock().is_ok();
    let closed = async {
        while !is_free(dir) || !is_free(&dir.join("db")) {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(60), closed).await.expect("the file is closed");
    etcd
}

/// Lists all large values until the mirror answers, and compares them each time.
async fn check_list(setup: &Setup, round: &str) {
    let hits = setup.served("hit");
    for _ in 0..100 {
        let listed = setup.range(&pb::RangeRequest { range_end: "l".into(), ..get("k") }, None).await.unwrap();
        assert!(listed.kvs.iter().map(|kv| kv.value.clone()).eq((0..KEYS).map(|number| large(number, round))));
        if setup.served("hit") > hits {
            return;
        }
    }
    panic!("the mirror does not answer");
}

#[tokio::test]
async fn keys_that_came_and_went_while_the_gateway_was_stopped_do_not_keep_the_mirror_off() {
    let (etcd, dir) = (FakeEtcd::new(), tempfile::tempdir().unwrap());
    etcd.put("k", "v");
    let etcd = stop(start(&etcd, dir.path()).await, dir.path()).await;
    let leaked = || (0..300).map(|number| large(number, "leaked"));
    leaked().for_each(|key| _ = etcd.put(&key, "v"));
    leaked().for_each(|key| _ = etcd.delete(&key));
    let setup = start(&etcd, dir.path()).await;
    setup.get("k").await;
    assert_eq!((setup.served("hit"), setup.metric("forebay_mirror_rebuilds_total", "too_large")), (1.0, 0.0));
}

#[tokio::test]
async fn a_mirror_serves_ten_times_more_than_its_memory() {
    let (setup, _dir) = filled().await;
    check_list(&setup, "first").await;
    let shared = setup.range(&pb::RangeRequest { range_end: "t".into(), ..get("s") }, None).await.unwrap();
    assert!(shared.kvs.len() == 100 && shared.kvs.iter().all(|kv| kv.value == large(0, "shared")));
    assert!(setup.metric("forebay_mirror_cold_reads_total", "") > 1000.0);

    let mut stream = setup.watch(None).await;
    stream.create(pb::WatchCreateRequest { prev_kv: true, ..all_from(0) }).await;
    for number in (0..KEYS).rev() {
        setup.etcd.put(&key(number), &large(number, "second"));
        let event = stream.next().await.events.remove(0);
        assert!(event.prev_kv.unwrap().value == large(number, "first"), "the value before, of key {number}");
    }
    check_list(&setup, "second").await;
    let memory = setup.metric("forebay_mirror_bytes", "");
    assert!(0.0 < memory && memory <= MEMORY as f64, "{memory}");
    let file = setup.metric("forebay_mirror_file_bytes", "");
    assert!(file < (2 * KEYS * VALUE_BYTES) as f64, "replaced versions leave the file: {file}");
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), 0.0);
}

#[tokio::test]
async fn a_streamed_list_loads_few_cold_values_at_a_time() {
    let (setup, _dir) = filled().await;
    check_list(&setup, "first").await;
    // With this limit, etcd sends all keys in one message.
    let list = pb::RangeRequest { range_end: "l".into(), limit: -1, ..get("k") }.encode_to_vec();
    let answer = call(&setup.gateway.api(), request("/etcdserverpb.KV/RangeStream", list)).await;
    let lengths: Vec<usize> = answer.messages.iter().map(Bytes::len).collect();
    assert!(
        lengths.iter().sum::<usize>() > KEYS * VALUE_BYTES && lengths.iter().all(|len| *len < 3 << 20),
        "{lengths:?}"
    );
}

#[tokio::test]
async fn a_restarted_gateway_resumes_from_its_file_with_its_window() {
    let (setup, dir) = filled().await;
    let from = setup.put("a", "before").await;
    setup.etcd.delete("shared7");
    assert_eq!(setup.get("shared7").await.count, 0);
    let etcd = stop(setup, dir.path()).await;
    etcd.put("a", "meanwhile");

    let setup = start(&etcd, dir.path()).await;
    assert_eq!(setup.metric("forebay_mirror_resumes_total", ""), 1.0);
    check_list(&setup, "first").await;
    let mut stream = setup.watch(None).await;
    stream.create(all_from(from)).await;
    let expected = [format!("{from} a before"), format!("{} shared7", from + 1), format!("{} a meanwhile", from + 2)];
    assert_eq!(stream.events(3).await, expected);
    write_all(&etcd, "second");
    check_list(&setup, "second").await;
}

#[tokio::test]
async fn b40_a_restarted_gateway_ends_watchers_at_a_revision_that_only_its_file_has() {
    let (setup, dir) = filled().await;
    let header = setup.get("k").await.header.unwrap();
    let etcd = stop(setup, dir.path()).await;
    etcd.restore(header.cluster_id);
    let setup = start(&etcd, dir.path()).await;
    // The file may lack the last revisions that clients have seen.
    for later in [1, 10] {
        let mut stream = setup.watch(None).await;
        stream.create(all_from(header.revision + later)).await;
        assert_eq!(stream.next().await.compact_revision, 1);
    }
    let revision = etcd.put("k", "restored");
    assert!(!setup.watch(None).await.create(all_from(revision + 1)).await.canceled);
}

#[tokio::test]
async fn a_file_is_not_resumed_after_a_restore_a_compaction_or_damage() {
    for change in ["restore", "compaction", "damage"] {
        let (setup, dir) = filled().await;
        let cluster_id = setup.get("k").await.header.unwrap().cluster_id;
        let etcd = stop(setup, dir.path()).await;
        if change == "restore" {
            // The cluster ID, the keys and all revisions will be the same as in the file.
            etcd.restore(cluster_id);
            etcd.put_all((0..100).map(|number| format!("shared{number}")), &large(0, "shared"));
        }
        let revision = write_all(&etcd, "second");
        match change {
            "compaction" => etcd.compact(revision),
            "damage" => fs::write(dir.path().join("db"), vec![7; 1 << 16]).unwrap(),
            _ => {}
        }
        let setup = start(&etcd, dir.path()).await;
        assert_eq!(setup.metric("forebay_mirror_resumes_total", ""), 0.0, "{change}");
        check_list(&setup, "second").await;
    }
}

#[tokio::test]
async fn a_file_that_cannot_be_read_is_replaced_and_the_upstream_answers_meanwhile() {
    let (setup, dir) = filled().await;
    let file = fs::File::options().write(true).open(dir.path().join("db")).unwrap();
    file.write_all_at(&vec![0xff; KEYS * VALUE_BYTES], 1 << 20).unwrap();
    assert!(value(&setup.get("k0600").await) == large(600, "first"));
    setup.until("the file is given up", || setup.metric("forebay_mirror_rebuilds_total", "file") == 1.0).await;
    setup.serving().await;
    check_list(&setup, "first").await;
}

/// Changes one byte in the value of a key, which leaves the structure of the file intact.
fn damage_value(dir: &Path, number: usize) {
    let (path, text) = (dir.join("db"), format!("{number} first"));
    let file = fs::File::options().write(true).open(&path).unwrap();
    let bytes = fs::read(&path).unwrap();
    let places = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(text.as_bytes()));
    assert!(places.map(|at| file.write_all_at(b"#", at as u64).unwrap()).count() > 0);
}

#[tokio::test]
async fn a_damaged_value_in_the_file_is_never_served() {
    let (setup, dir) = filled().await;
    damage_value(dir.path(), 600);
    assert!(value(&setup.get("k0600").await) == large(600, "first"));
    setup.until("the file is given up", || setup.metric("forebay_mirror_rebuilds_total", "file") == 1.0).await;
    setup.serving().await;

    let etcd = stop(setup, dir.path()).await;
    damage_value(dir.path(), 601);
    let setup = start(&etcd, dir.path()).await;
    assert_eq!(setup.metric("forebay_mirror_resumes_total", ""), 0.0);
    check_list(&setup, "first").await;
}

#[tokio::test]
async fn a_file_that_has_lost_a_record_is_not_resumed() {
    let (setup, dir) = filled().await;
    // An older version of the key remains, so the counts of keys agree. Later writes keep it out of the sample.
    let lost = setup.etcd.put("k0601", &large(601, "second"));
    for number in 0..40 {
        setup.etcd.put(&format!("shared{number}"), "small");
    }
    setup.get("k0601").await;
    let etcd = stop(setup, dir.path()).await;
    {
        let db = Db::open(dir.path().join("db"), db::Options::default()).unwrap();
        let mut write = db.begin_write().unwrap();
        let mut records = write.create_bucket_if_missing(b"key").unwrap();
        assert!(records.delete(&forebay_storage::schema::RevisionKey::new(lost, 0, false)).unwrap());
        write.commit().unwrap();
    }
    let setup = start(&etcd, dir.path()).await;
    assert_eq!(setup.metric("forebay_mirror_resumes_total", ""), 0.0);
    assert!(value(&setup.get("k0601").await) == large(601, "second"));
}

#[tokio::test]
async fn a_file_of_a_release_without_checksums_is_resumed() {
    let (setup, dir) = filled().await;
    let etcd = stop(setup, dir.path()).await;
    {
        let db = Db::open(dir.path().join("db"), db::Options::default()).unwrap();
        let (read, mut write) = (db.begin_read(), db.begin_write().unwrap());
        for name in [&b"key"[..], b"mirror"] {
            let (old, mut new) = (read.bucket(name).unwrap().unwrap(), write.create_bucket_if_missing(name).unwrap());
            let mut cursor = old.cursor();
            cursor.seek(b"").unwrap();
            while let Some(entry) = cursor.next_entry().unwrap() {
                assert_eq!(entry.value[0], 0xff);
                new.put(entry.key, &entry.value[5..]).unwrap();
            }
        }
        write.commit().unwrap();
    }
    let setup = start(&etcd, dir.path()).await;
    assert_eq!(setup.metric("forebay_mirror_resumes_total", ""), 1.0);
    check_list(&setup, "first").await;
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", "file"), 0.0);
}

#[tokio::test]
async fn a_mirror_that_needs_its_file_waits_for_a_gateway_that_is_still_stopping() {
    let (setup, dir) = filled().await;
    let etcd = stop(setup, dir.path()).await;
    let predecessor = fs::File::open(dir.path()).unwrap();
    predecessor.lock().unwrap();
    let ends = async {
        sleep(Duration::from_millis(500)).await;
        drop(predecessor);
    };
    let (setup, ()) = tokio::join!(start(&etcd, dir.path()), ends);
    assert_eq!(setup.metric("forebay_mirror_resumes_total", ""), 1.0);
}

#[tokio::test]
async fn a_second_gateway_leaves_the_file_alone() {
    let (first, dir) = filled().await;
    let second = start(&FakeEtcd::new(), dir.path()).await;
    assert_eq!(second.metric("forebay_mirror_file_bytes", ""), 0.0);
    let etcd = stop(first, dir.path()).await;
    assert_eq!(start(&etcd, dir.path()).await.metric("forebay_mirror_resumes_total", ""), 1.0);
}

#[tokio::test]
async fn one_change_may_replace_more_values_than_fit_in_memory() {
    let (setup, _dir) = filled().await;
    setup.etcd.put_all((0..KEYS).map(key), "small");
    assert_eq!(value(&setup.get("k0600").await), "small");
    setup.put("a", "later").await;
    assert_eq!(value(&setup.get("a").await), "later");
    assert_eq!(setup.metric("forebay_mirror_rebuilds_total", ""), 0.0);
}

#[tokio::test]
async fn a_watcher_is_cancelled_if_its_message_does_not_fit_into_the_process() {
    let (etcd, dir) = (FakeEtcd::new(), tempfile::tempdir().unwrap());
    write_all(&etcd, "first");
    let dir = Some(dir.path().into());
    let config = MirrorConfig { max_bytes: MEMORY, dir, process_bytes_max: 0, past_revisions: 0, ..Default::default() };
    let setup = Setup::over(etcd, config).await;
    check_list(&setup, "first").await;
    let (mut plain, mut with_previous) = (setup.watch(None).await, setup.watch(None).await);
    plain.create(all_from(0)).await;
    with_previous.create(pb::WatchCreateRequest { prev_kv: true, ..all_from(0) }).await;
    setup.etcd.put_all((0..KEYS).map(key), "small");
    assert_eq!(plain.next().await.events.len(), KEYS);
    let response = with_previous.next().await;
    assert!(response.canceled && response.cancel_reason.contains("memory"), "{}", response.cancel_reason);
}

#[tokio::test]
async fn a_list_in_json_is_refused_if_it_does_not_fit_into_the_process() {
    for (process_bytes_max, code) in [(0, 8), (u64::MAX, 0)] {
        let (etcd, dir) = (FakeEtcd::new(), tempfile::tempdir().unwrap());
        write_all(&etcd, "first");
        let dir = Some(dir.path().into());
        let config = MirrorConfig { max_bytes: MEMORY, dir, process_bytes_max, ..Default::default() };
        let setup = Setup::over(etcd, config).await;
        check_list(&setup, "first").await;
        let list = pb::RangeRequest { range_end: "l".into(), ..get("k") }.encode_to_vec();
        let mut list = request("/etcdserverpb.KV/Range", list);
        list.extensions_mut().insert(RequestMemory::default().for_json().collecting());
        assert_eq!(call(&setup.api, list).await.status().0, code);
    }
}

#[tokio::test]
async fn a_slow_watcher_gets_all_previous_values_of_a_change_that_has_left_the_window() {
    let (setup, _dir) = filled().await;
    let mut stream = setup.watch(None).await;
    stream.create(pb::WatchCreateRequest { prev_kv: true, fragment: true, ..all_from(0) }).await;
    setup.etcd.put_all((0..KEYS).map(key), "small");
    let mut events = stream.next().await.events.len();
    assert!(events < KEYS / 2);
    setup.put("a", "later").await;
    // The file is written in this time.
    sleep(Duration::from_secs(2)).await;
    while events < KEYS {
        events += stream.next().await.events.iter().filter(|event| event.prev_kv.is_some()).count();
    }
}
