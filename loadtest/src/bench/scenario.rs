//! The kinds of load and their requests.

use std::{fmt, str::FromStr, sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_proto::{
    etcdserverpb::{PutRequest, RequestOp, TxnRequest, kv_client::KvClient, request_op},
    prefix_end,
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::task::JoinSet;

use super::replay::Recording;
use crate::client::Connection;

/// A kind of load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    Put,
    /// Ranges by the unary method.
    Range,
    /// Ranges by `RangeStream`.
    RangeStream,
    /// Transactions of puts.
    TxnPut,
    /// Transactions, some with ranges and some with puts.
    TxnMixed,
    /// Puts to a few keys with very many watchers.
    Watch,
    /// Puts to a few keys with few watchers. Measures the time until a watcher receives the event.
    WatchLatency,
    /// Lease renewals.
    LeaseKeepAlive,
    /// Software transactional memory: reads several keys, and writes some of them if none has changed since.
    Stm,
    /// The load of Kubernetes API servers.
    K8s,
    /// All clients list everything, while a bystander is measured.
    Storm,
    /// One kind of abuse after the other, while a bystander is measured.
    Abuse,
    /// Requests that a tap has recorded.
    Replay,
}

/// Every scenario with its name on the command line.
pub const SCENARIOS: [(&str, Scenario); 13] = [
    ("put", Scenario::Put),
    ("range", Scenario::Range),
    ("range-stream", Scenario::RangeStream),
    ("txn-put", Scenario::TxnPut),
    ("txn-mixed", Scenario::TxnMixed),
    ("watch", Scenario::Watch),
    ("watch-latency", Scenario::WatchLatency),
    ("lease-keepalive", Scenario::LeaseKeepAlive),
    ("stm", Scenario::Stm),
    ("k8s", Scenario::K8s),
    ("storm", Scenario::Storm),
    ("abuse", Scenario::Abuse),
    ("replay", Scenario::Replay),
];

impl FromStr for Scenario {
    type Err = String;

    fn from_str(text: &str) -> Result<Scenario, String> {
        let found = SCENARIOS.iter().find(|(name, _)| *name == text);
        found.map(|(_, scenario)| *scenario).ok_or_else(|| format!("there is no scenario {text:?}"))
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let found = SCENARIOS.iter().find(|(_, scenario)| scenario == self);
        f.write_str(found.map_or("", |(name, _)| name))
    }
}

/// Sizes and numbers that define a load.
#[derive(Clone, Debug)]
pub struct LoadParameters {
    /// The index of this process, and the number of processes that share the load.
    pub process: (usize, usize),
    /// The prefix of all keys.
    pub prefix: String,
    /// Bytes of a key, including the prefix. A key is longer if its number does not fit.
    pub key_size: usize,
    pub value_size: usize,
    /// The number of keys.
    pub key_space: u64,
    /// Use the keys in order instead of at random.
    pub sequential: bool,
    /// The range to read. With `None`, each request reads a random key, and with a limit also the keys after it.
    pub range: Option<(Bytes, Bytes)>,
    /// The most keys in a range response.
    pub limit: i64,
    /// Send serializable ranges.
    pub serializable: bool,
    /// Request only keys.
    pub keys_only: bool,
    /// Request only the number of keys.
    pub count_only: bool,
    /// Puts in one transaction.
    pub txn_ops: usize,
    /// Ranges for each put, in mixed transactions.
    pub read_write_ratio: f64,
    /// The number of watch streams.
    pub streams: usize,
    /// Watchers on each stream.
    pub watchers_per_stream: usize,
    /// The number of watched keys.
    pub watched_keys: u64,
    /// Watchers request previous values.
    pub prev_kv: bool,
    /// Keys that one transaction of `stm` reads.
    pub keys_per_txn: usize,
    /// The percentage of those keys that it writes.
    pub write_percent: u32,
    /// Objects that the clients of a storm list.
    pub objects: u64,
    /// Puts a second of the bystander.
    pub bystander_rate: f64,
    /// The recording to replay.
    pub recording: Option<Arc<Recording>>,
}

impl Default for LoadParameters {
    /// The defaults of `forebay bench`.
    fn default() -> LoadParameters {
        LoadParameters {
            process: (0, 1),
            prefix: "bench/".to_owned(),
            key_size: 16,
            value_size: 256,
            key_space: 10_000,
            sequential: false,
            range: None,
            limit: 0,
            serializable: false,
            keys_only: false,
            count_only: false,
            txn_ops: 10,
            read_write_ratio: 1.0,
            streams: 10,
            watchers_per_stream: 0,
            watched_keys: 1,
            prev_kv: false,
            keys_per_txn: 1,
            write_percent: 50,
            objects: 10_000,
            bystander_rate: 200.0,
            recording: None,
        }
    }
}

impl LoadParameters {
    /// Returns the key with this number.
    pub fn key(&self, number: u64) -> Bytes {
        let digits = number.to_string();
        let zeros = "0".repeat(self.key_size.saturating_sub(self.prefix.len() + digits.len()));
        Bytes::from([&*self.prefix, &zeros, &digits].concat())
    }

    /// Returns the range of all keys under the prefix.
    pub fn all(&self) -> (Bytes, Bytes) {
        (Bytes::from(self.prefix.clone()), prefix_end(&self.prefix))
    }
}

/// The operation that a client performs for each request of its flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Put,
    /// Writes one of the watched keys.
    PutWatched,
    Range,
    /// Reads by `RangeStream`.
    RangeStream,
    List,
    /// Writes several keys in one transaction.
    TxnPut,
    /// Reads or writes in a transaction.
    TxnMixed,
    /// Renews a lease.
    KeepAlive,
    /// See [`Scenario::Stm`].
    Stm,
    /// An operation of an API server.
    K8s,
    /// Sends the recorded request at this position.
    Replay,
}

/// The series of the bystander, which the load should not disturb.
pub const BYSTANDER: &str = "bystander";
/// Leases that the bystander keeps alive during abuse. The second constant is their renewals a second.
const LEASES: usize = 20;
const KEEPALIVES: f64 = 12.0;

/// A part of a load with its own rate.
#[derive(Clone, Debug)]
pub struct Flow {
    /// The operation of its clients.
    pub action: Action,
    /// The name of its measurements.
    pub series: &'static str,
    pub clients: usize,
    /// A rate that replaces the run's.
    pub own_rate: Option<f64>,
}

impl Scenario {
    /// Returns the flows of this load.
    pub fn flows(self, shape: &LoadParameters, clients: usize) -> Vec<Flow> {
        let flow = |action, series| vec![Flow { action, series, clients, own_rate: None }];
        let bystander =
            Flow { action: Action::Put, series: BYSTANDER, clients: 20, own_rate: Some(shape.bystander_rate) };
        match self {
            Scenario::Put => flow(Action::Put, "put"),
            Scenario::Range => flow(Action::Range, "range"),
            Scenario::RangeStream => flow(Action::RangeStream, "range-stream"),
            Scenario::TxnPut => flow(Action::TxnPut, "txn-put"),
            Scenario::TxnMixed => flow(Action::TxnMixed, "txn-mixed"),
            Scenario::Watch | Scenario::WatchLatency => flow(Action::PutWatched, "put"),
            Scenario::LeaseKeepAlive => flow(Action::KeepAlive, "keepalive"),
            Scenario::Stm => flow(Action::Stm, "stm"),
            Scenario::K8s => flow(Action::K8s, "k8s"),
            // A flow with a rate of zero would run in a closed loop.
            Scenario::Storm if shape.bystander_rate == 0.0 => flow(Action::List, "list"),
            Scenario::Storm => vec![Flow { action: Action::List, series: "list", clients, own_rate: None }, bystander],
            Scenario::Abuse => {
                let (action, own_rate) = (Action::KeepAlive, Some(KEEPALIVES));
                vec![bystander, Flow { action, series: "keepalive", clients: LEASES, own_rate }]
            }
            Scenario::Replay => flow(Action::Replay, "replay"),
        }
    }

    /// Returns true if watchers run during the load.
    pub fn watches(self) -> bool {
        matches!(self, Scenario::Watch | Scenario::WatchLatency | Scenario::K8s)
    }

    /// Returns how many keys must exist before the load begins.
    pub fn preload(self, shape: &LoadParameters) -> u64 {
        match self {
            Scenario::Range | Scenario::RangeStream if shape.range.is_some() => 0,
            Scenario::Range | Scenario::RangeStream | Scenario::TxnMixed => shape.key_space,
            Scenario::Storm => shape.objects,
            _ => 0,
        }
    }
}

/// The most puts in one transaction while loading keys; etcd allows 128.
const PER_TXN: u64 = 100;
/// The most bytes in one transaction while loading keys.
const BYTES_PER_TXN: u64 = 512 << 10;
/// Concurrent tasks while loading keys.
const LOADERS: u64 = 16;

/// Writes the first `count` keys.
pub async fn load(connections: &[Connection], shape: &Arc<LoadParameters>, count: u64) -> anyhow::Result<()> {
    let per_txn = (BYTES_PER_TXN / (shape.value_size as u64 + 100)).clamp(1, PER_TXN);
    let mut tasks = JoinSet::new();
    for part in 0..LOADERS {
        let mut client = KvClient::new(connections[part as usize % connections.len()].clone());
        let (shape, mut rng) = (Arc::clone(shape), SmallRng::seed_from_u64(part));
        tasks.spawn(async move {
            let mut batch = part * per_txn;
            while batch < count {
                let put = |number| {
                    let value = value(&mut rng, shape.value_size, Duration::ZERO);
                    put_op(PutRequest { key: shape.key(number), value, ..Default::default() })
                };
                let success = (batch..(batch + per_txn).min(count)).map(put).collect();
                client.txn(TxnRequest { success, ..Default::default() }).await?;
                batch += per_txn * LOADERS;
            }
            anyhow::Ok(())
        });
    }
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    Ok(())
}

/// Returns a put as part of a transaction.
pub fn put_op(put: PutRequest) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestPut(put)) }
}

/// Returns a value of random bytes, which do not compress. The first eight bytes contain the scheduled time.
pub fn value(rng: &mut SmallRng, size: usize, since_epoch: Duration) -> Bytes {
    let mut value = vec![0; size];
    rng.fill(&mut value[..]);
    if let Some(front) = value.get_mut(..8) {
        front.copy_from_slice(&(since_epoch.as_nanos() as u64).to_be_bytes());
    }
    Bytes::from(value)
}

/// Reads the scheduled time from a value.
pub fn written(value: &[u8]) -> Option<Duration> {
    let nanos = u64::from_be_bytes(value.get(..8)?.try_into().ok()?);
    (nanos > 0).then(|| Duration::from_nanos(nanos))
}
