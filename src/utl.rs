//! `forebay utl`: the commands of etcdutl, etcd-dump-db and etcd-dump-logs. It can also be called by those names.
//!
//! The crate `forebay-utl` does the work. This module parses command lines and formats the output.

mod arguments;
pub mod dump_db;
pub mod dump_logs;
pub mod heal;
pub mod live;
pub mod offline;
pub mod snapshot;
pub mod space;

use std::{
    io::{self, BufWriter, Write as _},
    process::ExitCode,
};

use forebay_utl::Error;

use crate::{
    flags::{Problem, go::quote},
    help, suggest, version,
};

/// Why a command ends without a result.
#[derive(Debug)]
pub enum Failure {
    /// The command line is invalid.
    Usage(Vec<Problem>),
    /// The command failed.
    Failed(Problem),
    /// The reader of stdout has closed it.
    Unread,
}

impl Failure {
    fn usage(text: impl Into<String>) -> Failure {
        Failure::Usage(vec![Problem::new(text).hint("see `forebay help utl`")])
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        if let Error::Output(error) = error {
            return error.into();
        }
        Failure::Failed(Problem { text: error.to_string(), hint: error.hint() })
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::Unread,
            _ => Failure::Failed(Problem::new(format!("cannot write the output: {error}"))),
        }
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Failure {
        Failure::Failed(Problem::new(format!("{error:#}")))
    }
}

type Done = Result<(), Failure>;

/// The output of a command.
type Out<'o> = &'o mut dyn io::Write;

const COMMANDS: [&str; 10] =
    ["snapshot", "hashkv", "check", "heal", "space", "dump-logs", "dump-db", "defrag", "migrate", "version"];

/// Runs `forebay utl` with its arguments. Errors are written only by `complain`.
pub fn run(args: &[String], complain: impl Fn(&[Problem])) -> ExitCode {
    let mut out = BufWriter::new(io::stdout().lock());
    let done = dispatch(args, &mut out).and_then(|()| Ok(out.flush()?));
    match done {
        Ok(()) | Err(Failure::Unread) => ExitCode::SUCCESS,
        Err(Failure::Usage(problems)) => {
            complain(&problems);
            ExitCode::from(2)
        }
        Err(Failure::Failed(problem)) => {
            // Output from before the failure is written first.
            let _ = out.flush();
            complain(&[problem]);
            ExitCode::FAILURE
        }
    }
}

fn dispatch(args: &[String], out: Out<'_>) -> Done {
    let (shape, args) = arguments::shape(args)?;
    let Some((command, rest)) = args.split_first() else { return Err(Failure::usage("utl needs a command")) };
    match command.as_str() {
        "-h" | "--help" | "-help" | "help" => Ok(out.write_all(help::utl().as_bytes())?),
        "snapshot" => snapshot::run(rest, shape, out),
        "hashkv" => offline::hashkv(rest, shape, out),
        "check" => offline::check(rest, shape, out),
        "heal" => heal::run(rest, out),
        "space" => space::run(rest, shape, out),
        "defrag" => offline::defrag(rest, out),
        "migrate" => offline::migrate(rest, out),
        "dump-logs" => dump_logs::run(rest, shape, out),
        "dump-db" => dump_db::run(rest, out),
        "version" => {
            let [etcd, api] = [version::ETCD_VERSION, version::API_VERSION];
            Ok(write!(out, "etcdutl version: {etcd}\nAPI version: {api}\n")?)
        }
        other => Err(unknown("command", other, &COMMANDS)),
    }
}

/// Returns an error for an unknown word, with the most similar known word.
fn unknown(what: &str, word: &str, words: &[&str]) -> Failure {
    let hint = match suggest::nearest(word, words.iter().copied()) {
        Some(near) => format!("did you mean {near}?"),
        None => format!("choose one of {}", words.join(", ")),
    };
    Failure::Usage(vec![Problem::new(format!("unknown {what} {}", quote(word))).hint(hint)])
}
