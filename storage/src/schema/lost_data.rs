//! Detects that a db file has lost data although all its pages are valid.

use super::{
    AUTH, BUCKETS, CLUSTER, Error, KEY, LAST_WRITTEN, MEMBERS, MEMBERS_REMOVED, META, RevisionKey, get, malformed,
    read_applied, read_compactions,
};
use crate::db::ReadTxn;

/// Returns a bucket that is missing although the file was in use.
///
/// Every release since 3.4 creates all buckets at the first start, before it writes data to them. So a file with data
/// and without one of the buckets is damaged. etcd 3.7 creates missing buckets again and continues without the lost
/// keys, or without auth.
///
/// A file may lack all three buckets of the membership together, because `etcdctl backup` of 3.4 deletes them.
pub fn lost_bucket(txn: &ReadTxn) -> Result<Option<&'static [u8]>, Error> {
    let is_present = |name| txn.bucket(name).map(|bucket| bucket.is_some());
    let holds_something = |name| match txn.bucket(name)? {
        Some(bucket) => bucket.cursor().next_entry().map(|entry| entry.is_some()),
        None => Ok(false),
    };
    let mut is_used = read_applied(txn)?.0 > 0;
    for name in BUCKETS.into_iter().filter(|name| ![META, AUTH].contains(name)) {
        is_used = is_used || holds_something(name)?;
    }
    let mut missing = Vec::new();
    for name in BUCKETS.into_iter().filter(|_| is_used) {
        if !is_present(name)? {
            missing.push(name);
        }
    }
    let membership = [CLUSTER, MEMBERS, MEMBERS_REMOVED];
    if membership.iter().all(|name| missing.contains(name)) {
        missing.retain(|name| !membership.contains(name));
    }
    Ok(missing.first().copied())
}

/// Fails if the last revision written to bucket [`KEY`] is missing and no compaction removed it.
///
/// This happens if a disk reported a write as done and lost it. The file is then in an older state: every page is
/// valid, and the data equals that of other members up to the file's last revision.
pub fn check_last_written(txn: &ReadTxn) -> Result<(), Error> {
    let Some(value) = get(txn, META, LAST_WRITTEN)? else { return Ok(()) };
    let revision = |key: &[u8]| RevisionKey::parse(key).map(|(main, sub, _)| (main, sub));
    let written = revision(&value).ok_or_else(|| malformed(META, LAST_WRITTEN, "a revision"))?;
    let last = match txn.bucket(KEY)? {
        Some(keys) => keys.last()?.and_then(|(key, _)| revision(&key)),
        None => None,
    };
    let (scheduled, finished) = read_compactions(txn)?;
    if last >= Some(written) || scheduled.max(finished) >= Some(written.0) {
        return Ok(());
    }
    let (main, _) = last.unwrap_or_default();
    Err(Error::Lost { written: written.0, last: main })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::{
        db::WriteTxn,
        schema::{create, last_written, scheduled_compaction, tests::scratch},
    };

    #[test]
    fn k13_the_loss_of_the_last_written_keys_is_detected() {
        let (_dir, db) = scratch();
        let change = |change: &dyn Fn(&mut WriteTxn<'_>)| {
            let mut txn = db.begin_write().unwrap();
            change(&mut txn);
            txn.commit().unwrap();
            check_last_written(&db.begin_read())
        };
        let keys = [(5, 0), (6, 0), (6, 1)].map(|(main, sub)| RevisionKey::new(main, sub, sub == 1));
        let all = change(&|txn| {
            keys.iter().for_each(|key| txn.bucket(KEY).unwrap().put(key, b"").unwrap());
            last_written(&keys[2]).put(txn).unwrap();
        });
        assert!(all.is_ok(), "{all:?}");
        let without = |count: usize| {
            change(&move |txn| {
                let mut bucket = txn.bucket(KEY).unwrap();
                keys[keys.len() - count..].iter().for_each(|key| _ = bucket.delete(key).unwrap());
            })
        };
        assert_matches!(without(1), Err(Error::Lost { written: 6, last: 6 }));
        assert_matches!(without(2), Err(Error::Lost { written: 6, last: 5 }));
        assert_matches!(without(3), Err(Error::Lost { written: 6, last: 0 }));
        assert_matches!(change(&|txn| assert!(txn.delete_bucket(KEY).unwrap())), Err(Error::Lost { .. }));
        // A revision that a compaction removed, or a later one in the file, is no reason for an error.
        assert!(change(&|txn| scheduled_compaction(6).put(txn).unwrap()).is_ok());
        let later = RevisionKey::new(7, 0, false);
        assert!(
            change(&|txn| {
                scheduled_compaction(5).put(txn).unwrap();
                create(txn).unwrap();
                txn.bucket(KEY).unwrap().put(&later, b"").unwrap();
            })
            .is_ok()
        );
    }
}
