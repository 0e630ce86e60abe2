//! The hashes of a whole db file, as etcd and its tools compute them.

use super::{CONSISTENT_INDEX, LAST_WRITTEN, META, STORAGE_VERSION, TERM};
use crate::db::{self, ReadTxn};

/// The keys of the bucket `meta` that may differ between members with the same data. Only the last one is ours.
const MAY_DIFFER: [&[u8]; 4] = [CONSISTENT_INDEX, TERM, STORAGE_VERSION, LAST_WRITTEN];

/// The hash that Maintenance.Hash returns. It covers the names and contents of all buckets, except for keys that may
/// differ between members with the same data.
///
/// A large file on a slow disk takes minutes, so this gives up with `None` once `is_wanted` returns false.
pub fn hash(txn: &ReadTxn, is_wanted: &dyn Fn() -> bool) -> db::Result<Option<u32>> {
    hash_while(txn, &MAY_DIFFER, is_wanted)
}

/// The hash that `etcd-dump-db hash` prints. It equals [`hash`], except that it includes our own keys.
pub fn hash_as_dumped(txn: &ReadTxn) -> db::Result<u32> {
    let [of_etcd @ .., _] = MAY_DIFFER;
    hash_without(txn, &of_etcd)
}

/// The hash that `etcdutl snapshot status` prints. It covers the names and contents of all buckets.
pub fn snapshot_hash(txn: &ReadTxn) -> db::Result<u32> {
    hash_without(txn, &[])
}

fn hash_without(txn: &ReadTxn, meta_keys: &[&[u8]]) -> db::Result<u32> {
    Ok(hash_while(txn, meta_keys, &|| true)?.expect("the hash is always wanted"))
}

/// Hashes all buckets, without the keys `left_out` of the bucket `meta`.
fn hash_while(txn: &ReadTxn, left_out: &[&[u8]], is_wanted: &dyn Fn() -> bool) -> db::Result<Option<u32>> {
    let mut hash = 0;
    for name in txn.buckets()? {
        hash = crc32c::crc32c_append(hash, &name);
        let Some(bucket) = txn.bucket(&name)? else { continue };
        let mut cursor = bucket.eager_cursor();
        while let Some(entry) = cursor.next_entry()? {
            if !is_wanted() {
                return Ok(None);
            }
            if name != META || !left_out.contains(&entry.key) {
                hash = crc32c::crc32c_append(hash, entry.key);
                hash = crc32c::crc32c_append(hash, entry.value);
            }
        }
    }
    Ok(Some(hash))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::schema::{KEY, tests::scratch};

    #[test]
    fn a_hash_ends_as_soon_as_it_is_no_longer_wanted() {
        let (_dir, db) = scratch();
        let mut txn = db.begin_write().unwrap();
        for key in 0..1000_u32 {
            txn.bucket(KEY).unwrap().put(&key.to_be_bytes(), b"value").unwrap();
        }
        txn.commit().unwrap();
        let asked = Cell::new(0);
        let hash = hash(&db.begin_read(), &|| asked.replace(asked.get() + 1) < 100).unwrap();
        assert_eq!((hash, asked.get()), (None, 101));
    }
}
