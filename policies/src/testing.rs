//! Helpers that the tests of several modules share.

use std::time::Instant;

/// The start time of a test. All later times are computed from it.
#[expect(clippy::disallowed_methods, reason = "tests need a first instant")]
pub fn start() -> Instant {
    Instant::now()
}
