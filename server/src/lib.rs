//! The bundled server: a member of an etcd cluster.
//!
//! Read the modules in this order. [`start`](start()) starts a member from its files. [`Member`] has the state that
//! requests share. `rpc` has the gRPC services, `propose` submits their writes, `raft` orders them, `apply` executes
//! them, and `backend` writes the results to the db file.

mod apply;
mod auth;
mod backend;
mod clock;
mod config;
mod leadership;
mod lease;
mod maintenance;
mod member;
pub mod membership;
mod metrics;
pub mod peer;
mod probes;
mod propose;
mod quotas;
pub mod raft;
mod rpc;
#[cfg(test)]
mod simulation;
mod start;
mod stop;
pub mod version;

pub use self::{config::AutoCompaction, membership::bootstrap::BootstrapError};
pub use apply::is_v2_write;
pub use auth::{JwtOptions, TokenKind};
pub use config::{Config, Feature, GRPC_OVERHEAD_BYTES, InitialState};
pub use lease::LEASE_CHECKPOINT_INTERVAL;
pub use maintenance::memory::{AllocatorControl, DELAY_MESSAGES_PERCENT, effective_limit as memory_limit};
pub use member::{Member, MemberEnd};
pub use probes::MemberProbes;
pub use start::{PeerPorts, error::StartError, start, start_on};
