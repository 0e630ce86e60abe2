//! Detects from the first bytes of a connection which version of HTTP the client speaks.
//!
//! There is a deadline. Otherwise a client that stops within the HTTP/2 preface would keep its connection for ever.

use std::{io, time::Duration};

use bytes::{Bytes, BytesMut};
use forebay_http2::PREFACE;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    time::{Instant, timeout_at},
};

/// Bytes that are read at once.
const READ: usize = 1 << 10;

/// A connection and the protocol that its client speaks.
#[derive(Debug)]
pub(super) enum DetectedProtocol<S> {
    /// With the bytes that were read.
    Http1(S, Bytes),
    /// With the bytes that were read after the preface.
    Http2(S, Bytes),
    /// The header that a load balancer can send before the client's bytes. etcd does not support it either.
    Proxy,
}

/// The reason why a connection with the PROXY protocol is closed.
pub(super) const PROXY_PROTOCOL: &str =
    "a load balancer sends the PROXY protocol, which is not supported; turn it off there (send-proxy, proxy_protocol)";

/// Returns true if a connection's first bytes are the header of the PROXY protocol, version 1 or 2.
pub(super) fn is_proxy_protocol(first: &[u8]) -> bool {
    first.starts_with(b"PROXY ") || first.starts_with(b"\r\n\r\n\0\r\nQUIT\n")
}

/// Reads until the client has shown its protocol. `read` has the bytes that were read before. The client has until
/// `deadline`. Without a deadline, it has `timeout` from its first byte on.
pub(super) async fn detect_protocol<S: AsyncRead + Unpin>(
    mut stream: S,
    mut read: BytesMut,
    deadline: Option<Instant>,
    timeout: Duration,
) -> io::Result<DetectedProtocol<S>> {
    read.reserve(READ);
    if deadline.is_none() && read.is_empty() && stream.read_buf(&mut read).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let deadline = deadline.unwrap_or_else(|| Instant::now() + timeout);
    loop {
        if is_proxy_protocol(&read) {
            return Ok(DetectedProtocol::Proxy);
        }
        let compared = read.len().min(PREFACE.len());
        if read[..compared] != PREFACE[..compared] {
            return Ok(DetectedProtocol::Http1(stream, read.freeze()));
        }
        if compared == PREFACE.len() {
            return Ok(DetectedProtocol::Http2(stream, read.split_off(compared).freeze()));
        }
        let Ok(len) = timeout_at(deadline, stream.read_buf(&mut read)).await else {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the HTTP/2 preface or an HTTP/1.1 request",
            ));
        };
        if len? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt as _, duplex};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn both_versions_of_the_proxy_protocol_are_told_from_http() {
        let is_proxy = async |sent: &[u8]| {
            matches!(detect_protocol(sent, BytesMut::new(), None, TIMEOUT).await.unwrap(), DetectedProtocol::Proxy)
        };
        assert!(is_proxy(b"PROXY UNKNOWN\r\n").await && is_proxy(b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0").await);
        assert!(!is_proxy(b"PROPFIND / HTTP/1.1\r\n").await && !is_proxy(b"\r\nGET / HTTP/1.1\r\n").await);
    }

    #[tokio::test(start_paused = true)]
    async fn an_incomplete_preface_times_out() {
        for sent in [0, 1, PREFACE.len() - 1] {
            let (mut client, server) = duplex(1024);
            client.write_all(&PREFACE[..sent]).await.unwrap();
            let error =
                detect_protocol(server, BytesMut::new(), Some(Instant::now() + TIMEOUT), TIMEOUT).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut, "after {sent} bytes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_deadline_the_timeout_starts_at_the_first_byte() {
        let (mut client, server) = duplex(1024);
        let detected = tokio::spawn(detect_protocol(server, BytesMut::new(), None, TIMEOUT));
        tokio::time::sleep(100 * TIMEOUT).await;
        assert!(!detected.is_finished());
        client.write_all(&PREFACE[..3]).await.unwrap();
        assert_eq!(detected.await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_read_for_detection_are_passed_on() {
        for begins in [b"PUT / HTTP/1.1\r\n".as_slice(), b"G", b"PRI * HTTP/1.1\r\n\r\n"] {
            let (mut client, server) = duplex(1024);
            client.write_all(begins).await.unwrap();
            let detected =
                detect_protocol(server, BytesMut::new(), Some(Instant::now() + TIMEOUT), TIMEOUT).await.unwrap();
            let DetectedProtocol::Http1(_, ahead) = detected else { panic!("{} is HTTP/1", begins.escape_ascii()) };
            assert_eq!(ahead, begins);
        }
        let (mut client, server) = duplex(1024);
        let slowly = tokio::spawn(async move {
            for byte in PREFACE {
                client.write_u8(*byte).await.unwrap();
                tokio::time::sleep(TIMEOUT / 100).await;
            }
            client.write_all(b"after").await.unwrap();
            client
        });
        let detected = detect_protocol(server, BytesMut::new(), Some(Instant::now() + TIMEOUT), TIMEOUT).await.unwrap();
        let DetectedProtocol::Http2(mut stream, read) = detected else { panic!("it is HTTP/2") };
        let _client = slowly.await.unwrap();
        let mut got = read.to_vec();
        while got != b"after" {
            stream.read_buf(&mut got).await.unwrap();
        }
    }
}
