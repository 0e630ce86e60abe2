//! The times at which requests are sent.
//!
//! A schedule assigns a time to each request, independent of the responses. If a client is late, the request keeps its
//! scheduled time, and its latency counts from there. This avoids coordinated omission.

use std::{fmt, str::FromStr, sync::Arc, time::Duration};

/// Requests a second over the duration of a run.
#[derive(Clone, Debug, PartialEq)]
pub struct Rate(Vec<Step>);

/// A part of the run. All parts have the same length.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Step {
    from: f64,
    to: f64,
}

impl Rate {
    /// Creates a rate that stays the same.
    pub fn constant(per_second: f64) -> Rate {
        Rate(vec![Step { from: per_second, to: per_second }])
    }

    /// Returns the same rate scaled by `share`.
    pub fn part(&self, share: f64) -> Rate {
        Rate(self.0.iter().map(|step| Step { from: step.from * share, to: step.to * share }).collect())
    }

    /// Returns true if the rate never changes.
    pub fn is_constant(&self) -> bool {
        self.0.iter().all(|step| step.from == self.0[0].from && step.to == step.from)
    }

    /// Describes the rate for people, who would read the steps `2,500/s` as one number.
    pub fn describe(&self) -> String {
        self.to_string().replace(',', "/s, then ")
    }

    /// Returns true if the rate is always zero.
    pub fn is_zero(&self) -> bool {
        self.0.iter().all(|step| step.from == 0.0 && step.to == 0.0)
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let step = |Step { from, to }: &Step| if from == to { format!("{to}") } else { format!("{from}..{to}") };
        write!(f, "{}/s", self.0.iter().map(step).collect::<Vec<_>>().join(","))
    }
}

/// Parses `2000`, `2000/s`, `100..5000` for a rising rate, or `500,1000,2000` for parts of equal length.
impl FromStr for Rate {
    type Err = String;

    fn from_str(text: &str) -> Result<Rate, String> {
        let number = |text: &str| {
            let text = text.trim();
            let (number, seconds) = match text.split_once('/') {
                None | Some((_, "s")) => (text.trim_end_matches("/s"), 1.0),
                Some((number, "m")) => (number, 60.0),
                Some(_) => return Err(format!("{text} is no rate; write 2000/s or 100/m")),
            };
            match number.parse::<f64>() {
                Ok(rate) if rate.is_finite() && (0.0..=1e9).contains(&rate) => Ok(rate / seconds),
                _ => Err(format!("{text} is no rate; write 2000/s, 100..5000 to climb, or 500,1000,2000 for steps")),
            }
        };
        let step = |text: &str| match text.split_once("..") {
            Some((from, to)) => Ok(Step { from: number(from)?, to: number(to)? }),
            None => number(text).map(|rate| Step { from: rate, to: rate }),
        };
        if text.split(',').skip(1).any(|step| matches!(step.as_bytes(), [b'0', b'0'..=b'9', ..])) {
            return Err(format!("{text} is no rate; commas separate steps, so write 1000/s for a thousand"));
        }
        text.split(',').map(step).collect::<Result<_, String>>().map(Rate)
    }
}

/// The times of all requests in a run.
#[derive(Clone, Debug)]
pub struct Schedule {
    times: Times,
    total: u64,
    end: Duration,
}

#[derive(Clone, Debug)]
enum Times {
    /// Computed from a rate.
    Rate(Vec<Part>),
    /// One time for each request, in ascending order.
    Each(Arc<[Duration]>),
}

#[derive(Clone, Copy, Debug)]
struct Part {
    begin: f64,
    length: f64,
    step: Step,
    /// The number of requests before this part.
    before: f64,
}

impl Part {
    fn count(&self, elapsed: f64) -> f64 {
        let elapsed = elapsed.clamp(0.0, self.length);
        let climb = (self.step.to - self.step.from) / self.length;
        self.step.from * elapsed + climb * elapsed * elapsed / 2.0
    }
}

impl Schedule {
    /// Creates the schedule of a warm-up at the first rate, followed by the run.
    pub fn new(rate: &Rate, warm_up: Duration, run: Duration) -> Schedule {
        let first = rate.0[0];
        let idle = if first.from > 0.0 { first.from } else { first.to };
        let mut parts = vec![];
        let (mut begin, mut before) = (0.0, 0.0);
        let mut add = |step: Step, length: f64| {
            if length > 0.0 {
                let part = Part { begin, length, step, before };
                begin += length;
                before += part.count(length);
                parts.push(part);
            }
        };
        add(Step { from: idle, to: idle }, warm_up.as_secs_f64());
        for step in &rate.0 {
            add(*step, run.as_secs_f64() / rate.0.len() as f64);
        }
        Schedule { times: Times::Rate(parts), total: before.round() as u64, end: warm_up + run }
    }

    /// Creates a schedule from times in ascending order.
    pub fn at_times(times: impl Iterator<Item = Duration>) -> Schedule {
        let times: Arc<[Duration]> = times.collect();
        Schedule {
            total: times.len() as u64,
            end: times.last().copied().unwrap_or_default(),
            times: Times::Each(times),
        }
    }

    /// Returns the total number of requests.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Limits the schedule to `total` requests.
    pub fn at_most(self, total: u64) -> Schedule {
        if total < self.total { Schedule { total, end: self.at(total), ..self } } else { self }
    }

    /// Returns the time that the schedule covers. It includes the pause after the last request.
    pub fn end(&self) -> Duration {
        self.end
    }

    /// Returns how many requests are due after this time.
    pub fn due(&self, elapsed: Duration) -> u64 {
        let parts = match &self.times {
            Times::Rate(parts) => parts,
            Times::Each(times) => return (times.partition_point(|at| *at <= elapsed) as u64).min(self.total),
        };
        let past = parts.iter().map(|part| part.count(elapsed.as_secs_f64() - part.begin)).sum::<f64>().floor() as u64;
        // The first request is due at once, and so is that at the beginning of a step. But a step may be a pause.
        (past + u64::from(self.at(past) <= elapsed)).min(self.total)
    }

    /// Returns the time of a request. The first request is number 0.
    pub fn at(&self, request: u64) -> Duration {
        let parts = match &self.times {
            Times::Rate(parts) => parts,
            Times::Each(times) => return times[usize::try_from(request).expect("it is one of them")],
        };
        let request = request as f64;
        let part = parts.iter().rev().find(|part| part.before <= request);
        let Some(Part { begin, length, step, before }) = part else { return Duration::ZERO };
        let (rest, climb) = (request - before, (step.to - step.from) / length);
        // Solves from·t + climb·t²/2 = rest in a form that also works for a climb of 0.
        let root = (step.from * step.from + 2.0 * climb * rest).max(0.0).sqrt();
        let elapsed = if rest == 0.0 { 0.0 } else { 2.0 * rest / (step.from + root) };
        Duration::from_secs_f64(begin + elapsed.min(*length))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn schedule(rate: &str, warm_up: u32, run: u32) -> Schedule {
        Schedule::new(&rate.parse().expect("a rate"), warm_up * SECOND, run * SECOND)
    }

    #[test]
    fn a_constant_rate_is_evenly_spaced() {
        let schedule = schedule("4/s", 0, 10);
        assert_eq!(schedule.total(), 40);
        assert_eq!((schedule.at(0), schedule.at(1), schedule.at(39)), (Duration::ZERO, SECOND / 4, SECOND * 39 / 4));
        assert_eq!((schedule.due(Duration::ZERO), schedule.due(SECOND), schedule.due(SECOND * 99)), (1, 5, 40));
    }

    #[test]
    fn a_schedule_lasts_beyond_its_last_request() {
        assert_eq!(schedule("100,0", 1, 4).at_most(u64::MAX).end(), 5 * SECOND);
        assert_eq!(schedule("2/s", 0, 1000).at_most(4).end(), 2 * SECOND);
    }

    #[test]
    fn a_thousands_separator_is_refused_or_shown_as_steps() {
        assert!("1,000/s".parse::<Rate>().is_err_and(|error| error.contains("write 1000/s")));
        let described = |rate: &str| rate.parse::<Rate>().expect(rate).describe();
        assert_eq!(described("2,500/s"), "2/s, then 500/s");
        assert_eq!(described("1,0,0.5"), "1/s, then 0/s, then 0.5/s");
    }

    #[test]
    fn a_ramp_sends_the_right_total_at_shrinking_intervals() {
        let schedule = schedule("0..100", 0, 10);
        assert_eq!(schedule.total(), 500);
        assert!(schedule.at(1) > schedule.at(499) - schedule.at(498));
        assert!((schedule.at(125).as_secs_f64() - 5.0).abs() < 0.01, "a quarter is sent in the first half");
    }

    #[test]
    fn due_times_and_due_counts_agree() {
        for rate in ["1000", "0..1000", "1000..10", "10,1000,50..60", "60/m"] {
            let schedule = schedule(rate, 2, 9);
            for request in (0..schedule.total()).step_by(7) {
                let due = schedule.due(schedule.at(request) + Duration::from_micros(1));
                assert!((request..=request + 2).contains(&due), "{rate}: {request} is due among {due}");
            }
        }
    }

    #[test]
    fn no_request_is_due_in_a_pause() {
        let schedule = schedule("0,2,0,2", 0, 4);
        let due = [500, 1000, 1500, 2500, 3000].map(|millis| schedule.due(Duration::from_millis(millis)));
        assert_eq!(due, [0, 1, 2, 2, 3]);
    }

    #[test]
    fn times_that_were_recorded_are_kept() {
        let schedule = Schedule::at_times([0, 2, 2, 5].into_iter().map(Duration::from_secs));
        let due = [0, 1, 2, 4, 5, 9].map(|seconds| schedule.due(Duration::from_secs(seconds)));
        assert_eq!((schedule.total(), due), (4, [1, 1, 3, 3, 4, 4]));
        assert_eq!((schedule.at(2), schedule.at(3)), (SECOND * 2, SECOND * 5));
    }

    #[test]
    fn an_invalid_rate_is_refused_with_examples() {
        for text in ["", "fast", "1/h", "-5", "1..x", "1e99"] {
            let error = text.parse::<Rate>().expect_err(text);
            assert!(error.contains("write"), "{error}");
        }
    }

    #[test]
    fn parts_of_a_rate_make_the_whole() {
        let rate: Rate = "100..200".parse().expect("a rate");
        let part = Schedule::new(&rate.part(0.25), Duration::ZERO, SECOND * 4);
        assert_eq!(part.total() * 4, Schedule::new(&rate, Duration::ZERO, SECOND * 4).total());
    }
}
