//! Rotates full log files, as etcd's flag `--log-rotation-config-json` asks for. Names are those of etcd's library,
//! lumberjack.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use flate2::{Compression, write::GzEncoder};
use forebay_storage::disk::directory_of;
use serde::Deserialize;

use super::line;

/// The mode of a new log file, as in etcd.
const PRIVATE: u32 = 0o600;

/// When a log file is rotated, and how long rotated files are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    /// The size at which a file is rotated.
    pub bytes_max: u64,
    /// How long a rotated file is kept; `None` keeps it forever.
    pub age_max: Option<Duration>,
    /// How many rotated files are kept; `None` keeps all.
    pub backups_max: Option<usize>,
    /// True if rotated files are compressed.
    pub compress: bool,
}

/// The flag's JSON, in mebibytes and days. As in etcd, zero and null set nothing, and neither does a negative age or
/// count.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RotationJson {
    maxsize: Option<u32>,
    maxage: Option<i64>,
    maxbackups: Option<i64>,
    localtime: Option<bool>,
    compress: Option<bool>,
}

impl Rotation {
    /// Parses the value of `--log-rotation-config-json`.
    pub fn parse(json: &str) -> Result<Rotation, String> {
        // Go ignores the case of keys, and no value is text.
        let given: RotationJson =
            serde_json::from_str(&json.to_ascii_lowercase()).map_err(|error| match error.classify() {
                serde_json::error::Category::Eof => {
                    "improperly formatted log rotation config: unexpected end of JSON input".to_owned()
                }
                serde_json::error::Category::Syntax => format!("improperly formatted log rotation config: {error}"),
                _ => format!("invalid log rotation config: {error}"),
            })?;
        if given.localtime == Some(true) {
            return Err("invalid log rotation config: local time is not supported here, only UTC".to_owned());
        }
        let megabytes = given.maxsize.filter(|size| *size > 0).unwrap_or(100);
        let positive = |number: Option<i64>| u32::try_from(number?).ok().filter(|number| *number > 0);
        Ok(Rotation {
            bytes_max: u64::from(megabytes) << 20,
            age_max: positive(given.maxage).map(|days| Duration::from_hours(u64::from(days) * 24)),
            backups_max: positive(given.maxbackups).map(|count| count as usize),
            compress: given.compress == Some(true),
        })
    }
}

/// A log file that rotates itself.
pub(super) struct RotatingFile {
    path: PathBuf,
    file: File,
    len: u64,
    rotation: Rotation,
    /// Locked while rotated files are compressed and removed.
    tidying: Arc<Mutex<()>>,
}

impl RotatingFile {
    pub(super) fn open(path: &Path, rotation: Rotation) -> io::Result<RotatingFile> {
        if let Some(folder) = path.parent() {
            fs::create_dir_all(folder)?;
        }
        let file = OpenOptions::new().create(true).append(true).mode(PRIVATE).open(path)?;
        let len = file.metadata()?.len();
        // The next rotation can be months away. Compression is left to it, because this may be a second start by
        // mistake, beside a process that is compressing.
        let _ = remove_expired(path, rotation, SystemTime::now());
        Ok(RotatingFile { path: path.to_owned(), file, len, rotation, tidying: Arc::default() })
    }

    fn rotate(&mut self) -> io::Result<()> {
        let (stem, extension) = parts(&self.path);
        let aside = self.path.with_file_name(format!("{stem}-{}{extension}", stamp(SystemTime::now())));
        // If the file cannot be renamed, it continues to grow. A long log is better than none.
        match fs::rename(&self.path, &aside) {
            // The file or its directory was deleted or moved. The file's space is freed only when it is closed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs::create_dir_all(directory_of(&self.path))?,
            renamed => renamed?,
        }
        self.file = create_like(&self.path, &self.file)?;
        self.len = 0;
        let (path, rotation, tidying) = (self.path.clone(), self.rotation, self.tidying.clone());
        let tidy = move || {
            let _guard = tidying.lock().unwrap_or_else(PoisonError::into_inner);
            // An error while cleaning up a log cannot be reported anywhere.
            let _ = tidy(&path, rotation, SystemTime::now());
        };
        // A thread of its own, so that the writer of a log line does not wait.
        std::thread::Builder::new().name("log-rotation".into()).spawn(tidy).map(drop)
    }
}

impl Write for RotatingFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.len > 0 && self.len + line.len() as u64 > self.rotation.bytes_max {
            let _ = self.rotate();
        }
        let written = self.file.write(line)?;
        self.len += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Creates an empty file that the same users may read as `model`.
fn create_like(path: &Path, model: &File) -> io::Result<File> {
    let model = model.metadata()?;
    let file = OpenOptions::new().create(true).append(true).mode(PRIVATE).open(path)?;
    file.set_len(0)?;
    // Only root may give a file away, and some file systems have no permissions. The log continues without either.
    let _ = fchown(&file, None, Some(model.gid())).and_then(|()| fchown(&file, Some(model.uid()), None));
    let _ = file.set_permissions(model.permissions());
    Ok(file)
}

/// Splits a file name into its stem and its extension with the dot.
fn parts(path: &Path) -> (String, String) {
    let text = |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
    let extension = path.extension().map(|extension| format!(".{}", extension.to_string_lossy()));
    (text(path.file_stem()), extension.unwrap_or_default())
}

/// Formats a time for file names: `2026-11-22T23-25-44.589`. The order of names is the order of times.
fn stamp(time: SystemTime) -> String {
    let micros = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
    line::timestamp(micros)[..STAMP_LEN].replace(':', "-")
}

const STAMP_LEN: usize = "2026-11-22T23-25-44.589".len();

/// Returns the rotated files, newest first, each with the time in its name.
fn backups(path: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let (stem, extension) = parts(path);
    let folder = directory_of(path);
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?.path();
        let name = entry.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let rest = name.strip_prefix(&format!("{stem}-")).and_then(|rest| rest.split_at_checked(STAMP_LEN));
        let Some((when, end)) = rest else { continue };
        let is_time = when.bytes().all(|byte| byte.is_ascii_digit() || b"-T.".contains(&byte));
        if is_time && (end == extension || end == format!("{extension}.gz")) {
            found.push((when.to_owned(), entry));
        }
    }
    found.sort();
    found.reverse();
    Ok(found)
}

/// Returns true for a compressed file beside its original. It is being written, or its process has ended meanwhile.
fn is_incomplete(file: &Path) -> bool {
    file.extension().is_some_and(|end| end == "gz") && file.with_extension("").exists()
}

/// Removes complete files that are too old or too many. Returns the others.
fn remove_expired(path: &Path, rotation: Rotation, now: SystemTime) -> io::Result<Vec<PathBuf>> {
    let oldest = rotation.age_max.and_then(|age| now.checked_sub(age)).map(stamp);
    let mut complete = backups(path)?;
    complete.retain(|(_, file)| !is_incomplete(file));
    let mut kept = Vec::new();
    for (at, (when, backup)) in complete.into_iter().enumerate() {
        let is_too_many = rotation.backups_max.is_some_and(|most| at >= most);
        if is_too_many || oldest.as_ref().is_some_and(|oldest| when < *oldest) {
            fs::remove_file(backup)?;
        } else {
            kept.push(backup);
        }
    }
    Ok(kept)
}

/// Removes incomplete and expired files. Then it compresses the others, which needs free space.
fn tidy(path: &Path, rotation: Rotation, now: SystemTime) -> io::Result<()> {
    backups(path)?.iter().filter(|(_, file)| is_incomplete(file)).try_for_each(|(_, file)| fs::remove_file(file))?;
    let mut kept = remove_expired(path, rotation, now)?;
    kept.retain(|backup| rotation.compress && backup.extension().is_none_or(|extension| extension != "gz"));
    kept.iter().try_for_each(|backup| compress(backup))
}

fn compress(path: &Path) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(".gz");
    let mut plain = File::open(path)?;
    let mut packed = GzEncoder::new(create_like(Path::new(&name), &plain)?, Compression::default());
    match io::copy(&mut plain, &mut packed).and_then(|_| packed.finish()?.sync_all()) {
        Ok(()) => fs::remove_file(path),
        // An incomplete file would count as a backup.
        Err(error) => fs::remove_file(name).and(Err(error)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn rotation(bytes_max: u64) -> Rotation {
        Rotation { bytes_max, age_max: None, backups_max: None, compress: false }
    }

    /// Lists a directory with the sizes of its files. Times in the names are replaced by zeros.
    fn listing(folder: &Path) -> Vec<(String, u64)> {
        let mut found: Vec<_> = fs::read_dir(folder)
            .unwrap()
            .map(|entry| {
                let entry = entry.unwrap();
                let name = entry.file_name().to_string_lossy().into_owned();
                let masked =
                    if name.len() > STAMP_LEN { name.replace(|c: char| c.is_ascii_digit(), "0") } else { name };
                (masked, entry.metadata().unwrap().len())
            })
            .collect();
        found.sort();
        found
    }

    #[test]
    fn the_rotation_flag_is_parsed_as_in_etcd() {
        let etcds = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;
        assert_eq!(Rotation::parse(etcds), Ok(rotation(100 << 20)));
        assert_eq!(Rotation::parse(r#"{"maxsize":null,"maxage":-1,"maxbackups":-1}"#), Ok(rotation(100 << 20)));
        let all = Rotation::parse(r#"{"MaxSize":1,"maxage":2,"maxbackups":3,"compress":true,"filename":"x"}"#).unwrap();
        assert_eq!((all.bytes_max, all.backups_max, all.compress), (1 << 20, Some(3), true));
        assert_eq!(all.age_max, Some(Duration::from_secs(2 * 86_400)));
        for (text, begins) in [
            ("{", "improperly formatted log rotation config: unexpected end of JSON input"),
            ("{x}", "improperly formatted log rotation config: "),
            (r#"{"maxsize":"x"}"#, "invalid log rotation config: "),
            (r#"{"maxsize":-1}"#, "invalid log rotation config: "),
            (r#"{"localtime":true}"#, "invalid log rotation config: local time"),
        ] {
            let error = Rotation::parse(text).unwrap_err();
            assert!(error.starts_with(begins), "{text}: {error}");
        }
    }

    #[test]
    fn a_full_file_is_rotated_and_no_line_is_cut_or_lost() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.log");
        fs::write(&path, "from before\n").unwrap();
        let mut log = RotatingFile::open(&path, rotation(20)).unwrap();
        for line in ["0123456\n", "too much\n", "a line that is longer than a file\n", "last\n"] {
            log.write_all(line.as_bytes()).unwrap();
            // File names differ only by milliseconds.
            std::thread::sleep(Duration::from_millis(2));
        }
        let aside = "etcd-0000-00-00T00-00-00.000.log".to_owned();
        let expected = [(aside.clone(), 9), (aside.clone(), 20), (aside, 34), ("etcd.log".to_owned(), 5)];
        assert_eq!(listing(dir.path()), expected);
    }

    #[test]
    fn old_files_are_removed_at_the_start() {
        let dir = tempfile::tempdir().unwrap();
        let old = dir.path().join("log-1970-01-01T00-00-00.000");
        fs::write(&old, "aside").unwrap();
        let rotation = Rotation { age_max: Some(Duration::from_hours(24)), ..rotation(10) };
        let _log = RotatingFile::open(&dir.path().join("log"), rotation).unwrap();
        assert!(!old.exists());
    }

    #[test]
    fn a_deleted_file_is_replaced_at_the_next_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.log");
        let mut log = RotatingFile::open(&path, rotation(10)).unwrap();
        log.write_all(b"too much\n").unwrap();
        fs::remove_file(&path).unwrap();
        log.write_all(b"next\n").unwrap();
        assert_eq!(listing(dir.path()), [("etcd.log".to_owned(), 5)]);
        fs::remove_dir_all(dir.path()).unwrap();
        log.write_all(b"and next\n").unwrap();
        assert_eq!(listing(dir.path()), [("etcd.log".to_owned(), 9)]);
    }

    #[test]
    fn a_failed_compression_leaves_nothing_and_surplus_files_are_still_removed() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] =
            ["log-1970-01-01T00-00-00.000", "log-1970-01-02T00-00-00.000"].map(|name| dir.path().join(name));
        fs::write(old, "aside").unwrap();
        // A directory can be opened, but not read.
        fs::create_dir(&new).unwrap();
        let (path, rotation) =
            (dir.path().join("log"), Rotation { backups_max: Some(1), compress: true, ..rotation(1) });
        assert!(tidy(&path, rotation, UNIX_EPOCH).is_err());
        assert_eq!(backups(&path).unwrap().into_iter().map(|(_, path)| path).collect::<Vec<_>>(), [new]);
    }

    #[test]
    fn an_interrupted_compression_does_not_replace_its_original() {
        let dir = tempfile::tempdir().unwrap();
        let original = dir.path().join("log-1970-01-01T00-00-00.000");
        fs::write(&original, "whole").unwrap();
        fs::write(dir.path().join("log-1970-01-01T00-00-00.000.gz"), "half").unwrap();
        let path = dir.path().join("log");
        tidy(&path, Rotation { backups_max: Some(1), ..rotation(1) }, UNIX_EPOCH).unwrap();
        assert_eq!(backups(&path).unwrap().into_iter().map(|(_, path)| path).collect::<Vec<_>>(), [original]);
    }

    #[test]
    fn a_new_log_is_private_and_its_successors_keep_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/etcd.log");
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
        let mut log = RotatingFile::open(&path, rotation(20)).unwrap();
        assert_eq!(mode(&path), 0o600);
        fs::set_permissions(&path, PermissionsExt::from_mode(0o640)).unwrap();
        log.rotate().unwrap();
        let _not_tidied = log.tidying.lock().unwrap();
        compress(&backups(&path).unwrap()[0].1).unwrap();
        assert_eq!([mode(&path), mode(&backups(&path).unwrap()[0].1)], [0o640; 2]);
    }

    #[test]
    fn old_and_surplus_files_are_removed_and_the_rest_is_compressed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let now = UNIX_EPOCH + Duration::from_secs(100 * 86_400);
        for (days, name) in [(1, ""), (2, ""), (3, ".gz"), (40, "")] {
            let when = stamp(now - Duration::from_secs(days * 86_400));
            fs::write(dir.path().join(format!("log-{when}{name}")), "aside").unwrap();
        }
        for other in ["log", "log-of-another", "catalog-1970-01-01T00-00-00.000", "log-1970-01-01T00-00-00.000.txt"] {
            fs::write(dir.path().join(other), "").unwrap();
        }
        let days = |count: u64| Some(Duration::from_secs(count * 86_400));
        tidy(&path, Rotation { age_max: days(30), compress: true, ..rotation(1) }, now).unwrap();
        let kept: Vec<PathBuf> = backups(&path).unwrap().into_iter().map(|(_, path)| path).collect();
        assert_eq!(kept.len(), 3);
        assert!(kept.iter().all(|path| path.extension().is_some_and(|end| end == "gz")), "{kept:?}");
        let mut text = String::new();
        let packed = File::open(&kept[0]).unwrap();
        io::Read::read_to_string(&mut flate2::read::GzDecoder::new(packed), &mut text).unwrap();
        assert_eq!(text, "aside");
        tidy(&path, Rotation { backups_max: Some(1), ..rotation(1) }, now).unwrap();
        assert_eq!(backups(&path).unwrap().len(), 1);
        assert_eq!(listing(dir.path()).len(), 5, "what is not ours stays");
    }
}
