//! Binds the TCP or Unix socket that a URL names.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    os::unix::fs::FileTypeExt as _,
    path::Path,
};

use anyhow::Context as _;
use forebay_edge::{dns, listener::Listener};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{TcpListener, TcpSocket, UnixListener};

use crate::flags::url::{Address, Url};

/// The length of the accept queue. It holds the clients that reconnect at the same moment after a restart.
const BACKLOG: u32 = 1024;

/// Raises the limit of open files to the allowed maximum. Every connection needs a file descriptor, and shells often
/// set the limit to a thousand.
pub(super) fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::debug!(%error, "cannot raise the limit of open files");
    }
}

/// Binds a port whose connections are forwarded.
pub(super) async fn bind_tcp(url: &Url) -> anyhow::Result<TcpListener> {
    raise_open_files();
    let (host, port) = (url.host().unwrap_or_default(), url.port().unwrap_or_default());
    listen(host, port, false).await.with_context(|| format!("cannot listen on {host}:{port}"))
}

/// Binds a URL. If its port is in use, the error names `flags` as the way to choose another one.
pub(super) async fn bind(url: &Url, flags: &str, shares_port: bool) -> anyhow::Result<Listener> {
    let (host, port) = match url.address() {
        Address::Tcp { host, port } => (host, port),
        Address::Unix(path) => {
            return listen_on_disk(path).map(Listener::Unix).with_context(|| format!("cannot listen on {url}"));
        }
    };
    match listen(host, *port, shares_port).await {
        Ok(listener) => Ok(listener.into()),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => anyhow::bail!(
            "port {port} of {url} is in use: another process listens there, or two listen URLs overlap; stop it, or \
             listen elsewhere with {flags}"
        ),
        Err(error) => Err(error).with_context(|| format!("cannot listen on {url}")),
    }
}

/// Listens with SO_REUSEADDR, as every Go program does. Sets SO_REUSEPORT if the port is shared.
async fn listen(host: &str, port: u16, shares_port: bool) -> io::Result<TcpListener> {
    let listen = |address: SocketAddr| {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        if address.is_ipv6() {
            // As in Go, `::` includes IPv4 whatever the system's default is.
            rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
        }
        socket.set_reuseaddr(true)?;
        if shares_port {
            socket.set_reuseport(true)?;
        }
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    let mut last = io::Error::new(io::ErrorKind::AddrNotAvailable, "the host has no address");
    for address in addresses(host, port).await? {
        match listen(address) {
            // `0.0.0.0` can still listen for IPv4 if the port of an IPv6 address is in use.
            Err(error) if error.kind() != io::ErrorKind::AddrInUse || host == "0.0.0.0" => last = error,
            result => return result,
        }
    }
    Err(last)
}

/// The addresses to listen on, in the order in which they are tried. As in Go, a name means its IPv4 address if it has
/// one.
async fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    Ok(match host {
        // All interfaces, for IPv4 and IPv6 as in Go. IPv4 alone is tried second, because a machine may have no IPv6.
        "" | "0.0.0.0" => vec![(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()],
        // The default, which must also work in a container without /etc/hosts.
        "localhost" => vec![(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()],
        _ => {
            let mut found = dns::lookup(host, port).await?;
            found.sort_by_key(SocketAddr::is_ipv6);
            found
        }
    })
}

/// Listens on a Unix socket. Replaces a socket file whose process has ended. etcd replaces any socket file.
fn listen_on_disk(path: &Path) -> io::Result<UnixListener> {
    match UnixListener::bind(path) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            // Connecting to a file of another type is refused too, so the type is checked first.
            let is_socket = std::fs::symlink_metadata(path)?.file_type().is_socket();
            // The socket of another user cannot be probed. It is usually left from a run as root.
            let refuses = |error: io::Error| {
                matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::PermissionDenied)
            };
            if !is_socket || !std::os::unix::net::UnixStream::connect(path).is_err_and(refuses) {
                return Err(error);
            }
            std::fs::remove_file(path)?;
            UnixListener::bind(path)
        }
        bound => bound,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn localhost_is_127_0_0_1_and_a_port_in_use_there_is_an_error() {
        let first = listen("localhost", 0, false).await.unwrap();
        let address = first.local_addr().unwrap();
        assert_eq!(address.ip(), Ipv4Addr::LOCALHOST);
        assert_eq!(listen("localhost", address.port(), false).await.unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    async fn the_ipv4_wildcard_includes_ipv6_unless_that_port_is_taken() {
        let Ok(taken) = listen("::1", 0, false).await else { return };
        let port = taken.local_addr().unwrap().port();
        let narrow = listen("0.0.0.0", port, false).await.unwrap();
        assert!(narrow.local_addr().unwrap().is_ipv4());
        assert_eq!(listen("0.0.0.0", port, false).await.unwrap_err().kind(), io::ErrorKind::AddrInUse);
        let both = listen("0.0.0.0", 0, false).await.unwrap();
        for host in ["127.0.0.1", "::1"] {
            tokio::net::TcpStream::connect((host, both.local_addr().unwrap().port())).await.expect(host);
        }
    }

    #[tokio::test]
    async fn a_stale_unix_socket_is_replaced_and_a_live_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let living = listen_on_disk(&path).unwrap();
        assert_eq!(listen_on_disk(&path).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(living);
        listen_on_disk(&path).unwrap();
        // A file that is not a socket must never be removed.
        let file = dir.path().join("file");
        std::fs::write(&file, "theirs").unwrap();
        assert_eq!(listen_on_disk(&file).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        assert_eq!(std::fs::read(&file).unwrap(), b"theirs");
    }

    #[tokio::test]
    async fn a_port_is_shared_only_on_request() {
        let first = listen("127.0.0.1", 0, true).await.unwrap();
        let port = first.local_addr().unwrap().port();
        let second = listen("localhost", port, true).await.unwrap();
        assert_eq!(second.local_addr().unwrap().port(), port);
        assert_eq!(listen("127.0.0.1", port, false).await.unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
