//! `check`: finds out if a db file, or all files of a member, are undamaged and agree with each other.

use std::{
    collections::{HashMap, HashSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use forebay_proto::{
    etcdserverpb::Metadata,
    mvccpb::KeyValue,
    raftpb::{ConfChange, EntryType, HardState},
    walpb,
};
use forebay_storage::{
    data_dir::UnfinishedMarker,
    db::{Db, ReadTxn},
    disk::{OsDisk, directory_of},
    schema::{self, BUCKETS, KEY, RevisionKey},
    snap::{self, Membership},
    wal::{
        WalError, is_abandoned,
        scan::{LogRecord, Scan, ScanStart},
    },
};
use prost::Message as _;

use crate::{
    error::{Error, Result},
    files, migrate,
};

/// The result of one check.
#[derive(Debug)]
pub struct Check {
    /// The name of the check.
    pub what: &'static str,
    /// A summary of the checked data, or the error that was found.
    pub found: Result<String>,
}

/// Runs all checks.
///
/// For a data directory, these are the db file, the log, and their agreement. `wal_dir` is the log's directory if it is
/// not in the data directory. For a single file, these are its digest, if it has one, and the database. Checks that
/// need the result of a failed check are left out.
#[must_use]
pub fn check(path: &Path, wal_dir: Option<&Path>, wait: Duration) -> Vec<Check> {
    let mut checks = Vec::new();
    let mut look = |what: &'static str, found: Result<String>| checks.push(Check { what, found });
    let db_path = files::db_path(path);
    if !path.is_dir() {
        look("digest", digest(path));
    }
    if UnfinishedMarker(path).path().exists() {
        look("marker", Err(Error::refused("a restore or heal of this directory did not finish")));
    }
    let (mut applied, mut membership) = (None, Membership::default());
    match files::open_read_only(&db_path, wait) {
        Err(_) if is_healed(path, wal_dir) => look("pages", Ok(format!("none: {HEALED}"))),
        Err(error) => look("pages", Err(error)),
        Ok(db) => {
            look("pages", Ok(pages(&db)));
            let txn = db.begin_read();
            look("buckets", buckets(&txn, &db_path));
            look("keys", keys(&txn, &db_path));
            applied = schema::read_applied(&txn).ok();
            membership = schema::read_membership(&txn).unwrap_or_default();
        }
    }
    if path.is_dir() {
        match log_of(path, wal_dir) {
            Err(error) => look("log", Err(error)),
            Ok(log) => {
                look("log", Ok(log.to_string()));
                if let Some((index, _)) = applied {
                    look("agreement", agreement(&db_path, index, &membership, &log));
                }
            }
        }
    }
    checks
}

/// Runs all checks and returns the first error.
pub fn must_be_whole(path: &Path, wal_dir: Option<&Path>, wait: Duration) -> Result<()> {
    check(path, wal_dir, wait).into_iter().try_for_each(|check| check.found.map(drop))
}

/// The description of a directory for which [`is_healed`] is true.
pub const HEALED: &str = "the member is new, and gets its data from the leader when it is started";

/// Returns true if a directory is as `heal` leaves it: it has no db file, and its member has neither voted nor received
/// an entry.
#[must_use]
pub fn is_healed(data_dir: &Path, wal_dir: Option<&Path>) -> bool {
    // An emptied segment reads like an unused log, but names no member.
    let is_unused =
        |log: Log| log.metadata.node_id() != 0 && log.last == 0 && log.state.term() == 0 && log.torn.is_none();
    files::db_path(data_dir).try_exists().is_ok_and(|exists| !exists)
        && data_dir.is_dir()
        && !UnfinishedMarker(data_dir).path().exists()
        && log_of(data_dir, wal_dir).is_ok_and(is_unused)
}

fn digest(path: &Path) -> Result<String> {
    let (len, expected) = files::digest(path)?;
    // A shorter file is no db file at all, which the check of the pages reports.
    if len > files::DB_SIZE_UNIT && len % files::DB_SIZE_UNIT != 0 {
        return Err(Error::refused_with(
            format!("{}: no db file or snapshot has {len} bytes", path.display()),
            "the file was cut off or changed: use another copy of it, or an older snapshot",
        ));
    }
    let Some(expected) = expected else {
        return Ok("none: a file of a data directory, not a saved snapshot".to_owned());
    };
    if files::compute_digest(path, len, |_| Ok(()))? == expected {
        return Ok(format!("sha256 matches {len} bytes"));
    }
    Err(Error::refused_with(
        format!("{}: the sha256 in its last {} bytes does not match its content", path.display(), files::DIGEST),
        "the file was changed after it was saved: use another copy of it, or an older snapshot",
    ))
}

fn pages(db: &Db) -> String {
    format!("{} bytes, {} of them in use, txid {}", db.size(), db.size_in_use(), db.txid())
}

fn buckets(txn: &ReadTxn, path: &Path) -> Result<String> {
    let names = txn.buckets()?;
    if let Some(missing) = BUCKETS.iter().find(|bucket| !names.iter().any(|name| name == *bucket)) {
        return Err(Error::refused_with(
            format!("{}: expected bucket {}, found none", path.display(), missing.escape_ascii()),
            "this is not an etcd database",
        ));
    }
    let wrong = || Error::schema(path);
    let leases = schema::read_leases(txn).map_err(wrong())?.len();
    let alarms = schema::read_alarms(txn).map_err(wrong())?.len();
    let auth = schema::read_auth(txn).map_err(wrong())?;
    let membership = schema::read_membership(txn).map_err(wrong())?;
    let (index, term) = schema::read_applied(txn).map_err(wrong())?;
    schema::read_conf_state(txn).map_err(wrong())?;
    schema::read_compactions(txn).map_err(wrong())?;
    let version = schema::read_storage_version(txn).map_err(wrong())?;
    version.as_deref().map_or(Ok(()), |version| migrate::must_be_known(path, version))?;
    Ok(format!(
        "index {index} in term {term}, {} members, {leases} leases, {alarms} alarms, {} users, {} roles, storage version \
         {}",
        membership.members.len(),
        auth.users.len(),
        auth.roles.len(),
        version.as_deref().unwrap_or("3.5 or older")
    ))
}

/// Checks that the versions of each key form a possible history.
fn keys(txn: &ReadTxn, path: &Path) -> Result<String> {
    let (scheduled, finished) = schema::read_compactions(txn).map_err(Error::schema(path))?;
    let compacted = scheduled.max(finished).unwrap_or(0);
    // The create revision and the version of each key that is not deleted.
    let mut live: HashMap<Vec<u8>, (i64, i64)> = HashMap::new();
    let (mut versions, mut last) = (0u64, 0);
    let mut wrong: Option<(String, String)> = None;
    if let Some(bucket) = txn.bucket(KEY)? {
        bucket.for_each(|key, value| {
            if wrong.is_none() {
                wrong =
                    version(key, value, compacted, &mut live).err().map(|why| (key.escape_ascii().to_string(), why));
            }
            last = RevisionKey::parse(key).map_or(last, |(main, _, _)| main);
            versions += 1;
        })?;
    }
    if let Some((key, why)) = wrong {
        return Err(Error::refused_with(
            format!("{}: bucket key, key {key}: {why}", path.display()),
            "in a cluster, remove the member, empty its data directory and add it again; for a single member, restore \
             a snapshot",
        ));
    }
    Ok(format!("{} keys, {versions} versions, revision {last}, compacted at {compacted}", live.len()))
}

fn version(key: &[u8], value: &[u8], compacted: i64, live: &mut HashMap<Vec<u8>, (i64, i64)>) -> Result<(), String> {
    let (main, sub, tombstone) = RevisionKey::parse(key).ok_or("expected a revision as key")?;
    if main < 1 || sub < 0 {
        return Err(format!("expected a revision above 0, found {main} {sub}"));
    }
    // A restore with a bumped revision writes such an empty value.
    if value.is_empty() {
        return Ok(());
    }
    let record = KeyValue::decode(value).map_err(|error| format!("expected a KeyValue, found {error}"))?;
    if tombstone {
        live.remove(&record.key[..]);
        return Ok(());
    }
    let (create, version) = (record.create_revision, record.version);
    if record.mod_revision != main || create > main || version < 1 {
        return Err(format!(
            "expected mod revision {main}, found created {create}, mod {}, version {version}",
            record.mod_revision
        ));
    }
    let expected = match live.get(&record.key[..]) {
        Some((create, version)) => Some((*create, version + 1)),
        None if version == 1 => Some((main, 1)),
        // Earlier versions of this key were compacted.
        None if create <= compacted => None,
        None => {
            return Err(format!("expected the first version of a key created at {create}, found version {version}"));
        }
    };
    if let Some(expected) = expected.filter(|expected| *expected != (create, version)) {
        return Err(format!("expected created and version to be {expected:?}, found {:?}", (create, version)));
    }
    live.insert(record.key.to_vec(), (create, version));
    Ok(())
}

/// A summary of a log.
#[derive(Debug, Default)]
struct Log {
    metadata: Metadata,
    state: HardState,
    /// The index before the first entry, according to the first record that has an index.
    first: Option<u64>,
    last: u64,
    entries: u64,
    /// The snapshot records, without abandoned ones.
    snapshots: Vec<walpb::Snapshot>,
    /// The IDs of all members that the log mentions.
    members: HashSet<u64>,
    /// True if a snapshot record lists the voters, which it does since etcd 3.5.
    has_conf_state: bool,
    torn: Option<(PathBuf, u64)>,
}

impl std::fmt::Display for Log {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { metadata, state, last, entries, torn, .. } = self;
        write!(
            f,
            "member {:x} of cluster {:x}, {entries} entries up to index {last}, committed {}, term {}",
            metadata.node_id(),
            metadata.cluster_id(),
            state.commit(),
            state.term()
        )?;
        match torn {
            Some((path, offset)) => write!(f, "; torn at {} byte {offset}: cut off at the next start", path.display()),
            None => Ok(()),
        }
    }
}

/// Reads the log of a data directory.
fn log_of(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Log> {
    let usual = files::wal_dir(data_dir);
    if wal_dir.is_none() && usual.try_exists().is_ok_and(|exists| !exists) {
        return Err(Error::refused_with(
            format!("{} does not exist", usual.display()),
            "if the member has --wal-dir, give it here too; otherwise its log is lost, and `forebay utl heal` refills it",
        ));
    }
    log(wal_dir.unwrap_or(&usual))
}

fn log(dir: &Path) -> Result<Log> {
    let mut log = Log::default();
    let mut metadata: Option<Vec<u8>> = None;
    let mut term = 0;
    let wrong = |expected: String, found: String| Err((expected, found));
    let end = Scan::new(Arc::new(OsDisk), dir).run(ScanStart::Start, &mut |_, record| {
        match record {
            LogRecord::Crc(_) => {}
            LogRecord::Metadata(bytes) => {
                if metadata.as_ref().is_some_and(|metadata| metadata != bytes) {
                    return wrong("the metadata of the segments before".into(), "another".into());
                }
                metadata = Some(bytes.to_vec());
                log.metadata = Metadata::decode(bytes)
                    .map_err(|error| ("the ids of member and cluster".to_owned(), error.to_string()))?;
                log.members.insert(log.metadata.node_id());
            }
            LogRecord::State(state) => {
                if (state.term(), state.commit()) < (log.state.term(), 0) || state.commit() < log.state.commit() {
                    return wrong(format!("a state not before {:?}", log.state), format!("{state:?}"));
                }
                log.state = state;
            }
            LogRecord::Snapshot(snapshot) => {
                if log.entries == 0 {
                    log.first = Some(snapshot.index());
                }
                log.last = log.last.max(snapshot.index());
                log.has_conf_state |= snapshot.conf_state.is_some();
                log.members.extend(snapshot.conf_state.iter().flat_map(|conf_state| &conf_state.voters));
                log.snapshots.push(snapshot);
            }
            LogRecord::Entry(entry) => {
                let index = entry.index();
                if log.entries == 0 {
                    let before = index.saturating_sub(1);
                    log.first = Some(log.first.map_or(before, |first| first.min(before)));
                    log.last = log.last.max(before);
                }
                if index > log.last.saturating_add(1) {
                    return wrong(format!("an entry up to index {}", log.last + 1), format!("index {index}"));
                }
                if index > log.last && entry.term() < term {
                    return wrong(format!("a term from {term} on"), format!("term {}", entry.term()));
                }
                if index <= log.last {
                    log.snapshots.retain(|snapshot| !is_abandoned(snapshot, log.state.commit(), index));
                }
                (log.last, term) = (index, entry.term());
                log.entries += 1;
                if entry.r#type() == EntryType::EntryConfChange {
                    log.members.extend(ConfChange::decode(entry.data()).map(|change| change.node_id()));
                }
            }
        }
        Ok(())
    })?;
    let (commit, last) = (log.state.commit(), log.last);
    if commit > last {
        return Err(WalError::CommitBeyondLog { path: end.path, offset: end.offset, commit, last }.into());
    }
    log.torn = end.is_torn.then_some((end.path, end.offset));
    Ok(log)
}

/// Checks that the log continues a db file with this index and these members.
fn agreement(path: &Path, index: u64, stored: &Membership, log: &Log) -> Result<String> {
    let (first, last) = (log.first.unwrap_or(0), log.last);
    let mut ids = stored.members.iter().map(|member| &member.id).chain(&stored.removed);
    // A restore by etcdctl 3.4 leaves the backup's members in the db file, until the new ones publish themselves.
    let is_just_restored = !log.has_conf_state && index == log.members.len() as u64;
    // A member begins at this snapshot. If the leader has sent it, its db file may still wait to be installed.
    let start =
        log.snapshots.iter().map(walpb::Snapshot::index).filter(|at| *at <= log.state.commit()).max().unwrap_or(0);
    let is_received = || directory_of(path).join(snap::received_db_name(start)).exists();
    let problem = if !(first..=last).contains(&index) {
        format!("expected an index that the log knows, {first} to {last}, found {index}")
    } else if index < start && !is_received() {
        format!("expected an index from the log's last snapshot on, {start} to {last}, found {index}")
    } else if !stored.members.is_empty() && !is_just_restored && !ids.any(|id| log.members.contains(id)) {
        format!("expected members of cluster {:x}, found only others", log.metadata.cluster_id())
    } else {
        return Ok(format!("the db file is at index {index}, the log goes from {first} to {last}"));
    };
    Err(Error::refused_with(
        format!("{}: {problem}", path.display()),
        "the db file and the log belong to different members, or one of them is older than the other: restore a \
         snapshot into a new --data-dir, or add the member to its cluster again",
    ))
}
