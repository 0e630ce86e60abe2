//! Waits for signals that stop the process, and ends the process by the same signal.

use std::{
    fs, io,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use signal_hook::{consts::signal, iterator::Signals, low_level};
use tokio::sync::oneshot;

/// True until the process waits for signals.
static IS_STARTING: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// A signal that asks the process to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopSignal {
    Interrupt,
    Terminate,
    /// SIGHUP. It stops commands, but not roles.
    Hangup,
}

impl StopSignal {
    fn of(signal: i32) -> StopSignal {
        match signal {
            signal::SIGINT => StopSignal::Interrupt,
            signal::SIGHUP => StopSignal::Hangup,
            _ => StopSignal::Terminate,
        }
    }

    /// The signal's name as Go prints it.
    pub fn as_str(self) -> &'static str {
        match self {
            StopSignal::Interrupt => "interrupt",
            StopSignal::Terminate => "terminated",
            StopSignal::Hangup => "hangup",
        }
    }
}

/// Ignores SIGUSR1, SIGUSR2 and SIGXFSZ, as etcd does. Hooks of logrotate send the first two. Without the last, a write
/// beyond `ulimit -f` fails with an error that can be logged.
pub fn ignore_harmless() -> io::Result<()> {
    let ignore = |signal| signal_hook::flag::register(signal, Arc::default()).map(drop);
    [signal::SIGUSR1, signal::SIGUSR2, signal::SIGXFSZ].into_iter().try_for_each(ignore)
}

/// The kind of a process. It decides the exit status of a container's first process, which its own signal cannot end.
#[derive(Clone, Copy, Debug)]
pub enum ProcessKind {
    /// A signal is the usual end of a role, so it exits with 0, as etcd does.
    Role,
    /// A command that is stopped has not done its work, so it exits with the status that a shell reports for a signal.
    Command,
}

impl ProcessKind {
    /// Starts to catch the signals that stop this kind of process.
    fn stop_signals(self) -> io::Result<Signals> {
        let hangup = (matches!(self, ProcessKind::Command) && stops_at_hangup()).then_some(signal::SIGHUP);
        Signals::new([signal::SIGINT, signal::SIGTERM].into_iter().chain(hangup))
    }

    fn exit_status(self, signal: i32) -> i32 {
        match self {
            ProcessKind::Role => 0,
            ProcessKind::Command => 128 + signal,
        }
    }
}

/// Lets SIGINT and SIGTERM end the first process of a container until it waits for them, as they end any other process.
/// The kernel discards signals that this process does not handle.
pub fn end_while_starting(kind: ProcessKind) -> io::Result<()> {
    let end = |signal| {
        signal_hook::flag::register_conditional_shutdown(signal, kind.exit_status(signal), IS_STARTING.clone())
            .map(drop)
    };
    if std::process::id() == 1 { [signal::SIGINT, signal::SIGTERM].into_iter().try_for_each(end) } else { Ok(()) }
}

/// Ends the effect of [`end_while_starting`], because the process now handles the signals itself.
pub fn take_over() {
    IS_STARTING.store(false, Ordering::SeqCst);
}

/// Waits for SIGINT or SIGTERM, and in a command also for SIGHUP. After the first signal, SIGINT or SIGTERM ends the
/// process at once. The process also ends at once if it still runs after `at_most`.
///
/// The signals have a thread of their own, because the tasks that delay the shutdown may block all other threads.
pub async fn stop(kind: ProcessKind, at_most: Option<Duration>) -> io::Result<StopSignal> {
    let mut signals = kind.stop_signals()?;
    take_over();
    let (sender, receiver) = oneshot::channel();
    thread::Builder::new().name("signals".to_owned()).spawn(move || {
        let mut stops = signals.forever().map(StopSignal::of);
        let Some(first) = stops.next() else { return };
        if sender.send(first).is_err() {
            end_by(first, kind);
        }
        if let Some(at_most) = at_most {
            thread::spawn(move || {
                thread::sleep(at_most);
                end_by(first, kind);
            });
        }
        // A terminal that closes can cause SIGHUP twice: from the shell, and from the kernel.
        if let Some(next) = stops.find(|next| *next != StopSignal::Hangup) {
            end_by(next, kind);
        }
    })?;
    receiver.await.map_err(io::Error::other)
}

/// Runs `clean_up` before SIGINT, SIGTERM or SIGHUP ends the process. It is for commands that do not wait for [`stop`].
pub fn clean_up_at_stop(clean_up: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let mut signals = ProcessKind::Command.stop_signals()?;
    take_over();
    let wait = move || {
        if let Some(signal) = signals.forever().next() {
            clean_up();
            end_by_number(signal, ProcessKind::Command);
        }
    };
    thread::Builder::new().name("signals".to_owned()).spawn(wait).map(drop)
}

/// Returns true if SIGHUP should stop a command. A command that `nohup` has started must survive its terminal.
pub fn stops_at_hangup() -> bool {
    is_ignored(signal::SIGHUP) == Some(false)
}

/// Returns whether this process ignores a signal, if the system tells.
fn is_ignored(signal: i32) -> Option<bool> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    Some(u64::from_str_radix(mask.trim(), 16).ok()? & (1 << (signal - 1)) != 0)
}

/// Ends the process by the signal itself, as etcd does, so that the parent process sees the reason.
pub fn end_by(stop: StopSignal, kind: ProcessKind) -> ! {
    let signal = match stop {
        StopSignal::Interrupt => signal::SIGINT,
        StopSignal::Terminate => signal::SIGTERM,
        StopSignal::Hangup => signal::SIGHUP,
    };
    end_by_number(signal, kind)
}

fn end_by_number(signal: i32, kind: ProcessKind) -> ! {
    if std::process::id() != 1 {
        // Returns only if the parent process had blocked the signal.
        let _ = low_level::emulate_default_handler(signal);
    }
    std::process::exit(kind.exit_status(signal))
}
