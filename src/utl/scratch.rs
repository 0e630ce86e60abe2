//! Temporary directories for copies of a database. Such a copy is large and holds secrets, so a signal removes it too.

use std::{fs, path::PathBuf};

use anyhow::Context as _;
use tempfile::TempDir;

use crate::signals;

/// Makes a directory below `parent`, or below the system's temporary directory if `parent` is empty.
pub(super) fn directory(parent: &str) -> anyhow::Result<TempDir> {
    let parent = if parent.is_empty() { std::env::temp_dir() } else { PathBuf::from(parent) };
    let made = tempfile::Builder::new().prefix("forebay-").tempdir_in(&parent);
    let made = made.with_context(|| format!("cannot make a directory in {}", parent.display()))?;
    let path = made.path().to_owned();
    // The command goes on meanwhile, and may add a file during an attempt.
    signals::clean_up_at_stop(move || _ = (0..3).any(|_| fs::remove_dir_all(&path).is_ok()))?;
    Ok(made)
}
