//! Tests of restores and their results.

use std::{
    fs,
    path::Path,
    sync::{Arc, Barrier},
    thread,
    time::Duration,
};

use forebay_storage::{
    data_dir::{LockedDataDir, UnfinishedMarker},
    disk::OsDisk,
    schema,
};
use forebay_utl::{
    check,
    files::{db_path, must_not_be_a_members, open_member, open_read_only},
    hashkv, migrate,
    restore::Restore,
    status, verify,
};

use crate::files::{URL, database, restore, snapshot};

const WAIT: Duration = Duration::from_secs(5);

fn hash(path: &Path) -> hashkv::HashKv {
    hashkv::hash_file(path, 0, WAIT).unwrap()
}

#[test]
fn a_snapshot_comes_back_as_a_member_of_a_new_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = snapshot(dir.path(), &[]);
    let mut restore = restore(&snapshot);
    restore.initial_cluster.push(("m2".to_owned(), vec!["http://b:2380".to_owned()]));
    let restored = restore.run().unwrap();
    assert_eq!(restored.revision, 306);
    check::must_be_whole(&restore.data_dir, None, WAIT).unwrap();
    let path = db_path(&restore.data_dir);
    assert_eq!(hash(&path), hash(&snapshot));
    let db = open_read_only(&path, WAIT).unwrap();
    let txn = db.begin_read();
    let membership = schema::read_membership(&txn).unwrap();
    assert_eq!(membership.members.len(), 2);
    assert!(membership.members.iter().any(|member| member.id == restored.member_id && member.name == "m1"));
    assert_eq!((membership.removed, membership.cluster_version.as_deref()), (vec![], Some("3.7.0")));
    assert_eq!(schema::read_applied(&txn).unwrap(), (2, 1));
    assert_eq!(schema::read_conf_state(&txn).unwrap().unwrap().voters.len(), 2);
    assert_eq!(schema::read_leases(&txn).unwrap().len(), 1);
    assert_eq!(schema::read_auth(&txn).unwrap().users[0].name, "root");
    let (before, after) = (status::status(&snapshot).unwrap(), schema::read_status(&txn).unwrap());
    assert_eq!((before.revision, before.total_keys), (after.revision, after.total_keys));
}

#[test]
fn of_concurrent_restores_into_one_directory_one_succeeds_and_keeps_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = snapshot(dir.path(), &[]);
    for round in 0..20 {
        let restore = Restore { data_dir: dir.path().join(format!("data-{round}")), ..restore(&snapshot) };
        let start = Barrier::new(4);
        let run = || {
            start.wait();
            restore.run().is_ok()
        };
        let succeeded = thread::scope(|scope| [(); 4].map(|()| scope.spawn(run)).map(|thread| thread.join().unwrap()));
        assert_eq!(succeeded.iter().filter(|is_ok| **is_ok).count(), 1);
        assert_eq!(hash(&db_path(&restore.data_dir)), hash(&snapshot));
    }
}

#[test]
fn a_bumped_revision_is_marked_as_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let restore = Restore { bump_revision: 1000, ..restore(&snapshot(dir.path(), &[])) };
    assert_eq!(restore.run().unwrap().revision, 1306);
    let db = open_read_only(&db_path(&restore.data_dir), WAIT).unwrap();
    assert_eq!(schema::read_compactions(&db.begin_read()).unwrap(), (Some(1306), None));
    let (key, value) = db.begin_read().bucket(schema::KEY).unwrap().unwrap().last().unwrap().unwrap();
    assert_eq!((schema::RevisionKey::parse(&key), value.len()), (Some((1306, 0, false)), 0));
    let hash = hashkv::hash(&db.begin_read(), Path::new("db"), 0).unwrap();
    assert_eq!((hash.revision, hash.compact_revision), (1306, 1306));
    check::must_be_whole(&restore.data_dir, None, WAIT).unwrap();
    let too_far = Restore { bump_revision: u64::MAX, data_dir: dir.path().join("other"), ..restore };
    assert!(too_far.run().is_err() && !too_far.data_dir.exists());
    assert!(Restore { bump_revision: u64::MAX / 2 - 1_000_000, ..too_far }.run().is_err(), "writes need revisions too");
}

#[test]
fn a_bump_begins_at_a_compaction_that_has_removed_the_last_revision() {
    let dir = tempfile::tempdir().unwrap();
    let restore = Restore { bump_revision: 20, ..restore(&snapshot(dir.path(), &[schema::scheduled_compaction(350)])) };
    assert_eq!(restore.run().unwrap().revision, 370);
}

#[test]
fn a_verified_snapshot_was_restored_and_nothing_is_left_of_it() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = snapshot(dir.path(), &[]);
    let scratch = dir.path().join("scratch");
    fs::create_dir(&scratch).unwrap();
    let verified = verify::verify(&snapshot, &scratch, false).unwrap();
    assert_eq!((verified.status.revision, verified.status.total_keys), (306, 301));
    assert_eq!(verified.hash, hash(&snapshot));
    assert_eq!(fs::read_dir(&scratch).unwrap().count(), 0);
    let mut bytes = fs::read(&snapshot).unwrap();
    bytes[5000] ^= 1;
    fs::write(&snapshot, bytes).unwrap();
    assert!(verify::verify(&snapshot, &scratch, false).is_err());
    assert_eq!(fs::read_dir(&scratch).unwrap().count(), 0);
}

#[test]
fn a_failed_restore_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = snapshot(dir.path(), &[]);
    let whole = fs::read(&snapshot).unwrap();
    let good = restore(&snapshot);
    let refused = |restore: &Restore, text: &str| {
        let error = restore.run().unwrap_err();
        assert!(error.to_string().contains(text), "{error}");
        assert!(error.hint().is_some_and(|hint| !hint.contains("heal")), "{error} says what to do with the file");
        assert!(!restore.data_dir.exists(), "{text}");
    };
    fs::write(&snapshot, &whole[..whole.len() - 32]).unwrap();
    refused(&good, "snapshot missing hash but --skip-hash-check=false");
    let mut flipped = whole.clone();
    flipped[9000] ^= 4;
    fs::write(&snapshot, &flipped).unwrap();
    refused(&good, "expected sha256");
    fs::write(&snapshot, b"\x1f\x8b\x08\x00").unwrap();
    refused(&good, "is a gzip file");
    fs::write(&snapshot, b"this is no snapshot").unwrap();
    refused(&Restore { skip_hash_check: true, ..good.clone() }, "no valid meta page");
    fs::write(&snapshot, &whole[..(whole.len() / 2) & !511]).unwrap();
    refused(&Restore { skip_hash_check: true, ..good.clone() }, "as the meta page says");
    for len in [0, 32, 4096, 16384] {
        fs::write(&snapshot, vec![0; len]).unwrap();
        refused(&Restore { skip_hash_check: true, ..good.clone() }, "has no data of etcd");
    }
    fs::write(&snapshot, &whole).unwrap();
    refused(&Restore { name: "m9".into(), ..good.clone() }, "couldn't find local name \"m9\"");
    refused(
        &Restore { peer_urls: vec!["http://c:1".into()], ..good.clone() },
        "missing from --initial-advertise-peer-urls",
    );
    let twice = vec![("m1".to_owned(), vec![URL.to_owned()]), ("m2".to_owned(), vec![URL.to_owned()])];
    refused(&Restore { initial_cluster: twice, ..good.clone() }, "duplicate url");
    let wal_dir = dir.path().join("wal");
    fs::create_dir(&wal_dir).unwrap();
    refused(&Restore { wal_dir: Some(wal_dir), ..good.clone() }, "exists");
    good.run().unwrap();
    let error = good.run().unwrap_err().to_string();
    assert!(error.contains("not empty"), "{error}");
    check::must_be_whole(&good.data_dir, None, WAIT).unwrap();
}

#[test]
fn a_failed_restore_keeps_what_its_paths_lead_to() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let good = Restore { data_dir: path("new"), ..restore(&snapshot(dir.path(), &[])) };
    fs::create_dir(path("old")).unwrap();
    fs::write(path("old/file"), "").unwrap();
    std::os::unix::fs::symlink(path("unmounted"), path("link")).unwrap();
    for failing in [
        Restore { wal_dir: Some(path("new/../old")), ..good.clone() },
        Restore { wal_dir: Some(path("link")), ..good.clone() },
        Restore { data_dir: path("new/deeper/../../old"), snapshot: path("typo"), ..good.clone() },
    ] {
        failing.run().unwrap_err();
        assert!(path("old/file").exists() && path("link").is_symlink() && !path("new").exists(), "{failing:?}");
    }
    Restore { wal_dir: Some(path("new/../log")), ..good }.run().unwrap();
    open_member(&path("new"), Some(&path("log")), WAIT).unwrap();
}

#[test]
fn a_saved_snapshot_is_not_changed() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = snapshot(dir.path(), &[]);
    let before = fs::read(&snapshot).unwrap();
    let error = migrate::migrate(&snapshot, None, (3, 6), true, WAIT).unwrap_err();
    assert!(error.to_string().contains("is a saved snapshot"), "{error}");
    assert_eq!(fs::read(&snapshot).unwrap(), before);
}

#[test]
fn a_file_in_use_is_refused_and_one_that_is_read_stays_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let running = database(&path, &[]);
    let before = (fs::read(&path).unwrap(), fs::metadata(&path).unwrap().modified().unwrap());
    let error = hashkv::hash_file(&path, 0, Duration::from_millis(1)).unwrap_err();
    assert!(error.to_string().contains("locked by another process"), "{error}");
    assert!(error.hint().unwrap().contains("forebay utl snapshot save"));
    drop(running);
    hash(&path);
    status::status(&path).unwrap();
    check::must_be_whole(&path, None, WAIT).unwrap();
    assert_eq!((fs::read(&path).unwrap(), fs::metadata(&path).unwrap().modified().unwrap()), before);
    let missing = dir.path().join("typo");
    assert!(hashkv::hash_file(&missing, 0, WAIT).is_err() && !missing.exists());
}

#[test]
fn a_snapshot_must_not_overwrite_the_db_of_a_member() {
    let dir = tempfile::tempdir().unwrap();
    let restore = restore(&snapshot(dir.path(), &[]));
    restore.run().unwrap();
    let stopped = db_path(&restore.data_dir);
    let link = dir.path().join("link");
    std::os::unix::fs::symlink(&stopped, &link).unwrap();
    let elsewhere = dir.path().join("db");
    let running = database(&elsewhere, &[]);
    for path in [&stopped, &link, &elsewhere] {
        let error = must_not_be_a_members(path).unwrap_err().to_string();
        assert!(error.contains("is the database of a member"), "{error}");
    }
    drop(running);
    for path in [&elsewhere, &restore.snapshot, &dir.path().join("new")] {
        must_not_be_a_members(path).unwrap();
    }
}

#[test]
fn a_log_elsewhere_is_locked_and_read_too() {
    let dir = tempfile::tempdir().unwrap();
    let elsewhere = dir.path().join("log");
    let restore = Restore { wal_dir: Some(elsewhere.clone()), ..restore(&snapshot(dir.path(), &[])) };
    restore.run().unwrap();
    let soon = Duration::from_millis(1);
    let (db, _) = open_member(&restore.data_dir, Some(&elsewhere), soon).unwrap();
    assert!(open_member(&restore.data_dir, None, soon).is_err());
    drop(db);
    // A member that is starting may have locked its log but not yet its db file.
    let locked = LockedDataDir::lock(Arc::new(OsDisk), &dir.path().join("other"), &elsewhere).unwrap();
    for refused in [
        open_member(&restore.data_dir, Some(&elsewhere), soon).map(drop),
        migrate::migrate(&restore.data_dir, Some(&elsewhere), (3, 6), false, soon).map(drop),
    ] {
        assert!(refused.unwrap_err().to_string().contains("locked by another process"));
    }
    drop(locked);
    migrate::migrate(&restore.data_dir, Some(&elsewhere), (3, 6), false, soon).unwrap();
}

#[test]
fn a_restore_marks_its_directory_before_it_reads_the_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    // Opening a pipe waits for its other end.
    let pipe = dir.path().join("pipe");
    rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RWXU).unwrap();
    let restore = restore(&pipe);
    fs::create_dir(&restore.data_dir).unwrap();
    let marker = UnfinishedMarker(&restore.data_dir).path();
    let was_marked = thread::scope(|scope| {
        let restoring = scope.spawn(|| restore.run());
        // Look before the pipe is opened, because the restore then fails at once, and removes the marker.
        let was_marked = (0..6_000).any(|_| {
            thread::sleep(Duration::from_millis(10));
            marker.exists()
        });
        drop(fs::File::options().write(true).open(&pipe).unwrap());
        restoring.join().unwrap().unwrap_err();
        was_marked
    });
    assert!(was_marked);
    assert_eq!(fs::read_dir(&restore.data_dir).unwrap().count(), 0);
}
