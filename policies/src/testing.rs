//! Helpers that the tests of several modules share.

use std::{sync::LazyLock, time::Instant};

/// The start time of a test. All later times are computed from it. It is the same at each call, so that the speed of
/// the machine changes no result.
#[expect(clippy::disallowed_methods, reason = "tests need a first instant")]
pub fn start() -> Instant {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    *START
}
