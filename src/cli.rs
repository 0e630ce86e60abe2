//! Runs the command that [`command`] has chosen, and ends the process.
//!
//! The exit statuses are etcd's: 0 after success or an orderly stop, 2 for an invalid command line, and 1 for
//! everything else that prevents a role from running. A process that was stopped by a signal ends by that signal.

pub mod command;

use std::{future::Future, io, io::Write as _, process::ExitCode};

use self::command::Command;
use crate::{
    bench, completion, ctl, dashboards, demo, doctor,
    flags::{
        Environment, Failure, FailureKind, Invocation, Problem, etcd, forward, gateway, go::quote, server, syntax, up,
    },
    help,
    logging::{Level, LogConfig, Logger},
    manual, observe, openapi, policy,
    report::{Report, print},
    roles,
    roles::RoleExit,
    signals, suggest, utl, version,
};

/// The number of task polls between two checks for socket events. With tokio's default of 61, a small call waited as
/// long as a disk write while large responses were sent, because each poll then takes a tenth of a millisecond.
const EVENT_INTERVAL: u32 = 8;

/// Runs the command line.
pub fn run(arguments: &[String], env: &Environment) -> ExitCode {
    match Command::read(arguments) {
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
        Ok(Command::Ctl(program, args)) => ctl::run(program, args, env, run_utl),
        Ok(Command::Utl(args)) => run_utl(&args),
        Ok(Command::Bench(args)) => bench::run(args).unwrap_or_else(|(status, problems)| {
            print_problems("bench", &problems);
            ExitCode::from(status)
        }),
        Ok(Command::Policy(args)) => print_report("policy", &policy::run(args)),
        Ok(Command::Doctor(args)) => print_report("doctor", &doctor::run(args)),
        Ok(Command::Completion(args)) => print_report("completion", &completion::run(args)),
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

/// Runs `forebay utl`. `forebay ctl` uses it too, because etcdctl once had some of its commands.
fn run_utl(args: &[String]) -> ExitCode {
    utl::run(args, |problems| print_problems("utl", problems))
}

/// How a role reports errors before it runs.
struct Role {
    name: &'static str,
    help: fn() -> String,
    /// True if errors are written as log lines, as etcd does, and false if they are sentences.
    logs_refusals: bool,
}

const UP: Role = Role { name: "up", help: help::up, logs_refusals: false };
const SERVER: Role = Role { name: "server", help: help::server, logs_refusals: true };
const GATEWAY: Role = Role { name: "gateway", help: help::gateway, logs_refusals: false };
const PROXY: Role = Role { name: "grpc-proxy", help: help::grpc_proxy, logs_refusals: false };
const FORWARD: Role = Role { name: "gateway", help: help::gateway_start, logs_refusals: false };

fn start<C, F: Future<Output = anyhow::Result<RoleExit>>>(
    role: &Role,
    parsed: Result<Invocation<C>, Box<Failure>>,
    log_of: fn(&C) -> &LogConfig,
    run: fn(C) -> F,
) -> ExitCode {
    let ready = match parsed {
        Ok(Invocation::Help) => return print(&(role.help)()),
        Ok(Invocation::Version) => return print(&version::page()),
        Ok(Invocation::Print(text)) => return print(&text),
        Ok(Invocation::Run(ready)) => ready,
        Err(failure) => return report_failure(role, *failure),
    };
    let logger = match Logger::open(log_of(&ready.config)) {
        Ok(logger) => logger,
        Err(error) => {
            let problem = Problem::new(error).hint("--log-outputs takes stderr, stdout and files");
            let failure = Failure { problems: vec![problem], notices: ready.notices, kind: FailureKind::Invalid };
            return report_failure(role, failure);
        }
    };
    logger.install();
    logger.write(
        Level::Info,
        "starting forebay",
        &[
            ("role", role.name.to_owned()),
            ("version", version::FOREBAY_VERSION.to_owned()),
            ("etcd-version", version::ETCD_VERSION.to_owned()),
        ],
    );
    for notice in &ready.notices {
        logger.notice(notice);
    }
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.event_interval(EVENT_INTERVAL).enable_all().on_thread_park(|| _ = forebay_allocator::follow_release());
    let runtime = match runtime.build() {
        Ok(runtime) => runtime,
        Err(error) => {
            logger.write(Level::Fatal, "cannot start threads", &[("error", error.to_string())]);
            return ExitCode::FAILURE;
        }
    };
    let ended = runtime.block_on(run(ready.config));
    // All remaining tasks have been told to stop. A task that blocks must not delay the end of the process.
    runtime.shutdown_background();
    match ended {
        Ok(RoleExit::Stopped) => ExitCode::SUCCESS,
        Ok(RoleExit::Signalled(stop)) => signals::end_by(stop),
        Err(error) => {
            logger.write(Level::Fatal, &format!("{} failed", role.name), &[("error", format!("{error:#}"))]);
            ExitCode::FAILURE
        }
    }
}

/// Prints the report of a command and returns its exit status.
fn print_report(name: &str, report: &Report) -> ExitCode {
    let printed = print(&report.page);
    print_problems(name, &report.problems);
    if report.status == 0 { printed } else { ExitCode::from(report.status) }
}

/// Runs a command that queries a gateway. If it fails, its error is printed.
fn query_gateway(name: &str, args: &[String], run: fn(&[String]) -> Result<ExitCode, Problem>) -> ExitCode {
    let parsed = observe::check(args).map_err(|problem| (problem, ExitCode::from(2)));
    let answered = parsed.and_then(|()| run(args).map_err(|problem| (problem, ExitCode::FAILURE)));
    answered.unwrap_or_else(|(problem, status)| {
        print_problems(name, &[problem]);
        status
    })
}

/// Reports why a role does not run, and returns the exit status.
fn report_failure(role: &Role, failure: Failure) -> ExitCode {
    let status = ExitCode::from(failure.kind.exit_status());
    if !role.logs_refusals || failure.kind == FailureKind::Usage {
        let name = if failure.kind == FailureKind::Usage && role.logs_refusals { "" } else { role.name };
        print_problems(name, &failure.problems);
        if failure.kind == FailureKind::Usage {
            print_error(&format!("`forebay help {}` lists every flag.\n", role.name));
        }
        return status;
    }
    let Ok(logger) = Logger::open(&LogConfig::default()) else { return status };
    for notice in &failure.notices {
        logger.notice(notice);
    }
    for Problem { text, hint } in failure.problems {
        let hint = hint.map(|hint| ("hint", hint));
        if failure.kind == FailureKind::Conflict {
            logger.write(Level::Fatal, &text, &hint.into_iter().collect::<Vec<_>>());
        } else {
            let fields: Vec<_> = [("error", text)].into_iter().chain(hint).collect();
            logger.write(Level::Warn, "failed to verify flags", &fields);
        }
    }
    status
}

/// Prints one line for each problem, and its hint in the next line.
fn print_problems(who: &str, problems: &[Problem]) {
    print_error(&format_problems(who, problems));
}

/// Control characters in arguments and variables are escaped, so that they cannot begin a line or move the cursor.
fn format_problems(who: &str, problems: &[Problem]) -> String {
    let prefix = if who.is_empty() { String::new() } else { format!("{who}: ") };
    let mut sentences = String::new();
    for Problem { text, hint } in problems {
        sentences += &format!("{prefix}{}\n", syntax::one_line(text));
        if let Some(hint) = hint {
            sentences += &format!("  {}\n", syntax::one_line(hint));
        }
    }
    sentences
}

/// Writes to stderr. Errors are ignored, because there is no other place to report them.
fn print_error(text: &str) {
    let _ = io::stderr().lock().write_all(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_one_line_and_its_hint_another() {
        let problem = Problem::new("no \u{1b}[31msuch\nflag: é").hint("try\r\nthis");
        assert_eq!(format_problems("up", &[problem]), "up: no \\u{1b}[31msuch\\nflag: é\n  try\\r\\nthis\n");
    }
}
