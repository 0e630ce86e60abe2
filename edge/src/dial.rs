//! Opens a TCP connection to a host that has several addresses ("Happy Eyeballs", RFC 8305).
//!
//! An address may drop packets, as IPv6 addresses often do in networks that route only IPv4. If the addresses were
//! tried one after another, the first such address would use up the caller's time limit.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::{TcpSocket, TcpStream},
    time,
};

/// How long an attempt runs alone before the next address is tried as well.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The silence before a TCP keepalive probe, as in etcd. HTTP/1.1 has no pings, so only these probes find that the
/// other machine has vanished, and keep a quiet watch open through a NAT.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
/// The time until an unanswered probe is repeated. The system gives up after nine.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Connects to the first address that accepts, and returns that address. The caller limits the time.
///
/// `source` is the local address. With it, only addresses of the same IP version are tried.
pub async fn connect(addresses: &[SocketAddr], source: Option<IpAddr>) -> io::Result<(TcpStream, SocketAddr)> {
    let is_usable = |address: &&SocketAddr| source.is_none_or(|source| source.is_ipv4() == address.is_ipv4());
    let mut untried = addresses.iter().filter(is_usable);
    let mut attempts = FuturesUnordered::new();
    let mut last_error = None;
    loop {
        attempts.extend(untried.next().map(|&address| attempt(address, source)));
        match time::timeout(ATTEMPT_DELAY, attempts.next()).await {
            Ok(Some(Ok(connected))) => return Ok(connected),
            Ok(Some(Err(error))) => last_error = Some(error),
            Ok(None) => return Err(last_error.unwrap_or_else(|| no_address(source))),
            Err(_) => {}
        }
    }
}

async fn attempt(address: SocketAddr, source: Option<IpAddr>) -> io::Result<(TcpStream, SocketAddr)> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if let Some(source) = source {
        socket.bind((source, 0).into())?;
    }
    let stream = socket.connect(address).await?;
    set_options(&stream);
    Ok((stream, address))
}

/// Sets the options of all TCP connections, whichever side has opened them. A connection works without them, so
/// it is no error if a sandbox lacks one.
pub fn set_options(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL);
    let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
}

fn no_address(source: Option<IpAddr>) -> io::Error {
    let version = source.map_or_else(String::new, |source| format!(" of the same IP version as {source}"));
    io::Error::new(io::ErrorKind::AddrNotAvailable, format!("the name has no address{version}"))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Returns a listener whose queue is full, so that the system drops further attempts, and what fills the queue.
    async fn silent_listener() -> (TcpListener, TcpStream) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(0).unwrap();
        let queued = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (listener, queued)
    }

    #[tokio::test]
    async fn an_address_that_drops_packets_does_not_hide_the_next_one() {
        let (silent, _queued) = silent_listener().await;
        let working = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [&silent, &working].map(|listener| listener.local_addr().unwrap());
        let connected = time::timeout(Duration::from_secs(30), connect(&addresses, None)).await;
        assert_eq!(connected.unwrap().unwrap().1, addresses[1]);
    }

    #[tokio::test]
    async fn the_last_error_is_returned_if_no_address_accepts() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let refusing = socket.local_addr().unwrap();
        assert_eq!(connect(&[refusing; 2], None).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(connect(&[], None).await.unwrap_err().to_string(), "the name has no address");
    }

    #[tokio::test]
    async fn connections_come_from_the_address_that_was_set() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [listener.local_addr().unwrap()];
        let own: IpAddr = [127, 0, 0, 7].into();
        let (accepted, connected) = tokio::join!(listener.accept(), connect(&addresses, Some(own)));
        assert_eq!((accepted.unwrap().1.ip(), connected.is_ok()), (own, true));
        let other = connect(&addresses, Some("::1".parse().unwrap())).await;
        assert_eq!(other.unwrap_err().kind(), io::ErrorKind::AddrNotAvailable);
    }
}
