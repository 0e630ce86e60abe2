//! Runs the command that [`command`] has chosen, and ends the process.
//!
//! The exit statuses are etcd's: 0 after success or an orderly stop, 2 for an invalid command line, and 1 for
//! everything else that prevents a role from running. A process that was stopped by a signal ends by that signal.

pub mod command;
mod startup;

use std::{env, process::ExitCode};

use self::{
    command::Command,
    startup::{FORWARD, GATEWAY, PROXY, SERVER, UP, start},
};
use forebay_ctl::UtlFailure;

use crate::{
    bench, completion, ctl, dashboards, demo, doctor,
    flags::{Environment, Problem, etcd, forward, gateway, go::quote, server, up},
    help, manual, observe, openapi, policy,
    report::{print, print_problems, print_report},
    roles,
    signals::{self, ProcessKind},
    suggest, utl, version,
};

/// Runs the command line.
pub fn run(arguments: &[String], env: &Environment) -> ExitCode {
    let command = Command::read(arguments);
    // `ctl` reads the raw bytes itself, but passes text to `utl`.
    if !matches!(command, Ok(Command::Ctl(..))) && refuses_raw_bytes() {
        return ExitCode::from(2);
    }
    if !command.as_ref().is_ok_and(Command::is_role) {
        // The command works without these handlers, except that a container's first process ignores signals.
        let _ = signals::ignore_harmless().and_then(|()| signals::end_while_starting(ProcessKind::Command));
    }
    match command {
        Ok(Command::Up(args)) => start(&UP, up::load(args, env, server::default_host()), |c| &c.log, roles::up),
        Ok(Command::Server(args)) => {
            start(&SERVER, etcd::load(args, env, server::default_host()), |c| &c.log, roles::server)
        }
        Ok(Command::Gateway(args)) => start(&GATEWAY, gateway::load(args, env), |c| &c.log, roles::gateway),
        Ok(Command::ProxyStart(args)) => start(&PROXY, gateway::proxy::load(&args, env), |c| &c.log, roles::gateway),
        Ok(Command::GatewayStart(args)) => match forward::as_proxy(&args) {
            Some(args) => start(&PROXY, gateway::proxy::load(&args, env), |c| &c.log, roles::gateway),
            None => start(&FORWARD, forward::load(&args, env), |c| &c.log, roles::forward),
        },
        Ok(Command::Top(args)) => query_gateway("top", args, observe::top),
        Ok(Command::Quota(args)) => query_gateway("quota", args, observe::quota),
        Ok(Command::Tap(args)) => query_gateway("tap", args, observe::tap),
        Ok(Command::Ctl(program, args)) => ctl::run(program, args, env, |args| match refuses_raw_bytes() {
            true => Err(UtlFailure::Arguments),
            false => utl::run(args, |problems| print_problems("Error", problems)),
        }),
        Ok(Command::Utl(args)) => match utl::run(&args, |problems| print_problems("utl", problems)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(UtlFailure::Flags | UtlFailure::Arguments) => ExitCode::from(2),
            Err(UtlFailure::Failed) => ExitCode::FAILURE,
        },
        Ok(Command::Bench(args)) => bench::run(args).unwrap_or_else(|(status, problems)| {
            print_problems("bench", &problems);
            ExitCode::from(status)
        }),
        Ok(Command::Policy(args)) => print_report("policy", &policy::run(args)),
        Ok(Command::Doctor(args)) => print_report("doctor", &doctor::run(args, env)),
        Ok(Command::Completion(args)) => print_report("completion", &completion::run(args)),
        Ok(Command::Complete(typed)) => print(&completion::complete(typed)),
        Ok(Command::Man(args)) => print_report("man", &manual::run(args)),
        Ok(Command::OpenApi) => print(&openapi::text()),
        Ok(Command::Demo(args)) => print_report("demo", &demo::run(args)),
        Ok(Command::Dashboards(args)) => print_report("dashboards", &dashboards::run(args)),
        Ok(Command::Version) => print(&version::page()),
        Ok(Command::Help(None)) => print(&help::overview()),
        Ok(Command::Help(Some(topic))) => match help::topic(topic) {
            Some(page) => print(&page),
            None => {
                let hint = match suggest::nearest(topic, help::TOPICS.iter().copied()) {
                    Some(near) => format!("did you mean `forebay help {near}`?"),
                    None => format!("choose one of {}", help::TOPICS.join(", ")),
                };
                print_problems("forebay", &[Problem::new(format!("no help on {}", quote(topic))).hint(hint)]);
                ExitCode::from(2)
            }
        },
        Err((status, problem)) => {
            print_problems("forebay", &[problem]);
            ExitCode::from(status)
        }
    }
}

/// Runs a command that queries a gateway. If it fails, its error is printed.
fn query_gateway(name: &str, args: &[String], run: fn(&[String]) -> Result<ExitCode, Problem>) -> ExitCode {
    let parsed = observe::check(name, args).map_err(|problem| (problem, ExitCode::from(2)));
    let answered = parsed.and_then(|()| run(args).map_err(|problem| (problem, ExitCode::FAILURE)));
    answered.unwrap_or_else(|(problem, status)| {
        print_problems(name, &[problem]);
        status
    })
}

/// Reports an argument, or a path in a variable, that is not UTF-8. Returns true if there is one. As text it would name
/// another path, such as an empty data directory.
fn refuses_raw_bytes() -> bool {
    let is_path = |name: &str| {
        (name.starts_with("ETCD_") || name.starts_with("FOREBAY_"))
            && (name.ends_with("_DIR") || name.ends_with("_FILE"))
    };
    let paths = env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_path)).map(|(_, value)| value);
    let Some(raw) = env::args_os().skip(1).chain(paths).find(|raw| raw.to_str().is_none()) else { return false };
    let problem = Problem::new(format!("{raw:?} is not UTF-8"));
    print_problems("forebay", &[problem.hint("for a file or directory, give a symbolic link to it")]);
    true
}
