//! Decides about one create request: charges it to its rule, and waits for the rate and a seat.

use std::{mem, sync::Arc, time::Duration};

use forebay_policies::{
    ActualCost, ChargeDecision, Cost, Limit, Receipt, RejectReason, Request, Rpc, Scope, SeatRequest,
};
use forebay_proto::{Error, KeyRange};
use tokio::{sync::oneshot, time};

use super::WatchSession;
use crate::{
    admission::{
        Admission, WAIT_MAX, charge::sleep_while, flowcontrol::seats::Seats, refusal::RefusalReport,
        shared_rates::EXCHANGE_INTERVAL,
    },
    clock::now,
    reporting::traffic_recorder::{StreamId, TrafficEntry, TrafficOutcome},
    response::watch_scanner,
};

/// How long a create request may wait for its rate. The client waits too, or goes away.
const RATE_WAIT_MAX: Duration = Duration::from_secs(3600);
/// How far ahead a create request reserves a rate that gateways share, because a small share may grow at the next
/// exchange. One that would wait longer asks again after each exchange, which also keeps its demand known.
const SHARED_RATE_WAIT_MAX: Duration = EXCHANGE_INTERVAL.saturating_mul(2);
/// The pause after a refusal by the seat queues, before the create request tries again.
const SEAT_RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A younger stream waits for room instead of refusing a watcher. If the client has reconnected, its old stream ends
/// meanwhile. And clients that open a new stream after each refusal cannot do so in a tight loop.
const REFUSAL_AGE_MIN: Duration = Duration::from_secs(1);

/// How long a create request holds its seat at most. The gateway sees the response only when the client reads it, but
/// the upstream has sent it long before that.
const SEAT_HOLD_MAX: Duration = Duration::from_millis(500);

/// The decision about a create request.
pub(super) enum CreateOutcome {
    /// The upstream responds to it.
    Forwarded(Box<OpenWatch>),
    /// The gateway responds to it, with this reason.
    Refused(String),
}

/// A watcher that counts as open until this is dropped.
pub(super) struct OpenWatch {
    admission: Admission,
    keys: KeyRange,
    receipt: Option<Receipt>,
    /// True while the watcher would get its part of the rate back if it ended.
    returns_rate: bool,
    recorded: StreamId,
}

impl OpenWatch {
    fn new(admission: Admission, keys: KeyRange, receipt: Receipt, recorded: StreamId) -> OpenWatch {
        admission.0.watch_counts.lock().open(&keys);
        OpenWatch { admission, keys, receipt: Some(receipt), returns_rate: false, recorded }
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        if let Some(receipt) = self.receipt.take() {
            let (policy, mut accounts) =
                (&self.admission.0.active_policy.load().policy, self.admission.0.accounts.lock());
            match self.returns_rate {
                true => accounts.withdraw(now(), policy, receipt),
                false => accounts.settle(now(), policy, receipt, 0),
            }
        }
        self.admission.0.watch_counts.lock().close(&self.keys);
        self.admission.0.reporter.recorder.close(self.recorded, now(), ActualCost::default());
    }
}

impl WatchSession {
    /// Waits until a create request is admitted or refused for good.
    pub(super) async fn admit(&self, keys: KeyRange, bytes: usize) -> CreateOutcome {
        if self.has_unknown_token {
            return CreateOutcome::Refused(watch_scanner::cancel_reason(&Error::InvalidAuthToken.into()));
        }
        let shared = &self.admission.0;
        let (began, mut has_waited, mut is_counted_by_shadow) = (now(), false, false);
        let request = Request {
            keys: std::slice::from_ref(&keys),
            bytes: bytes as u64,
            ..Request::new(&self.client, Rpc::Watch)
        };
        let cost = Cost::predict(&request, None);
        shared.reporter.report_new_watcher(&shared.active_policy.load().policy, &request);
        loop {
            let policy = shared.active_policy.load_full();
            let class = policy.policy.classify(&request, &cost);
            let (wait_max, pause_max) = match policy.policy.rule(class.rule).scope {
                Scope::Gateway => (RATE_WAIT_MAX, Duration::MAX),
                // With equal pauses, a watcher that asks just after a crowd would always find the line full.
                Scope::Cluster => (SHARED_RATE_WAIT_MAX, EXCHANGE_INTERVAL.mul_f64(rand::random_range(0.5..1.0))),
            };
            let charge = shared.accounts.lock().charge(now(), &policy.policy, &class, &request, &cost, wait_max);
            if let Some(refusal) = charge.shadow
                && !mem::replace(&mut is_counted_by_shadow, true)
            {
                shared.reporter.count_shadow(&policy.policy, refusal);
            }
            let rule = policy.policy.rule(class.rule).name.clone();
            let entry = TrafficEntry {
                request: &request,
                puts: &[],
                reveals_sizes: false,
                rule: &rule,
                wait_max: RATE_WAIT_MAX,
            };
            let has_same_rates = || shared.has_rates_of(policy.policy.rule(class.rule), &request, &cost);
            let mut report_wait = |wait| {
                if !mem::replace(&mut has_waited, true) {
                    shared.reporter.report_waiting_watcher(&policy.policy, &request, &rule, wait);
                }
            };
            let (wait, receipt) = match charge.verdict {
                ChargeDecision::Pass(wait, receipt) => (wait, receipt),
                ChargeDecision::Refuse(refusal) => match (refusal.limit, refusal.retry_after) {
                    (Limit::Requests | Limit::Load, Some(after)) => {
                        report_wait(after);
                        sleep_while(after.min(pause_max), has_same_rates).await;
                        continue;
                    }
                    _ if self.opened_at.elapsed() < REFUSAL_AGE_MIN => {
                        time::sleep_until(self.opened_at + REFUSAL_AGE_MIN).await;
                        continue;
                    }
                    _ => {
                        let is_too_large = refusal.limit == Limit::RequestBytes;
                        let error = if is_too_large { Error::RequestTooLarge } else { Error::TooManyRequests };
                        let text = error.message().into();
                        let reason = refusal.limit.name().into();
                        let report = RefusalReport { rule: rule.as_str().into(), reason, retry_after: None, text };
                        let outcome = TrafficOutcome::Refused { by: &report.rule, reason: &report.reason };
                        shared.reporter.recorder.add(&entry, began, Duration::ZERO, outcome);
                        shared.reporter.report_refused_watcher(&policy.policy, &request, &report);
                        return CreateOutcome::Refused(error.message().to_owned());
                    }
                },
            };
            let recorded = shared.reporter.recorder.open(&entry, began);
            let mut open = OpenWatch::new(self.admission.clone(), keys.clone(), receipt, recorded);
            // The client may leave meanwhile. Dropping `open` then frees its place among the watches, and its turn.
            if !wait.is_zero() {
                shared.metrics.rate_wait.observe(wait.as_secs_f64());
                report_wait(wait);
                open.returns_rate = true;
                if !sleep_while(wait, has_same_rates).await {
                    continue;
                }
                open.returns_rate = false;
            }
            let flow = policy.policy.flow(class.rule, &request);
            let entry = SeatRequest { level: class.level, flow, seats: 1, bytes: 0, wait_max: WAIT_MAX };
            match take_seat(Arc::clone(&policy.reads), entry).await {
                Ok((waited, answered)) => {
                    policy.admit(class.rule);
                    shared.metrics.waited_for_seat(waited);
                    self.state.lock().seat = Some(answered);
                    return CreateOutcome::Forwarded(Box::new(open));
                }
                Err(_) => {
                    // The next attempt is charged again.
                    open.returns_rate = true;
                    drop(open);
                    time::sleep(SEAT_RETRY_PAUSE).await;
                }
            }
        }
    }
}

/// Waits for a seat. The seat is held until the returned sender is dropped, for [`SEAT_HOLD_MAX`] at most.
///
/// This runs in its own task, because the stream's task stops while the client does not read.
async fn take_seat(seats: Arc<Seats>, entry: SeatRequest) -> Result<(Duration, oneshot::Sender<()>), RejectReason> {
    let (answered, mut is_answered) = oneshot::channel();
    let (outcome_sender, outcome_receiver) = oneshot::channel();
    tokio::spawn(async move {
        let taken = tokio::select! {
            taken = seats.take(now(), entry) => taken,
            // The client has gone away.
            _ = &mut is_answered => return,
        };
        let (outcome, _seat) = match taken {
            Ok(seat) => (Ok(seat.waited), seat),
            Err(rejected) => {
                let _ = outcome_sender.send(Err(rejected));
                return;
            }
        };
        if outcome_sender.send(outcome).is_ok() {
            let _ = time::timeout(SEAT_HOLD_MAX, is_answered).await;
        }
    });
    let waited = outcome_receiver.await.unwrap_or(Err(RejectReason::TimedOut))?;
    Ok((waited, answered))
}

#[cfg(test)]
mod tests {
    use forebay_policies::{LevelId, Policy, adaptive::GradientConfig};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_create_holds_its_seat_until_its_response_or_a_timeout() {
        let seats = Seats::new(&Policy::builtin().levels, GradientConfig::default());
        let entry = SeatRequest { level: LevelId(1), flow: 1, seats: 1, bytes: 0, wait_max: RATE_WAIT_MAX };
        let take = || take_seat(Arc::clone(&seats), entry);
        let ((_, first), (_, _second)) = (take().await.unwrap(), take().await.unwrap());
        let taken_after = async |time| {
            time::sleep(time).await;
            seats.seats().1
        };
        assert_eq!(taken_after(SEAT_HOLD_MAX / 4).await, 2);
        drop(first);
        assert_eq!(taken_after(SEAT_HOLD_MAX / 4).await, 1);
        assert_eq!(taken_after(SEAT_HOLD_MAX).await, 0);
    }
}
