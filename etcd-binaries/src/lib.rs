//! Installed etcd binaries, free ports and child processes, for tests and comparisons that start a real etcd.
//!
//! This crate has only one small dependency, so it adds little to the build time of the tests that use it.

mod child;

use std::{
    env, io,
    net::SocketAddr,
    path::PathBuf,
    sync::atomic::{AtomicU32, Ordering},
};

use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

pub use crate::child::KillOnDrop;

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
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        // The probe does not listen. A child that is forked meanwhile has a copy of it, which would block the port.
        let probe = net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        net::sockopt::set_socket_reuseaddr(&probe, true)?;
        if net::bind(&probe, &address).is_ok() {
            return Ok(address);
        }
    }
    Err(io::Error::other(format!("no port of {PORTS:?} is free")))
}
