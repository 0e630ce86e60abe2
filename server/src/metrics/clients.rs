//! Counts requests by the version that the client reports.

use std::sync::Arc;

use foldhash::HashMap;
use parking_lot::RwLock;
use prometheus::{IntCounter, IntCounterVec, Opts, Registry};

/// The maximum number of versions with their own label. Clients can send any text, and a label is never removed.
const VERSIONS_MAX: usize = 64;
/// The longest version that gets its own label.
const VERSION_BYTES_MAX: usize = 32;
/// The label for clients that report no version, and for versions without their own label.
const UNKNOWN: &str = "unknown";

/// The counters. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct ClientRequests {
    vec: IntCounterVec,
    /// For each version, the counters of unary calls and of streams.
    known: Arc<RwLock<HashMap<Box<str>, [IntCounter; 2]>>>,
}

impl ClientRequests {
    pub(super) fn register(registry: &Registry) -> prometheus::Result<ClientRequests> {
        let options = Opts::new(
            "etcd_server_client_requests_total",
            "Client requests, by the API version that the client reports.",
        );
        let vec = IntCounterVec::new(options, &["type", "client_api_version"])?;
        registry.register(Box::new(vec.clone()))?;
        Ok(ClientRequests { vec, known: Arc::default() })
    }

    /// Counts a call from a client with this version.
    pub(crate) fn count(&self, is_stream: bool, version: Option<&str>) {
        let version = version.unwrap_or(UNKNOWN);
        if let Some(counters) = self.known.read().get(version) {
            return counters[usize::from(is_stream)].inc();
        }
        let mut known = self.known.write();
        let has_own_label = version.len() <= VERSION_BYTES_MAX && known.len() < VERSIONS_MAX;
        let version = if has_own_label { version } else { UNKNOWN };
        let made = || ["unary", "stream"].map(|kind| self.vec.with_label_values(&[kind, version]));
        known.entry(version.into()).or_insert_with(made)[usize::from(is_stream)].inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus::core::Collector as _;

    #[test]
    fn the_number_of_client_version_labels_is_limited() {
        let requests = ClientRequests::register(&Registry::new()).unwrap();
        for n in 0..1000 {
            requests.count(false, Some(&format!("3.{n}")));
            requests.count(false, Some(&"x".repeat(1000)));
        }
        requests.count(true, Some("3.0"));
        requests.count(true, None);
        assert!(requests.vec.collect()[0].get_metric().len() <= 2 * (VERSIONS_MAX + 1));
        let counted = |kind, version| requests.vec.with_label_values(&[kind, version]).get();
        assert_eq!((counted("stream", "3.0"), counted("unary", "3.0"), counted("stream", UNKNOWN)), (1, 1, 1));
        assert!(counted("unary", UNKNOWN) > 1900);
    }
}
