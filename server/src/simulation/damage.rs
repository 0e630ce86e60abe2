//! Disks that damage stored data: bits flip, sectors are written to the wrong place, and synced writes are lost.
//!
//! A member must not serve data from such a disk. The log has checksums, and the db file has a structure that can be
//! checked. All other damage must be found by the check at start (`--initial-corrupt-check`), which compares the hash
//! of the keys with those of the other members. A member that is refused never returns: the cluster removes it and adds
//! a new one.
//!
//! Some damage cannot be found. etcd's files have no checksum for the buckets other than that of the keys. And if the
//! last write in the log is damaged, it looks like an unfinished write. Such damage is left out here.

use std::{path::PathBuf, sync::Arc, time::Duration};

use forebay_keyspace::{Reader, RevisionHash};
use forebay_storage::{
    data_dir::LockedDataDir,
    db::Db,
    disk::{
        Disk,
        sim::{SECTOR, SimDisk},
    },
    schema,
    wal::{self, Wal},
};
use rand::{Rng, RngExt as _, seq::IndexedRandom as _};

use super::{
    member::{Machine, db_options},
    world::{Event, World},
};
use crate::maintenance::corruption;

const DB: &str = "/data/member/snap/db";

/// The page size of the db files of simulated members.
pub(super) const PAGE: usize = 1024;

/// The number of damaged disks, and how the damage was found.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct DamageCounts {
    pub(super) done: u64,
    /// Members that did not start.
    pub(super) refused: u64,
    /// Members that did not start because their keys differ from those of the other members.
    pub(super) unlike: u64,
}

impl World {
    /// Schedules the damage of a disk, if the cluster can lose that member.
    pub(super) fn begin_damage(&mut self, id: u64) {
        if self.is_healthy() {
            let machine = self.machines.get_mut(&id).expect("it runs");
            machine.old_db = machine.disk.contents(DB.as_ref());
            let delay = self.random_duration(Duration::from_secs(5));
            self.after(delay, Event::Damage(id));
        }
    }

    /// Ends a member and damages its disk.
    pub(super) fn damage(&mut self, id: u64) {
        let Some(old_db) = self.machines.get_mut(&id).and_then(|machine| machine.old_db.take()) else { return };
        if self.healed || !self.is_healthy() {
            return;
        }
        self.crash(id);
        let machine = self.machines.get_mut(&id).expect("it crashed");
        // Much of a file is unused, and some damage cannot be found. So try several times.
        for _ in 0..20 {
            let damaged = machine.disk.killed();
            // Failpoints must not end this check, because it does not run in a member.
            let finds = || self.failpoint.suspended(|| can_be_found(&machine.disk, &damaged));
            if damage_file(&damaged, &old_db, &mut self.rng).is_some() && finds() {
                (machine.disk, machine.is_damaged) = (damaged, true);
                self.damages.done += 1;
                return;
            }
        }
    }

    /// Records that a member did not start on a damaged disk.
    pub(super) fn refuse(&mut self, id: u64, reason: &str) {
        self.add_to_trace(("refused", id));
        self.damages.refused += 1;
        self.damages.unlike += u64::from(reason == UNLIKE);
        let machine = self.machines.get_mut(&id).expect("it was started");
        (machine.is_damaged, machine.is_removed, machine.is_refused) = (false, true, true);
        self.after(Duration::from_secs(1), Event::Replace(id));
    }

    /// Removes a refused member from the cluster, then adds a new one.
    pub(super) fn replace(&mut self, id: u64) {
        let pause = self.random_duration(Duration::from_secs(3)) + Duration::from_secs(2);
        if let Some(leader) = self.leader() {
            let cluster_state = self.machines[&leader].running.as_ref().expect("it leads").cluster.current();
            if cluster_state.members.iter().any(|member| member.id == id) {
                self.remove_member(leader, id);
            } else {
                if (cluster_state.members.len() as u64) < self.plan.members {
                    self.add_member(leader, false);
                }
                self.machines.get_mut(&id).expect("it was started").is_refused = false;
                return;
            }
        }
        self.after(pause, Event::Replace(id));
    }

    /// Returns true if all members run, follow the same leader and are up to date. The cluster can then lose one
    /// member.
    fn is_healthy(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let leading = self.machines[&leader].running.as_ref().expect("it leads");
        let cluster_state = leading.cluster.current();
        let applied = leading.raft.status().applied;
        let follows = |id: &u64| {
            let running = self.machines.get(id).and_then(|machine| machine.running.as_ref());
            running.is_some_and(|running| {
                let status = running.raft.status();
                status.leader == leader && status.applied + 2 >= applied
            })
        };
        cluster_state.members.len() as u64 >= self.plan.members
            && cluster_state.members.iter().all(|member| !member.is_learner && follows(&member.id))
            && self
                .machines
                .values()
                .all(|machine| !(machine.is_refused || machine.is_damaged && machine.running.is_none()))
    }

    /// The other running members, with which a starting member can compare its keys.
    pub(super) fn others(&self, id: u64) -> Vec<Reader> {
        let running =
            self.machines.values().filter(|machine| machine.id != id).filter_map(|machine| machine.running.as_ref());
        running.map(|running| running.reader.clone()).collect()
    }
}

const UNLIKE: &str = "its keys are not those of the others";

/// Runs the initial corruption check. If the disk was damaged, at least one other member must have comparable keys.
pub(super) fn compare(machine: &Machine, own: &RevisionHash, others: &[Reader]) -> Result<(), String> {
    let answers: Vec<_> =
        others.iter().filter_map(|other| other.hash(own.revision).ok()).map(|(hash, _)| hash).collect();
    if answers.iter().any(|other| corruption::is_mismatch(own, other)) {
        return Err(UNLIKE.to_owned());
    }
    let is_vouched_for = answers.iter().any(|other| other.compact_revision == own.compact_revision);
    match machine.is_damaged && !is_vouched_for {
        true => Err("nobody can say whether its keys are those of the others".to_owned()),
        false => Ok(()),
    }
}

/// Damages one of a member's files. Returns `None` if there was nothing to change.
fn damage_file(disk: &SimDisk, old_db: &[u8], rng: &mut impl Rng) -> Option<()> {
    let (path, unit) = choose_file(disk, rng)?;
    let mut bytes = disk.contents(&path)?;
    let used = bytes.iter().rposition(|byte| *byte != 0)? + 1;
    let blocks: Vec<_> = (0..used / unit).map(|block| block * unit..(block + 1) * unit).collect();
    match rng.random_range(0..3) {
        0 => bytes[rng.random_range(0..used)] ^= 1 << rng.random_range(0..8),
        // A sector or page was written to the place of another.
        1 => {
            let (from, to) = (blocks.choose(rng)?.clone(), blocks.choose(rng)?.clone());
            bytes.copy_within(from, to.start);
        }
        // One of the recently written pages was not written.
        _ if unit == PAGE => {
            let is_new = |block: &&std::ops::Range<usize>| {
                old_db.get((*block).clone()).is_some_and(|old| old != &bytes[(*block).clone()])
            };
            let lost = blocks.iter().filter(is_new).collect::<Vec<_>>().choose(rng)?.to_owned().clone();
            bytes[lost.clone()].copy_from_slice(&old_db[lost]);
        }
        _ => {
            let lost = blocks.choose(rng)?.clone();
            bytes[lost].fill(0);
        }
    }
    disk.put(&path, bytes);
    Some(())
}

/// Chooses a file; returns its path and the size of its blocks.
fn choose_file(disk: &SimDisk, rng: &mut impl Rng) -> Option<(PathBuf, usize)> {
    if rng.random_bool(0.5) {
        return Some((DB.into(), PAGE));
    }
    let (dir, suffix) =
        if rng.random_bool(0.8) { ("/data/member/wal", ".wal") } else { ("/data/member/snap", ".snap") };
    let names = disk.list(dir.as_ref()).ok()?;
    let name = names.iter().filter(|name| name.ends_with(suffix)).collect::<Vec<_>>().choose(rng)?.to_owned();
    Some((PathBuf::from(dir).join(name), SECTOR))
}

/// Returns true if some check can find the damage, or if the damage has no effect.
fn can_be_found(sound: &SimDisk, damaged: &SimDisk) -> bool {
    let other_buckets = |disk: &SimDisk| {
        let db = Db::open(DB, db_options(Arc::new(disk.killed()))).ok()?;
        let txn = db.begin_read();
        let mut found = Vec::new();
        for name in schema::BUCKETS.into_iter().filter(|name| *name != schema::KEY) {
            let mut add = |key: &[u8], value: &[u8]| found.push((name, key.to_vec(), value.to_vec()));
            txn.bucket(name).ok()??.for_each(&mut add).ok()?;
        }
        Some(found)
    };
    let log = |disk: &SimDisk| {
        let options = wal::Options { segment_bytes: 4 << 10, ..wal::Options::default() };
        let dir = LockedDataDir::lock(Arc::new(disk.killed()), DB.as_ref(), "/data/member/wal".as_ref()).ok()?;
        let (_, recovered) = Wal::open(&dir, options, None, None).ok()?;
        Some(recovered.entries.last().map(|entry| (entry.index(), entry.term())).zip(Some(recovered.hard_state)))
    };
    // Files that cannot be opened count as found.
    let same = |found: bool, is_same: bool| !found || is_same;
    let (buckets, entries) = (other_buckets(damaged), log(damaged));
    same(buckets.is_some(), buckets == other_buckets(sound)) && same(entries.is_some(), entries == log(sound))
}
