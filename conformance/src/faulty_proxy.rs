//! A TCP proxy that simulates a slow or bad network. It needs no special permissions.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{mpsc, watch},
    task::JoinHandle,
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
    weather: Arc<Mutex<(NetworkFaults, StdRng)>>,
    /// Counts how often all connections were reset.
    storms: watch::Sender<u64>,
}

/// Minimum time before a lost packet is sent again, as in Linux.
const RETRANSMISSION: Duration = Duration::from_millis(200);

impl SharedFaults {
    /// Starts with these faults. They stay until [`SharedFaults::set`] changes them.
    pub fn new(weather: NetworkFaults, seed: u64) -> SharedFaults {
        SharedFaults {
            weather: Arc::new(Mutex::new((weather, StdRng::seed_from_u64(seed)))),
            storms: watch::Sender::new(0),
        }
    }

    /// Changes the faults.
    pub fn set(&self, weather: NetworkFaults) {
        self.now().0 = weather;
    }

    /// Resets all connections.
    pub fn storm(&self) {
        self.storms.send_modify(|storms| *storms += 1);
    }

    fn now(&self) -> MutexGuard<'_, (NetworkFaults, StdRng)> {
        self.weather.lock().expect("nobody panics about the weather")
    }

    /// Returns the arrival time of a piece that is sent now. The piece before it arrives at `last`.
    fn arrival(&self, last: Instant, bytes: usize) -> Instant {
        let (weather, rng) = &mut *self.now();
        let mut under_way = weather.delay + weather.jitter.mul_f64(rng.random());
        if rng.random_bool(weather.loss) {
            under_way += RETRANSMISSION;
        }
        let takes = weather.bytes_per_second.map_or(0.0, |rate| bytes as f64 / f64::from(rate));
        last.max(Instant::now() + under_way) + Duration::from_secs_f64(takes)
    }
}

/// A proxy to another address. It ends when the value is dropped.
#[derive(Debug)]
pub struct FaultyProxy {
    /// The address where the proxy listens.
    pub address: SocketAddr,
    carrying: JoinHandle<()>,
}

impl FaultyProxy {
    /// Starts a proxy to an address, with these faults.
    pub fn to(far: SocketAddr, sky: SharedFaults) -> anyhow::Result<FaultyProxy> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let listener = TcpListener::from_std(listener)?;
        let carrying = tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let sky = sky.clone();
                tokio::spawn(async move {
                    // If the connection fails, the client's connection is closed too.
                    let Ok(far) = TcpStream::connect(far).await else { return };
                    let mut storms = sky.storms.subscribe();
                    let ((from_near, to_near), (from_far, to_far)) = (near.into_split(), far.into_split());
                    let back = tokio::spawn(carry(from_far, to_near, sky.clone()));
                    let there = tokio::spawn(carry(from_near, to_far, sky.clone()));
                    // This closes both connections. A side with unsent data sees a reset.
                    let _ = storms.changed().await;
                    back.abort();
                    there.abort();
                });
            }
        });
        Ok(FaultyProxy { address, carrying })
    }
}

impl Drop for FaultyProxy {
    fn drop(&mut self) {
        self.carrying.abort();
    }
}

/// Forwards bytes in one direction. The data is unchanged, only its timing changes.
async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, sky: SharedFaults) {
    let (send, mut underway) = mpsc::channel::<(Instant, Vec<u8>)>(1024);
    let write = async move {
        while let Some((due, bytes)) = underway.recv().await {
            sleep_until(due).await;
            if to.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    let read = async move {
        let (mut buffer, mut last) = (vec![0; 64 << 10], Instant::now());
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            last = sky.arrival(last, count);
            if send.send((last, buffer[..count].to_vec())).await.is_err() {
                return;
            }
        }
    };
    // Both run in one task, so that aborting this task ends both.
    tokio::join!(write, read);
}
