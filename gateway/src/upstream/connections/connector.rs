//! Opens the byte stream that an HTTP/2 connection runs over.

use std::{io, net::SocketAddr, sync::Arc};

use forebay_edge::{dial, tls};
use futures::future::BoxFuture;
use http::uri::Scheme;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::UnixStream,
};

use crate::upstream::Address;

/// A byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// A byte stream to an endpoint.
pub struct OpenedStream {
    /// The stream.
    pub io: Box<dyn Io>,
    /// The one of the resolved addresses that has accepted it; `None` if the stream is not TCP.
    pub peer: Option<SocketAddr>,
    /// The validity of the endpoint's certificate; `None` without TLS.
    pub certificate: Option<tls::CertificateValidity>,
}

impl OpenedStream {
    /// Wraps a stream without TLS.
    pub fn plain(io: impl Io, peer: Option<SocketAddr>) -> OpenedStream {
        OpenedStream { io: Box::new(io), peer, certificate: None }
    }
}

/// Opens byte streams to endpoints.
pub trait Connector: Send + Sync + 'static {
    /// Resolves the name of an endpoint's host. This is done before each attempt, because the endpoint may return with
    /// another address.
    fn resolve(&self, address: &Address) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        if address.socket.is_some() {
            return Box::pin(async { Ok(Vec::new()) });
        }
        let address = address.clone();
        Box::pin(async move {
            let mut found = address.lookup().await?;
            if !found.is_empty() {
                // A name may stand for several members. Each attempt begins with a random one. So all of them are used,
                // and a member that does not serve cannot keep the gateway from the others.
                let first = rand::random_range(0..found.len());
                found.rotate_left(first);
            }
            Ok(found)
        })
    }

    /// Opens a byte stream to the first address that accepts a connection. The caller limits the time.
    fn open(&self, address: &Address, found: Vec<SocketAddr>) -> BoxFuture<'static, io::Result<OpenedStream>>;
}

/// Resolves an endpoint's host and opens a byte stream to the endpoint. The caller limits the time.
pub async fn connect(connector: Arc<dyn Connector>, address: Address) -> io::Result<Box<dyn Io>> {
    let found = connector.resolve(&address).await?;
    Ok(connector.open(&address, found).await?.io)
}

/// Connects without TLS. Refuses `https` addresses.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlainConnector;

/// Connects with TLS for `https` and without it for `http`. Every TLS connection verifies the endpoint's
/// certificate, however the endpoint's address was found.
#[derive(Clone)]
pub struct TlsConnector(pub tls::Connector);

/// Connects to the endpoint's Unix socket, or to the first of its addresses that accepts. That address is returned as
/// it was found. The stream's peer address may be another one, as 127.0.0.1 is for 0.0.0.0.
async fn open_plain(endpoint: &Address, found: Vec<SocketAddr>) -> io::Result<OpenedStream> {
    if let Some(path) = &endpoint.socket {
        return Ok(OpenedStream::plain(UnixStream::connect(path).await?, None));
    }
    let (stream, address) = dial::connect(&found, None).await?;
    Ok(OpenedStream::plain(stream, Some(address)))
}

impl Connector for PlainConnector {
    fn open(&self, address: &Address, found: Vec<SocketAddr>) -> BoxFuture<'static, io::Result<OpenedStream>> {
        let address = address.clone();
        Box::pin(async move {
            if address.scheme != Scheme::HTTP {
                return Err(io::Error::new(io::ErrorKind::Unsupported, "this connector does not support TLS"));
            }
            open_plain(&address, found).await
        })
    }
}

impl Connector for TlsConnector {
    fn open(&self, address: &Address, found: Vec<SocketAddr>) -> BoxFuture<'static, io::Result<OpenedStream>> {
        if address.scheme == Scheme::HTTP {
            return PlainConnector.open(address, found);
        }
        let (tls, address) = (self.0.clone(), address.clone());
        Box::pin(async move {
            let OpenedStream { io, peer, .. } = open_plain(&address, found).await?;
            let io = tls.connect(io, address.authority.host()).await?;
            Ok(OpenedStream { certificate: tls::CertificateValidity::of_server(&io), io: Box::new(io), peer })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_peer_is_the_resolved_address_that_has_accepted() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let [refusing, accepting] = [[127, 0, 0, 2], [0, 0, 0, 0]].map(|ip| SocketAddr::from((ip, port)));
        let opened = PlainConnector.open(&"etcd:2379".parse().unwrap(), vec![refusing, accepting]).await.unwrap();
        assert_eq!(opened.peer, Some(accepting));
    }
}
