//! Checks that the member's user can use files that root creates or replaces.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
    path::Path,
    time::Duration,
};

use forebay_utl::{
    files::{db_path, open_member, wal_dir},
    heal::{Files, Identity},
    migrate,
    restore::Restore,
};

use crate::files::{restore, snapshot};

const WAIT: Duration = Duration::from_secs(5);
/// The IDs of a user and a group that do not exist on the test machine.
const SERVICE: (u32, u32) = (54_321, 54_322);

/// Returns the owner, group and permissions of a file or directory and of everything in it.
fn owners(path: &Path) -> Vec<(u32, u32, u32)> {
    let metadata = fs::metadata(path).unwrap();
    let mut found = vec![(metadata.uid(), metadata.gid(), metadata.mode() & 0o777)];
    if metadata.is_dir() {
        fs::read_dir(path).unwrap().for_each(|entry| found.extend(owners(&entry.unwrap().path())));
    }
    found
}

fn is_the_services(path: &Path, modes: (u32, u32)) {
    let (user, group) = SERVICE;
    let found = owners(path);
    assert!(found.len() > 1, "{} holds files", path.display());
    let is_theirs = |owner: &(u32, u32, u32)| [(user, group, modes.0), (user, group, modes.1)].contains(owner);
    assert!(found.iter().all(is_theirs), "{}: {found:?}", path.display());
}

/// Creates a directory that belongs to the service's user. Returns `None` if this user may not change owners.
fn services_dir() -> Option<tempfile::TempDir> {
    let dir = tempfile::tempdir().unwrap();
    chown(dir.path(), Some(SERVICE.0), Some(SERVICE.1)).is_ok().then_some(dir)
}

#[test]
fn a_restored_directory_belongs_to_the_owner_of_the_directory_it_is_in() {
    let Some(dir) = services_dir() else { return };
    let restore = restore(&snapshot(dir.path(), &[]));
    restore.run().unwrap();
    is_the_services(&restore.data_dir, (0o700, 0o600));

    let elsewhere = tempfile::tempdir().unwrap();
    let [data_dir, wal_dir] = ["data", "logs/of/m1"].map(|name| elsewhere.path().join(name));
    fs::create_dir(&data_dir).unwrap();
    chown(&data_dir, Some(SERVICE.0), Some(SERVICE.1)).unwrap();
    let restore = Restore { data_dir, wal_dir: Some(wal_dir.clone()), ..restore };
    restore.run().unwrap();
    is_the_services(&restore.data_dir.join("member"), (0o700, 0o600));
    assert!(owners(&wal_dir).iter().all(|owner| owner.0 == 0), "it was made in a directory of root");
}

#[test]
fn a_file_that_is_changed_or_replaced_keeps_owner_group_and_mode() {
    let Some(dir) = services_dir() else { return };
    let restore = restore(&snapshot(dir.path(), &[]));
    let restored = restore.run().unwrap();
    let data_dir = &restore.data_dir;
    let db = db_path(data_dir);
    fs::set_permissions(&db, fs::Permissions::from_mode(0o640)).unwrap();
    let before = owners(data_dir);
    let (opened, locked) = open_member(data_dir, Some(&wal_dir(data_dir)), WAIT).unwrap();
    opened.defragment().unwrap();
    drop((opened, locked));
    assert_eq!(owners(data_dir), before, "after a defragmentation");
    migrate::migrate(data_dir, None, (3, 6), false, WAIT).unwrap();
    assert_eq!(owners(data_dir), before, "after a migration");

    let files = Files { data_dir: data_dir.clone(), wal_dir: None };
    let own = Identity { member_id: restored.member_id, cluster_id: restored.cluster_id };
    files.begin_anew(files.lock(WAIT).unwrap(), own).unwrap();
    is_the_services(&data_dir.join("member"), (0o700, 0o640));
}

#[test]
fn a_member_whose_db_file_root_has_replaced_keeps_its_owner() {
    let Some(dir) = services_dir() else { return };
    let restore = restore(&snapshot(dir.path(), &[]));
    restore.run().unwrap();
    chown(db_path(&restore.data_dir), Some(0), Some(0)).unwrap();
    let files = Files { data_dir: restore.data_dir.clone(), wal_dir: None };
    files.begin_anew(files.lock(WAIT).unwrap(), Identity { member_id: 1, cluster_id: 2 }).unwrap();
    is_the_services(&restore.data_dir.join("member"), (0o700, 0o600));
}

#[test]
fn a_member_in_a_directory_of_root_keeps_its_owner_without_a_db_file_and_after_an_interruption() {
    for is_interrupted in [false, true] {
        let Some(dir) = services_dir() else { return };
        let restore = restore(&snapshot(dir.path(), &[]));
        restore.run().unwrap();
        let (data_dir, member) = (&restore.data_dir, restore.data_dir.join("member"));
        chown(data_dir, Some(0), Some(0)).unwrap();
        if is_interrupted {
            forebay_storage::data_dir::UnfinishedMarker(data_dir).set().unwrap();
            fs::rename(&member, data_dir.join("member.damaged")).unwrap();
            fs::create_dir(&member).unwrap();
        } else {
            fs::remove_file(db_path(data_dir)).unwrap();
        }
        let files = Files { data_dir: data_dir.clone(), wal_dir: None };
        files.begin_anew(files.lock(WAIT).unwrap(), Identity { member_id: 1, cluster_id: 2 }).unwrap();
        is_the_services(&member, (0o700, 0o600));
    }
}
