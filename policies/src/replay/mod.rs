//! Predicts the effect of a policy: decides about recorded requests again, with the same code that decides about live
//! ones.
//!
//! The recorded times are the clock. [`Replay`] charges each request at the time of its admission and settles it when
//! it ended, so rates, bursts, flows and concurrency fill up as they did. [`ReplayedQuotas`] has the budgets of quotas.
//! [`PolicyComparison`] sums up the result by client.
//!
//! Streams that were open before the recording began arrive at its start. So they occupy the limits of their rules, and
//! are refused if there are too many.
//!
//! The replay does not predict waits for seats, because they depend on the upstream. It does not predict either how
//! clients react to a refusal.

mod comparison;
mod notes;
mod quotas;
mod stand_ins;

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

pub use comparison::{NamespaceChange, PolicyComparison, RefusalComparison, TrafficComparison};
pub use quotas::ReplayedQuotas;

use crate::{
    Accounts, Charge, ChargeDecision, Cost, ExpectedObjects, Limit, LimitRefusal, Policy, Receipt, Recording, Request,
    RequestClass, Rpc, RuleId, SizeEstimates,
    quota::Resource,
    recording::{RecordedOutcome, RecordedRequest},
};

/// Prefixes whose sizes the replay remembers.
const SIZES: usize = 20_000;
/// Requests of one rule that wait at once for others to end.
const WAITING_MAX: usize = 1_000;
/// The assumed time between two streams that were open before the recording began. After it, every rate is available
/// again, so such a stream is only refused if too many are open.
const OLD_STREAM_INTERVAL: Duration = Duration::from_secs(3600);

/// The predicted treatment of a recorded request by a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PredictedTreatment {
    pub rule: RuleId,
    pub refusal: Option<PredictedRefusal>,
    /// The refusal by a rule or quota in Shadow mode, if it were enforced.
    pub shadow: Option<PredictedRefusal>,
}

/// The part of a policy that would refuse a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum PredictedRefusal {
    Rule {
        rule: RuleId,
        limit: Limit,
    },
    Quota {
        /// The index of the quota in the policy.
        quota: usize,
        resource: Resource,
    },
}

impl PredictedRefusal {
    fn by_rule(refusal: LimitRefusal) -> PredictedRefusal {
        PredictedRefusal::Rule { rule: refusal.rule, limit: refusal.limit }
    }
}

/// A request that is being decided.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    index: usize,
    class: RequestClass,
    cost: Cost,
    /// The time until which it may wait for other requests to end.
    until: Duration,
    /// True if [`ReplayEvent::GiveUp`] is planned for this time.
    gives_up: bool,
}

/// Something that happens between two requests.
#[derive(Debug)]
enum ReplayEvent {
    /// The request ends.
    End { arrival: Arrival, receipt: Option<Receipt>, load: u64 },
    /// The request has waited for a rate and is decided again.
    Again(Arrival),
    /// The request stops waiting for others to end.
    GiveUp(Arrival),
}

/// Replays a recording under one policy.
struct Replay<'r> {
    /// The time at which the recording begins.
    start: Instant,
    recording: &'r Recording,
    policy: &'r Policy,
    accounts: Accounts,
    sizes: SizeEstimates,
    quotas: ReplayedQuotas,
    /// Answered requests that give their duration and size to refused ones, by the index of the refused request.
    stand_ins: HashMap<usize, &'r RecordedRequest>,
    /// By time, and in the order in which they were planned.
    steps: BTreeMap<(Duration, u64), ReplayEvent>,
    planned: u64,
    /// Requests that wait for others of their rule to end.
    waiting: HashMap<RuleId, VecDeque<Arrival>>,
    treatments: Vec<PredictedTreatment>,
}

/// Predicts what a policy would have done with each request of a recording. `start` may be any time. Returns `None` if
/// another thread sets `stop` before the end.
pub fn replay(
    start: Instant,
    recording: &Recording,
    policy: &Policy,
    mut quotas: ReplayedQuotas,
    stop: &AtomicBool,
) -> Option<Vec<PredictedTreatment>> {
    quotas.begin();
    let untreated = PredictedTreatment { rule: RuleId(0), refusal: None, shadow: None };
    let mut replay = Replay {
        start,
        recording,
        policy,
        accounts: Accounts::new(),
        sizes: SizeEstimates::new(SIZES),
        quotas,
        stand_ins: stand_ins::stand_ins(recording),
        steps: BTreeMap::new(),
        planned: 0,
        waiting: HashMap::new(),
        treatments: vec![untreated; recording.requests.len()],
    };
    // A gateway that has served these clients knows the sizes of what they read.
    for request in &recording.requests {
        replay.learn(request);
    }
    for (index, request) in recording.requests.iter().enumerate() {
        if stop.load(Ordering::Relaxed) {
            return None;
        }
        replay.advance(request.at);
        replay.arrive(index);
        if request.at.is_zero() && recording.shape(request).rpc.method().is_open_ended() {
            replay.start += OLD_STREAM_INTERVAL;
        }
    }
    replay.advance(recording.duration);
    Some(replay.treatments)
}

impl<'r> Replay<'r> {
    /// A recorded request and its attributes. They do not borrow the replay.
    fn recorded(&self, index: usize) -> (&'r RecordedRequest, Request<'r>) {
        let recording = self.recording;
        let recorded = &recording.requests[index];
        (recorded, recording.shape(recorded).request(recorded.bytes))
    }

    fn plan(&mut self, at: Duration, step: ReplayEvent) {
        self.planned += 1;
        self.steps.insert((at, self.planned), step);
    }

    /// Carries out every step up to this time.
    fn advance(&mut self, until: Duration) {
        while let Some(next) = self.steps.first_entry().filter(|next| next.key().0 <= until) {
            let ((now, _), step) = next.remove_entry();
            match step {
                ReplayEvent::End { arrival, receipt, load } => self.end(now, arrival, receipt, load),
                ReplayEvent::Again(arrival) => self.decide(now, arrival),
                ReplayEvent::GiveUp(arrival) => {
                    let waiting = self.waiting.entry(arrival.class.rule).or_default();
                    let found = waiting.iter().position(|other| other.index == arrival.index);
                    if let Some(at) = found {
                        waiting.remove(at);
                        let refusal = PredictedRefusal::Rule { rule: arrival.class.rule, limit: Limit::Concurrency };
                        self.treatments[arrival.index].refusal = Some(refusal);
                    }
                }
            }
        }
    }

    /// Classifies a request, as the gateway does when it arrives.
    fn arrive(&mut self, index: usize) {
        let (recorded, request) = self.recorded(index);
        let learned = request.rpc.answers_objects().then(|| self.sizes.expected(&request)).flatten();
        let has_count = (request.rpc.lists() || request.rpc == Rpc::DeleteRange) && !request.has_only_single_keys();
        let expected = match recorded.outcome {
            RecordedOutcome::Answered { succeeded: true, actual, count }
                if self.recording.knows_counts && has_count =>
            {
                Some(ExpectedObjects::counted(count.unwrap_or(actual.objects), learned))
            }
            _ => learned,
        };
        let cost = Cost::predict(&request, expected);
        let class = self.policy.classify(&request, &cost);
        let max_wait = self.policy.level(class.level).max_wait;
        let until = recorded.at + recorded.wait_max.min(max_wait);
        self.treatments[index].rule = class.rule;
        self.decide(recorded.at, Arrival { index, class, cost, until, gives_up: false });
    }

    /// Charges a request and plans what happens next.
    fn decide(&mut self, now: Duration, arrival: Arrival) {
        let (recorded, request) = self.recorded(arrival.index);
        let Arrival { index, class, cost, until, .. } = arrival;
        let instant = self.start + now;
        let wait_max = recorded.wait_max.saturating_sub(now.saturating_sub(recorded.at));
        let charge = Charge::free(self.policy, &class)
            .unwrap_or_else(|| self.accounts.charge(instant, self.policy, &class, &request, &cost, wait_max));
        self.treatments[index].shadow = charge.shadow.map(PredictedRefusal::by_rule);
        let refusal = match charge.verdict {
            ChargeDecision::Pass(wait, receipt) => return self.pass(now + wait, arrival, receipt),
            ChargeDecision::Refuse(refusal) => refusal,
        };
        match (refusal.limit, refusal.retry_after) {
            // A watch is created later, and never refused for its rate.
            (Limit::Requests | Limit::Load, Some(after)) if request.creates_watch() => {
                self.plan(now + after, ReplayEvent::Again(arrival));
            }
            _ if refusal.awaits_settlement && now < until && self.enqueue(arrival) => {}
            (_, after) => {
                if after.is_none() {
                    self.accounts.spend(instant, self.policy, &class, &request, request.bytes);
                }
                self.treatments[index].refusal = Some(PredictedRefusal::by_rule(refusal));
            }
        }
    }

    /// Lets a request wait for others of its rule to end. Returns false if too many do so already.
    fn enqueue(&mut self, arrival: Arrival) -> bool {
        let waiting = self.waiting.entry(arrival.class.rule).or_default();
        if waiting.len() >= WAITING_MAX {
            return false;
        }
        waiting.push_back(Arrival { gives_up: true, ..arrival });
        if !arrival.gives_up {
            self.plan(arrival.until, ReplayEvent::GiveUp(arrival));
        }
        true
    }

    /// Decides about the quotas of an admitted request, and plans its end.
    fn pass(&mut self, now: Duration, arrival: Arrival, receipt: Receipt) {
        let (recorded, request) = self.recorded(arrival.index);
        let shape = self.recording.shape(recorded);
        let receipt = Some(receipt).filter(|receipt| !receipt.is_free());
        let is_unserved = recorded.outcome == RecordedOutcome::Unserved;
        let (refusal, shadow) = if is_unserved { (None, None) } else { self.quotas.write(shape, recorded) };
        let treatment = &mut self.treatments[arrival.index];
        treatment.shadow = treatment.shadow.or(shadow);
        if refusal.is_some() {
            treatment.refusal = refusal;
            return self.end(now, arrival, receipt, 0);
        }
        let (outcome, served) = match self.stand_ins.get(&arrival.index) {
            Some(similar) => (similar.outcome, similar.served),
            // The recorded time of a refusal is only the wait for its admission.
            None if stand_ins::was_refused_by_policy(self.recording, recorded) => {
                (recorded.outcome, Some(Duration::ZERO))
            }
            None => (recorded.outcome, recorded.served),
        };
        let load = match outcome {
            // The response is unknown, so the prediction stands for it.
            RecordedOutcome::Refused { .. } => arrival.cost.load,
            RecordedOutcome::Unserved => 0,
            RecordedOutcome::Answered { actual, .. } => Cost::settle(&request, actual).load,
        };
        if let Some(served) = served.filter(|_| receipt.is_some() || shape.reveals_sizes) {
            self.plan(now + served, ReplayEvent::End { arrival, receipt, load });
        }
    }

    /// Settles a request, and decides again about those that waited for it.
    fn end(&mut self, now: Duration, arrival: Arrival, receipt: Option<Receipt>, load: u64) {
        let recorded = self.recorded(arrival.index).0;
        self.learn(recorded);
        let Some(receipt) = receipt else { return };
        match recorded.outcome {
            RecordedOutcome::Unserved => self.accounts.withdraw(self.start + now, self.policy, receipt),
            _ => self.accounts.settle(self.start + now, self.policy, receipt, load),
        }
        let waiting = self.waiting.get_mut(&arrival.class.rule).map(std::mem::take).unwrap_or_default();
        for arrival in waiting {
            self.decide(now, arrival);
        }
    }

    fn learn(&mut self, recorded: &'r RecordedRequest) {
        let shape = self.recording.shape(recorded);
        if let RecordedOutcome::Answered { succeeded: true, actual, count } = recorded.outcome
            && shape.reveals_sizes
        {
            self.sizes.learn(&shape.request(recorded.bytes), actual, count);
        }
    }
}

#[cfg(test)]
mod tests;
