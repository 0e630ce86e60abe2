//! Tells systemd the state of the process, as sd_notify(3) does: by datagrams to the socket in `NOTIFY_SOCKET`. Does
//! nothing without that variable.

use std::{
    env, io,
    os::{linux::net::SocketAddrExt as _, unix::ffi::OsStrExt as _, unix::net::SocketAddr, unix::net::UnixDatagram},
    path::Path,
    process,
    sync::Once,
    time::Duration,
};

/// Reports that the process serves clients.
pub fn ready(status: &str) {
    send_state(&format!("READY=1\nSTATUS={status}\nMAINPID={}", process::id()));
}

/// Reports that the process is shutting down.
pub fn stopping() {
    send_state("STOPPING=1\nSTATUS=stopping");
}

/// Keeps systemd's watchdog satisfied as long as the runtime runs tasks. Sends three messages in each watchdog
/// interval. Later calls do nothing.
pub fn watch() {
    static STARTED: Once = Once::new();
    let Some(pause) = watchdog(env::var("WATCHDOG_USEC").ok(), env::var("WATCHDOG_PID").ok()) else { return };
    let watching = async move {
        loop {
            send_state("WATCHDOG=1");
            tokio::time::sleep(pause).await;
        }
    };
    STARTED.call_once(|| drop(tokio::spawn(watching)));
}

/// Returns the pause between two messages, or `None` if systemd does not watch this process.
fn watchdog(micros: Option<String>, pid: Option<String>) -> Option<Duration> {
    let meant = pid.is_none_or(|pid| pid.parse() == Ok(process::id()));
    let micros: u64 = micros?.parse().ok().filter(|micros| *micros > 0 && meant)?;
    Some(Duration::from_micros(micros) / 3)
}

fn send_state(state: &str) {
    if let Some(path) = env::var_os("NOTIFY_SOCKET")
        && let Err(error) = send(path.as_bytes(), state)
    {
        tracing::debug!(%error, "failed to notify systemd");
    }
}

/// A name that begins with `@` is an abstract socket address, not a path.
fn send(name: &[u8], state: &str) -> io::Result<()> {
    let address = match name.split_first() {
        Some((b'@', name)) => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(Path::new(std::ffi::OsStr::from_bytes(name)))?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_reaches_a_socket_by_path_and_by_name() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("notify");
        let by_path = UnixDatagram::bind(&path).expect("bound");
        let name = format!("forebay-test-{}", process::id());
        let address = SocketAddr::from_abstract_name(&name).expect("a name");
        let by_name = UnixDatagram::bind_addr(&address).expect("bound");
        send(path.as_os_str().as_bytes(), "READY=1").expect("sent");
        send(format!("@{name}").as_bytes(), "STOPPING=1").expect("sent");
        for (socket, wanted) in [(by_path, "READY=1"), (by_name, "STOPPING=1")] {
            let mut buffer = [0; 64];
            let length = socket.recv(&mut buffer).expect("received");
            assert_eq!(&buffer[..length], wanted.as_bytes());
        }
    }

    #[test]
    fn the_watchdog_is_notified_in_time_and_only_by_the_watched_process() {
        let own = process::id().to_string();
        let asked = |micros: &str, pid: Option<&str>| watchdog(Some(micros.to_owned()), pid.map(str::to_owned));
        assert_eq!(asked("30000000", Some(&own)), Some(Duration::from_secs(10)));
        assert_eq!(asked("30000000", None), Some(Duration::from_secs(10)));
        assert_eq!((asked("30000000", Some("1")), asked("0", None), asked("soon", None)), (None, None, None));
        assert_eq!(watchdog(None, None), None);
    }
}
