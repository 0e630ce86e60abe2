//! The parameters of one run. Each seed has a different mixture of faults, because a fault that is always present can
//! hide bugs that show only in its absence.

use std::time::Duration;

use forebay_storage::failpoint::Point;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

/// A bug that is added on purpose, to test that the simulation finds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bug {
    /// The disk reports a sync that it did not do.
    LyingDisk,
    /// A write is acknowledged as soon as it is proposed.
    EarlyAcknowledgement,
    /// A read does not wait for a read index.
    UnprovenRead,
    /// One in a few hundred events does not reach its watcher.
    LostEvent,
    /// A lease expires one second too early.
    HastyLease,
    /// A leader that was replaced while it was paused revokes leases, and the new leader accepts this.
    DeposedRevoke,
    /// A member does not compare its data with the other members at start.
    UncheckedStart,
    /// A member that restarts assumes that leases have no checkpoint if its file has none.
    ForgottenCheckpoint,
}

impl Bug {
    pub(super) const ALL: [Bug; 8] = [
        Bug::LyingDisk,
        Bug::EarlyAcknowledgement,
        Bug::UnprovenRead,
        Bug::LostEvent,
        Bug::HastyLease,
        Bug::DeposedRevoke,
        Bug::UncheckedStart,
        Bug::ForgottenCheckpoint,
    ];

    /// Returns a seed that has found the bug before. A search can take minutes, because only one seed in a hundred
    /// finds a forgotten checkpoint.
    pub(super) fn known_seed(self) -> u64 {
        match self {
            Bug::DeposedRevoke => 1,
            Bug::UncheckedStart => 2,
            Bug::ForgottenCheckpoint => 155,
            _ => 0,
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Plan {
    pub(super) members: u64,
    pub(super) tick: Duration,
    pub(super) snapshot_count: u64,
    pub(super) catchup_entries: u64,
    /// The longest time before applied changes are written to the db file.
    pub(super) batch: Duration,
    pub(super) segment_bytes: u64,
    /// The time for which faults happen. Then they are repaired.
    pub(super) chaos: Duration,
    /// The average time between two faults.
    pub(super) calm: Duration,
    pub(super) faults: Vec<(Fault, u32)>,
    pub(super) loss: f64,
    pub(super) duplication: f64,
    /// The average delay of a message.
    pub(super) delay: Duration,
    pub(super) clients: usize,
    pub(super) keepers: usize,
    pub(super) watchers: usize,
    /// The average time between a response and the client's next request.
    pub(super) think: Duration,
    pub(super) keys: u32,
    /// The minimum size of a value.
    pub(super) value_bytes: usize,
    /// Set if clients request compactions.
    pub(super) compacts: bool,
    /// The failpoints that [`Fault::Failpoint`] uses first.
    pub(super) goals: Vec<Point>,
    pub(super) bug: Option<Bug>,
}

/// A fault, in addition to the faults that can affect each message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// A process ends. Its written data stays.
    Kill,
    /// A machine loses power. Each sector that was not synced may be lost.
    PowerLoss,
    /// All machines lose power at once.
    Blackout,
    /// A disk fails during an operation. Then the process ends, or the machine.
    TornWrite,
    /// A process does not run for a while.
    Pause,
    /// The network splits the members into two groups.
    Partition,
    /// The network of one member works in one direction only.
    OneWay,
    /// Most messages are lost for a while.
    LossySpell,
    /// One disk is slow for a while.
    SlowDisk,
    /// The leadership is transferred to another member.
    Transfer,
    /// A member joins, is promoted, or leaves.
    Membership,
    /// A db file is defragmented.
    Defragment,
    /// The next member that reaches a certain failpoint ends there. Failpoints of [`Plan::goals`] come first, then
    /// those at which no member has ended in this run.
    Failpoint,
    /// A disk changes data that was synced.
    Damage,
}

const FAULTS: [Fault; 14] = [
    Fault::Kill,
    Fault::PowerLoss,
    Fault::Blackout,
    Fault::TornWrite,
    Fault::Pause,
    Fault::Partition,
    Fault::OneWay,
    Fault::LossySpell,
    Fault::SlowDisk,
    Fault::Transfer,
    Fault::Membership,
    Fault::Defragment,
    Fault::Failpoint,
    Fault::Damage,
];

impl Plan {
    /// The parameters for a seed.
    pub(super) fn of(seed: u64) -> Plan {
        let mut rng = StdRng::seed_from_u64(seed ^ 0x0070_6c61_6e00);
        let millis = |rng: &mut StdRng, range: std::ops::Range<u64>| Duration::from_millis(rng.random_range(range));
        let mut faults = Vec::new();
        while faults.len() < 2 {
            faults = FAULTS.map(|fault| (fault, rng.random_range(0..5u32))).to_vec();
            faults.retain(|(_, weight)| *weight > 1);
        }
        Plan {
            members: if rng.random_bool(0.7) { 3 } else { 5 },
            tick: Duration::from_millis([100, 200, 500][rng.random_range(0..3)]),
            snapshot_count: rng.random_range(10..400),
            catchup_entries: rng.random_range(5..200),
            batch: Duration::from_millis([100, 1000, 5000][rng.random_range(0..3)]),
            segment_bytes: rng.random_range(4..64) << 10,
            chaos: Duration::from_secs(rng.random_range(5..40) * 60),
            calm: Duration::from_secs(rng.random_range(5..60)),
            faults,
            loss: if rng.random_bool(0.5) { rng.random_range(0.0..0.1) } else { 0.0 },
            duplication: if rng.random_bool(0.5) { rng.random_range(0.0..0.1) } else { 0.0 },
            delay: millis(&mut rng, 1..20),
            clients: rng.random_range(2..12),
            keepers: rng.random_range(0..4),
            watchers: rng.random_range(1..5),
            think: millis(&mut rng, 200..4000),
            keys: rng.random_range(1..30),
            value_bytes: rng.random_range(0..200),
            compacts: rng.random_bool(0.8),
            goals: Vec::new(),
            bug: None,
        }
    }

    /// The parameters for a seed with a bug, and with the faults that reveal the bug.
    pub(super) fn with_bug(seed: u64, bug: Bug) -> Plan {
        let mut plan =
            Plan { bug: Some(bug), think: Duration::from_millis(200), keys: 3, clients: 8, ..Plan::of(seed) };
        plan.calm = Duration::from_secs(10);
        let needed: &[Fault] = match bug {
            Bug::LyingDisk => &[Fault::PowerLoss, Fault::Blackout],
            Bug::EarlyAcknowledgement | Bug::UnprovenRead => &[Fault::Partition, Fault::Kill, Fault::OneWay],
            Bug::LostEvent => &[Fault::Transfer],
            Bug::UncheckedStart => {
                (plan.value_bytes, plan.compacts) = (300, false);
                &[Fault::Damage]
            }
            Bug::DeposedRevoke => {
                plan.keepers = 8;
                &[Fault::Pause]
            }
            Bug::HastyLease => {
                plan.keepers = 4;
                &[Fault::Transfer]
            }
            Bug::ForgottenCheckpoint => {
                let faults = vec![(Fault::Failpoint, 3), (Fault::Transfer, 2), (Fault::Kill, 1)];
                return Plan { bug: Some(bug), keepers: 20, faults, ..Plan::with_failpoints(seed) };
            }
        };
        plan.faults = needed.iter().map(|fault| (*fault, 1)).collect();
        plan.chaos = Duration::from_secs(300);
        plan
    }

    /// The parameters for a seed with disks that change synced data, and with members that are replaced.
    pub(super) fn with_damage(seed: u64) -> Plan {
        Plan {
            members: 3,
            chaos: Duration::from_secs(600),
            calm: Duration::from_secs(5),
            faults: [(Fault::Damage, 4), (Fault::Kill, 1), (Fault::PowerLoss, 1)].to_vec(),
            clients: 8,
            think: Duration::from_millis(300),
            value_bytes: 300,
            // After a compaction, the data could not be compared.
            compacts: false,
            ..Plan::of(seed)
        }
    }

    /// The parameters for a seed in which members reach all failpoints.
    pub(super) fn with_failpoints(seed: u64) -> Plan {
        let mut plan = Plan {
            members: 3,
            tick: Duration::from_millis(100),
            chaos: Duration::from_secs(150),
            calm: Duration::from_secs(1),
            clients: 4,
            think: Duration::from_millis(400),
            snapshot_count: 20,
            catchup_entries: 5,
            batch: Duration::from_millis(100),
            segment_bytes: 4 << 10,
            keepers: 4,
            // Some failpoints are reached rarely, so each run tries only a fifth of them.
            goals: Point::ALL.iter().copied().skip(seed as usize % 5).step_by(5).collect(),
            ..Plan::of(seed)
        };
        use Fault::*;
        plan.faults = [(Failpoint, 10), (Defragment, 2), (Partition, 1), (Membership, 4), (Transfer, 1)].to_vec();
        plan
    }

    pub(super) fn election(&self) -> Duration {
        self.tick * ELECTION_TICKS
    }
}

pub(super) const ELECTION_TICKS: u32 = 10;
