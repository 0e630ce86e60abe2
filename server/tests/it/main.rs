//! Black-box tests of a member. It runs in this process, and gets gRPC requests that are built by hand.
//!
//! These tests need only cargo. Comparisons with etcd are in `conformance`.

mod auth;
mod cluster;
mod concurrency;
mod errors;
mod faults;
mod fields;
mod headers;
mod hostile;
mod leases;
mod limits;
mod maintenance;
mod methods;
mod mishaps;
mod quota;
mod quotas;
mod refused;
mod restarts;
mod rights;
mod sizes;
mod streams;
mod support;
mod wall_clock;
