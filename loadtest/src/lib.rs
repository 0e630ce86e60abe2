//! Load tests for etcd-compatible servers.
//!
//! Absolute times on a shared machine mean little. So all comparisons measure several targets in turns in one run, and
//! report ratios. Client and server share the processors, so the reports also show the CPU time of the server process.

pub mod abuse;
pub mod bench;
pub mod check;
pub mod client;
#[cfg(feature = "programs")]
pub mod empty;
pub mod history;
pub mod login;
pub mod process;
pub mod raw;
pub mod separate_cores;
pub mod statistics;
#[cfg(feature = "programs")]
pub mod tiers;
#[cfg(feature = "programs")]
pub mod work;
