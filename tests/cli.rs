//! Tests the command line of the binary, up to the point where a role would start.

use std::{
    ffi::OsStr,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    os::unix::{ffi::OsStrExt as _, process::CommandExt as _},
    process::{Command, Output},
};

struct CommandOutput {
    status: Option<i32>,
    stdout: String,
    stderr: String,
}

fn run_as(name: &str, args: &[&str], env: &[(&str, &str)]) -> CommandOutput {
    let Output { status, stdout, stderr } = Command::new(env!("CARGO_BIN_EXE_forebay"))
        .arg0(name)
        .args(args)
        .env_clear()
        .envs(env.iter().copied())
        .output()
        .expect("the binary runs");
    let text = |bytes| String::from_utf8(bytes).expect("UTF-8");
    let ran = CommandOutput { status: status.code(), stdout: text(stdout), stderr: text(stderr) };
    assert!(!ran.stdout.contains('\x1b') && !ran.stderr.contains('\x1b'), "escape codes without a terminal");
    ran
}

fn run(args: &[&str]) -> CommandOutput {
    run_as("forebay", args, &[])
}

fn first(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

#[test]
fn flags_of_etcds_proxies_may_stand_before_start_and_a_mistyped_start_fails() {
    let ran = run_as("etcd", &["grpc-proxy", "--endpoints=a:1", "start", "--print-config"], &[]);
    assert!(ran.status == Some(0) && ran.stdout.contains("listen-addr:"), "{}", ran.stdout);
    let ran = run_as("etcd", &["grpc-proxy", "strat", "--endpoints=a:1"], &[]);
    assert!(ran.status == Some(1) && ran.stderr.contains("etcd grpc-proxy start"), "{}", ran.stderr);
}

#[test]
fn a_path_that_is_not_utf8_is_refused_instead_of_changed() {
    let path = OsStr::from_bytes(b"caf\xe9");
    let [mut by_flag, mut by_variable, mut by_ctl] = [(); 3].map(|()| Command::new(env!("CARGO_BIN_EXE_forebay")));
    by_flag.args(["up", "--print-config", "--data-dir"]).arg(path);
    by_variable.args(["up", "--print-config"]).env("ETCD_DATA_DIR", path);
    by_ctl.args(["ctl", "snapshot", "status"]).arg(path);
    for (mut command, status) in [(by_flag, 2), (by_variable, 2), (by_ctl, 128)] {
        let ran = command.output().expect("the binary runs");
        let message = String::from_utf8_lossy(&ran.stderr);
        assert!(ran.status.code() == Some(status) && message.contains(r#""caf\xE9" is not UTF-8"#), "{ran:?}");
    }
}

#[test]
fn a_filter_that_would_not_apply_is_reported() {
    let warnings = |args: &[&str]| run(&[args, &["--endpoint=127.0.0.1:0"]].concat()).stderr;
    assert!(warnings(&["quota", "--prefix=/a"]).starts_with("quota: warning: --prefix has no effect here\n"));
    assert!(warnings(&["tap", "--client=10.0.0.1"]).starts_with("tap: warning: --client: "));
    assert!(!warnings(&["tap", "--prefix=/a", "--client=ip=10.0.0.1"]).contains("warning"));
}

#[test]
fn the_version_has_etcds_lines_first() {
    let ran = run_as("etcd", &["--version"], &[]);
    assert_eq!((ran.status, ran.stderr.as_str()), (Some(0), ""));
    let lines: Vec<&str> = ran.stdout.lines().collect();
    assert_eq!(lines[0], "etcd Version: 3.7.1");
    for (line, start) in lines[1..].iter().zip(["Git SHA: ", "Go Version: ", "Go OS/Arch: ", "Forebay Version: "]) {
        assert!(line.starts_with(start), "{line}");
    }
    assert_eq!(lines.len(), 5);
    for args in [
        ["version"].as_slice(),
        &["version", "--short"],
        &["--version"],
        &["server", "--version"],
        &["gateway", "--version"],
    ] {
        assert_eq!(run(args).stdout, ran.stdout, "{args:?}");
    }
}

#[test]
fn help_is_printed_for_every_role() {
    for (args, start) in [
        (["help"].as_slice(), "Forebay is the front tier of etcd"),
        (&["-h"], "Forebay is the front tier of etcd"),
        (&["server", "--help"], "Usage: forebay server [flags]"),
        (&["help", "gateway"], "Usage: forebay gateway --endpoints="),
        (&["up", "-h"], "Usage: forebay [up] [flags]"),
        (&["help", "exit-status"], "Exit status"),
    ] {
        let ran = run(args);
        assert_eq!((ran.status, ran.stderr.as_str()), (Some(0), ""), "{args:?}");
        assert!(ran.stdout.starts_with(start), "{args:?}: {}", first(&ran.stdout));
    }
}

#[test]
fn a_syntax_error_exits_with_2_and_gos_message() {
    for (args, line) in [
        (["--listen-client-url", "x"].as_slice(), "flag provided but not defined: -listen-client-url"),
        (&["--pre-vote=maybe"], "invalid boolean value \"maybe\" for -pre-vote: parse error"),
        (&["--backend-batch-interval=10"], "invalid value \"10\" for flag -backend-batch-interval: parse error"),
        (&["--name"], "flag needs an argument: -name"),
    ] {
        let ran = run_as("etcd", args, &[]);
        assert_eq!((ran.status, ran.stdout.as_str()), (Some(2), ""), "{args:?}");
        assert_eq!(first(&ran.stderr), line, "{args:?}");
        assert!(ran.stderr.ends_with("`forebay help server` lists every flag.\n"), "{}", ran.stderr);
    }
    let ran = run(&["server", "--listen-client-url", "x"]);
    assert!(ran.stderr.contains("did you mean --listen-client-urls?"), "{}", ran.stderr);
    let ran = run(&["gateway", "start", "--policy", "x"]);
    assert!(ran.stderr.ends_with("`forebay gateway start --help` lists every flag.\n"), "{}", ran.stderr);
}

#[test]
fn an_error_about_a_url_does_not_show_its_password() {
    for args in
        [["gateway", "--endpoints"], ["doctor", "--endpoints"], ["top", "--endpoint"], ["server", "--listen-peer-urls"]]
    {
        let ran = run(&[args[0], args[1], "http://root:hunter2@127.0.0.1:1"]);
        assert!(ran.stderr.contains("root:***@") && !ran.stderr.contains("hunter2"), "{}", ran.stderr);
    }
}

#[test]
fn print_config_does_not_show_the_password_of_a_url() {
    for endpoints in ["--endpoints=http://root:hunter2@127.0.0.1:1", "--endpoints=root:hunter2@127.0.0.1:1"] {
        let ran = run(&["gateway", "--print-config", endpoints, "--namespace=a:b@c"]);
        assert!(ran.stdout.contains("root:***@") && !ran.stdout.contains("hunter2"), "{}", ran.stdout);
        assert!(ran.stdout.contains("a:b@c"), "{}", ran.stdout);
    }
}

#[test]
fn a_space_in_a_list_is_named_as_the_mistake() {
    for args in [["gateway", "--endpoints"], ["server", "--initial-cluster"]] {
        let ran = run(&[args[0], args[1], "http://127.0.0.1:1,", "http://127.0.0.1:2"]);
        assert!(ran.stderr.contains("without spaces after its commas"), "{}", ran.stderr);
    }
}

#[test]
fn invalid_settings_are_logged_line_by_line_and_exit_with_1() {
    let ran = run_as("etcd", &["--heartbeat-interval=300", "--tls-min-version=x"], &[("ETCD_NAME", "m1")]);
    assert_eq!(ran.status, Some(1));
    let lines: Vec<serde_json::Value> =
        ran.stderr.lines().map(|line| serde_json::from_str(line).expect("a JSON line")).collect();
    assert_eq!((&lines[0]["level"], &lines[0]["variable-name"]), (&"info".into(), &"ETCD_NAME".into()));
    let errors: Vec<&str> = lines
        .iter()
        .filter(|line| line["msg"] == "failed to verify flags" && line["level"] == "warn")
        .map(|line| line["error"].as_str().expect("an error"))
        .collect();
    assert_eq!(
        errors,
        [
            "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[300ms]",
            "unexpected TLS version \"x\" (must be one of: TLS1.2, TLS1.3)",
        ]
    );
}

#[test]
fn a_variable_beside_its_flag_is_fatal_for_the_server() {
    let ran = run_as("etcd", &["--name=a"], &[("ETCD_NAME", "b")]);
    assert_eq!(ran.status, Some(1));
    let line: serde_json::Value = serde_json::from_str(first(&ran.stderr)).expect("a JSON line");
    assert_eq!(line["level"], "fatal");
    assert!(line["msg"].as_str().expect("a message").starts_with("conflicting environment variable"));
}

#[test]
fn our_own_roles_print_errors_as_plain_text() {
    let ran = run(&["gateway"]);
    assert_eq!((ran.status, ran.stdout.as_str()), (Some(1), ""));
    assert_eq!(first(&ran.stderr), "gateway: --endpoints is missing: the gateway needs an upstream etcd");
    let ran = run(&["gatway"]);
    assert_eq!(ran.status, Some(2));
    assert_eq!(first(&ran.stderr), "forebay: unknown command \"gatway\"");
    let ran = run(&["help", "nonsense"]);
    assert_eq!(ran.status, Some(2));
}

#[test]
fn a_streamed_get_ends_at_its_timeout() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let endpoints = format!("--endpoints={}", silent.local_addr().expect("an address"));
    let get = [env!("CARGO_BIN_EXE_forebay"), "ctl", &endpoints, "--command-timeout=100ms", "get", "--stream", "key"];
    let ran = Command::new("timeout").arg("60").args(get).env_clear().output().expect("the binary runs");
    assert_eq!(ran.status.code(), Some(1), "{ran:?}");
    assert!(String::from_utf8_lossy(&ran.stderr).contains("deadline exceeded"), "{ran:?}");
}

#[test]
fn the_configuration_is_printed_with_its_origins() {
    let ran = run_as("forebay", &["gateway", "--endpoints=a:1", "--print-config"], &[("FOREBAY_LOG_LEVEL", "warn")]);
    assert_eq!((ran.status, ran.stderr.as_str()), (Some(0), ""));
    assert!(ran.stdout.lines().any(|line| line.starts_with("endpoints: a:1 ") && line.ends_with("# command line")));
    assert!(ran.stdout.lines().any(|line| line.starts_with("log-level: warn ") && line.ends_with("FOREBAY_LOG_LEVEL")));
}

#[test]
fn a_closed_pipe_is_not_a_failure() {
    let mut child = Command::new(env!("CARGO_BIN_EXE_forebay"))
        .args(["help", "server"])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .expect("the binary runs");
    drop(child.stdout.take());
    assert_eq!(child.wait().expect("it ends").code(), Some(0));
}

/// Every command, and every word that may follow it.
fn command_lines() -> Vec<Vec<&'static str>> {
    forebay::commands::all().iter().flat_map(forebay::commands::Command::tree).map(|(words, _)| words).collect()
}

#[test]
fn bash_completes_commands_flags_and_choices() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["forebay", "etcdctl", "etcdutl"] {
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_forebay"), dir.path().join(name)).unwrap();
    }
    let script = r#"PATH=$0:$PATH COMP_LINE=$1 COMP_POINT=${#1} program=${1%% *}
        eval "$("$program" completion bash)"
        "_$program" "$program"
        echo "${COMPREPLY[@]}""#;
    for (line, offered) in [
        ("forebay gat", "gateway"),
        ("forebay doctor --back", "--backups"),
        ("forebay doctor --output j", "json"),
        ("forebay policy ex", "explain"),
        ("forebay policy st", "status"),
        ("forebay doctor --output=j", "json"),
        ("forebay doctor --output=", "table json"),
        ("forebay --listen-m", "--listen-metrics-urls"),
        ("forebay ctl --endpoints=a:2379 snapshot sa", "save"),
        ("etcdctl --endpoints 127.0.0.1:2379 member l", "list"),
        ("etcdctl --cacert=ca.pem auth ", "enable disable status"),
        ("etcdutl snapshot restore --bump", "--bump-revision"),
        ("etcdutl snap", "snapshot"),
        // File names are left to readline.
        ("forebay doctor --data-dir /t", ""),
    ] {
        let output = Command::new("bash").args(["--norc", "-c", script]).arg(dir.path()).arg(line).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stderr), "", "{line}");
        assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), offered, "{line}");
    }
}

#[test]
fn every_command_prints_help_wherever_the_flag_is() {
    for line in command_lines() {
        let asked = [
            [&line[..], &["--help"]].concat(),
            [&line[..], &["-h"]].concat(),
            [&["help"], &line[..]].concat(),
            [&["--help"], &line[..]].concat(),
        ];
        for args in asked {
            let ran = run(&args);
            assert_eq!((ran.status, ran.stderr.as_str()), (Some(0), ""), "{args:?}");
            let explains = ["Usage:", "USAGE:", "Environment", "Configuration", "Exit status"];
            assert!(explains.iter().any(|word| ran.stdout.contains(word)), "{args:?}: {}", ran.stdout);
        }
    }
}

#[test]
fn every_command_refuses_an_unknown_flag_with_the_same_status() {
    for line in command_lines() {
        if line[0] == "help" {
            continue;
        }
        let args = [&line[..], &["--no-such-flag"]].concat();
        let ran = run(&args);
        // `ctl` exits with status 1 like etcdctl, because scripts may depend on that.
        let status = if line[0] == "ctl" { 1 } else { 2 };
        assert_eq!((ran.status, ran.stdout.as_str()), (Some(status), ""), "{args:?}: {}", ran.stderr);
        assert!(!ran.stderr.is_empty(), "{args:?}");
    }
}

#[test]
fn a_response_that_is_cut_short_is_an_error() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("--endpoint={}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let (mut connection, _) = listener.accept().unwrap();
        BufReader::new(&connection).lines().find(|line| line.as_ref().unwrap().is_empty());
        connection.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n{").unwrap();
    });
    let ran = run(&["top", "-o", "json", &endpoint]);
    assert_eq!((ran.status, ran.stdout.as_str()), (Some(1), ""));
    assert!(ran.stderr.contains("the response was cut short"), "{}", ran.stderr);
}

#[test]
fn flags_that_several_commands_have_are_written_in_the_same_way() {
    for command in ["top", "quota", "tap", "doctor"] {
        for flag in ["--output", "-output", "-o", "-w", "--write-out"] {
            for args in [vec![command, flag, "nonsense"], vec![command, &format!("{flag}=nonsense")]] {
                let ran = run(&args);
                assert_eq!(ran.status, Some(2), "{args:?}");
                assert!(ran.stderr.contains("write one of table, json"), "{args:?}: {}", ran.stderr);
            }
        }
        for flag in ["--endpoint", "--endpoints", "-endpoint"] {
            let ran = run(&[command, flag]);
            assert!(
                ran.status == Some(2) && ran.stderr.contains("needs an argument"),
                "{command} {flag}: {}",
                ran.stderr
            );
        }
    }
}

#[test]
fn a_member_that_has_restarted_itself_takes_no_empty_pipe_for_its_configuration() {
    let args = ["up", "--config-file=/dev/stdin", "--print-config"];
    assert_eq!(run(&args).status, Some(0));
    let restarted = run_as("forebay", &args, &[("RESTARTED_BY_FOREBAY", "1")]);
    assert!(restarted.status == Some(1) && restarted.stderr.contains("not a regular file"), "{}", restarted.stderr);
}

#[test]
fn output_that_cannot_be_written_is_reported() {
    for command in ["version", "openapi"] {
        let full = std::fs::File::create("/dev/full").unwrap();
        let output = Command::new(env!("CARGO_BIN_EXE_forebay")).arg(command).stdout(full).output().unwrap();
        assert_eq!(output.status.code(), Some(1));
        assert!(output.stderr.starts_with(b"cannot write the output: "), "{output:?}");
    }
}

#[test]
fn a_signal_removes_the_temporary_copy_of_a_database() {
    use rustix::process::{Pid, Signal, kill_process};
    use std::os::unix::process::ExitStatusExt as _;

    // The last signal of each case must end the command.
    for (option, signals) in [
        ("--default-signal=HUP", &[Signal::TERM][..]),
        ("--default-signal=HUP", &[Signal::HUP]),
        ("--ignore-signal=HUP", &[Signal::HUP, Signal::TERM]),
        ("--default-signal=USR1,USR2", &[Signal::USR1, Signal::USR2, Signal::TERM]),
    ] {
        let (dir, silent) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
        let flags =
            [format!("--endpoints={}", silent.local_addr().unwrap()), format!("--tmp-dir={}", dir.path().display())];
        let words = [option, env!("CARGO_BIN_EXE_forebay"), "utl", "space"];
        let mut child = Command::new("env").args(words).args(flags).spawn().unwrap();
        silent.set_nonblocking(true).unwrap();
        let _connection = loop {
            assert_eq!(child.try_wait().unwrap(), None);
            match silent.accept() {
                Ok(connection) => break connection,
                Err(_) => std::thread::sleep(std::time::Duration::from_millis(5)),
            }
        };
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
        for signal in signals {
            kill_process(Pid::from_child(&child), *signal).unwrap();
        }
        assert_eq!(child.wait().unwrap().signal(), signals.last().map(|signal| signal.as_raw()));
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }
}

#[test]
fn a_command_that_is_stopped_as_a_containers_first_process_does_not_report_success() {
    let first_process = |script: &str| {
        let words = ["--map-root-user", "--pid", "--fork", "sh", "-c", script];
        Command::new("unshare").args(words).env("F", env!("CARGO_BIN_EXE_forebay")).status().ok()?.code()
    };
    if first_process("true") != Some(0) {
        return eprintln!("skipped: this user cannot create namespaces");
    }
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    for command in ["utl space", "ctl get a --dial-timeout=1m --command-timeout=1m", "doctor --timeout=1m"] {
        let script = format!(r#"while kill 1; do sleep 0.2; done & exec "$F" {command} --endpoints={address}"#);
        assert_eq!(first_process(&script), Some(143), "{command}");
    }
}
