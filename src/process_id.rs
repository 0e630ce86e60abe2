//! Names the process that has answered an operator's request.
//!
//! Counters, recordings and changed modes belong to one process. Behind a load balancer, or after a restart, the console
//! and the commands would otherwise take those of several processes for those of one.

use std::sync::LazyLock;

use http::{HeaderName, HeaderValue};
use tower_http::set_header::SetResponseHeaderLayer;

/// The response header with a random number that stays the same until the process ends.
pub(crate) const HEADER: HeaderName = HeaderName::from_static("forebay-process");

static ID: LazyLock<HeaderValue> = LazyLock::new(|| rand::random::<u64>().into());

/// Adds [`HEADER`] to responses.
pub(crate) fn layer() -> SetResponseHeaderLayer<HeaderValue> {
    SetResponseHeaderLayer::overriding(HEADER, ID.clone())
}
