//! A member on a failing disk. It must either continue or stop with an error message. After a restart, it must have all
//! acknowledged writes.

use std::{io::ErrorKind, sync::Arc, time::Duration};

use forebay_server::{Config, StartError};
use forebay_storage::disk::{Disk as _, sim::SimDisk};
use futures::FutureExt as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tempfile::TempDir;

use crate::support::{Node, get, new_dir, put};

/// Large enough that a WAL record spans several sectors.
const VALUE_BYTES: usize = 1500;
/// Enough puts to write every kind of file several times.
const PUTS_MAX: u64 = 500;
/// The files in which faults are injected, by a part of their path.
const PLACES: [&str; 3] = ["/member/wal", "/member/snap/db", ".snap"];

/// The number of disk calls to fail, one in each run. Set `$FAULTS` for more.
fn faults() -> u64 {
    std::env::var("FAULTS").map_or(3, |n| n.parse().expect("FAULTS is a number"))
}

/// Alternates between an I/O error and a full disk.
fn kind(call: u64) -> ErrorKind {
    if call.is_multiple_of(2) { ErrorKind::Other } else { ErrorKind::StorageFull }
}

fn value(n: u64) -> String {
    format!("{n:05}").repeat(VALUE_BYTES / 5)
}

/// Enables fsync, and makes the member write every kind of file often.
fn busy(config: &mut Config) {
    config.unsafe_no_fsync = false;
    config.backend_batch_interval = Duration::from_millis(2);
    config.snapshot_count = 5;
    config.snapshot_catchup_entries = 3;
    config.max_snapshots = 1;
    config.max_wals = 1;
}

fn new_disk(dir: &TempDir) -> SimDisk {
    let disk = SimDisk::new();
    disk.create_dir_all(&dir.path().join("member/snap")).unwrap();
    disk
}

async fn start(dir: &Arc<TempDir>, disk: &SimDisk) -> Result<Node, StartError> {
    Node::try_on_disk(dir.clone(), Arc::new(disk.clone()), busy).await
}

/// Puts keys until shortly after the fault, then stops the member. Returns the number of acknowledged puts, and the
/// reason if the member ended by itself.
async fn put_until_fault(node: Node, disk: &SimDisk) -> (u64, Option<String>) {
    let (mut n, mut after) = (0, 0);
    while after < 10 && n < PUTS_MAX && node.put(put(&format!("key {n}"), &value(n))).await.is_ok() {
        n += 1;
        after += u64::from(disk.has_failed());
    }
    node.member.stop().await;
    (n, node.member.ended().now_or_never().map(|reason| reason.to_string()))
}

/// Restarts the member. Checks that it has every acknowledged put and at most one more, and that it accepts writes.
async fn assert_recovers(dir: &Arc<TempDir>, disk: &SimDisk, acknowledged: u64, what: &str) {
    let node =
        start(dir, disk).await.unwrap_or_else(|error| panic!("{what}: the member does not start again: {error}"));
    for n in 0..acknowledged + 2 {
        let found = node.range(get(&format!("key {n}"))).await.unwrap().kvs;
        let found = found.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap());
        let may_be_missing = n >= acknowledged;
        assert!(found == Some(value(n)) || may_be_missing && found.is_none(), "{what}: key {n} is {found:?}");
        assert!(n <= acknowledged || found.is_none(), "{what}: key {n} was never put");
    }
    node.put(put("after", "it goes on")).await.unwrap_or_else(|status| panic!("{what}: {status}"));
    node.member.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn k15_a_disk_failure_loses_no_write_and_any_exit_has_a_reason() {
    for place in PLACES {
        let mut ended = Vec::new();
        for call in 0..faults() {
            let what = format!("{} at call {call} to {place}", kind(call));
            let dir = Arc::new(new_dir());
            let disk = new_disk(&dir);
            let node = start(&dir, &disk).await.unwrap_or_else(|error| panic!("{what}: {error}"));
            disk.fail_at(place, call, kind(call));
            let (acknowledged, reason) = put_until_fault(node, &disk).await;
            assert!(disk.has_failed(), "{what}: {PUTS_MAX} puts do not get there");
            if let Some(reason) = reason {
                assert!(reason.contains("injected fault") && reason.contains(place), "{what}: {reason}");
                ended.push(reason);
            }
            let mut rng = StdRng::seed_from_u64(call);
            assert_recovers(
                &dir,
                &disk.crash(|| rng.random_bool(0.5)),
                acknowledged,
                &format!("{what}, then power loss"),
            )
            .await;
            assert_recovers(&dir, &disk.killed(), acknowledged, &format!("{what}, then a restart")).await;
        }
        assert!(!ended.is_empty(), "no call to {place} is needed");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn k15_a_disk_failure_at_start_names_the_file_and_loses_nothing() {
    let dir = Arc::new(new_dir());
    let disk = new_disk(&dir);
    let node = start(&dir, &disk).await.unwrap();
    for n in 0..12 {
        node.put(put(&format!("key {n}"), &value(n))).await.unwrap();
    }
    node.member.stop().await;
    let mut refused = 0;
    for call in 0..2 * faults() {
        let disk = disk.killed();
        disk.fail_after(call, kind(call));
        match start(&dir, &disk).await {
            Ok(node) => node.member.stop().await,
            Err(error) => {
                refused += 1;
                assert!(error.to_string().contains("injected fault"), "{error}");
            }
        }
        disk.fail_never();
        assert_recovers(&dir, &disk.killed(), 12, &format!("{} at call {call} of a start", kind(call))).await;
    }
    assert!(refused > 0, "no call of a start is needed");
}

#[tokio::test(flavor = "multi_thread")]
async fn k18_a_read_only_file_system_stops_the_member_until_it_is_writable() {
    let dir = Arc::new(new_dir());
    let disk = new_disk(&dir);
    let node = start(&dir, &disk).await.unwrap();
    let mut acknowledged = 0;
    let mut put_one = async |node: &Node| {
        let done = node.put(put(&format!("key {acknowledged}"), &value(acknowledged))).await.is_ok();
        acknowledged += u64::from(done);
        done
    };
    for _ in 0..10 {
        assert!(put_one(&node).await);
    }
    disk.set_read_only(true);
    assert!(!put_one(&node).await, "what cannot be written is not acknowledged");
    let reason = node.member.ended().await.to_string();
    assert!(reason.contains("read-only"), "{reason}");
    node.member.stop().await;
    let disk = disk.killed();
    disk.set_read_only(true);
    let refused = start(&dir, &disk).await.err().expect("nothing can be written").to_string();
    assert!(refused.contains("read-only"), "{refused}");
    assert_recovers(&dir, &disk.killed(), acknowledged, "mounted anew").await;
}
