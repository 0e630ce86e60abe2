//! Collects latencies and failures during a run, and adds them up.

use std::{borrow::Cow, collections::BTreeMap, error::Error as _, iter, sync::Mutex, time::Duration};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::scenario::BYSTANDER;

/// Range: one microsecond to ten minutes. Precision: three digits.
fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1_000, 600_000_000_000, 3).expect("these bounds are right")
}

/// The series of watch events.
pub const EVENT: &str = "event";

/// The prefix of series that contain operations of another series again. They are grouped by the abuse that ran at the
/// time.
pub const BESIDE: &str = "beside ";

/// The number of parts of a meter. With several parts, clients rarely wait for the same lock.
const STRIPES: usize = 8;

/// Latencies of one kind of operation, in nanoseconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "Vec<(u64, u64)>", into = "Vec<(u64, u64)>")]
pub struct Latencies(pub Histogram<u64>);

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies(histogram())
    }
}

impl From<Vec<(u64, u64)>> for Latencies {
    fn from(counts: Vec<(u64, u64)>) -> Latencies {
        let mut latencies = Latencies::default();
        counts.into_iter().for_each(|(value, count)| latencies.0.saturating_record_n(value, count));
        latencies
    }
}

impl From<Latencies> for Vec<(u64, u64)> {
    fn from(latencies: Latencies) -> Vec<(u64, u64)> {
        latencies.0.iter_recorded().map(|at| (at.value_iterated_to(), at.count_at_value())).collect()
    }
}

impl Latencies {
    pub fn record(&mut self, latency: Duration) {
        self.0.saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Adds the latencies of `other`.
    pub fn add(&mut self, other: &Latencies) {
        self.0.add(&other.0).expect("all have the same bounds");
    }

    /// Returns the latency at this percentile.
    pub fn percentile(&self, percent: f64) -> Duration {
        Duration::from_nanos(self.0.value_at_quantile(percent / 100.0))
    }

    pub fn max(&self) -> Duration {
        Duration::from_nanos(self.0.max())
    }
}

/// Errors with the same code and text are counted together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Failure {
    pub code: String,
    /// The start of the error's message.
    pub text: String,
}

/// The most different errors in an interval. Some texts differ each time, and a report cannot list them all.
const FAILURES: usize = 100;

impl From<&Status> for Failure {
    fn from(status: &Status) -> Failure {
        // The message of a failed connection is only "transport error".
        let cause = iter::successors(status.source(), |error| (*error).source()).last().map(ToString::to_string);
        let text = match cause.filter(|cause| !status.message().contains(cause)) {
            Some(cause) => format!("{}: {cause}", status.message()),
            None => status.message().to_owned(),
        };
        Failure { code: format!("{:?}", status.code()), text: text.chars().take(200).collect() }
    }
}

/// The measurements of one interval.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Interval {
    /// Latencies by kind of operation. An operation that timed out counts with its age.
    pub series: BTreeMap<String, Latencies>,
    /// The number of those that timed out.
    pub given_up: BTreeMap<String, u64>,
    /// Failed operations by error.
    #[serde(with = "failures")]
    pub failures: BTreeMap<Failure, u64>,
    /// The number of those that were the bystander's.
    #[serde(default)]
    pub bystander_failed: u64,
    /// Counts of unmeasured clients, by name.
    #[serde(default)]
    pub counts: BTreeMap<String, u64>,
    /// Operations that were sent more than a millisecond late, because all clients were waiting or this machine was
    /// busy.
    pub late: u64,
    /// Those of the late ones for which no client was free.
    pub queued: u64,
}

impl Interval {
    /// Adds the measurements of `other`.
    pub fn add(&mut self, other: &Interval) {
        for (name, latencies) in &other.series {
            self.series.entry(name.clone()).or_default().add(latencies);
        }
        for (name, count) in &other.given_up {
            *self.given_up.entry(name.clone()).or_default() += count;
        }
        for (failure, count) in &other.failures {
            self.count_failures(failure.clone(), *count);
        }
        for (name, count) in &other.counts {
            *self.counts.entry(name.clone()).or_default() += count;
        }
        self.bystander_failed += other.bystander_failed;
        self.late += other.late;
        self.queued += other.queued;
    }

    fn count_failure(&mut self, series: &str, failure: Failure) {
        self.bystander_failed += u64::from(series == BYSTANDER);
        self.count_failures(failure, 1);
    }

    fn count_failures(&mut self, failure: Failure, count: u64) {
        let is_known = self.failures.len() < FAILURES || self.failures.contains_key(&failure);
        let failure = if is_known { failure } else { Failure { text: "(and other texts)".to_owned(), ..failure } };
        *self.failures.entry(failure).or_default() += count;
    }

    /// Returns the number of successful operations.
    pub fn answered(&self) -> u64 {
        self.series.keys().filter(|name| is_operation(name)).map(|name| self.answered_of(name)).sum()
    }

    /// Returns the latencies of all kinds of operations together.
    pub fn all_latencies(&self) -> Latencies {
        let mut all = Latencies::default();
        let operations = self.series.iter().filter(|(name, _)| is_operation(name));
        operations.for_each(|(_, latencies)| all.add(latencies));
        all
    }

    /// Returns the number of successful operations of one kind.
    pub fn answered_of(&self, series: &str) -> u64 {
        let all = self.series.get(series).map_or(0, |latencies| latencies.0.len());
        all - self.given_up.get(series).copied().unwrap_or(0)
    }

    pub fn failed(&self) -> u64 {
        self.failures.values().sum()
    }

    /// Returns the number of failures that may belong to a series. Only those of the bystander are told apart.
    pub fn failed_of(&self, series: &str) -> u64 {
        match series {
            BYSTANDER => self.bystander_failed,
            _ if series.starts_with(BESIDE) => self.failed(),
            _ => self.failed() - self.bystander_failed,
        }
    }

    /// Returns the number of operations, successful or not.
    pub fn sent(&self) -> u64 {
        self.answered() + self.failed() - self.missing_events()
    }

    /// Returns the part of the operations that failed, or the part of the watch events that are missing if that is
    /// larger. They are not added up, because one write has many events.
    pub fn failed_share(&self) -> f64 {
        let share = |good: u64, all: u64| (all - good) as f64 / all.max(1) as f64;
        let events = self.answered_of(EVENT);
        share(self.answered(), self.sent()).max(share(events, events + self.missing_events()))
    }

    fn missing_events(&self) -> u64 {
        self.given_up.get(EVENT).copied().unwrap_or(0)
    }
}

/// Returns false for the series of watch events, and for series that repeat the operations of another.
fn is_operation(series: &str) -> bool {
    series != EVENT && !series.starts_with(BESIDE)
}

/// JSON keys must be strings, so the map is written as a list.
mod failures {
    use std::collections::BTreeMap;

    use serde::{Deserialize as _, Deserializer, Serializer};

    use super::Failure;

    pub fn serialize<S: Serializer>(failures: &BTreeMap<Failure, u64>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(failures)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<Failure, u64>, D::Error> {
        Ok(Vec::<(Failure, u64)>::deserialize(from)?.into_iter().collect())
    }
}

/// Collects the measurements of all clients in a run.
#[derive(Debug, Default)]
pub struct Meter {
    stripes: [Mutex<Stripe>; STRIPES],
}

#[derive(Debug, Default)]
struct Stripe {
    series: BTreeMap<Cow<'static, str>, Latencies>,
    rest: Interval,
}

impl Meter {
    /// Records a successful operation.
    pub fn record(&self, client: usize, series: impl Into<Cow<'static, str>>, latency: Duration) {
        let series = series.into();
        self.stripe(client, |stripe| stripe.series.entry(series).or_default().record(latency));
    }

    /// Records a failed operation.
    pub fn fail(&self, client: usize, series: &str, failure: Failure) {
        self.stripe(client, |stripe| stripe.rest.count_failure(series, failure));
    }

    /// Records an operation that timed out. Its age counts as its latency: percentiles of successful operations alone
    /// would look best when almost nothing succeeds.
    pub fn give_up(&self, client: usize, series: &'static str, age: Duration, failure: Failure) {
        self.record(client, series, age);
        self.stripe(client, |stripe| {
            *stripe.rest.given_up.entry(series.to_owned()).or_default() += 1;
            stripe.rest.count_failure(series, failure);
        });
    }

    /// Adds to a count of unmeasured clients.
    pub fn count(&self, name: &str, count: u64) {
        self.stripe(0, |stripe| *stripe.rest.counts.entry(name.to_owned()).or_default() += count);
    }

    /// Records an operation that was sent late.
    pub fn late(&self, client: usize, was_queued: bool) {
        self.stripe(client, |stripe| {
            stripe.rest.late += 1;
            stripe.rest.queued += u64::from(was_queued);
        });
    }

    fn stripe(&self, client: usize, change: impl FnOnce(&mut Stripe)) {
        change(&mut self.stripes[client % STRIPES].lock().expect("nothing panics under this lock"));
    }

    /// Returns the measurements since the last call.
    pub fn drain(&self) -> Interval {
        let mut all = Interval::default();
        for stripe in &self.stripes {
            let stripe = std::mem::take(&mut *stripe.lock().expect("nothing panics under this lock"));
            all.add(&stripe.rest);
            for (name, latencies) in stripe.series {
                all.series.entry(name.into_owned()).or_default().add(&latencies);
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measurements_are_drained_once_and_survive_serialization() {
        let meter = Meter::default();
        for client in 0..100 {
            meter.record(client, "put", Duration::from_micros(100 + client as u64));
            meter.fail(client, "put", Failure::from(&Status::unavailable("gone")));
        }
        let drained = meter.drain();
        assert_eq!((drained.answered(), drained.failed()), (100, 100));
        assert_eq!((meter.drain().answered(), drained.failures.len()), (0, 1));
        let text = serde_json::to_string(&drained).expect("an interval can be written");
        let again: Interval = serde_json::from_str(&text).expect("and read");
        assert_eq!(again.series["put"].0, drained.series["put"].0);
        assert_eq!(again.failures, drained.failures);
    }

    #[test]
    fn an_abandoned_request_counts_as_a_failure_with_its_latency() {
        let meter = Meter::default();
        meter.record(1, "put", Duration::from_millis(1));
        let failure = Failure { code: "(none)".to_owned(), text: "no answer".to_owned() };
        meter.give_up(1, "put", Duration::from_secs(9), failure);
        let mut all = Interval::default();
        all.add(&meter.drain());
        assert_eq!((all.answered(), all.answered_of("put"), all.failed()), (1, 1, 1));
        assert!(all.series["put"].percentile(99.0) >= Duration::from_secs(8), "{:?}", all.series["put"].max());
    }

    #[test]
    fn events_do_not_hide_failed_writes_and_writes_do_not_hide_missing_events() {
        let share = |failed_puts: u32, missing_events: u32| {
            let (meter, failure) = (Meter::default(), Failure::from(&Status::unavailable("gone")));
            (failed_puts..10).for_each(|_| meter.record(0, "put", Duration::from_millis(1)));
            (0..failed_puts).for_each(|_| meter.fail(0, "put", failure.clone()));
            (missing_events..1_000).for_each(|_| meter.record(0, EVENT, Duration::from_millis(1)));
            (0..missing_events).for_each(|_| meter.give_up(0, EVENT, Duration::from_secs(1), failure.clone()));
            let all = meter.drain();
            assert_eq!(all.sent(), 10);
            all.failed_share()
        };
        assert_eq!([share(0, 0), share(5, 0), share(0, 250), share(1, 250)], [0.0, 0.5, 0.25, 0.25]);
    }

    #[test]
    fn a_failure_names_its_cause() {
        let mut status = Status::unknown("transport error");
        status.set_source(std::sync::Arc::new(std::io::Error::other("certificate required")));
        assert_eq!(Failure::from(&status).text, "transport error: certificate required");
    }

    #[test]
    fn distinct_error_texts_use_bounded_memory() {
        let mut interval = Interval::default();
        for n in 0..10_000 {
            interval.count_failures(Failure { code: "Unknown".to_owned(), text: format!("request {n}") }, 1);
        }
        assert_eq!((interval.failed(), interval.failures.len()), (10_000, FAILURES + 1));
    }
}
