//! The gateway: a proxy that speaks etcd's API to its clients and to its upstream.
//!
//! Calls of any method pass through as bytes, in both directions. Start reading at `stack.rs`, which shows all layers
//! on one screen.

mod admission;
mod clock;
mod config;
mod endpoint_sync;
mod gateway;
mod gateway_id;
mod layers;
mod metrics;
pub mod mirror;
mod monotonic_reads;
mod operator;
mod own_calls;
mod probes;
mod protobuf;
mod registration;
mod reporting;
mod request;
mod response;
mod stack;
pub mod upstream;

pub use admission::{
    Admission, AdmissionConfig, LocalMember, PolicyError, PolicyFile, PolicyOptions,
    quotas::upstream_quotas::warn_if_renamed,
};
pub use config::{Config, EndpointSync, MAX_MESSAGE_BYTES};
pub use gateway::Gateway;
pub use gateway_id::GatewayId;
pub use metrics::Metrics;
pub use operator::{
    admin_token::AdminToken,
    tap_recording::{RecordingError, read_recording},
};
pub use probes::GatewayProbes;
pub use registration::Registration;
pub use request::call::OwnCall;
pub use upstream::{KEEPALIVE_MIN, PoolConfig, Upstream};
