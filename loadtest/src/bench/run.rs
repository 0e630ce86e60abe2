//! Runs a load against one target.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use anyhow::Context as _;
use serde::Serialize;
use tokio::{runtime::Handle, task::JoinSet, time::timeout};

use super::{
    abuse_sequence::AbuseSequence,
    meter::{EVENT, Failure, Interval, Meter},
    pace::Pacer,
    scenario::{BYSTANDER, LoadParameters, Scenario, load},
    schedule::{Rate, Schedule},
    watchers::{Clock, ExpectedEvents, Watchers},
    worker::Worker,
};
use crate::{
    abuse,
    client::{Connection, Target},
    separate_cores::SeparateRuntime,
};

/// Requests that are sent later than this after their scheduled time count as late.
const LATE: Duration = Duration::from_millis(1);

/// The interval at which measurements are collected.
pub const TICK: Duration = Duration::from_secs(1);

/// How long to wait for events after the last write, if their number is unknown.
const EVENTS_FOLLOW: Duration = Duration::from_millis(500);

/// The interval at which missing events are counted.
const EVENTS_LOOK: Duration = Duration::from_millis(20);

/// See [`Plan::setup_timeout`].
const SETUP_TIMEOUT_MIN: Duration = Duration::from_secs(10);

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub scenario: Scenario,
    /// Sizes and numbers of keys, values and requests.
    pub shape: Arc<LoadParameters>,
    pub connections: usize,
    /// The number of clients that share the connections. This limits the number of concurrent requests.
    pub clients: usize,
    /// Requests a second. With `None`, each client sends its next request after its last response.
    pub rate: Option<Rate>,
    /// How long the load runs before the measurement begins.
    pub warm_up: Duration,
    /// The duration of the measurement.
    pub duration: Duration,
    /// The largest number of requests.
    pub total: u64,
    /// The timeout of a request.
    pub timeout: Duration,
    /// The abuse, for [`Scenario::Abuse`].
    pub abuses: AbuseSequence,
    /// The seed of the random number generators.
    pub seed: u64,
    /// When to begin, if several processes begin together. `None` begins at once.
    pub begin: Option<SystemTime>,
}

/// The measurements of one run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Measurements {
    /// The time from the first measured request to the last response.
    pub seconds: f64,
    /// The measurements of the whole run.
    pub all: Interval,
    /// One point for each second, by kind of operation.
    pub timeline: BTreeMap<String, Vec<Point>>,
}

/// One second of a run.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Point {
    /// Seconds since the measurement began.
    pub at: f64,
    /// Successful operations in this second.
    pub answered: u64,
    /// Failed operations of all kinds.
    pub failed: u64,
    /// The median latency in milliseconds.
    pub p50_ms: f64,
    /// The 99th percentile in milliseconds.
    pub p99_ms: f64,
    /// The highest latency in milliseconds.
    pub max_ms: f64,
}

pub fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

impl Measurements {
    /// Adds the measurements of one second.
    pub fn tick(&mut self, interval: &Interval) {
        self.seconds += TICK.as_secs_f64();
        for name in interval.series.keys() {
            self.timeline.entry(name.clone()).or_default();
        }
        for (name, points) in &mut self.timeline {
            let latencies = interval.series.get(name).cloned().unwrap_or_default();
            points.push(Point {
                at: self.seconds,
                answered: interval.answered_of(name),
                failed: interval.failed(),
                p50_ms: milliseconds(latencies.percentile(50.0)),
                p99_ms: milliseconds(latencies.percentile(99.0)),
                max_ms: milliseconds(latencies.max()),
            });
        }
        self.all.add(interval);
    }

    /// Returns the successful operations of one kind a second.
    pub fn rate(&self, series: &str) -> f64 {
        self.all.answered_of(series) as f64 / self.seconds.max(1e-9)
    }
}

impl Plan {
    /// Describes the plan in one sentence.
    pub fn describe(&self) -> String {
        let Plan { scenario, clients, connections, duration, total, .. } = self;
        let pace = match (&self.rate, scenario) {
            (_, Scenario::Replay) => "open loop as recorded".to_owned(),
            (_, Scenario::Abuse) => {
                let entries: Vec<&str> = self.abuses.entries.iter().map(|entry| entry.name()).collect();
                format!("{} beside {} puts a second", entries.join(", "), self.shape.bystander_rate)
            }
            (Some(rate), _) => format!("open loop at {}", rate.describe()),
            (None, _) => "closed loop".to_owned(),
        };
        let length = if *total == u64::MAX { format!("{duration:?}") } else { format!("{total} requests") };
        format!("{scenario}, {pace}, {clients} clients on {connections} connections, {length} a turn")
    }

    /// Returns the series that summaries and conditions are about.
    pub(super) fn main_series(&self) -> &'static str {
        if self.scenario == Scenario::WatchLatency && self.counts_events() {
            return EVENT;
        }
        self.scenario.flows(&self.shape, self.clients).first().map_or("", |flow| flow.series)
    }

    fn counts_events(&self) -> bool {
        // A value of less than eight bytes cannot contain its scheduled time.
        matches!(self.scenario, Scenario::Watch | Scenario::WatchLatency) && self.shape.value_size >= size_of::<u64>()
    }

    /// How long a target may be silent before the load begins.
    pub(super) fn setup_timeout(&self) -> Duration {
        self.timeout.max(SETUP_TIMEOUT_MIN)
    }

    /// Writes the keys that the load needs.
    pub async fn prepare(&self, target: &Target) -> anyhow::Result<()> {
        if self.scenario == Scenario::Abuse {
            return abuse::preload(target, self.abuses.size).await;
        }
        let count = self.scenario.preload(&self.shape);
        if count > 0 {
            load(&target.connect(self.connections.min(4)).await?, &self.shape, count).await?;
        }
        Ok(())
    }

    /// Returns the share of one process.
    pub fn part(&self, index: usize, parts: usize) -> Plan {
        let share = |count: usize| (count / parts + usize::from(index < count % parts)).max(1);
        let shape = LoadParameters {
            process: (index, parts),
            bystander_rate: self.shape.bystander_rate / parts as f64,
            recording: self.shape.recording.as_ref().map(|recording| Arc::new(recording.part(index, parts))),
            ..(*self.shape).clone()
        };
        Plan {
            shape: Arc::new(shape),
            abuses: AbuseSequence { size: self.abuses.size / parts as f64, ..self.abuses.clone() },
            connections: share(self.connections),
            clients: share(self.clients),
            rate: self.rate.as_ref().map(|rate| rate.part(1.0 / parts as f64)),
            total: if self.total == u64::MAX {
                u64::MAX
            } else {
                (self.total + (parts - 1 - index) as u64) / parts as u64
            },
            seed: self.seed.wrapping_add((index as u64) << 32),
            ..self.clone()
        }
    }

    /// Runs the plan and returns the duration of the measurement. Calls `tick` with the measurements of each second,
    /// and at the end with the rest.
    pub async fn run(&self, target: &Target, mut tick: impl FnMut(&Interval)) -> anyhow::Result<f64> {
        // The clients that list everything run at low priority and on their own connections, as if the bystander had
        // its own machine.
        let elsewhere = (self.scenario == Scenario::Storm).then(SeparateRuntime::new).transpose()?;
        let here = Handle::current();
        let runtime = elsewhere.as_ref().map_or(&here, SeparateRuntime::handle);
        let setup = async {
            let connections: Arc<[Connection]> = {
                let (target, count) = (target.clone(), self.connections);
                runtime.spawn(async move { target.connect(count).await }).await??.into()
            };
            let bystanders: Arc<[Connection]> =
                if elsewhere.is_some() { target.connect(1).await?.into() } else { Arc::clone(&connections) };
            // Watchers are created before the load begins, so the time for that is not measured.
            let mut watchers = None;
            if self.scenario.watches() {
                watchers = Some(Watchers::create(self.scenario, &self.shape, &connections).await?);
            }
            Ok((connections, bystanders, watchers))
        };
        let (connections, bystanders, mut watchers) = target.while_responsive(self.setup_timeout(), setup).await?;
        let (meter, clock) = (Arc::new(Meter::default()), Clock::new());
        let wait = self.begin.and_then(|begin| begin.duration_since(SystemTime::now()).ok()).unwrap_or_default();
        tokio::time::sleep(wait).await;
        let begin = Instant::now();
        let measured_from = begin + self.warm_up;
        let expected = Arc::new(ExpectedEvents::default());
        let counts_events = self.counts_events();
        if let Some(watchers) = &mut watchers {
            watchers.listen(&meter, &expected, clock, measured_from);
        }
        let misusing = (self.scenario == Scenario::Abuse).then(|| {
            tokio::spawn(self.abuses.clone().run(target.clone(), measured_from, self.duration, Arc::clone(&meter)))
        });
        let shared_target = Arc::new(target.clone());
        let (mut clients, mut background) = (JoinSet::new(), JoinSet::new());
        let (mut number, mut scheduled) = (0, Duration::ZERO);
        for flow in self.scenario.flows(&self.shape, self.clients) {
            let rate = flow.own_rate.map(Rate::constant).or_else(|| self.rate.clone());
            let schedule = match (&self.shape.recording, rate.filter(|rate| !rate.is_zero())) {
                (Some(recording), _) => Some(Schedule::at_times(recording.times())),
                (None, Some(rate)) => Some(Schedule::new(&rate, self.warm_up, self.duration)),
                (None, None) => None,
            };
            // With a total, the run ends when the other clients have sent it.
            let is_background = flow.series == BYSTANDER && self.total != u64::MAX;
            let schedule = schedule.map(|schedule| schedule.at_most(self.total));
            if let Some(schedule) = schedule.as_ref().filter(|_| !is_background) {
                scheduled = scheduled.max(schedule.end().saturating_sub(self.warm_up));
            }
            let pacer = match schedule {
                Some(schedule) => Pacer::open(schedule, begin, flow.clients),
                None => Pacer::closed(measured_from + self.duration, self.total),
            };
            let (runtime, connections) =
                if flow.series == BYSTANDER { (&here, &bystanders) } else { (runtime, &connections) };
            for client in 0..flow.clients {
                let (process, processes) = self.shape.process;
                let place = (client * processes + process, flow.clients * processes);
                let mut worker = Worker::new(&self.shape, connections, number, self.seed, place);
                let (pacer, meter, limit, flow) = (Arc::clone(&pacer), Arc::clone(&meter), self.timeout, flow.clone());
                let abuses =
                    (misusing.is_some() && flow.series == BYSTANDER).then(|| (self.abuses.clone(), self.duration));
                let own = number;
                let tasks = if is_background { &mut background } else { &mut clients };
                let expected = counts_events.then(|| Arc::clone(&expected));
                let target = Arc::clone(&shared_target);
                let task = async move {
                    let mut has_timed_out = false;
                    while let (free_since, Some(slot)) = (Instant::now(), pacer.next().await) {
                        let is_late = slot.intended.elapsed() > LATE;
                        let since_epoch = clock.since_epoch(slot.intended);
                        let expected = expected.as_ref().filter(|_| slot.intended >= measured_from);
                        if let Some(expected) = expected {
                            expected.sent(since_epoch);
                        }
                        // A frozen target would make the run wait for each overdue request in turn.
                        let is_hopeless = has_timed_out && pacer.is_schedule_over() && slot.intended.elapsed() > limit;
                        let outcome = match is_hopeless {
                            true => None,
                            false => {
                                timeout(limit, worker.act_as_user(&target, flow.action, slot, since_epoch)).await.ok()
                            }
                        };
                        has_timed_out = outcome.is_none();
                        if slot.intended < measured_from {
                            continue;
                        }
                        if let (Some(expected), Some(Ok(_))) = (expected, &outcome) {
                            expected.answered(since_epoch, worker.heard_by);
                        }
                        if is_late {
                            meter.late(own, free_since > slot.intended);
                        }
                        let beside = abuses
                            .as_ref()
                            .and_then(|(abuses, run)| abuses.series_at(slot.intended - measured_from, *run))
                            .filter(|_| !matches!(outcome, Some(Err(_))));
                        if let Some(series) = beside {
                            meter.record(own, series, slot.intended.elapsed());
                        }
                        match outcome {
                            Some(Ok(other)) => meter.record(own, other.unwrap_or(flow.series), slot.intended.elapsed()),
                            Some(Err(status)) => meter.fail(own, flow.series, Failure::from(&status)),
                            None => {
                                let text = format!("no answer within {limit:?}");
                                let failure = Failure { code: "(none)".to_owned(), text };
                                meter.give_up(own, flow.series, slot.intended.elapsed(), failure);
                            }
                        }
                    }
                };
                tasks.spawn_on(task, runtime);
                number += 1;
            }
        }
        let mut next_tick = measured_from + TICK;
        loop {
            let wait = tokio::time::sleep_until(next_tick.into());
            let is_done = tokio::select! {
                () = async { while clients.join_next().await.is_some() {} } => true,
                () = wait => false,
            };
            if is_done {
                break;
            }
            tick(&meter.drain());
            next_tick += TICK;
        }
        drop(background);
        if let Some(misusing) = misusing {
            misusing.await.context("the abuse panicked")?.context("the abuse")?;
        }
        // A rate counts the pause after the last request too.
        let elapsed = measured_from.elapsed().max(scheduled).as_secs_f64();
        if counts_events {
            self.wait_for_events(&expected, &meter, clock).await;
        } else if watchers.is_some() {
            tokio::time::sleep(EVENTS_FOLLOW).await;
        }
        drop(watchers);
        tick(&meter.drain());
        Ok(elapsed)
    }

    /// Waits until every watcher has received every put, but not longer than the timeout. Missing events count as
    /// failed.
    async fn wait_for_events(&self, expected: &ExpectedEvents, meter: &Meter, clock: Clock) {
        let until = Instant::now() + self.timeout;
        while Instant::now() < until && !expected.missing().is_empty() {
            tokio::time::sleep(EVENTS_LOOK).await;
        }
        let now = clock.since_epoch(Instant::now());
        for (at, count) in expected.missing() {
            for _ in 0..count {
                let text = format!("an event did not come within {:?}", self.timeout);
                let failure = Failure { code: "(none)".to_owned(), text };
                meter.give_up(0, EVENT, now.saturating_sub(at), failure);
            }
        }
    }
}
