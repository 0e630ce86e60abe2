//! HTTP/2 for many short calls. It has only what a gRPC server and its clients need, with as little work as possible.
//!
//! A connection is one task. It reads the received bytes, starts every request in them, takes the responses that are
//! ready, and writes all of them together. A call that gets its response at once needs no task, no channel and no lock.
//! When a waiting request can continue, it wakes its slot in the connection (`streams`). Requests that are woken
//! together are also written together.
//!
//! `wire` has the parts that both sides share: frames, header fields (`hpack`), windows, settings and pings. [`server`]
//! and [`client`] are the two sides.

pub mod client;
mod flood_guard;
mod frame;
mod hpack;
mod incoming_body;
mod outgoing_body;
mod output;
pub mod server;
mod streams;
mod wire;

use std::sync::Arc;

pub use self::{
    frame::Reason,
    hpack::path_and_query,
    incoming_body::{HeldWindow, IncomingBody},
};

/// The first bytes that a client sends.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The cause in the error of a server's connection whose client has broken a rule of HTTP/2, or a limit.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ClientFault(&'static str);

/// The reason why a stream ended early.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The connection accepts no more requests. This request was not sent.
    #[error("the connection accepts no more requests")]
    Unsent,
    /// The peer's GOAWAY frame says that it has not started to process the request.
    #[error("the peer refused the stream before processing the request")]
    Refused,
    /// The peer has reset the stream.
    #[error("the peer reset the stream: {0}")]
    Reset(Reason),
    /// The connection was lost.
    #[error("the connection ended: {0}")]
    Broken(Arc<str>),
}
