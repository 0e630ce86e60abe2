//! The other side of a connection.

use std::net::SocketAddr;

/// Facts about the connection for request handlers, as an extension of the request.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The address of the client.
    pub address: SocketAddr,
}
