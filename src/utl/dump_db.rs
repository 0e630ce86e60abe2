//! `utl dump-db`, or etcd-dump-db: prints the content of a db file.

use std::path::Path;

use forebay_utl::{buckets, files};

use super::{
    arguments::{read, warn_if_set},
    outcome::{CommandResult, Failure, Out, unknown},
};
use crate::flags::{
    go,
    table::{Flag, Slot},
};

pub const VERBS: [&str; 4] = ["list-bucket", "iterate-bucket", "scan-keys", "hash"];

/// The values of the flags.
#[derive(Clone, Debug)]
pub struct DumpDbSettings {
    limit: u64,
    decode: bool,
    timeout: go::Duration,
}

impl Default for DumpDbSettings {
    fn default() -> DumpDbSettings {
        DumpDbSettings { limit: 0, decode: false, timeout: go::Duration::from_secs(10) }
    }
}

#[rustfmt::skip]
pub fn flags() -> Vec<Flag<DumpDbSettings>> {
    use Slot::{Bool, Duration, Uint};
    const GROUP: &str = "utl dump-db list-bucket|iterate-bucket|scan-keys|hash PATH [BUCKET|REVISION]";
    let flag = Flag::new;
    vec![
        flag(GROUP, "limit", Uint(|s| &mut s.limit), "How many entries to print; 0 for all."),
        flag(GROUP, "decode", Bool(|s| &mut s.decode), "Print decoded values instead of bytes."),
        flag(GROUP, "timeout", Duration(|s| &mut s.timeout), "How long to wait for a file lock; 0 for no limit."),
    ]
}

pub(super) fn run(args: &[String], out: Out<'_>) -> CommandResult {
    let mut settings = DumpDbSettings::default();
    let words = read(&flags(), &mut settings, args)?;
    let Some((verb, words)) = words.split_first() else {
        return Err(Failure::usage(format!("dump-db needs a subcommand: {}", VERBS.join(", "))));
    };
    if verb != "iterate-bucket" {
        warn_if_set(&[("limit", settings.limit != 0)]);
    }
    let wait = settings.timeout.to_std();
    match (verb.as_str(), words) {
        ("list-bucket", [path]) => {
            let db = files::open_read_only(&files::db_path(Path::new(path)), wait)?;
            Ok(out.write_all(buckets::list(&db)?.as_bytes())?)
        }
        ("iterate-bucket", [path, bucket]) => {
            let db = files::open_read_only(&files::db_path(Path::new(path)), wait)?;
            Ok(buckets::iterate(&db.begin_read(), bucket, settings.limit, settings.decode, &mut |line| {
                Ok(writeln!(out, "{line}")?)
            })?)
        }
        ("scan-keys", [path, revision]) => {
            let start = go::parse_int(revision).map_err(|error| {
                Failure::usage(format!("{revision:?} is not a valid revision: {}", error.flag_text()))
            })?;
            let path = files::db_path(Path::new(path));
            Ok(buckets::scan_keys(&path, start, &mut |line| Ok(writeln!(out, "{line}")?), &mut |complaint| {
                crate::report::print_error(&format!("{complaint}\n"));
            })?)
        }
        ("hash", [path]) => {
            let path = files::db_path(Path::new(path));
            let db = files::open_read_only(&path, wait)?;
            Ok(out.write_all(buckets::hash(&db, &path)?.as_bytes())?)
        }
        (verb, _) if VERBS.contains(&verb) => Err(Failure::usage(format!("dump-db {verb}: wrong number of arguments"))),
        (other, _) => Err(unknown("verb", other, &VERBS)),
    }
}
