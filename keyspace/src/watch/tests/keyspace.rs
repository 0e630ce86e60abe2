//! The hub with the real keyspace: watches resume after a compaction, a restart and a snapshot.

use std::assert_matches;

use forebay_proto::KeyRange;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::{super::mailbox::PENDING_ITEMS_MAX, *};
use crate::{CompactStep, Keyspace, Restore};

pub(super) fn write(keyspace: &mut Keyspace, hub: Option<&Hub>, ops: &[Op]) {
    let mut txn = keyspace.write();
    for op in ops {
        match op {
            Op::Put(key, value) => drop(txn.put(key.as_bytes(), value, 0)),
            Op::Delete(key) => drop(txn.delete_range(&KeyRange::Key(Bytes::from_static(key.as_bytes())))),
        }
    }
    txn.end();
    let batch = keyspace.publish().expect("the ops change something");
    if let Some(hub) = hub {
        hub.publish(&batch);
    }
}

pub(super) fn compact(keyspace: &mut Keyspace, revision: i64) {
    drop(keyspace.compact(revision).unwrap());
    keyspace.publish();
    assert_matches!(keyspace.compact_step(1000), CompactStep::Finished(..));
}

/// A restored keyspace with the history a=1, b=1, -a, b=2, compacted at the deletion.
fn restored_at_a_deletion() -> Keyspace {
    let at = |main| Revision { main, sub: 0 };
    let mut restore = Restore::new(Some(4));
    let mut scratch = Vec::new();
    let mut b = |main, version, value| {
        let put = Put { revision: at(main), create_revision: 3, version, lease: 0, key: b"b", value };
        Version::put(put, &mut scratch)
    };
    let (b1, b2) = (b(3, 1, b"1"), b(5, 2, b"2"));
    restore.record(at(3), false, b1.record()).unwrap();
    restore.record(at(4), true, Version::tombstone(at(4), b"a", &mut scratch).record()).unwrap();
    restore.record(at(5), false, b2.record()).unwrap();
    restore.finish(0)
}

/// Regression test for etcd's #19179: a watch that began exactly at the deletion did not get it.
#[test]
fn b11_a_deletion_at_the_compacted_revision_is_seen_before_and_after_a_restart() {
    let mut keyspace = Keyspace::new();
    for ops in [[put("a", "1")], [put("b", "1")], [Op::Delete("a")], [put("b", "2")]] {
        write(&mut keyspace, None, &ops);
    }
    compact(&mut keyspace, 4);
    for keyspace in [keyspace, restored_at_a_deletion()] {
        let hub = Hub::new(Arc::new(keyspace.reader()), 0);
        let mut client = Client::new(&hub);
        client.create(WatchCreateRequest { start_revision: 4, prev_kv: true, ..on_all() });
        client.create(WatchCreateRequest { start_revision: 3, ..on_all() });
        assert_eq!(client.shown(), ["0@5 created", "1@5 created", "0@5 -a@4 b=2@5(was 1)", "1@0 canceled compacted=4"]);
    }
}

#[test]
fn a_watch_goes_on_across_a_snapshot_from_the_leader() {
    let mut follower = Keyspace::new();
    let hub = Hub::new(Arc::new(follower.reader()), 0);
    let mut client = Client::new(&hub);
    client.create(on_all());
    write(&mut follower, Some(&hub), &[put("a", "1")]);
    write(&mut follower, Some(&hub), &[put("b", "1")]);
    assert_eq!(client.shown(), ["0@1 created", "0@2 a=1@2", "0@3 b=1@3"]);
    follower.replace(restored_at_a_deletion());
    hub.resync();
    write(&mut follower, Some(&hub), &[put("b", "3")]);
    assert_eq!(client.shown(), ["0@6 -a@4 b=2@5 b=3@6"]);
}

#[test]
fn a_snapshot_that_is_compacted_beyond_a_watcher_ends_it() {
    let mut follower = Keyspace::new();
    let hub = Hub::new(Arc::new(follower.reader()), 0);
    let mut client = Client::new(&hub);
    client.create(on_all());
    write(&mut follower, Some(&hub), &[put("a", "1")]);
    follower.replace(restored_at_a_deletion());
    hub.resync();
    assert_eq!(client.shown(), ["0@1 created", "0@2 a=1@2", "0@0 canceled compacted=4"]);
}

#[test]
fn changes_found_by_key_are_those_that_the_history_has() {
    let seed = 7;
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut keyspace = Keyspace::new();
    for _ in 0..400 {
        let mut txn = keyspace.write();
        for _ in 0..rng.random_range(1..3) {
            let key = *model::choose(&mut rng, &["a", "a/b", "b", "c", "d"]);
            match rng.random_bool(0.7) {
                true => drop(txn.put(key.as_bytes(), b"value", 0)),
                false => drop(txn.delete_range(&KeyRange::Key(key.into()))),
            }
        }
        txn.end();
        if rng.random_bool(0.5) {
            keyspace.publish();
        }
    }
    let reader = keyspace.reader();
    compact(&mut keyspace, 100);
    // [`Reader::history_of`] must not return unpublished changes.
    keyspace.write().put(b"a", b"unpublished", 0);
    let shown = |changes: &mut dyn Iterator<Item = &Change>| {
        changes.map(|change| format!("{:?} {:?}", change.version, change.prev)).collect::<Vec<_>>()
    };
    let (mut by_key, mut by_history) = (0, 0);
    for (start, end) in [("a", ""), ("a/b", ""), ("a", "b"), ("c", "\0"), ("", "\0"), ("x", ""), ("b", "a")] {
        let range = KeyRange::new(start.into(), end.into());
        for from in 90..=reader.revision() + 1 {
            let Some(found) = reader.history_of(&range, from, 256) else {
                by_history += 1;
                continue;
            };
            assert!(from > 100, "at the compaction only the history knows");
            let history = reader.history(from, usize::MAX);
            let of_range = |change: &&Change| range.contains(change.version.key());
            let expected = shown(&mut history.iter().flat_map(|batch| batch.since(from)).filter(of_range));
            assert_eq!(shown(&mut found.iter().flat_map(|batch| &batch.changes)), expected, "{range:?} from {from}");
            by_key += 1;
        }
    }
    assert!(by_key > 500 && by_history > 50, "{by_key} {by_history}");
}

#[test]
fn w5_a_watcher_half_a_million_revisions_behind_catches_up_in_order_and_disturbs_nobody() {
    const BEHIND: i64 = 500_000;
    const KEYS: [&str; 4] = ["a", "b", "c", "d"];
    /// The size for each poll. The last event may exceed it.
    const PIECE: usize = 64 << 10;
    let mut keyspace = Keyspace::new();
    for first in (0..BEHIND).step_by(1000) {
        for n in first..first + 1000 {
            let mut txn = keyspace.write();
            txn.put(KEYS[n as usize % 4].as_bytes(), b"v", 0);
            txn.end();
        }
        keyspace.publish();
    }
    let hub = Hub::new(Arc::new(keyspace.reader()), 0);
    let (mut present, mut behind) = (Client::new(&hub), Client::new(&hub));
    present.watch(on_all());
    behind.watch(WatchCreateRequest { start_revision: 2, ..on_all() });
    let (mut seen, mut last, mut polls) = (1, BEHIND + 1, 0);
    while seen < last {
        // Writes continue meanwhile, and the synced watcher gets each one at once.
        if polls % 10 == 0 {
            write(&mut keyspace, Some(&hub), &[put("a", "now")]);
            last += 1;
            assert_eq!(present.shown(), [format!("0@{last} a=now@{last}")]);
        }
        let mut out = BytesMut::new();
        behind.poll(&mut out, PIECE);
        polls += 1;
        assert!(out.len() <= 2 * PIECE, "{} bytes at once", out.len());
        let stats = hub.stats();
        assert!(stats.pending <= PENDING_ITEMS_MAX as u64, "{} revisions wait in memory", stats.pending);
        for response in decode(out) {
            for event in &response.events {
                seen += 1;
                assert_eq!(event.kv.as_ref().unwrap().mod_revision, seen, "each revision once, in order");
            }
        }
        assert!(polls < BEHIND / 10, "it does not get there");
    }
    let stats = hub.stats();
    assert_eq!((stats.unsynced, stats.pending), (0, 0), "it is where the others are");
    let revision = last + 1;
    write(&mut keyspace, Some(&hub), &[put("a", "now")]);
    assert_eq!(behind.shown(), [format!("0@{revision} a=now@{revision}")]);
}

#[test]
fn a_watcher_of_many_quiet_keys_does_not_scan_the_whole_history() {
    let mut keyspace = Keyspace::new();
    let mut txn = keyspace.write();
    for number in 0..1000 {
        txn.put(format!("k{number}").as_bytes(), b"v", 0);
    }
    txn.end();
    for revision in 3..=400_000 {
        let mut txn = keyspace.write();
        txn.put(if revision == 200_000 { b"k7" } else { b"zz" }, b"v", 0);
        txn.end();
        if revision % 1000 == 0 {
            keyspace.publish();
        }
    }
    let hub = Hub::new(Arc::new(keyspace.reader()), 0);
    let mut client = Client::new(&hub);
    client.watch(WatchCreateRequest { start_revision: 3, range_end: "l".into(), ..on_key("k") });
    let mut out = BytesMut::new();
    // A poll reads about 16,000 changes.
    let polls = (0..).take_while(|_| client.poll(&mut out, 1 << 20) != StreamPoll::Idle).count();
    assert!(polls < 5, "{polls} polls");
    assert_eq!(decode(out).iter().map(show).collect::<Vec<_>>(), ["0@400000 k7=v@200000"]);
}

/// Returns a keyspace whose revision 3 has deleted the keys from `k00000` on, and its hub. `before` gets the hub
/// before the delete.
fn with_large_delete(keys: usize, before: impl FnOnce(&Hub)) -> (Keyspace, Hub) {
    let mut keyspace = Keyspace::new();
    let mut txn = keyspace.write();
    for key in (0..keys).map(|number| format!("k{number:05}")).chain(["other".into()]) {
        txn.put(key.as_bytes(), b"v", 0);
    }
    txn.end();
    keyspace.publish();
    let hub = Hub::new(Arc::new(keyspace.reader()), 0);
    before(&hub);
    let mut txn = keyspace.write();
    txn.delete_range(&KeyRange::Range("k".into(), "l".into()));
    txn.end();
    hub.publish(&keyspace.publish().expect("keys were deleted"));
    (keyspace, hub)
}

#[test]
fn a_large_delete_reaches_exactly_the_watchers_of_its_keys() {
    let ranges = [
        ("k00100", "k00400", 100..400),
        ("a", "k00002", 0..2),
        ("k00998", "\0", 998..1000),
        ("k00500", "", 500..501),
        ("k005000", "", 0..0),
        ("l", "m", 0..0),
        ("a", "k00000", 0..0),
    ];
    let mut clients = Vec::new();
    let _store = with_large_delete(1000, |hub| {
        for (key, range_end, _) in ranges.clone() {
            let mut client = Client::new(hub);
            client.watch(WatchCreateRequest { key: key.into(), range_end: range_end.into(), ..Default::default() });
            clients.push(client);
        }
    });
    for (mut client, (key, _, numbers)) in clients.into_iter().zip(ranges) {
        let events = client.read().into_iter().flat_map(|response| response.events);
        let keys: Vec<Bytes> = events.map(|event| event.kv.unwrap().key).collect();
        assert_eq!(keys, numbers.map(|number| format!("k{number:05}")).collect::<Vec<_>>(), "from {key}");
    }
}

#[test]
fn large_deletes_between_other_changes_reach_their_watchers_in_order() {
    let name = |number: usize| format!("k{number:03}");
    let mut keyspace = Keyspace::new();
    for number in 0..900 {
        keyspace.write().put(name(number).as_bytes(), b"v", 0);
    }
    keyspace.publish();
    let hub = Hub::new(Arc::new(keyspace.reader()), 0);
    let clients =
        [(0..999, vec![]), (290..610, vec![]), (290..610, vec![1]), (700..701, vec![0])].map(|(keys, filters)| {
            let (mut client, key, range_end) = (Client::new(&hub), name(keys.start).into(), name(keys.end).into());
            client.watch(WatchCreateRequest { key, range_end, filters: filters.clone(), ..Default::default() });
            (client, keys, filters)
        });
    let mut txn = keyspace.write();
    txn.put(b"k400", b"w", 0);
    txn.delete_range(&KeyRange::Range("k600".into(), "k900".into()));
    txn.delete_range(&KeyRange::Range("k000".into(), "k300".into()));
    txn.put(b"k500", b"w", 0);
    txn.end();
    hub.publish(&keyspace.publish().expect("keys were changed"));
    for (mut client, keys, filters) in clients {
        let changed = [400].into_iter().chain(600..900).chain(0..300).chain([500]);
        let is_wanted = |number: &usize| keys.contains(number) && filters != [i32::from(!(300..600).contains(number))];
        let events = client.read().into_iter().flat_map(|response| response.events);
        let seen: Vec<Bytes> = events.map(|event| event.kv.unwrap().key).collect();
        assert_eq!(seen, changed.filter(is_wanted).map(name).collect::<Vec<_>>(), "{keys:?} {filters:?}");
    }
}

#[test]
fn watchers_that_resume_at_a_large_delete_do_not_occupy_the_thread() {
    let (_keyspace, hub) = with_large_delete(20_000, |_| {});
    let yields = |request: WatchCreateRequest| {
        let mut client = Client::new(&hub);
        (0..10).for_each(|_| client.create(WatchCreateRequest { start_revision: 3, ..request.clone() }));
        client.poll(&mut BytesMut::new(), 1);
        let polls = std::iter::repeat_with(|| client.poll(&mut BytesMut::new(), 1 << 20));
        polls.take_while(|polled| *polled != StreamPoll::Idle).count()
    };
    assert!(yields(on_key("other")) <= 1, "a single key is looked up");
    let without_deletes = WatchCreateRequest { filters: vec![1], ..on_all() };
    assert_eq!(yields(without_deletes), 10, "each watcher reads the whole revision");
}
