//! Checks the systemd integration, man pages and shell completions with the programs that use them.

use std::{
    fs,
    os::unix::net::UnixDatagram,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use forebay_conformance::{
    peers::{self, Missing},
    target::{TargetKind, require},
};
use forebay_loadtest::process::{KillOnDrop, etcd_flags, free_address};

use crate::{command_succeeds, exit_within, harness::tests};

tests! {
    Light systemd_gets_ready_watchdog_and_stopping_notifications;
    Light the_units_pass_systemd_analyze;
    Light the_man_pages_pass_mandoc;
    Light fish_completes_commands_flags_choices_and_files;
    Light zsh_completes_commands_flags_and_choices;
}

/// Checks that `forebay` is built, and that an optional program can be run.
fn require_program(program: &str, args: &[&str], install: &str) -> Result<(), Missing> {
    peers::forebay()?;
    if command_succeeds(program, args) { Ok(()) } else { Err(Missing::optional(install)) }
}

/// Returns the standard output of a command, which must succeed.
fn stdout_of(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn forebay() -> Command {
    Command::new(peers::forebay().unwrap())
}

async fn systemd_gets_ready_watchdog_and_stopping_notifications() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let scratch = tempfile::tempdir().unwrap();
    let (client, peer, front) = (free_address().unwrap(), free_address().unwrap(), free_address().unwrap());
    let start = |role: &str, args: &[String]| {
        let at = scratch.path().join(role);
        let socket = UnixDatagram::bind(&at).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let mut command = forebay();
        command.arg(role).args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // The watchdog timeout is 300 ms.
        command.env("NOTIFY_SOCKET", &at).env("WATCHDOG_USEC", "300000");
        (KillOnDrop(command.spawn().unwrap()), socket)
    };
    let receive = |socket: &UnixDatagram| {
        let mut buffer = [0; 4096];
        let count = socket.recv(&mut buffer).expect("it says something within a minute");
        String::from_utf8(buffer[..count].to_vec()).unwrap()
    };
    let server = start("server", &etcd_flags(&scratch.path().join("data"), "http", client, peer));
    let ready = receive(&server.1);
    assert!(ready.starts_with("READY=1\n") && ready.contains(&format!("MAINPID={}", server.0.id())), "{ready}");
    // After READY, the port must accept connections.
    std::net::TcpStream::connect(client).unwrap();
    let args = [format!("--endpoints={client}"), format!("--listen-client-urls=http://{front}")];
    let gateway = start("gateway", &args);
    assert!(receive(&gateway.1).starts_with("READY=1\n"));
    std::net::TcpStream::connect(front).unwrap();
    for (mut role, socket) in [gateway, server] {
        assert!((0..2).all(|_| receive(&socket) == "WATCHDOG=1"));
        role.signal(rustix::process::Signal::TERM).unwrap();
        assert!((0..1000).any(|_| receive(&socket).starts_with("STOPPING=1\n")), "it ignores the signal");
        assert!(exit_within(&mut role, Duration::from_secs(60)).await?.is_some(), "it does not end");
    }
    Ok(())
}

async fn the_units_pass_systemd_analyze() -> anyhow::Result<()> {
    require_program("systemd-analyze", &["--version"], "no systemd-analyze; apt-get install systemd")?;
    let scratch = tempfile::tempdir().unwrap();
    let units = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/systemd");
    let binary = peers::forebay().unwrap().canonicalize().unwrap();
    for name in ["forebay-server.service", "forebay-gateway.service"] {
        let text = fs::read_to_string(units.join(name)).unwrap();
        assert!(text.contains("ExecStart=/usr/bin/forebay "), "{name}");
        let unit = scratch.path().join(name);
        fs::write(&unit, text.replace("/usr/bin/forebay", &binary.display().to_string())).unwrap();
        let verified = Command::new("systemd-analyze").args(["verify", "--man=no"]).arg(&unit).output().unwrap();
        let said = String::from_utf8_lossy(&verified.stderr);
        // systemd may also warn about other units on this machine.
        assert!(verified.status.success() && !said.contains(name), "{said}");
        // The threshold is in tenths: an exposure of at most 2.0 out of 10.0.
        let exposed = ["security", "--offline=true", "--threshold=20"];
        let exposed = Command::new("systemd-analyze").args(exposed).arg(&unit).output().unwrap();
        assert!(exposed.status.success(), "{}", String::from_utf8_lossy(&exposed.stdout));
    }
    Ok(())
}

async fn the_man_pages_pass_mandoc() -> anyhow::Result<()> {
    // mandoc has no version flag, so it is given an empty page.
    require_program("sh", &["-c", "mandoc -Tascii </dev/null"], "no mandoc; apt-get install mandoc")?;
    let scratch = tempfile::tempdir().unwrap();
    let pages = stdout_of(forebay().args(["man", "--dir"]).arg(scratch.path()));
    let output = Command::new("mandoc").args(["-Tlint", "-Wwarning"]).args(pages.lines()).output().unwrap();
    let said = String::from_utf8(output.stdout).unwrap();
    // The pages have no date, so that they are reproducible.
    let remarks: Vec<&str> = said.lines().filter(|line| !line.contains("missing date")).collect();
    assert!(remarks.is_empty() && pages.lines().count() > 15, "{remarks:#?}");
    Ok(())
}

/// Puts a link to `forebay` into a folder, and returns a `PATH` that begins with it.
fn path_with_forebay(folder: &Path) -> String {
    std::os::unix::fs::symlink(peers::forebay().unwrap().canonicalize().unwrap(), folder.join("forebay")).unwrap();
    format!("{}:{}", folder.display(), std::env::var("PATH").unwrap())
}

async fn fish_completes_commands_flags_choices_and_files() -> anyhow::Result<()> {
    require_program("fish", &["--version"], "no fish; apt-get install fish")?;
    let scratch = tempfile::tempdir().unwrap();
    let folder = scratch.path().join("fish/completions");
    fs::create_dir_all(&folder).unwrap();
    let path = path_with_forebay(scratch.path());
    fs::write(folder.join("forebay.fish"), stdout_of(forebay().args(["completion", "fish"]))).unwrap();
    let complete = |line: &str| {
        let mut fish = Command::new("fish");
        fish.env("XDG_CONFIG_HOME", scratch.path()).env("PATH", &path);
        let page = stdout_of(fish.args(["-c", &format!("complete -C '{line}'")]));
        page.lines().map(|line| line.split('\t').next().unwrap_or_default().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(complete("forebay gat"), ["gateway"]);
    assert_eq!(complete("forebay doctor --output "), ["json", "table"]);
    assert_eq!(complete("forebay doctor --output=j"), ["--output=json"]);
    assert_eq!(complete("forebay bench watch-"), ["watch-latency"]);
    assert_eq!(complete("forebay --listen-m"), ["--listen-metrics-urls"]);
    assert!(complete("forebay gateway --mirror").contains(&"--mirror-max-bytes".to_owned()));
    let folder = format!("forebay server --data-dir {}/fi", scratch.path().display());
    assert_eq!(complete(&folder), [format!("{}/fish/", scratch.path().display())]);
    let file = format!("forebay policy check {}/fo", scratch.path().display());
    assert_eq!(complete(&file), [format!("{}/forebay", scratch.path().display())]);
    Ok(())
}

async fn zsh_completes_commands_flags_and_choices() -> anyhow::Result<()> {
    require_program("zsh", &["-fc", "zmodload zsh/zpty"], "no zsh; apt-get install zsh")?;
    let scratch = tempfile::tempdir().unwrap();
    fs::write(scratch.path().join("_forebay"), stdout_of(forebay().args(["completion", "zsh"]))).unwrap();
    // Starts zsh on a pseudo-terminal, where `forebay` is a function that prints its arguments.
    let script = r#"
        zmodload zsh/zpty
        zpty shell TERM=dumb zsh -fi
        zpty -w shell "PS1=; fpath=($1 \$fpath); autoload -U compinit; compinit -u -D; forebay() { print -r -- \"<\$*>\" }"
        for typed in ${@:2}; do
          zpty -n -w shell "forebay $typed"$'\t\n'
          zpty -r shell said $'*<*>\r\n'
          print -r -- "${${said##*<}%%>*}"
        done
        zpty -d shell"#;
    let typed = ["gat", "doctor --output j", "doctor --output=j", "policy ex", "--listen-m", "bench storm --ass"];
    let mut zsh = Command::new("timeout");
    zsh.env("PATH", path_with_forebay(scratch.path()));
    let page = stdout_of(zsh.args(["60", "zsh", "-fc", script, "zsh"]).arg(scratch.path()).args(typed));
    let wanted = ["gateway", "doctor --output json", "doctor --output=json", "policy explain", "--listen-metrics-urls"];
    let wanted = [&wanted[..], &["bench storm --assert"]].concat();
    assert_eq!(page.lines().map(str::trim_end).collect::<Vec<_>>(), wanted);
    Ok(())
}
