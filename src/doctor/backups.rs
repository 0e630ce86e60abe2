//! Finds the newest backup in a directory.

use std::{
    fs,
    io::Read as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use forebay_utl::files::is_cut_off;

/// The newest backup in a directory.
#[derive(Clone, Debug, Default)]
pub(super) struct Backup {
    pub(super) dir: PathBuf,
    /// File name, age and size.
    pub(super) newest: Option<(String, Duration, u64)>,
    /// The name of a newer snapshot that is incomplete, and therefore no backup.
    pub(super) cut_off: Option<String>,
    /// True if a file was ignored because its time is in the future.
    pub(super) has_future_file: bool,
    /// Why the directory cannot be read.
    pub(super) unread: Option<String>,
}

/// The endings of files that backup jobs leave beside their backups. A backup may be compressed or encrypted, and
/// may be readable only by root, so its content may not tell.
const NO_BACKUPS: [&str; 20] = [
    "part", "tmp", "lock", "pid", "log", "err", "out", "txt", "md", "json", "yaml", "yml", "conf", "sh", "md5",
    "sha256", "sum", "csv", "html", "prom",
];

/// The smallest size of a backup. An empty snapshot has 20 KiB, and several hundred bytes when it is compressed.
const BACKUP_BYTES_MIN: u64 = 256;
/// How far in the future the time of a backup may be. A file server may use the wrong time zone.
const CLOCK_ERROR_MAX: Duration = Duration::from_hours(24);

/// Judges a file by its name. A log may have been rotated, to a name such as `job.log.2.gz` or `job.log-20270104`.
fn may_be_backup(name: &str) -> bool {
    let unpacked = [".gz", ".xz", ".zst", ".bz2"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name);
    let unrotated = unpacked.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.' || c == '-');
    let is_other = |name: &str| name.rsplit_once('.').is_some_and(|(_, end)| NO_BACKUPS.contains(&end));
    !(name.starts_with('.') || is_other(name) || is_other(unrotated))
}

/// Reads the beginning of a file. Returns `None` if this user may not.
fn first_bytes(path: &Path) -> Option<[u8; BACKUP_BYTES_MIN as usize]> {
    let mut start = [0; _];
    fs::File::open(path).and_then(|mut file| file.read_exact(&mut start)).ok().map(|()| start)
}

/// Returns true if a file begins with words, as a script or a list of checksums does, and is not encrypted.
fn is_plain_text(start: &[u8]) -> bool {
    const ENCRYPTED: [&str; 6] = ["ENCRYPTED", "AGE-ENCRYPTION", "PGP MESSAGE", "PKCS7", "BEGIN CMS", "ENC["];
    let is_text = start.iter().all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace());
    let text = String::from_utf8_lossy(start).to_ascii_uppercase();
    is_text && text.contains(' ') && !ENCRYPTED.iter().any(|mark| text.contains(mark))
}

/// Returns the time, name and size of each backup in a directory, and `depth` levels below it.
fn backups_in(dir: &Path, depth: u32) -> Vec<(SystemTime, String, u64)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        // This follows links.
        let Some(data) = fs::metadata(entry.path()).ok().filter(|_| may_be_backup(&name)) else { continue };
        if data.is_dir() && depth > 0 {
            let inner = backups_in(&entry.path(), depth - 1).into_iter();
            found.extend(inner.map(|(modified, inner, size)| (modified, format!("{name}/{inner}"), size)));
        } else if data.is_file() && data.len() >= BACKUP_BYTES_MIN {
            found.extend(data.modified().map(|modified| (modified, name, data.len())));
        }
    }
    found
}

/// Returns the newest backup in a directory, or in a folder directly below it.
pub(super) fn newest_backup(dir: &Path) -> Backup {
    let now = SystemTime::now();
    let mut files = backups_in(dir, 1);
    // A file from the far future would stay the newest one, and hide that backups have stopped.
    let has_future_file = files.extract_if(.., |(modified, ..)| *modified > now + CLOCK_ERROR_MAX).count() > 0;
    files.sort_unstable();
    let unread = fs::read_dir(dir).err().map(|error| error.to_string());
    let mut backup = Backup { dir: dir.to_owned(), unread, has_future_file, ..Backup::default() };
    for (modified, name, size) in files.into_iter().rev() {
        let path = dir.join(&name);
        let start = first_bytes(&path);
        if start.is_some_and(|start| is_plain_text(&start)) {
            continue;
        }
        // A file whose data was lost in a power cut begins with zeros.
        if !is_cut_off(&path) && start != Some([0; _]) {
            backup.newest = Some((name, now.duration_since(modified).unwrap_or_default(), size));
            break;
        }
        backup.cut_off.get_or_insert(name);
    }
    backup
}

#[cfg(test)]
mod tests {
    use forebay_storage::db::{Db, Options};

    use super::*;

    /// Writes a file that could be an encrypted backup.
    fn write_backup(path: &Path, modified: SystemTime) {
        fs::write(path, [1; 1001]).unwrap();
        fs::File::open(path).unwrap().set_modified(modified).unwrap();
    }

    #[test]
    fn a_file_of_zeros_is_no_backup() {
        let dir = tempfile::tempdir().unwrap();
        write_backup(&dir.path().join("old.db"), SystemTime::UNIX_EPOCH);
        fs::write(dir.path().join("new.db"), vec![0; 20_512]).unwrap();
        let backup = newest_backup(dir.path());
        assert_eq!((backup.newest.unwrap().0.as_str(), backup.cut_off.as_deref()), ("old.db", Some("new.db")));
    }

    #[test]
    fn a_backup_may_lie_in_a_folder_and_the_output_of_its_job_is_none() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("monday")).unwrap();
        for (name, size) in [("monday/a.db", 20_000), ("z.err", 20_000), ("z.csv", 20_000), ("z.db.gz", 20)] {
            fs::write(dir.path().join(name), vec![1; size]).unwrap();
        }
        assert_eq!(newest_backup(dir.path()).newest.unwrap().0, "monday/a.db");
    }

    #[test]
    fn a_text_file_does_not_hide_an_old_backup_unless_it_is_an_encrypted_one() {
        let dir = tempfile::tempdir().unwrap();
        write_backup(&dir.path().join("old.db"), SystemTime::UNIX_EPOCH);
        for (first_line, newest) in [
            ("0123abcd  old.db", "old.db"),
            ("-----BEGIN CERTIFICATE-----", "old.db"),
            ("-----BEGIN PGP MESSAGE-----", "new"),
            ("age-encryption.org/v1\n-> X25519 abc", "new"),
            ("U2FsdGVkX1", "new"),
        ] {
            fs::write(dir.path().join("new"), format!("{first_line}\n{}", "A".repeat(300))).unwrap();
            let backup = newest_backup(dir.path());
            assert_eq!((backup.newest.unwrap().0.as_str(), backup.cut_off), (newest, None), "{first_line}");
        }
    }

    #[test]
    fn a_rotated_log_is_no_backup() {
        for name in ["job.log.1", "job.log.2.gz", "job.log-20270104", "a.db.sha256", "a.md5"] {
            assert!(!may_be_backup(name), "{name}");
        }
        for name in ["a.db.1", "a.db.gz", "2027-01-04", "etcd.example.md-1.db"] {
            assert!(may_be_backup(name), "{name}");
        }
    }

    #[test]
    fn a_file_from_the_future_does_not_hide_an_old_backup() {
        let (dir, year) = (tempfile::tempdir().unwrap(), Duration::from_hours(365 * 24));
        for (name, time) in [("old.db", SystemTime::now() - year), ("future.db", SystemTime::now() + year)] {
            write_backup(&dir.path().join(name), time);
        }
        assert!(newest_backup(dir.path()).has_future_file);
        assert_eq!(newest_backup(dir.path()).newest.unwrap().0, "old.db");
    }

    #[test]
    fn a_snapshot_that_is_cut_off_is_no_backup() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new.db");
        drop(Db::open(&path, Options::default()).unwrap());
        let db = fs::read(&path).unwrap();
        let snapshot = [&db[..], &[0; 32]].concat();
        write_backup(&dir.path().join("encrypted"), SystemTime::UNIX_EPOCH);
        let found = |len: usize| {
            fs::write(&path, &snapshot[..len]).unwrap();
            let backup = newest_backup(dir.path());
            (backup.newest.unwrap().0, backup.cut_off)
        };
        for len in [snapshot.len(), db.len()] {
            assert_eq!(found(len), ("new.db".to_owned(), None));
        }
        for len in [snapshot.len() - 1, 8192, 8192 + 32, 300] {
            assert_eq!(found(len), ("encrypted".to_owned(), Some("new.db".to_owned())), "{len}");
        }
    }
}
