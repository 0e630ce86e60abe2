//! Sends the same requests to real etcd and to Forebay, and compares every field of the responses.
//!
//! - A [`Target`](target::Target) is a running process that speaks etcd's protocol: a release of etcd,
//!   `forebay server`, or `forebay gateway` in front of either.
//! - A [`Session`](session::Session) sends requests to one target and records the responses. Values that differ in
//!   every run, such as member IDs, are replaced by names.
//! - [`diff`] finds the differences between two records.
//! - [`allowed`] lists the few expected differences, each with a reason.
//!
//! The requests come from [`cases`] (one for each fact of the protocol), from random [`programs`] and [`watches`] with
//! a seed, from [`http`], and from [`etcdctl`] itself.
//!
//! Other modules check what happens when processes, disks and networks fail:
//!
//! - [`crash`]: acknowledged writes survive a `kill -9`, or a [power](power) cut of the disk.
//! - [`cluster`]: several members, of one kind or mixed.
//! - [`faults`]: faults from outside, also in separate [`network`] namespaces, or with a [`faulty_proxy`] between
//!   the members.
//! - [`leases`]: leases survive changes of the leader.
//! - [`failpoints`]: members that end at a named place in the code.
//! - [`corruption`]: members whose data differs from the others'.
//! - [`mixed`]: clusters of Forebay members and etcd members of any release.
//! - [`outages`]: the errors that clients get while members fail.
//! - [`histories`]: histories that are recorded through two gateways while members fail.
//!
//! Further modules:
//!
//! - [`metrics`] compares the metrics pages.
//! - [`advisories`] tries the attacks of etcd's advisories, [`hostile`] other attacks, and [`malformed`] requests that
//!   no client sends.
//! - [`content`] reads all data of a member, to check that moving its files loses nothing. [`tools`] runs programs on
//!   these files.
//!
//! **Invariant:** this crate depends only on `forebay-proto`, on processes, and on the checker of `forebay-loadtest`.
//! It shares no code with the tested crates, so a test cannot have the same mistake as the code that it tests.

pub mod peers;
mod process;
pub mod target;

pub mod grpc;
pub mod outcome;
pub mod session;
pub mod streams;

pub mod allowed;
pub mod browser;
pub mod diff;
pub mod runner;

pub mod cases;
pub mod programs;
pub mod specs;
pub mod watches;

pub mod etcdctl;
pub mod http;

pub mod advisories;
pub mod cluster;
pub mod content;
pub mod corruption;
pub mod crash;
pub mod failpoints;
pub mod faults;
pub mod faulty_proxy;
pub mod flaps;
pub mod gateways;
pub mod histories;
pub mod hostile;
pub mod leases;
pub mod malformed;
pub mod metrics;
pub mod mixed;
pub mod monitoring;
pub mod network;
pub mod outages;
pub mod power;
pub mod tools;
