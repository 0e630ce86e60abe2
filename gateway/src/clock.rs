//! The time that the gateway passes to `forebay-policies`, which reads no clock itself.

/// The current time. Tests can pause this clock.
pub(crate) fn now() -> std::time::Instant {
    tokio::time::Instant::now().into_std()
}
