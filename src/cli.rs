//! Chooses the command, runs it, and ends the process.
//!
//! The exit statuses are etcd's: 0 after success or an orderly stop, 2 for an invalid command line, and 1 for
//! everything else that prevents a role from running. A process that was stopped by a signal ends by that signal.

use std::{
    future::Future,
    io::{self, Write as _},
    path::Path,
    process::ExitCode,
};

use crate::{
    bench, completion, ctl, dashboards, demo, doctor,
    flags::{
        Environment, Failure, FailureKind, Invocation, Problem, etcd, forward, gateway, go::quote, server, syntax, up,
    },
    help,
    logging::{Level, LogConfig, Logger},
    manual, observe, openapi,
    policy::{self, Report},
    roles::{self, Ended},
    signals, suggest, utl, version,
};

/// The number of task polls between two checks for socket events. With tokio's default of 61, a small call waited as
/// long as a disk write while large responses were sent, because each poll then takes a tenth of a millisecond.
const EVENT_INTERVAL: u32 = 8;

/// The command that the first arguments select, with the arguments for the command itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command<'a> {
    Up(&'a [String]),
    Server(&'a [String]),
    Gateway(&'a [String]),
    /// etcd's `gateway start`.
    GatewayStart(Vec<String>),
    /// etcd's `grpc-proxy start`.
    ProxyStart(Vec<String>),
    Top(&'a [String]),
    Quota(&'a [String]),
    Tap(&'a [String]),
    Policy(&'a [String]),
    Ctl(&'a str, &'a [String]),
    Utl(Vec<String>),
    Bench(&'a [String]),
    Doctor(&'a [String]),
    Dashboards(&'a [String]),
    Demo(&'a [String]),
    Completion(&'a [String]),
    Man(&'a [String]),
    OpenApi,
    Version,
    Help(Option<&'a str>),
}

/// Every word that a command line may begin with.
pub const COMMANDS: [&str; 19] = [
    "up",
    "server",
    "gateway",
    "grpc-proxy",
    "top",
    "quota",
    "tap",
    "policy",
    "ctl",
    "utl",
    "bench",
    "doctor",
    "demo",
    "dashboards",
    "completion",
    "man",
    "openapi",
    "version",
    "help",
];

/// Tools of etcd that `forebay utl` replaces if it is called by their names.
const TOOLS: [(&str, &[&str]); 3] =
    [("etcdutl", &[]), ("etcd-dump-db", &["dump-db"]), ("etcd-dump-logs", &["dump-logs"])];

impl Command<'_> {
    /// Chooses the command. `arguments` begin with the program's name, which also selects the command.
    pub fn read(arguments: &[String]) -> Result<Command<'_>, (u8, Problem)> {
        let (program, rest) = arguments.split_first().map_or(("forebay", [].as_slice()), |(name, rest)| (name, rest));
        let first = rest.first().map(String::as_str);
        let name = Path::new(program).file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if let Some((_, words)) = TOOLS.iter().find(|(tool, _)| *tool == name) {
            return Ok(Command::Utl(words.iter().map(|word| (*word).to_owned()).chain(rest.iter().cloned()).collect()));
        }
        if name == "etcdctl" {
            return Ok(Command::Ctl("etcdctl", rest));
        }
        if name == "etcd" {
            return match first {
                Some(proxy @ ("gateway" | "grpc-proxy")) => etcd_proxy(proxy, &rest[1..]),
                _ => Ok(Command::Server(rest)),
            };
        }
        // A renamed binary has all commands, but without one it would start a server for a tool that it is not.
        let is_command = |word| COMMANDS.contains(&word) || ["--version", "--help", "-h"].contains(&word);
        if !name.starts_with("forebay") && !first.is_some_and(is_command) {
            let tools = TOOLS.map(|(tool, _)| tool).join(", ");
            let hint = format!("name the binary forebay, etcd, etcdctl, {tools}, or give a command, as in `{name} up`");
            return Err((2, Problem::new(format!("unknown program name {}", quote(name))).hint(hint)));
        }
        let Some((first, after)) = rest.split_first() else { return Ok(Command::Up(rest)) };
        // etcdctl has a page for each of its commands.
        if first != "ctl"
            && let Some(topic) = help_wanted(first, after)
        {
            return Ok(Command::Help(topic));
        }
        match first.as_str() {
            "up" => Ok(Command::Up(after)),
            "server" => Ok(Command::Server(after)),
            "gateway" if after.first().is_some_and(|word| word == "start") => {
                Ok(Command::GatewayStart(after[1..].to_vec()))
            }
            "gateway" => Ok(Command::Gateway(after)),
            "grpc-proxy" if after.first().is_some_and(|word| word == "start") => {
                Ok(Command::ProxyStart(after[1..].to_vec()))
            }
            "grpc-proxy" if after.is_empty() => Ok(Command::Help(Some("grpc-proxy"))),
            "grpc-proxy" => {
                let problem = Problem::new(format!("unexpected {}", quote(&after[0])));
                Err((2, problem.hint("use `forebay grpc-proxy start`")))
            }
            "top" => Ok(Command::Top(after)),
            "quota" => Ok(Command::Quota(after)),
            "tap" => Ok(Command::Tap(after)),
            "policy" => Ok(Command::Policy(after)),
            "ctl" => Ok(Command::Ctl("forebay ctl", after)),
            "utl" => Ok(Command::Utl(after.to_vec())),
            "bench" => Ok(Command::Bench(after)),
            "doctor" => Ok(Command::Doctor(after)),
            "completion" => Ok(Command::Completion(after)),
            "man" => Ok(Command::Man(after)),
            "openapi" | "version" if !after.is_empty() => {
                let problem = Problem::new(format!("unexpected {}", quote(&after[0])));
                Err((2, problem.hint(format!("{first} takes no arguments"))))
            }
            "openapi" => Ok(Command::OpenApi),
            "demo" => Ok(Command::Demo(after)),
            "dashboards" => Ok(Command::Dashboards(after)),
            "version" | "--version" | "-version" | "-V" => Ok(Command::Version),
            flag if flag.starts_with('-') => Ok(Command::Up(rest)),
            other => {
                let hint = match suggest::nearest(other, COMMANDS) {
                    Some(near) => format!("did you mean `forebay {near}`? `forebay help` lists the commands"),
                    None => "`forebay help` lists the commands".to_owned(),
                };
                Err((2, Problem::new(format!("unknown command {}", quote(other))).hint(hint)))
            }
        }
    }
}

/// Reads the arguments of `etcd gateway` or `etcd grpc-proxy`. As in etcd, flags may stand before `start`.
fn etcd_proxy<'a>(proxy: &'a str, args: &[String]) -> Result<Command<'a>, (u8, Problem)> {
    let Some(at) = args.iter().position(|word| word == "start") else {
        if args.is_empty() || help_wanted(proxy, args).is_some() {
            return Ok(Command::Help(Some(proxy)));
        }
        let problem = Problem::new(format!("unexpected {}", quote(&args[0])));
        return Err((1, problem.hint(format!("use `etcd {proxy} start`"))));
    };
    let flags = [&args[..at], &args[at + 1..]].concat();
    Ok(if proxy == "gateway" { Command::GatewayStart(flags) } else { Command::ProxyStart(flags) })
}

/// Returns the topic if the command line asks for help: by a flag at any place, or by the word `help` before or after a
/// command. The outer `Option` is `None` if it does not.
fn help_wanted<'a>(first: &'a str, after: &'a [String]) -> Option<Option<&'a str>> {
    let is_flag = |word: &str| ["--help", "-help", "-h"].contains(&word);
    let mut words = after.iter().map(String::as_str).take_while(|word| *word != "--");
    if first == "help" || is_flag(first) {
        return Some(words.find(|word| !word.starts_with('-') && *word != "help"));
    }
    let is_wanted = after.first().is_some_and(|word| word == "help") || words.any(is_flag);
    if !COMMANDS.contains(&first) || !is_wanted {
        return None;
    }
    let forwards = first == "gateway" && after[0] == "start";
    Some(Some(if forwards { "gateway start" } else { first }))
}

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
        Ok(Command::Top(args)) => ask("top", args, observe::top),
        Ok(Command::Quota(args)) => ask("quota", args, observe::quota),
        Ok(Command::Tap(args)) => ask("tap", args, observe::tap),
        Ok(Command::Ctl(program, args)) => ctl::run(program, args, env, files),
        Ok(Command::Utl(args)) => files(&args),
        Ok(Command::Bench(args)) => bench::run(args).unwrap_or_else(|(status, problems)| {
            complain("bench", &problems);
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
                complain("forebay", &[Problem::new(format!("no help on {}", quote(topic))).hint(hint)]);
                ExitCode::from(2)
            }
        },
        Err((status, problem)) => {
            complain("forebay", &[problem]);
            ExitCode::from(status)
        }
    }
}

/// Runs `forebay utl`. `forebay ctl` uses it too, because etcdctl once had some of its commands.
fn files(args: &[String]) -> ExitCode {
    utl::run(args, |problems| complain("utl", problems))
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

fn start<C, F: Future<Output = anyhow::Result<Ended>>>(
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
        Err(failure) => return refuse(role, *failure),
    };
    let logger = match Logger::open(log_of(&ready.config)) {
        Ok(logger) => logger,
        Err(error) => {
            let problem = Problem::new(error).hint("--log-outputs takes stderr, stdout and files");
            let failure = Failure { problems: vec![problem], notices: ready.notices, kind: FailureKind::Invalid };
            return refuse(role, failure);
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
        Ok(Ended::Stopped) => ExitCode::SUCCESS,
        Ok(Ended::Signalled(stop)) => signals::end_by(stop),
        Err(error) => {
            logger.write(Level::Fatal, &format!("{} failed", role.name), &[("error", format!("{error:#}"))]);
            ExitCode::FAILURE
        }
    }
}

/// Prints the report of a command and returns its exit status.
fn print_report(name: &str, report: &Report) -> ExitCode {
    let printed = print(&report.page);
    complain(name, &report.problems);
    if report.status == 0 { printed } else { ExitCode::from(report.status) }
}

/// Runs a command that queries a gateway. If it fails, its error is printed.
fn ask(name: &str, args: &[String], run: fn(&[String]) -> Result<ExitCode, Problem>) -> ExitCode {
    let parsed = observe::check(args).map_err(|problem| (problem, ExitCode::from(2)));
    let answered = parsed.and_then(|()| run(args).map_err(|problem| (problem, ExitCode::FAILURE)));
    answered.unwrap_or_else(|(problem, status)| {
        complain(name, &[problem]);
        status
    })
}

/// Reports why a role does not run, and returns the exit status.
fn refuse(role: &Role, failure: Failure) -> ExitCode {
    let status = ExitCode::from(failure.kind.exit_status());
    if !role.logs_refusals || failure.kind == FailureKind::Usage {
        let name = if failure.kind == FailureKind::Usage && role.logs_refusals { "" } else { role.name };
        complain(name, &failure.problems);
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
fn complain(who: &str, problems: &[Problem]) {
    print_error(&sentences(who, problems));
}

/// Control characters in arguments and variables are escaped, so that they cannot begin a line or move the cursor.
fn sentences(who: &str, problems: &[Problem]) -> String {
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

/// Writes to stdout. It is no error if the reader closes the pipe early, as `head` does.
pub(crate) fn print(text: &str) -> ExitCode {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => ExitCode::FAILURE,
        _ => ExitCode::SUCCESS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn the_first_word_picks_the_command() {
        for (line, want) in [
            ("forebay", "Up([])"),
            ("/usr/bin/forebay --name=a", "Up([\"--name=a\"])"),
            ("forebay up --name=a", "Up([\"--name=a\"])"),
            ("forebay server --name a", "Server([\"--name\", \"a\"])"),
            ("forebay gateway", "Gateway([])"),
            ("forebay gateway start --endpoints=a", "GatewayStart([\"--endpoints=a\"])"),
            ("forebay grpc-proxy start", "ProxyStart([])"),
            ("forebay grpc-proxy", "Help(Some(\"grpc-proxy\"))"),
            ("/usr/bin/etcd gateway start --endpoints=a", "GatewayStart([\"--endpoints=a\"])"),
            ("etcd grpc-proxy start --endpoints=a", "ProxyStart([\"--endpoints=a\"])"),
            ("etcd gateway", "Help(Some(\"gateway\"))"),
            ("forebay policy check a.yaml", "Policy([\"check\", \"a.yaml\"])"),
            ("forebay bench put", "Bench([\"put\"])"),
            ("forebay policy apply --help", "Help(Some(\"policy\"))"),
            ("forebay bench put --rate 5 -h", "Help(Some(\"bench\"))"),
            ("forebay top help", "Help(Some(\"top\"))"),
            ("forebay --help policy", "Help(Some(\"policy\"))"),
            ("forebay help policy apply", "Help(Some(\"policy\"))"),
            ("forebay help help", "Help(None)"),
            ("forebay gateway start --help", "Help(Some(\"gateway start\"))"),
            ("forebay ctl get --help", "Ctl(\"forebay ctl\", [\"get\", \"--help\"])"),
            ("forebay ctl get -- -h", "Ctl(\"forebay ctl\", [\"get\", \"--\", \"-h\"])"),
            ("forebay version", "Version"),
            ("forebay --version", "Version"),
            ("forebay -h", "Help(None)"),
            ("forebay help server", "Help(Some(\"server\"))"),
            ("/usr/local/bin/etcd", "Server([])"),
            ("etcd server", "Server([\"server\"])"),
            ("etcd --version", "Server([\"--version\"])"),
            ("/opt/renamed up", "Up([])"),
            ("renamed --version", "Version"),
            ("./forebay-0.1.0", "Up([])"),
            ("forebay ctl get a", "Ctl(\"forebay ctl\", [\"get\", \"a\"])"),
            ("/bin/etcdctl get a", "Ctl(\"etcdctl\", [\"get\", \"a\"])"),
            ("forebay utl hashkv db", "Utl([\"hashkv\", \"db\"])"),
            ("/bin/etcdutl hashkv db", "Utl([\"hashkv\", \"db\"])"),
            ("etcd-dump-db hash d", "Utl([\"dump-db\", \"hash\", \"d\"])"),
            ("etcd-dump-logs d", "Utl([\"dump-logs\", \"d\"])"),
        ] {
            let words = words(line);
            assert_eq!(format!("{:?}", Command::read(&words).expect("a command")), want, "{line}");
        }
        assert_eq!(Command::read(&[]), Ok(Command::Up(&[])));
    }

    #[test]
    fn a_problem_is_one_line_and_its_hint_another() {
        let problem = Problem::new("no \u{1b}[31msuch\nflag: é").hint("try\r\nthis");
        assert_eq!(sentences("up", &[problem]), "up: no \\u{1b}[31msuch\\nflag: é\n  try\\r\\nthis\n");
    }

    #[test]
    fn an_unknown_name_of_the_program_lists_those_there_are() {
        for line in ["/usr/bin/etcd-dump-metrics", "etcd-dump-metrics --name a", "renamed nonsense"] {
            let line = words(line);
            let (status, problem) = Command::read(&line).expect_err("no such name");
            assert_eq!(status, 2);
            assert!(problem.text.starts_with("unknown program name \""), "{}", problem.text);
            let hint = problem.hint.expect("a hint");
            for name in ["forebay", "etcd", "etcdctl", "etcdutl", "etcd-dump-db", "etcd-dump-logs"] {
                assert!(hint.contains(name), "{hint}");
            }
        }
    }

    #[test]
    fn an_unknown_command_names_the_nearest() {
        let line = words("forebay gatway");
        let (status, problem) = Command::read(&line).expect_err("no such command");
        assert_eq!((status, problem.text.as_str()), (2, "unknown command \"gatway\""));
        assert!(problem.hint.expect("a hint").contains("`forebay gateway`"));
    }
}
