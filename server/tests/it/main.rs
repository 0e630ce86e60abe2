//! Black-box tests of a member. It runs in this process, and gets gRPC requests that are built by hand.
//!
//! These tests need only cargo. Comparisons with etcd are in `conformance`.

mod alarms;
mod auth;
mod cluster;
mod cluster_faults;
mod cluster_version;
mod concurrency;
mod damaged_files;
mod data_dirs;
mod defragmentation;
mod disk;
mod disk_faults;
mod errors;
mod fields;
mod headers;
mod hostile;
mod leadership;
mod leases;
mod limits;
mod maintenance;
mod membership;
mod methods;
mod peer_port;
mod quotas;
mod restarts;
mod rights;
mod sizes;
mod support;
mod wall_clock;
mod watch_streams;
