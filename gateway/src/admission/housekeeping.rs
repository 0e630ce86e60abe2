//! The periodic work of admission, which no request waits for.

use std::time::Duration;

use forebay_policies::accounting::PARTS;
use tokio::time::{self, MissedTickBehavior};

use super::{Admission, AdmissionState, policy_file::PolicyFile};
use crate::{clock::now, reporting::WINDOW};

/// The time between two updates of the gauges, and between two reads of the policy file.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Admission {
    /// Reloads the policy when the file changes, and updates gauges and the log, for as long as the future is polled.
    ///
    /// If the file cannot be used, the last good policy stays in force, and the log and a metric report the error.
    pub async fn run(&self, file: Option<PolicyFile>) {
        let reloads = async {
            let Some(mut file) = file else { return };
            let mut polls = polls();
            loop {
                polls.tick().await;
                self.reload_if_changed(&mut file).await;
            }
        };
        // A file that hangs must not stop these.
        let reports = async {
            let (mut polls, mut window_parts) = (polls(), time::interval(WINDOW / PARTS as u32));
            loop {
                tokio::select! {
                    _ = polls.tick() => self.0.update_gauges(),
                    _ = window_parts.tick() => {
                        self.0.reporter.end_window_part().await;
                        self.0.reporter.log_refusal_summaries();
                    }
                }
            }
        };
        tokio::join!(reloads, reports);
    }
}

fn polls() -> time::Interval {
    let mut polls = time::interval(POLL_INTERVAL);
    polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    polls
}

impl AdmissionState {
    /// Updates the gauges.
    fn update_gauges(&self) {
        let active_policy = self.active_policy.load();
        let recorded = self.reporter.recorder.covered(now());
        self.metrics.recorded_seconds.set(i64::try_from(recorded.as_secs()).unwrap_or(i64::MAX));
        self.metrics.memory_held.set(i64::try_from(self.memory.reserved_bytes()).unwrap_or(i64::MAX));
        self.metrics.set_seats("read", active_policy.reads.seats());
        self.metrics.set_seats("write", active_policy.writes.seats());
    }
}
