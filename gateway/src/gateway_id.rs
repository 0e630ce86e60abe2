//! The ID by which gateways tell each other apart, and notice calls that go in circles.

use std::fmt;

use http::HeaderName;
use rand::RngExt as _;

/// Metadata key with the IDs of the gateways that a call has passed through, separated by commas.
pub(crate) const VIA: HeaderName = HeaderName::from_static("forebay-via");
/// Error text for a call that came back to the same gateway.
pub(crate) const LOOP: &str = "forebay: the upstream leads back to this gateway";

/// The random ID of one gateway process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GatewayId(pub u64);

impl GatewayId {
    /// Creates an ID that no other gateway has.
    pub fn random() -> GatewayId {
        GatewayId(rand::rng().random())
    }
}

impl fmt::Display for GatewayId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
