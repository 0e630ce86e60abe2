//! Tests of the whole raft thread, on a simulated disk.

mod fixture;
mod snapshots;

use std::{
    assert_matches, io,
    path::Path,
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use forebay_storage::{
    data_dir::LockedDataDir,
    disk::{Disk as _, sim::SimDisk},
    snap::{MemberRecord, Membership},
    wal,
};
use prometheus::Registry;

use self::fixture::*;
use super::*;
use crate::raft::{
    AppliedPosition, Bootstrap, BoxError, DropReason, Leadership, OpenedLog, PendingSnapshotData, Progress, Proposal,
    QueueError, RaftConfig, RaftError, RaftHandle, RaftMetrics, RaftThread, Role, SnapshotData, StateMachine,
    Transport,
};

#[test]
fn a_new_member_adds_itself_leads_and_applies_in_order() {
    let fixture = start(&disk(), config(), AppliedPosition::default());
    fixture.propose(0..500);
    fixture.wait_for_values(500);
    // Entry 1 adds the member, and entry 2 is the first of the leader's term.
    assert_eq!(fixture.seen.values(), expected(0..500, 3));
    let status = fixture.handle().status();
    assert_eq!((status.id, status.leader, status.role, status.term), (7, 7, Role::Leader, 2));
    assert_eq!(fixture.metric("etcd_server_leader_changes_seen_total"), 1.0);
    let seen = fixture.stop();
    let state = seen.state.lock().unwrap();
    assert_eq!(state.conf_state.as_ref().unwrap().voters, [7]);
    assert_eq!(state.leaderships.last(), Some(&Leadership { term: 2, leader: 7, is_settled: true }));
}

#[test]
fn everything_that_waits_becomes_one_batch_with_one_sync() {
    let fixture = start(&disk(), config(), AppliedPosition::default());
    fixture.propose(0..1);
    fixture.wait_for_values(1);
    fixture.hold(1);
    let syncs = fixture.metric("etcd_disk_wal_fsync_duration_seconds");
    fixture.propose(2..1002);
    fixture.unblock();
    fixture.wait_for_values(1002);
    let last = fixture.seen.state.lock().unwrap().applies.last().unwrap().len();
    assert_eq!(last, 1000);
    // One sync for the batch, and at most two for the ends of full segments.
    assert!(fixture.metric("etcd_disk_wal_fsync_duration_seconds") - syncs <= 3.0);
    fixture.stop();
}

#[test]
fn a_member_whose_ticks_are_advanced_waits_less_for_a_leader() {
    let slow = RaftConfig { tick: Duration::from_secs(3600), ..config() };
    let fixture = try_start(&disk(), slow, &[7, 8, 9], AppliedPosition::default(), NoPeers).unwrap();
    let handle = fixture.handle();
    let role_after = |ticks| {
        handle.advance_ticks(ticks).unwrap();
        assert!(fixture.settle().is_none());
        handle.status().role
    };
    assert_eq!(role_after(8), Role::Follower, "less than the shortest timeout");
    assert_ne!(role_after(12), Role::Follower, "the longest timeout");
    fixture.stop();
}

#[tokio::test]
async fn reads_see_what_was_acknowledged_before_them() {
    let fixture = start(&disk(), config(), AppliedPosition::default());
    let handle = fixture.handle();
    // There is no leader yet, so the read waits for one.
    assert!(handle.read_index().await.unwrap() >= 2);
    fixture.propose(0..10);
    fixture.wait_for_values(10);
    // A settled leader without other voters responds without the raft thread. The test blocks the thread to prove this.
    let settled = handle.read_index().await.unwrap();
    fixture.hold(10);
    let index = tokio::time::timeout(Duration::from_secs(5), handle.read_index()).await.unwrap().unwrap();
    assert!(index >= settled);
    fixture.unblock();
    fixture.stop();
}

#[test]
fn a_restart_applies_what_the_db_lacks_and_nothing_else() {
    let disk = disk();
    let fixture = start(&disk, config(), AppliedPosition::default());
    fixture.propose(0..300);
    fixture.wait_for_values(300);
    fixture.stop();
    let conf_state = ConfState { voters: vec![7], auto_leave: Some(false), ..ConfState::default() };
    for (index, conf_state) in
        [(0, None), (1, None), (100, Some(conf_state.clone())), (100, None), (302, Some(conf_state))]
    {
        let fixture = start(&disk, config(), AppliedPosition { index, conf_state });
        fixture.seen.wait("its own entry", |state| {
            state.settled_at.is_some() && state.applies.iter().flatten().any(|(i, data)| *i > 302 && data.is_empty())
        });
        assert!(fixture.seen.state.lock().unwrap().settled_at > Some(302), "it led before it had applied all");
        let all = expected(0..300, 3);
        let missing = all.iter().filter(|(i, _)| *i > index).cloned().collect::<Vec<_>>();
        assert_eq!(fixture.seen.values(), missing, "from {index}");
        fixture.stop();
    }
}

#[test]
fn a_power_cut_loses_nothing_that_was_applied() {
    for odds in [false, true] {
        let disk = disk();
        let fixture = start(&disk, config(), AppliedPosition::default());
        fixture.propose(0..200);
        fixture.wait_for_values(200);
        let crashed = fixture.disk.crash(|| odds);
        fixture.stop();
        let fixture = start(&crashed, config(), AppliedPosition::default());
        fixture.wait_for_values(200);
        assert_eq!(fixture.seen.values(), expected(0..200, 3));
        fixture.stop();
    }
}

#[test]
fn a_db_that_the_log_does_not_know_is_refused() {
    let disk = disk();
    let fixture = start(&disk, config(), AppliedPosition::default());
    fixture.propose(0..5);
    fixture.wait_for_values(5);
    fixture.stop();
    let applied = AppliedPosition { index: 99, conf_state: None };
    let Err(error) = try_start(&disk, config(), &[7], applied, NoPeers) else { panic!("not refused") };
    assert!(error.to_string().contains("invariant: the db is at an index the WAL knows"), "{error}");
}

#[tokio::test]
async fn a_failing_disk_stops_the_member_without_acknowledging() {
    for after in 0..4 {
        let fixture = start(&disk(), config(), AppliedPosition::default());
        fixture.propose(0..10);
        fixture.wait_for_values(10);
        let handle = fixture.handle();
        fixture.disk.fail_after(after, io::ErrorKind::StorageFull);
        for id in 10..30 {
            if handle.propose(Proposal { id, data: Bytes::from_static(b"x"), term: None }).is_err() {
                break;
            }
        }
        // Proposals that came in time are applied. Those of the failed write are not.
        let _ = handle.propose(Proposal { id: 30, data: vec![0; 20_000].into(), term: None });
        tokio::time::timeout(Duration::from_secs(20), handle.stopped()).await.unwrap();
        assert_eq!(handle.read_index().await, Err(QueueError::Stopped));
        assert_eq!(handle.propose(Proposal { id: 31, data: Bytes::new(), term: None }), Err(QueueError::Stopped));
        let applied = fixture.seen.values();
        let Err(error) = fixture.thread.join() else { panic!("not stopped") };
        assert_matches!(error, RaftError::Wal(_), "{error}");
        // All applied entries are in the log after a restart.
        let fixture = start(&fixture.disk.crash(|| false), config(), AppliedPosition::default());
        fixture.wait_for_values(applied.len());
        assert_eq!(fixture.seen.values()[..applied.len()], applied);
        fixture.stop();
    }
}

#[test]
fn a_state_machine_that_cannot_go_on_stops_the_member() {
    let fixture = start(&disk(), config(), AppliedPosition::default());
    fixture.seen.change(|state| state.fails = true);
    fixture.propose(0..1);
    let Err(error) = fixture.thread.join() else { panic!("not stopped") };
    assert_eq!(error.to_string(), "apply: the db is gone");
}

#[test]
fn without_a_leader_proposals_wait_and_are_dropped_when_the_member_stops() {
    let outbox = Outbox::default();
    let fixture = try_start(&disk(), config(), &[7, 8, 9], AppliedPosition::default(), outbox.clone()).unwrap();
    fixture.propose(0..5);
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while outbox.0.lock().unwrap().is_empty() {
        assert!(std::time::Instant::now() < deadline, "it never asked for votes");
        std::thread::yield_now();
    }
    let asked = outbox.0.lock().unwrap()[0].clone();
    assert_eq!(asked.r#type(), MessageType::MsgPreVote);
    assert_eq!((asked.from(), asked.index(), asked.log_term()), (7, 3, 1));
    assert_eq!(fixture.seen.values(), []);
    let seen = fixture.stop();
    let state = seen.state.lock().unwrap();
    assert_eq!(state.dropped, (0..5).map(|id| (id, DropReason::Stopped)).collect::<Vec<_>>());
}

#[test]
fn a_follower_keeps_proposals_while_earlier_ones_wait_for_the_connection() {
    let outbox = Outbox::default();
    let no_ticks = RaftConfig { tick: Duration::from_secs(3600), ..config() };
    let fixture = try_start(&disk(), no_ticks, &[7, 8], AppliedPosition::default(), outbox.clone()).unwrap();
    let forwarded_with = |unsent_bytes: usize, id: u64| {
        outbox.1.store(unsent_bytes, Ordering::Relaxed);
        assert!(fixture.handle().step(from_8(MessageType::MsgHeartbeat)));
        fixture.propose(id..id + 1);
        fixture.settle();
        let sent = std::mem::take(&mut *outbox.0.lock().unwrap());
        sent.into_iter().flat_map(|message| message.entries).filter_map(|entry| entry.data).collect::<Vec<_>>()
    };
    assert_eq!(forwarded_with((1 << 20) - 1, 0), ["p0"]);
    assert!(forwarded_with(1 << 20, 1).is_empty());
    assert_eq!(forwarded_with(0, 2), ["p1", "p2"]);
    fixture.stop();
}

#[test]
fn a_leader_keeps_proposals_while_too_many_of_its_own_are_uncommitted() {
    // Two proposals reach the limit.
    let config = RaftConfig { tick: Duration::from_secs(3600), pre_vote: false, catchup_bytes_max: 4, ..config() };
    let fixture = try_start(&disk(), config, &[7, 8], AppliedPosition::default(), NoPeers).unwrap();
    let last_index = || fixture.settle().unwrap().into_iter().find(|(id, _)| *id == 7).unwrap().1;
    fixture.handle().campaign().unwrap();
    fixture.settle();
    assert!(fixture.handle().step(from_8(MessageType::MsgVoteResp)));
    let entries = vec![Entry { data: Some("forwarded".into()), ..Entry::default() }];
    assert!(fixture.handle().step(Message { term: None, entries, ..from_8(MessageType::MsgProp) }));
    assert_eq!(last_index(), 4, "two members, the entry of the new term, and the forwarded one");
    for (id, expected) in [(0, 5), (1, 6), (2, 6), (3, 6)] {
        fixture.propose(id..id + 1);
        assert_eq!(last_index(), expected, "after p{id}");
    }
    assert!(fixture.handle().step(Message { index: Some(5), ..from_8(MessageType::MsgAppResp) }));
    assert_eq!(last_index(), 8, "p0 is committed");
    fixture.stop();
}

#[test]
fn a_change_that_is_not_accepted_changes_nothing_and_removal_ends_the_member() {
    let fixture = start(&disk(), config(), AppliedPosition::default());
    let propose = |kind: ConfChangeType, id: u64| {
        let change = ConfChange { id: Some(id), r#type: Some(kind as i32), node_id: Some(id), context: None };
        fixture.handle().propose_conf_change(change).unwrap();
    };
    fixture.propose(0..1);
    fixture.wait_for_values(1);
    propose(ConfChangeType::ConfChangeAddNode, 666);
    fixture.seen.wait("the refused change", |state| state.index == 4);
    assert_eq!(fixture.seen.state.lock().unwrap().conf_state.as_ref().unwrap().voters, [7]);
    propose(ConfChangeType::ConfChangeAddLearnerNode, 8);
    fixture.seen.wait("the learner", |state| state.conf_state.as_ref().unwrap().learners == [8]);
    // The library refuses to remove the last voter, so there must be two.
    propose(ConfChangeType::ConfChangeRemoveNode, 8);
    fixture.seen.wait("no learner", |state| state.conf_state.as_ref().unwrap().learners.is_empty());
    propose(ConfChangeType::ConfChangeRemoveNode, 7);
    let Err(error) = fixture.thread.join() else { panic!("not stopped") };
    assert_matches!(error, RaftError::Removed | RaftError::Invariant(_), "{error}");
}

#[test]
fn a_member_recovers_from_a_crash_right_after_creating_its_log() {
    let disk = disk();
    let metadata = forebay_proto::etcdserverpb::Metadata { node_id: Some(7), cluster_id: Some(9) };
    drop(wal::Wal::create(&locked(&disk), config().wal, metadata.encode_to_vec().into()).unwrap());
    let fixture = start(&disk, config(), AppliedPosition::default());
    fixture.propose(0..3);
    fixture.wait_for_values(3);
    fixture.stop();
}
