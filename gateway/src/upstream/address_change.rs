//! Follows a member to its new IP address.
//!
//! If a pod is replaced, nothing answers at its old address, not even with a reset. So the gateway leaves a host that is
//! silent and whose address the endpoint's name no longer has. Neither sign is enough alone: a member may pause, and
//! some name servers return other addresses each time.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};

use super::{
    Connector,
    config::UNUSABLE_MAX,
    endpoint::Endpoint,
    host::{HostSilence, UpstreamHost},
    liveness::SILENCE_MAX,
    member,
};

/// How often the gateway looks for calls that wait for their responses.
const CALL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a call may take before its host is asked whether it is still there.
const USUAL_LATENCY_MAX: Duration = Duration::from_millis(50);

/// Observes the hosts of an endpoint, and never returns.
pub(super) async fn follow_addresses(endpoint: &Endpoint, connector: &dyn Connector) {
    let mut silences = FuturesUnordered::new();
    let mut ticks = interval(CALL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            Some(()) = silences.next() => continue,
        }
        let hosts = endpoint.hosts.all();
        if hosts.len() > 1 {
            // A host may have nothing but open streams. Neither calls nor probes would then show that it is gone.
            for connection in endpoint.connections().iter().filter(|any| !any.is_idle() && !any.sender.is_full()) {
                connection.host.record_request();
            }
        }
        let new = hosts.into_iter().filter_map(UpstreamHost::observe_silence);
        silences.extend(new.map(|silence| examine(silence, endpoint, connector)));
    }
}

/// Returns when a silent host has responded or was left.
async fn examine(silence: HostSilence, endpoint: &Endpoint, connector: &dyn Connector) {
    sleep(USUAL_LATENCY_MAX).await;
    if !silence.continues() {
        return;
    }
    let (host, began) = (&silence.host, Instant::now());
    let connections = || endpoint.connections().into_iter().filter(|connection| Arc::ptr_eq(&connection.host, host));
    let retire_if_moved = async || {
        sleep(SILENCE_MAX).await;
        let has_moved = silence.continues() && has_lost(endpoint, host, connector).await && silence.continues();
        if has_moved {
            connections().for_each(|connection| connection.retire());
        }
        has_moved
    };
    let Some(free) = connections().find(|connection| !connection.sender.is_full()) else {
        // Without a free stream the host cannot be asked. It may only be slow, so its open calls continue.
        if connections().next().is_some() {
            retire_if_moved().await;
        }
        return;
    };
    let leave = async {
        while !retire_if_moved().await {
            if !silence.continues() {
                return;
            }
        }
        // New calls now go elsewhere. Open ones end only if the host stays silent, because it may merely have paused.
        sleep_until(began + UNUSABLE_MAX).await;
        if silence.continues() {
            tracing::warn!(endpoint = %endpoint.address, "closing the connections to a former address of the endpoint");
            host.gone.notify_waiters();
        }
    };
    tokio::select! {
        () = member::wait_for_any_response(&free) => {}
        () = leave => {}
    }
}

/// Returns true if the endpoint's name has addresses, but not that of this host.
async fn has_lost(endpoint: &Endpoint, host: &UpstreamHost, connector: &dyn Connector) -> bool {
    // The keeper reports a name that cannot be resolved.
    let found = connector.resolve(&endpoint.address).await.unwrap_or_default();
    !found.is_empty() && host.address.is_some_and(|address| !found.contains(&address))
}
