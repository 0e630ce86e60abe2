//! Processes and signals: runs other programs for commands, describes their exit like Go, and waits for a stop.

use std::{
    ffi::OsString,
    io,
    os::unix::{ffi::OsStringExt as _, process::ExitStatusExt as _},
    process::{ExitStatus, Stdio},
};

use bytes::Bytes;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::Command,
    signal::unix::{SignalKind, signal},
};

/// The failure of a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProcessFailure {
    pub text: String,
    /// The exit status; `None` if the program could not be started.
    pub status: Option<u8>,
}

/// Runs a program and waits for its end. It gets additional environment variables and an empty standard input.
pub async fn run(command: &[Bytes], variables: Vec<(&'static str, OsString)>) -> Result<(), ProcessFailure> {
    run_until(command, variables, std::future::pending()).await
}

/// Like [`run`], but sends SIGTERM to the program when `stop` completes. It still waits for the program's end.
pub async fn run_until(
    command: &[Bytes],
    variables: Vec<(&'static str, OsString)>,
    stop: impl Future<Output = ()>,
) -> Result<(), ProcessFailure> {
    let mut words = command.iter().map(|word| OsString::from_vec(word.to_vec()));
    let program = words.next().unwrap_or_default();
    let failure = |error| ProcessFailure { text: not_run(&program.to_string_lossy(), &error), status: None };
    // The allocator turns huge pages off for this process, and the program would inherit that.
    let _ = rustix::thread::disable_transparent_huge_pages(false);
    let mut child = Command::new(&program).args(words).envs(variables).stdin(Stdio::null()).spawn().map_err(failure)?;
    tokio::select! {
        _ = child.wait() => {}
        () = stop => {}
    }
    // A program that has ended has no ID.
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        // This fails for a program that runs as another user. Then only waiting is left.
        let _ = kill_process(pid, Signal::TERM);
    }
    check_exit(child.wait().await.map_err(failure)?)
}

/// Waits for SIGINT or SIGTERM, and optionally for SIGHUP. Commands use
/// [`Call::stop_signal`](crate::call::Call::stop_signal).
pub fn stop_signal(with_hangup: bool) -> io::Result<impl Future<Output = ()>> {
    let [mut interrupt, mut terminate] = [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
    let mut hangup = with_hangup.then(|| signal(SignalKind::hangup())).transpose()?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            Some(()) = async { hangup.as_mut()?.recv().await } => {}
        }
    })
}

fn check_exit(status: ExitStatus) -> Result<(), ProcessFailure> {
    let text = match (status.code(), status.signal()) {
        (Some(0), _) => return Ok(()),
        (Some(code), _) => format!("exit status {code}"),
        (None, signal) => format!("signal: {}", signal_name(signal.unwrap_or(0))),
    };
    // If a signal ended the program, etcdctl's exit status is -1.
    Err(ProcessFailure { text, status: Some(status.code().map_or(u8::MAX, |code| (code & 0xff) as u8)) })
}

fn not_run(program: &str, error: &io::Error) -> String {
    let place = if program.contains('/') { "" } else { "exec: " };
    match error.kind() {
        io::ErrorKind::NotFound if place.is_empty() => {
            format!("fork/exec {program}: no such file or directory")
        }
        io::ErrorKind::NotFound => format!("exec: {program:?}: executable file not found in $PATH"),
        io::ErrorKind::PermissionDenied => format!("fork/exec {program}: permission denied"),
        _ => format!("fork/exec {program}: {error}"),
    }
}

fn signal_name(signal: i32) -> String {
    let name = match signal {
        1 => "hangup",
        2 => "interrupt",
        3 => "quit",
        6 => "aborted",
        9 => "killed",
        11 => "segmentation fault",
        13 => "broken pipe",
        14 => "alarm clock",
        15 => "terminated",
        other => return format!("signal {other}"),
    };
    name.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn exit_statuses_are_described_as_in_go() {
        let run = async |script: &'static str| {
            let command = ["sh", "-c", script].map(Bytes::from);
            run(&command, vec![("ANSWER", "42".into())]).await
        };
        assert_eq!(run("exit $((ANSWER - 42))").await, Ok(()));
        assert_eq!(run("exit 3").await, Err(ProcessFailure { text: "exit status 3".into(), status: Some(3) }));
        assert_eq!(run("kill -9 $$").await, Err(ProcessFailure { text: "signal: killed".into(), status: Some(255) }));
        let missing = super::run(&["no-such-program".into()], Vec::new()).await;
        let text = "exec: \"no-such-program\": executable file not found in $PATH".into();
        assert_eq!(missing, Err(ProcessFailure { text, status: None }));
    }
}
