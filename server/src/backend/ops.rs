//! The changes that apply makes to the db file, and how they are written in a transaction.

use std::sync::Arc;

use bytes::Bytes;
use forebay_keyspace::{Batch, Revision, Version};
use forebay_storage::{
    db::{self, BucketMut, WriteTxn},
    schema,
};

/// A change of the db file.
#[derive(Clone, Debug)]
pub enum BackendOp {
    /// New versions of keys.
    Batch(Arc<Batch>),
    /// Versions that a compaction removed. The flag is true for a tombstone.
    Compacted(Vec<(Revision, bool)>),
    /// A new value in another bucket.
    Put(schema::Value),
    /// The deletion of a value in another bucket.
    Delete { bucket: &'static [u8], key: Vec<u8> },
}

impl BackendOp {
    /// Sets the version of the file's schema, or removes it.
    pub(crate) fn storage_version(version: Option<&str>) -> BackendOp {
        match version {
            Some(version) => BackendOp::Put(schema::storage_version(version)),
            None => BackendOp::Delete { bucket: schema::META, key: schema::STORAGE_VERSION.to_vec() },
        }
    }

    /// The number of values in the file that this changes.
    pub(super) fn changes(&self) -> usize {
        match self {
            BackendOp::Batch(batch) => batch.changes.len(),
            BackendOp::Compacted(revisions) => revisions.len(),
            BackendOp::Put(_) | BackendOp::Delete { .. } => 1,
        }
    }

    /// The number of bytes of keys and values that this adds to the file.
    pub(super) fn bytes(&self) -> usize {
        match self {
            BackendOp::Batch(batch) => batch.changes.iter().map(|change| change.version.record().len()).sum(),
            BackendOp::Put(value) => value.value.len(),
            BackendOp::Compacted(_) | BackendOp::Delete { .. } => 0,
        }
    }
}

/// Writes the changes, and the index and term of the last entry that made them.
pub(super) fn write(txn: &mut WriteTxn<'_>, ops: &[BackendOp], index: u64, term: u64) -> Result<(), db::Error> {
    let mut keys = txn.bucket(schema::KEY)?;
    // Revisions are written in ascending order, so pages can be filled almost completely.
    keys.set_fill(db::APPEND_FILL);
    for op in ops {
        match op {
            BackendOp::Batch(batch) => put_versions(&mut keys, batch)?,
            BackendOp::Compacted(revisions) => {
                for (revision, tombstone) in revisions {
                    keys.delete(&schema::RevisionKey::new(revision.main, revision.sub, *tombstone))?;
                }
            }
            BackendOp::Put(_) | BackendOp::Delete { .. } => {}
        }
    }
    for op in ops {
        match op {
            BackendOp::Put(value) => value.put(txn)?,
            BackendOp::Delete { bucket, key } => {
                txn.bucket(bucket)?.delete(key)?;
            }
            BackendOp::Batch(_) | BackendOp::Compacted(_) => {}
        }
    }
    let last = last_version(ops).map(revision_key);
    for value in schema::applied(index, term).into_iter().chain(last.map(|key| schema::last_written(&key))) {
        value.put(txn)?;
    }
    Ok(())
}

/// The last version of a key that these changes add.
pub(super) fn last_version(ops: &[BackendOp]) -> Option<&Version> {
    ops.iter().rev().find_map(|op| match op {
        BackendOp::Batch(batch) => batch.changes.last().map(|change| &change.version),
        _ => None,
    })
}

fn revision_key(version: &Version) -> schema::RevisionKey {
    let revision = version.revision();
    schema::RevisionKey::new(revision.main, revision.sub, version.is_tombstone())
}

/// The bytes of a version, as the db file stores them.
struct Record(Version);

impl AsRef<[u8]> for Record {
    fn as_ref(&self) -> &[u8] {
        self.0.record()
    }
}

fn put_versions(keys: &mut BucketMut<'_>, batch: &Batch) -> Result<(), db::Error> {
    /// Sharing takes an allocation, which costs more than copying a shorter record.
    const SHARED_BYTES_MIN: usize = 2 << 10;
    for version in batch.changes.iter().map(|change| &change.version) {
        match version.record() {
            record if record.len() < SHARED_BYTES_MIN => keys.put(&revision_key(version), record)?,
            _ => keys.put_shared(&revision_key(version), Bytes::from_owner(Record(version.clone())))?,
        }
    }
    Ok(())
}
