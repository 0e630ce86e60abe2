//! The schema of etcd's db file: ten buckets and the encoding of their values.
//!
//! Functions for writing return a [`Value`]. Functions for reading take a read transaction and return typed data.

mod auth;
mod hashes;
mod lost_data;
mod revision_key;
mod status;

use std::fmt::Write as _;

use bytes::Bytes;
use forebay_proto::{etcdserverpb::AlarmMember, leasepb, raftpb::ConfState};
use prost::Message as _;

use crate::{
    db::{self, ReadTxn, WriteTxn},
    snap::{MemberRecord, Membership, member_from_json, member_json},
};

pub use auth::{Auth, auth_enabled, auth_revision, read_auth, read_auth_revision, role, user, user_of};
pub use hashes::{hash, hash_as_dumped, snapshot_hash};
pub use lost_data::{check_last_written, lost_bucket};
pub use revision_key::RevisionKey;
pub use status::{Status, read_status};

/// All versions of all keys, by revision.
pub const KEY: &[u8] = b"key";
/// Data about the file itself, such as the consistent index.
pub const META: &[u8] = b"meta";
/// Leases by id.
pub const LEASE: &[u8] = b"lease";
/// Raised alarms.
pub const ALARM: &[u8] = b"alarm";
/// The auth status and the auth revision.
pub const AUTH: &[u8] = b"auth";
/// Users by name.
pub const AUTH_USERS: &[u8] = b"authUsers";
/// Roles by name.
pub const AUTH_ROLES: &[u8] = b"authRoles";
/// Members by id.
pub const MEMBERS: &[u8] = b"members";
/// The IDs of removed members.
pub const MEMBERS_REMOVED: &[u8] = b"members_removed";
/// The cluster version and the state of a downgrade.
pub const CLUSTER: &[u8] = b"cluster";

/// All buckets of a file. They are created at the first start.
pub const BUCKETS: [&[u8]; 10] =
    [ALARM, AUTH, AUTH_ROLES, AUTH_USERS, CLUSTER, KEY, LEASE, MEMBERS, MEMBERS_REMOVED, META];

const CONSISTENT_INDEX: &[u8] = b"consistent_index";
const TERM: &[u8] = b"term";
const CONF_STATE: &[u8] = b"confState";
const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
/// The key of [`storage_version`] in bucket [`META`].
pub const STORAGE_VERSION: &[u8] = b"storageVersion";
const CLUSTER_VERSION: &[u8] = b"clusterVersion";
/// This key is ours. etcd keeps it and ignores it.
const LAST_WRITTEN: &[u8] = b"forebayLastWritten";
const DOWNGRADE: &[u8] = b"downgrade";
const AUTH_ENABLED: &[u8] = b"authEnabled";
const AUTH_REVISION: &[u8] = b"authRevision";

/// A value with its bucket and key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The bucket.
    pub bucket: &'static [u8],
    /// The key in it.
    pub key: Vec<u8>,
    /// The value.
    pub value: Vec<u8>,
}

impl Value {
    fn new(bucket: &'static [u8], key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Value {
        Value { bucket, key: key.into(), value: value.into() }
    }

    /// Writes the value.
    pub fn put(&self, txn: &mut WriteTxn<'_>) -> db::Result<()> {
        txn.bucket(self.bucket)?.put(&self.key, &self.value)
    }
}

/// An error while reading the schema's data.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file itself cannot be read.
    #[error(transparent)]
    Db(#[from] db::Error),
    /// A value does not have the format that etcd writes.
    #[error("bucket {bucket}, key {key}: expected {expected}")]
    Malformed {
        /// The bucket.
        bucket: String,
        /// The key in it.
        key: String,
        /// The expected format of the value.
        expected: &'static str,
    },
    /// The last revision that was written is missing.
    #[error("revision {written} was written to it, but it ends at {last}: the disk lost a write")]
    Lost {
        /// The last revision that was written.
        written: i64,
        /// The last revision that the file contains.
        last: i64,
    },
}

fn malformed(bucket: &[u8], key: &[u8], expected: &'static str) -> Error {
    Error::Malformed { bucket: bucket.escape_ascii().to_string(), key: key.escape_ascii().to_string(), expected }
}

/// Creates the buckets and the auth revision if they are missing. Every file has them from the first start.
pub fn create(txn: &mut WriteTxn<'_>) -> db::Result<()> {
    for bucket in BUCKETS {
        txn.create_bucket_if_missing(bucket)?;
    }
    if txn.bucket(AUTH)?.get(AUTH_REVISION)?.is_none() {
        Value::new(AUTH, AUTH_REVISION, 1u64.to_be_bytes()).put(txn)?;
    }
    Ok(())
}

/// The index and term of the last applied entry.
pub fn applied(index: u64, term: u64) -> [Value; 2] {
    [Value::new(META, CONSISTENT_INDEX, index.to_be_bytes()), Value::new(META, TERM, term.to_be_bytes())]
}

/// The highest key that was ever written to bucket [`KEY`].
pub fn last_written(key: &RevisionKey) -> Value {
    Value::new(META, LAST_WRITTEN, &**key)
}

/// The conf state at the last applied entry, in the JSON of Go.
pub fn conf_state(conf_state: &ConfState) -> Value {
    let list = |ids: &[u64]| ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    let mut json = format!("{{\"voters\":[{}]", list(&conf_state.voters));
    for (name, ids) in [
        ("learners", &conf_state.learners),
        ("voters_outgoing", &conf_state.voters_outgoing),
        ("learners_next", &conf_state.learners_next),
    ] {
        if !ids.is_empty() {
            write!(json, ",\"{name}\":[{}]", list(ids)).expect("a string takes everything");
        }
    }
    write!(json, ",\"auto_leave\":{}}}", conf_state.auto_leave()).expect("a string takes everything");
    Value::new(META, CONF_STATE, json)
}

/// The revision of the last accepted compaction.
pub fn scheduled_compaction(revision: i64) -> Value {
    Value::new(META, SCHEDULED_COMPACTION, &*RevisionKey::new(revision, 0, false))
}

/// Adds to a revision. Returns `None` if the rest would not last two thousand years at a million writes a second.
pub fn bumped_revision(revision: i64, amount: u64) -> Option<i64> {
    revision.checked_add_unsigned(amount).filter(|bumped| *bumped <= i64::MAX - (1 << 56))
}

/// The values that make a later revision the current one, and schedule the compaction of all before it.
pub fn compacted_up_to(revision: i64) -> [Value; 2] {
    let placeholder = Value { bucket: KEY, key: RevisionKey::new(revision, 0, false).to_vec(), value: Vec::new() };
    [placeholder, scheduled_compaction(revision)]
}

/// The revision of the last finished compaction.
pub fn finished_compaction(revision: i64) -> Value {
    Value::new(META, FINISHED_COMPACTION, &*RevisionKey::new(revision, 0, false))
}

/// The version of this schema. It follows the cluster version.
pub fn storage_version(version: &str) -> Value {
    Value::new(META, STORAGE_VERSION, version)
}

/// The cluster version.
pub fn cluster_version(version: &str) -> Value {
    Value::new(CLUSTER, CLUSTER_VERSION, version)
}

/// The state of a downgrade: enabled or not, and the target version, in the JSON of Go.
pub fn downgrade(target_version: &str, enabled: bool) -> Value {
    // A version has no characters that JSON must escape.
    Value::new(CLUSTER, DOWNGRADE, format!("{{\"target-version\":\"{target_version}\",\"enabled\":{enabled}}}"))
}

/// A lease.
pub fn lease(lease: &leasepb::Lease) -> Value {
    Value::new(LEASE, lease_key(lease.id), lease.encode_to_vec())
}

/// The key of a lease.
pub fn lease_key(id: i64) -> Vec<u8> {
    id.to_be_bytes().to_vec()
}

/// A raised alarm. The key contains all data; the value is empty.
pub fn alarm(alarm: &AlarmMember) -> Value {
    Value::new(ALARM, alarm.encode_to_vec(), [])
}

/// A member.
pub fn member(member: &MemberRecord) -> Value {
    Value::new(MEMBERS, member_key(member.id), member_json(member))
}

/// The key of a member.
pub fn member_key(id: u64) -> Vec<u8> {
    format!("{id:x}").into_bytes()
}

/// The ID of a removed member, which must not be used again.
pub fn removed_member(id: u64) -> Value {
    Value::new(MEMBERS_REMOVED, member_key(id), "removed")
}

fn get(txn: &ReadTxn, bucket: &[u8], key: &[u8]) -> Result<Option<Bytes>, Error> {
    Ok(match txn.bucket(bucket)? {
        Some(bucket) => bucket.get(key)?,
        None => None,
    })
}

fn read_u64(txn: &ReadTxn, key: &[u8]) -> Result<Option<u64>, Error> {
    let Some(value) = get(txn, META, key)? else { return Ok(None) };
    let bytes = <[u8; 8]>::try_from(&value[..]).map_err(|_| malformed(META, key, "8 bytes"))?;
    Ok(Some(u64::from_be_bytes(bytes)))
}

/// The index and term of the last applied entry. Both are zero in a new file.
pub fn read_applied(txn: &ReadTxn) -> Result<(u64, u64), Error> {
    Ok((read_u64(txn, CONSISTENT_INDEX)?.unwrap_or(0), read_u64(txn, TERM)?.unwrap_or(0)))
}

/// The conf state at the last applied entry. Files of 3.4 have none.
pub fn read_conf_state(txn: &ReadTxn) -> Result<Option<ConfState>, Error> {
    #[derive(Default, serde::Deserialize)]
    #[serde(default)]
    struct Json {
        voters: Vec<u64>,
        learners: Vec<u64>,
        voters_outgoing: Vec<u64>,
        learners_next: Vec<u64>,
        auto_leave: bool,
    }
    let Some(value) = get(txn, META, CONF_STATE)? else { return Ok(None) };
    let json: Json =
        serde_json::from_slice(&value).map_err(|_| malformed(META, CONF_STATE, "a raft configuration in JSON"))?;
    Ok(Some(ConfState {
        voters: json.voters,
        learners: json.learners,
        voters_outgoing: json.voters_outgoing,
        learners_next: json.learners_next,
        auto_leave: json.auto_leave.then_some(true),
    }))
}

/// The revisions of the last accepted and the last finished compaction.
pub fn read_compactions(txn: &ReadTxn) -> Result<(Option<i64>, Option<i64>), Error> {
    let read = |key: &[u8]| -> Result<Option<i64>, Error> {
        let Some(value) = get(txn, META, key)? else { return Ok(None) };
        let main = match value.split_first_chunk::<8>() {
            Some((main, rest)) if rest.len() == 9 => Some(i64::from_be_bytes(*main)),
            _ => None,
        };
        // The next revision must be higher than this one, so this cannot be the highest number.
        match main {
            Some(main) if (0..i64::MAX).contains(&main) => Ok(Some(main)),
            _ => Err(malformed(META, key, "a revision of 17 bytes")),
        }
    };
    Ok((read(SCHEDULED_COMPACTION)?, read(FINISHED_COMPACTION)?))
}

/// The version of the schema. Files before 3.6 have none.
pub fn read_storage_version(txn: &ReadTxn) -> Result<Option<String>, Error> {
    let Some(value) = get(txn, META, STORAGE_VERSION)? else { return Ok(None) };
    String::from_utf8(value.to_vec()).map(Some).map_err(|_| malformed(META, STORAGE_VERSION, "a version"))
}

/// The target version of a running downgrade.
pub fn read_downgrade(txn: &ReadTxn) -> Result<Option<String>, Error> {
    #[derive(serde::Deserialize)]
    struct Json {
        #[serde(rename = "target-version", default)]
        target_version: String,
        #[serde(default)]
        enabled: bool,
    }
    let Some(value) = get(txn, CLUSTER, DOWNGRADE)? else { return Ok(None) };
    let json: Json =
        serde_json::from_slice(&value).map_err(|_| malformed(CLUSTER, DOWNGRADE, "a downgrade in JSON"))?;
    Ok(json.enabled.then_some(json.target_version))
}

/// Every lease.
pub fn read_leases(txn: &ReadTxn) -> Result<Vec<leasepb::Lease>, Error> {
    values(txn, LEASE, "a lease", |_, value| leasepb::Lease::decode(value).ok())
}

/// Every raised alarm.
pub fn read_alarms(txn: &ReadTxn) -> Result<Vec<AlarmMember>, Error> {
    values(txn, ALARM, "an alarm", |key, _| AlarmMember::decode(key).ok())
}

/// Returns true if auth is enabled.
pub fn read_auth_enabled(txn: &ReadTxn) -> Result<bool, Error> {
    Ok(get(txn, AUTH, AUTH_ENABLED)?.is_some_and(|value| value[..] == [1]))
}

/// The current and the removed members.
pub fn read_membership(txn: &ReadTxn) -> Result<Membership, Error> {
    let members = values(txn, MEMBERS, "a member in JSON", |_, value| member_from_json(value))?;
    let removed = values(txn, MEMBERS_REMOVED, "a member id in hex", |key, _| {
        u64::from_str_radix(std::str::from_utf8(key).ok()?, 16).ok()
    })?;
    let version = get(txn, CLUSTER, CLUSTER_VERSION)?;
    let cluster_version = version
        .map(|value| String::from_utf8(value.to_vec()).map_err(|_| malformed(CLUSTER, CLUSTER_VERSION, "a version")))
        .transpose()?;
    Ok(Membership { members, removed, cluster_version })
}

fn values<T>(
    txn: &ReadTxn,
    name: &'static [u8],
    expected: &'static str,
    read: impl Fn(&[u8], &[u8]) -> Option<T>,
) -> Result<Vec<T>, Error> {
    let mut all = Vec::new();
    let mut wrong = None;
    if let Some(bucket) = txn.bucket(name)? {
        bucket.for_each(|key, value| match read(key, value) {
            Some(fact) => all.push(fact),
            None => wrong = wrong.take().or_else(|| Some(key.to_vec())),
        })?;
    }
    match wrong {
        Some(key) => Err(malformed(name, &key, expected)),
        None => Ok(all),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::{Db, Options};

    pub(super) fn scratch() -> (tempfile::TempDir, Db) {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path().join("db"), Options::default()).unwrap();
        let mut txn = db.begin_write().unwrap();
        create(&mut txn).unwrap();
        txn.commit().unwrap();
        (dir, db)
    }

    #[test]
    fn a_new_file_has_every_bucket_and_nothing_applied() {
        let (_dir, db) = scratch();
        let txn = db.begin_read();
        assert_eq!(txn.buckets().unwrap(), BUCKETS.map(<[u8]>::to_vec));
        assert_eq!(read_applied(&txn).unwrap(), (0, 0));
        assert_eq!(read_compactions(&txn).unwrap(), (None, None));
        assert_eq!(read_conf_state(&txn).unwrap(), None);
        assert!(!read_auth_enabled(&txn).unwrap());
        assert_eq!(read_membership(&txn).unwrap(), Membership::default());
    }

    #[test]
    fn stored_values_are_read_back() {
        let (_dir, db) = scratch();
        let conf = ConfState { voters: vec![3, u64::MAX], learners: vec![7], ..Default::default() };
        let grant = leasepb::Lease { id: -5, ttl: 60, remaining_ttl: 0 };
        let raised = AlarmMember { member_id: 3, alarm: 1 };
        let record = MemberRecord {
            id: 0x8e9e_05c5_2164_694d,
            name: "a \"name\"".into(),
            peer_urls: vec!["http://localhost:2380".into()],
            client_urls: vec![],
            is_learner: true,
        };
        let mut txn = db.begin_write().unwrap();
        let values = [
            conf_state(&conf),
            scheduled_compaction(9),
            finished_compaction(7),
            cluster_version("3.7.0"),
            storage_version("3.6.0"),
            downgrade("3.6.0", true),
            lease(&grant),
            alarm(&raised),
            member(&record),
            removed_member(0xab),
        ];
        for value in values.iter().chain(&applied(77, 3)) {
            value.put(&mut txn).unwrap();
        }
        txn.commit().unwrap();
        let txn = db.begin_read();
        assert_eq!(read_applied(&txn).unwrap(), (77, 3));
        assert_eq!(read_conf_state(&txn).unwrap(), Some(conf));
        assert_eq!(read_compactions(&txn).unwrap(), (Some(9), Some(7)));
        assert_eq!(read_storage_version(&txn).unwrap().as_deref(), Some("3.6.0"));
        assert_eq!(read_downgrade(&txn).unwrap().as_deref(), Some("3.6.0"));
        assert_eq!(read_leases(&txn).unwrap(), [grant]);
        assert_eq!(read_alarms(&txn).unwrap(), [raised]);
        let membership = read_membership(&txn).unwrap();
        assert_eq!(membership.members, [record]);
        assert_eq!(membership.removed, [0xab]);
        assert_eq!(membership.cluster_version.as_deref(), Some("3.7.0"));
    }

    #[test]
    fn configurations_are_printed_as_go_does() {
        let json = |conf: ConfState| String::from_utf8(conf_state(&conf).value).unwrap();
        let one = ConfState { voters: vec![7], ..Default::default() };
        assert_eq!(json(one), r#"{"voters":[7],"auto_leave":false}"#);
        let learner = ConfState { voters: vec![7, 8], learners: vec![9], ..Default::default() };
        assert_eq!(json(learner), r#"{"voters":[7,8],"learners":[9],"auto_leave":false}"#);
    }

    #[test]
    fn the_error_for_a_malformed_value_names_it() {
        let (_dir, db) = scratch();
        let mut txn = db.begin_write().unwrap();
        Value::new(META, CONSISTENT_INDEX, [1, 2, 3]).put(&mut txn).unwrap();
        Value::new(MEMBERS, "zz", "{").put(&mut txn).unwrap();
        txn.commit().unwrap();
        let txn = db.begin_read();
        for revision in [-1, i64::MAX] {
            let mut txn = db.begin_write().unwrap();
            scheduled_compaction(revision).put(&mut txn).unwrap();
            txn.commit().unwrap();
            let message = read_compactions(&db.begin_read()).unwrap_err().to_string();
            assert_eq!(message, "bucket meta, key scheduledCompactRev: expected a revision of 17 bytes");
        }
        let message = read_applied(&txn).unwrap_err().to_string();
        assert_eq!(message, "bucket meta, key consistent_index: expected 8 bytes");
        assert!(read_membership(&txn).unwrap_err().to_string().contains("bucket members, key zz"));
    }
}
