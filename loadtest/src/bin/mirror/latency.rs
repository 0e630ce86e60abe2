//! Measures how much later a watcher receives an event through a front tier.
//!
//! One client writes directly to the store in an open loop. One watcher is connected to the store, another one to a
//! front tier, and both receive the same events. The result is the time difference for each event. The front tiers are
//! measured one after the other, because they would slow each other down.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use forebay_loadtest::client::Connection;
use forebay_proto::etcdserverpb::{
    PutRequest, WatchCreateRequest, WatchRequest, kv_client::KvClient, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use futures::{StreamExt as _, stream};
use tokio::time::{self, Instant, MissedTickBehavior};
use tonic::Streaming;

use crate::{
    Options,
    fronts::{Front, Fronts},
    report::print_goal,
};

const RATE: u32 = 1_000;
/// The first events are not counted: during them, connections open and caches fill.
const WARM_UP: usize = 500;
const ADDED_MAX_MS: f64 = 2.0;
const TIMEOUT: Duration = Duration::from_secs(10);

pub async fn run(options: &Options, fronts: &Fronts) -> anyhow::Result<()> {
    let events = (options.duration().as_secs_f64() * options.rounds as f64 * f64::from(RATE)) as usize;
    for front in &fronts.all[1..] {
        let mut added = added(fronts.direct(), front, events + WARM_UP).await.context(front.name)?.split_off(WARM_UP);
        added.sort_by(f64::total_cmp);
        let at = |share: f64| added[((added.len() - 1) as f64 * share) as usize];
        let (p50, p99, max) = (at(0.5), at(0.99), at(1.0));
        println!(
            "latency       {:<11} added at {RATE} events/s: {p50:.2} ms p50, {p99:.2} ms p99, {max:.2} ms max",
            front.name
        );
        if front.name == fronts.gateway().name {
            print_goal("added p99 in ms", p99, ADDED_MAX_MS, false);
        }
    }
    Ok(())
}

/// Returns the added latency of each event in milliseconds.
async fn added(direct: &Front, front: &Front, count: usize) -> anyhow::Result<Vec<f64>> {
    let at_store = tokio::spawn(arrivals(watch(direct.channels[0].clone()).await?, count));
    let behind = tokio::spawn(arrivals(watch(front.channels[0].clone()).await?, count));
    let mut due = time::interval(Duration::from_secs(1) / RATE);
    due.set_missed_tick_behavior(MissedTickBehavior::Burst);
    for number in 0..count {
        due.tick().await;
        let mut client = KvClient::new(direct.channels[1].clone());
        let put = PutRequest { key: "lat/key".into(), value: number.to_string().into(), ..Default::default() };
        tokio::spawn(async move { client.put(put).await });
    }
    let arrived = async { anyhow::Ok((at_store.await??, behind.await??)) };
    let (at_store, behind) = time::timeout(TIMEOUT, arrived).await.context("events are missing")??;
    let later = |(first, then): (&Instant, &Instant)| then.saturating_duration_since(*first).as_secs_f64() * 1e3;
    Ok(at_store.iter().zip(&behind).map(later).collect())
}

async fn watch(connection: Connection) -> anyhow::Result<Streaming<forebay_proto::etcdserverpb::WatchResponse>> {
    let create = WatchCreateRequest { key: Bytes::from_static(b"lat/key"), ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([create]).chain(stream::pending());
    let mut messages = WatchClient::new(connection).watch(requests).await?.into_inner();
    ensure!(messages.message().await?.is_some_and(|message| message.created), "a watch was not created");
    Ok(messages)
}

/// Returns the arrival time of each event, ordered by the number in its value.
async fn arrivals(
    mut messages: Streaming<forebay_proto::etcdserverpb::WatchResponse>,
    count: usize,
) -> anyhow::Result<Vec<Instant>> {
    let mut arrived: Vec<Option<Instant>> = vec![None; count];
    let mut missing = count;
    while missing > 0 {
        let message = messages.message().await?.context("a watch ended")?;
        let now = Instant::now();
        for event in message.events {
            let number: usize = std::str::from_utf8(&event.kv.context("an event has a key")?.value)?.parse()?;
            ensure!(arrived[number].replace(now).is_none(), "event {number} came twice");
            missing -= 1;
        }
    }
    Ok(arrived.into_iter().flatten().collect())
}
