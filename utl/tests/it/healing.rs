//! Tests how `heal` changes the files of a member. Tests in `conformance` check that the other members send their data
//! to the new member.

use std::{fs, time::Duration};

use forebay_storage::{
    data_dir::UnfinishedMarker,
    disk::{Disk as _, OsDisk},
};
use forebay_utl::{
    check,
    files::{db_path, wal_dir},
    heal::{Files, Identity, process_with_old_db, scarce_space_beside},
};

use crate::files::{restore, snapshot};

/// The page size. The first two pages of a db file are meta pages.
const PAGE: usize = 4096;
const WAIT: Duration = Duration::from_millis(1);

#[test]
fn a_damaged_member_is_replaced_by_an_empty_one() {
    let dir = tempfile::tempdir().unwrap();
    let old = restore(&snapshot(dir.path(), &[]));
    let restored = old.run().unwrap();
    let files = Files { data_dir: old.data_dir.clone(), wal_dir: None };
    assert!(files.damage(WAIT).unwrap().is_none());
    let path = db_path(&old.data_dir);
    let mut bytes = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    assert!(!files.is_healed(), "the db file is lost");
    check::must_be_whole(&old.data_dir, None, WAIT).unwrap_err();
    bytes[2 * PAGE..].fill(0xff);
    fs::write(&path, &bytes).unwrap();
    assert!(files.damage(WAIT).unwrap().is_some());
    let own = Identity { member_id: restored.member_id, cluster_id: restored.cluster_id };
    assert_eq!(files.identity(), Some(own), "the log tells whose it is");

    let new = Identity { member_id: 0xbeef, ..own };
    for aside in ["member.damaged", "member.damaged.2"] {
        assert_eq!(files.begin_anew(files.lock(WAIT).unwrap(), new).unwrap(), [old.data_dir.join(aside)]);
    }
    assert_eq!(fs::read(old.data_dir.join("member.damaged/snap/db")).unwrap(), bytes, "nothing is thrown away");
    assert_eq!(files.identity(), Some(new));
    assert!(files.is_healed());
    check::must_be_whole(&old.data_dir, None, WAIT).unwrap();
    let checks = check::check(&old.data_dir, None, WAIT);
    let log = checks.iter().find(|check| check.what == "log").unwrap().found.as_ref().unwrap();
    assert!(log.starts_with("member beef of cluster ") && log.contains(" 0 entries up to index 0"), "{log}");

    fs::write(wal_dir(&old.data_dir).join("0000000000000000-0000000000000000.wal"), "").unwrap();
    assert!(!files.is_healed(), "the log is lost");
    check::must_be_whole(&old.data_dir, None, WAIT).unwrap_err();
}

#[test]
fn space_is_scarce_beside_old_files_that_are_larger_than_the_free_space() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("snap")).unwrap();
    let db = fs::File::create(dir.path().join("snap/db")).unwrap();
    assert_eq!(scarce_space_beside(dir.path()), None);
    // The file is sparse, so it takes no space.
    db.set_len(OsDisk.space(dir.path()).unwrap().free).unwrap();
    assert!(scarce_space_beside(dir.path()).is_some());
}

#[test]
fn a_heal_that_fails_leaves_a_marker_until_it_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let old = restore(&snapshot(dir.path(), &[]));
    old.run().unwrap();
    let (marker, new) = (UnfinishedMarker(&old.data_dir).path(), Identity { member_id: 1, cluster_id: 2 });
    assert!(!marker.exists());
    let files = Files { data_dir: old.data_dir.clone(), wal_dir: None };
    let below_a_file = Files { wal_dir: Some(old.snapshot.join("log")), ..files.clone() };
    below_a_file.begin_anew(files.lock(WAIT).unwrap(), new).unwrap_err();
    assert!(marker.exists());
    assert!(files.damage(WAIT).unwrap().unwrap().to_string().contains("did not finish"));
    files.begin_anew(files.lock(WAIT).unwrap(), new).unwrap();
    assert!(!marker.exists());
}

#[test]
fn a_log_elsewhere_is_checked_and_set_aside_too() {
    let dir = tempfile::tempdir().unwrap();
    let elsewhere = dir.path().join("log");
    let old = restore(&snapshot(dir.path(), &[]));
    let old = forebay_utl::restore::Restore { wal_dir: Some(elsewhere.clone()), ..old };
    let restored = old.run().unwrap();
    let own = Identity { member_id: restored.member_id, cluster_id: restored.cluster_id };
    let files = Files { data_dir: old.data_dir.clone(), wal_dir: Some(elsewhere.join("")) };
    assert!(files.damage(WAIT).unwrap().is_none());
    let segment = fs::read_dir(&elsewhere).unwrap().next().unwrap().unwrap().path();
    let mut bytes = fs::read(&segment).unwrap();
    bytes[60] ^= 0x80;
    fs::write(&segment, bytes).unwrap();
    assert!(files.damage(WAIT).unwrap().unwrap().to_string().contains("is damaged at offset"));
    let aside = [old.data_dir.join("member.damaged"), dir.path().join("log.damaged")];
    assert_eq!(files.begin_anew(files.lock(WAIT).unwrap(), own).unwrap(), aside);
    assert!(!wal_dir(&old.data_dir).exists() && elsewhere.exists());
}

#[test]
fn a_member_that_runs_or_is_not_there_is_not_touched() {
    let dir = tempfile::tempdir().unwrap();
    let old = restore(&snapshot(dir.path(), &[]));
    old.run().unwrap();
    let files = Files { data_dir: old.data_dir.clone(), wal_dir: None };
    let running = forebay_storage::db::Db::open(db_path(&old.data_dir), Default::default()).unwrap();
    assert!(files.damage(WAIT).unwrap_err().to_string().contains("locked by another process"));
    drop(running);
    let nowhere = Files { data_dir: dir.path().join("typo"), wal_dir: None };
    assert!(nowhere.damage(WAIT).unwrap_err().to_string().contains("is not a directory"));
}

#[test]
fn files_of_other_members_are_recognized() {
    let dir = tempfile::tempdir().unwrap();
    let logs = dir.path().join("logs");
    let old = forebay_utl::restore::Restore { wal_dir: Some(logs.join("m1")), ..restore(&snapshot(dir.path(), &[])) };
    let member_id = old.run().unwrap().member_id;
    let files = Files { data_dir: old.data_dir, wal_dir: old.wal_dir };
    files.check_wal_dir().unwrap();
    assert!(!files.belongs_to_others(member_id) && files.belongs_to_others(0xbeef));
    let backups = dir.path().join("backups");
    fs::create_dir(&backups).unwrap();
    fs::write(backups.join("a.db"), "").unwrap();
    for wrong in [logs, backups] {
        let error = Files { wal_dir: Some(wrong), ..files.clone() }.check_wal_dir().unwrap_err();
        assert!(error.to_string().contains("is not the directory of a log"), "{error}");
    }
    let error = Files { wal_dir: Some("/proc".into()), ..files }.check_wal_dir().unwrap_err();
    assert!(error.to_string().contains("is a mount point"), "{error}");
}

#[test]
fn a_link_to_the_log_stays() {
    for is_in_member in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("disk/log");
        let old = forebay_utl::restore::Restore { wal_dir: Some(log.clone()), ..restore(&snapshot(dir.path(), &[])) };
        let new = Identity { member_id: 0xbeef, cluster_id: old.run().unwrap().cluster_id };
        let link = if is_in_member { wal_dir(&old.data_dir) } else { dir.path().join("link") };
        std::os::unix::fs::symlink(&log, &link).unwrap();
        let files = Files { data_dir: old.data_dir, wal_dir: (!is_in_member).then(|| link.clone()) }.with_linked_log();
        files.begin_anew(files.lock(WAIT).unwrap(), new).unwrap();
        assert!(link.is_symlink() && dir.path().join("disk/log.damaged").is_dir());
        assert_eq!(files.identity(), Some(new));
    }
}

#[test]
fn a_link_to_the_members_directory_stays() {
    let dir = tempfile::tempdir().unwrap();
    let old = restore(&snapshot(dir.path(), &[]));
    let new = Identity { member_id: 0xbeef, cluster_id: old.run().unwrap().cluster_id };
    let (link, real) = (old.data_dir.join("member"), dir.path().join("disk"));
    std::fs::rename(&link, &real).unwrap();
    std::os::unix::fs::symlink(&real, &link).unwrap();
    let files = Files { data_dir: old.data_dir, wal_dir: None };
    files.begin_anew(files.lock(WAIT).unwrap(), new).unwrap();
    assert!(link.is_symlink() && dir.path().join("disk.damaged/wal").is_dir());
    assert_eq!(files.identity(), Some(new));
}

#[test]
fn a_process_that_has_opened_the_old_db_file_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let old = restore(&snapshot(dir.path(), &[]));
    let cluster_id = old.run().unwrap().cluster_id;
    let files = Files { data_dir: old.data_dir.clone(), wal_dir: None };
    let db = fs::File::open(db_path(&old.data_dir)).unwrap();
    let mut waiting = std::process::Command::new("sleep").arg("60").stdin(db).spawn().unwrap();
    let aside = files.begin_anew(files.lock(WAIT).unwrap(), Identity { member_id: 7, cluster_id }).unwrap();
    let found = process_with_old_db(&aside[0]);
    waiting.kill().unwrap();
    waiting.wait().unwrap();
    assert_eq!((found, process_with_old_db(&aside[0])), (Some(waiting.id()), None));
}
