//! Saves a member's snapshot to a file. The file appears only when the snapshot is complete and its SHA-256 digest is
//! correct.

use std::{
    fmt, fs, io,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use forebay_proto::etcdserverpb::{RangeRequest, SnapshotResponse, kv_client::KvClient};
use forebay_storage::disk::{DirectFile, OsDisk, directory_of, if_possible, sync_dir_if_possible};
use forebay_utl::files::DIGEST;
use rustix::process::nice;
use sha2::{Digest as _, Sha256};
use tokio::{sync::mpsc::Receiver, time::timeout};
use tonic::{Extensions, Request, metadata::MetadataMap, transport::Channel};

use crate::{client::requiring_leader, go, screen};

/// The `nice` value while a snapshot is saved. Other processes on the machine have priority.
const PRIORITY: i32 = 10;
/// Maximum number of pieces that wait for the disk. A piece has about 32 KiB.
const PIECES_WAITING: usize = 64;
/// How long a member may take to tell whether it has a leader.
const LEADER_CHECK_MAX: Duration = Duration::from_secs(2);

/// A saved snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedSnapshot {
    /// The size of the file, including the digest.
    pub size: u64,
    /// The storage version that the member reports. It is empty before 3.6.
    pub version: String,
}

/// The reason why a snapshot could not be saved.
#[derive(Debug)]
pub enum SaveError<E> {
    /// An operation of the operating system failed.
    Io(String, io::Error),
    /// The stream of the member failed.
    Receive(E),
    /// The snapshot has the wrong size.
    Size { expected: u64, found: u64 },
    /// The data does not match its digest.
    Digest,
}

impl<E: fmt::Display> fmt::Display for SaveError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SaveError::Io(what, error) => write!(f, "{what} ({})", go::reason(error)),
            SaveError::Receive(error) => write!(f, "could not write snapshot: {error:#}"),
            SaveError::Size { expected, found } => write!(f, "expected {expected} bytes, the member sent {found}"),
            SaveError::Digest => f.write_str("the snapshot is not what its digest is of: save it again"),
        }
    }
}

impl<E: fmt::Debug + fmt::Display> std::error::Error for SaveError<E> {}

/// Warns if the member has no leader. One that is cut off gives the same old snapshot again and again.
pub async fn warn_without_leader(channel: Channel, metadata: MetadataMap) {
    let read = RangeRequest { key: Bytes::from_static(b"\0"), serializable: true, ..RangeRequest::default() };
    let read = requiring_leader(Request::from_parts(metadata, Extensions::new(), read), true);
    if let Ok(Err(status)) = timeout(LEADER_CHECK_MAX, KvClient::new(channel).range(read)).await
        && forebay_proto::Error::NoLeader.matches(&status)
    {
        screen::print_error(
            "warning: the member has no leader, so other members may have newer data than its snapshot",
        );
    }
}

/// Saves the pieces that `next` returns. `progress` gets the number of received bytes, and the expected size.
pub async fn save<E>(
    path: &Path,
    mut next: impl AsyncFnMut() -> Result<Option<SnapshotResponse>, E>,
    progress: impl FnMut(u64, u64),
) -> Result<SavedSnapshot, SaveError<E>> {
    // This often runs on the same machine as the member, whose writes are more important. If the priority cannot be
    // changed, continue without that.
    let _ = nice(PRIORITY);
    let part = PathBuf::from(format!("{}.part", path.display()));
    let failed = |what: String| |error| SaveError::Io(what, error);
    // The copy of the handle keeps the file locked until it is renamed.
    let created = create(&part).and_then(|file| Ok((file.file().try_clone()?, file)));
    let (_locked, file) = created.map_err(failed(format!("could not open {}", part.display())))?;
    let saved = receive(&part, file, &mut next, progress).await.and_then(|saved| {
        let what = format!("could not rename {} to {}", part.display(), path.display());
        fs::rename(&part, path).map(|()| saved).map_err(failed(what))
    });
    if saved.is_err() {
        // Ignore this error, because the first one is reported.
        let _ = fs::remove_file(&part);
    }
    let saved = saved?;
    let folder = directory_of(path);
    sync_dir_if_possible(&OsDisk, folder).map_err(failed(format!("could not fsync {}", folder.display())))?;
    Ok(saved)
}

async fn receive<E>(
    part: &Path,
    file: DirectFile,
    next: &mut impl AsyncFnMut() -> Result<Option<SnapshotResponse>, E>,
    mut progress: impl FnMut(u64, u64),
) -> Result<SavedSnapshot, SaveError<E>> {
    // One thread writes pieces, while the next ones are received and hashed.
    let (sender, blobs) = tokio::sync::mpsc::channel(PIECES_WAITING);
    let writing = tokio::task::spawn_blocking(move || write(blobs, file));
    let (mut received, mut version) = (PartialSnapshot::default(), String::new());
    while let Some(piece) = next().await.map_err(SaveError::Receive)? {
        received.take(&piece.blob, piece.remaining_bytes);
        progress(received.size, received.promised.unwrap_or(0));
        version = piece.version;
        if sender.send(piece.blob).await.is_err() {
            // The writer has failed, and returns the reason below.
            break;
        }
    }
    drop(sender);
    let written = writing.await.expect("writing does not panic");
    written.map_err(|error| SaveError::Io(format!("could not write {}", part.display()), error))?;
    Ok(SavedSnapshot { size: received.finish()?, version })
}

/// Creates a file that only its owner can read, because a snapshot contains all secrets of the cluster. A file of an
/// earlier attempt is overwritten.
fn create(path: &Path) -> io::Result<DirectFile> {
    let is_new = fs::File::options().write(true).create_new(true).mode(0o600).open(path).is_ok();
    let file = DirectFile::create(path)?;
    let restricted = file.file().set_permissions(fs::Permissions::from_mode(0o600));
    // Some mounts refuse every chmod. But an existing file that others can read must stay empty.
    if is_new || file.file().metadata()?.mode() & 0o077 == 0 { if_possible(restricted) } else { restricted }?;
    Ok(file)
}

/// Writes all pieces to a file, and syncs it.
fn write(mut blobs: Receiver<Bytes>, mut file: DirectFile) -> io::Result<()> {
    while let Some(blob) = blobs.blocking_recv() {
        file.write_all(&blob)?;
    }
    file.finish()
}

/// The received part of a snapshot: a db file, followed by its digest.
#[derive(Default)]
struct PartialSnapshot {
    size: u64,
    /// The size of the db file without the digest, according to the first piece.
    promised: Option<u64>,
    hash: Sha256,
    digest: Vec<u8>,
}

impl PartialSnapshot {
    fn take(&mut self, blob: &[u8], remaining: u64) {
        let len = blob.len() as u64;
        let promised = *self.promised.get_or_insert(len.saturating_add(remaining));
        let (db, digest) = blob.split_at(promised.saturating_sub(self.size).min(len) as usize);
        self.hash.update(db);
        // Do not store more than a digest. Additional bytes are an error, which the size shows.
        let room = DIGEST.saturating_sub(self.digest.len()).min(digest.len());
        self.digest.extend_from_slice(&digest[..room]);
        self.size += len;
    }

    /// Returns the size of the snapshot, if its size and its digest are correct.
    fn finish<E>(self) -> Result<u64, SaveError<E>> {
        let expected = self.promised.unwrap_or(0).saturating_add(DIGEST as u64);
        if self.size != expected {
            return Err(SaveError::Size { expected, found: self.size });
        }
        if self.hash.finalize()[..] != self.digest[..] {
            return Err(SaveError::Digest);
        }
        Ok(self.size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_must_end_with_its_digest() {
        let db = [7; 1024];
        let whole = [&db[..], &Sha256::digest(db)[..]].concat();
        // The pieces may have any size. One may contain the end of the db file and the beginning of the digest.
        let received = |bytes: &[u8], piece: usize| {
            let mut received = PartialSnapshot::default();
            let mut left = db.len();
            for blob in bytes.chunks(piece) {
                left = left.saturating_sub(blob.len());
                received.take(blob, left as u64);
            }
            received.finish::<String>()
        };
        for piece in [1, 512, 1000, 1024] {
            assert_eq!(received(&whole, piece).expect("it is whole"), 1056, "pieces of {piece}");
            assert!(received(&whole[..1055], piece).is_err() && received(&[&whole[..], b"x"].concat(), piece).is_err());
            for at in [0, 1023, 1024, 1055] {
                let mut flipped = whole.clone();
                flipped[at] ^= 1;
                let error = received(&flipped, piece).expect_err("a bit is flipped").to_string();
                assert!(error.contains("digest"), "{error}");
            }
        }
    }

    #[tokio::test]
    async fn a_second_save_leaves_the_file_of_the_first_alone() {
        let dir = tempfile::tempdir().expect("a folder");
        let part = dir.path().join("a.db.part");
        let _first = create(&part).expect("created");
        fs::write(&part, "so far").expect("written");
        let second = save(&dir.path().join("a.db"), async || Ok::<_, String>(None), |_, _| {}).await;
        assert!(second.is_err_and(|error| error.to_string().contains("another process")));
        assert_eq!(fs::read_to_string(&part).expect("still there"), "so far");
    }

    #[test]
    fn only_the_owner_can_read_a_snapshot() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("a.part");
        fs::write(&path, "of an attempt before").expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("changed");
        for path in [&path, &dir.path().join("b.part")] {
            let file = create(path).expect("created").file().metadata().expect("there");
            assert_eq!((file.permissions().mode() & 0o777, file.len()), (0o600, 0), "{}", path.display());
        }
    }
}
