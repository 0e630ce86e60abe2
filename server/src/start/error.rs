//! The errors that keep a member from starting.

use std::{io, path::PathBuf};

use forebay_storage::{
    data_dir::{LockError, RESTORE_COMMAND, repair_hint},
    db,
};
use tonic::Status;

use crate::{auth::JwtError, membership::bootstrap::BootstrapError, raft, version::Version};

/// The reasons why a member cannot start. Each message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A directory of the member cannot be created or used.
    #[error(
        "cannot use {path} in the data directory: {source}; check --data-dir, and that this user may write to it and to \
         all its files; a systemd unit may also need ReadWritePaths="
    )]
    Directory {
        /// The file or directory.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// Another process uses the directory.
    #[error(
        "{0}: another member or a tool is using this data directory. Nothing was changed. Stop it first, or give \
         this member a --data-dir of its own"
    )]
    Locked(LockError),
    /// The db file cannot be used.
    #[error("{}{}", .0, remedy(.0.is_damage()))]
    Db(#[from] db::Error),
    /// The db file's content does not have etcd's format.
    #[error("the db file {path} is damaged: {reason}{}", remedy(true))]
    Damaged {
        /// The file or directory.
        path: PathBuf,
        /// The damage that was found.
        reason: String,
    },
    /// The db file does not exist, and the log no longer has the entries to rebuild it.
    #[error("the db file {0} is missing; if it was moved, move it back. Otherwise, {hint}", hint = repair_hint())]
    MissingDb(PathBuf),
    /// A newer release wrote the db file.
    #[error(
        "the db file {path} was written by a newer release: {reason}; start that release, run `etcdctl downgrade \
         enable {}.{}`, and stop it once `etcdctl downgrade` is done", Version::server().major, Version::server().minor
    )]
    Newer {
        /// The file or directory.
        path: PathBuf,
        /// The version that was found.
        reason: String,
    },
    /// The keys do not fit into memory.
    #[error(
        "the keys in {path} need {needed_mib} MiB of memory, but the limit is {limit_mib} MiB; start with \
         --memory-limit={}MiB or more, on a machine with that much memory", 2 * needed_mib
    )]
    Memory {
        /// The db file.
        path: PathBuf,
        /// The memory for all keys, without the values that can stay in the file.
        needed_mib: u64,
        /// The memory limit.
        limit_mib: u64,
    },
    /// Auth tokens cannot be created.
    #[error("{0}")]
    Tokens(#[from] JwtError),
    /// The cluster cannot be found.
    #[error("{0}")]
    Bootstrap(#[from] BootstrapError),
    /// The member would start an empty cluster inside another member's files.
    #[error("{0} is the directory `member` of a data directory; give the directory above it as --data-dir")]
    MemberDir(PathBuf),
    /// The log and the db file have no member in common.
    #[error(
        "the log in {log} and the db file {db} belong to different clusters; check --wal-dir and --data-dir. To use a \
         backup, run: {RESTORE_COMMAND}"
    )]
    ForeignLog {
        /// The directory of the log.
        log: PathBuf,
        /// The db file.
        db: PathBuf,
    },
    /// A tool has left this marker, so the data directory is incomplete.
    #[error(
        "{0} exists, so a restore or heal of this directory did not finish. Repeat it; a restore needs an empty \
         directory. If you have replaced the data in another way, delete that file"
    )]
    Unfinished(PathBuf),
    /// An incomplete restore is in this directory below the data directory, which has no data itself.
    #[error(
        "the member has no data, and the restore into {0} did not finish. Delete that directory, and restore again"
    )]
    UnfinishedRestoreBelow(PathBuf),
    /// Like [`StartError::UnfinishedRestoreBelow`], for a complete one. A member may have run on it.
    #[error(
        "the member has no data, but {0} has. Give that as --data-dir, or replace the data directory's `member` with \
         the one in it. For an empty cluster, move {0} away"
    )]
    RestoreBelow(PathBuf),
    /// The data directory has a newer log than `--wal-dir`. A restore without that flag leaves this.
    #[error(
        "{unused} has a newer log than --wal-dir {log}, by the times of the files. If a restore or heal wrote it, \
         move the old log away, and the new one to its place. Otherwise, as after a copy of the data directory, \
         move {unused} away"
    )]
    NewerLog {
        /// The configured directory of the log.
        log: PathBuf,
        /// The default directory of the log.
        unused: PathBuf,
    },
    /// The db file has data that is not safe to use without its log.
    #[error(
        "the db file {db} has data, but {log} has no log; check --wal-dir, and that its volume is mounted. If the log \
         is lost, replace the member: forebay utl heal --data-dir DIR --member ID --endpoints HOST:PORT of another \
         member. To continue alone from the db file, add --force-new-cluster. If a restore was interrupted, restore \
         again into a new directory"
    )]
    MissingLog {
        /// The directory of the log.
        log: PathBuf,
        /// The db file.
        db: PathBuf,
    },
    /// `--wal-dir` has no log, but the data directory has one.
    #[error(
        "--wal-dir {log} has no log, but {unused} has one; move its files there, or leave the flag out. If it is an \
         old copy, mount the volume of --wal-dir, or move the copy away"
    )]
    LogInDataDir {
        /// The configured directory of the log.
        log: PathBuf,
        /// The default directory of the log.
        unused: PathBuf,
    },
    /// The member would become an empty cluster with the ID of one whose other members have the data.
    #[error(
        "--force-new-cluster would remove the other members, but {0} has no data to continue with; check --data-dir, \
         and that its volume is mounted. For a new cluster without data, leave the flag out, and give a new \
         --data-dir and the new members in --initial-cluster"
    )]
    NothingToForce(PathBuf),
    /// The files belong to a member that was removed from its cluster. The text begins like etcd's, because Bitnami's
    /// start script waits for that.
    #[error(
        "the member has been permanently removed from the cluster, so {0} cannot rejoin; add a new member, and start \
         it with a new --data-dir"
    )]
    Removed(String),
    /// The member started but could not publish its attributes through the log.
    #[error("the member cannot publish itself: {}", .0.message())]
    Publish(Status),
    /// The member stopped before it could serve clients.
    #[error("{0}")]
    Failed(String),
    /// The log cannot be used.
    #[error("{}{}", .0, remedy(matches!(.0, raft::RaftError::Wal(error) if error.is_damage())))]
    Raft(#[from] raft::RaftError),
    /// The metrics cannot be registered, for example because two members in one process use the same registry.
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
}

impl From<LockError> for StartError {
    fn from(error: LockError) -> StartError {
        match error {
            LockError::Io { path, source, .. } => StartError::Directory { path, source },
            locked @ LockError::Locked { .. } => StartError::Locked(locked),
        }
    }
}

/// Advice for damaged files. A member never repairs damage by guessing, and never serves a damaged file.
fn remedy(is_damage: bool) -> String {
    match is_damage {
        true => format!("; `forebay utl check` finds any other damage; {}", repair_hint()),
        false => String::new(),
    }
}
