//! The hashes of a whole db file, as etcd and its tools compute them.

use super::{CONSISTENT_INDEX, LAST_WRITTEN, META, STORAGE_VERSION, TERM};
use crate::db::{self, ReadTxn};

/// The hash that Maintenance.Hash returns. It covers the names and contents of all buckets, except for keys that may
/// differ between members with the same data.
pub fn hash(txn: &ReadTxn) -> db::Result<u32> {
    const MAY_DIFFER: [&[u8]; 4] = [CONSISTENT_INDEX, TERM, STORAGE_VERSION, LAST_WRITTEN];
    hash_with(txn, |bucket, key| bucket == META && MAY_DIFFER.contains(&key))
}

/// The hash that `etcd-dump-db hash` prints. It equals [`hash`], except that it includes our own keys.
pub fn hash_as_dumped(txn: &ReadTxn) -> db::Result<u32> {
    const MAY_DIFFER: [&[u8]; 3] = [CONSISTENT_INDEX, TERM, STORAGE_VERSION];
    hash_with(txn, |bucket, key| bucket == META && MAY_DIFFER.contains(&key))
}

/// The hash that `etcdutl snapshot status` prints. It covers the names and contents of all buckets.
pub fn snapshot_hash(txn: &ReadTxn) -> db::Result<u32> {
    hash_with(txn, |_, _| false)
}

fn hash_with(txn: &ReadTxn, left_out: impl Fn(&[u8], &[u8]) -> bool) -> db::Result<u32> {
    let mut hash = 0;
    for name in txn.buckets()? {
        hash = crc32c::crc32c_append(hash, &name);
        let Some(bucket) = txn.bucket(&name)? else { continue };
        bucket.for_each(|key, value| {
            if !left_out(&name, key) {
                hash = crc32c::crc32c_append(hash, key);
                hash = crc32c::crc32c_append(hash, value);
            }
        })?;
    }
    Ok(hash)
}
