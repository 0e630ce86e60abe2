//! Sends one HTTP/1.1 request on an open connection, for the commands that query a member or a gateway.

use std::sync::{Arc, OnceLock};

use anyhow::anyhow;
use forebay_edge::Request;
use forebay_gateway::upstream::Io;
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use tokio_util::io::InspectReader;

/// The error for a server that is known to speak no HTTP/1.1.
pub(crate) const ONLY_HTTP2: &str = "it speaks only HTTP/2, as some load balancers do; use the address of a member \
     or gateway, or the member's --listen-client-http-urls";
/// The error for a server that closes the connection without a word.
pub(crate) const EMPTY_RESPONSE: &str = "the response is empty, as from a port that requires TLS or HTTP/2, a \
     server without room for connections, or a load balancer without a backend";

/// Returns the response as soon as its header has arrived. The connection is closed when the response is dropped.
pub(crate) async fn send(connection: Box<dyn Io>, request: Request) -> anyhow::Result<http::Response<Incoming>> {
    let is_http2 = Arc::new(OnceLock::new());
    let detected = Arc::clone(&is_http2);
    let connection = InspectReader::new(connection, move |received: &[u8]| {
        // An HTTP/2 server begins with a short SETTINGS frame.
        if !received.is_empty() {
            detected.get_or_init(|| matches!(received, [0, 0, _, 4, 0, 0, 0, 0, 0, ..]));
        }
    });
    let (mut sender, driver) = http1::handshake(TokioIo::new(connection)).await?;
    tokio::spawn(driver);
    sender.send_request(request).await.map_err(|error| match is_http2.get() {
        Some(true) => anyhow!(ONLY_HTTP2),
        None if error.is_incomplete_message() || error.is_canceled() => anyhow!(EMPTY_RESPONSE),
        _ if error.is_parse() || error.is_incomplete_message() => anyhow!("the response is not HTTP"),
        _ => error.into(),
    })
}

#[cfg(test)]
mod tests {
    use forebay_edge::Body;
    use http_body_util::BodyExt as _;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

    use super::*;

    /// Returns the body or the error for a server that sends these bytes.
    async fn receive(response: &'static [u8]) -> String {
        let (near, far) = tokio::io::duplex(1000);
        let server = async {
            let mut lines = BufReader::new(far).lines();
            assert_eq!(lines.next_line().await.unwrap().unwrap(), "GET / HTTP/1.1", "Envoy refuses HTTP/1.0");
            lines.get_mut().write_all(response).await.unwrap();
        };
        match tokio::join!(send(Box::new(near), Request::new(Body::empty())), server).0 {
            Ok(response) => response.collect().await.unwrap().to_bytes().escape_ascii().to_string(),
            Err(error) => error.to_string(),
        }
    }

    #[tokio::test]
    async fn a_chunked_response_is_decoded() {
        let response = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\no\r\n1\r\nk\r\n0\r\n\r\n";
        assert_eq!(receive(response).await, "ok");
    }

    #[tokio::test]
    async fn an_endpoint_that_speaks_only_http_2_is_named_as_such() {
        assert!(receive(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.starts_with("it speaks only HTTP/2"));
        assert_eq!(receive(&[21, 3, 3, 0, 2, 2, 10]).await, "the response is not HTTP");
        assert!(receive(b"").await.starts_with("the response is empty"));
    }
}
