//! Snapshot files: `member/snap/<term>-<index>.snap`, both as 16 hexadecimal digits.
//!
//! The keys are in the db file. So a snapshot file only says where the log may begin, and which members there were.
//! etcd 3.6 and older need it to start. etcd 3.7 uses the snapshot record in the log instead, but still writes the
//! file. A damaged file is renamed to `.broken`, and the file before it is used.

mod json;
mod membership;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_proto::{raftpb, snappb};
use prost::Message as _;

pub use self::{
    json::{member_from_json, member_json, members_from_json, string as append_json_string},
    membership::{MemberRecord, Membership, has_v2_keys},
};
use crate::{
    data_dir::LockedDataDir,
    disk::{BackgroundWork, Disk, DiskFile, is_disk_full},
    failpoint::{Point, reach},
};

/// The reasons why a snapshot file cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum SnapError {
    /// An operation on the disk failed.
    #[error("snap: cannot {action} {path}: {source}")]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    /// The file is empty, cannot be parsed, or has a wrong checksum.
    #[error("snap: {path} is damaged: {reason}")]
    Broken { path: PathBuf, reason: String },
}

impl SnapError {
    /// Returns true if the operation failed for lack of space.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, SnapError::Io { source, .. } if is_disk_full(source))
    }
}

/// The snapshot files of a member, for reading only.
#[derive(Debug, Clone)]
pub struct SnapshotFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

/// The snapshot files of a running member.
#[derive(Debug, Clone)]
pub struct Snapshots(SnapshotFiles);

impl Snapshots {
    /// Opens the directory and creates it if necessary. Removes temporary files of interrupted saves and received
    /// snapshots.
    pub fn open(locked: &LockedDataDir) -> Result<Self, SnapError> {
        let files = SnapshotFiles::at(locked.disk().clone(), locked.snap_dir());
        files.disk.create_dir_all(&files.dir).map_err(|source| failed("create", &files.dir, source))?;
        for name in files.list()?.iter().filter(|name| name.starts_with("tmp")) {
            let path = files.dir.join(name);
            files.disk.remove(&path).map_err(|source| failed("remove", &path, source))?;
        }
        Ok(Self(files))
    }

    /// Saves a snapshot. The file gets its name after its content is durable, and the name is durable when this
    /// returns.
    pub fn save(&self, snapshot: &raftpb::Snapshot) -> Result<(), SnapError> {
        let metadata = snapshot.metadata.clone().unwrap_or_default();
        let name = file_name(metadata.term(), metadata.index());
        let data = Bytes::from(snapshot.encode_to_vec());
        let envelope = snappb::Snapshot { crc: Some(crc32c::crc32c(&data)), data: Some(data) };
        let temporary = self.0.dir.join(format!("tmp{name}"));
        let path = self.0.dir.join(name);
        let write = || {
            reach(Point::SnapSave);
            let file = self.0.disk.create(&temporary)?;
            file.write_at(&envelope.encode_to_vec(), 0)?;
            reach(Point::SnapWritten);
            file.sync_data()?;
            reach(Point::SnapSynced);
            self.0.disk.rename(&temporary, &path)?;
            reach(Point::SnapNamed);
            self.0.disk.sync_dir(&self.0.dir)?;
            reach(Point::SnapSaved);
            Ok(())
        };
        write().map_err(|source: io::Error| failed("save", &path, source))
    }

    /// Begins to save a snapshot in the background, and then to remove all but the newest `keep`. Returns the time that
    /// this took.
    pub fn begin_save(
        &self,
        snapshot: raftpb::Snapshot,
        keep: usize,
    ) -> io::Result<BackgroundWork<Result<Duration, SnapError>>> {
        let snapshots = self.clone();
        BackgroundWork::begin(&*self.0.disk, "raft-snapshot", move || {
            let start = Instant::now();
            snapshots.save(&snapshot)?;
            snapshots.purge(&snapshot.metadata.unwrap_or_default(), keep)?;
            Ok(start.elapsed())
        })
    }

    /// Returns the snapshot with this term and index, if its file is valid. The index alone is not enough, because a
    /// file of an earlier cluster may have it too.
    pub fn find(&self, term: u64, index: u64) -> Result<Option<raftpb::Snapshot>, SnapError> {
        self.newest(|metadata| (metadata.term(), metadata.index()) == (term, index))
    }

    /// Returns the newest valid snapshot that `is_wanted` accepts by its metadata. Members of 3.6 and older want the
    /// newest one that has a record in the log.
    pub fn newest(
        &self,
        is_wanted: impl Fn(&raftpb::SnapshotMetadata) -> bool,
    ) -> Result<Option<raftpb::Snapshot>, SnapError> {
        for name in self.0.names()?.iter().rev() {
            let path = self.0.dir.join(name);
            match self.0.load(&path) {
                Ok(snapshot) if is_wanted(&snapshot.metadata.clone().unwrap_or_default()) => return Ok(Some(snapshot)),
                Ok(_) => {}
                Err(SnapError::Broken { reason, .. }) => {
                    if self.0.load(&path).is_ok() {
                        let twice = io::Error::other("the disk returned different data when it was read again");
                        return Err(failed("read", &path, twice));
                    }
                    let broken = self.0.dir.join(format!("{name}.broken"));
                    tracing::warn!(path = %path.display(), reason, "set aside a damaged snapshot file");
                    self.0.disk.rename(&path, &broken).map_err(|source| failed("rename", &path, source))?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Removes all but the newest `keep` snapshot files up to `current`. 0 keeps all. This is `--max-snapshots`.
    ///
    /// Files of an earlier cluster may have higher terms. They do not count, or they would push out the current one.
    pub fn purge(&self, current: &raftpb::SnapshotMetadata, keep: usize) -> Result<(), SnapError> {
        let (mut names, current) = (self.0.names()?, file_name(current.term(), current.index()));
        names.retain(|name| *name <= current);
        let superfluous = if keep == 0 { 0 } else { names.len().saturating_sub(keep) };
        for name in &names[..superfluous] {
            let path = self.0.dir.join(name);
            reach(Point::SnapPurge);
            self.0.disk.remove(&path).map_err(|source| failed("remove", &path, source))?;
        }
        Ok(())
    }
}

impl SnapshotFiles {
    /// Uses the files in this directory.
    pub fn at(disk: Arc<dyn Disk>, dir: &Path) -> Self {
        Self { disk, dir: dir.to_owned() }
    }

    /// Returns the newest valid snapshot. Damaged files are skipped and not renamed.
    pub fn peek(&self) -> Result<Option<raftpb::Snapshot>, SnapError> {
        for name in self.names()?.iter().rev() {
            match self.read(name) {
                Err(SnapError::Broken { .. }) => {}
                read => return read.map(Some),
            }
        }
        Ok(None)
    }

    /// Reads the snapshot file of this name.
    pub fn read(&self, name: &str) -> Result<raftpb::Snapshot, SnapError> {
        self.load(&self.dir.join(name))
    }

    /// The names of the snapshot files, oldest first. Terms never decrease in a log, so sorting the names sorts the
    /// snapshots.
    fn names(&self) -> Result<Vec<String>, SnapError> {
        let mut names = self.list()?;
        names.retain(|name| {
            let digits = |part: &str| part.len() == 16 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
            name.strip_suffix(".snap")
                .and_then(|stem| stem.split_once('-'))
                .is_some_and(|(t, i)| digits(t) && digits(i))
        });
        Ok(names)
    }

    fn list(&self) -> Result<Vec<String>, SnapError> {
        self.disk.list(&self.dir).map_err(|source| failed("list", &self.dir, source))
    }

    fn load(&self, path: &Path) -> Result<raftpb::Snapshot, SnapError> {
        let broken = |reason: String| SnapError::Broken { path: path.to_owned(), reason };
        let file = self.disk.open_read_only(path).map_err(|source| failed("open", path, source))?;
        let bytes = read_all(&*file).map_err(|source| failed("read", path, source))?;
        let envelope = snappb::Snapshot::decode(bytes).map_err(|error| broken(error.to_string()))?;
        let data = envelope.data.filter(|data| !data.is_empty()).ok_or_else(|| broken("no data".into()))?;
        let crc = crc32c::crc32c(&data);
        if envelope.crc != Some(crc) {
            return Err(broken(format!("expected checksum {crc:08x}, found {:08x?}", envelope.crc)));
        }
        raftpb::Snapshot::decode(data).map_err(|error| broken(error.to_string()))
    }
}

/// The name of the snapshot file with this term and index.
pub fn file_name(term: u64, index: u64) -> String {
    format!("{term:016x}-{index:016x}.snap")
}

/// The name of a db file that came with the leader's snapshot at this index, and is not installed yet. It is the same
/// as in etcd.
pub fn received_db_name(index: u64) -> String {
    format!("{index:016x}.snap.db")
}

fn failed(action: &'static str, path: &Path, source: io::Error) -> SnapError {
    SnapError::Io { action, path: path.to_owned(), source }
}

fn read_all(file: &dyn DiskFile) -> io::Result<Bytes> {
    let stated = file.len()?;
    file.forget(stated)?;
    let length = usize::try_from(stated).map_err(io::Error::other)?;
    let mut bytes = vec![0; length.saturating_add(1)];
    let read = file.read_at(&mut bytes, 0)?;
    if read != length {
        return Err(io::Error::other(format!("the file has {length} bytes, but only {read} could be read")));
    }
    bytes.truncate(read);
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use forebay_proto::raftpb::{ConfState, SnapshotMetadata};

    use super::*;
    use crate::disk::sim::{Corruption, SimDisk};

    fn snapshot(term: u64, index: u64) -> raftpb::Snapshot {
        let conf_state = ConfState { voters: vec![7], auto_leave: Some(false), ..ConfState::default() };
        let metadata = SnapshotMetadata { conf_state: Some(conf_state), index: Some(index), term: Some(term) };
        raftpb::Snapshot { data: Some(Bytes::from_static(b"{}")), metadata: Some(metadata) }
    }

    #[test]
    fn k13_a_short_or_stale_read_does_not_mark_a_snapshot_file_as_broken() {
        let disk = SimDisk::new();
        disk.remember(512);
        let snapshots = opened(&disk);
        for index in [7, 9] {
            snapshots.save(&snapshot(2, index)).unwrap();
        }
        let mut refused = 0;
        for wrong in [0, 1, 20].map(Corruption::Short).into_iter().chain([Corruption::Old(0)]) {
            for read in 0.. {
                let disk = disk.killed();
                disk.misread_at(".snap", read, wrong);
                let newest = opened(&disk).newest(|_| true);
                if disk.misread_never() {
                    break;
                }
                let error = newest.expect_err("one read was wrong").to_string();
                assert!(error.contains("0000000000000002-0000000000000009.snap"), "{error}");
                assert_eq!(opened(&disk).newest(|_| true).unwrap(), Some(snapshot(2, 9)), "{wrong:?}, read {read}");
                refused += 1;
            }
        }
        assert!(refused > 4, "{refused}");
    }

    fn opened(disk: &SimDisk) -> Snapshots {
        let (db, wal) = (Path::new("/m/snap/db"), Path::new("/m/wal"));
        Snapshots::open(&LockedDataDir::lock(Arc::new(disk.clone()), db, wal).unwrap()).unwrap()
    }

    #[test]
    fn the_newest_snapshot_that_is_wanted_is_found() {
        let disk = SimDisk::new();
        let snapshots = opened(&disk);
        assert_eq!(snapshots.newest(|_| true).unwrap(), None);
        for (term, index) in [(2, 10), (3, 5), (10, 40), (10, 300)] {
            snapshots.save(&snapshot(term, index)).unwrap();
        }
        assert_eq!(snapshots.newest(|_| true).unwrap(), Some(snapshot(10, 300)));
        assert_eq!(snapshots.newest(|metadata| metadata.index() < 100).unwrap(), Some(snapshot(10, 40)));
        snapshots.purge(&snapshot(10, 300).metadata.unwrap(), 2).unwrap();
        let left = ["000000000000000a-0000000000000028.snap", "000000000000000a-000000000000012c.snap"];
        assert_eq!(disk.list(Path::new("/m/snap")).unwrap(), left);
    }

    #[test]
    fn files_of_an_earlier_cluster_do_not_push_out_the_current_snapshot() {
        let snapshots = opened(&SimDisk::new());
        for (term, index) in [(9, 500), (9, 600), (2, 10), (2, 20), (2, 30)] {
            snapshots.save(&snapshot(term, index)).unwrap();
        }
        snapshots.purge(&snapshot(2, 30).metadata.unwrap(), 2).unwrap();
        assert_eq!([10, 20, 30].map(|index| snapshots.find(2, index).unwrap().is_some()), [false, true, true]);
    }

    #[test]
    fn k12_a_damaged_file_is_set_aside_and_the_older_one_used() {
        let disk = SimDisk::new();
        opened(&disk).save(&snapshot(1, 1)).unwrap();
        opened(&disk).save(&snapshot(1, 2)).unwrap();
        let path = Path::new("/m/snap/0000000000000001-0000000000000002.snap");
        let whole = disk.contents(path).unwrap();
        let damaged = (0..whole.len() * 8)
            .map(|bit| {
                let mut bytes = whole.clone();
                bytes[bit / 8] ^= 1 << (bit % 8);
                bytes
            })
            .chain((0..whole.len()).map(|len| whole[..len].to_vec()));
        let mut set_aside = 0;
        for bytes in damaged {
            disk.put(path, bytes);
            let found = opened(&disk).newest(|_| true).unwrap();
            // The checksum is a varint. Bits beyond the 32nd have no meaning, so flipping them does no harm.
            let unharmed = found == Some(snapshot(1, 2));
            assert!(unharmed || found == Some(snapshot(1, 1)), "{found:?}");
            assert_eq!(disk.exists(&path.with_extension("snap.broken")), !unharmed);
            disk.remove(&path.with_extension("snap.broken")).ok();
            set_aside += usize::from(!unharmed);
        }
        assert!(set_aside > whole.len() * 8);
    }

    #[test]
    fn a_save_cut_short_leaves_the_older_snapshot() {
        for after in 0..5 {
            for survives in [false, true] {
                let disk = SimDisk::new();
                let snapshots = opened(&disk);
                snapshots.save(&snapshot(1, 1)).unwrap();
                disk.fail_after(after, io::ErrorKind::StorageFull);
                snapshots.save(&snapshot(1, 2)).unwrap_err();
                let disk = disk.crash(|| survives);
                let snapshots = opened(&disk);
                assert_eq!(snapshots.newest(|_| true).unwrap(), Some(snapshot(1, 1)));
                assert_eq!(disk.list(Path::new("/m/snap")).unwrap().len(), 1);
                snapshots.save(&snapshot(1, 3)).unwrap();
                assert_eq!(snapshots.newest(|_| true).unwrap(), Some(snapshot(1, 3)));
            }
        }
    }

    #[test]
    fn real_members_start_from_a_file_of_ours() {
        use crate::{
            disk::OsDisk,
            wal::tests::peers::{peer, run_etcd},
        };
        for release in ["3.4", "3.5", "3.7"] {
            let (Some(etcd), Some(etcdctl)) = (peer(release, "etcd"), peer(release, "etcdctl")) else { continue };
            let dir = tempfile::tempdir().unwrap();
            run_etcd(&etcd, &etcdctl, dir.path(), 30);
            let member = dir.path().join("member");
            let locked = LockedDataDir::lock(Arc::new(OsDisk), &member.join("snap/db"), &member.join("wal")).unwrap();
            let snapshots = Snapshots::open(&locked).unwrap();
            drop(locked);
            let mut snapshot = snapshots.newest(|_| true).unwrap().expect("30 keys and a snapshot count of 20");
            let conf_state = snapshot.metadata.as_ref().unwrap().conf_state.as_ref().unwrap();
            let member = MemberRecord {
                id: conf_state.voters[0],
                name: "m1".into(),
                peer_urls: vec!["http://127.0.0.1:1".into()],
                client_urls: vec!["http://127.0.0.1:2".into()],
                is_learner: false,
            };
            let cluster_version = Some(format!("{release}.0"));
            let membership = Membership { members: vec![member], removed: vec![5], cluster_version };
            snapshot.data = Some(membership.to_snapshot_data().into());
            snapshots.save(&snapshot).unwrap();
            // 3.4 and 3.5 read their members from the file, and end at once if they cannot.
            run_etcd(&etcd, &etcdctl, dir.path(), 3);
        }
    }
}
