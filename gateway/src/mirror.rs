//! The mirror: a copy of the upstream's keys, from which the gateway answers ranges and watches.
//!
//! One upstream watch keeps the mirror current for any number of clients. Clients see no difference to the upstream.
//!
//! A call enters at `layer`, and `reads`, `watches` or `lease_renewals` serves it. `start` spawns the background tasks,
//! which share `state` with the calls: `feed` keeps the mirror current, and `leader_watch` notices a lost leader.
//!
//! The gateway does not decide about permissions. Before each response from the mirror, the upstream itself checks the
//! caller's token and the permission for the range. In case of doubt, the request is passed on to the upstream.

mod compactions;
mod config;
mod feed;
mod fragments;
mod layer;
mod leader_watch;
mod lease_renewals;
pub(crate) mod metrics;
mod mirror_view;
mod reads;
mod start;
mod state;
mod upstream_watch;
mod watches;

pub use self::config::{Credentials, MAX_BYTES, MirrorConfig};
pub(crate) use self::{
    layer::MirrorLayer,
    mirror_view::{FilledMirror, FilledMirrorId, MirrorView},
    start::ActiveMirror,
};
