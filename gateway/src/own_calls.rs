//! Calls that the gateway makes itself, and the user that they carry.

pub(crate) mod caller;
pub(crate) mod credentials;
pub(crate) mod gateway_client;
pub(crate) mod identity;
pub(crate) mod status_poll;
