//! Frees the space of a large deleted file without slowing down syncs of other files on the same disk.
//!
//! The file system frees all blocks of a deleted file when it is closed, and passes them on to the disk if it is
//! mounted with `discard`. For a gigabyte, that takes a second, and syncs of the log wait meanwhile. So the file is
//! truncated in small steps first.

use std::{
    fs::File,
    io,
    os::{fd::AsRawFd as _, unix::fs::MetadataExt as _},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nix::libc;

/// The bytes that one step frees. A sync of another file waits for at most one step.
const STEP: u64 = 8 << 20;
/// The pause after each step, as a multiple of the time that the step took.
const LEFT_TO_OTHERS: u32 = 2;
/// The longest pause. A step seems to take long if the process was stalled during it.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// With less free space, the next write or the disarming of an alarm may depend on the file's space.
const FREE_MIN: u64 = 512 << 20;

/// Starts a thread that empties a deleted file. Returns `None` for a small file, on a disk that needs the space at
/// once, and for a file that is still in use: under another name, or by a program that copies it.
pub(super) fn free_gradually(file: &File) -> io::Result<Option<JoinHandle<io::Result<()>>>> {
    free_on_disk_with(file, rustix::fs::fstatvfs(file).map_or(u64::MAX, |disk| disk.f_bavail * disk.f_frsize))
}

fn free_on_disk_with(file: &File, free_bytes: u64) -> io::Result<Option<JoinHandle<io::Result<()>>>> {
    let metadata = file.metadata()?;
    if free_bytes < FREE_MIN || metadata.len() <= STEP || metadata.nlink() > 0 || !is_only_user(file) {
        return Ok(None);
    }
    let (file, mut len) = (file.try_clone()?, metadata.len());
    let truncate = move || {
        while len > 0 {
            let began = Instant::now();
            len = len.saturating_sub(STEP);
            file.set_len(len)?;
            thread::sleep((began.elapsed() * LEFT_TO_OTHERS).min(PAUSE_MAX));
        }
        Ok(())
    };
    thread::Builder::new().name("free-space".into()).spawn(truncate).map(Some)
}

/// Returns true if the file is certainly not open elsewhere. Only then does the system grant a write lease.
#[expect(unsafe_code, reason = "neither rustix nor nix has this call")]
fn is_only_user(file: &File) -> bool {
    /// Sets the signal that is sent if the file is opened during the lease. The default one ends the process.
    const F_SETSIG: libc::c_int = 10;
    let calls = [(F_SETSIG, libc::SIGURG), (libc::F_SETLEASE, libc::F_WRLCK), (libc::F_SETLEASE, libc::F_UNLCK)];
    // SAFETY: these calls take only numbers, and the descriptor is open for as long as `file` lives.
    calls.into_iter().all(|(command, argument)| unsafe { libc::fcntl(file.as_raw_fd(), command, argument) } == 0)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_a_file_that_nobody_else_can_read_is_emptied() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        let file = File::create(&path).unwrap();
        file.set_len(3 * STEP + 1).unwrap();
        let len_afterwards = || {
            if let Some(thread) = free_on_disk_with(&file, FREE_MIN).unwrap() {
                thread.join().unwrap().unwrap();
            }
            file.metadata().unwrap().len()
        };
        assert_eq!(len_afterwards(), 3 * STEP + 1, "it has a name");
        let copying = File::open(&path).unwrap();
        fs::remove_file(&path).unwrap();
        assert_eq!(len_afterwards(), 3 * STEP + 1, "it is open elsewhere");
        drop(copying);
        assert!(free_on_disk_with(&file, FREE_MIN - 1).unwrap().is_none(), "the disk needs the space at once");
        assert_eq!(len_afterwards(), 0);
    }
}
