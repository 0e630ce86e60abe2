//! Compares random watches during random writes.
//!
//! The same program runs on the reference and on a target. Every watch must receive the same events in the same order.
//! A watcher that is synced gets one message for each revision, so its messages are compared too. The message
//! boundaries of a watcher that catches up depend on timing, so they are not compared.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::Context as _;
use forebay_proto::etcdserverpb as pb;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use crate::{
    cases::requests::put,
    diff::differences,
    programs::{Generator, Op},
    session::Session,
    streams::{WatchComparison, WatchStream},
    target::{Target, TargetKind},
};

/// Number of watch streams.
const STREAMS: usize = 3;
/// If no event arrives for this time after the server has served its unsynced watchers, all events have arrived.
const CAUGHT_UP: Duration = Duration::from_millis(750);

/// The start revision of a watch.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Start {
    /// After the current revision.
    Now,
    /// This many revisions before the current one.
    Back(i64),
    /// This many revisions after the current one.
    Ahead(i64),
}

#[derive(Clone, Debug, PartialEq)]
enum Step {
    Write(Op),
    Create {
        stream: usize,
        start: Start,
        request: pb::WatchCreateRequest,
    },
    /// Cancels one of the stream's watchers.
    Cancel {
        stream: usize,
        which: usize,
    },
    /// Compacts at this many revisions before the current one.
    Compact {
        back: i64,
    },
}

fn generate(seed: u64, length: usize) -> Vec<Step> {
    let mut generator = Generator::new(seed);
    let grants = (1..=4).map(|id| Step::Write(Op::Grant(pb::LeaseGrantRequest { id, ttl: 10_000 })));
    grants.chain((0..length).map(|_| step(&mut generator))).collect()
}

fn step(generator: &mut Generator) -> Step {
    let stream = usize::try_from(generator.below(STREAMS as i64)).unwrap_or_default();
    match generator.below(100) {
        0..75 => Step::Write(generator.write()),
        75..95 => {
            let (key, range_end) = generator.key_and_end();
            let filters = if generator.percent(20) { vec![i32::from(generator.percent(50))] } else { vec![] };
            let start = match generator.below(10) {
                0..5 => Start::Now,
                5..9 => Start::Back(generator.below(30)),
                _ => Start::Ahead(1 + generator.below(5)),
            };
            let (prev_kv, fragment) = (generator.percent(40), generator.percent(20));
            let request = pb::WatchCreateRequest { key, range_end, filters, prev_kv, fragment, ..Default::default() };
            Step::Create { stream, start, request }
        }
        95..98 => Step::Cancel { stream, which: usize::try_from(generator.below(8)).unwrap_or_default() },
        _ => Step::Compact { back: generator.below(20) },
    }
}

/// Runs the program of a seed. Returns the text of the failure, if there is one.
pub async fn check(kind: TargetKind, seed: u64, length: usize) -> anyhow::Result<Option<String>> {
    // The reference's record of a program is made once, for all targets.
    type Record = Arc<OnceCell<Value>>;
    static REFERENCES: Mutex<BTreeMap<(u64, usize), Record>> = Mutex::new(BTreeMap::new());
    let record =
        Arc::clone(REFERENCES.lock().expect("nothing panics under this lock").entry((seed, length)).or_default());
    let program = generate(seed, length);
    let reference = record.get_or_try_init(|| run(TargetKind::REFERENCE, &program));
    let (reference, target) = tokio::join!(reference, run(kind, &program));
    let found = differences(reference?, &target?);
    Ok((!found.is_empty()).then(|| {
        let list: Vec<String> = found.iter().take(12).map(|difference| format!("\n  {difference}")).collect();
        format!(
            "seed {seed} on {kind}: {} differences{}\nagain: SEED={seed} cargo test -p forebay-conformance watches\n",
            found.len(),
            list.concat()
        )
    }))
}

/// Returns the events of every watcher of every stream.
async fn run(kind: TargetKind, program: &[Step]) -> anyhow::Result<Value> {
    let target = Target::start(kind, &[]).await?;
    let mut session = Session::open(&target).await?;
    let mut streams: Vec<(WatchStream, BTreeMap<i64, WatchComparison>)> =
        (0..STREAMS).map(|_| (session.watch(), BTreeMap::new())).collect();
    for step in program {
        run_step(&mut session, &mut streams, step).await?;
    }
    // Write enough revisions for every watcher with a future start, and one that all watchers must reach.
    for n in 0..8 {
        session.put(put("tail", format!("{n}"))).await;
    }
    let last = session.revision().await?;
    // After a compaction has cancelled a watcher, etcd sends no progress until the client cancels it too. The
    // compaction may be reported late.
    catch_up(&mut session, &mut streams).await?;
    let mut trees = Vec::new();
    for (stream, shapes) in &mut streams {
        let ended: Vec<i64> = stream
            .seen
            .iter()
            .filter(|seen| seen.canceled && seen.compact_revision != 0)
            .map(|seen| seen.watch_id)
            .collect();
        for watch_id in ended {
            stream.cancel(watch_id).await;
        }
        if !shapes.is_empty() {
            stream.barrier(last).await;
        }
        trees.push(
            stream.tree_by(&session.names, |watch_id| {
                shapes.get(&watch_id).copied().unwrap_or(WatchComparison::Messages)
            }),
        );
    }
    Ok(json!({ "streams": trees, "last revision": last }))
}

/// Waits until every watcher has received its events so far.
async fn catch_up(
    session: &mut Session,
    streams: &mut [(WatchStream, BTreeMap<i64, WatchComparison>)],
) -> anyhow::Result<()> {
    // Silence proves nothing while the server stalls. A new watcher with a start revision gets progress only after the
    // server has served its unsynced watchers.
    let start_revision = session.revision().await?;
    let mut probe = session.watch();
    probe.create(pb::WatchCreateRequest { key: "probe".into(), start_revision, ..Default::default() }).await;
    probe.barrier(start_revision).await;
    probe.cancel(0).await;
    join_all(streams.iter_mut().map(|(stream, _)| stream.settle_for(CAUGHT_UP))).await;
    Ok(())
}

async fn run_step(
    session: &mut Session,
    streams: &mut [(WatchStream, BTreeMap<i64, WatchComparison>)],
    step: &Step,
) -> anyhow::Result<()> {
    match step {
        Step::Write(op) => op.send(session).await,
        Step::Create { stream, start, request } => {
            let current = session.revision().await?;
            let start_revision = match start {
                Start::Now => 0,
                Start::Back(revisions) => (current - revisions).max(1),
                Start::Ahead(revisions) => current + revisions,
            };
            let (stream, shapes) = &mut streams[*stream];
            let request = pb::WatchCreateRequest { start_revision, ..request.clone() };
            let created = stream.create(request).await.context("a watch is answered")?;
            let shape = if start_revision == 0 { WatchComparison::Messages } else { WatchComparison::Events };
            if !created.canceled {
                shapes.insert(created.watch_id, shape);
            }
        }
        Step::Cancel { stream, which } => {
            // Events may or may not arrive before the cancellation. So wait until all of them have arrived.
            catch_up(session, streams).await?;
            let (stream, shapes) = &mut streams[*stream];
            let live = |watch_id: &i64| !stream.seen.iter().any(|seen| seen.watch_id == *watch_id && seen.canceled);
            let chosen = shapes.keys().copied().filter(live).nth(*which);
            if let Some(watch_id) = chosen {
                stream.cancel(watch_id).await;
            }
        }
        Step::Compact { back } => {
            // A compaction may or may not overtake a watcher that is catching up. So let all watchers catch up first.
            catch_up(session, streams).await?;
            let revision = session.revision().await? - back;
            session.compact(pb::CompactionRequest { revision, physical: true }).await;
        }
    }
    Ok(())
}
