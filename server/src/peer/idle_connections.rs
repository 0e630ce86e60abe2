//! Keeps connections to other members open between requests. A follower forwards each lease renewal to the leader, and
//! a new connection costs more than the request, above all with TLS.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use forebay_edge::Body;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use tokio::time::{self, Instant};

/// How long a connection may be idle. etcd closes its side after five seconds, and a request must not race with that.
const IDLE_MAX: Duration = Duration::from_secs(2);

/// The idle connections by peer URL, each with the time of its last response. The last one is the newest.
type ByUrl = HashMap<String, Vec<(SendRequest<Body>, Instant)>>;

/// A pool of connections. Clones share it.
#[derive(Clone, Default)]
pub(super) struct IdleConnections(Arc<Mutex<ByUrl>>);

impl IdleConnections {
    /// Takes the newest connection to a URL that is still open.
    pub(super) async fn take(&self, url: &str) -> Option<SendRequest<Body>> {
        loop {
            let (mut connection, since) = self.0.lock().get_mut(url)?.pop()?;
            if since.elapsed() < IDLE_MAX && connection.ready().await.is_ok() {
                return Some(connection);
            }
        }
    }

    /// Keeps a connection whose response was read completely.
    pub(super) fn put(&self, url: &str, connection: SendRequest<Body>) {
        let mut idle = self.0.lock();
        if idle.is_empty() {
            tokio::spawn(close_old(Arc::downgrade(&self.0)));
        }
        idle.entry(url.to_owned()).or_default().push((connection, Instant::now()));
    }
}

/// Closes old connections until there are none.
async fn close_old(idle: Weak<Mutex<ByUrl>>) {
    loop {
        time::sleep(IDLE_MAX).await;
        let Some(idle) = idle.upgrade() else { return };
        let mut idle = idle.lock();
        idle.values_mut().for_each(|connections| connections.retain(|(_, since)| since.elapsed() < IDLE_MAX));
        idle.retain(|_, connections| !connections.is_empty());
        if idle.is_empty() {
            return;
        }
    }
}
