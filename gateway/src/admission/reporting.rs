//! Reports refusals, slow requests and load to the log, the metrics and the operator's API.

use std::time::Duration;

use forebay_edge::{Response, grpc};
use forebay_policies::{ClientName, Policy, Rpc, accounting::RequestSums, prefix};
use parking_lot::MutexGuard;
use tokio::{task, time::Instant};
use tonic::Code;

use super::{
    ACCOUNT_DEPTH, AdmissionState,
    flowcontrol::seats::now,
    refusal::{Refusal, RefusalReport},
    refusal_log::RefusalSummary,
};
use crate::{
    operator::{recent::ClientLoads, tap, traffic_recorder::TrafficOutcome},
    request::admitted::AdmittedRequest,
};

/// Rows of the accounting that are updated at once. Every request needs the same lock, so this must take far less than
/// 100 microseconds.
const ROWS_AT_ONCE: usize = 128;

impl AdmissionState {
    /// The response to a refused request. `began` is the time at which its admission began.
    pub(super) fn refuse(&self, admitted: &AdmittedRequest, refusal: &Refusal, began: Instant) -> Box<Response> {
        let response = refusal.response();
        let (policy, request) = (&admitted.policy.policy, &admitted.request());
        let sums = RequestSums { requests: 1, bytes: request.bytes, refused: 1, ..RequestSums::default() };
        self.count(policy, request, sums, None);
        let report = RefusalReport::from_headers(response.headers());
        let code = grpc::code(response.headers()).unwrap_or(Code::Unknown);
        self.tap.publish(|| tap::event(admitted, sums, began.elapsed(), code, report.as_ref(), None));
        if let Some(report) = report {
            let outcome = TrafficOutcome::Refused { by: &report.rule, reason: &report.reason };
            self.recorder.add(&admitted.traffic_entry(request), began.into_std(), Duration::ZERO, outcome);
            self.report_refusal(admitted.client.name(&policy.identity), admitted.rpc, admitted.key(), &report);
        }
        response
    }

    /// Counts and logs a refusal. This is called once for every refusal that a client receives.
    pub(super) fn report_refusal(&self, client: ClientName<'_>, rpc: Rpc, key: &[u8], report: &RefusalReport) {
        self.metrics.refused.with_label_values(&[&*report.rule, &*report.reason]).inc();
        let folder = prefix::folder(key, ACCOUNT_DEPTH);
        self.accounting.lock().record_refusal(client, folder, rpc, &report.rule, report.retry_after);
        self.recent.lock().refused(client, rpc, folder, report);
        let client = client.to_string();
        let first = self.refusals.lock().add(now(), client, report);
        if let Some(client) = first {
            tracing::warn!(
                client,
                rpc = %rpc,
                prefix = %folder.escape_ascii(),
                rule = &*report.rule,
                reason = &*report.reason,
                retry_after_ms = report.retry_after.map(|after| after.as_millis() as u64),
                error = &*report.text,
                "refused a request"
            );
        }
    }

    /// Counts a request that a rule in Shadow mode would have refused.
    pub(super) fn count_shadow(&self, policy: &Policy, refusal: forebay_policies::LimitRefusal) {
        let rule = &policy.rule(refusal.rule).name;
        self.metrics.shadow_refused.with_label_values(&[rule, refusal.limit.name()]).inc();
    }

    /// Logs how many more refusals there were.
    pub(super) fn log_refusal_summaries(&self) {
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

    /// Logs a slow request. Under overload all requests are slow, so the number of log lines is limited.
    pub(super) fn log_slow_request(
        &self,
        admitted: &AdmittedRequest,
        sums: RequestSums,
        duration: Duration,
        code: Code,
    ) {
        if self.slow_lines.check().is_err() {
            return;
        }
        let policy = &admitted.policy.policy;
        let milliseconds = |duration: Duration| duration.as_millis() as u64;
        tracing::warn!(
            client = %admitted.client.name(&policy.identity),
            rpc = %admitted.rpc,
            prefix = %prefix::folder(admitted.key(), ACCOUNT_DEPTH).escape_ascii(),
            rule = policy.rule(admitted.class.rule).name,
            took_ms = milliseconds(duration),
            rate_wait_ms = milliseconds(admitted.waits.rate_waited()),
            seat_wait_ms = milliseconds(admitted.waits.seat_waited()),
            bytes = sums.bytes,
            objects = sums.objects,
            code = ?code,
            "slow request"
        );
    }

    /// Updates the gauges.
    pub(super) fn update_gauges(&self) {
        let active_policy = self.active_policy.load();
        let recorded = self.recorder.covered(now());
        self.metrics.recorded_seconds.set(i64::try_from(recorded.as_secs()).unwrap_or(i64::MAX));
        self.metrics.memory_held.set(i64::try_from(self.memory.reserved_bytes()).unwrap_or(i64::MAX));
        self.metrics.set_seats("read", active_policy.reads.seats());
        self.metrics.set_seats("write", active_policy.writes.seats());
    }

    /// Ends a part of the accounting's window. Requests are counted in between.
    pub(super) async fn end_window_part(&self) {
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
}
