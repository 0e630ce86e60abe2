//! The abuse catalogue: ways in which one client can overload a control plane, and their effect on other clients.
//!
//! In each entry, one client with its own address does one thing as fast as possible. At the same time, bystanders at
//! four other addresses behave like a control plane: together they send 200 puts a second at fixed times, and keep
//! leases with a TTL of five seconds alive. The bystanders are measured before, during and after the abuse.

mod bystanders;
mod catalogue;
mod floods;
pub mod frames;
mod unread;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use serde::Serialize;
use tokio::{runtime::Handle, sync::watch, time};

use self::bystanders::Bystanders;
pub use self::{
    bystanders::BystanderFigures,
    catalogue::{AbuserResponses, abuse, preload},
    floods::{Flood, is_tolerated},
    unread::unread,
};
use crate::{client::Target, separate_cores::SeparateRuntime};

/// One entry of the catalogue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Abuse {
    /// Lists of all keys under a prefix without a limit, again and again, from many connections.
    ListAll,
    /// Thousands of watches from the first revision.
    WatchFlood,
    /// Transactions of 128 puts of 8 KiB.
    HugeTxn,
    /// Values of a megabyte.
    BigValues,
    /// Leases that are granted, attached to a key, and revoked.
    LeaseChurn,
    /// Puts of new keys.
    KeySpray,
    /// Lists whose responses are not read.
    SlowReaders,
    /// Connections that send nothing, and connections that open and close.
    ConnectionFlood,
    /// Calls without end on one connection, which stay open and send nothing more.
    OpenStreams,
    /// Calls that are reset immediately.
    RapidReset,
    /// Frames without effect, of one kind after the other.
    FrameFlood,
}

impl Abuse {
    /// All entries, in the order in which they run.
    pub const ALL: [Abuse; 11] = [
        Abuse::ListAll,
        Abuse::WatchFlood,
        Abuse::HugeTxn,
        Abuse::BigValues,
        Abuse::LeaseChurn,
        Abuse::KeySpray,
        Abuse::SlowReaders,
        Abuse::ConnectionFlood,
        Abuse::OpenStreams,
        Abuse::RapidReset,
        Abuse::FrameFlood,
    ];

    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Abuse::ListAll => "list-all",
            Abuse::WatchFlood => "watch-flood",
            Abuse::HugeTxn => "huge-txn",
            Abuse::BigValues => "big-values",
            Abuse::LeaseChurn => "lease-churn",
            Abuse::KeySpray => "key-spray",
            Abuse::SlowReaders => "slow-readers",
            Abuse::ConnectionFlood => "connection-flood",
            Abuse::OpenStreams => "open-streams",
            Abuse::RapidReset => "rapid-reset",
            Abuse::FrameFlood => "frame-flood",
        }
    }

    /// Returns the entry with this name.
    pub fn named(name: &str) -> Option<Abuse> {
        Abuse::ALL.into_iter().find(|abuse| abuse.name() == name)
    }
}

/// The scale and duration of an abuse.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The scale: 1 means 20,000 objects of a KiB, 10,000 watches and 2,000 connections.
    pub size: f64,
    /// The duration of the abuse.
    pub lasts: Duration,
    /// The duration of the measurement before the abuse, and of the one after it.
    pub around: Duration,
    /// Puts a second of all bystanders together.
    pub puts: u32,
    /// True if the abusive client's threads run at low priority. In production that client has its own machine. Here,
    /// its CPU time would slow down the server and the bystanders.
    pub gives_way: bool,
}

impl Default for Plan {
    fn default() -> Plan {
        let (lasts, around) = (Duration::from_secs(10), Duration::from_secs(3));
        Plan { size: 1.0, lasts, around, puts: 200, gives_way: true }
    }
}

/// The result of one abuse against one server.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub abuse: Abuse,
    /// The bystanders' measurements before the abuse.
    pub alone: BystanderFigures,
    /// The bystanders' measurements during the abuse.
    pub beside: BystanderFigures,
    /// The bystanders' measurements after the abuse.
    pub after: BystanderFigures,
    /// The number of leases that the bystanders lost.
    pub leases_lost: u64,
    pub did: AbuserResponses,
    /// The server's resident memory before the abuse, and its maximum during the abuse, in bytes.
    pub rss_before: u64,
    pub rss_max: u64,
    /// True if the server still ran at the end.
    pub survived: bool,
}

/// Runs one abuse against a server. `rss` returns the server's memory, or `None` if the server has ended.
pub async fn run(
    abuse: Abuse,
    address: SocketAddr,
    plan: Plan,
    rss: impl Fn() -> Option<u64> + Send + Sync + 'static,
) -> anyhow::Result<Report> {
    let bystanders = Bystanders::start(address, plan.puts).await.context("the bystanders")?;
    time::sleep(plan.around).await;
    bystanders.next_window();

    let rss_before = rss().unwrap_or_default();
    let most = Arc::new(AtomicU64::new(0));
    let (rss, noting) = (Arc::new(rss), Arc::clone(&most));
    let watching = tokio::spawn({
        let rss = Arc::clone(&rss);
        async move {
            while let Some(now) = rss() {
                noting.fetch_max(now, Ordering::Relaxed);
                time::sleep(Duration::from_millis(100)).await;
            }
        }
    });
    let (stop, stopped) = watch::channel(false);
    let elsewhere = plan.gives_way.then(SeparateRuntime::new).transpose()?;
    let begin = elsewhere.as_ref().map_or_else(Handle::current, |elsewhere| elsewhere.handle().clone());
    let abusing = begin.spawn(async move { self::abuse(abuse, &Target::at(address), plan.size, stopped).await });
    time::sleep(plan.lasts).await;
    bystanders.next_window();
    stop.send_replace(true);
    let did = match time::timeout(Duration::from_secs(10), abusing).await {
        Ok(did) => did.context("the abuse panicked")?.unwrap_or_default(),
        // The abusive client's calls never end.
        Err(_elapsed) => AbuserResponses::default(),
    };
    time::sleep(plan.around).await;
    let [alone, beside, after] = bystanders.figures()[..] else {
        unreachable!("invariant: two turns make three spans")
    };
    watching.abort();
    let leases_lost = bystanders.stop().await;
    let (rss_max, survived) = (most.load(Ordering::Relaxed), rss().is_some());
    Ok(Report { abuse, alone, beside, after, leases_lost, did, rss_before, rss_max, survived })
}
