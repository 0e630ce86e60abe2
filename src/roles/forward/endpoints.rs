//! Chooses the endpoint for each connection, and avoids those that have failed.

use std::{io, sync::Arc, time::Duration};

use forebay_edge::{dial, dns};
use futures::future::join_all;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::{net::TcpStream, time};

/// The timeout for connecting to an endpoint.
pub(super) const CONNECT_MAX: Duration = Duration::from_secs(5);
/// The shortest pause between two test connections to an endpoint.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// An address, with the numbers of its SRV record.
pub(super) struct Endpoint {
    pub(super) address: String,
    /// Endpoints with a higher number are only backups.
    pub(super) priority: u16,
    /// Its share of the connections, among the endpoints of its priority.
    pub(super) weight: u16,
}

/// The endpoints, each with its state.
pub(super) struct Endpoints {
    all: Vec<Endpoint>,
    states: Mutex<Vec<EndpointState>>,
}

#[derive(Clone, Copy, Default)]
struct EndpointState {
    /// True if the last connection has failed. Then the endpoint is used only if no other one can be reached.
    is_inactive: bool,
    /// The counter of the smooth weighted round robin. The endpoint with the highest one is next.
    credit: i64,
}

impl Endpoints {
    pub(super) fn new(all: Vec<Endpoint>) -> Endpoints {
        Endpoints { states: Mutex::new(vec![EndpointState::default(); all.len()]), all }
    }

    /// Connects to the next reachable endpoint.
    pub(super) async fn connect(&self) -> Option<TcpStream> {
        let mut tried = Vec::new();
        loop {
            let at = self.choose(&tried)?;
            match connect(&self.all[at].address).await {
                Ok(stream) => {
                    self.activate(at);
                    return Some(stream);
                }
                Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)) => {
                    tracing::warn!(%error, "closed a client's connection; raise the limit of open files");
                    return None;
                }
                Err(error) => self.deactivate(at, &error),
            }
            tried.push(at);
        }
    }

    /// Tests the inactive endpoints at each interval. No client has to wait for a machine that is still off.
    pub(super) async fn keep_probing(self: Arc<Self>, interval: Duration) {
        let probe = async |at: usize| loop {
            time::sleep(interval.max(PROBE_INTERVAL_MIN)).await;
            let is_inactive = self.states.lock()[at].is_inactive;
            if is_inactive && connect(&self.all[at].address).await.is_ok() {
                self.activate(at);
            }
        };
        join_all((0..self.all.len()).map(probe)).await;
    }

    /// Returns the index of the next endpoint outside `tried`: an active one if possible, of the best priority.
    fn choose(&self, tried: &[usize]) -> Option<usize> {
        let mut states = self.states.lock();
        let rank = |at: &usize| (states[*at].is_inactive, self.all[*at].priority);
        let untried = (0..self.all.len()).filter(|at| !tried.contains(at));
        let best = untried.clone().map(|at| rank(&at)).min()?;
        let candidates: Vec<usize> = untried.filter(|at| rank(at) == best).collect();
        let mut total = 0;
        for &at in &candidates {
            // As RFC 2782 asks, the weight 0 gives a very small share, or an equal one if all have it.
            let weight = i64::from(self.all[at].weight) * 100 + 1;
            states[at].credit += weight;
            total += weight;
        }
        let chosen = candidates.into_iter().min_by_key(|at| -states[*at].credit)?;
        states[chosen].credit -= total;
        Some(chosen)
    }

    fn activate(&self, at: usize) {
        if std::mem::take(&mut self.states.lock()[at].is_inactive) {
            tracing::info!(address = self.all[at].address, "activated");
        }
    }

    fn deactivate(&self, at: usize, error: &io::Error) {
        if !std::mem::replace(&mut self.states.lock()[at].is_inactive, true) {
            tracing::warn!(address = self.all[at].address, %error, "deactivated endpoint");
        }
    }
}

/// Connects to `host:port`. The lookup has time limits of its own, which allow for a name server that is down.
pub(super) async fn connect(address: &str) -> io::Result<TcpStream> {
    let found = dns::lookup_authority(address).await?;
    Ok(time::timeout(CONNECT_MAX, dial::connect(&found, None)).await??.0)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    /// Returns endpoints with these priorities and weights, and their sockets, which do not listen yet.
    fn endpoints<const N: usize>(records: [(u16, u16); N]) -> (Arc<Endpoints>, [TcpSocket; N]) {
        let sockets = records.map(|_| TcpSocket::new_v4().unwrap());
        let all = records.into_iter().zip(&sockets).map(|((priority, weight), socket)| {
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            Endpoint { address: socket.local_addr().unwrap().to_string(), priority, weight }
        });
        (Arc::new(Endpoints::new(all.collect())), sockets)
    }

    /// Makes a connection, and returns the index of its endpoint.
    async fn next(endpoints: &Endpoints) -> usize {
        let address = endpoints.connect().await.unwrap().peer_addr().unwrap().to_string();
        endpoints.all.iter().position(|endpoint| endpoint.address == address).unwrap()
    }

    #[tokio::test]
    async fn a_backup_gets_connections_only_if_no_preferred_endpoint_accepts_them() {
        let (endpoints, sockets) = endpoints([(0, 0), (0, 0), (9, 0)]);
        let [first, second, _backup] = sockets.map(|socket| socket.listen(16).unwrap());
        for expected in [0, 1, 0, 1] {
            assert_eq!(next(&endpoints).await, expected);
        }
        drop((first, second));
        assert_eq!(next(&endpoints).await, 2);
    }

    #[test]
    fn active_endpoints_get_connections_by_their_weights() {
        let shares = |weights: [u16; 3]| {
            let (endpoints, _) = endpoints(weights.map(|weight| (0, weight)));
            endpoints.deactivate(0, &io::ErrorKind::TimedOut.into());
            let mut shares = [0; 3];
            (0..100).for_each(|_| shares[endpoints.choose(&[]).unwrap()] += 1);
            shares
        };
        assert_eq!([[0, 0, 0], [50, 90, 10], [5, 100, 0]].map(shares), [[0, 50, 50], [0, 90, 10], [0, 100, 0]]);
    }

    #[tokio::test]
    async fn only_a_test_connection_brings_an_endpoint_back_while_another_works() {
        let (endpoints, [preferred, backup]) = endpoints([(0, 0), (9, 0)]);
        let _backup = backup.listen(16).unwrap();
        tokio::spawn(Arc::clone(&endpoints).keep_probing(Duration::ZERO));
        assert_eq!(next(&endpoints).await, 1);
        time::sleep(PROBE_INTERVAL_MIN * 3).await;
        assert_eq!(endpoints.choose(&[]), Some(1));

        let _preferred = preferred.listen(16).unwrap();
        let is_back = async {
            while endpoints.choose(&[]) != Some(0) {
                time::sleep(PROBE_INTERVAL_MIN).await;
            }
        };
        time::timeout(Duration::from_secs(30), is_back).await.expect("it is activated");
    }
}
