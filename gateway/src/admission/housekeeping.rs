//! The periodic work of admission, which no request waits for.

use std::time::Duration;

use forebay_policies::accounting::PARTS;
use parking_lot::MutexGuard;
use tokio::{
    task,
    time::{self, MissedTickBehavior},
};

use super::{
    Admission, AdmissionState, config::WINDOW, flowcontrol::seats::now, policy_file::PolicyFile,
    refusal_log::RefusalSummary,
};
use crate::operator::recent::ClientLoads;

/// The time between two updates of the gauges, and between two reads of the policy file.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Rows of the accounting that are updated at once. Every request needs the same lock, so this must take far less than
/// 100 microseconds.
const ROWS_AT_ONCE: usize = 128;

impl Admission {
    /// Reloads the policy when the file changes, and updates gauges and the log, for as long as the future is polled.
    ///
    /// If the file cannot be used, the last good policy stays in force, and the log and a metric report the error.
    pub async fn run(&self, file: Option<PolicyFile>) {
        self.remember_policy_text(file.as_ref());
        let mut polls = time::interval(POLL_INTERVAL);
        let mut window_parts = time::interval(WINDOW / PARTS as u32);
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = polls.tick() => {
                    self.0.update_gauges();
                    if let Some(file) = &file {
                        self.reload_if_changed(file).await;
                    }
                }
                _ = window_parts.tick() => {
                    self.0.end_window_part().await;
                    self.0.log_refusal_summaries();
                }
            }
        }
    }
}

impl AdmissionState {
    /// Updates the gauges.
    fn update_gauges(&self) {
        let active_policy = self.active_policy.load();
        let recorded = self.recorder.covered(now());
        self.metrics.recorded_seconds.set(i64::try_from(recorded.as_secs()).unwrap_or(i64::MAX));
        self.metrics.memory_held.set(i64::try_from(self.memory.reserved_bytes()).unwrap_or(i64::MAX));
        self.metrics.set_seats("read", active_policy.reads.seats());
        self.metrics.set_seats("write", active_policy.writes.seats());
    }

    /// Ends a part of the accounting's window. Requests are counted in between.
    async fn end_window_part(&self) {
        let is_window_over = self.accounting.lock().begin_rotation();
        let mut loads = ClientLoads::default();
        while self.update_rows(is_window_over.then_some(&mut loads)) {
            task::yield_now().await;
        }
        if is_window_over {
            let (heaviest, all) = (loads.heaviest(), self.accounting.lock().all().last);
            self.recent.lock().observe(heaviest, all);
        }
    }

    /// Updates some rows of the accounting, and adds them to `loads`. Returns false if there were no more.
    fn update_rows(&self, loads: Option<&mut ClientLoads>) -> bool {
        let mut accounting = self.accounting.lock();
        let rows = accounting.rotate_rows(ROWS_AT_ONCE);
        let has_rows = !rows.is_empty();
        if let Some(loads) = loads {
            loads.add(rows);
        }
        // Gives the lock to a waiting request, if there is one.
        MutexGuard::unlock_fair(accounting);
        has_rows
    }

    /// Logs how many more refusals there were.
    fn log_refusal_summaries(&self) {
        for RefusalSummary { client, refused, last } in self.refusals.lock().due(now()) {
            tracing::warn!(
                client,
                refused,
                rule = &*last.rule,
                reason = &*last.reason,
                retry_after_ms = last.retry_after.map(|after| after.as_millis() as u64),
                error = &*last.text,
                "refused more requests since the last log line"
            );
        }
    }
}
