//! Tests a gateway whose member is killed and restarted again and again. No watcher may lose, repeat or reorder an
//! event. No read may be older than a write that was acknowledged before the read began.
//!
//! Watchers resume like etcd's client, at the revision after the last event. Each read is compared with the writes that
//! were acknowledged when it was sent.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, ensure};
use forebay_proto::etcdserverpb::{WatchCreateRequest, kv_client::KvClient, watch_client::WatchClient};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::{
    cases::requests::{get, put, watch_range},
    grpc::watch_requests,
    session,
    target::{Target, TargetKind},
};

const WATCHERS: usize = 4;
const READERS: usize = 2;
/// Number of keys, which are written in turn.
const KEYS: usize = 5;
/// The time for which the member runs, and the time for which it is down.
const UPTIME: Duration = Duration::from_millis(1200);
const DOWNTIME: Duration = Duration::from_millis(300);
/// Time limit for the end of the test.
const LIMIT: Duration = Duration::from_secs(60);

/// The state that writers, readers and watchers share.
#[derive(Debug, Default)]
struct SharedProgress {
    /// The acknowledged writes by revision, with key and number.
    acknowledged: Mutex<BTreeMap<i64, (String, u64)>>,
    /// The last acknowledged revision.
    revision: AtomicI64,
    reads: AtomicUsize,
    done: AtomicBool,
    /// True after the last write was acknowledged.
    is_written: AtomicBool,
}

/// Numbers of checked writes and reads.
#[derive(Clone, Copy, Debug, Default)]
pub struct CheckedCounts {
    /// Acknowledged writes that every watcher received.
    pub writes: usize,
    /// Linearizable reads.
    pub reads: usize,
}

/// Kills the member this many times, while clients write, read and watch.
pub async fn run(kind: TargetKind, cycles: usize) -> anyhow::Result<CheckedCounts> {
    let mut target = Target::start(kind, &[]).await?;
    let progress = Arc::new(SharedProgress::default());
    let channel = session::connect(&target).await?;
    let writer = tokio::spawn(write(channel.clone(), Arc::clone(&progress)));
    let readers: Vec<_> = (0..READERS).map(|_| tokio::spawn(read(channel.clone(), Arc::clone(&progress)))).collect();
    let watchers: Vec<_> = (0..WATCHERS).map(|_| tokio::spawn(watch(channel.clone(), Arc::clone(&progress)))).collect();
    for _ in 0..cycles {
        sleep(UPTIME).await;
        target.kill();
        sleep(DOWNTIME).await;
        target.restart().await?;
    }
    sleep(UPTIME).await;
    progress.done.store(true, Ordering::SeqCst);
    timeout(LIMIT, writer).await.context("the writer does not end")??;
    progress.is_written.store(true, Ordering::SeqCst);
    for reader in readers {
        timeout(LIMIT, reader).await.context("a reader does not end")???;
    }
    let mut seen = Vec::new();
    for watcher in watchers {
        seen.push(timeout(LIMIT, watcher).await.context("a watcher never sees the last write")???);
    }
    let acknowledged = progress.acknowledged.lock().expect("nothing panics under this lock");
    for events in &seen {
        let wrong = acknowledged.iter().find(|(revision, write)| events.get(revision) != Some(write));
        ensure!(wrong.is_none(), "a watcher did not see {wrong:?} as it was acknowledged");
        // Writes without a response may have been executed. Then every watcher must have received them.
        let last = progress.revision.load(Ordering::SeqCst);
        let all = |events: &BTreeMap<i64, (String, u64)>| events.range(..=last).map(|(at, _)| *at).collect::<Vec<_>>();
        ensure!(all(events) == all(&seen[0]), "two watchers saw different revisions");
    }
    Ok(CheckedCounts { writes: acknowledged.len(), reads: progress.reads.load(Ordering::SeqCst) })
}

fn key(number: u64) -> String {
    format!("flaps/{}", number % KEYS as u64)
}

async fn write(channel: Channel, progress: Arc<SharedProgress>) {
    let mut client = KvClient::new(channel);
    for number in 1.. {
        let last = progress.done.load(Ordering::SeqCst);
        let written = timeout(Duration::from_secs(3), client.put(put(key(number), number.to_string()))).await;
        if let Ok(Ok(response)) = written {
            let revision = response.into_inner().header.map_or(0, |header| header.revision);
            let mut acknowledged = progress.acknowledged.lock().expect("nothing panics under this lock");
            acknowledged.insert(revision, (key(number), number));
            progress.revision.fetch_max(revision, Ordering::SeqCst);
            // The last write must be acknowledged, because watchers wait for it.
            if last {
                return;
            }
        } else {
            sleep(Duration::from_millis(20)).await;
        }
    }
}

async fn read(channel: Channel, progress: Arc<SharedProgress>) -> anyhow::Result<()> {
    let mut client = KvClient::new(channel);
    let mut number = 0;
    while !progress.done.load(Ordering::SeqCst) {
        number += 1;
        let (before, newest) = {
            let acknowledged = progress.acknowledged.lock().expect("nothing panics under this lock");
            let of_key = acknowledged.iter().rev().find(|(_, (of, _))| *of == key(number));
            (progress.revision.load(Ordering::SeqCst), of_key.map(|(_, (_, newest))| *newest))
        };
        match timeout(Duration::from_secs(3), client.range(get(key(number)))).await {
            Ok(Ok(response)) => {
                let response = response.into_inner();
                let revision = response.header.as_ref().map_or(0, |header| header.revision);
                ensure!(revision >= before, "a read at revision {revision}, sent after {before} was acknowledged");
                let found = response.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).parse::<u64>());
                let found = found.transpose()?;
                ensure!(found >= newest, "{} read {found:?}, sent after {newest:?} was acknowledged", key(number));
                progress.reads.fetch_add(1, Ordering::SeqCst);
            }
            Ok(Err(_)) | Err(_) => sleep(Duration::from_millis(20)).await,
        }
    }
    Ok(())
}

/// Watches all keys until every acknowledged write has arrived. Returns the received writes.
async fn watch(channel: Channel, progress: Arc<SharedProgress>) -> anyhow::Result<BTreeMap<i64, (String, u64)>> {
    let mut client = WatchClient::new(channel);
    let mut seen = BTreeMap::new();
    let mut next = 1;
    loop {
        let requests = watch_requests(WatchCreateRequest { start_revision: next, ..watch_range("flaps/", "flaps0") });
        let opened = timeout(Duration::from_secs(5), client.watch(requests)).await;
        let Ok(Ok(responses)) = opened else {
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        let mut responses = responses.into_inner();
        loop {
            let is_last =
                || progress.is_written.load(Ordering::SeqCst) && next > progress.revision.load(Ordering::SeqCst);
            let response = match timeout(Duration::from_millis(200), responses.message()).await {
                Ok(Ok(Some(response))) => response,
                Ok(Ok(None) | Err(_)) => break,
                // Nothing arrived for a while. The last write may have arrived already, or may never be acknowledged.
                Err(_) if is_last() => return Ok(seen),
                Err(_) => continue,
            };
            ensure!(!response.canceled, "cancelled: {response:?}");
            let mut last = 0;
            for event in response.events {
                let kv = event.kv.context("an event has a key")?;
                ensure!(kv.mod_revision >= next, "revision {} after {}", kv.mod_revision, next - 1);
                let number = String::from_utf8_lossy(&kv.value).parse()?;
                let write = (String::from_utf8_lossy(&kv.key).into_owned(), number);
                ensure!(seen.insert(kv.mod_revision, write).is_none(), "revision {} came twice", kv.mod_revision);
                last = kv.mod_revision;
            }
            next = next.max(last + 1);
        }
    }
}
