//! The rules that every policy contains, whatever its file says.

use super::BuiltInRates;
use crate::{
    Distinguisher, Limits, Match, Mode, OnLimit, Rpc, Rule, Scope, Subject,
    policy::{LevelId, OURS},
    units::{Quantity, Rate},
};

/// The default and lowest rates for each client. A file may only raise them, so that it cannot lock out its author.
pub(super) const LOGINS_PER_SECOND: u64 = 20;
pub(super) const LOCKS_PER_SECOND: u64 = 1_000;

/// The operator's subjects: those that the file names, or else root. `listener=admin` is always among them, because it
/// stands for the admin token and for the gateway's own health checks.
pub(super) fn admins(named: Option<&[Subject]>) -> Vec<Subject> {
    let parse = |subject: &str| subject.parse().expect("invariant: our own subjects can be read");
    let mut admins = named.map_or_else(|| vec![parse("CN=root"), parse("user=root")], <[Subject]>::to_vec);
    let own = parse("listener=admin");
    if !admins.contains(&own) {
        admins.push(own);
    }
    admins
}

/// The rules before those of the file.
pub(super) fn first_rules(admin: Vec<Subject>, rates: BuiltInRates, exempt: LevelId) -> Vec<Rule> {
    let per_client = |requests: Rate, burst_seconds| {
        let burst = Quantity(requests.amount_per_second().saturating_mul(burst_seconds));
        Limits { requests: Some(requests), burst: Some(burst), ..Limits::default() }
    };
    let logins = rates.logins.unwrap_or(Rate::per_second(LOGINS_PER_SECOND));
    let locks = rates.locks.unwrap_or(Rate::per_second(LOCKS_PER_SECOND));
    let rpcs = |rpcs: &[Rpc]| Match { rpcs: rpcs.to_vec(), ..Match::default() };
    // A refused login ends the watches of Go's client, and a refused release leaves the lock taken.
    let queued = |rule| Rule { on_limit: OnLimit::Queue, ..rule };
    let reserved: Vec<Rpc> = Rpc::ALL.iter().copied().filter(|rpc| rpc.is_reserved()).collect();
    vec![
        ours("admin", Match { subjects: admin, ..Match::default() }, exempt, Limits::default()),
        // Checking a password is slow on purpose, so many guesses could use up the CPU.
        queued(ours("authenticate", rpcs(&[Rpc::Authenticate]), exempt, per_client(logins, 5))),
        // A client that waits for a lock or an election holds a key with a lease. If the write of this key is late, the
        // client can lose its lock or its leadership.
        queued(ours("elections", Match { elections: true, ..Match::default() }, exempt, per_client(locks, 2))),
        // Each of these reads or writes the whole database.
        ours(
            "maintenance",
            rpcs(&[Rpc::Snapshot, Rpc::Defragment]),
            exempt,
            Limits { concurrency: Some(4), ..Limits::default() },
        ),
        // A loose limit, hundreds of times higher than what the busiest client of a large cluster needs.
        ours("reserved", rpcs(&reserved), exempt, per_client(Rate::per_second(10_000), 2)),
    ]
}

/// The rule after those of the file.
pub(super) fn last_rule(level: LevelId) -> Rule {
    ours("catch-all", Match::default(), level, Limits::default())
}

fn ours(name: &str, matches: Match, level: LevelId, limits: Limits) -> Rule {
    let name = format!("{OURS}{name}");
    Rule {
        key: Rule::key_of(&name),
        name,
        precedence: 0,
        mode: Mode::Enforce,
        matches,
        distinguish: vec![Distinguisher::Client],
        level,
        limits,
        total: Limits::default(),
        on_limit: OnLimit::Reject,
        scope: Scope::Gateway,
    }
}
