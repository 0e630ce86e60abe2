//! Simulates a whole cluster in one thread, from one seed.
//!
//! The members run the real code from the mailbox of the raft driver down to their files: driver, raft, WAL, apply,
//! keyspace, lease table, watch hub, compaction and db file. Everything around them is simulated:
//!
//! - The network loses, delays, repeats and reorders messages, and is interrupted.
//! - Disks lose or tear data that was not synced, and change data that was.
//! - Clocks are wrong.
//! - Processes pause, end and restart.
//! - Members join and leave.
//!
//! Then all faults are repaired. The cluster must become idle, and all members must have the same data.
//!
//! [`world`] has the queue of future events, and [`member`] is one machine. [`faults`] and [`damage`] inject faults.
//! [`clients`] and [`watchers`] use the cluster. [`invariants`] compares all responses and events with [`model`], a
//! simple model of the log. [`plan`] chooses a different mixture of faults for each seed.
//!
//! `SEED=n` runs a test with one seed only. `HOURS=n` runs as many seeds as needed to simulate that time.

mod clients;
mod damage;
mod failpoints;
mod faults;
mod final_check;
mod invariants;
mod member;
mod model;
mod plan;
mod watchers;
mod world;

use std::{
    io::{self, Write as _},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use forebay_storage::failpoint::Point;
use parking_lot::Mutex;

use self::{
    damage::DamageCounts,
    failpoints::HitFailpoints,
    plan::{Bug, Plan},
    world::World,
};
use crate::raft::panic_text;

/// The allocator of the binary, for all unit tests of this crate. The simulation is slower with that of the system.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The time for a repaired cluster to become idle. It covers elections, expiring leases and snapshots.
const REST: Duration = Duration::from_secs(120);

/// The results of a run, or of several.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Report {
    simulated: Duration,
    operations: u64,
    entries: u64,
    expired: u64,
    events: u64,
    damages: DamageCounts,
    hit: HitFailpoints,
    trace: u64,
}

impl Report {
    fn hours(&self) -> f64 {
        self.simulated.as_secs_f64() / 3600.0
    }

    /// Adds the results of another run. The order of the runs does not matter.
    fn add(&mut self, other: Report) {
        self.simulated += other.simulated;
        self.operations += other.operations;
        self.entries += other.entries;
        self.expired += other.expired;
        self.events += other.events;
        self.damages.done += other.damages.done;
        self.damages.refused += other.damages.refused;
        self.damages.unlike += other.damages.unlike;
        self.hit = self.hit.and(other.hit);
        self.trace ^= other.trace;
    }
}

/// Runs one seed. Panics if a check fails.
fn run(seed: u64, plan: Plan) -> Report {
    let chaos = plan.chaos;
    let mut world = World::new(seed, plan);
    world.run_to(chaos);
    world.heal();
    world.run_to(chaos + REST / 2);
    world.open = false;
    world.run_to(chaos + REST);
    world.check_final_state();
    Report {
        simulated: world.now,
        operations: world.checker.checked,
        entries: world.checker.log_len(),
        expired: world.checker.expired,
        events: world.watchers.iter().map(|watcher| watcher.events).sum(),
        damages: world.damages,
        hit: world.failpoint.hit(),
        trace: world.trace(),
    }
}

fn run_for(hours: f64, plan: fn(u64) -> Plan) -> Result<(Report, u64), String> {
    run_until(|total| total.hours() >= hours, plan)
}

/// Runs seeds from 0 on all processors until their sum is enough. If a check fails, returns the seed and the reason.
fn run_until(is_enough: impl Fn(&Report) -> bool + Sync, plan: fn(u64) -> Plan) -> Result<(Report, u64), String> {
    let (next, total, failed) = (AtomicU64::new(0), Mutex::new((Report::default(), 0)), Mutex::new(None));
    let work = || {
        while !is_enough(&total.lock().0) && failed.lock().is_none() {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            match catch_unwind(AssertUnwindSafe(|| run(seed, plan(seed)))) {
                Ok(report) => {
                    let mut total = total.lock();
                    total.0.add(report);
                    total.1 += 1;
                }
                Err(panic) => *failed.lock() = Some(format!("SEED={seed}: {}", panic_text(&*panic))),
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    match failed.into_inner() {
        Some(failed) => Err(failed),
        None => Ok(total.into_inner()),
    }
}

fn number(name: &str) -> Option<f64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is a number, not {text}")))
}

#[test]
fn a_cluster_keeps_its_promises_whatever_happens_to_it() {
    if let Some(seed) = number("SEED") {
        println!("{:?}", run(seed as u64, Plan::of(seed as u64)));
        return;
    }
    let began = Instant::now();
    let hours = number("HOURS").unwrap_or(0.5);
    let (total, runs) = run_for(hours, Plan::of).unwrap_or_else(|failed| panic!("{failed}"));
    let (hours, took) = (total.hours(), began.elapsed().as_secs_f64());
    println!(
        "{hours:.1} cluster-hours in {took:.1} s ({runs} runs): {} operations checked ({:.0} a second), {} entries, \
         {} events, {} leases expired; of {} disks that were damaged {} were refused, {} for their keys; trace {:016x}",
        total.operations,
        total.operations as f64 / took,
        total.entries,
        total.events,
        total.expired,
        total.damages.done,
        total.damages.refused,
        total.damages.unlike,
        total.trace
    );
    // A run without operations would test nothing.
    assert!(total.operations as f64 > 1000.0 * hours && total.events > 0 && total.expired > 0);
}

#[test]
fn a_run_is_decided_by_its_seed() {
    for seed in [1, 2] {
        let plan = || Plan { chaos: Duration::from_secs(200), ..Plan::of(seed) };
        assert_eq!(run(seed, plan()), run(seed, plan()));
    }
}

#[test]
fn a_member_recovers_from_a_crash_at_every_failpoint() {
    if let Some(seed) = number("SEED") {
        println!("{:?}", run(seed as u64, Plan::with_failpoints(seed as u64)));
        return;
    }
    let hours = number("HOURS").unwrap_or(1.0);
    // Which failpoints the first seeds reach changes with the code, so more seeds may be needed.
    let is_enough = |total: &Report| total.hours() >= hours + if total.hit.not_hit().is_empty() { 0.0 } else { 3.0 };
    let (total, runs) = run_until(is_enough, Plan::with_failpoints).unwrap_or_else(|failed| panic!("{failed}"));
    let not_hit = total.hit.not_hit();
    assert!(not_hit.is_empty(), "in {runs} runs no member ended at {not_hit:?}");
    println!("members ended at all {} failpoints, in {runs} runs", Point::ALL.len());
}

#[test]
fn damaged_disks_are_refused_and_members_replaced() {
    let mut found = Report::default();
    for seed in 0..4 {
        found.add(run(seed, Plan::with_damage(seed)));
    }
    println!("{:?}", found.damages);
    let DamageCounts { done, refused, unlike } = found.damages;
    assert!(done > refused && refused > unlike && unlike > 0, "{:?}", found.damages);
}

#[test]
fn bugs_that_are_planted_are_found() {
    for bug in Bug::ALL {
        let finds = |seed| catch_unwind(AssertUnwindSafe(|| run(seed, Plan::with_bug(seed, bug)))).is_err();
        let known = bug.known_seed();
        let seed = (known..known + 50)
            .chain(0..known)
            .find(|seed| finds(*seed))
            .unwrap_or_else(|| panic!("nothing was found wrong with {bug:?}"));
        if seed != known {
            // Unlike `println`, this is shown even if the test passes.
            writeln!(io::stderr(), "to save time, change the known seed of {bug:?} from {known} to {seed}").unwrap();
        }
    }
}
