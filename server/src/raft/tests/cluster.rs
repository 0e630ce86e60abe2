//! Clusters on a working network.

use super::*;

fn values(cluster: &Cluster, id: u64) -> Vec<Bytes> {
    cluster.members[&id].values()
}

fn change(kind: ConfChangeType, node_id: u64) -> ConfChange {
    ConfChange { id: Some(1), r#type: Some(kind as i32), node_id: Some(node_id), context: None }
}

fn propose_change(cluster: &mut Cluster, leader: u64, kind: ConfChangeType, id: u64) {
    cluster.member(leader).node.propose_conf_change(&change(kind, id)).unwrap();
    cluster.settle();
}

#[test]
fn a_cluster_of_one_leads_at_once_and_answers_reads_at_once() {
    let mut cluster = Cluster::new(&[1], 0);
    assert_eq!(cluster.propose(1, "too early"), Err(StepError::ProposalDropped));
    cluster.member(1).node.campaign();
    cluster.settle();
    cluster.propose(1, "a").unwrap();
    assert_eq!(values(&cluster, 1), ["a"]);
    let member = cluster.member(1);
    assert!(member.node.is_settled_leader() && member.node.is_only_voter());
    member.node.read_index(7);
    cluster.settle();
    assert_eq!(cluster.member(1).reads, [(7, 2)]);
}

#[test]
fn one_batch_is_one_append_and_keeps_its_order() {
    let mut cluster = Cluster::new(&[1], 0);
    cluster.member(1).node.campaign();
    cluster.settle();
    let member = cluster.member(1);
    member.node.propose((0..100u8).map(|value| Bytes::copy_from_slice(&[value]))).unwrap();
    let ready = member.node.ready().unwrap();
    assert_eq!(ready.entries.len(), 100);
    assert!(ready.sync);
    let persisted = member.node.persisted(ready);
    let applied: Vec<_> = persisted.apply.iter().map(|entry| entry.data.clone().unwrap()[0]).collect();
    assert_eq!(applied, (0..100).collect::<Vec<_>>());
}

#[test]
fn all_members_apply_the_committed_entries() {
    let mut cluster = Cluster::new(&[1, 2, 3], 5);
    let leader = cluster.elect();
    for value in ["a", "b", "c"] {
        cluster.propose(leader, value).unwrap();
    }
    cluster.tick_all();
    for id in [1, 2, 3] {
        assert_eq!(values(&cluster, id), ["a", "b", "c"]);
        assert_eq!(cluster.members[&id].hard_state.commit(), 4);
    }
}

#[test]
fn a_follower_hands_proposals_and_reads_to_the_leader() {
    let mut cluster = Cluster::new(&[1, 2, 3], 6);
    let leader = cluster.elect();
    let follower = if leader == 1 { 2 } else { 1 };
    cluster.propose(follower, "a").unwrap();
    cluster.tick_all();
    assert_eq!(values(&cluster, follower), ["a"]);
    cluster.member(follower).node.read_index(9);
    cluster.settle();
    assert_eq!(cluster.member(follower).reads, [(9, 2)]);
}

#[test]
fn an_old_confirmation_does_not_count_for_a_read_request_that_is_repeated() {
    let mut cluster = Cluster::new(&[1, 2, 3], 6);
    let leader = cluster.elect();
    cluster.tick_all();
    let (old_etcd, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.member(old_etcd).node.read_index(9);
    let request = cluster.member(old_etcd).work().remove(0);
    cluster.member(leader).node.step(request.clone()).unwrap();
    let mut confirmations = BTreeMap::new();
    for heartbeat in cluster.member(leader).work() {
        let follower = cluster.member(heartbeat.to());
        follower.node.step(heartbeat).unwrap();
        confirmations.extend(follower.work().into_iter().map(|response| (response.from(), response)));
    }
    let leader = cluster.member(leader);
    leader.node.step(confirmations[&old_etcd].clone()).unwrap();
    leader.node.read_index(1);
    leader.node.step(request).unwrap();
    leader.node.step(confirmations[&other].clone()).unwrap();
    let _lost = leader.work();
    assert_eq!(leader.reads, [], "no follower has heard of the leader since this read began");
}

#[test]
fn a_new_leader_answers_a_read_that_came_before_its_first_commit() {
    let mut cluster = Cluster::new(&[1, 2, 3, 4, 5], 6);
    cluster.member(1).node.campaign();
    cluster.work(1);
    while cluster.member(2).node.leader() != 1 {
        let message = cluster.network.remove(0);
        cluster.deliver(message);
    }
    cluster.member(2).node.read_index(9);
    let request = cluster.member(2).work().remove(0);
    assert!(!cluster.member(1).node.is_settled_leader());
    cluster.deliver(request);
    cluster.settle();
    assert_eq!(cluster.member(2).reads, [(9, 1)]);
}

#[test]
fn a_follower_that_is_slow_to_answer_a_probe_does_not_get_the_log_again_and_again() {
    let mut cluster = Cluster::new(&[1, 2, 3], 7);
    let leader = cluster.elect();
    let follower = leader % 3 + 1;
    let away = cluster.members.remove(&follower).unwrap();
    (0..50).for_each(|number| cluster.propose(leader, &number.to_string()).unwrap());
    cluster.member(leader).node.unreachable(follower);
    cluster.members.insert(follower, away);
    let mut delayed = Vec::new();
    for _ in 0..5 {
        cluster.member(leader).node.tick();
        cluster.work(leader);
        while let Some(message) = cluster.network.pop() {
            match message.r#type() {
                MessageType::MsgApp => delayed.push(message),
                _ => cluster.deliver(message),
            }
        }
    }
    assert_eq!(delayed.iter().map(|append| append.entries.len()).collect::<Vec<_>>(), [1; 5]);
    cluster.network = delayed;
    cluster.settle();
    assert_eq!(values(&cluster, follower).len(), 50);
}

/// Commits 50 entries of ten bytes, while a follower gets heartbeats but no appends. Returns the cluster, the follower
/// and those appends.
fn delay_appends() -> (Cluster, u64, Vec<Message>) {
    let mut cluster = Cluster::new(&[1, 2, 3], 7);
    let leader = cluster.elect();
    let (follower, mut delayed) = (leader % 3 + 1, Vec::new());
    for _ in 0..50 {
        cluster.member(leader).node.propose([Bytes::from_static(&[7; 10])]).unwrap();
        cluster.member(leader).node.tick();
        cluster.work(leader);
        while !cluster.network.is_empty() {
            match cluster.network.remove(0) {
                append if append.r#type() == MessageType::MsgApp && append.to() == follower => delayed.push(append),
                message => cluster.deliver(message),
            }
        }
    }
    assert_eq!(values(&cluster, leader).len(), 50);
    (cluster, follower, delayed)
}

#[test]
fn a_slow_follower_gets_only_so_many_bytes_until_it_acknowledges_them() {
    let (mut cluster, follower, delayed) = delay_appends();
    let sent = delayed.iter().flat_map(|append| &append.entries).map(|entry| entry.data().len());
    assert_eq!(sent.sum::<usize>(), INFLIGHT_BYTES_MAX);
    cluster.network = delayed;
    cluster.settle();
    assert_eq!(values(&cluster, follower).len(), 50);
}

#[test]
fn a_follower_continues_if_all_unacknowledged_appends_are_lost() {
    let (mut cluster, follower, _lost) = delay_appends();
    cluster.tick_all();
    assert_eq!(values(&cluster, follower).len(), 50);
}

#[test]
fn a_follower_that_has_lost_acknowledged_entries_gets_them_again() {
    let mut cluster = Cluster::new(&[1, 2, 3], 7);
    let leader = cluster.elect();
    let follower = leader % 3 + 1;
    (0..10).for_each(|number| cluster.propose(leader, &number.to_string()).unwrap());
    cluster.members.insert(follower, Member::new(follower, &[1, 2, 3], 7));
    cluster.member(leader).node.unreachable(follower);
    cluster.propose(leader, "next").unwrap();
    assert_eq!(values(&cluster, follower).len(), 11);
}

#[test]
fn a_leader_cut_off_confirms_no_reads_and_steps_down() {
    let mut cluster = Cluster::new(&[1, 2, 3], 7);
    let leader = cluster.elect();
    cluster.propose(leader, "a").unwrap();
    cluster.member(leader).node.read_index(1);
    let _lost = cluster.member(leader).work();
    for _ in 0..2 * ELECTION_TICKS {
        cluster.member(leader).node.tick();
        let _lost = cluster.member(leader).work();
    }
    assert_eq!(cluster.member(leader).reads, []);
    assert!(!cluster.member(leader).leads(), "check-quorum");
}

#[test]
fn an_election_starts_early_if_the_leader_is_reported_gone() {
    let is_soon = |seed: &u64| {
        let mut cluster = Cluster::new(&[1, 2, 3], *seed);
        let leader = cluster.elect();
        cluster.members.remove(&leader);
        cluster.members.values_mut().for_each(|member| member.node.gone(leader));
        (1..ELECTION_TICKS).any(|_| {
            cluster.tick_all();
            cluster.members.values().any(Member::leads)
        })
    };
    let soon = (0..20).filter(is_soon).count();
    // All members tick at the same time here, so two of them may stand for election at once and have to try again.
    assert!(soon >= 15, "{soon} of 20");
}

#[test]
fn a_leader_that_is_wrongly_reported_gone_stays_leader() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(&[1, 2, 3], seed);
        let leader = cluster.elect();
        let term = cluster.members[&leader].node.term();
        let follower = leader % 3 + 1;
        for _ in 0..3 * ELECTION_TICKS {
            cluster.member(follower).node.gone(leader);
            cluster.tick_all();
        }
        assert!(cluster.members[&leader].leads(), "seed {seed}");
        assert_eq!(cluster.members[&follower].node.term(), term, "seed {seed}");
        assert_eq!(cluster.members[&follower].node.leader(), leader, "seed {seed}");
    }
}

#[test]
fn leadership_is_handed_over_on_request() {
    let mut cluster = Cluster::new(&[1, 2, 3], 8);
    let leader = cluster.elect();
    let next = leader % 3 + 1;
    // A member that does not lead passes the request on to the leader.
    let asked = next % 3 + 1;
    cluster.member(asked).node.transfer_leader(next);
    cluster.settle();
    cluster.tick_all();
    assert!(cluster.members[&next].leads(), "{leader} to {next}");
    assert!(!cluster.members[&leader].leads());
}

#[test]
fn a_forwarded_proposal_waits_for_the_end_of_a_transfer() {
    for succeeds in [true, false] {
        let mut cluster = Cluster::new(&[1, 2, 3], 8);
        let leader = cluster.elect();
        let next = leader % 3 + 1;
        let writer = next % 3 + 1;
        cluster.member(leader).node.transfer_leader(next);
        let timeout_now = cluster.member(leader).work();
        cluster.propose(writer, "during").unwrap();
        assert!(values(&cluster, writer).is_empty());
        cluster.network.extend(timeout_now.into_iter().filter(|_| succeeds));
        (0..=ELECTION_TICKS).for_each(|_| cluster.tick_all());
        assert!(cluster.members[if succeeds { &next } else { &leader }].leads());
        assert_eq!(values(&cluster, writer), ["during"]);
    }
}

#[test]
fn a_transfer_to_the_leader_itself_ends_a_pending_one() {
    let mut cluster = Cluster::new(&[1, 2, 3], 8);
    let leader = cluster.elect();
    let (node, next) = (&mut cluster.member(leader).node, leader % 3 + 1);
    let accepts = [next, leader].map(|to| {
        node.transfer_leader(to);
        node.propose_conf_change(&change(ConfChangeType::ConfChangeUpdateNode, leader)).is_ok()
    });
    assert_eq!(accepts, [false, true]);
}

#[test]
fn a_learner_catches_up_by_a_snapshot_is_promoted_and_removed() {
    let mut cluster = Cluster::new(&[1], 9);
    cluster.member(1).node.campaign();
    cluster.settle();
    for value in 0..50 {
        cluster.propose(1, &format!("v{value}")).unwrap();
    }
    cluster.member(1).node.compact(10, usize::MAX);
    propose_change(&mut cluster, 1, ConfChangeType::ConfChangeAddLearnerNode, 2);
    assert_eq!(cluster.members[&1].conf_state.learners, [2]);

    // A new member does not know the other members until it gets the leader's snapshot.
    cluster.members.insert(2, Member::new(2, &[], 9));
    for _ in 0..3 {
        cluster.tick_all();
    }
    assert_eq!(values(&cluster, 2), values(&cluster, 1));
    assert!(cluster.members[&2].base.0 >= 40, "it came by a snapshot");
    assert!(cluster.members[&2].node.is_learner());
    assert!(!cluster.members[&1].node.is_learner());

    propose_change(&mut cluster, 1, ConfChangeType::ConfChangeAddNode, 2);
    cluster.tick_all();
    assert_eq!(cluster.members[&2].conf_state.voters, [1, 2]);
    assert!(!cluster.members[&1].node.is_only_voter());
    cluster.propose(1, "with two").unwrap();
    cluster.tick_all();
    assert_eq!(values(&cluster, 2).last().unwrap(), "with two");

    propose_change(&mut cluster, 1, ConfChangeType::ConfChangeRemoveNode, 2);
    assert_eq!(cluster.members[&1].conf_state.voters, [1]);
    cluster.propose(1, "alone again").unwrap();
    assert_eq!(values(&cluster, 1).last().unwrap(), "alone again");
}

#[test]
fn an_update_of_a_member_changes_no_configuration() {
    let mut cluster = Cluster::new(&[1, 2, 3], 10);
    let leader = cluster.elect();
    for _ in 0..3 {
        propose_change(&mut cluster, leader, ConfChangeType::ConfChangeUpdateNode, 2);
        cluster.tick_all();
    }
    for member in cluster.members.values() {
        assert_eq!((&member.conf_state.voters[..], &member.conf_state.learners[..]), (&[1, 2, 3][..], &[][..]));
        // All three changes were applied: none was replaced by an empty entry because another one was pending.
        assert_eq!(member.applied_index, 4);
        assert_eq!(member.applied.len(), 1);
    }
}

#[test]
fn a_restarted_member_applies_what_its_db_lacks_and_nothing_twice() {
    let mut cluster = Cluster::new(&[1], 11);
    cluster.member(1).node.campaign();
    cluster.settle();
    for value in 0..20 {
        cluster.propose(1, &format!("v{value}")).unwrap();
    }
    let before = values(&cluster, 1);
    for keep in [0, 5, 20, 100] {
        cluster.member(1).restart(keep as u64, keep);
        cluster.settle();
        cluster.member(1).node.campaign();
        cluster.settle();
        assert_eq!(values(&cluster, 1), before);
        assert!(cluster.members[&1].leads());
    }
}

#[test]
fn a_leader_that_removed_itself_tolerates_late_responses() {
    let mut cluster = Cluster::new(&[1, 2, 3], 5);
    let leader = cluster.elect();
    cluster.propose(leader, "before").unwrap();
    // The responses to these entries arrive after the removal is applied.
    cluster.member(leader).node.propose_conf_change(&change(ConfChangeType::ConfChangeRemoveNode, leader)).unwrap();
    cluster.member(leader).node.propose([Bytes::from_static(b"behind")]).unwrap();
    cluster.settle();
    for _ in 0..3 {
        cluster.tick_all();
    }
    let other = 1 + leader % 3;
    assert!(!cluster.members[&other].conf_state.voters.contains(&leader), "the others know of the removal");
}
