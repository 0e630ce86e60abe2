//! Tests the roles of the binary as processes, through their sockets.

mod advisories;
mod attacks;
mod client_certificates;
mod defaults;
mod endpoints;
mod faulty_proxy;
mod gateways;
mod http1;
mod json_streams;
mod limits;
mod memory;
mod mistakes;
mod namespaces;
mod pages;
mod peers;
mod pki;
mod proxies;
mod rights;
mod role;
mod samples;
mod snapshots;
mod sockets;
mod tap;
mod tls;
mod traces;
mod upstreams;
