//! Tests of the gateway in front of upstreams that misbehave on purpose, and in front of real etcd.

mod address_changes;
mod admission;
mod client;
mod distance;
mod endpoint_sync;
mod etcd;
mod failures;
mod fake;
mod forwarding;
mod gateways;
mod health;
mod keep_alive;
mod lifecycle;
mod load_balancers;
mod local_member;
mod logins;
mod mirror;
mod read_barriers;
mod real;
mod restarts;
mod streams;
