//! The list storm: many clients list everything again and again.

use std::{path::Path, sync::Arc, time::Duration};

use forebay_loadtest::{
    bench::{
        abuse_sequence::AbuseSequence,
        run::{Measurements, Plan},
        scenario::{BYSTANDER, LoadParameters, Scenario},
    },
    client::Target,
    process::Process,
    tiers,
};

use crate::Options;

/// The number of clients that list.
const CLIENTS: usize = 20;
const TIMEOUT: Duration = Duration::from_secs(30);
const FILLING: Duration = Duration::from_secs(10);

/// Measures an etcd alone, and a gateway in front of another one.
pub(crate) async fn storm(options: &Options, etcd: &Path) -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let bare = tiers::store("bare", etcd, &[], "http", scratch.path())?;
    let plan = plan(options);
    plan.prepare(&Target::at(bare.address)).await?;
    measure("etcd", &bare, &bare, &plan, options).await?;
    drop(bare);
    let behind = tiers::store("behind", etcd, &[], "http", scratch.path())?;
    plan.prepare(&Target::at(behind.address)).await?;
    let flags = [format!("--memory-limit={}", options.memory_limit)];
    let front = tiers::gateway("gateway", &options.forebay, behind.address, &flags, scratch.path())?;
    // Waits until the gateway has filled its mirror.
    tokio::time::sleep(FILLING).await;
    measure("gateway", &front, &behind, &plan, options).await
}

fn plan(options: &Options) -> Plan {
    Plan {
        scenario: Scenario::Storm,
        shape: Arc::new(LoadParameters { objects: options.stored, ..LoadParameters::default() }),
        connections: CLIENTS,
        clients: CLIENTS,
        rate: None,
        warm_up: Duration::ZERO,
        duration: options.duration(),
        total: u64::MAX,
        timeout: TIMEOUT,
        abuses: AbuseSequence::default(),
        seed: 1,
        begin: None,
    }
}

async fn measure(name: &str, front: &Process, store: &Process, plan: &Plan, options: &Options) -> anyhow::Result<()> {
    let before = [front.rss()?, store.rss()?];
    let mut measured = Measurements::default();
    measured.seconds = plan.run(&Target::at(front.address), |interval| measured.tick(interval)).await?;
    let is_there = front.rss().is_ok() && store.rss().is_ok();
    let bystander = measured.all.series.get(BYSTANDER).cloned().unwrap_or_default();
    let mib = |bytes: u64| bytes >> 20;
    println!(
        "storm of {} objects on {name}: {:.1} lists/s, {} refused or given up; bystander's puts {:.0}/s, p50 {:.1?}, p99 \
         {:.1?}; resident {} MiB and at most {}, store {} and {}{}",
        options.stored,
        measured.rate("list"),
        measured.all.failed(),
        measured.rate(BYSTANDER),
        bystander.percentile(50.0),
        bystander.percentile(99.0),
        mib(before[0]),
        mib(front.rss_max().unwrap_or_default()),
        mib(before[1]),
        mib(store.rss_max().unwrap_or_default()),
        if is_there { "" } else { ", and it DIED" },
    );
    Ok(())
}
