//! `forebay ctl`: etcdctl's commands for any etcd, with its flags, variables, output and exit statuses.
//!
//! The modules in reading order: [`spec`] finds the command in `commands::table`, and [`arguments`] parses its flags.
//! `commands` has a file for each group of commands, which get a [`Call`]. [`client`] sends requests to the cluster,
//! and [`print`] prints the responses. The caller passes in TLS, DNS and the tools for files as [`HostFunctions`],
//! because other parts of Forebay use them too.

mod arguments;
mod call;
pub mod client;
mod commands;
pub mod completion;
pub mod go;
pub mod hedging;
mod help;
mod host;
mod kubernetes;
mod outcome;
mod output_thread;
mod password;
mod print;
mod process;
mod screen;
pub mod snapshot;
pub mod spec;

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _, process::ExitCode, rc::Rc};

use bytes::Bytes;

pub use self::commands::ROOT;
use self::{
    arguments::ParsedArguments,
    call::Call,
    outcome::{CommandResult, Failure, status},
    screen::{Colour, Page, Style},
    spec::CommandPath,
};
pub use crate::host::{DialWith, DiscoveryFuture, HostFunctions, RunUtl, TlsFiles, UtlFailure};

/// Returns the help page of the program.
pub fn overview(program: &str) -> String {
    help::page(program, &CommandPath::root(&ROOT))
}

/// Runs the command line. `words` are the arguments after the program's name.
pub fn run(
    words: impl IntoIterator<Item = OsString>,
    environment: &[(String, String)],
    host: HostFunctions,
) -> ExitCode {
    let words: Vec<Bytes> = words.into_iter().map(|word| word.into_vec().into()).collect();
    let program = host.program.clone();
    let done = dispatch(words, environment, host);
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure::BrokenPipe) => ExitCode::from(status::BROKEN_PIPE),
        Err(Failure::Exit(status)) => ExitCode::from(status),
        Err(Failure::Usage { text, path, shows_usage }) => {
            print_error(&text);
            match shows_usage {
                true => screen::print_error(&help::usage(&program, &path)),
                false => screen::print_error(&format!("Run '{} --help' for usage.", path.full_name(&program))),
            }
            ExitCode::from(status::ERROR)
        }
        Err(Failure::Failed { status, text, hint }) => {
            print_error(&text);
            if let Some(hint) = hint {
                screen::print_hint(&hint);
            }
            ExitCode::from(status)
        }
    }
}

fn print_error(text: &str) {
    let mut page = Page::new(Style::stderr());
    page.paint(Colour::Bad, b"Error:");
    page.line(format!(" {text}"));
    page.print_error();
}

fn dispatch(words: Vec<Bytes>, environment: &[(String, String)], host: HostFunctions) -> CommandResult {
    if let Some(page) = completion::respond(&words, completion::candidates) {
        return Ok(page.lines().try_for_each(screen::print_line)?);
    }
    let (path, rest) = CommandPath::root(&ROOT).find(words);
    let mut given = ParsedArguments::read(path, &rest)?;
    // As in etcdctl, an unknown first word is an error even with --help. Scripts ask in this way whether a command
    // exists.
    let is_unknown = given.path.name == ROOT.name && !given.words.is_empty();
    if given.is("help") && !is_unknown {
        return Ok(screen::print_line(help::page(&host.program, &given.path).trim_end())?);
    }
    let Some(run) = given.path.run else {
        return match given.words.first() {
            Some(word) => Err(Failure::unknown(&host.program, &given.path, &String::from_utf8_lossy(word))),
            None => Ok(screen::print_line(help::page(&host.program, &given.path).trim_end())?),
        };
    };
    if !["completion", "options", "version", "help"].contains(&given.path.name) {
        take_variables(&mut given, environment)?;
    }
    let call = Rc::new(Call::new(given, host, environment.to_vec()));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let done = tokio::task::LocalSet::new().block_on(&runtime, run(call));
    // Do not wait for threads that still read standard input or connect.
    runtime.shutdown_background();
    output_thread::finish();
    done
}

/// Sets flags from environment variables, if the command line does not set them.
fn take_variables(given: &mut ParsedArguments, environment: &[(String, String)]) -> CommandResult {
    // `watch` reads the second and the third variable. Until 3.5, the first one selected the version of the API.
    const OTHERS: [(&str, Option<&str>); 3] =
        [("ETCDCTL_API", Some("3")), ("ETCDCTL_WATCH_KEY", None), ("ETCDCTL_WATCH_RANGE_END", None)];
    let variables = environment.iter().filter(|(name, _)| name.starts_with("ETCDCTL_"));
    for (name, value) in variables {
        let flag = given
            .path
            .shared_flags()
            .find(|flag| name["ETCDCTL_".len()..] == flag.name.to_uppercase().replace('-', "_"));
        match flag {
            Some(flag) if given.has(flag.name) => {
                let text = format!(
                    "conflicting environment variable is shadowed by corresponding command-line flag (either unset \
                     environment variable or disable flag)): {name}"
                );
                return Err(Failure::new(status::ERROR, text));
            }
            Some(_) if value.is_empty() => {}
            Some(flag) => {
                if !given.preset(flag, value) {
                    screen::print_error(&format!(
                        "Warning: {name}={value} is no value of --{}, and not used",
                        flag.name
                    ));
                }
            }
            None if OTHERS.iter().any(|(other, only)| other == name && only.is_none_or(|only| only == value)) => {}
            None => screen::print_error(&format!("Warning: unrecognized environment variable {name}")),
        }
    }
    if given.is("debug") {
        for flag in given.path.shared_flags() {
            let name = flag.name.to_uppercase().replace('-', "_");
            let is_secret = ["password", "auth-jwt-token", "user"].contains(&flag.name) && given.has(flag.name);
            let value = if is_secret { "(not shown)".to_owned() } else { given.text(flag.name) };
            screen::print_error(&format!("ETCDCTL_{name}={value}"));
        }
    }
    Ok(())
}
