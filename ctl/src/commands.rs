//! etcdctl's commands.

mod about;
mod auth;
mod check;
mod cluster;
mod concurrency;
mod endpoint;
mod kv;
mod lease;
mod mirror;
mod snapshot;
mod table;
mod txn;
mod watch;

pub use self::table::ROOT;
