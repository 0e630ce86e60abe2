//! Injects faults.

use std::time::Duration;

use bytes::Bytes;
use forebay_proto::raftpb::{ConfChange, ConfChangeType};
use forebay_storage::{failpoint::Point, snap::member_json};
use rand::{RngExt as _, seq::IndexedRandom as _};

use super::{
    failpoints::catch_failpoint,
    member::{CLUSTER, record},
    plan::Fault,
    world::{Event, Partitions, World},
};
use crate::raft::Bootstrap;

impl World {
    pub(super) fn fault(&mut self) {
        if self.healed {
            return;
        }
        let fault = self.plan.faults.choose_weighted(&mut self.rng, |(_, weight)| *weight).map(|(fault, _)| *fault);
        let fault = fault.expect("a plan has faults");
        let running = self.running();
        if let Some(id) = running.choose(&mut self.rng).copied() {
            self.add_to_trace(("fault", fault as u8, id));
            self.inject(fault, id);
        }
        let calm = self.random_duration(self.plan.calm);
        self.after(calm, Event::Fault);
    }

    fn inject(&mut self, fault: Fault, id: u64) {
        let long = self.random_duration(Duration::from_secs(8)).min(Duration::from_secs(60));
        match fault {
            Fault::Kill => self.crash(id),
            Fault::PowerLoss => self.lose_power(id),
            Fault::Blackout => self.running().into_iter().for_each(|id| self.lose_power(id)),
            Fault::TornWrite => {
                let after = self.rng.random_range(0..30);
                self.machines[&id].disk.fail_after(after, std::io::ErrorKind::Other);
            }
            Fault::Pause => {
                let until = self.now + long;
                let machine = self.machines.get_mut(&id).expect("it runs");
                machine.busy_until = machine.busy_until.max(until);
                // The pause delays the scheduled turn.
                machine.turn_at = None;
                self.wake(id);
            }
            Fault::Partition => {
                let (machines, rng) = (&self.machines, &mut self.rng);
                let sides: Vec<_> = machines.keys().map(|id| (*id, rng.random_bool(0.5))).collect();
                self.cuts = Partitions::default();
                for (from, side) in &sides {
                    for (to, other) in &sides {
                        if side != other {
                            self.cuts.cut(*from, *to);
                        }
                    }
                }
                self.after(long, Event::Rejoin);
            }
            Fault::OneWay => {
                let speaks = self.rng.random_bool(0.5);
                let others: Vec<_> = self.machines.keys().copied().filter(|other| *other != id).collect();
                for other in others {
                    if speaks { self.cuts.cut(other, id) } else { self.cuts.cut(id, other) }
                }
                self.after(long, Event::Rejoin);
            }
            Fault::LossySpell => {
                self.loss = self.rng.random_range(0.2..0.8);
                self.after(long, Event::Calm);
            }
            Fault::SlowDisk => self.machines.get_mut(&id).expect("it runs").slow_until = self.now + long,
            Fault::Transfer => {
                if let Some(leader) = self.leader() {
                    let raft = &self.machines[&leader].running.as_ref().expect("it leads").raft;
                    let _ = raft.transfer_leader(id);
                    self.wake(leader);
                }
            }
            Fault::Membership => self.change_membership(id),
            Fault::Defragment => {
                let running = self.machines[&id].running.as_ref().expect("it runs");
                let defragmented = catch_failpoint(|| running.backend.defragment(std::time::Instant::now(), &|| None));
                if !matches!(defragmented, Some(Ok(()))) {
                    self.end(id);
                }
            }
            // A member may take a while to reach the failpoint, so it is not changed each time.
            Fault::Failpoint if self.failpoint.is_set() && self.rng.random_bool(0.85) => {}
            Fault::Failpoint => {
                let not_hit = self.failpoint.hit().not_hit();
                let goals: Vec<_> = not_hit.iter().copied().filter(|point| self.plan.goals.contains(point)).collect();
                let points = [&goals, &not_hit, Point::ALL].into_iter().find(|points| !points.is_empty());
                let point = *points.and_then(|points| points.choose(&mut self.rng)).expect("there are places");
                let after = self.rng.random_range(0..4);
                self.failpoint.set(point, after);
            }
            Fault::Damage => self.begin_damage(id),
        }
    }

    /// Ends a member during an operation: either its process, or the whole machine.
    pub(super) fn end(&mut self, id: u64) {
        if self.rng.random_bool(0.5) { self.crash(id) } else { self.lose_power(id) }
    }

    pub(super) fn lose_power(&mut self, id: u64) {
        let chance = [0.0, 0.5, 0.9, 1.0][self.rng.random_range(0..4)];
        let machine = self.machines.get_mut(&id).expect("it runs");
        let rng = &mut self.rng;
        machine.disk = machine.disk.crash(|| rng.random_bool(chance));
        self.crash(id);
    }

    /// Adds or removes members, so that the cluster has its planned size or one more. A new member may join as a
    /// learner, and is then promoted.
    fn change_membership(&mut self, id: u64) {
        let Some(leader) = self.leader() else { return };
        let cluster_state = self.machines[&leader].running.as_ref().expect("it leads").cluster.current();
        if let Some(learner) = cluster_state.members.iter().find(|member| member.is_learner) {
            let json = member_json(learner);
            let promotion = format!("{},\"isPromote\":true}}", json.trim_end_matches('}'));
            self.propose_change(leader, ConfChangeType::ConfChangeAddNode, learner.id, Some(promotion));
        } else if cluster_state.members.len() as u64 > self.plan.members {
            self.remove_member(leader, id);
        } else {
            let is_learner = self.rng.random_bool(0.5);
            self.add_member(leader, is_learner);
        }
    }

    pub(super) fn remove_member(&mut self, leader: u64, id: u64) {
        self.propose_change(leader, ConfChangeType::ConfChangeRemoveNode, id, None);
    }

    /// Adds a new member with an unused ID, and starts it.
    pub(super) fn add_member(&mut self, leader: u64, is_learner: bool) {
        let kind = match is_learner {
            true => ConfChangeType::ConfChangeAddLearnerNode,
            false => ConfChangeType::ConfChangeAddNode,
        };
        let id = self.next_member;
        self.next_member += 1;
        self.propose_change(leader, kind, id, Some(member_json(&record(id, is_learner))));
        self.add_machine(id, Bootstrap { member_id: id, cluster_id: CLUSTER, members: Vec::new() });
        self.after(Duration::from_secs(1), Event::Restart(id));
    }

    fn propose_change(&mut self, leader: u64, kind: ConfChangeType, id: u64, context: Option<String>) {
        let running = self.machines[&leader].running.as_ref().expect("it leads");
        let change = ConfChange {
            id: Some(running.ids.next()),
            r#type: Some(kind as i32),
            node_id: Some(id),
            context: context.map(Bytes::from),
        };
        let _ = running.raft.propose_conf_change(change);
        self.wake(leader);
    }

    /// Repairs all faults, and injects no more.
    pub(super) fn heal(&mut self) {
        self.healed = true;
        self.failpoint.clear();
        self.cuts = Partitions::default();
        self.loss = 0.0;
        self.plan.loss = 0.0;
        let ids: Vec<_> = self.machines.keys().copied().collect();
        for id in ids {
            let machine = self.machines.get_mut(&id).expect("it was listed");
            machine.slow_until = Duration::ZERO;
            machine.busy_until = machine.busy_until.min(self.now);
            machine.disk.fail_never();
            machine.turn_at = None;
            self.wake(id);
            self.after(Duration::from_secs(1), Event::Restart(id));
        }
    }
}
