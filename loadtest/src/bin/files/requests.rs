//! The requests that fill and measure a server.

use std::time::{Duration, Instant};

use bytes::Bytes;
use forebay_loadtest::{
    client::{Connection, Target},
    process::Process,
    raw,
};
use forebay_proto::etcdserverpb::{
    PutRequest, RangeRequest, SnapshotRequest, kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, FuturesUnordered},
};
use hdrhistogram::Histogram;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

/// Concurrent requests while filling.
pub(crate) const IN_FLIGHT: usize = 64;
/// The time between two measured puts. This rate is far below what any of the targets can handle.
pub(crate) const PUT_EVERY: Duration = Duration::from_millis(5);

/// Waits until the server responds to a linearizable read.
pub(crate) async fn ready(server: &Process) -> anyhow::Result<Connection> {
    let deadline = Instant::now() + Duration::from_secs(1800);
    loop {
        let channel = Target::at(server.address).connect_one().await?;
        match revision(&channel).await {
            Ok(_) => return Ok(channel),
            Err(status) => anyhow::ensure!(Instant::now() < deadline, "the server is not ready: {status}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A value that cannot be compressed.
pub(crate) fn random_value(bytes: usize) -> Bytes {
    let mut value = vec![0; bytes];
    StdRng::seed_from_u64(1).fill_bytes(&mut value);
    value.into()
}

/// Puts `count` values to `keys` keys in turn.
pub(crate) async fn fill(
    channel: &Connection,
    prefix: &str,
    keys: u64,
    count: u64,
    value_bytes: usize,
) -> anyhow::Result<()> {
    let value = random_value(value_bytes);
    let put = |n: u64| {
        let request =
            PutRequest { key: format!("{prefix}{:012}", n % keys).into(), value: value.clone(), ..Default::default() };
        async move { raw::call(channel, raw::PUT, &request).await }
    };
    Ok(stream::iter(0..count).map(put).buffer_unordered(IN_FLIGHT).try_collect().await?)
}

/// The current revision, by a linearizable read.
pub(crate) async fn revision(channel: &Connection) -> Result<i64, tonic::Status> {
    let read = KvClient::new(channel.clone()).range(RangeRequest { key: "x".into(), ..Default::default() }).await?;
    Ok(read.into_inner().header.unwrap_or_default().revision)
}

/// Puts at a steady rate while `work` runs. Latencies count from the scheduled time, and no put waits for an earlier
/// one.
pub(crate) async fn puts_during<T>(
    channel: &Connection,
    work: impl Future<Output = T>,
) -> anyhow::Result<(Duration, T)> {
    let mut times = Histogram::<u64>::new_with_bounds(1, 600_000_000, 3)?;
    let mut work = std::pin::pin!(work);
    let mut ticks = tokio::time::interval(PUT_EVERY);
    let mut puts = FuturesUnordered::new();
    let mut done = None;
    while done.is_none() || !puts.is_empty() {
        tokio::select! {
            ended = &mut work, if done.is_none() => done = Some(ended),
            due = ticks.tick(), if done.is_none() => {
                let value = Bytes::from_static(&[7; 256]);
                let request = PutRequest { key: "paced".into(), value, ..Default::default() };
                let mut client = KvClient::new(channel.clone());
                puts.push(async move { client.put(request).await.map(|_| due.elapsed()) });
            }
            Some(took) = puts.next() => times.saturating_record(took?.as_micros() as u64),
        }
    }
    let done = done.expect("it was waited for");
    Ok((Duration::from_micros(times.value_at_quantile(0.99)), done))
}

/// Receives a snapshot. Returns its size and the duration.
pub(crate) async fn receive(channel: Connection) -> anyhow::Result<(u64, Duration)> {
    let began = Instant::now();
    // A task of its own, so that puts continue at the same time.
    let receive = tokio::spawn(async move {
        let mut client = MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut pieces = client.snapshot(SnapshotRequest {}).await?.into_inner();
        let mut bytes = 0;
        while let Some(piece) = pieces.message().await? {
            bytes += piece.blob.len() as u64;
        }
        anyhow::Ok(bytes)
    });
    Ok((receive.await??, began.elapsed()))
}
