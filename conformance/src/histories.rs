//! Records histories through two gateways while the members behind them fail, and checks them.
//!
//! Clients of both gateways and of the members read, write and watch the same few keys. One order of all writes must
//! explain all responses, and every watch must keep its guarantees.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use forebay_loadtest::{
    check::{self, Report},
    client::{Connection, Target as Client},
    history::{Recording, RecordingConfig},
};
use forebay_proto::etcdserverpb::{WatchResponse, watch_client::WatchClient};
use futures::StreamExt as _;
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use crate::{
    cases::requests::watch_range,
    cluster::Cluster,
    gateways::Gateway,
    grpc::watch_requests,
    target::{Target, TargetKind},
};

/// The time between two faults, and the duration of a fault.
const FAULT_INTERVAL: Duration = Duration::from_millis(1500);
const FAULT_DURATION: Duration = Duration::from_millis(400);

/// Time limit until a watch that cannot continue is cancelled.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(20);

async fn connections(urls: &[String]) -> anyhow::Result<Vec<Connection>> {
    let mut all = Vec::new();
    for url in urls {
        let client = Client {
            endpoints: vec![url.clone()],
            tls: None,
            user: None,
            dial_timeout: Duration::from_secs(5),
            source: None,
        };
        all.extend(client.connect(1).await?);
    }
    Ok(all)
}

async fn two_gateways(upstream: &[String]) -> anyhow::Result<[Gateway; 2]> {
    let (one, other) = tokio::join!(Gateway::start(upstream, &[]), Gateway::start(upstream, &[]));
    Ok([one?, other?])
}

fn urls(gateways: &[Gateway]) -> Vec<String> {
    gateways.iter().map(|gateway| format!("http://{}", gateway.client)).collect()
}

/// The settings of a recording. No other client writes, so the check must be able to explain every revision.
fn recording_config(seed: u64) -> RecordingConfig {
    RecordingConfig {
        seed,
        exclusive: true,
        compacts: true,
        timeout: Duration::from_secs(2),
        ..RecordingConfig::default()
    }
}

async fn end_and_check(recording: Recording) -> anyhow::Result<Report> {
    let history = recording.end().await;
    let report = check::check(&history);
    ensure!(report.violations.is_empty(), "{}", report.summary());
    Ok(report)
}

/// Kills and restarts one member this many times. Then restores it from an earlier snapshot: its revisions go back, and
/// are used again for other writes.
pub async fn with_a_restore(kind: TargetKind, cycles: usize, seed: u64) -> anyhow::Result<Vec<Report>> {
    let mut target = Target::start(kind, &[]).await?;
    let gateways = two_gateways(&[target.url()]).await?;
    // The member comes first, because the recording reads the initial state from the first connection.
    let all = [vec![target.url()], urls(&gateways)].concat();
    let mut reports = Vec::new();
    let recording = Recording::begin(recording_config(seed), &connections(&all).await?).await?;
    sleep(FAULT_INTERVAL).await;
    let snapshot = target.scratch().join("snapshot.db");
    target.save(&snapshot).await?;
    for _ in 0..cycles {
        sleep(FAULT_INTERVAL).await;
        target.kill();
        sleep(FAULT_DURATION).await;
        target.restart().await?;
    }
    sleep(FAULT_INTERVAL).await;
    reports.push(end_and_check(recording).await?);

    let mut watches = Vec::new();
    for gateway in &gateways {
        watches.push(watch(gateway).await?);
    }
    target.restore(&snapshot).await?;
    // Start recording at once, while the gateways may still have data from before the restore.
    let recording = Recording::begin(recording_config(seed + 1), &connections(&all).await?).await?;
    for mut messages in watches {
        // The watch may be cancelled, or its stream may end. It must not receive events.
        let ended = timeout(CANCEL_TIMEOUT, messages.next()).await.context("a watch from before goes on in silence")?;
        if let Some(Ok(message)) = ended {
            ensure!(message.canceled, "a watch from before the restore got {message:?}");
        }
    }
    sleep(FAULT_INTERVAL * 2).await;
    reports.push(end_and_check(recording).await?);
    Ok(reports)
}

/// Opens a watch of all recorded keys, and waits until it is created.
async fn watch(gateway: &Gateway) -> anyhow::Result<Streaming<WatchResponse>> {
    let connection = connections(&urls(std::slice::from_ref(gateway))).await?.remove(0);
    let requests = watch_requests(watch_range("check/", "check0"));
    let mut messages = WatchClient::new(connection).watch(requests).await?.into_inner();
    ensure!(messages.message().await?.is_some_and(|message| message.created), "a watch is created");
    Ok(messages)
}

/// Kills the leader of three members or moves the leadership, in turn, this many times.
pub async fn with_leaders_killed(kind: TargetKind, cycles: usize, seed: u64) -> anyhow::Result<Report> {
    let mut cluster = Cluster::start(&[kind; 3], &[]).await?;
    let gateways = two_gateways(&cluster.urls()).await?;
    let recording = Recording::begin(recording_config(seed), &connections(&urls(&gateways)).await?).await?;
    for cycle in 0..cycles {
        sleep(FAULT_INTERVAL).await;
        let leader = cluster.leader().await?;
        if cycle % 2 == 0 {
            cluster.kill(leader);
            sleep(FAULT_DURATION * 4).await;
            cluster.restart_as(leader, kind).await?;
        } else {
            cluster.move_leader((leader + 1) % 3).await?;
        }
    }
    sleep(FAULT_INTERVAL).await;
    end_and_check(recording).await
}
