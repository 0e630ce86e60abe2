//! Commands of `forebay utl` that work on one file or data directory.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use forebay_utl::{
    check, files, hashkv, migrate,
    table::{self, OutputFormat},
};

use super::{
    arguments::{read, single_path},
    outcome::{CommandResult, Failure, Out},
    v2_store,
};
use crate::flags::{
    go,
    table::{Flag, Slot},
};

/// The values of the flags.
#[derive(Clone, Debug)]
pub struct OfflineSettings {
    data_dir: String,
    wal_dir: String,
    rev: i64,
    target_version: String,
    force: bool,
    timeout: go::Duration,
}

impl Default for OfflineSettings {
    fn default() -> OfflineSettings {
        OfflineSettings {
            data_dir: String::new(),
            wal_dir: String::new(),
            rev: 0,
            target_version: String::new(),
            force: false,
            timeout: go::Duration::from_secs(10),
        }
    }
}

#[rustfmt::skip]
pub fn flags() -> Vec<Flag<OfflineSettings>> {
    use Slot::{Bool, Duration, Int, Text};
    let flag = Flag::new;
    vec![
        flag("utl migrate", "target-version", Text(|s| &mut s.target_version), "The target release: 3.5, 3.6 or 3.7."),
        flag("utl migrate", "force", Bool(|s| &mut s.force), "Migrate even if the log has entries that the target release cannot apply."),
        flag("utl check v2store, utl defrag, utl migrate", "data-dir", Text(|s| &mut s.data_dir), "The data directory of a stopped member."),
        flag("utl hashkv FILE", "rev", Int(|s| &mut s.rev), "The revision to hash up to; 0 for the last."),
        flag("utl check PATH, utl defrag, utl migrate", "wal-dir", Text(|s| &mut s.wal_dir), "Directory of the log, if it is not in the data directory."),
        flag("All but dump-logs, snapshot save and snapshot verify", "timeout", Duration(|s| &mut s.timeout), "How long to wait for a file lock; 0 for no limit."),
    ]
}

impl OfflineSettings {
    fn wait(&self) -> Duration {
        self.timeout.to_std()
    }

    fn wal_dir(&self) -> Option<&Path> {
        (!self.wal_dir.is_empty()).then(|| Path::new(&self.wal_dir))
    }
}

pub(super) fn hashkv(args: &[String], shape: OutputFormat, out: Out<'_>) -> CommandResult {
    let mut settings = OfflineSettings::default();
    let path = files::db_path(&single_path("hashkv", read(&flags(), &mut settings, args)?)?);
    let hash = hashkv::hash_file(&path, settings.rev, settings.wait())?;
    Ok(out.write_all(hashkv::facts(&hash).print(shape).as_bytes())?)
}

pub(super) fn defrag(args: &[String], out: Out<'_>) -> CommandResult {
    let mut settings = OfflineSettings::default();
    let words = read(&flags(), &mut settings, args)?;
    if settings.data_dir.is_empty() || !words.is_empty() {
        return Err(Failure::usage("defrag needs --data-dir, and takes no other arguments"));
    }
    let path = PathBuf::from(&settings.data_dir);
    let (db, _locked) = files::open_member(&path, settings.wal_dir(), settings.wait())?;
    let path = files::db_path(&path);
    let before = db.size();
    db.defragment().map_err(forebay_utl::Error::from)?;
    writeln!(out, "{}: {before} bytes before, {} after", path.display(), db.size())?;
    Ok(())
}

pub(super) fn check(args: &[String], shape: OutputFormat, out: Out<'_>) -> CommandResult {
    let mut settings = OfflineSettings::default();
    let path = single_path("check", read(&flags(), &mut settings, args)?)?;
    if path == Path::new("v2store") && (!settings.data_dir.is_empty() || !path.exists()) {
        if settings.data_dir.is_empty() {
            return Err(Failure::usage("check v2store needs --data-dir"));
        }
        return v2_store::check(Path::new(&settings.data_dir), settings.wal_dir(), out);
    }
    let checks = check::check(&path, settings.wal_dir(), settings.wait());
    let text = |check: &check::Check| match &check.found {
        Ok(found) => found.clone(),
        Err(error) => error.to_string(),
    };
    let word = |check: &check::Check| if check.found.is_ok() { "ok" } else { "WRONG" };
    match shape {
        OutputFormat::Json => {
            let rows: Vec<_> = (checks.iter())
                .map(|check| {
                    let hint = check.found.as_ref().err().and_then(forebay_utl::Error::hint);
                    serde_json::json!({
                        "check": check.what, "ok": check.found.is_ok(), "found": text(check), "hint": hint,
                    })
                })
                .collect();
            writeln!(out, "{}", serde_json::Value::from(rows))?;
        }
        OutputFormat::Table => {
            let rows: Vec<_> =
                checks.iter().map(|check| vec![check.what.to_owned(), word(check).to_owned(), text(check)]).collect();
            out.write_all(table::boxed(&["check", "result", "found"], &rows).as_bytes())?;
        }
        OutputFormat::Simple | OutputFormat::Fields => {
            for check in &checks {
                writeln!(out, "{:<9} {:<5} {}", check.what, word(check), text(check))?;
            }
        }
    }
    match checks.into_iter().find_map(|check| check.found.err()) {
        Some(error) => Err(error.into()),
        None => Ok(()),
    }
}

pub(super) fn migrate(args: &[String], out: Out<'_>) -> CommandResult {
    let mut settings = OfflineSettings::default();
    let words = read(&flags(), &mut settings, args)?;
    if settings.data_dir.is_empty() || settings.target_version.is_empty() || !words.is_empty() {
        return Err(Failure::usage("migrate needs --data-dir and --target-version, and takes no other arguments"));
    }
    let target = migrate::parse(&settings.target_version)?;
    let dir = PathBuf::from(&settings.data_dir);
    let done = migrate::migrate(&dir, settings.wal_dir(), target, settings.force, settings.wait())?;
    writeln!(out, "{done}")?;
    Ok(())
}
