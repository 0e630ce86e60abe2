//! Loads the keys of a db file into memory while the file is opened and checked.
//!
//! A member keeps every record in memory if there is enough. At start, allocating and filling this memory takes more
//! time than reading the file. So the file is read only once, by the check. Meanwhile, one thread for each processor
//! copies the records out of the pages. The result does not depend on the number of threads.

use std::{
    sync::{
        atomic::{AtomicU64, Ordering},
        mpsc::{Receiver, sync_channel},
    },
    thread,
};

use forebay_keyspace::{RestorePiece, Revision};
use forebay_storage::db::{self, Leaf};
use parking_lot::Mutex;

use super::state::StateError;
use crate::maintenance::memory::KEPT_VALUES;

/// The size of a batch of pages that is passed to a thread. A larger page is a batch of its own.
const BATCH_BYTES: usize = 1 << 20;
/// The number of batches that may wait. This limit ensures that memory never holds the file in addition to its records.
const BATCHES_MAX: usize = 16;
/// The most threads that read batches. Each has a heap of its own, so more would raise the peak of memory.
const READERS_MAX: usize = 8;

/// The entries of bucket `key`, in consecutive pieces.
pub(crate) type LoadedKeys = Vec<RestorePiece>;

/// The values to load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoadedValues {
    All,
    /// Large values stay in the file until they are read. The file is refused if the rest needs more bytes than
    /// `limit`.
    Small {
        limit: u64,
    },
}

impl LoadedValues {
    /// Fails if keys that need this much memory leave too little for the rest of the member.
    fn check(self, keys: u64) -> Result<(), StateError> {
        // Building the tree takes up to a quarter more for a moment.
        let needed = keys + keys / 4;
        match self {
            LoadedValues::Small { limit } if needed > limit => {
                Err(StateError::Memory { needed_mib: needed.div_ceil(1 << 20), limit_mib: limit >> 20 })
            }
            _ => Ok(()),
        }
    }
}

/// Calls `open` to open a file, and loads the records of bucket `key` from the leaves that it passes on.
pub(crate) fn while_opening<T>(
    values: LoadedValues,
    open: impl FnOnce(&mut dyn FnMut(Leaf)) -> db::Result<T>,
) -> Result<(T, LoadedKeys), StateError> {
    let (sender, batches) = sync_channel::<Vec<Leaf>>(BATCHES_MAX);
    let batches = Mutex::new((0, batches));
    let needed = AtomicU64::new(0);
    thread::scope(|scope| {
        let count = thread::available_parallelism().map_or(1, usize::from).min(READERS_MAX);
        let readers: Vec<_> = (0..count).map(|_| scope.spawn(|| read_batches(&batches, values, &needed))).collect();
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let opened = open(&mut |leaf| {
            bytes += leaf.bytes();
            batch.push(leaf);
            if bytes >= BATCH_BYTES {
                bytes = 0;
                sender.send(std::mem::take(&mut batch)).expect("invariant: readers take until nothing is sent");
            }
        });
        sender.send(batch).expect("invariant: readers take until nothing is sent");
        drop(sender);
        let read = |reader: thread::ScopedJoinHandle<'_, _>| reader.join().expect("a reader does not panic");
        let mut pieces: Vec<(usize, _)> = readers.into_iter().flat_map(read).collect();
        let opened = opened?;
        values.check(needed.load(Ordering::Relaxed))?;
        pieces.sort_unstable_by_key(|(position, _)| *position);
        let pieces: Result<LoadedKeys, StateError> = pieces.into_iter().map(|(_, piece)| piece).collect();
        Ok((opened, pieces?))
    })
}

/// Receives batches until there are no more. Returns the content of each with its position in the order of all batches.
fn read_batches(
    batches: &Mutex<(usize, Receiver<Vec<Leaf>>)>,
    values: LoadedValues,
    needed: &AtomicU64,
) -> Vec<(usize, Result<RestorePiece, StateError>)> {
    let next = || {
        let (position, batches) = &mut *batches.lock();
        *position += 1;
        batches.recv().ok().map(|batch| (*position, batch))
    };
    // Pieces beyond the limit are only counted, so that the error can say how much memory is needed.
    let count = |piece: RestorePiece| {
        let bytes = piece.memory();
        values.check(needed.fetch_add(bytes, Ordering::Relaxed) + bytes).map(|()| piece)
    };
    std::iter::from_fn(next).map(|(position, batch)| (position, read(&batch, values).and_then(count))).collect()
}

fn read(leaves: &[Leaf], values: LoadedValues) -> Result<RestorePiece, StateError> {
    let mut piece = match values {
        LoadedValues::All => RestorePiece::default(),
        LoadedValues::Small { .. } => RestorePiece::cold(KEPT_VALUES),
    };
    for (key, record) in leaves.iter().flat_map(Leaf::entries) {
        let (revision, tombstone) =
            Revision::from_bytes(key).ok_or_else(|| StateError::Key(key.escape_ascii().to_string()))?;
        piece.record(revision, tombstone, record)?;
    }
    Ok(piece)
}

#[cfg(test)]
mod tests {
    use forebay_keyspace::{Put, Version};
    use forebay_storage::{
        db::{Db, Options},
        schema::{self, RevisionKey},
    };

    use super::*;

    /// Creates a file with this many revisions of one key, with values of several pages, and then applies `change` to
    /// it.
    fn file(dir: &std::path::Path, revisions: i64, change: impl FnOnce(&mut db::BucketMut<'_>)) -> std::path::PathBuf {
        let path = dir.join("db");
        let db = Db::open(&path, Options::default()).unwrap();
        let mut txn = db.begin_write().unwrap();
        schema::create(&mut txn).unwrap();
        let mut keys = txn.bucket(schema::KEY).unwrap();
        for main in 2..2 + revisions {
            let revision = Revision { main, sub: 0 };
            let (version, value) = (main - 1, vec![main as u8; 10_000]);
            let put = Put { revision, create_revision: 2, version, lease: 0, key: b"key", value: &value };
            let record = Version::put(put, &mut Vec::new());
            keys.put(&RevisionKey::new(main, 0, false), record.record()).unwrap();
        }
        change(&mut keys);
        txn.commit().unwrap();
        path
    }

    fn load(path: &std::path::Path) -> Result<LoadedKeys, String> {
        let options = Options::default();
        while_opening(LoadedValues::All, |show| Db::open_showing(path, options, schema::KEY, show))
            .map(|(_, loaded)| loaded)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn entries_are_loaded_in_order_by_any_thread() {
        let dir = tempfile::tempdir().unwrap();
        let path = file(dir.path(), 1000, |_| {});
        let pieces = load(&path).unwrap();
        assert!(pieces.len() > 5, "several batches: {}", pieces.len());
        let mut restore = forebay_keyspace::Restore::new(None);
        for piece in pieces {
            restore.piece(piece).unwrap();
        }
        let keyspace = restore.finish(0);
        assert_eq!(keyspace.revision(), 1001);
        let version = keyspace.snapshot().get(b"key", 500).expect("every revision is there");
        assert_eq!((version.mod_revision(), version.value()), (500, &[244; 10_000][..]));
    }

    #[test]
    fn an_empty_file_has_no_entries_and_a_wrong_entry_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = file(dir.path(), 0, |_| {});
        let restored = load(&path)
            .unwrap()
            .into_iter()
            .try_fold((), |(), piece| forebay_keyspace::Restore::new(None).piece(piece).map(drop));
        assert_eq!(restored, Ok(()));
        let path = file(dir.path(), 5, |keys| keys.put(b"no revision", b"x").unwrap());
        assert_eq!(load(&path).unwrap_err(), "no revision is not a valid revision");
        std::fs::remove_file(&path).unwrap();
        let path = file(dir.path(), 5, |keys| keys.put(&RevisionKey::new(9, 0, false), b"x").unwrap());
        assert!(load(&path).unwrap_err().contains('9'));
    }
}
