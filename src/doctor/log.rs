//! Counts the errors and warnings in a member's log: zap's JSON, or the text format of older releases.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom},
    path::Path,
};

/// The most bytes that are read. Of a longer log, this is its end.
const BYTES_MAX: u64 = 64 << 20;

/// The first bytes of files from gzip, xz and zstd.
const COMPRESSED: [&[u8]; 3] = [b"\x1f\x8b", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd"];

/// Messages of etcd and Forebay that show a problem without being errors, and the name of the problem.
const KNOWN_PROBLEMS: [(&str, &str); 10] = [
    ("cluster ID mismatch", "members of different clusters"),
    ("took too long", "slow requests"),
    ("slow fdatasync", "slow disk"),
    ("this member is stalled", "slow disk"),
    ("sync duration of", "slow disk"),
    ("failed to send out heartbeat on time", "overload or slow disk"),
    ("database space exceeded", "no space"),
    ("the disk is nearly full", "no space"),
    ("lost leader", "elections"),
    ("slow request", "slow requests"),
];

/// The counts of a log's lines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LogSummary {
    pub(super) path: String,
    /// Why the log could not be read.
    pub(super) unread: Option<String>,
    pub(super) lines: usize,
    pub(super) errors: usize,
    /// The last error line.
    pub(super) last_error: Option<String>,
    /// Problems of [`KNOWN_PROBLEMS`], each with its number of lines.
    pub(super) problems: Vec<(&'static str, usize)>,
}

pub(super) fn read(path: &Path) -> LogSummary {
    let mut log = LogSummary { path: path.display().to_string(), ..LogSummary::default() };
    if let Err(error) = log.count_all(path) {
        log.unread = Some(error.to_string());
    }
    log
}

impl LogSummary {
    /// A pattern for `grep -E` that finds the lines of [`LogSummary::problems`].
    pub(super) fn problem_pattern(&self) -> String {
        let found = KNOWN_PROBLEMS.iter().filter(|(_, name)| self.problems.iter().any(|(found, _)| found == name));
        found.map(|(text, _)| *text).collect::<Vec<_>>().join("|")
    }

    fn count_all(&mut self, path: &Path) -> io::Result<()> {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        let skipped = length.saturating_sub(BYTES_MAX);
        if skipped > 0 {
            file.seek(SeekFrom::Start(skipped))?;
        }
        let mut reader = BufReader::new(file.take(BYTES_MAX));
        let start = reader.fill_buf()?;
        if COMPRESSED.iter().any(|magic| start.starts_with(magic)) {
            return Err(io::Error::other("the file is compressed; unpack it first"));
        }
        if is_binary(start) {
            return Err(io::Error::other("the file is not text in UTF-8; export a journal with `journalctl` first"));
        }
        for line in reader.by_ref().split(b'\n') {
            self.count(&String::from_utf8_lossy(&line?));
        }
        if length == 0 && reader.get_ref().limit() == 0 {
            return Err(io::Error::other("the pipe has more than 64 MiB; pass only its end, with `tail`"));
        }
        Ok(())
    }

    fn count(&mut self, line: &str) {
        self.lines += 1;
        if is_error(line) {
            self.errors += 1;
            self.last_error = Some(line.chars().take(200).collect());
        }
        for (text, meaning) in KNOWN_PROBLEMS {
            if line.contains(text) {
                match self.problems.iter_mut().find(|(own, _)| *own == meaning) {
                    Some((_, count)) => *count += 1,
                    None => self.problems.push((meaning, 1)),
                }
            }
        }
    }
}

/// Returns true if zero bytes are spread over the data. A log can have a few runs of them, after crashes or after
/// logrotate has truncated it.
fn is_binary(data: &[u8]) -> bool {
    const RUNS_MAX: usize = 4;
    data.windows(2).filter(|pair| pair[0] != 0 && pair[1] == 0).count() > RUNS_MAX
}

/// Returns true if a line is an error or worse: in zap's JSON or columns, in an older log, or as Go reports a crash.
/// The line may be wrapped by journalctl, by the kubelet or by Docker.
fn is_error(line: &str) -> bool {
    let in_json = line.split_once(r#""level":""#).or_else(|| line.split_once(r#"{"log":"{\"level\":\""#));
    let in_json = in_json.and_then(|(_, rest)| rest.split(['"', '\\']).next());
    let level = in_json.or_else(|| line.split('\t').nth(1)).unwrap_or_default();
    let wrapped = ["]: ", " stderr F ", r#"{"log":""#].into_iter().filter_map(|mark| Some(line.split_once(mark)?.1));
    let mut messages = wrapped.filter(|_| in_json.is_none()).chain([line]);
    ["error", "dpanic", "fatal", "panic"].iter().any(|bad| level.eq_ignore_ascii_case(bad))
        || [" E | ", " C | "].iter().any(|mark| line.contains(mark))
        || messages.any(|message| message.starts_with("panic: ") || message.starts_with("fatal error: "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_and_known_warnings_are_counted_in_all_log_formats() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("etcd.log");
        let text = "{\"level\":\"info\",\"msg\":\"ok\"}\n{\"level\":\"error\",\"msg\":\"bad\"}\n\
                    2018-12-01 E | etcdserver: worse\n{\"level\":\"warn\",\"msg\":\"apply request took too long\"}\n\
                    {\"level\":\"warn\",\"msg\":\"slow fdatasync\"}\n";
        std::fs::write(&path, text).expect("written");
        let log = read(&path);
        assert_eq!((log.lines, log.errors), (5, 2));
        assert!(log.last_error.expect("one").contains("worse"));
        assert_eq!(log.problems, [("slow requests", 1), ("slow disk", 1)]);
        std::fs::write(&path, "{\"level\":\"warn\",\"error\":\"cluster ID mismatch\"}\nlost leader\n")
            .expect("written");
        assert_eq!(read(&path).problem_pattern(), "cluster ID mismatch|lost leader");
        std::fs::write(&path, "2026-01-01T00:00:00Z\tfatal\ta.go:1\tbad\npanic: worse\n\t/a.go:1 error\n")
            .expect("written");
        assert_eq!(read(&path).errors, 2);
        std::fs::write(&path, b"\x1f\x8b\x08").expect("written");
        assert!(read(&path).unread.is_some_and(|why| why.contains("compressed")));
        assert!(read(&dir.path().join("none")).unread.is_some());
    }

    #[test]
    fn a_binary_file_does_not_pass_as_a_log_without_errors() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let summary = |bytes: &[u8]| {
            std::fs::write(file.path(), bytes).expect("written");
            read(file.path())
        };
        let utf16: Vec<u8> = "panic: bad\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert!(summary(&utf16).unread.is_some_and(|why| why.contains("not text")));
        let with_holes = summary(b"\0\0\0\0\0\0 first\n\0\0\0\0\0\0\npanic: bad\n");
        assert_eq!((with_holes.unread, with_holes.errors), (None, 1));
    }

    #[test]
    fn errors_are_found_in_the_logs_of_journald_the_kubelet_and_docker() {
        for line in [
            "Dec 31 10:00:00 host etcd[1]: panic: runtime error",
            "2026-12-31T10:00:00.1Z stderr F fatal error: out of memory",
            r#"{"log":"{\"level\":\"error\",\"msg\":\"bad\"}\n","stream":"stderr"}"#,
            r#"{"log":"panic: runtime error\n"}"#,
            r#"{"level":"dpanic","msg":"bad"}"#,
        ] {
            assert!(is_error(line), "{line}");
        }
        assert!(!is_error(r#"{"level":"info","key":"a[1]: panic: b"}"#) && !is_error(r#"{"log":"{\"level\":\"info\""#));
    }
}
