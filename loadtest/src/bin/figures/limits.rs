//! Measures how exactly a quota and a rate limit are enforced.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::ensure;
use forebay_loadtest::{
    client::{Connection, Target},
    tiers,
};
use forebay_proto::{
    NEVER_SENT,
    etcdserverpb::{PutRequest, RangeRequest, kv_client::KvClient},
};
use tokio::task::JoinSet;
use tonic::Code;

use crate::Options;

const GATEWAYS: usize = 4;
/// During this time, the clients use up the rule's burst.
const WARM_UP: Duration = Duration::from_secs(3);
/// The rule's limit, in requests a second.
const RATE: u32 = 200;

/// Writes a policy file and returns the flag for it.
fn policy(scratch: &Path, spec: &str) -> anyhow::Result<[String; 1]> {
    let path = scratch.join("policy.yaml");
    let head = "apiVersion: forebay.dev/v1alpha1\nkind: TrafficPolicy\nmetadata: {name: figures}\nspec:\n";
    fs::write(&path, format!("{head}{spec}"))?;
    Ok([format!("--policy={}", path.display())])
}

/// The resource that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    Objects,
    /// One KiB for each object.
    Bytes,
}

impl Resource {
    /// Returns the quota's limit and the size of the values.
    fn scale(self, objects: u64) -> (u64, usize) {
        match self {
            Resource::Objects => (objects, 1),
            Resource::Bytes => (objects << 10, 1000),
        }
    }
}

/// Many clients create keys until the quota refuses them. `exactly` is true if not a single object more may be stored.
pub(crate) async fn quota(
    options: &Options,
    (program, command, name): (&Path, &[&str], &str),
    resource: Resource,
    exactly: bool,
) -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let (hard, size) = resource.scale(options.objects);
    let word = format!("{resource:?}").to_lowercase();
    let spec = format!("  quotas:\n    - {{name: few, prefix: /q/, hard: {{{word}: {hard}}}}}\n");
    let policy = policy(scratch.path(), &spec)?;
    let store = tiers::store("store", program, command, "http", scratch.path())?;
    let mut gateways = Vec::new();
    for n in 0..GATEWAYS {
        gateways.push(tiers::gateway(&format!("g{n}"), &options.forebay, store.address, &policy, scratch.path())?);
    }
    // The gateways send the quotas to a Forebay cluster, which takes a moment.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut channels = Vec::new();
    for gateway in &gateways {
        channels.extend(Target::at(gateway.address).connect(2).await?);
    }
    let began = Instant::now();
    let mut writing = JoinSet::new();
    for writer in 0..options.writers {
        writing.spawn(fill(channels.clone(), writer, size));
    }
    let mut acknowledged = 0;
    while let Some(done) = writing.join_next().await {
        acknowledged += done??;
    }
    let lasted = began.elapsed();
    let direct = Target::at(store.address).connect_one().await?;
    let range = RangeRequest { key: "/q/".into(), range_end: "/q0".into(), ..RangeRequest::default() };
    let found = KvClient::new(direct).max_decoding_message_size(usize::MAX).range(range).await?.into_inner();
    let largest = found.kvs.iter().map(|kv| (kv.key.len() + kv.value.len()) as u64).max().unwrap_or(0);
    let stored = match resource {
        Resource::Objects => found.kvs.len() as u64,
        Resource::Bytes => found.kvs.iter().map(|kv| (kv.key.len() + kv.value.len()) as u64).sum(),
    };
    println!(
        "quota of {hard} {word} before {name}: {} writers x {GATEWAYS} gateways: {stored} stored ({:+}), {} objects of \
         which {acknowledged} acknowledged, {:.0}/s",
        options.writers,
        stored.cast_signed() - hard.cast_signed(),
        found.kvs.len(),
        found.kvs.len() as f64 / lasted.as_secs_f64()
    );
    let room = if resource == Resource::Objects { 1 } else { largest };
    ensure!(stored + room > hard, "the quota refused what it allows");
    // A gateway does not know which writes are in progress through other gateways.
    let overshoot = if exactly { 0 } else { options.writers as u64 * largest };
    ensure!(stored <= hard + overshoot, "the quota let in more than it allows");
    Ok(())
}

async fn fill(channels: Vec<Connection>, writer: usize, size: usize) -> anyhow::Result<u64> {
    let mut acknowledged = 0;
    for n in 0.. {
        let mut client = KvClient::new(channels[(writer + n) % channels.len()].clone());
        let value = vec![b'v'; size].into();
        let put = PutRequest { key: format!("/q/{writer}/{n}").into(), value, ..PutRequest::default() };
        match client.put(put).await {
            Ok(_) => acknowledged += 1,
            Err(status) if status.code() == Code::ResourceExhausted && status.message().contains("quota") => break,
            // The gateway was busy or its upstream stalled. The write was not sent, so the client tries again.
            Err(status) if status.code() == Code::ResourceExhausted || status.message() == NEVER_SENT => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Err(status) => return Err(status.into()),
        }
    }
    Ok(acknowledged)
}

/// Many clients exceed a rule's rate. Measures how many requests pass.
pub(crate) async fn rate(options: &Options) -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let spec = format!(
        "  flowRules:\n    - {{name: rule, matchingPrecedence: 1, mode: Enforce, match: {{rpcs: [Put]}}, priorityLevel: \
         catch-all, onLimit: Reject, limits: {{requests: {RATE}/s}}}}\n"
    );
    let policy = policy(scratch.path(), &spec)?;
    let store = tiers::store("store", &options.forebay, &["server"], "http", scratch.path())?;
    let gateway = tiers::gateway("gateway", &options.forebay, store.address, &policy, scratch.path())?;
    let channels = Target::at(gateway.address).connect(2).await?;
    let mut asking = JoinSet::new();
    for n in 0..8 {
        let (mut client, seconds) = (KvClient::new(channels[n % 2].clone()), options.duration());
        asking.spawn(async move {
            // The burst is not part of the rate, so the measurement begins after it.
            let (begin, end) = (Instant::now() + WARM_UP, Instant::now() + WARM_UP + seconds);
            let (mut passed, mut asked) = (0u64, 0u64);
            while Instant::now() < end {
                let put = PutRequest { key: format!("/r/{n}").into(), ..PutRequest::default() };
                let is_served = client.put(put).await.is_ok();
                if Instant::now() >= begin {
                    asked += 1;
                    passed += u64::from(is_served);
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            (passed, asked)
        });
    }
    let (mut passed, mut asked) = (0, 0);
    while let Some(done) = asking.join_next().await {
        let (more, of) = done?;
        (passed, asked) = (passed + more, asked + of);
    }
    let held = passed as f64 / options.duration().as_secs_f64();
    println!(
        "rule of {RATE}/s: {held:.1}/s passed ({:+.2} %), of {:.0}/s asked",
        (held / f64::from(RATE) - 1.0) * 100.0,
        asked as f64 / options.duration().as_secs_f64()
    );
    Ok(())
}
