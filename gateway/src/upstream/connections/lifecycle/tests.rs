//! Runs the state machine against an endpoint whose behaviour depends on a seed, in simulated time.

use std::collections::{BTreeMap, VecDeque};

use rand::{SeedableRng as _, rngs::StdRng};

use super::*;

const BOUNDS: ConnectionLimits = ConnectionLimits {
    regular: 2,
    additional_max: 5,
    connect_timeout: Duration::from_secs(2),
    handshake_timeout: Duration::from_secs(2),
};

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// How the endpoint treats connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Serves,
    /// Its name cannot be resolved, and the resolver takes long to report that.
    Unresolved,
    Refuses,
    /// Its packets are lost.
    Unreachable,
    /// Accepts connections and never responds. Ready connections become silent as well.
    Silent,
    ClosesAtOnce,
    /// Answers the handshake, then sends GOAWAY.
    GoesAwayAtOnce,
    /// Serves for this many milliseconds, then sends GOAWAY.
    GoesAwayAfter(u64),
}

const FAULTS: [Mode; 8] = [
    Mode::Unresolved,
    Mode::Refuses,
    Mode::Unreachable,
    Mode::Silent,
    Mode::ClosesAtOnce,
    Mode::GoesAwayAtOnce,
    Mode::GoesAwayAfter(300),
    Mode::GoesAwayAfter(5_000),
];

#[derive(Clone, Copy, Debug)]
enum Report {
    Reached(ConnectionPhase),
    Ready,
    Answers(bool),
    Draining,
    Ended,
}

struct Simulation {
    machine: ConnectionLifecycle,
    rng: StdRng,
    now: Instant,
    mode: Mode,
    /// Future reports by time. The number keeps reports of the same instant apart.
    reports: BTreeMap<(Instant, u64), (ConnectionId, Report)>,
    count: u64,
    attempts: VecDeque<Instant>,
}

impl Simulation {
    fn new(seed: u64) -> Simulation {
        let now = Instant::now();
        Simulation {
            machine: ConnectionLifecycle::new(BOUNDS, now),
            rng: StdRng::seed_from_u64(seed),
            now,
            mode: Mode::Serves,
            reports: BTreeMap::new(),
            count: 0,
            attempts: VecDeque::new(),
        }
    }

    fn report(&mut self, id: ConnectionId, after: Duration, report: Report) {
        self.count += 1;
        self.reports.insert((self.now + after, self.count), (id, report));
    }

    /// Schedules the reports of a new attempt, as the endpoint's current mode determines them.
    fn open(&mut self, id: ConnectionId) {
        self.attempts.push_back(self.now);
        let slow = self.rng.random_range(1..20);
        let (connecting, handshaking) =
            (Report::Reached(ConnectionPhase::Connecting), Report::Reached(ConnectionPhase::Handshaking));
        match self.mode {
            Mode::Unresolved => return self.report(id, ms(3_000), Report::Ended),
            Mode::Refuses => return self.report(id, ms(slow), Report::Ended),
            Mode::Unreachable => return self.report(id, ms(1), connecting),
            _ => {}
        }
        self.report(id, ms(1), connecting);
        self.report(id, ms(1 + slow), handshaking);
        match self.mode {
            Mode::Silent => {}
            Mode::ClosesAtOnce => self.report(id, ms(2 + slow), Report::Ended),
            Mode::GoesAwayAtOnce => {
                self.report(id, ms(2 + slow), Report::Ready);
                self.report(id, ms(3 + slow), Report::Ended);
            }
            Mode::GoesAwayAfter(time) => {
                self.report(id, ms(2 + slow), Report::Ready);
                self.report(id, ms(2 + slow + time), Report::Draining);
                self.report(id, ms(2 + slow + 2 * time), Report::Ended);
            }
            _ => self.report(id, ms(2 + slow), Report::Ready),
        }
    }

    /// Changes the endpoint's mode.
    fn set_mode(&mut self, mode: Mode) {
        self.mode = mode;
        let all = self.machine.connections.iter().map(|connection| (connection.id, connection.phase));
        let ready: Vec<_> = all.filter(|(_, phase)| matches!(phase, ConnectionPhase::Ready(_))).collect();
        if mode == Mode::Serves {
            // A healthy endpoint does not end connections that are ready or will be. So their planned ends are
            // cancelled.
            let about_to_be = self.reports.values().filter(|(_, report)| matches!(report, Report::Ready));
            let stay: Vec<_> = about_to_be.map(|(id, _)| *id).chain(ready.iter().map(|(id, _)| *id)).collect();
            let ends = |report| matches!(report, Report::Answers(false) | Report::Draining | Report::Ended);
            self.reports.retain(|_, (id, report)| !stay.contains(id) || !ends(*report));
        }
        for (id, phase) in ready {
            match mode {
                Mode::Serves => self.report(id, ms(5), Report::Answers(true)),
                Mode::Silent | Mode::Unreachable if phase == ConnectionPhase::Ready(ConnectionPurpose::Regular) => {
                    self.report(id, ms(100), Report::Answers(false));
                }
                Mode::Silent | Mode::Unreachable => {}
                _ => self.report(id, ms(1), Report::Ended),
            }
        }
    }

    /// Does what the state machine returns for this long, and checks the invariants after each step.
    fn run(&mut self, time: Duration) {
        let until = self.now + time;
        let mut steps = 0;
        loop {
            steps += 1;
            assert!(steps < 1_000_000, "it never rests: {:?}", self.machine);
            let wakes = match self.machine.next(self.now, &mut self.rng) {
                LifecycleAction::Open(id) => {
                    self.open(id);
                    continue;
                }
                LifecycleAction::Abandon(id, _) => {
                    self.reports.retain(|_, (of, _)| *of != id);
                    continue;
                }
                LifecycleAction::Retire(id) => {
                    self.report(id, ms(50), Report::Ended);
                    continue;
                }
                LifecycleAction::Wait(wakes) => wakes,
            };
            self.check();
            assert!(wakes.is_none_or(|wakes| wakes > self.now), "{:?}", self.machine);
            let reported = self.reports.first_key_value().map(|(&(at, _), _)| at);
            let next = wakes.into_iter().chain(reported).min().unwrap_or(until);
            if next >= until {
                self.now = until;
                return;
            }
            self.now = next.max(self.now);
            while let Some(entry) = self.reports.first_entry().filter(|entry| entry.key().0 <= self.now) {
                let (id, report) = entry.remove();
                self.deliver(id, report);
            }
        }
    }

    fn deliver(&mut self, id: ConnectionId, report: Report) {
        let has_served = self.mode != Mode::GoesAwayAtOnce && self.rng.random();
        match report {
            Report::Reached(phase) => self.machine.reached(id, phase, self.now),
            Report::Ready => {
                if self.machine.ready(id, self.now).is_none() {
                    self.report(id, ms(1), Report::Ended);
                }
            }
            Report::Answers(does) => self.machine.answers(id, does),
            Report::Draining => self.machine.draining(id, has_served, self.now, &mut self.rng),
            Report::Ended => self.machine.ended(id, has_served, self.now, &mut self.rng),
        }
    }

    fn in_phase(&self, phase: ConnectionPhase) -> usize {
        self.machine.connections.iter().filter(|connection| connection.phase == phase).count()
    }

    fn check(&mut self) {
        let opening = self.machine.connections.iter().filter(|connection| connection.is_opening()).count();
        assert!(opening <= ATTEMPTS_MAX, "{:?}", self.machine);
        let additional = self.in_phase(ConnectionPhase::Ready(ConnectionPurpose::Additional))
            + self.in_phase(ConnectionPhase::Draining(ConnectionPurpose::Additional));
        // Attempts that were under way when the limit was reached may still become ready.
        assert!(additional <= BOUNDS.additional_max + PARALLEL_ATTEMPTS_MAX, "{:?}", self.machine);
        assert!(
            self.in_phase(ConnectionPhase::Ready(ConnectionPurpose::Regular)) <= BOUNDS.regular,
            "{:?}",
            self.machine
        );
        while self.attempts.front().is_some_and(|&first| first + ms(10_000) < self.now) {
            self.attempts.pop_front();
        }
        assert!(self.attempts.len() < 150, "{} attempts in ten seconds: {:?}", self.attempts.len(), self.machine);
    }

    /// Returns whether all regular connections are ready and answer probes.
    fn serves(&self) -> bool {
        self.machine.lacks_regular() == 0
    }
}

#[test]
fn a_failing_endpoint_is_retried_with_backoff_and_used_within_a_second_of_recovery() {
    for seed in 0..150 {
        let mut simulation = Simulation::new(seed);
        for _ in 0..10 {
            let fault = FAULTS[simulation.rng.random_range(0..FAULTS.len())];
            simulation.set_mode(fault);
            let (lasts, wanted) = (simulation.rng.random_range(0..20_000), simulation.rng.random_range(0..3));
            simulation.machine.want(wanted);
            simulation.run(ms(lasts));
            simulation.set_mode(Mode::Serves);
            // A running DNS lookup cannot be cancelled, so recovery takes longer.
            let healing = if fault == Mode::Unresolved { 4_000 } else { 1_000 };
            simulation.run(ms(healing));
            assert!(simulation.serves(), "seed {seed}, a second after {fault:?}: {:?}", simulation.machine);
        }
        simulation.run(ms(20_000));
        let before = simulation.count;
        simulation.run(ms(60_000));
        assert_eq!(simulation.count, before, "seed {seed}: a healthy endpoint keeps its connections");
    }
}

#[test]
fn an_endpoint_that_is_away_is_tried_about_twice_a_second() {
    for fault in [Mode::Refuses, Mode::ClosesAtOnce, Mode::GoesAwayAtOnce, Mode::Silent, Mode::Unreachable] {
        let mut simulation = Simulation::new(1);
        simulation.set_mode(fault);
        simulation.run(ms(60_000));
        let in_ten_seconds = simulation.attempts.len();
        assert!((10..60).contains(&in_ten_seconds), "{fault:?}: {in_ten_seconds}");
    }
}

#[test]
fn additional_connections_are_opened_when_they_are_wanted_up_to_their_bound() {
    let mut simulation = Simulation::new(1);
    simulation.run(ms(1_000));
    assert_eq!(
        (simulation.attempts.len(), simulation.in_phase(ConnectionPhase::Ready(ConnectionPurpose::Additional))),
        (2, 0)
    );
    for (wanted, there) in [(1, 1), (3, 4), (3, 5), (1, 5)] {
        simulation.machine.want(wanted);
        simulation.run(ms(100));
        assert_eq!(simulation.in_phase(ConnectionPhase::Ready(ConnectionPurpose::Additional)), there);
    }
    assert!(simulation.serves());
}

#[test]
fn a_silent_connection_is_used_until_another_takes_its_place() {
    let mut simulation = Simulation::new(1);
    simulation.run(ms(5_000));
    simulation.set_mode(Mode::Silent);
    simulation.run(ms(5_000));
    assert_eq!(simulation.in_phase(ConnectionPhase::Ready(ConnectionPurpose::Regular)), 2);
    let before: Vec<_> = simulation.machine.connections.iter().map(|connection| connection.id).collect();
    // The endpoint answers only on new connections, like one that has moved to another address.
    simulation.mode = Mode::Serves;
    simulation.run(ms(1_000));
    assert!(simulation.serves());
    assert!(
        simulation.machine.connections.iter().all(|connection| !before[..2].contains(&connection.id)),
        "{:?}",
        simulation.machine
    );
}

#[test]
fn a_draining_connection_stays_unless_the_endpoint_refuses_new_ones() {
    for (mode, left) in [(Mode::Serves, 1), (Mode::Refuses, 0)] {
        let mut simulation = Simulation::new(1);
        simulation.machine.want(1);
        simulation.run(ms(5_000));
        simulation.mode = mode;
        let ready: Vec<_> =
            simulation.machine.connections.iter().map(|connection| (connection.id, connection.phase)).collect();
        for (id, phase) in ready {
            let without_calls = phase == ConnectionPhase::Ready(ConnectionPurpose::Regular);
            simulation.report(id, ms(1), if without_calls { Report::Ended } else { Report::Draining });
        }
        simulation.run(ms(1_000));
        assert_eq!(simulation.in_phase(ConnectionPhase::Draining(ConnectionPurpose::Additional)), left, "{mode:?}");
    }
}

#[test]
fn connections_that_drain_for_ever_leave_room_for_a_new_one() {
    let mut simulation = Simulation::new(1);
    let ready = ConnectionPhase::Ready(ConnectionPurpose::Additional);
    for hour in 0..3 * BOUNDS.additional_max {
        simulation.machine.want(1);
        simulation.run(ms(5_000));
        let new = simulation.machine.connections.iter().find(|connection| connection.phase == ready);
        simulation.report(new.unwrap_or_else(|| panic!("no connection in hour {hour}")).id, ms(1), Report::Draining);
        simulation.run(Duration::from_secs(3600));
    }
    assert_eq!(simulation.in_phase(ConnectionPhase::Draining(ConnectionPurpose::Additional)), BOUNDS.additional_max);
}
