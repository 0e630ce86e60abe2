//! Starts a role: sets up logging and the runtime, runs the role, and turns its result into an exit status.

use std::{future::Future, process::ExitCode};

use crate::{
    flags::{Failure, FailureKind, Invocation, Problem},
    help,
    logging::{Level, LogConfig, Logger},
    notify,
    report::{print, print_error, print_problems},
    restart,
    roles::RoleExit,
    signals::{self, ProcessKind},
    version,
};

/// The number of task polls between two checks for socket events. With tokio's default of 61, a small call waited as
/// long as a disk write while large responses were sent, because each poll then takes a tenth of a millisecond.
const EVENT_INTERVAL: u32 = 8;

/// How a role reports errors before it runs.
pub(super) struct Role {
    name: &'static str,
    help: fn() -> String,
    /// The words after `forebay` that print the help.
    help_command: &'static str,
    /// True if errors are written as log lines, as etcd does, and false if they are sentences.
    logs_refusals: bool,
}

pub(super) const UP: Role = Role { name: "up", help: help::up, help_command: "help up", logs_refusals: false };
pub(super) const SERVER: Role =
    Role { name: "server", help: help::server, help_command: "help server", logs_refusals: true };
pub(super) const GATEWAY: Role =
    Role { name: "gateway", help: help::gateway, help_command: "help gateway", logs_refusals: false };
pub(super) const PROXY: Role =
    Role { name: "grpc-proxy", help: help::grpc_proxy, help_command: "help grpc-proxy", logs_refusals: false };
pub(super) const FORWARD: Role =
    Role { name: "gateway", help: help::gateway_start, help_command: "gateway start --help", logs_refusals: false };

/// Runs a role until it stops, unless its command line is invalid or only asks for a text such as the help.
pub(super) fn start<C, F: Future<Output = anyhow::Result<RoleExit>>>(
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
    if let Err(error) = signals::ignore_harmless().and_then(|()| signals::end_while_starting(ProcessKind::Role)) {
        tracing::warn!(%error, "cannot handle signals");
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
    let ended = runtime.block_on(async {
        // systemd's watchdog still runs, because the process was ready before.
        if restart::has_happened() {
            notify::watch();
        }
        run(ready.config).await
    });
    // All remaining tasks have been told to stop. A task that blocks must not delay the end of the process.
    runtime.shutdown_background();
    if matches!(ended, Ok(RoleExit::Restart)) {
        logger.write(Level::Warn, "starting again to install the snapshot", &[]);
    }
    logger.flush();
    match ended {
        Ok(RoleExit::Stopped) => ExitCode::SUCCESS,
        Ok(RoleExit::Signalled(stop)) => signals::end_by(stop, ProcessKind::Role),
        Ok(RoleExit::Restart) => {
            logger.write(Level::Fatal, "cannot start again", &[("error", restart::exec().to_string())]);
            ExitCode::FAILURE
        }
        Err(error) => {
            logger.write(Level::Fatal, &format!("{} failed", role.name), &[("error", with_causes(&error))]);
            ExitCode::FAILURE
        }
    }
}

/// Returns the text of an error, followed by those of its causes that it does not quote itself.
fn with_causes(error: &anyhow::Error) -> String {
    let texts = error.chain().map(ToString::to_string);
    texts.reduce(|all, cause| if all.contains(&cause) { all } else { format!("{all}: {cause}") }).unwrap_or_default()
}

/// Reports why a role does not run, and returns the exit status.
fn report_failure(role: &Role, failure: Failure) -> ExitCode {
    let status = ExitCode::from(failure.kind.exit_status());
    if !role.logs_refusals || failure.kind == FailureKind::Usage {
        let name = if failure.kind == FailureKind::Usage && role.logs_refusals { "" } else { role.name };
        print_problems(name, &failure.problems);
        if failure.kind == FailureKind::Usage {
            print_error(&format!("`forebay {}` lists every flag.\n", role.help_command));
        }
        return status;
    }
    let Ok(logger) = Logger::open(&LogConfig::default()) else { return status };
    for notice in &failure.notices {
        logger.notice(notice);
    }
    for (text, hint) in failure.problems.iter().map(Problem::shown) {
        let hint = hint.map(|hint| ("hint", hint));
        if failure.kind == FailureKind::Conflict {
            logger.write(Level::Fatal, &text, &hint.into_iter().collect::<Vec<_>>());
        } else {
            let fields: Vec<_> = [("error", text)].into_iter().chain(hint).collect();
            logger.write(Level::Warn, "failed to verify flags", &fields);
        }
    }
    logger.flush();
    status
}
