//! A TCP proxy that simulates a slow, bad or cut network. It needs no special permissions.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures::future::join;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep_until},
};

/// The faults of a simulated network.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetworkFaults {
    /// Delay in each direction.
    pub delay: Duration,
    /// Maximum additional delay. It is random for each piece of data.
    pub jitter: Duration,
    /// Probability that a packet of a piece is lost. The following data then waits until the packet is sent again.
    pub loss: f64,
    /// Bandwidth of a connection in each direction.
    pub bytes_per_second: Option<u32>,
}

/// The faults that several proxies share. Clones share them too.
#[derive(Clone, Debug)]
pub struct SharedFaults {
    faults: Arc<Mutex<(NetworkFaults, StdRng)>>,
    /// Counts how often all connections were reset.
    resets: watch::Sender<u64>,
    is_paused: watch::Sender<bool>,
}

/// Minimum time before a lost packet is sent again, as in Linux.
const RETRANSMISSION: Duration = Duration::from_millis(200);

impl SharedFaults {
    /// Starts with these faults. They stay until [`SharedFaults::set`] changes them.
    pub fn new(faults: NetworkFaults, seed: u64) -> SharedFaults {
        SharedFaults {
            faults: Arc::new(Mutex::new((faults, StdRng::seed_from_u64(seed)))),
            resets: watch::Sender::new(0),
            is_paused: watch::Sender::new(false),
        }
    }

    /// Changes the faults.
    pub fn set(&self, faults: NetworkFaults) {
        self.lock().0 = faults;
    }

    /// Cuts or restores the network without closing connections. Data that arrives meanwhile is forwarded afterwards.
    pub fn set_paused(&self, is_paused: bool) {
        self.is_paused.send_replace(is_paused);
    }

    /// Resets all connections.
    pub fn reset_connections(&self) {
        self.resets.send_modify(|resets| *resets += 1);
    }

    fn lock(&self) -> MutexGuard<'_, (NetworkFaults, StdRng)> {
        self.faults.lock().expect("no holder of the lock panics")
    }

    /// Returns the arrival time of a piece that is sent now. The piece before it arrives at `last`.
    fn arrival(&self, last: Instant, bytes: usize) -> Instant {
        let (faults, rng) = &mut *self.lock();
        let mut delay = faults.delay + faults.jitter.mul_f64(rng.random());
        if rng.random_bool(faults.loss) {
            delay += RETRANSMISSION;
        }
        let takes = faults.bytes_per_second.map_or(0.0, |rate| bytes as f64 / f64::from(rate));
        last.max(Instant::now() + delay) + Duration::from_secs_f64(takes)
    }
}

/// A proxy to another address. Dropping it closes its listener and its connections.
#[derive(Debug)]
pub struct FaultyProxy {
    /// The address where the proxy listens.
    pub address: SocketAddr,
    _accept_task: JoinSet<()>,
}

impl FaultyProxy {
    /// Starts a proxy to an address, with these faults.
    pub fn to(far: SocketAddr, faults: SharedFaults) -> anyhow::Result<FaultyProxy> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let listener = TcpListener::from_std(listener)?;
        let mut accept_task = JoinSet::new();
        accept_task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((near, _)) = listener.accept().await {
                connections.spawn(connect(near, far, faults.clone()));
            }
        });
        Ok(FaultyProxy { address, _accept_task: accept_task })
    }
}

/// Forwards a connection until both sides have closed it, or until it is reset.
async fn connect(near: TcpStream, far: SocketAddr, faults: SharedFaults) {
    // If the connection fails, the client's connection is closed too.
    let Ok(far) = TcpStream::connect(far).await else { return };
    let mut resets = faults.resets.subscribe();
    let ((from_near, to_near), (from_far, to_far)) = (near.into_split(), far.into_split());
    tokio::select! {
        _ = join(forward(from_far, to_near, &faults), forward(from_near, to_far, &faults)) => {}
        // This closes both connections. A side with unsent data sees a reset.
        _ = resets.changed() => {}
    }
}

/// Forwards bytes in one direction. The data is unchanged, only its timing changes.
async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, faults: &SharedFaults) {
    let (send, mut in_flight) = mpsc::channel::<(Instant, Vec<u8>)>(1024);
    let write = async move {
        while let Some((due, bytes)) = in_flight.recv().await {
            sleep_until(due).await;
            if to.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    let read = async move {
        let (mut buffer, mut last) = (vec![0; 64 << 10], Instant::now());
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            let _ = faults.is_paused.subscribe().wait_for(|is_paused| !is_paused).await;
            last = faults.arrival(last, count);
            if send.send((last, buffer[..count].to_vec())).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(write, read);
}
