//! One IP address of an endpoint, and whether it responds.
//!
//! An endpoint's name may stand for several hosts, as the name of a headless service does. One of them can vanish while
//! the others answer, so the endpoint's liveness says nothing about it.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The host has responded since the last call was sent.
const ANSWERED: u64 = 0;
/// The host has not responded since a call was sent. Higher values are the IDs of a [`HostSilence`].
const AWAITED: u64 = 1;

/// The state that all connections of an endpoint to one IP address share.
pub(crate) struct UpstreamHost {
    /// `None` for a byte stream that is not TCP.
    pub(crate) address: Option<SocketAddr>,
    state: AtomicU64,
    next_silence: AtomicU64,
    /// Closes all connections to the host, with their calls.
    pub(crate) gone: Notify,
}

impl UpstreamHost {
    /// Records that a call was sent.
    pub(crate) fn record_request(&self) {
        // The state is written only when it changes, because all calls share it.
        if self.state.load(Ordering::Relaxed) == ANSWERED {
            self.state.store(AWAITED, Ordering::Relaxed);
        }
    }

    /// Records a response to any call.
    pub(crate) fn record_response(&self) {
        if self.state.load(Ordering::Relaxed) != ANSWERED {
            self.state.store(ANSWERED, Ordering::Relaxed);
        }
    }

    /// Starts to observe the host if a response is awaited, unless it is observed already.
    pub(crate) fn observe_silence(self: Arc<Self>) -> Option<HostSilence> {
        let id = self.next_silence.fetch_add(1, Ordering::Relaxed);
        self.state.compare_exchange(AWAITED, id, Ordering::Relaxed, Ordering::Relaxed).ok()?;
        Some(HostSilence { host: self, id })
    }
}

/// A time without any response from a host. Once this is dropped, only another call starts a new one.
pub(crate) struct HostSilence {
    pub(crate) host: Arc<UpstreamHost>,
    id: u64,
}

impl HostSilence {
    pub(crate) fn continues(&self) -> bool {
        self.host.state.load(Ordering::Relaxed) == self.id
    }
}

impl Drop for HostSilence {
    fn drop(&mut self) {
        let _ = self.host.state.compare_exchange(self.id, ANSWERED, Ordering::Relaxed, Ordering::Relaxed);
    }
}

/// The hosts to which an endpoint has connections.
#[derive(Default)]
pub(crate) struct UpstreamHosts(Mutex<Vec<Weak<UpstreamHost>>>);

impl UpstreamHosts {
    /// Returns the host for a new connection to this address.
    pub(crate) fn at(&self, address: Option<SocketAddr>) -> Arc<UpstreamHost> {
        let mut hosts = self.0.lock();
        hosts.retain(|host| host.strong_count() > 0);
        hosts.iter().filter_map(Weak::upgrade).find(|host| host.address == address).unwrap_or_else(|| {
            let (state, next_silence) = (AtomicU64::new(ANSWERED), AtomicU64::new(AWAITED + 1));
            let host = Arc::new(UpstreamHost { address, state, next_silence, gone: Notify::new() });
            hosts.push(Arc::downgrade(&host));
            host
        })
    }

    pub(crate) fn all(&self) -> Vec<Arc<UpstreamHost>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }
}
