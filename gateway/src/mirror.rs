//! The mirror: a copy of the upstream's keys, from which the gateway answers ranges and watches.
//!
//! One upstream watch keeps the mirror current for any number of clients. Clients see no difference to the upstream.
//!
//! A call enters at `layer`, and `reads` or `watches` serves it. `quorum_read_batcher` asks the upstream at which
//! revision, and to whom, the mirror may answer. One small `quorum_read_request` does so for all reads that wait. Calls
//! that the mirror does not answer go through `bypass`.
//!
//! `start` spawns the background tasks, which share `state` with the calls. `feed` fills the mirror from a `list`, and
//! keeps it current with a `tail`. `watch_protocol` is the state machine for the messages of that watch.
//! `rollback_detector` notices an upstream that was restored to an older state or replaced. With a `file`, values can
//! leave memory, and a restarted gateway can `resume`.
//!
//! The gateway does not decide about permissions. Before each response from the mirror, the upstream itself checks the
//! caller's token and the permission for the range. In case of doubt, the request is passed on to the upstream.

mod audit;
mod bypass;
mod catch_up;
mod catch_up_limiter;
mod config;
mod feed;
mod feed_error;
mod file;
mod key_ranges;
mod layer;
mod leader_watch;
mod lease_renewals;
mod list;
pub(crate) mod metrics;
mod mirror_view;
mod quorum_read_batcher;
mod quorum_read_request;
mod reads;
mod resume;
mod revision_waiters;
mod rollback_detector;
mod start;
mod state;
mod tail;
mod upstream_watch;
mod watch_authorizer;
mod watch_protocol;
mod watches;

pub use self::config::{Credentials, MAX_BYTES, MirrorConfig};
pub(crate) use self::{
    bypass::BypassLayer,
    layer::MirrorLayer,
    mirror_view::{FilledMirror, FilledMirrorId, MirrorView},
    start::ActiveMirror,
};
