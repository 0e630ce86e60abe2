//! Tests `ctl check`, which writes to a cluster and must leave no key behind.

use std::{
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::role::{Role, forebay, program};

#[test]
fn a_check_deletes_its_keys_even_if_a_signal_ends_it() {
    let dir = tempfile::tempdir().unwrap();
    let member = Role::member(dir.path(), &dir.path().join("data"), "http", &["--unsafe-no-fsync"]);
    let ctl = format!("ctl --endpoints=127.0.0.1:{}", member.port);
    let count = || forebay(dir.path(), &format!("{ctl} get / --prefix --count-only -w=fields")).unwrap();
    let has_keys = || !count().contains("\"Count\" : 0\n");

    let printed = forebay(dir.path(), &format!("{ctl} check datascale")).unwrap();
    assert!(printed.contains("PASS: Approximate system memory used") && !has_keys(), "{printed}");

    for (check, signal) in [("perf", Signal::TERM), ("perf", Signal::HUP), ("datascale --load=m", Signal::INT)] {
        let mut command = Command::new("env");
        command.arg("--default-signal=HUP").arg(program());
        command.args(format!("{ctl} check {check}").split(' '));
        let running = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let began = Instant::now();
        while !has_keys() && began.elapsed() < Duration::from_secs(30) {}
        kill_process(Pid::from_child(&running), signal).unwrap();
        let ended = running.wait_with_output().unwrap();
        let message = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.code() == Some(1) && message.contains("interrupted"), "{check}: {ended:?}");
        assert!(!has_keys(), "{check}");
    }
}
