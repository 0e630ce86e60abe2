//! The parts of the KV and Watch services that both roles share: range responses and watch streams over a keyspace.
//!
//! A member serves its own keyspace, a gateway its mirror. Both answer with the bytes that the keyspace holds.

pub mod db_values;
pub mod disk_threads;
pub mod range;
pub mod unread;
pub mod watch;
