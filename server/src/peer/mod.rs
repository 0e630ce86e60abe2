//! The connections to other members. This module implements both sides of etcd's peer protocol.
//!
//! ```text
//!   raft thread ── Transport ──► Peers ──► Link (one for each other member)
//!                                            ├─ msgapp, message: the streams that the other member opened
//!                                            ├─ pipeline: POST /raft, while there is no such stream
//!                                            ├─ POST /raft/snapshot: a message, followed by the db
//!                                            └─ readers: the streams that this member opens
//!   peer port ──► service ──► attaches streams, steps messages, receives snapshots, serves /members, /version, …
//! ```
//!
//! Two members have four long requests between them, two in each direction. A member opens a stream to receive
//! messages, and the other member sends them in its response. [`codec`] defines the format of streams, [`identity`] the
//! headers that identify the sender of a request, and [`client`] makes the requests.
//!
//! **Invariants.** No memory is allocated by a length that a peer states, and all data from peers has a size limit.
//! Sending never waits: messages that do not fit into a queue are dropped, and reported to raft. Raft gets only
//! messages that are for this member and not from a removed one.

mod addresses;
mod calls;
mod client;
pub mod codec;
mod hedging;
mod identity;
mod idle_connections;
mod link;
mod metrics;
mod outgoing;
mod peers;
mod probing;
mod reader;
mod receive;
mod request_limiter;
mod service;
mod snapshot_backoff;
mod url;

pub use self::url::without_ipv4_brackets;
pub(crate) use self::{
    calls::{HashKvAnswer, HashKvQuery},
    client::{ClientError, PeerClient, PeerResponse, Timeouts, get_members, get_versions},
    hedging::hedged,
    identity::{PeerIdentity, id_text},
    metrics::PeerMetrics,
    peers::Peers,
    receive::{PreparedSnapshot, SnapshotReceiver, remove_received},
    service::PeerService,
    url::PeerUrl,
};
