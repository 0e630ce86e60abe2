//! Small layers of the stack, one in each file.

mod call_metrics;
mod deadline;
mod drain;
mod error_mapping;
mod health;
mod lease_keep_alive;
mod loop_guard;
mod member_list;
mod read_barrier;

pub(crate) use call_metrics::MetricsLayer;
pub(crate) use deadline::DeadlineLayer;
pub(crate) use drain::{DrainLayer, DrainSwitch};
pub(crate) use error_mapping::ErrorMappingLayer;
pub(crate) use health::HealthLayer;
pub(crate) use lease_keep_alive::LeaseKeepAliveLayer;
pub(crate) use loop_guard::LoopGuardLayer;
pub(crate) use member_list::MemberListLayer;
pub(crate) use read_barrier::ReadBarrierLayer;
