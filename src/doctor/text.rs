//! Formats the values in findings and in suggested commands.

use std::time::Duration;

/// Makes a path absolute, so that suggested commands work in any directory. An empty path stays empty.
pub(super) fn absolute(path: &str) -> String {
    std::path::absolute(path).map_or_else(|_| path.to_owned(), |path| path.to_string_lossy().into_owned())
}

/// Formats a duration with a suitable unit.
pub(super) fn format_duration(duration: Duration) -> String {
    match duration.as_secs_f64() {
        seconds if seconds >= 86_400.0 => format!("{:.0} days", seconds / 86_400.0),
        seconds if seconds >= 3_600.0 => format!("{:.1} h", seconds / 3_600.0),
        seconds if seconds >= 1.0 => format!("{seconds:.1} s"),
        seconds => format!("{:.1} ms", seconds * 1e3),
    }
}
