//! The members of the cluster: changes, versions, and how a new member finds its cluster.

pub(crate) mod announce;
pub(crate) mod bootstrap;
pub(crate) mod change;
pub(crate) mod cluster;
pub(crate) mod cluster_version;
pub(crate) mod downgrade;
pub(crate) mod history;
pub mod peer_urls;
pub mod releases;
pub(crate) mod requests;
