//! Looks up addresses, SRV records (RFC 2782) and PTR records.
//!
//! A name that etcd finds must be found here too, so the rules are those of Go's resolver. The resolver of musl, which
//! the static binary has, misses many such names: it ignores the search list for a name with a dot, ends the search at
//! the first error, and fails if only the query for IPv6 addresses does.

mod config;
mod exchange;
mod hosts;
pub mod message;
mod order;
#[cfg(any(test, feature = "test-util"))]
pub mod test_server;
#[cfg(test)]
mod tests;

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};

use futures::{FutureExt as _, future::maybe_done};
use simple_dns::{RCODE, SimpleDnsError, TYPE};
use tokio::time::{Instant, timeout, timeout_at};

use self::{config::ResolverConfig, exchange::query, hosts::Hosts};

/// How long a lookup still waits for IPv6 addresses when it has IPv4 addresses, or knows that the name does not exist.
/// Some firewalls drop that query.
const IPV6_WAIT_MAX: Duration = Duration::from_millis(500);
const HOSTS_PATH: &str = "/etc/hosts";

/// One host and port of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Srv {
    /// Clients use the smallest priority first.
    pub priority: u16,
    /// The host name without the final dot.
    pub host: String,
    pub port: u16,
    /// This host's share of the clients, among the hosts of the same priority.
    pub weight: u16,
}

/// Why a query failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0:?} is not a valid DNS name")]
    Name(String),
    #[error("no such name")]
    NoSuchName,
    /// The name exists, but has no records of the kind that was asked for.
    #[error("no such name")]
    NoRecords,
    #[error("the server answers with {0:?}")]
    Refused(RCODE),
    #[error("the response is malformed: {0}")]
    Malformed(String),
    #[error("no server answers: {0}")]
    Io(#[from] io::Error),
}

impl Error {
    fn timed_out() -> Error {
        Error::Io(io::ErrorKind::TimedOut.into())
    }
}

impl From<SimpleDnsError> for Error {
    fn from(error: SimpleDnsError) -> Error {
        Error::Malformed(error.to_string())
    }
}

/// Returns the addresses of a host, the preferred ones first. `host` is a name, or an IP address without brackets.
///
/// With glibc, the system is asked, because it may know more sources than `/etc/hosts` and DNS.
pub async fn lookup(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    // Only the C library knows zones such as `%eth0`, and short forms such as `127.1`.
    let is_address = host.contains(':') || host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    // glibc does not find a name with a final dot in `/etc/hosts`, but etcd does.
    let is_listed =
        async || host.ends_with('.') && !Hosts::read(Path::new(HOSTS_PATH)).await.addresses(host).is_empty();
    if is_address || cfg!(not(target_env = "musl")) && !is_listed().await {
        #[expect(clippy::disallowed_methods, reason = "this is the one place that may ask the C library")]
        return Ok(tokio::net::lookup_host((host, port)).await?.collect());
    }
    let found = Resolver::system().addresses(host).await;
    let mut found = found.map_err(|error| io::Error::other(format!("cannot look up {host}: {error}")))?;
    found.iter_mut().for_each(|address| address.set_port(port));
    Ok(found)
}

/// Calls [`lookup`] for `host:port`, where an IPv6 address has brackets.
pub async fn lookup_authority(authority: &str) -> io::Result<Vec<SocketAddr>> {
    let parts = authority.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "it is not HOST:PORT"))?;
    lookup(host.trim_matches(['[', ']']), port).await
}

/// Asks the file `hosts`, and then DNS servers. Use a new one for each lookup, because the files may change.
#[derive(Clone, Debug)]
pub struct Resolver {
    config: ResolverConfig,
    hosts_path: PathBuf,
}

impl Resolver {
    /// Uses `/etc/resolv.conf` and `/etc/hosts`.
    pub fn system() -> Resolver {
        Resolver { config: ResolverConfig::system(), hosts_path: HOSTS_PATH.into() }
    }

    /// Returns the SRV records of a name, the preferred ones first.
    pub async fn srv(&self, name: &str) -> Result<Vec<Srv>, Error> {
        self.search(name, |name| async move { query(&self.config, TYPE::SRV, &name, message::answer).await }).await
    }

    /// Returns the names of an address: those in `/etc/hosts`, or else its PTR records. The C library would return only
    /// one, but a pod has a name for each of its services.
    pub async fn names(&self, address: IpAddr) -> Vec<String> {
        let listed = Hosts::read(&self.hosts_path).await.names(address);
        if !listed.is_empty() {
            return listed;
        }
        query(&self.config, TYPE::PTR, &message::reverse_name(address), message::ptr_answer).await.unwrap_or_default()
    }

    /// Returns the addresses of a name, the preferred ones first. They have no port, but may have a zone.
    async fn addresses(&self, name: &str) -> Result<Vec<SocketAddr>, Error> {
        let mut found = Hosts::read(&self.hosts_path).await.addresses(name);
        // RFC 6761. A container may have no file `hosts`.
        if found.is_empty() && hosts::is_same_name(name, "localhost") {
            found = vec![(Ipv4Addr::LOCALHOST, 0).into(), (Ipv6Addr::LOCALHOST, 0).into()];
        }
        if found.is_empty() {
            let answered = self.search(name, |name| self.query_addresses(name)).await?;
            found = answered.into_iter().map(|address| (address, 0).into()).collect();
        }
        order::sort(&mut found);
        Ok(found)
    }

    /// Asks for IPv4 and IPv6 addresses at once. One kind is enough.
    async fn query_addresses(&self, name: String) -> Result<Vec<IpAddr>, Error> {
        let ask = |kind| query(&self.config, kind, &name, message::address_answer);
        let mut ipv6 = pin!(maybe_done(ask(TYPE::AAAA)));
        let ipv4 = tokio::select! {
            ipv4 = ask(TYPE::A) => ipv4,
            never = ipv6.as_mut().then(|()| std::future::pending()) => never,
        };
        let is_decided = matches!(ipv4, Ok(_) | Err(Error::NoSuchName));
        let _ = timeout(if is_decided { IPV6_WAIT_MAX } else { Duration::MAX }, ipv6.as_mut()).await;
        match (ipv4, ipv6.take_output()) {
            (ipv4, Some(Ok(ipv6))) => Ok([ipv4.unwrap_or_default(), ipv6].concat()),
            (Err(Error::NoRecords), Some(ipv6)) => ipv6,
            (ipv4, _) => ipv4,
        }
    }

    /// Asks for a name under each domain of the search list, until one has records. If none has, the error is the first
    /// one that says more than that the name does not exist.
    async fn search<T, F>(&self, name: &str, ask: impl Fn(String) -> F) -> Result<Vec<T>, Error>
    where
        F: Future<Output = Result<Vec<T>, Error>>,
    {
        message::check_name(name)?;
        let mut failure = None;
        // The search outlasts one domain whose servers are silent. It must end soon if all are.
        let deadline = Instant::now() + 2 * self.config.timeout;
        for candidate in self.config.candidates(name) {
            match timeout_at(deadline, ask(candidate)).await.map_err(|_| Error::timed_out())? {
                Ok(records) => return Ok(records),
                // With a domain, the name may have become too long.
                Err(Error::NoSuchName | Error::NoRecords | Error::Name(_)) => {}
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        Err(failure.unwrap_or(Error::NoSuchName))
    }
}
