//! Runs each member in its own network namespace. A bridge connects the namespaces and this process.
//!
//! The connection between two members can be cut in both directions, or in one. This needs root and `ip` (iproute2).

use std::{
    net::{Ipv4Addr, SocketAddr},
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::{Context as _, ensure};
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// A set of network namespaces. They are deleted when the value is dropped. Processes in them must end before that.
#[derive(Debug)]
pub struct Network {
    /// The prefix of all names.
    name: String,
    /// The third byte of all addresses.
    subnet: u8,
    hosts: u8,
}

/// Returns the reason if this machine cannot create namespaces.
pub fn check_available() -> Result<(), String> {
    match ip(&["netns", "list"]).and_then(|()| Network::new(1)) {
        Ok(_) => Ok(()),
        Err(error) => Err(format!("network namespaces cannot be made (root and iproute2 are needed): {error:#}")),
    }
}

/// Moves this thread into a new namespace that has only loopback. Threads and processes that it starts later follow.
/// Without root this does nothing, and no other test can change the machine's network either.
pub fn isolate_this_thread() -> anyhow::Result<()> {
    #[expect(unsafe_code, reason = "the standard library cannot create a namespace")]
    // SAFETY: Only the flag for file descriptors can break assumptions of other threads, and it is not set.
    let unshared = unsafe { unshare_unsafe(UnshareFlags::NEWNET) };
    if unshared.is_ok() { ip(&["link", "set", "lo", "up"]) } else { Ok(()) }
}

impl Network {
    /// Creates namespaces for this many members.
    pub fn new(hosts: u8) -> anyhow::Result<Network> {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let number = std::process::id().wrapping_mul(31).wrapping_add(MADE.fetch_add(1, Ordering::Relaxed));
        let subnet = (number % 256) as u8;
        let network = Network { name: format!("fb{:x}", number % 0xf_ffff), subnet, hosts };
        let bridge = &network.name;
        ip(&["link", "add", bridge, "type", "bridge"])?;
        ip(&["addr", "add", &format!("{}/24", network.address(254)), "dev", bridge])?;
        ip(&["link", "set", bridge, "up"])?;
        for host in 1..=hosts {
            let (namespace, link) = (network.namespace(host), network.link(host));
            ip(&["netns", "add", &namespace])?;
            ip(&["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &namespace])?;
            ip(&["link", "set", &link, "master", bridge, "up"])?;
            ip(&["-n", &namespace, "addr", "add", &format!("{}/24", network.address(host)), "dev", "eth0"])?;
            ip(&["-n", &namespace, "link", "set", "eth0", "up"])?;
            ip(&["-n", &namespace, "link", "set", "lo", "up"])?;
        }
        Ok(network)
    }

    fn address(&self, host: u8) -> Ipv4Addr {
        // 198.18.0.0/15 is reserved for network tests.
        Ipv4Addr::new(198, 18, self.subnet, host)
    }

    fn namespace(&self, host: u8) -> String {
        format!("{}n{host}", self.name)
    }

    fn link(&self, host: u8) -> String {
        format!("{}v{host}", self.name)
    }

    /// Returns a member's addresses for clients and for peers.
    pub(crate) fn member_addresses(&self, member: usize) -> anyhow::Result<[SocketAddr; 2]> {
        let host = u8::try_from(member + 1).ok().filter(|host| *host <= self.hosts);
        let host = host.context("the network has a place for each member")?;
        Ok([2379, 2380].map(|port| SocketAddr::from((self.address(host), port))))
    }

    /// Returns the command, changed to run in the namespace of a member.
    pub(crate) fn inside(&self, member: usize, command: &Command) -> Command {
        let mut inside = Command::new("ip");
        inside.args(["netns", "exec", &self.namespace(member as u8 + 1)]);
        inside.arg(command.get_program()).args(command.get_args());
        inside
    }

    /// Drops all packets that `from` sends to `to`.
    pub fn cut(&self, from: usize, to: usize) -> anyhow::Result<()> {
        self.route("add", from, to)
    }

    fn route(&self, what: &str, from: usize, to: usize) -> anyhow::Result<()> {
        let (from, to) = (self.namespace(from as u8 + 1), self.address(to as u8 + 1));
        ip(&["-n", &from, "route", what, "blackhole", &format!("{to}/32")])
    }

    /// Restores all connections.
    pub fn heal(&self) {
        for from in 0..usize::from(self.hosts) {
            for to in 0..usize::from(self.hosts) {
                // This fails if the connection was not cut.
                let _ = self.route("del", from, to);
            }
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for host in 1..=self.hosts {
            let _ = ip(&["netns", "del", &self.namespace(host)]);
        }
        let _ = ip(&["link", "del", &self.name]);
    }
}

fn ip(args: &[&str]) -> anyhow::Result<()> {
    let done = Command::new("ip").args(args).output().context("cannot run ip")?;
    ensure!(done.status.success(), "ip {}: {}", args.join(" "), String::from_utf8_lossy(&done.stderr).trim());
    Ok(())
}
