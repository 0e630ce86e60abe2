//! Tells systemd's journal the level of each line, so that `journalctl --priority` finds warnings and errors.

use std::os::fd::AsFd;

use super::Level;

/// Returns true if systemd has connected this output to the journal. The variable alone does not show that, because a
/// script may have redirected the output.
pub(super) fn is_journal(output: impl AsFd) -> bool {
    let (Ok(named), Ok(stat)) = (std::env::var("JOURNAL_STREAM"), rustix::fs::fstat(output)) else { return false };
    named == format!("{}:{}", stat.st_dev, stat.st_ino)
}

/// The start of a line that gives it a syslog priority. The journal removes it.
pub(super) fn prefix(level: Level) -> &'static str {
    match level {
        Level::Debug => "<7>",
        Level::Info => "<6>",
        Level::Warn => "<4>",
        Level::Error => "<3>",
        Level::Panic | Level::Fatal => "<2>",
    }
}
