//! Tests of how the raft thread makes and sends snapshots, and shortens its log.

use super::*;

#[test]
fn a_nearly_full_disk_gets_a_snapshot_for_each_segment() {
    let disk = disk();
    disk.report_free(0);
    let wal = forebay_storage::wal::Options { segment_bytes: 4096, segments_max: 5 };
    let fixture = start(&disk, RaftConfig { wal, ..config() }, AppliedPosition::default());
    fixture.seen.durable.store(u64::MAX, Ordering::Relaxed);
    let is_first = |name: &String| name.starts_with("0000000000000000-");
    let mut proposed = 0;
    while disk.list(Path::new("/data/member/wal")).unwrap().iter().any(is_first) {
        assert!(proposed < 9000, "the first segment stays");
        fixture.propose(proposed..proposed + 1);
        proposed += 1;
        fixture.wait_for_values(proposed as usize);
    }
    let config = fixture.config.clone();
    fixture.stop();
    assert!(OpenedLog::open(config, &locked(&disk), None, None).unwrap().snapshot_index() > 0);
}

#[test]
fn an_idle_member_without_memory_shrinks_its_log() {
    let fixture = start(&disk(), RaftConfig { catchup_bytes_max: 128 << 10, ..config() }, AppliedPosition::default());
    let values: Vec<Bytes> = (0..64).map(|byte| Bytes::from(vec![byte; 1 << 10])).collect();
    for (id, data) in (0..).zip(values.iter().cloned()) {
        fixture.handle().propose(Proposal { id, data, term: None }).unwrap();
    }
    fixture.wait_for_values(values.len());
    fixture.seen.change(|state| state.applies.clear());
    let in_log = || values.iter().filter(|value| !value.is_unique()).count();
    assert_eq!(in_log(), 64);
    fixture.seen.change(|state| state.is_out_of_memory = true);
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while in_log() > 16 {
        assert!(std::time::Instant::now() < deadline, "the log keeps {} entries", in_log());
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!(in_log() >= 8, "followers that lag a little still need no snapshot");
    fixture.stop();
}

#[test]
fn a_snapshot_waits_for_the_db_and_then_releases_the_log() {
    let disk = disk();
    let config = RaftConfig { snapshot_count: 100, ..config() };
    let fixture = start(&disk, config, AppliedPosition::default());
    let snap_files = || disk.list(Path::new("/data/member/snap")).unwrap();
    for batch in 0..40 {
        fixture.propose(batch * 10..batch * 10 + 10);
        fixture.wait_for_values(batch as usize * 10 + 10);
    }
    fixture.seen.wait("a flush", |state| state.flushes > 0);
    assert_eq!(snap_files(), [""; 0], "the db holds nothing yet");
    fixture.seen.durable.store(u64::MAX, Ordering::Relaxed);
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while snap_files().is_empty() || fixture.metric("etcd_debugging_snap_save_total_duration_seconds") == 0.0 {
        assert!(std::time::Instant::now() < deadline, "no snapshot was saved");
        std::thread::yield_now();
    }
    assert_eq!(fixture.seen.state.lock().unwrap().conf_state.as_ref().unwrap().voters, [7]);
    let config = fixture.config.clone();
    fixture.stop();

    let opened = OpenedLog::open(
        config.clone(),
        &locked(&disk),
        Some(&Bootstrap { member_id: 0, cluster_id: 0, members: vec![] }),
        None,
    );
    let index = opened.unwrap().snapshot_index();
    assert!(index >= 100, "{index}");
    let Err(error) = try_start(&disk, config.clone(), &[7], AppliedPosition::default(), NoPeers) else {
        panic!("not refused")
    };
    assert!(error.to_string().contains("the db is at an index the WAL knows"), "{error}");
    let fixture = start(&disk, config, AppliedPosition { index, conf_state: None });
    fixture.wait_for_values((402 - index) as usize);
    let rest: Vec<_> = expected(0..400, 3).into_iter().filter(|(i, _)| *i > index).collect();
    assert_eq!(fixture.seen.values(), rest);
    fixture.stop();
}

#[test]
fn a_snapshot_file_of_another_term_is_not_taken_for_the_beginning_of_the_log() {
    let (disk, conf_state) = (disk(), Some(ConfState { voters: vec![7], ..ConfState::default() }));
    let foreign =
        forebay_proto::raftpb::SnapshotMetadata { conf_state: conf_state.clone(), index: Some(5), term: Some(6) };
    let foreign = Snapshot { data: Some(Bytes::from_static(b"{}")), metadata: Some(foreign) };
    forebay_storage::snap::Snapshots::open(&locked(&disk)).unwrap().save(&foreign).unwrap();
    let bootstrap = Bootstrap { member_id: 7, cluster_id: 9, members: vec![member(7)] };
    let mut log = OpenedLog::open(config(), &locked(&disk), Some(&bootstrap), None).unwrap();
    log.begin_at_db(&AppliedPosition { index: 5, conf_state }, 2, &Membership::default()).unwrap();
    let (base, _) = log.entries().unwrap().unwrap();
    assert_eq!(base.unwrap().metadata.unwrap().term(), 2);
}

#[test]
fn the_only_snapshot_file_stays_until_the_log_has_a_record_of_the_next_one() {
    let config = RaftConfig { snapshot_count: 1, snapshots_max: 1, ..config() };
    for call in 0..12 {
        let disk = disk();
        let fixture = start(&disk, config.clone(), AppliedPosition::default());
        fixture.seen.durable.store(u64::MAX, Ordering::Relaxed);
        let saved = || fixture.metric("etcd_debugging_snap_save_total_duration_seconds");
        let deadline = std::time::Instant::now() + Duration::from_secs(20);
        for id in 0.. {
            if id == 3 {
                disk.fail_at("/member/wal", call, io::ErrorKind::Other);
            }
            let before = saved();
            if fixture.handle().propose(Proposal { id, data: Bytes::from_static(b"x"), term: None }).is_err() {
                break;
            }
            while saved() == before && (id < 3 || !disk.has_failed()) {
                assert!(std::time::Instant::now() < deadline, "no snapshot was saved");
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        assert!(fixture.thread.join().is_err());
        let opened = OpenedLog::open(config.clone(), &locked(&disk.killed()), None, None).unwrap();
        assert!(opened.snapshot_index() > 0);
        assert!(opened.entries().unwrap().is_some(), "the file is gone after a failure at call {call}");
    }
}

#[test]
fn a_follower_behind_the_log_gets_a_current_snapshot() {
    let outbox = Outbox::default();
    let config = RaftConfig { snapshot_catchup_entries: 0, ..config() };
    let fixture = try_start(&disk(), config, &[7], AppliedPosition::default(), outbox.clone()).unwrap();
    fixture.propose(0..50);
    fixture.wait_for_values(50);
    let kind = Some(ConfChangeType::ConfChangeAddLearnerNode as i32);
    let change = ConfChange { id: Some(1), r#type: kind, node_id: Some(8), context: None };
    fixture.handle().propose_conf_change(change).unwrap();
    let sent = |kind: MessageType| {
        let deadline = std::time::Instant::now() + Duration::from_secs(20);
        loop {
            let found = outbox.0.lock().unwrap().iter().find(|message| message.r#type() == kind).cloned();
            if let Some(message) = found {
                return message;
            }
            assert!(std::time::Instant::now() < deadline, "no {kind:?} was sent");
            std::thread::yield_now();
        }
    };
    let probe = sent(MessageType::MsgApp);
    let answer = Message {
        r#type: Some(MessageType::MsgAppResp as i32),
        from: Some(8),
        to: Some(7),
        term: probe.term,
        index: probe.index,
        reject: Some(true),
        ..Message::default()
    };
    assert!(fixture.handle().step(answer));
    let message = sent(MessageType::MsgSnap);
    let metadata = message.snapshot.as_ref().unwrap().metadata.clone().unwrap();
    assert_eq!((message.to(), metadata.index(), metadata.term()), (8, 53, 2));
    assert_eq!(metadata.conf_state.unwrap().learners, [8]);
    assert!(message.snapshot.unwrap().data.unwrap().starts_with(b"{\"Root\""));
    fixture.stop();
}
