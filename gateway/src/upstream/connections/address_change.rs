//! Follows a member to its new IP address.
//!
//! If a pod is replaced, nothing answers at its old address, not even with a reset. So the gateway leaves a host that
//! is silent and whose address the endpoint's name no longer has. Neither sign is enough alone: a member may pause, and
//! some name servers return other addresses each time.

use std::{future::pending, io::ErrorKind, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, sleep_until},
};

use super::{
    connection::Connection,
    host::{HostSilence, UpstreamHost},
};
use crate::upstream::{
    Connector,
    config::UNUSABLE_MAX,
    endpoint::Endpoint,
    health::{leader_check::wait_for_any_response, liveness::SILENCE_MAX, stream_watchdog::STREAM_INTERVAL},
};

/// How often the gateway looks for calls that wait for their responses.
const CALL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a call may take before its host is asked whether it is still there.
const USUAL_LATENCY_MAX: Duration = Duration::from_millis(50);

/// Observes the hosts of an endpoint, and never returns.
pub(crate) async fn follow_addresses(endpoint: &Endpoint, connector: &dyn Connector) {
    let follower = AddressFollower { endpoint, connector, lookups: Arc::new(Semaphore::new(1)) };
    let mut silences = FuturesUnordered::new();
    let (mut next_look, mut next_stream_check) = (Instant::now(), Instant::now());
    loop {
        tokio::select! {
            () = sleep_until(next_look) => next_look = Instant::now() + CALL_INTERVAL,
            Some(()) = silences.next() => continue,
        }
        let hosts = endpoint.hosts.all();
        // One of several hosts may have nothing but open streams. Neither calls nor probes would show that it is gone.
        if hosts.len() > 1 && Instant::now() >= next_stream_check {
            next_stream_check = Instant::now() + STREAM_INTERVAL;
            for connection in endpoint.connections.all().iter().filter(|any| !any.is_idle() && !any.sender.is_full()) {
                connection.host.record_request();
            }
        }
        let new = hosts.into_iter().filter_map(UpstreamHost::observe_silence);
        silences.extend(new.map(|silence| follower.examine(silence)));
    }
}

struct AddressFollower<'a> {
    endpoint: &'a Endpoint,
    connector: &'a dyn Connector,
    /// Allows one lookup at a time. Each occupies a thread, and cannot be cancelled.
    lookups: Arc<Semaphore>,
}

impl AddressFollower<'_> {
    /// Returns when a silent host has responded or was left.
    async fn examine(&self, silence: HostSilence) {
        sleep(self.endpoint.round_trip.extend(USUAL_LATENCY_MAX)).await;
        if !silence.continues() {
            return;
        }
        let (connections, deadline) = (self.connections_to(&silence.host), Instant::now() + UNUSABLE_MAX);
        if let Some(free) = connections.iter().find(|connection| !connection.sender.is_full()) {
            let leave = async {
                while silence.continues() && !self.retire_if_moved(&silence).await {}
                self.close_if_silent_at(deadline, &silence).await;
            };
            tokio::select! {
                () = wait_for_any_response(free) => {}
                () = leave => {}
            }
        } else if !connections.is_empty() && self.retire_if_moved(&silence).await {
            // No stream is free to ask the host, so a new connection has to show whether it is only slow.
            tokio::select! {
                () = self.wait_until_reachable(&silence.host) => {}
                () = self.close_if_silent_at(deadline, &silence) => {}
            }
        }
    }

    fn connections_to(&self, host: &Arc<UpstreamHost>) -> Vec<Arc<Connection>> {
        self.endpoint.connections.all().into_iter().filter(|connection| Arc::ptr_eq(&connection.host, host)).collect()
    }

    /// Gives the host time to respond. If it does not, and the name has lost its address, sends it no new calls and
    /// returns true.
    async fn retire_if_moved(&self, silence: &HostSilence) -> bool {
        sleep(SILENCE_MAX).await;
        let has_moved = silence.continues() && self.name_has_lost(&silence.host).await && silence.continues();
        if has_moved {
            self.connections_to(&silence.host).iter().for_each(|connection| connection.retire());
        }
        has_moved
    }

    /// Ends the open calls at a host that has moved. They get more time than new ones, because it may merely have
    /// paused.
    async fn close_if_silent_at(&self, deadline: Instant, silence: &HostSilence) {
        sleep_until(deadline).await;
        if silence.continues() {
            tracing::warn!(endpoint = %self.endpoint.address, "closing the connections to a former address");
            silence.host.gone.notify_waiters();
        }
    }

    /// Returns true if the endpoint's name has addresses, but not that of this host.
    async fn name_has_lost(&self, host: &UpstreamHost) -> bool {
        let permit = Arc::clone(&self.lookups).acquire_owned().await;
        let lookup = self.connector.resolve(&self.endpoint.address);
        // The keeper reports a name that cannot be resolved.
        let Ok((Ok(found), _)) = tokio::spawn(async move { (lookup.await, permit) }).await else { return false };
        !found.is_empty() && host.address.is_some_and(|address| !found.contains(&address))
    }

    /// Returns if the host accepts or refuses a new connection.
    async fn wait_until_reachable(&self, host: &UpstreamHost) {
        let opened = self.connector.open(&self.endpoint.address, host.address.into_iter().collect()).await;
        if opened.is_err_and(|error| matches!(error.kind(), ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable))
        {
            pending::<()>().await;
        }
    }
}
