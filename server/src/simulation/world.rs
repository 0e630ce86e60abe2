//! The simulated world: machines, the network, clients and faults. All future events are in one queue, ordered by time.
//! Nothing happens between two events, so idle time costs nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_proto::{
    etcdserverpb::{InternalRaftRequest, LeaseCheckpointRequest, LeaseRevokeRequest, RequestHeader},
    raftpb::{Message, MessageType},
};
use prost::Message as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{
    clients::Client,
    damage::DamageCounts,
    failpoints::{ArmedFailpoint, catch_failpoint},
    invariants::InvariantChecker,
    member::{CLUSTER, Machine, record},
    plan::{Bug, Plan},
    watchers::Watcher,
};
use crate::raft::{Bootstrap, Proposal, Role};

/// A future event.
#[derive(Debug)]
pub(super) enum Event {
    /// A member takes a turn, unless its next turn was moved to another time.
    Turn(u64),
    Deliver(Box<Message>),
    DeliverSnapshot {
        message: Box<Message>,
        content: Bytes,
    },
    /// The sender of a snapshot learns if the snapshot arrived.
    SnapshotSent {
        from: u64,
        to: u64,
        arrived: bool,
    },
    /// A member checks if leases have expired. The second number counts the member's starts: the event is ignored after
    /// a restart.
    Upkeep(u64, u64),
    /// A member writes its db file.
    Commit(u64, u64),
    /// A member does one step of a compaction.
    Compact(u64, u64),
    Restart(u64),
    /// A client acts. The second number is that of its current request: the event is ignored if that request has ended.
    Client(usize, u64),
    Watcher(usize),
    Fault,
    /// A member learns that it was removed.
    Removed(u64),
    /// The network is no longer split.
    Rejoin,
    /// Message loss returns to its normal rate.
    Calm,
    /// The disk of a member is damaged.
    Damage(u64),
    /// A refused member is replaced by a new one.
    Replace(u64),
}

/// Interrupted connections, by sender and receiver.
#[derive(Debug, Default)]
pub(super) struct Partitions(BTreeSet<(u64, u64)>);

pub(super) struct World {
    pub(super) plan: Plan,
    pub(super) seed: u64,
    pub(super) rng: StdRng,
    pub(super) now: Duration,
    /// Future events by time. Events at the same time are in the order in which they were scheduled.
    queue: BTreeMap<(Duration, u64), Event>,
    scheduled: u64,
    pub(super) machines: BTreeMap<u64, Machine>,
    pub(super) failpoint: ArmedFailpoint,
    pub(super) cuts: Partitions,
    pub(super) loss: f64,
    pub(super) clients: Vec<Client>,
    pub(super) watchers: Vec<Watcher>,
    pub(super) checker: InvariantChecker,
    pub(super) damages: DamageCounts,
    pub(super) healed: bool,
    /// Set while clients may start new requests.
    pub(super) open: bool,
    pub(super) next_member: u64,
    trace: DefaultHasher,
    pub(super) epoch: Instant,
}

impl World {
    pub(super) fn new(seed: u64, plan: Plan) -> Self {
        let mut world = Self {
            rng: StdRng::seed_from_u64(seed),
            seed,
            now: Duration::ZERO,
            queue: BTreeMap::new(),
            scheduled: 0,
            machines: BTreeMap::new(),
            failpoint: ArmedFailpoint::new(),
            cuts: Partitions::default(),
            loss: plan.loss,
            clients: Vec::new(),
            watchers: Vec::new(),
            checker: InvariantChecker::new(),
            damages: DamageCounts::default(),
            healed: false,
            open: true,
            next_member: plan.members + 1,
            trace: DefaultHasher::new(),
            epoch: Instant::now(),
            plan,
        };
        let members: Vec<_> = (1..=world.plan.members).map(|id| record(id, false)).collect();
        for id in 1..=world.plan.members {
            world.add_machine(id, Bootstrap { member_id: id, cluster_id: CLUSTER, members: members.clone() });
            world.start(id);
        }
        world.add_clients();
        let calm = world.random_duration(world.plan.calm);
        world.after(calm, Event::Fault);
        world
    }

    /// Adds a machine with an empty disk.
    pub(super) fn add_machine(&mut self, id: u64, bootstrap: Bootstrap) {
        let rate = self.rng.random_range(0.995..1.005);
        self.machines.insert(id, Machine::new(id, bootstrap, self.epoch, rate));
    }

    /// Runs all events until `until`.
    pub(super) fn run_to(&mut self, until: Duration) {
        while let Some(first) = self.queue.first_entry().filter(|entry| entry.key().0 <= until) {
            let ((at, _), event) = first.remove_entry();
            self.now = self.now.max(at);
            self.handle_event(event);
        }
        self.now = until;
    }

    /// A hash of everything that has happened.
    pub(super) fn trace(&self) -> u64 {
        self.trace.finish()
    }

    pub(super) fn add_to_trace(&mut self, what: impl std::hash::Hash) {
        (self.now, what).hash(&mut self.trace);
    }

    pub(super) fn after(&mut self, delay: Duration, event: Event) {
        self.at(self.now + delay, event);
    }

    pub(super) fn at(&mut self, at: Duration, event: Event) {
        self.scheduled += 1;
        self.queue.insert((at, self.scheduled), event);
    }

    /// A random duration, with `mean` as its average. It is often much shorter or longer.
    pub(super) fn random_duration(&mut self, mean: Duration) -> Duration {
        let uniform: f64 = self.rng.random_range(1e-4..1.0);
        mean.mul_f64(-uniform.ln())
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Turn(id) => {
                if self.machines.get(&id).is_some_and(|machine| machine.turn_at == Some(self.now)) {
                    self.turn(id);
                }
            }
            Event::Deliver(message) => self.deliver(*message),
            Event::DeliverSnapshot { message, content } => self.deliver_snapshot(&message, &content),
            Event::SnapshotSent { from, to, arrived } => {
                if let Some(running) = self.machines.get(&from).and_then(|machine| machine.running.as_ref()) {
                    running.raft.snapshot_sent(to, arrived);
                    self.wake(from);
                }
            }
            Event::Upkeep(id, life) => self.upkeep(id, life),
            Event::Commit(id, life) => {
                let Some(machine) = self.running_machine(id, life) else { return };
                let running = machine.running.as_mut().expect("it lives");
                running.commit_due = false;
                let (backend, revision) = (running.backend.clone(), running.reader.revision());
                if !matches!(catch_failpoint(|| backend.flush()), Some(Ok(()))) {
                    self.end(id);
                } else if revision % 5 == 0 {
                    running.evictor.evict(u64::MAX, revision);
                }
            }
            Event::Compact(id, life) => {
                let Some(machine) = self.running_machine(id, life) else { return };
                let running = machine.running.as_mut().expect("it lives");
                let Some(goes_on) = catch_failpoint(|| running.compaction.step()) else { return self.end(id) };
                running.compaction_due = goes_on;
                if goes_on {
                    self.after(Duration::from_millis(10), Event::Compact(id, life));
                }
            }
            Event::Restart(id) => self.start(id),
            Event::Client(client, serial) => self.client_acts(client, serial),
            Event::Watcher(watcher) => self.watcher_acts(watcher),
            Event::Fault => self.fault(),
            Event::Removed(id) => {
                if let Some(running) = self.machines[&id].running.as_ref() {
                    running.raft.removed();
                    self.wake(id);
                }
            }
            Event::Rejoin => self.cuts = Partitions::default(),
            Event::Calm => self.loss = self.plan.loss,
            Event::Damage(id) => self.damage(id),
            Event::Replace(id) => self.replace(id),
        }
    }

    fn running_machine(&mut self, id: u64, life: u64) -> Option<&mut Machine> {
        self.machines.get_mut(&id).filter(|machine| machine.starts == life && machine.running.is_some())
    }

    pub(super) fn start(&mut self, id: u64) {
        let (plan, now, seed, others) = (self.plan.clone(), self.now, self.seed, self.others(id));
        let Some(machine) = self.machines.get_mut(&id) else { return };
        if machine.running.is_some() || machine.is_removed {
            return;
        }
        (machine.turn_at, machine.busy_until) = (None, now);
        let started = catch_failpoint(|| machine.start(&plan, now, seed, &others));
        let started = started.unwrap_or_else(|| Err("injected fault".to_owned()));
        let (life, is_damaged) = (machine.starts, machine.is_damaged);
        self.add_to_trace(("start", id, life));
        self.check_applied(id);
        match started {
            Ok(()) => {
                self.machines.get_mut(&id).expect("it was started").is_damaged = false;
                self.after(Duration::from_millis(500), Event::Upkeep(id, life));
                self.wake(id);
            }
            // The error was injected.
            Err(error) if error.contains("injected fault") => self.end(id),
            Err(error) if is_damaged => self.refuse(id, &error),
            Err(error) => panic!("member {id:x} does not start: {error}"),
        }
    }

    /// Ends a process. Its clients get no response.
    pub(super) fn crash(&mut self, id: u64) {
        self.add_to_trace(("crash", id));
        let machine = self.machines.get_mut(&id).expect("a machine that is there crashes");
        let disk = machine.disk.killed();
        machine.disk = disk;
        // Dropping the member runs some of its code, which must not trigger a failpoint.
        self.failpoint.suspended(|| machine.running = None);
        machine.turn_at = None;
        self.disconnect(id);
        self.report_gone(id);
        if !self.machines[&id].is_removed {
            let delay = if self.healed { Duration::from_secs(1) } else { self.random_duration(Duration::from_secs(5)) };
            self.after(delay, Event::Restart(id));
        }
    }

    /// Reports the end of a process to the members that can reach its machine. Their connections are refused.
    fn report_gone(&mut self, id: u64) {
        for other in self.running() {
            if !self.cuts.0.contains(&(other, id)) && !self.cuts.0.contains(&(id, other)) {
                self.machines[&other].running.as_ref().expect("it runs").raft.gone(id);
                self.wake(other);
            }
        }
    }

    /// Schedules a turn of a member as soon as possible.
    pub(super) fn wake(&mut self, id: u64) {
        self.wake_at(id, self.now);
    }

    fn wake_at(&mut self, id: u64, at: Duration) {
        let Some(machine) = self.machines.get_mut(&id).filter(|machine| machine.running.is_some()) else { return };
        let at = at.max(machine.busy_until).max(self.now);
        if machine.turn_at.is_none_or(|due| at < due) {
            machine.turn_at = Some(at);
            self.at(at, Event::Turn(id));
        }
    }

    fn turn(&mut self, id: u64) {
        let machine = self.machines.get_mut(&id).expect("checked by the caller");
        machine.turn_at = None;
        machine.update_clock(self.now);
        let before = machine.disk.mutations();
        let Some(running) = &mut machine.running else { return };
        let driver = &mut running.driver;
        let result = catch_failpoint(|| driver.run_once_now().and_then(|_| driver.prepare_to_sleep()));
        let has_written = machine.disk.mutations() > before;
        self.check_applied(id);
        let rests_until = match result {
            None => return self.end(id),
            Some(Ok(rests_until)) => rests_until,
            Some(Err(crate::raft::RaftError::Removed)) => {
                self.machines.get_mut(&id).expect("it took a turn").is_removed = true;
                return self.crash(id);
            }
            Some(Err(error)) => {
                let error = error.to_string();
                assert!(error.contains("injected fault"), "member {id:x} stopped: {error}");
                return self.end(id);
            }
        };
        let took = if has_written { self.sync_time(id) } else { Duration::from_micros(20) };
        let machine = self.machines.get_mut(&id).expect("it took a turn");
        machine.busy_until = self.now + took;
        let next = rests_until.map_or(machine.busy_until, |until| machine.when(until));
        self.send_all(id);
        self.poll_clients(id);
        self.poll_watchers(id);
        self.wake_at(id, next);
    }

    fn sync_time(&mut self, id: u64) -> Duration {
        let mean = if self.now < self.machines[&id].slow_until { 400_000 } else { 500 };
        self.random_duration(Duration::from_micros(mean))
    }

    /// Passes the entries that a member applied or dropped to the invariant checker.
    fn check_applied(&mut self, id: u64) {
        let machine = self.machines.get_mut(&id).expect("a machine does not go away");
        let (life, Some(running)) = (machine.starts, &mut machine.running) else { return };
        let seen = std::mem::take(&mut *running.seen.lock());
        let compacts = !running.compaction_due && !seen.applied.is_empty();
        let commits = !running.commit_due && (seen.awaits_commit || !seen.applied.is_empty());
        running.commit_due |= commits;
        running.compaction_due |= compacts;
        for entry in &seen.applied {
            self.checker.applied(id, entry, self.now);
            self.add_to_trace((id, entry.index, entry.term));
        }
        for request in seen.dropped {
            self.checker.dropped(request);
        }
        if commits {
            self.after(self.plan.batch, Event::Commit(id, life));
        }
        if compacts {
            self.after(Duration::from_millis(1), Event::Compact(id, life));
        }
    }

    fn send_all(&mut self, id: u64) {
        let running = self.machines[&id].running.as_ref().expect("it took a turn");
        let sent = std::mem::take(&mut *running.sent.lock());
        for message in sent.messages {
            self.send(message);
        }
        for (message, content) in sent.snapshots {
            let (from, to) = (message.from(), message.to());
            if self.is_lost(from, to) {
                self.after(Duration::from_millis(50), Event::SnapshotSent { from, to, arrived: false });
            } else {
                let delay = self.transit(from) + Duration::from_nanos(10 * content.len() as u64);
                self.after(delay, Event::DeliverSnapshot { message: Box::new(message), content });
            }
        }
    }

    /// The time until a message arrives. It is sent when the sender's disk has finished.
    fn transit(&mut self, from: u64) -> Duration {
        let delay = self.random_duration(self.plan.delay);
        self.machines[&from].busy_until.saturating_sub(self.now) + delay
    }

    fn is_lost(&mut self, from: u64, to: u64) -> bool {
        self.cuts.0.contains(&(from, to)) || self.rng.random_bool(self.loss)
    }

    fn send(&mut self, message: Message) {
        let (from, to) = (message.from(), message.to());
        if self.is_lost(from, to) {
            if self.rng.random_bool(0.2) {
                self.machines[&from].running.as_ref().expect("it sends").raft.unreachable(to);
            }
            return;
        }
        // Streams never repeat a proposal. Other messages may arrive twice if a connection fails.
        let repeats = message.r#type() != MessageType::MsgProp && self.rng.random_bool(self.plan.duplication);
        if repeats {
            let delay = self.transit(from);
            self.after(delay, Event::Deliver(Box::new(message.clone())));
        }
        let delay = self.transit(from);
        self.after(delay, Event::Deliver(Box::new(message)));
    }

    fn deliver(&mut self, message: Message) {
        let (from, to) = (message.from(), message.to());
        self.add_to_trace((from, to, message.r#type, message.term, message.index));
        let Some(running) = self.machines.get(&to).and_then(|machine| machine.running.as_ref()) else { return };
        if running.cluster.is_removed(from) {
            let delay = self.transit(to);
            return self.after(delay, Event::Removed(from));
        }
        running.raft.step(message);
        self.wake(to);
    }

    fn deliver_snapshot(&mut self, message: &Message, content: &[u8]) {
        let (from, to) = (message.from(), message.to());
        self.add_to_trace(("snapshot", from, to, content.len()));
        let received = self.machines.get(&to).map(|machine| {
            catch_failpoint(|| machine.receive(message, content)).unwrap_or_else(|| Err("injected fault".to_owned()))
        });
        let arrived = match received {
            None => false,
            Some(Ok(arrived)) => arrived,
            Some(Err(error)) => {
                assert!(error.contains("injected fault"), "a snapshot to {to:x} is not taken: {error}");
                self.end(to);
                false
            }
        };
        self.wake(to);
        let delay = self.random_duration(self.plan.delay) + Duration::from_millis(1);
        self.after(delay, Event::SnapshotSent { from, to, arrived });
    }

    /// Does the background work of a member: expiry and checkpoints of leases.
    fn upkeep(&mut self, id: u64, life: u64) {
        let (now, healthy, bug) = (self.now, self.healed, self.plan.bug);
        let Some(machine) = self.running_machine(id, life) else { return };
        // After a pause, this task may run before the raft thread has processed the waiting messages.
        const FIRST: Duration = Duration::from_micros(1);
        if now + FIRST < machine.busy_until && !healthy {
            let until = machine.busy_until - FIRST;
            return self.at(until, Event::Upkeep(id, life));
        }
        let early = if bug == Some(Bug::HastyLease) { Duration::from_millis(1500) } else { Duration::ZERO };
        let is_bound = bug != Some(Bug::DeposedRevoke);
        let shown = machine.update_clock(now) + early;
        let running = machine.running.as_ref().expect("it lives");
        let (term, expired, due) = {
            let mut lessor = running.lessor.lock();
            (lessor.primary_term(), lessor.expired(shown, 500), lessor.checkpoints_due(shown, 1000))
        };
        let mut proposed = Vec::new();
        if !due.is_empty() {
            let id = running.ids.next();
            let header = Some(RequestHeader { id, ..RequestHeader::default() });
            let checkpoint = Some(LeaseCheckpointRequest { checkpoints: due });
            let request =
                InternalRaftRequest { header, lease_checkpoint: checkpoint, ..InternalRaftRequest::default() };
            let _ = running.raft.propose(Proposal { id, data: request.encode_to_vec().into(), term });
        }
        for lease in expired {
            let request_id = running.ids.next();
            let header = Some(RequestHeader { id: request_id, ..RequestHeader::default() });
            let revoke = Some(LeaseRevokeRequest { id: lease });
            let request = InternalRaftRequest { header, lease_revoke: revoke, ..InternalRaftRequest::default() };
            let _ = running.raft.propose(Proposal {
                id: request_id,
                data: request.encode_to_vec().into(),
                term: term.filter(|_| is_bound),
            });
            proposed.push(request_id);
        }
        for request_id in &proposed {
            self.checker.expires(*request_id);
        }
        self.wake(id);
        self.after(Duration::from_millis(500), Event::Upkeep(id, life));
    }

    /// The leader with the highest term. A replaced leader may still believe that it leads.
    pub(super) fn leader(&self) -> Option<u64> {
        let leads = |machine: &&Machine| {
            machine.running.as_ref().is_some_and(|running| running.raft.status().role == Role::Leader)
        };
        self.machines.values().filter(leads).max_by_key(|machine| term(machine)).map(|machine| machine.id)
    }

    /// The running members.
    pub(super) fn running(&self) -> Vec<u64> {
        self.machines.values().filter(|machine| machine.running.is_some()).map(|machine| machine.id).collect()
    }
}

impl Partitions {
    pub(super) fn cut(&mut self, from: u64, to: u64) {
        self.0.insert((from, to));
    }
}

fn term(machine: &Machine) -> u64 {
    machine.running.as_ref().map_or(0, |running| running.raft.status().term)
}

pub(super) fn min_lease_ttl(plan: &Plan) -> i64 {
    crate::Config { election_timeout: plan.election(), ..crate::Config::default() }.min_lease_ttl()
}
