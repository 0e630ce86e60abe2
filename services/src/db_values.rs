//! Reads values that are not in memory from a member's db file, or from the file of a gateway's mirror.

use std::sync::Arc;

use forebay_edge::blocking;
use forebay_keyspace::{
    Revision,
    cold::{OnRecord, PinnedRecords, ValueError, ValueStore},
};
use forebay_storage::{
    db::{self, Cursor, Db, ReadTxn},
    schema,
};
use prometheus::IntCounter;

/// Two records whose revisions differ by at most this are probably neighbours in the file.
const NEAR: i64 = 4;

/// Counts reads of cold values.
#[derive(Clone, Debug)]
pub struct ColdReadMetrics {
    pub reads: IntCounter,
    pub failures: IntCounter,
}

/// The db file as the source of cold values.
#[derive(Debug)]
pub struct DbValues {
    pub db: Db,
    pub metrics: ColdReadMetrics,
}

impl ValueStore for DbValues {
    fn pin(&self) -> Arc<dyn PinnedRecords> {
        Arc::new(PinnedDb { txn: self.db.begin_read(), metrics: self.metrics.clone() })
    }
}

#[derive(Debug)]
struct PinnedDb {
    txn: ReadTxn,
    metrics: ColdReadMetrics,
}

impl PinnedRecords for PinnedDb {
    fn read(&self, revisions: &[Revision], found: &mut OnRecord<'_>) -> Result<(), ValueError> {
        self.metrics.reads.inc_by(revisions.len() as u64);
        blocking::in_place(|| read(&self.txn, revisions, found)).map_err(|error| {
            self.metrics.failures.inc();
            tracing::error!(%error, "cannot read a value from the db file");
            ValueError::Unreadable(error.to_string())
        })
    }
}

fn read(txn: &ReadTxn, revisions: &[Revision], found: &mut OnRecord<'_>) -> db::Result<()> {
    let Some(bucket) = txn.bucket(schema::KEY)? else { return Ok(()) };
    let mut cursor = bucket.cursor();
    let mut last = None;
    for (index, revision) in revisions.iter().enumerate() {
        let key = revision.to_bytes();
        let mut take_next = |cursor: &mut Cursor<'_>| match cursor.next_entry()? {
            Some(entry) if entry.key == key => {
                found(index, entry.value).map(|()| true).map_err(|wrong| cursor.corrupt("a key's record", wrong))
            }
            _ => Ok(false),
        };
        // The next entry needs no search from the root.
        let is_near = last.is_some_and(|last: Revision| last < *revision && revision.main - last.main <= NEAR);
        last = Some(*revision);
        if is_near && take_next(&mut cursor)? {
            continue;
        }
        cursor.seek(&key)?;
        if !take_next(&mut cursor)? {
            cursor.seek(&key)?;
            check_leaf(&cursor)?;
        }
    }
    Ok(())
}

/// Checks the leaf in which a record is missing. The record counts as compacted, and clients try again, only if the
/// keys of the leaf are ascending revisions.
fn check_leaf(cursor: &Cursor<'_>) -> db::Result<()> {
    let mut before = None;
    for key in cursor.leaf_keys() {
        let revision = Revision::from_bytes(key).map(|(revision, _)| revision);
        if revision.is_none() || revision < before {
            return Err(
                cursor.corrupt("ascending revisions as keys", format!("{:.80}", key.escape_ascii().to_string()))
            );
        }
        before = revision;
    }
    Ok(())
}
