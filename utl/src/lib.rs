//! Tools for etcd's files while no member is using them.
//!
//! They inspect, restore and verify snapshots. They check, hash, defragment and migrate db files, print buckets and
//! logs, and show which keys fill a database.
//!
//! The modules in reading order: [`files`] finds and opens files. [`status`], [`restore`], [`verify`], [`hashkv`],
//! [`check`] and [`migrate`] are the commands of etcdutl. [`heal`] replaces a damaged member. [`buckets`] and [`logs`]
//! are the commands of etcd's dump tools. [`space`] shows which keys fill a database. [`table`], [`gotext`] and
//! [`prototext`] format output as etcd's tools do.
//!
//! No file is held in memory as a whole. Functions that need memory for each key say so.

pub mod error;
pub mod files;
mod ownership;
mod prefixes;

pub mod buckets;
pub mod check;
pub mod hashkv;
pub mod heal;
pub mod logs;
pub mod migrate;
pub mod restore;
pub mod space;
pub mod status;
pub mod verify;

pub mod gotext;
pub mod kubernetes;
pub mod prototext;
pub mod table;

pub use error::{Error, Result};
