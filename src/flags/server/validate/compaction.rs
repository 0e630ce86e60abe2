//! `--auto-compaction-retention`: hours, a duration or a number of revisions, depending on the mode.

use std::time;

use forebay_server::AutoCompaction;

use super::Findings;
use crate::{
    flags::{
        Notice, Problem,
        go::{self, Duration},
        server::ServerSettings,
    },
    logging::Level,
};

pub(super) fn auto_compaction(
    settings: &ServerSettings,
    findings: &mut Findings,
) -> Result<Option<AutoCompaction>, Problem> {
    let retention = settings.auto_compaction_retention.as_str();
    let retention = if retention.is_empty() { "0" } else { retention };
    match settings.auto_compaction_mode.as_str() {
        "periodic" => {
            let kept = period(retention)?;
            Ok((!kept.is_zero()).then_some(AutoCompaction::Periodic(kept)))
        }
        "revision" => match retention.parse() {
            Ok(0) => Ok(None),
            Ok(revisions) => Ok(Some(AutoCompaction::Revision(revisions))),
            // etcd takes the duration's nanoseconds as the number of revisions, and so never compacts.
            Err(_) if Duration::parse(retention).is_ok_and(|kept| kept >= Duration(0)) => {
                let text = "history is never compacted: --auto-compaction-mode=revision needs a number, not a duration";
                findings.notice(Notice::new(Level::Warn, text).with("auto-compaction-retention", retention));
                Ok(None)
            }
            Err(_) => Err(Problem::new(format!(
                "error parsing CompactionRetention: {} is not a number of revisions",
                go::quote(retention)
            ))
            .hint("--auto-compaction-mode=revision takes revisions to keep, such as 1000")),
        },
        // etcd accepts this up to 3.5, and never compacts.
        "" => {
            if retention != "0" {
                let text = "history is never compacted: --auto-compaction-mode is empty";
                findings.notice(Notice::new(Level::Warn, text).with("auto-compaction-retention", retention));
            }
            Ok(None)
        }
        other => Err(Problem::new(format!("unknown auto-compaction-mode {}", go::quote(other)))
            .hint("--auto-compaction-mode takes periodic or revision")),
    }
}

/// Parses a duration. A number without a unit means hours.
fn period(retention: &str) -> Result<time::Duration, Problem> {
    if let Ok(hours) = retention.parse::<u64>() {
        return match hours.checked_mul(3600) {
            Some(seconds) => Ok(time::Duration::from_secs(seconds)),
            None => Err(Problem::new(format!("--auto-compaction-retention of {hours} hours is too long"))
                .hint("0 keeps all history")),
        };
    }
    match Duration::parse(retention) {
        Ok(kept) if kept >= Duration(0) => Ok(kept.to_std()),
        Ok(_) => Err(Problem::new("--auto-compaction-retention must not be negative").hint("0 keeps all history")),
        Err(error) => Err(Problem::new(format!("error parsing CompactionRetention: {error}"))
            .hint("--auto-compaction-retention takes hours such as 1, or a duration such as 30m")),
    }
}
