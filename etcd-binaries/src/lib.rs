//! Installed etcd binaries and free ports, for tests and comparisons that start a real etcd.
//!
//! This crate needs only the standard library, so it adds little to the build time of the tests that use it.

use std::{
    env, io,
    net::{SocketAddr, TcpListener},
    path::PathBuf,
    sync::atomic::{AtomicU32, Ordering},
};

/// Returns the path of a program such as `3.7/etcd`, if `conformance/install-peers.sh` has installed it. The programs
/// are in `$FOREBAY_PEERS`, or by default in `~/.cache/forebay-peers`.
pub fn etcd_binary(program: &str) -> Option<PathBuf> {
    let root = match env::var_os("FOREBAY_PEERS") {
        Some(root) => PathBuf::from(root),
        None => PathBuf::from(env::var_os("HOME")?).join(".cache/forebay-peers"),
    };
    let path = root.join(program);
    path.is_file().then_some(path)
}

/// Returns a free loopback address. Each call returns a different port.
///
/// The ports are below the ephemeral range. An outgoing connection could take an ephemeral port before the server binds
/// it. In particular, a client that polls for the server could get that port and connect to itself.
pub fn free_address() -> io::Result<SocketAddr> {
    const PORTS: std::ops::Range<u32> = 10_000..32_000;
    static PORTS_TRIED: AtomicU32 = AtomicU32::new(0);
    let count = PORTS.end - PORTS.start;
    // Concurrent processes start their search at ports that are far apart.
    let first = std::process::id().wrapping_mul(7919);
    for _ in 0..count {
        let n = first.wrapping_add(PORTS_TRIED.fetch_add(1, Ordering::Relaxed)) % count;
        let port = u16::try_from(PORTS.start + n).expect("ports have 16 bits");
        if let Ok(listener) = TcpListener::bind(("127.0.0.1", port)) {
            return listener.local_addr();
        }
    }
    Err(io::Error::other(format!("no port of {PORTS:?} is free")))
}
