//! `snapshot restore`: creates the data directory of a member of a new cluster from a snapshot.
//!
//! Keys, their history, leases, auth data, alarms and versions are those of the snapshot. The members are new, and so
//! are the IDs of the members and of the cluster. Every member of the new cluster must be restored from the same file.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::{Component, Path, PathBuf},
    sync::Arc,
};

use forebay_proto::{
    etcdserverpb::{AlarmMember, AlarmType, Metadata},
    raftpb::{ConfState, HardState, Snapshot, SnapshotMetadata},
    walpb,
};
use forebay_storage::{
    data_dir::{LockedDataDir, UnfinishedMarker},
    db::{Db, Options},
    disk::{OsDisk, create_dir_all_durably, if_possible},
    identity,
    schema::{self, MEMBERS, MEMBERS_REMOVED},
    snap::{MemberRecord, Membership, Snapshots},
    wal::{self, Wal},
};
use prost::Message as _;

use crate::{
    error::{Context as _, Error, Result},
    files, hashkv,
    ownership::{Ownership, outermost_missing},
};

/// A restore: the snapshot, and the member and cluster to create.
#[derive(Clone, Debug)]
pub struct Restore {
    /// A saved snapshot. With `skip_hash_check`, it may also be the db file of a stopped member.
    pub snapshot: PathBuf,
    /// The new data directory.
    pub data_dir: PathBuf,
    /// The directory for the log, if it must not be in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// This member's name in `initial_cluster`.
    pub name: String,
    /// This member's peer URLs. They must equal those in `initial_cluster`.
    pub peer_urls: Vec<String>,
    /// All members by name, with their peer URLs.
    pub initial_cluster: Vec<(String, Vec<String>)>,
    /// The cluster token. It gives clusters with the same URLs different IDs.
    pub token: String,
    /// If true, the SHA-256 digest of the snapshot may be missing or wrong.
    pub skip_hash_check: bool,
    /// The number of revisions to skip after the snapshot's last one, so that no client sees a revision twice.
    ///
    /// Skipped revisions are marked as compacted. This ends the watches of clients that saw revisions after the
    /// snapshot.
    pub bump_revision: u64,
}

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreReport {
    /// The ID of this member.
    pub member_id: u64,
    /// The ID of the cluster.
    pub cluster_id: u64,
    /// The last revision.
    pub revision: i64,
    /// The size of the db file in bytes.
    pub size: u64,
    /// The kinds of alarms that were raised when the snapshot was saved. They are raised in the new cluster too.
    pub alarms: BTreeSet<AlarmType>,
    /// True if the system refused to give the new directories to the owner of their parent.
    pub belongs_to_root: bool,
}

impl Restore {
    /// Runs the restore. After an error, the new files are removed.
    pub fn run(&self) -> Result<RestoreReport> {
        let cluster = Cluster::of(self)?;
        files::must_be_plain_file(&self.snapshot)?;
        let data_dir = without_missing_detours(&self.data_dir);
        files::must_be_empty(&data_dir)?;
        let wal_dir = self.wal_dir.as_deref().map_or_else(|| files::wal_dir(&data_dir), without_missing_detours);
        if self.wal_dir.is_some() && wal_dir.symlink_metadata().is_ok() {
            return Err(Error::refused_with(
                format!("wal-dir {wal_dir:?} exists"),
                "choose a directory that does not exist yet; existing data is never overwritten",
            ));
        }
        let existed = data_dir.exists();
        let member = data_dir.join("member");
        let made = [&member, &wal_dir].map(|path| outermost_missing(path));
        // Only one process can create the db file. The others stop here, and remove nothing.
        let snap_dir = files::snap_dir(&data_dir);
        let path = snap_dir.join("db");
        create_dir_all_durably(&OsDisk, &snap_dir).context("create", &snap_dir)?;
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).context("create", &path)?;
        let lock = || LockedDataDir::lock(Arc::new(OsDisk), &path, &wal_dir);
        let marker = UnfinishedMarker(&data_dir);
        let marked = marker.set().context("create", &marker.path());
        let locked = lock()?;
        let restored = marked.and_then(|()| self.write(&cluster, locked, file)).and_then(|mut restored| {
            for (path, parent) in &made {
                let given = Ownership::in_dir(parent).and_then(|owner| owner.give(path));
                restored.belongs_to_root |= given.is_err();
                if_possible(given).context("change the owner of", path)?;
            }
            marker.clear().context("remove", &marker.path())?;
            Ok(restored)
        });
        if restored.is_err()
            && let Ok(_locked) = lock()
        {
            // Report the first error, not those of the removal.
            let _ = fs::remove_dir_all(&wal_dir);
            let _ = fs::remove_dir_all(if existed { &member } else { &data_dir });
            let _ = marker.clear();
        }
        restored.map_err(|error| error.in_backup(&self.snapshot))
    }

    /// Fills the empty db file, and writes the log. The locks are held until both are complete.
    fn write(&self, cluster: &Cluster, dir: LockedDataDir, db_file: File) -> Result<RestoreReport> {
        copy_verified(&self.snapshot, db_file, dir.db_path(), self.skip_hash_check)?;
        let db = Db::open_locked(&dir, Options::default(), schema::KEY, &mut |_| {})?;
        // An empty or zeroed file opens as a new database, which would replace the cluster's data with nothing.
        if db.begin_read().bucket(schema::KEY)?.is_none() {
            return Err(Error::refused_with(
                format!("{} has no data of etcd", self.snapshot.display()),
                "the file is empty, or was not copied completely: use another copy. A snapshot cannot be read from a pipe",
            ));
        }
        // Damaged alarms are reported by `check`, and by the member's start.
        let alarms = schema::read_alarms(&db.begin_read()).unwrap_or_default().iter().map(AlarmMember::alarm).collect();
        let revision = self.rewrite(&db, cluster)?;
        cluster.write_log(&dir)?;
        Ok(RestoreReport {
            member_id: cluster.own,
            cluster_id: cluster.id,
            revision,
            size: db.size(),
            alarms,
            belongs_to_root: false,
        })
    }

    /// Changes the db file to that of a member of the new cluster, in one commit. Returns its last revision.
    fn rewrite(&self, db: &Db, cluster: &Cluster) -> Result<i64> {
        let (mut revision, _) = hashkv::revisions(&db.begin_read(), db.path())?;
        let mut txn = db.begin_write()?;
        schema::create(&mut txn)?;
        for bucket in [MEMBERS, MEMBERS_REMOVED] {
            txn.delete_bucket(bucket)?;
            txn.create_bucket_if_missing(bucket)?;
        }
        for member in &cluster.members {
            schema::member(member).put(&mut txn)?;
        }
        if self.bump_revision > 0 {
            revision = schema::bumped_revision(revision, self.bump_revision)
                .ok_or_else(|| Error::refused(format!("revision {revision} cannot be bumped that far")))?;
            schema::compacted_up_to(revision).iter().try_for_each(|value| value.put(&mut txn))?;
        }
        for value in
            schema::applied(cluster.commit(), FIRST_TERM).iter().chain([&schema::conf_state(&cluster.voters())])
        {
            value.put(&mut txn)?;
        }
        txn.commit()?;
        Ok(revision)
    }
}

/// Removes each `missing/..` from a path. With it, the path would not exist until `missing` is created, and the restore
/// would take an existing directory for its own.
fn without_missing_detours(path: &Path) -> PathBuf {
    let mut direct = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir && direct.file_name().is_some() && !direct.exists() {
            direct.pop();
        } else {
            direct.push(component);
        }
    }
    if direct.is_empty() { PathBuf::from(".") } else { direct }
}

/// The term of the first entries in a new cluster's log.
const FIRST_TERM: u64 = 1;

/// The new cluster.
struct Cluster {
    id: u64,
    own: u64,
    /// In ascending order of their IDs.
    members: Vec<MemberRecord>,
}

impl Cluster {
    fn of(restore: &Restore) -> Result<Self> {
        let mut members: Vec<MemberRecord> = Vec::new();
        for (name, urls) in &restore.initial_cluster {
            let mut peer_urls = urls.clone();
            peer_urls.sort_unstable();
            if let Some(url) = peer_urls.iter().find(|url| members.iter().any(|other| other.peer_urls.contains(url))) {
                return Err(Error::refused_with(
                    format!("initial cluster has duplicate url {url}"),
                    "give each member of --initial-cluster its own URL",
                ));
            }
            let id = identity::member_id(&peer_urls, &restore.token);
            members.push(MemberRecord { id, name: name.clone(), peer_urls, ..MemberRecord::default() });
        }
        members.sort_unstable_by_key(|member| member.id);
        let own = members.iter().find(|member| member.name == restore.name).ok_or_else(|| {
            Error::refused_with(
                format!("couldn't find local name {:?} in the initial cluster configuration", restore.name),
                "add it to --initial-cluster, or set --name to one of the members listed there",
            )
        })?;
        let mut advertised = restore.peer_urls.clone();
        advertised.sort_unstable();
        if advertised != own.peer_urls {
            return Err(Error::refused_with(
                format!(
                    "--initial-cluster has {}={} but missing from --initial-advertise-peer-urls={}",
                    own.name,
                    own.peer_urls.join(","),
                    advertised.join(",")
                ),
                "make the two the same",
            ));
        }
        let ids: Vec<u64> = members.iter().map(|member| member.id).collect();
        Ok(Self { id: identity::cluster_id(&ids), own: own.id, members })
    }

    fn voters(&self) -> ConfState {
        ConfState { voters: self.members.iter().map(|member| member.id).collect(), ..ConfState::default() }
    }

    /// The commit index: the log begins with one committed entry for each member.
    fn commit(&self) -> u64 {
        self.members.len() as u64
    }

    fn write_log(&self, dir: &LockedDataDir) -> Result<()> {
        let metadata = Metadata { node_id: Some(self.own), cluster_id: Some(self.id) };
        let options = wal::Options::default();
        let mut wal = Wal::create(dir, options, metadata.encode_to_vec().into())?;
        let first = self.members.first().map(|member| member.id);
        let hard_state = HardState { term: Some(FIRST_TERM), vote: first, commit: Some(self.commit()) };
        wal.append(Some(&hard_state), &wal::first_entries(&self.members), true)?;
        // Older releases need a snapshot file if the log has a snapshot record.
        let conf_state = ConfState { auto_leave: Some(false), ..self.voters() };
        let membership = Membership { members: self.members.clone(), ..Membership::default() };
        Snapshots::open(dir)?.save(&Snapshot {
            data: Some(membership.to_snapshot_data().into()),
            metadata: Some(SnapshotMetadata {
                conf_state: Some(conf_state.clone()),
                index: Some(self.commit()),
                term: Some(FIRST_TERM),
            }),
        })?;
        let record =
            walpb::Snapshot { index: Some(self.commit()), term: Some(FIRST_TERM), conf_state: Some(conf_state) };
        wal.save_snapshot(&record)?;
        Ok(())
    }
}

/// Copies the db file out of a snapshot, durably. The digest at the snapshot's end must be present and correct, unless
/// `skip_hash_check` is true.
fn copy_verified(from: &Path, mut target: File, to: &Path, skip_hash_check: bool) -> Result<()> {
    let (len, digest) = files::digest(from)?;
    if digest.is_none() && !skip_hash_check {
        return Err(Error::refused_with(
            "snapshot missing hash but --skip-hash-check=false",
            "a file copied from a data directory has no hash: give --skip-hash-check. A saved snapshot without a \
             hash is truncated: save it again",
        ));
    }
    let found = files::compute_digest(from, len, |chunk| target.write_all(chunk).context("write", to))?;
    if let Some(digest) = digest.filter(|digest| *digest != found && !skip_hash_check) {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        return Err(Error::refused_with(
            format!("{}: expected sha256 {}, got {}", from.display(), hex(&digest), hex(&found)),
            "the file was changed after it was saved: use another copy of it, or an older snapshot",
        ));
    }
    target.sync_all().context("sync", to)
}
