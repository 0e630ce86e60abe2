//! Small layers of the stack, one in each file.

mod call_metrics;
mod deadline;
mod drain;
mod error_mapping;
mod keep_alive;
mod loop_guard;
mod member_list;

pub(crate) use call_metrics::MetricsLayer;
pub(crate) use deadline::Deadline;
pub(crate) use drain::{Drain, DrainSwitch};
pub(crate) use error_mapping::ErrorMappingLayer;
pub(crate) use keep_alive::KeepAlive;
pub(crate) use loop_guard::{LOOP, LoopGuard, VIA};
pub(crate) use member_list::MemberListLayer;
