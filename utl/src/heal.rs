//! The file operations of `heal`: replaces the files of a damaged member by those of a new member, which then gets its
//! data from the others.
//!
//! A member that lost a part of its log may have cast votes or acknowledged writes in that part. If it continued under
//! its old ID, a term could have two leaders, or an acknowledged write could be lost. So the cluster removes the old
//! member permanently. The new member has another ID, under which it has neither voted nor acknowledged anything.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt as _, symlink},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use forebay_proto::etcdserverpb::Metadata;
use forebay_storage::{
    data_dir::{LockedDataDir, UnfinishedMarker, data_dir_below, is_member_dir},
    db,
    disk::{Disk as _, OsDisk, create_dir_all_durably, directory_of, sync_dir_if_possible},
    schema,
    wal::{
        self, Wal, WalError,
        scan::{LogRecord, Scan, ScanStart},
    },
};
use prost::Message as _;
use rustix::fs::{Access, AtFlags, CWD, StatxAttributes, StatxFlags, access, statx};

use crate::{
    check,
    error::{Context as _, Error, Result},
    files,
    ownership::Ownership,
};

/// The files of a stopped member.
#[derive(Clone, Debug)]
pub struct Files {
    /// The member's data directory.
    pub data_dir: PathBuf,
    /// The directory of the log, if it is not in the data directory.
    pub wal_dir: Option<PathBuf>,
}

/// The IDs of a member and its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The member's ID.
    pub member_id: u64,
    /// The cluster's ID.
    pub cluster_id: u64,
}

impl Files {
    fn wal_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| files::wal_dir(&self.data_dir))
    }

    /// Takes a log that is a link in the member's directory as one in a directory of its own, so that the link stays.
    #[must_use]
    pub fn with_linked_log(self) -> Files {
        let linked = Some(self.wal_dir()).filter(|dir| dir.is_symlink());
        Files { wal_dir: self.wal_dir.or(linked), ..self }
    }

    /// Returns the first damage found, if there is any. Fails if the member is running, or if this user may not read
    /// the files.
    pub fn damage(&self, wait: Duration) -> Result<Option<Error>> {
        if !self.data_dir.is_dir() {
            return Err(Error::refused(format!("{} is not a directory", self.data_dir.display())));
        }
        if is_member_dir(&self.data_dir) {
            return Err(Error::refused_with(
                format!("{} is the directory `member` of a data directory", self.data_dir.display()),
                "give the directory above it as --data-dir; nothing was changed",
            ));
        }
        if self.is_inside_member_dir() {
            return Err(Error::refused_with(
                format!("{} is a part of a data directory", self.data_dir.display()),
                "give the directory that contains `member` as --data-dir; nothing was changed",
            ));
        }
        let wrong = check::check(&self.data_dir, Some(&self.wal_dir()), wait).into_iter().filter_map(|c| c.found.err());
        let (unseen, damage): (Vec<_>, Vec<_>) = wrong.partition(is_no_damage);
        unseen.into_iter().next().map_or_else(|| Ok(damage.into_iter().next()), Err)
    }

    /// Returns true if the data directory is a member's directory `snap`, or that of its log.
    fn is_inside_member_dir(&self) -> bool {
        let has_log = self.wal_dir.is_none() && wal::written_at(&self.data_dir).is_some();
        (has_log || self.data_dir.join("db").is_file()) && !self.data_dir.join("member").exists()
    }

    /// Returns true if the files are those of [`Files::begin_anew`], and their member has not run yet.
    #[must_use]
    pub fn is_healed(&self) -> bool {
        check::is_healed(&self.data_dir, self.wal_dir.as_deref())
    }

    /// Returns a data directory directly below this one, if this one has no member.
    #[must_use]
    pub fn data_dir_below(&self) -> Option<PathBuf> {
        if self.data_dir.join("member").exists() || self.is_unfinished() {
            return None;
        }
        data_dir_below(&self.data_dir)
    }

    /// Reads the IDs of the member from its log. Returns `None` if no segment's metadata can be read.
    #[must_use]
    pub fn identity(&self) -> Option<Identity> {
        let scan = Scan::new(Arc::new(OsDisk), self.wal_dir());
        [ScanStart::Start, ScanStart::Index(u64::MAX)].into_iter().find_map(|from| {
            let mut found = None;
            // The rest of the log may be damaged, so ignore its errors.
            let _ = scan.run(from, &mut |_, record| match record {
                LogRecord::Metadata(bytes) => {
                    found = Metadata::decode(bytes).ok().filter(|metadata| metadata.node_id() != 0);
                    Err(Default::default())
                }
                _ => Ok(()),
            });
            found.map(|found| Identity { member_id: found.node_id(), cluster_id: found.cluster_id() })
        })
    }

    /// Returns true if the db file can be read, and has members, but not this one.
    #[must_use]
    pub fn belongs_to_others(&self, member_id: u64) -> bool {
        let db = files::open_read_only(&files::db_path(&self.data_dir), Duration::from_millis(1));
        let members = db.ok().and_then(|db| schema::read_membership(&db.begin_read()).ok()).unwrap_or_default().members;
        !members.is_empty() && members.iter().all(|member| member.id != member_id)
    }

    /// Refuses a directory `member` that [`Files::begin_anew`] cannot rename.
    pub fn check_member_dir(&self) -> Result<()> {
        let Ok(dir) = self.data_dir.join("member").canonicalize() else { return Ok(()) };
        check_renamable(&dir, "move its content into a directory `member` below it, and mount it as the data directory")
    }

    /// Refuses a directory of the log that [`Files::begin_anew`] cannot or must not rename.
    pub fn check_wal_dir(&self) -> Result<()> {
        let Some(dir) = self.wal_dir.as_ref().and_then(|dir| dir.canonicalize().ok()) else { return Ok(()) };
        check_renamable(
            &dir,
            "move the log into a directory below it, and give that as --wal-dir here and to the member",
        )?;
        let paths: Vec<PathBuf> =
            fs::read_dir(&dir).context("list", &dir)?.flatten().map(|entry| entry.path()).collect();
        let is_of_log =
            |path: &PathBuf| path.extension().is_some_and(|end| ["wal", "tmp", "broken"].iter().any(|own| end == *own));
        let has_log = paths.iter().any(is_of_log);
        match paths.iter().find(|path| path.is_dir() || !has_log) {
            Some(inner) => Err(Error::refused_with(
                format!("{} is not the directory of a log: it contains {}", dir.display(), inner.display()),
                "give the member's own --wal-dir; nothing was changed",
            )),
            None => Ok(()),
        }
    }

    /// Locks the files, so that no member can start on them.
    pub fn lock(&self, wait: Duration) -> Result<LockedDataDir> {
        files::lock(&self.data_dir, &self.wal_dir(), wait)
    }

    /// Renames the old files and creates the files of a new member without data. Returns the new paths of the old
    /// files.
    ///
    /// `locked` is the value that [`Files::lock`] returned.
    pub fn begin_anew(&self, locked: LockedDataDir, identity: Identity) -> Result<Vec<PathBuf>> {
        let mut set_aside = Vec::new();
        let snap_dir = files::snap_dir(&self.data_dir);
        // A link stays, so that the new files are on the same disk as the old ones.
        let behind_link = |dir: &PathBuf| match dir.components().as_path().is_symlink() {
            true => dir.canonicalize().unwrap_or_else(|_| dir.clone()),
            false => dir.clone(),
        };
        let member_dir = behind_link(&self.data_dir.join("member"));
        let owner = self.owner(&member_dir).context("look at", &self.data_dir)?;
        let target = Files { data_dir: self.data_dir.clone(), wal_dir: self.wal_dir.as_ref().map(behind_link) };
        let marker = UnfinishedMarker(&self.data_dir);
        // If `member` is a link, the user may be allowed to write only behind it.
        let can_mark = access(&self.data_dir, Access::WRITE_OK).is_ok();
        if can_mark {
            marker.set().context("create", &marker.path())?;
        }
        for path in [Some(member_dir.clone()), target.wal_dir.clone()].into_iter().flatten() {
            if path.exists() {
                let aside = aside_names(&path).find(|aside| !aside.exists()).expect("the names do not end");
                fs::rename(&path, &aside).context("rename", &path)?;
                let parent = directory_of(&path);
                sync_dir_if_possible(&OsDisk, parent).context("sync", parent)?;
                set_aside.push(aside);
            }
        }
        for dir in [&member_dir, &snap_dir] {
            create_dir_all_durably(&OsDisk, dir).context("create", dir)?;
        }
        // A link in the member's directory was set aside with it.
        if let (Some(link), Some(dir)) = (&self.wal_dir, &target.wal_dir)
            && link != dir
            && !link.components().as_path().is_symlink()
        {
            symlink(dir, link.components().as_path()).context("create", link)?;
        }
        let metadata = Metadata { node_id: Some(identity.member_id), cluster_id: Some(identity.cluster_id) };
        let metadata = metadata.encode_to_vec().into();
        Wal::create(&target.lock(Duration::from_secs(1))?, wal::Options::default(), metadata)?;
        for path in [member_dir, target.wal_dir()] {
            owner.give(&path).context("change the owner of", &path)?;
        }
        if can_mark {
            marker.clear().context("remove", &marker.path())?;
        }
        drop(locked);
        Ok(set_aside)
    }

    /// Returns true if a command was interrupted while it created the member's files.
    #[must_use]
    pub fn is_unfinished(&self) -> bool {
        UnfinishedMarker(&self.data_dir).path().exists()
    }

    /// Finds the user that runs the member, who must be able to use the new files.
    fn owner(&self, member_dir: &Path) -> io::Result<Ownership> {
        // An interrupted run may have set the member's files aside, and left directories of root in their place.
        let mut dirs = Vec::new();
        if self.is_unfinished() {
            dirs.extend(aside_names(member_dir).take_while(|dir| dir.exists()));
        }
        dirs.push(member_dir.to_owned());
        let of_dir = |dir: &PathBuf| {
            // etcdutl gives a db file that it has defragmented to its own user, who is often root.
            let owners = [Ownership::of_db(&dir.join("snap/db")).ok(), Ownership::in_dir(dir).ok()];
            owners.into_iter().flatten().find(|owner| !owner.is_root()).or(owners[0])
        };
        dirs.iter().rev().find_map(of_dir).map_or_else(|| Ownership::in_dir(&self.data_dir), Ok)
    }
}

/// Returns the free bytes of a disk on which the files that were set aside leave little room. The new member needs as
/// much space as they have, and the same again for a snapshot or a defragmentation.
#[must_use]
pub fn scarce_space_beside(aside: &Path) -> Option<u64> {
    OsDisk.space(aside).ok().map(|space| space.free).filter(|free| *free < 2 * size_with_content(aside))
}

/// Returns the ID of another process that has the db file of a directory that was set aside open. An etcd opens that
/// file, waits for its lock, and would then run on it beside the new log. Other containers cannot be seen.
#[must_use]
pub fn process_with_old_db(aside: &Path) -> Option<u32> {
    let inode = |path: PathBuf| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    let db = inode(aside.join("snap/db"))?;
    let has_db = |process: &u32| {
        let mut descriptors = fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten();
        // The name is compared first, because a file on a dead network disk would block.
        descriptors
            .any(|fd| fs::read_link(fd.path()).is_ok_and(|to| to.ends_with("db")) && inode(fd.path()) == Some(db))
    };
    let processes = fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    processes.filter(|process| *process != std::process::id()).find(has_db)
}

fn size_with_content(path: &Path) -> u64 {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => {
            fs::read_dir(path).into_iter().flatten().flatten().map(|entry| size_with_content(&entry.path())).sum()
        }
        found => found.map_or(0, |found| found.len()),
    }
}

/// Refuses a directory that cannot be set aside. `if_mounted` is the advice for a mount point.
fn check_renamable(dir: &Path, if_mounted: &'static str) -> Result<()> {
    if is_mount_point(dir)? {
        let problem = format!("{} is a mount point, so it cannot be set aside", dir.display());
        return Err(Error::refused_with(problem, if_mounted));
    }
    access(dir.join(".."), Access::WRITE_OK).map_err(|error| {
        let problem = format!("{} cannot be set aside: {error}", dir.display());
        Error::refused_with(problem, "run this command as a user who may write the directory above it")
    })
}

fn is_mount_point(dir: &Path) -> Result<bool> {
    // A bind mount has the device of its parent. Only Linux 5.8 and later tell it apart.
    let status = statx(CWD, dir, AtFlags::empty(), StatxFlags::empty());
    let is_mount_root = status.is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT));
    let device = |path: &Path| fs::metadata(path).map(|file| file.dev()).context("look at", path);
    Ok(is_mount_root || device(dir)? != device(&dir.join(".."))?)
}

/// Returns true if the files could not be checked because another process uses them or this user may not read them.
fn is_no_damage(error: &Error) -> bool {
    match error {
        Error::Lock(_) | Error::Db(db::Error::Locked { .. }) | Error::Wal(WalError::Locked { .. }) => true,
        Error::Io { source, .. }
        | Error::Db(db::Error::Io { source, .. })
        | Error::Wal(WalError::Io { source, .. }) => source.kind() == io::ErrorKind::PermissionDenied,
        _ => false,
    }
}

/// The names for a path that is set aside, in the order of their use: with `.damaged`, and then with a number too.
fn aside_names(path: &Path) -> impl Iterator<Item = PathBuf> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let ends = std::iter::once(String::new()).chain((2u64..).map(|n| format!(".{n}")));
    ends.map(move |end| path.with_file_name(format!("{name}.damaged{end}")))
}
