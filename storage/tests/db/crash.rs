//! Power cuts and failing disks.
//!
//! The simulated disk loses unsynced sectors at random, and fails the calls that a test selects. In every case, a file
//! that can be opened again has exactly the last committed state. If a commit was interrupted, the file may have the
//! state of that commit instead.

use std::path::Path;
use std::sync::Arc;
use std::{assert_matches, io::ErrorKind};

use forebay_storage::db::{Db, Error, Options};
use forebay_storage::disk::{Disk as _, sim::SimDisk};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};

use crate::model::{Model, change, content};

const PATH: &str = "/member/snap/db";

fn disk() -> SimDisk {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new("/member/snap")).unwrap();
    disk
}

fn open(disk: &SimDisk) -> Result<Db, Error> {
    Db::open(PATH, Options { page_size: 1024, growth: 32 << 10, disk: Arc::new(disk.clone()), ..Options::default() })
}

/// Runs transactions until the disk fails or all are done. Returns the last committed state and, if a commit failed,
/// the state that it was writing.
fn run(rng: &mut StdRng, disk: &SimDisk, transactions: usize) -> (Model, Option<Model>) {
    let Ok(db) = open(disk) else { return (Model::new(), None) };
    run_from(rng, &db, Model::new(), 0, transactions)
}

/// Like [`run`], but starts with an existing database.
fn run_from(
    rng: &mut StdRng,
    db: &Db,
    mut model: Model,
    mut next_revision: u64,
    transactions: usize,
) -> (Model, Option<Model>) {
    for _ in 0..transactions {
        if rng.random_bool(0.1) && db.defragment().is_err() {
            return (model, None);
        }
        let Ok(mut txn) = db.begin_write() else { return (model, None) };
        let changed = change(rng, &mut txn, &model, &mut next_revision);
        match txn.commit() {
            Ok(()) => model = changed,
            Err(_) => return (model, Some(changed)),
        }
        assert_eq!(content(&db.begin_read()), model);
    }
    (model, None)
}

#[test]
fn after_a_power_cut_the_file_holds_the_last_commit_or_the_one_in_flight() {
    let mut in_flight_survived = 0;
    for seed in 0..120 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let disk = disk();
        disk.fail_after(rng.random_range(0..120), ErrorKind::Other);
        let transactions = rng.random_range(1..25);
        let (committed, in_flight) = run(&mut rng, &disk, transactions);
        // Some power cuts lose all unsynced sectors, some lose none, and most decide at random for each sector.
        let chance = [0.0, 0.5, 0.9, 1.0][rng.random_range(0..4)];
        let after = disk.crash(|| rng.random_bool(chance));
        let db = open(&after).unwrap();
        let found = content(&db.begin_read());
        if found != committed {
            assert_eq!(Some(found), in_flight, "neither the last committed state nor the one in flight");
            in_flight_survived += 1;
        }
        // The recovered database can be written to.
        let mut txn = db.begin_write().unwrap();
        txn.create_bucket_if_missing(b"after").unwrap().put(b"key", b"value").unwrap();
        txn.commit().unwrap();
    }
    assert!(in_flight_survived > 0, "no cut fell between the meta page and its fsync");
}

#[test]
fn k15_every_call_may_fail_and_the_file_opens_again() {
    for (kind, error) in [(ErrorKind::StorageFull, "ENOSPC"), (ErrorKind::Other, "EIO")] {
        for call in 0..40 {
            println!("{error} at call {call}");
            let mut rng = StdRng::seed_from_u64(call);
            let disk = disk();
            disk.fail_after(call, kind);
            let (committed, in_flight) = run(&mut rng, &disk, 8);
            let db = open(&disk).unwrap();
            let found = content(&db.begin_read());
            assert!(found == committed || Some(found) == in_flight);
        }
    }
}

/// Returns a database with one commit.
fn prepared() -> (SimDisk, Db) {
    let disk = disk();
    let db = open(&disk).unwrap();
    put(&db, b"first").unwrap();
    (disk, db)
}

fn put(db: &Db, key: &[u8]) -> Result<(), Error> {
    let mut txn = db.begin_write()?;
    txn.create_bucket_if_missing(b"key")?.put(key, b"value")?;
    txn.commit()
}

#[test]
fn k16_a_failed_write_or_fsync_ends_writing_but_not_reading() {
    // The four calls: write data pages, fsync, write the meta page, fsync.
    for call in 0..4 {
        let (disk, db) = prepared();
        disk.fail_after(call, ErrorKind::Other);
        assert_matches!(put(&db, b"second"), Err(Error::Io { .. }), "call {call}");
        assert!(disk.has_failed());
        for _ in 0..2 {
            assert_matches!(put(&db, b"third"), Err(Error::Poisoned { .. }));
        }
        assert_matches!(db.defragment(), Err(Error::Poisoned { .. }));
        let txn = db.begin_read();
        let bucket = txn.bucket(b"key").unwrap().unwrap();
        assert!(bucket.get(b"first").unwrap().is_some());
        assert!(bucket.get(b"second").unwrap().is_none());
        // The next process must not see data that the disk lost.
        drop((txn, db));
        let after = disk.crash(|| false);
        assert!(open(&after).unwrap().begin_read().bucket(b"key").unwrap().unwrap().get(b"first").unwrap().is_some());
    }
}

#[test]
fn k16_a_cached_meta_page_of_a_failed_fsync_is_not_trusted_after_a_restart() {
    let (disk, db) = prepared();
    put(&db, b"second").unwrap();
    // The four calls: write data pages, fsync, write the meta page, fsync.
    disk.fail_after(3, ErrorKind::Other);
    assert_matches!(put(&db, b"third"), Err(Error::Io { .. }));
    drop(db);
    let disk = disk.killed();
    let db = open(&disk).unwrap();
    let found = content(&db.begin_read());
    assert_eq!(found, content(&open(&disk.crash(|| false)).unwrap().begin_read()), "what is read is on the disk");
    // If a commit is interrupted before its meta page is durable, the previous state remains complete.
    for call in 0..4 {
        let disk = disk.killed();
        let db = open(&disk).unwrap();
        disk.fail_after(call, ErrorKind::Other);
        assert!(put(&db, b"fourth").is_err());
        assert_eq!(content(&open(&disk.crash(|| false)).unwrap().begin_read()), found, "call {call}");
    }
}

#[test]
fn k16_a_restart_after_a_failure_syncs_the_recovered_state() {
    for seed in 0..100 {
        let mut rng = StdRng::seed_from_u64(seed);
        let disk = disk();
        disk.fail_after(rng.random_range(4..40), ErrorKind::Other);
        run(&mut rng, &disk, 8);
        // The process was killed, so all its writes are visible, synced or not. The power is cut only after the next
        // process has run.
        let disk = disk.killed();
        let db = open(&disk).unwrap();
        let before = content(&db.begin_read());
        disk.fail_after(rng.random_range(0..12), ErrorKind::Other);
        let transactions = rng.random_range(0..4);
        let (committed, in_flight) = run_from(&mut rng, &db, before, 1000, transactions);
        let found = content(&open(&disk.crash(|| rng.random_bool(0.3))).unwrap().begin_read());
        assert!(found == committed || Some(found) == in_flight, "seed {seed}");
    }
}

#[test]
fn k14_a_file_that_cannot_grow_undoes_the_commit_and_goes_on() {
    let (disk, db) = prepared();
    let fill = |db: &Db, length: usize| {
        let mut txn = db.begin_write()?;
        txn.bucket(b"key")?.put(b"large", &vec![1; length])?;
        txn.commit()
    };
    // Growing the file by the generous amount fails. Growing it by the needed amount succeeds.
    disk.fail_after(0, ErrorKind::StorageFull);
    fill(&db, 1 << 20).unwrap();
    assert!(disk.has_failed());
    disk.fill();
    let used = db.size();
    drop(db);
    let db = Db::open(PATH, Options { disk: Arc::new(disk), ..Options::default() }).unwrap();
    let error = fill(&db, 3 << 20).unwrap_err();
    assert_matches!(error, Error::NoSpace { .. }, "{error}");
    assert_eq!(db.size(), used);
    // A transaction that wrote pages before its commit fails at that write, and cannot be committed afterwards.
    let mut txn = db.begin_write().unwrap();
    let failed = (0..40).find_map(|_| txn.bucket(b"key").unwrap().put(b"large", &vec![1; 1 << 20]).err());
    assert_matches!(failed, Some(Error::NoSpace { .. }));
    assert_matches!(txn.commit(), Err(Error::Broken { .. }));
    // Deletes still fit, and the space that they free can be used.
    let mut txn = db.begin_write().unwrap();
    txn.bucket(b"key").unwrap().delete(b"large").unwrap();
    txn.commit().unwrap();
    fill(&db, 1 << 19).unwrap();
    fill(&db, 1 << 10).unwrap();
}

#[test]
fn a_defragmentation_cut_short_leaves_the_old_file_or_the_new_one() {
    for call in 0..10 {
        println!("call {call}");
        let (disk, db) = prepared();
        for key in 0..50_u8 {
            put(&db, &[key; 100]).unwrap();
        }
        let before = content(&db.begin_read());
        disk.fail_after(call, ErrorKind::Other);
        let done = db.defragment();
        assert_eq!(content(&db.begin_read()), before);
        if done.is_ok() || put(&db, b"later").is_ok() {
            let _ = put(&db, b"later");
        }
        let now = content(&db.begin_read());
        drop(db);
        let mut rng = StdRng::seed_from_u64(call);
        for chance in [0.0, 0.5, 1.0] {
            let after = disk.crash(|| rng.random_bool(chance));
            let db = open(&after).unwrap();
            assert_eq!(content(&db.begin_read()), now);
            let left = after.list(Path::new("/member/snap")).unwrap();
            assert_eq!(left, ["db"], "the next start removes what is left of it");
        }
    }
}

/// Replaces the database file while one disk call fails, or none, and then cuts the power.
#[test]
fn after_a_power_cut_a_replaced_file_is_the_old_or_the_new_one_whole() {
    let (mut replaced, mut kept) = (0, 0);
    for seed in 0..150 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let disk = disk();
        let (old, _) = run(&mut rng, &disk, 6);
        let from = Path::new("/member/snap/0000000000000007.snap.db");
        let options = Options { page_size: 1024, growth: 32 << 10, disk: Arc::new(disk.clone()), ..Options::default() };
        let received = Db::open(from, options).unwrap();
        put(&received, b"from the leader").unwrap();
        let new = content(&received.begin_read());
        received.close();
        drop(received);
        disk.sync_dir(Path::new("/member/snap")).unwrap();

        let db = open(&disk).unwrap();
        let replacement = db.open_replacement(from.into(), b"key", &mut |_| {}).unwrap();
        disk.fail_after(rng.random_range(0..3), ErrorKind::Other);
        let result = db.replace(replacement);
        let chance = [0.0, 0.5, 1.0][rng.random_range(0..3)];
        let after = disk.crash(|| rng.random_bool(chance));
        let found = content(&open(&after).unwrap().begin_read());
        match result {
            Ok(()) => assert!(found == new, "a replacement that was reported is gone"),
            Err(_) => {
                assert!(found == old || found == new, "neither the old file nor the new one");
                assert!(db.begin_write().is_err(), "what is written now could be gone after the next start");
            }
        }
        let is_new = found == new;
        replaced += usize::from(is_new);
        kept += usize::from(!is_new);
    }
    assert!(replaced > 0 && kept > 0, "{replaced} replaced, {kept} kept");
}
