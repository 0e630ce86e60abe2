//! Tests the roles of the binary as processes, through their sockets.

mod attacks;
mod defaults;
mod endpoints;
mod faulty;
mod floors;
mod limits;
mod matrix;
mod pages;
mod peers;
mod pki;
mod proxies;
mod rights;
mod role;
mod samples;
mod snapshots;
mod sockets;
mod tls;
mod traces;
mod upstreams;
