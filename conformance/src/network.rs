//! Runs each member in its own network namespace. A bridge connects the namespaces and this process.
//!
//! The connection between two members can be cut in both directions, or in one. This needs root and `ip` (iproute2).

use std::{
    cell::Cell,
    net::{Ipv4Addr, SocketAddr},
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
    thread,
};

use anyhow::{Context as _, ensure};
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// A set of network namespaces. They are deleted when the value is dropped. Processes in them must end before that.
#[derive(Debug)]
pub struct Network {
    /// The prefix of all names.
    name: String,
    hosts: u8,
}

thread_local! {
    /// True if this thread has a network namespace of its own.
    static IS_ISOLATED: Cell<bool> = const { Cell::new(false) };
}

/// Returns the reason if this machine cannot create namespaces.
pub fn check_available() -> Result<(), String> {
    let created = thread::spawn(|| isolate_this_thread().and_then(|()| Network::new(1)).map(drop));
    let created = created.join().expect("creating a network does not panic");
    created.map_err(|error| format!("network namespaces cannot be made (root and iproute2 are needed): {error:#}"))
}

/// Runs a test in a new namespace that has only loopback, apart from the addresses of the machine and of other tests.
/// Call it before the test's runtime starts, because only later threads and processes follow into the namespace.
pub fn isolated(test: impl Future<Output = anyhow::Result<()>>) -> impl Future<Output = anyhow::Result<()>> {
    let isolation = isolate_this_thread();
    async {
        isolation?;
        test.await
    }
}

/// Moves this thread into a new namespace. Without root this does nothing, and no test can change addresses either.
fn isolate_this_thread() -> anyhow::Result<()> {
    #[expect(unsafe_code, reason = "the standard library cannot create a namespace")]
    // SAFETY: Only the flag for file descriptors can break assumptions of other threads, and it is not set.
    let unshared = unsafe { unshare_unsafe(UnshareFlags::NEWNET) };
    IS_ISOLATED.set(unshared.is_ok());
    if unshared.is_ok() { ip(&["link", "set", "lo", "up"]) } else { Ok(()) }
}

impl Network {
    /// Creates namespaces for this many members. The test must be [`isolated`], and can have one network at a time.
    pub fn new(hosts: u8) -> anyhow::Result<Network> {
        static MADE: AtomicU32 = AtomicU32::new(0);
        ensure!(IS_ISOLATED.get(), "the thread has no namespace of its own; is the test `network::isolated`?");
        // The names of namespaces are the machine's, so they must differ from those of other processes.
        let name = format!("fb{:x}-{:x}", std::process::id(), MADE.fetch_add(1, Ordering::Relaxed));
        let network = Network { name, hosts };
        let bridge = &network.name;
        ip(&["link", "add", bridge, "type", "bridge"])?;
        ip(&["addr", "add", &format!("{}/24", address(254)), "dev", bridge])?;
        ip(&["link", "set", bridge, "up"])?;
        for host in 1..=hosts {
            let (namespace, link) = (network.namespace(host), network.link(host));
            ip(&["netns", "add", &namespace])?;
            ip(&["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &namespace])?;
            ip(&["link", "set", &link, "master", bridge, "up"])?;
            ip(&["-n", &namespace, "addr", "add", &format!("{}/24", address(host)), "dev", "eth0"])?;
            ip(&["-n", &namespace, "link", "set", "eth0", "up"])?;
            ip(&["-n", &namespace, "link", "set", "lo", "up"])?;
        }
        Ok(network)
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
        Ok([2379, 2380].map(|port| SocketAddr::from((address(host), port))))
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
        let (from, to) = (self.namespace(from as u8 + 1), address(to as u8 + 1));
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

fn address(host: u8) -> Ipv4Addr {
    // 198.18.0.0/15 is reserved for network tests.
    Ipv4Addr::new(198, 18, 0, host)
}

fn ip(args: &[&str]) -> anyhow::Result<()> {
    let done = Command::new("ip").args(args).output().context("cannot run ip")?;
    ensure!(done.status.success(), "ip {}: {}", args.join(" "), String::from_utf8_lossy(&done.stderr).trim());
    Ok(())
}
