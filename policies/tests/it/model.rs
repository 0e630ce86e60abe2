//! A discrete-event simulation of clients, admission and an upstream.
//!
//! The upstream can serve a fixed number of seats at a time. With more, all requests take longer, and a part of its
//! capacity is wasted. So without admission, overload reduces the number of served requests.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, HashMap},
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_policies::{
    Accounts, ChargeDecision, Client, Cost, EnqueueOutcome, ExpectedObjects, Policy, Receipt, Request, Rpc, Scheduler,
    SeatRequest, Ticket, WakeOutcome,
    adaptive::{AdaptiveLimit, GradientConfig, UpstreamOutcome},
};
use forebay_proto::KeyRange;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

/// A client that sends the same request again and again, without waiting for responses.
#[derive(Clone)]
pub struct Load {
    pub client: Client,
    pub rpc: Rpc,
    pub keys: Vec<KeyRange>,
    /// The objects in the response, both as expected and as they are.
    pub expected: ExpectedObjects,
    /// The time that an idle upstream needs.
    pub service: Duration,
    /// Requests per second at random times, sent between `from` and `to`.
    pub rate: f64,
    pub from: Duration,
    pub to: Duration,
}

/// The results of one load.
#[derive(Clone, Debug, Default)]
pub struct LoadResult {
    pub sent: u64,
    /// The arrival time and latency of every request that got a response.
    pub answered: Vec<(Duration, Duration)>,
    pub refused: u64,
}

impl LoadResult {
    /// The latency that this share of the requests in a time span did not exceed.
    pub fn latency(&self, share: f64, from: Duration, to: Duration) -> Duration {
        let inside = self.answered.iter().filter(|(at, _)| (from..to).contains(at));
        let mut latencies: Vec<Duration> = inside.map(|(_, latency)| *latency).collect();
        latencies.sort_unstable();
        latencies[((latencies.len() - 1) as f64 * share) as usize]
    }

    /// Responses per second for the requests that arrived in a time span.
    pub fn goodput(&self, from: Duration, to: Duration) -> f64 {
        let inside = self.answered.iter().filter(|(at, _)| (from..to).contains(at)).count();
        inside as f64 / (to - from).as_secs_f64()
    }
}

/// The number of seats that the upstream can serve at a time.
pub const CAPACITY: f64 = 20.0;

enum Event {
    Arrive(usize),
    /// A request has finished waiting for its rate.
    Paced(PendingRequest),
    RangeContent(Ticket),
    Poll,
}

struct PendingRequest {
    load: usize,
    arrived: Instant,
    receipt: Receipt,
    level: forebay_policies::LevelId,
    flow: u64,
    cost: Cost,
}

struct Model<'p> {
    policy: &'p Policy,
    loads: &'p [Load],
    begin: Instant,
    now: Instant,
    random: StdRng,
    events: BinaryHeap<Reverse<(Instant, u64)>>,
    next: u64,
    events_by_id: HashMap<u64, Event>,
    accounts: Accounts,
    scheduler: Scheduler,
    limit: AdaptiveLimit,
    pending: HashMap<Ticket, PendingRequest>,
    /// The time at which each request was forwarded.
    forwarded: HashMap<Ticket, Instant>,
    seats: u32,
    results: Vec<LoadResult>,
}

/// Runs the loads with a policy. The same seed gives the same results.
pub fn run(policy: &Policy, loads: &[Load], seed: u64) -> Vec<LoadResult> {
    #[expect(clippy::disallowed_methods, reason = "a simulation has to begin somewhere")]
    let begin = Instant::now();
    let gradient = GradientConfig { initial: 20, min: 10, max: 200 };
    let limit = AdaptiveLimit::new(gradient);
    let mut model = Model {
        policy,
        loads,
        begin,
        now: begin,
        random: StdRng::seed_from_u64(seed),
        events: BinaryHeap::new(),
        next: 0,
        events_by_id: HashMap::new(),
        accounts: Accounts::new(),
        scheduler: Scheduler::new(&policy.levels, limit.limit()),
        limit,
        pending: HashMap::new(),
        forwarded: HashMap::new(),
        seats: 0,
        results: vec![LoadResult::default(); loads.len()],
    };
    for (load, spec) in loads.iter().enumerate() {
        let first = begin + spec.from + model.pause(load);
        model.at(first, Event::Arrive(load));
    }
    while let Some(Reverse((now, id))) = model.events.pop() {
        model.now = now;
        match model.events_by_id.remove(&id).expect("every event is known") {
            Event::Arrive(load) => model.arrive(load),
            Event::Paced(pending) => model.enqueue(pending),
            Event::RangeContent(ticket) => model.answer(ticket),
            Event::Poll => {}
        }
        model.poll();
    }
    model.results
}

impl Model<'_> {
    fn at(&mut self, when: Instant, event: Event) {
        let id = self.next;
        self.next += 1;
        self.events.push(Reverse((when, id)));
        self.events_by_id.insert(id, event);
    }

    fn pause(&mut self, load: usize) -> Duration {
        let uniform: f64 = self.random.random_range(f64::EPSILON..1.0);
        Duration::from_secs_f64(-uniform.ln() / self.loads[load].rate)
    }

    fn arrive(&mut self, load: usize) {
        let spec = &self.loads[load];
        let next = self.now + self.pause(load);
        if next < self.begin + spec.to {
            self.at(next, Event::Arrive(load));
        }
        self.results[load].sent += 1;
        let request = Request { keys: &spec.keys, bytes: 200, ..Request::new(&spec.client, spec.rpc) };
        let cost = Cost::predict(&request, Some(spec.expected));
        let class = self.policy.classify(&request, &cost);
        let wait_max = self.policy.level(class.level).max_wait;
        match self.accounts.charge(self.now, self.policy, &class, &request, &cost, wait_max).verdict {
            ChargeDecision::Refuse(_) => self.results[load].refused += 1,
            ChargeDecision::Pass(wait, receipt) => {
                let flow = self.policy.flow(class.rule, &request);
                let pending = PendingRequest { load, arrived: self.now, receipt, level: class.level, flow, cost };
                if wait.is_zero() {
                    self.enqueue(pending);
                } else {
                    self.at(self.now + wait, Event::Paced(pending));
                }
            }
        }
    }

    fn enqueue(&mut self, pending: PendingRequest) {
        let wait_max = self.policy.level(pending.level).max_wait;
        let entry =
            SeatRequest { level: pending.level, flow: pending.flow, seats: pending.cost.seats, bytes: 0, wait_max };
        match self.scheduler.enqueue(self.now, entry) {
            EnqueueOutcome::Admitted(ticket) => {
                self.pending.insert(ticket, pending);
                self.forward(ticket);
            }
            EnqueueOutcome::Queued(ticket) => drop(self.pending.insert(ticket, pending)),
            EnqueueOutcome::Rejected(_) => self.refuse(pending),
        }
    }

    fn refuse(&mut self, pending: PendingRequest) {
        self.results[pending.load].refused += 1;
        self.accounts.settle(self.now, self.policy, pending.receipt, 0);
    }

    fn forward(&mut self, ticket: Ticket) {
        let pending = &self.pending[&ticket];
        let service = self.loads[pending.load].service;
        self.seats += pending.cost.seats;
        let crowding = (f64::from(self.seats) / CAPACITY).max(1.0);
        let waste = 1.0 + 0.02 * (crowding - 1.0);
        let jitter = self.random.random_range(0.8..1.2);
        self.forwarded.insert(ticket, self.now);
        self.at(self.now + service.mul_f64(crowding * waste * jitter), Event::RangeContent(ticket));
    }

    fn answer(&mut self, ticket: Ticket) {
        let pending = self.pending.remove(&ticket).expect("it was forwarded");
        let duration = self.now - self.forwarded.remove(&ticket).expect("it was forwarded");
        self.seats -= pending.cost.seats;
        let in_flight = self.scheduler.demand();
        self.scheduler.finish(self.now, ticket);
        let changed = self.limit.record(self.now, duration, pending.cost.units, in_flight, UpstreamOutcome::Served);
        if let Some(limit) = changed {
            self.scheduler.set_limit(limit);
        }
        self.accounts.settle(self.now, self.policy, pending.receipt, pending.cost.load);
        self.results[pending.load].answered.push((pending.arrived - self.begin, self.now - pending.arrived));
    }

    fn poll(&mut self) {
        let mut woken = Vec::new();
        self.scheduler.poll(self.now, &mut woken);
        for woken in woken {
            match woken {
                WakeOutcome::Admitted(ticket) => self.forward(ticket),
                WakeOutcome::Rejected(ticket, _) => {
                    let pending = self.pending.remove(&ticket).expect("it waited");
                    self.refuse(pending);
                }
            }
        }
        if let Some(when) = self.scheduler.poll_at().filter(|_| self.forwarded.is_empty()) {
            self.at(when, Event::Poll);
        }
    }
}

/// Small gets of one client.
pub fn gets(name: &str, rate: f64, from: u64, to: u64) -> Load {
    Load {
        client: Client::default().with(&format!("user={name}")).expect("an attribute"),
        rpc: Rpc::Range,
        keys: vec![KeyRange::Key(Bytes::from(format!("/tenants/{name}/key")))],
        expected: ExpectedObjects { objects: 1, object_bytes: 1_000 },
        service: Duration::from_millis(20),
        rate,
        from: Duration::from_secs(from),
        to: Duration::from_secs(to),
    }
}
