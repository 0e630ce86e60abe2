//! Reads values that are not in memory from a member's db file, or from the file of a gateway's mirror.

use std::sync::Arc;

use forebay_keyspace::{
    Revision,
    cold::{PinnedRecords, ValueError, ValueStore},
};
use forebay_storage::{
    db::{self, Db, ReadTxn},
    schema,
};
use prometheus::IntCounter;
use tokio::runtime::{Handle, RuntimeFlavor};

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
    fn read(&self, revisions: &[Revision], found: &mut dyn FnMut(usize, &[u8])) -> Result<(), ValueError> {
        self.metrics.reads.inc_by(revisions.len() as u64);
        blocking(|| read(&self.txn, revisions, found)).map_err(|error| self.fail(error.to_string()))
    }

    fn damaged(&self, reason: String) -> ValueError {
        self.fail(format!("{} is damaged: {reason}", self.txn.path().display()))
    }
}

impl PinnedDb {
    fn fail(&self, error: String) -> ValueError {
        self.metrics.failures.inc();
        tracing::error!(error, "cannot read a value from the db file");
        ValueError::Unreadable(error)
    }
}

fn read(txn: &ReadTxn, revisions: &[Revision], found: &mut dyn FnMut(usize, &[u8])) -> db::Result<()> {
    let Some(bucket) = txn.bucket(schema::KEY)? else { return Ok(()) };
    let mut cursor = bucket.cursor();
    let mut last = None;
    for (index, revision) in revisions.iter().enumerate() {
        let key = revision.to_bytes();
        // The next entry needs no search from the root.
        let is_near = last.is_some_and(|last: Revision| last < *revision && revision.main - last.main <= NEAR);
        last = Some(*revision);
        if is_near
            && let Some(entry) = cursor.next_entry()?
            && entry.key == key
        {
            found(index, entry.value);
            continue;
        }
        cursor.seek(&key)?;
        if let Some(entry) = cursor.next_entry()?
            && entry.key == key
        {
            found(index, entry.value);
        }
    }
    Ok(())
}

/// Runs work that waits for the disk. If this is a thread of the async runtime, its other tasks move to another thread.
fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
