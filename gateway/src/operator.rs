//! The operator's HTTP API: top clients, the active policy, quotas, explanations, the last hour and a live tap.

pub(crate) mod admin_token;
pub(crate) mod api;
pub(crate) mod draft;
pub(crate) mod explain;
pub(crate) mod policy_trial;
mod query;
mod status;
pub(crate) mod tap_recording;
mod top_gauges;
