//! The command line of Forebay: it parses the arguments, runs a role, and ends the process.
//!
//! In reading order: [`cli`] chooses the command, [`flags`] turns the operator's settings into a validated
//! configuration, [`logging`] is set up from it, and [`roles`] runs it.

pub mod bench;
pub mod cli;
pub mod commands;
pub mod completion;
pub mod console;
pub mod ctl;
pub mod dashboards;
pub mod demo;
pub mod discovery;
pub mod doctor;
pub mod flags;
mod grpc_client;
pub mod help;
mod http_client;
pub mod logging;
pub mod manual;
mod notify;
pub mod observe;
pub mod openapi;
pub mod policy;
mod process_id;
pub mod report;
mod restart;
pub mod roles;
pub mod signals;
mod traces;
pub use forebay_proto::suggest;
pub mod utl;
pub mod version;
