//! `forebay utl`: the commands of etcdutl, etcd-dump-db and etcd-dump-logs. It can also be called by those names.
//!
//! The crate `forebay-utl` does the work. This module parses command lines and formats the output.

mod arguments;
pub mod dump_db;
pub mod dump_logs;
pub mod heal;
pub mod live;
pub mod offline;
mod outcome;
mod scratch;
pub mod snapshot;
pub mod space;
mod v2_store;

use std::io::{self, BufWriter, Write as _};

use forebay_ctl::{
    UtlFailure,
    completion::{SHELLS, respond, script},
};

use self::outcome::{CommandResult, Failure, Out, unknown};
use crate::{completion::utl_candidates, flags::Problem, help, version};

const COMMANDS: [&str; 11] = [
    "snapshot",
    "hashkv",
    "check",
    "heal",
    "space",
    "dump-logs",
    "dump-db",
    "defrag",
    "migrate",
    "completion",
    "version",
];

/// Runs `forebay utl` with its arguments. Errors are written only by `complain`.
pub fn run(args: &[String], complain: impl Fn(&[Problem])) -> Result<(), UtlFailure> {
    let mut out = BufWriter::new(io::stdout().lock());
    let (kind, problems) = match dispatch(args, &mut out).and_then(|()| Ok(out.flush()?)) {
        Ok(()) | Err(Failure::BrokenPipe) => return Ok(()),
        Err(Failure::Flags(problems)) => (UtlFailure::Flags, problems),
        Err(Failure::Usage(problems)) => (UtlFailure::Arguments, problems),
        Err(Failure::Failed(problem)) => (UtlFailure::Failed, vec![problem]),
    };
    // Output from before the failure is written first.
    let _ = out.flush();
    complain(&problems);
    Err(kind)
}

fn dispatch(args: &[String], out: Out<'_>) -> CommandResult {
    if let Some(page) = respond(args, utl_candidates) {
        return Ok(out.write_all(page.as_bytes())?);
    }
    let (shape, args) = arguments::take_output_format(args)?;
    let (command, rest) = match args.iter().any(|arg| ["-h", "--help", "-help"].contains(&arg.as_str())) {
        true => ("help", Vec::new()),
        false => arguments::take_command(&args).ok_or_else(|| Failure::usage("utl needs a command"))?,
    };
    let rest = &rest;
    match command {
        "help" => Ok(out.write_all(help::utl().as_bytes())?),
        "snapshot" => snapshot::run(rest, shape, out),
        "hashkv" => offline::hashkv(rest, shape, out),
        "check" => offline::check(rest, shape, out),
        "heal" => heal::run(rest, out),
        "space" => space::run(rest, shape, out),
        "defrag" => offline::defrag(rest, out),
        "migrate" => offline::migrate(rest, out),
        "dump-logs" => dump_logs::run(rest, shape, out),
        "dump-db" => dump_db::run(rest, out),
        "completion" => {
            let shell = rest.join(" ");
            let script = script(&shell, "etcdutl").ok_or_else(|| unknown("shell", &shell, &SHELLS))?;
            Ok(out.write_all(script.as_bytes())?)
        }
        "version" => {
            let [etcd, api] = [version::ETCD_VERSION, version::API_VERSION];
            Ok(write!(out, "etcdutl version: {etcd}\nAPI version: {api}\n")?)
        }
        other => Err(unknown("command", other, &COMMANDS)),
    }
}
