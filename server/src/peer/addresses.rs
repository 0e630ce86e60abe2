//! Resolves the host names of other members, and uses their last addresses while DNS is slow or down.
//!
//! A former address does no harm, because each request to a member names the cluster that it is meant for.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use tokio::time::{self, Instant};

/// How long a lookup may take before the last addresses are used instead.
const LOOKUP_WAIT_MAX: Duration = Duration::from_millis(250);

/// A lookup that runs in a task of its own. So its result is kept even if it takes longer than any caller waits.
type Lookup = Shared<BoxFuture<'static, Result<Vec<SocketAddr>, Arc<io::Error>>>>;

/// The addresses of other members, by host and port. Clones share them.
#[derive(Clone, Default)]
pub(super) struct PeerAddresses(Arc<Mutex<HashMap<(String, u16), HostState>>>);

struct HostState {
    /// The result of the last successful lookup; empty at first.
    last: Vec<SocketAddr>,
    lookup: Lookup,
    lookup_began: Instant,
}

impl PeerAddresses {
    /// Returns the addresses of a host. The caller limits the time.
    pub(super) async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Ok(vec![(ip, port).into()]);
        }
        let name = (host.to_owned(), port);
        self.resolve_with(name.clone(), async move { Ok(tokio::net::lookup_host(name).await?.collect()) }).await
    }

    /// Starts `lookup`, unless one for this name is under way: each occupies a thread, and cannot be cancelled.
    async fn resolve_with(
        &self,
        name: (String, u16),
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let (last, lookup, began) = {
            let mut hosts = self.0.lock();
            let state = match hosts.remove(&name) {
                None => HostState::start(Vec::new(), lookup),
                Some(state) => match state.lookup.peek() {
                    None => state,
                    Some(result) => HostState::start(result.clone().unwrap_or(state.last), lookup),
                },
            };
            let found = (state.last.clone(), state.lookup.clone(), state.lookup_began);
            hosts.insert(name, state);
            found
        };
        if last.is_empty() {
            return lookup.await.map_err(|error| io::Error::new(error.kind(), error));
        }
        Ok(time::timeout_at(began + LOOKUP_WAIT_MAX, lookup).await.ok().and_then(Result::ok).unwrap_or(last))
    }
}

impl HostState {
    fn start(
        last: Vec<SocketAddr>,
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> HostState {
        let lookup = lookup.map(|result| result.map_err(Arc::new)).boxed().shared();
        tokio::spawn(lookup.clone());
        HostState { last, lookup, lookup_began: Instant::now() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW: Duration = Duration::from_secs(6);

    /// Resolves a name whose lookup would return this port after this time, or fail without one.
    async fn port_of(addresses: &PeerAddresses, after: Duration, port: Option<u16>) -> Option<u16> {
        let lookup = time::sleep(after).map(move |()| {
            port.map(|port| vec![([127, 0, 0, 1], port).into()]).ok_or_else(|| io::Error::other("no such name"))
        });
        Some(addresses.resolve_with(("member".to_owned(), 2380), lookup).await.ok()?[0].port())
    }

    #[tokio::test(start_paused = true)]
    async fn a_lookup_that_outlasts_its_caller_serves_the_next_one() {
        let addresses = PeerAddresses::default();
        assert!(time::timeout(SLOW / 2, port_of(&addresses, SLOW, Some(1))).await.is_err());
        time::sleep(SLOW).await;
        let began = Instant::now();
        assert_eq!(port_of(&addresses, SLOW, Some(2)).await, Some(1));
        assert_eq!(port_of(&addresses, SLOW, Some(3)).await, Some(1));
        assert_eq!(began.elapsed(), LOOKUP_WAIT_MAX, "only the first caller waits for a slow lookup");
        time::sleep(SLOW).await;
        assert_eq!(port_of(&addresses, SLOW, Some(4)).await, Some(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_address_is_used_at_once_and_kept_while_lookups_fail() {
        let addresses = PeerAddresses::default();
        for (found, used) in [(None, None), (Some(1), Some(1)), (Some(2), Some(2)), (None, Some(2)), (None, Some(2))] {
            assert_eq!(port_of(&addresses, Duration::ZERO, found).await, used);
        }
    }
}
