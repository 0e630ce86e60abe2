//! Replaces the db file by another one: by a copy without free pages, or by a file received from another member.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::FairMutex;

use crate::{
    data_dir::lock_db,
    disk::{Disk, directory_of},
    failpoint::{Point, reach},
};

use super::{
    Options,
    bucket::{APPEND_FILL, BucketMut},
    error::{Error, Result},
    open_writer,
    read::{Bucket, ReadTxn},
    store::Store,
    write::{WriteTxn, Writer},
};

/// Copies the state of `from` to a new file, and replaces the file at `path` by the new one.
///
/// After a crash at any point, `path` has either the old file or the new one. A temporary file may remain, which
/// [`remove_temporaries`] removes. If it is uncertain which file `path` has after a restart, the old file is poisoned,
/// because new writes to it might be lost.
pub(super) fn rewrite(
    from: &ReadTxn,
    path: &Path,
    options: &Options,
    length_max: u64,
    is_wanted: &dyn Fn() -> bool,
) -> Result<Writer> {
    let disk = &*options.disk;
    remove_temporaries(disk, path)?;
    reach(Point::DefragOpen);
    let temporary = temporary_path(path);
    let writer = match write_copy(from, path, &temporary, options, length_max, is_wanted) {
        Ok(writer) => writer,
        Err(error) => {
            // Report the first error. If the file cannot be removed here, the next start removes it.
            let _ = disk.remove(&temporary);
            return Err(error);
        }
    };
    switch(&temporary, &from.store, writer, path, options)
}

/// Renames the file of `writer` from `from` to `path`, durably. It replaces the file `old`.
pub(super) fn switch(from: &Path, old: &Store, writer: Writer, path: &Path, options: &Options) -> Result<Writer> {
    let disk = &*options.disk;
    disk.copy_ownership(path, from).map_err(writer.store.io("change the owner", 0))?;
    let switched = disk.rename(from, path).map_err(writer.store.io("rename", 0)).and_then(|()| {
        reach(Point::DbSwitched);
        if options.sync {
            disk.sync_dir(directory_of(path)).map_err(writer.store.io("fsync of the directory", 0))?;
        }
        reach(Point::DbSwitchedDurably);
        Ok(())
    });
    match switched {
        Ok(()) => {
            if options.sync {
                old.set_replaced();
            }
            Ok(writer)
        }
        Err(error) => {
            old.poison();
            Err(error)
        }
    }
}

fn write_copy(
    from: &ReadTxn,
    path: &Path,
    temporary: &Path,
    options: &Options,
    length_max: u64,
    is_wanted: &dyn Fn() -> bool,
) -> Result<Writer> {
    // No sync is needed before the copy is complete.
    let lazily = Options { page_size: from.meta.page_size, sync: false, ..options.clone() };
    let file = lock_db(&*options.disk, temporary)?;
    let writer = FairMutex::new(Writer { length_max, ..open_writer(file, temporary, path, &lazily, None)? });
    let store = writer.lock().store.clone();
    copy(from, &writer, SyncAhead { store, path, sync: options.sync, is_wanted, copied: 0 })?;
    let mut writer = writer.into_inner();
    (writer.sync, writer.length_max) = (options.sync, u64::MAX);
    reach(Point::DefragCopied);
    if options.sync {
        writer.store.file.sync_data().map_err(writer.store.io("fsync", 0))?;
    }
    reach(Point::DefragSynced);
    Ok(writer)
}

/// The number of bytes to copy before the next sync, and before the next call of `is_wanted`. With a large value, all
/// other syncs on this disk, such as those of the log, wait for more data to be written.
const SYNC_EVERY: usize = 16 << 20;

/// Syncs the copy regularly, so that the last sync is short.
struct SyncAhead<'a> {
    store: Arc<Store>,
    path: &'a Path,
    sync: bool,
    is_wanted: &'a dyn Fn() -> bool,
    copied: usize,
}

impl SyncAhead<'_> {
    fn copied(&mut self, bytes: usize) -> Result<()> {
        self.copied += bytes;
        if self.copied < SYNC_EVERY {
            return Ok(());
        }
        self.copied = 0;
        if !(self.is_wanted)() {
            return Err(Error::GivenUp { path: self.path.to_owned() });
        }
        if self.sync {
            self.store.file.sync_data().map_err(self.store.io("fsync", 0))?;
        }
        Ok(())
    }
}

fn copy(from: &ReadTxn, to: &FairMutex<Writer>, mut keeper: SyncAhead<'_>) -> Result<()> {
    // One transaction is enough for any size, because it writes to the file when it takes too much memory.
    let mut txn = WriteTxn::begin(to.lock())?;
    for name in from.buckets()? {
        let bucket = from.bucket(&name)?.ok_or_else(|| Error::NoBucket(name.clone()))?;
        copy_bucket(&bucket, txn.create_bucket_if_missing(&name)?, &mut keeper)?;
    }
    txn.commit()
}

fn copy_bucket(from: &Bucket<'_>, mut to: BucketMut<'_>, keeper: &mut SyncAhead<'_>) -> Result<()> {
    to.set_sequence(from.sequence);
    to.set_fill(APPEND_FILL);
    let mut cursor = from.cursor();
    while let Some(entry) = cursor.next_entry()? {
        if entry.is_bucket {
            let nested = from.bucket(entry.key)?.ok_or_else(|| Error::NoBucket(entry.key.to_vec()))?;
            copy_bucket(&nested, to.reborrow().into_bucket_or_create(entry.key)?, keeper)?;
        } else {
            to.put(entry.key, entry.value)?;
            keeper.copied(entry.key.len() + entry.value.len())?;
        }
    }
    Ok(())
}

/// The name of the temporary file. It begins with `db.tmp.`, as in etcd, so that the next start of either program
/// removes it.
fn temporary_path(path: &Path) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_os_string();
    name.push(".tmp.defragment");
    path.with_file_name(name)
}

/// Removes temporary files of an interrupted defragmentation.
pub(super) fn remove_temporaries(disk: &dyn Disk, path: &Path) -> Result<()> {
    let mut prefix = path.file_name().unwrap_or_default().to_os_string();
    prefix.push(".tmp.");
    let failed = |operation: &'static str| {
        let path = path.to_path_buf();
        move |source| Error::Io { path, operation, offset: 0, source }
    };
    for name in disk.list(directory_of(path)).map_err(failed("list the directory"))? {
        if name.as_bytes().starts_with(prefix.as_encoded_bytes()) {
            disk.remove(&path.with_file_name(name)).map_err(failed("remove a temporary file"))?;
        }
    }
    Ok(())
}
