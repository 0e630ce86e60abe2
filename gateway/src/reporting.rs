//! Reports calls and refusals to the operator: in the accounting, the traffic recorder, the tap, the metrics and the
//! log. No decision about a request depends on these reports. `operator` shows them.

pub(crate) mod recent;
mod refusal_log;
pub(crate) mod tap;
mod tap_subscribers;
pub(crate) mod traffic_recorder;

use std::time::Duration;

use forebay_edge::{Response, grpc, log_limiter::ALREADY_LIMITED};
use forebay_policies::{
    ActualCost, ClientName, Policy, Request, Rpc,
    accounting::{Accounting, RequestSums},
    prefix,
};
use forebay_proto::KeyRange;
use parking_lot::{Mutex, MutexGuard};
use tokio::{task, time::Instant};
use tonic::Code;

use self::{
    recent::{ClientLoads, RecentActivity},
    refusal_log::{RefusalLog, RefusalSummary},
    tap_subscribers::TapSubscribers,
    traffic_recorder::{StreamId, TrafficEntry, TrafficOutcome, TrafficRecorder},
};
use crate::{
    admission::{
        metrics::AdmissionMetrics,
        refusal::{Refusal, RefusalReport},
    },
    clock::now,
    request::admitted::AdmittedRequest,
};

/// The time that each window of the accounting covers.
pub(crate) const WINDOW: Duration = Duration::from_secs(10);
/// Rows of the accounting. Each row has one client, prefix and method.
const ROWS: usize = 4096;
/// Rows of the accounting that are updated at once. Every request needs the same lock, so this must take far less than
/// 100 microseconds.
const ROWS_AT_ONCE: usize = 128;
/// The number of slashes in the prefixes of the accounting, such as `/registry/pods/default/`.
const ACCOUNT_DEPTH: u8 = 4;
/// Bytes that HTTP/2 needs for a call in addition to its messages: frame headers, and indexed header fields. They are
/// added so that the accounting agrees with the bytes on the wire.
const HTTP2_OVERHEAD_BYTES: u64 = 87;

/// An open stream is added to the accounting with its first data after this time, or when it has sent so many bytes.
/// Counting each message would slow watches down.
const STREAM_COUNT_INTERVAL: Duration = Duration::from_secs(1);
const STREAM_UNCOUNTED_BYTES_MAX: u64 = 64 << 10;

/// A stream that is open.
#[derive(Clone, Copy)]
pub(crate) struct OpenStream {
    id: StreamId,
    /// The part of its responses that the accounting has, and the time of the last addition.
    counted: ActualCost,
    counted_at: Instant,
}

/// The outcome of an admitted call.
pub(crate) struct CallEnd<'a> {
    pub(crate) began: std::time::Instant,
    pub(crate) ended: std::time::Instant,
    pub(crate) code: Code,
    /// True if the call failed for lack of a member or a leader.
    pub(crate) is_unserved: bool,
    pub(crate) actual: ActualCost,
    /// The number of keys in the range, if the response states it.
    pub(crate) count: Option<u64>,
    /// The refusal, if a lower layer of the gateway refused the call.
    pub(crate) refusal: Option<&'a RefusalReport>,
    /// The result of [`Reporter::report_open_stream`], if the call is a stream.
    pub(crate) stream: Option<OpenStream>,
}

/// The receiver of all reports.
pub(crate) struct Reporter {
    /// The load of each client, prefix and method.
    pub(crate) accounting: Mutex<Accounting>,
    /// The load and the refusals of the last hour.
    pub(crate) recent: Mutex<RecentActivity>,
    /// The requests of the last hour, to try other policies on them.
    pub(crate) recorder: TrafficRecorder,
    /// Receives every request that has ended, for the operator's tap.
    pub(crate) tap: TapSubscribers,
    /// A request that takes at least this long is slow.
    slow: Duration,
    refusals: Mutex<RefusalLog>,
    metrics: AdmissionMetrics,
}

impl Reporter {
    /// Creates a reporter that logs requests which take `slow` or longer.
    pub(crate) fn new(slow: Duration, metrics: AdmissionMetrics) -> Reporter {
        Reporter {
            accounting: Mutex::new(Accounting::new(ROWS)),
            recent: Mutex::default(),
            recorder: TrafficRecorder::new(now()),
            tap: TapSubscribers::default(),
            slow,
            refusals: Mutex::default(),
            metrics,
        }
    }

    /// Reports a stream that was admitted.
    pub(crate) fn report_open_stream(&self, admitted: &AdmittedRequest, began: Instant) -> OpenStream {
        let id = self.recorder.open(&traffic_entry(admitted, &admitted.request()), began.into_std());
        OpenStream { id, counted: ActualCost::default(), counted_at: began }
    }

    /// Reports all that an open stream has sent so far.
    pub(crate) fn report_stream_data(&self, admitted: &AdmittedRequest, stream: &mut OpenStream, sent: ActualCost) {
        let (objects, bytes) = (sent.objects - stream.counted.objects, sent.bytes - stream.counted.bytes);
        let now = Instant::now();
        if bytes < STREAM_UNCOUNTED_BYTES_MAX && now < stream.counted_at + STREAM_COUNT_INTERVAL {
            return;
        }
        (stream.counted, stream.counted_at) = (sent, now);
        let sums = RequestSums { objects, bytes, ..RequestSums::default() };
        self.count(&admitted.policy.policy, &admitted.request(), sums, None);
    }

    /// Reports an admitted call that has ended.
    pub(crate) fn report_call(&self, admitted: &AdmittedRequest, request: &Request<'_>, end: CallEnd<'_>) {
        let CallEnd { began, ended, code, is_unserved, actual, count, refusal, stream } = end;
        let duration = ended.saturating_duration_since(began);
        let sums = RequestSums {
            requests: 1,
            objects: actual.objects + u64::from(request.writes),
            bytes: request.bytes + actual.bytes,
            queued: u64::from(admitted.waits.was_queued()),
            refused: u64::from(refusal.is_some()),
        };
        // The lifetime of a stream and the wait for a lock say nothing about speed.
        let latency = (stream.is_none() && !request.rpc.waits_for_clients()).then_some(duration);
        let counted = stream.map(|stream| stream.counted).unwrap_or_default();
        let rest = RequestSums { objects: sums.objects - counted.objects, bytes: sums.bytes - counted.bytes, ..sums };
        self.count(&admitted.policy.policy, request, rest, latency);
        match stream {
            Some(stream) => self.recorder.close(stream.id, ended, actual),
            None => {
                let outcome = match refusal {
                    Some(report) => TrafficOutcome::Refused { by: &report.rule, reason: &report.reason },
                    None if is_unserved => TrafficOutcome::Unserved,
                    None => TrafficOutcome::Answered { succeeded: code == Code::Ok, actual, count },
                };
                let served = duration.saturating_sub(admitted.waits.rate_waited());
                self.recorder.add(&traffic_entry(admitted, request), began, served, outcome);
            }
        }
        self.tap.publish(|| tap::event(admitted, sums, duration, code, is_unserved, refusal, count));
        if let Some(report) = refusal {
            let client = admitted.client.name(&admitted.policy.policy.identity);
            self.report_refusal(client, admitted.rpc, request.keys, report);
        }
        if latency.is_some_and(|latency| latency >= self.slow) {
            self.log_slow_request(admitted, sums, duration, code);
        }
    }

    /// Adds a request to the accounting.
    fn count(&self, policy: &Policy, request: &Request<'_>, sums: RequestSums, duration: Option<Duration>) {
        let name = request.client.name(&policy.identity);
        let folder = prefix::reported(request.keys, ACCOUNT_DEPTH);
        let bytes = if sums.refused > 0 { sums.bytes } else { sums.bytes.max(request.scanned.bytes) };
        let sums = RequestSums { bytes: bytes + sums.requests * HTTP2_OVERHEAD_BYTES, ..sums };
        self.accounting.lock().record(name, folder, request.rpc, sums, duration);
    }

    /// The response to a refused request. `began` is the time at which its admission began.
    pub(crate) fn refuse(&self, admitted: &AdmittedRequest, refusal: &Refusal, began: Instant) -> Box<Response> {
        let response = refusal.response();
        let (policy, request) = (&admitted.policy.policy, &admitted.request());
        let sums = RequestSums { requests: 1, bytes: request.bytes, refused: 1, ..RequestSums::default() };
        self.count(policy, request, sums, None);
        let report = RefusalReport::from_headers(response.headers());
        let code = grpc::code(response.headers()).unwrap_or(Code::Unknown);
        self.tap.publish(|| tap::event(admitted, sums, began.elapsed(), code, false, report.as_ref(), None));
        if let Some(report) = report {
            let outcome = TrafficOutcome::Refused { by: &report.rule, reason: &report.reason };
            self.recorder.add(&traffic_entry(admitted, request), began.into_std(), Duration::ZERO, outcome);
            self.report_refusal(admitted.client.name(&policy.identity), admitted.rpc, request.keys, &report);
        }
        response
    }

    /// Reports a create request in a Watch stream when it arrives, because it may wait for an hour.
    pub(crate) fn report_new_watcher(&self, policy: &Policy, request: &Request<'_>) {
        self.count(policy, request, RequestSums { requests: 1, bytes: request.bytes, ..RequestSums::default() }, None);
    }

    /// Reports that a create request is refused.
    pub(crate) fn report_refused_watcher(&self, policy: &Policy, request: &Request<'_>, report: &RefusalReport) {
        self.count(policy, request, RequestSums { refused: 1, ..RequestSums::default() }, None);
        self.report_refusal(request.client.name(&policy.identity), request.rpc, request.keys, report);
    }

    /// Reports that a create request begins to wait for a rate. Its client sees only silence.
    pub(crate) fn report_waiting_watcher(&self, policy: &Policy, request: &Request<'_>, rule: &str, wait: Duration) {
        self.count(policy, request, RequestSums { queued: 1, ..RequestSums::default() }, None);
        if wait >= self.slow {
            tracing::warn!(
                client = %request.client.name(&policy.identity),
                prefix = %prefix::reported(request.keys, ACCOUNT_DEPTH).escape_ascii(),
                rule,
                rate_wait_ms = wait.as_millis() as u64,
                "a new watcher waits for the rate of its rule"
            );
        }
    }

    /// Counts and logs a refusal. This is called once for every refusal that a client receives.
    pub(crate) fn report_refusal(&self, client: ClientName<'_>, rpc: Rpc, keys: &[KeyRange], report: &RefusalReport) {
        self.metrics.refused.with_label_values(&[&*report.rule, &*report.reason]).inc();
        let folder = prefix::reported(keys, ACCOUNT_DEPTH);
        self.accounting.lock().record_refusal(client, folder, rpc, &report.rule, report.retry_after);
        self.recent.lock().refused(client, rpc, folder, report);
        let client = client.to_string();
        let first = self.refusals.lock().add(now(), client, report);
        if let Some(client) = first {
            tracing::warn!(
                target: ALREADY_LIMITED,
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
    pub(crate) fn count_shadow(&self, policy: &Policy, refusal: forebay_policies::LimitRefusal) {
        let rule = &policy.rule(refusal.rule).name;
        self.metrics.shadow_refused.with_label_values(&[rule, refusal.limit.name()]).inc();
    }

    fn log_slow_request(&self, admitted: &AdmittedRequest, sums: RequestSums, duration: Duration, code: Code) {
        let policy = &admitted.policy.policy;
        let milliseconds = |duration: Duration| duration.as_millis() as u64;
        tracing::warn!(
            client = %admitted.client.name(&policy.identity),
            rpc = %admitted.rpc,
            prefix = %prefix::reported(admitted.request().keys, ACCOUNT_DEPTH).escape_ascii(),
            rule = policy.rule(admitted.class.rule).name,
            took_ms = milliseconds(duration),
            rate_wait_ms = milliseconds(admitted.waits.rate_waited()),
            seat_wait_ms = milliseconds(admitted.waits.seat_waited()),
            memory_wait_ms = milliseconds(admitted.waits.memory_waited()),
            bytes = sums.bytes,
            objects = sums.objects,
            code = ?code,
            "slow request"
        );
    }

    /// Ends a part of the accounting's window. Requests are counted in between.
    pub(crate) async fn end_window_part(&self) {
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
    pub(crate) fn log_refusal_summaries(&self) {
        for RefusalSummary { client, refused, last } in self.refusals.lock().due(now()) {
            tracing::warn!(
                target: ALREADY_LIMITED,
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

/// Describes the request for the record of traffic.
fn traffic_entry<'a>(admitted: &'a AdmittedRequest, request: &'a Request<'a>) -> TrafficEntry<'a> {
    let summary = admitted.summary.as_ref();
    TrafficEntry {
        request,
        puts: summary.map_or(&[], |summary| &summary.puts),
        reveals_sizes: admitted.reveals_sizes(),
        rule: &admitted.policy.policy.rule(admitted.class.rule).name,
        wait_max: admitted.wait_max,
    }
}
