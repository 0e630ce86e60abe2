//! Tests the mirror with hand-written events: valid events, contradictions, and the limits of the window.

mod model;

use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{RangeRequest, WatchCreateRequest},
    mvccpb::{Event, KeyValue},
};
use prost::Message as _;

use super::*;
use crate::{
    restore::Restore,
    watch::{
        FeedCommand, StreamPoll,
        tests::{Client, event, on_all, on_key},
    },
};

const WIDE: WindowLimits = WindowLimits { bytes: 1 << 20, revisions: 1000 };

fn put(key: &str, value: &str, created: i64, version: i64, main: i64) -> Event {
    event(key, Some(value), created, version, main)
}

fn delete(key: &str, main: i64) -> Event {
    event(key, None, 0, 0, main)
}

fn record(key: &str, value: &str, created: i64, version: i64, main: i64) -> KeyValue {
    put(key, value, created, version, main).kv.unwrap()
}

/// A list at revision 9 with a=1@4 and b=1@7.
fn load() -> MirrorLoader {
    let mut load = MirrorLoader::new(Ranges::all(), 9);
    load.add(&record("b", "1", 7, 1, 7)).unwrap();
    load.add(&record("a", "1", 2, 3, 4)).unwrap();
    load
}

fn mirror(limits: WindowLimits) -> Mirror {
    Mirror::new(load(), limits, 0).unwrap()
}

/// Returns `key=value@mod_revision` for every key, and the revision in the header.
fn shown(reader: &MirrorReader, revision: i64) -> Result<(String, i64), MirrorReadError> {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() };
    let result = reader.range(&all)?;
    assert_eq!(result.count as usize, result.kvs.len());
    let kvs = result.kvs.iter().map(|version| {
        format!("{}={}@{}", version.key().escape_ascii(), version.value().escape_ascii(), version.mod_revision())
    });
    Ok((kvs.collect::<Vec<_>>().join(" "), result.revision))
}

#[test]
fn b02_events_are_taken_at_the_revisions_they_have_and_progress_fills_the_gaps() {
    let mut mirror = mirror(WIDE);
    let reader = mirror.reader();
    assert_eq!(shown(&reader, 0), Ok(("a=1@4 b=1@7".into(), 9)));
    mirror.apply(&[put("a", "2", 2, 4, 12), delete("b", 12), put("c", "1", 15, 1, 15)]).unwrap();
    mirror.advance(20).unwrap();
    assert_eq!(shown(&reader, 0), Ok(("a=2@12 c=1@15".into(), 20)));
    assert_eq!(shown(&reader, 14), Ok(("a=2@12".into(), 20)));
    assert_eq!(shown(&reader, 11), Ok(("a=1@4 b=1@7".into(), 20)), "nothing changed between");
    assert_eq!(shown(&reader, 21), Err(MirrorReadError::Refused(Error::FutureRev)));
    assert_eq!(shown(&reader, 8), Err(MirrorReadError::Outside { floor: 9 }));
    let version = reader.evaluate(0, |snapshot| Ok(snapshot.get(b"a", 20))).unwrap().unwrap();
    assert_eq!((version.create_revision(), version.version(), version.mod_revision()), (2, 4, 12));
}

#[test]
fn b32_an_inconsistent_update_desyncs_the_mirror_and_stays_invisible() {
    let malformed = |revision| Desync::Malformed { key: Key::of(b"c"), revision };
    let discontinuous =
        |received, expected| Desync::Discontinuous { key: Key::of(b"a"), revision: 10, received, expected };
    let cases = [
        (vec![put("a", "2", 2, 5, 10)], discontinuous((2, 5), (2, 4))),
        (vec![put("a", "2", 3, 4, 10)], discontinuous((3, 4), (2, 4))),
        (vec![put("a", "2", 10, 1, 10)], discontinuous((10, 1), (2, 4))),
        (vec![put("a", "2", 2, 4, 10), put("a", "2", 2, 4, 10)], discontinuous((2, 4), (2, 5))),
        (vec![delete("c", 10)], Desync::Unknown { key: Key::of(b"c"), revision: 10 }),
        (vec![delete("a", 10), delete("a", 10)], Desync::Unknown { key: Key::of(b"a"), revision: 10 }),
        (vec![put("a", "2", 2, 4, 9)], Desync::Backwards { revision: 9, current: 10 }),
        (vec![delete("a", 11), delete("b", 10)], Desync::Backwards { revision: 10, current: 11 }),
        (vec![put("c", "", 10, 0, 10)], malformed(10)),
        (vec![put("c", "", 11, 1, 10)], malformed(10)),
        (vec![put("c", "", 10, 1, i64::MAX)], malformed(i64::MAX)),
        (vec![Event { r#type: 2, ..put("c", "", 10, 1, 10) }], malformed(10)),
    ];
    for (events, desync) in cases {
        let mut mirror = mirror(WIDE);
        // Events before the contradiction in the same call must not become visible either.
        let all = [vec![put("z", "1", 10, 1, 10)], events].concat();
        assert_eq!(mirror.apply(&all), Err(desync.clone()));
        assert_eq!(mirror.apply(&[put("y", "1", 30, 1, 30)]), Err(desync.clone()), "it takes nothing more");
        assert_eq!(mirror.advance(40), Err(desync.clone()));
        assert_eq!((mirror.desync(), mirror.reader().revision()), (Some(&desync), 9));
        assert_eq!(shown(&mirror.reader(), 0), Ok(("a=1@4 b=1@7".into(), 9)));
        mirror.replace(load()).unwrap();
        assert_eq!(mirror.apply(&[put("a", "2", 2, 4, 10)]), Ok(()), "until it is filled anew");
    }
    let mut mirror = mirror(WIDE);
    assert_eq!(mirror.advance(8), Err(Desync::Backwards { revision: 8, current: 9 }));
}

#[test]
fn a_key_that_one_revision_deletes_and_puts_is_no_contradiction() {
    // etcd accepts such a txn, because a deletion with the range_end `\0` does not conflict with puts.
    let mut mirror = mirror(WIDE);
    mirror.apply(&[delete("a", 10), put("a", "2", 10, 1, 10)]).unwrap();
    assert_eq!(shown(&mirror.reader(), 0), Ok(("a=2@10 b=1@7".into(), 10)));
}

#[test]
fn an_inconsistent_list_is_refused() {
    let mut load = MirrorLoader::new(Ranges::new([KeyRange::new("a".into(), "c".into())]), 9);
    let at = |revision| Desync::Malformed { key: Key::of(b"a"), revision };
    assert_eq!(load.add(&record("a", "", 1, 0, 4)), Err(at(4)));
    assert_eq!(load.add(&record("a", "", 5, 1, 4)), Err(at(4)));
    assert_eq!(load.add(&record("a", "", 0, 1, 4)), Err(at(4)));
    assert_eq!(load.add(&record("a", "", 2, 1, 10)), Err(Desync::Backwards { revision: 9, current: 10 }));
    assert_eq!(load.add(&record("c", "", 2, 1, 4)), Err(Desync::Foreign { key: Key::of(b"c"), revision: 4 }));
    assert!(load.is_empty());
    load.add(&record("a", "", 2, 1, 4)).unwrap();
    load.add(&record("a", "", 2, 2, 5)).unwrap();
    assert_eq!(load.len(), 2);
    assert_eq!(Mirror::new(load, WIDE, 0).err(), Some(Desync::Twice { key: Key::of(b"a") }));
}

#[test]
fn a_range_is_answered_if_every_key_of_it_is_mirrored() {
    let ranges = Ranges::new([KeyRange::new("a".into(), "c".into())]);
    let mut mirror = Mirror::new(MirrorLoader::new(ranges, 1), WIDE, 0).unwrap();
    mirror.apply(&[put("a", "1", 5, 1, 5)]).unwrap();
    let reader = mirror.reader();
    let range = |key: &'static str, end: &'static str| {
        reader.range(&RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() })
    };
    assert_eq!(range("a", "b").unwrap().count, 1);
    assert_eq!(range("b", "").unwrap().count, 0);
    for (key, end) in [("c", ""), ("a", "d"), ("a", "\0"), ("A", "b")] {
        assert_eq!(range(key, end).unwrap_err(), MirrorReadError::Unmirrored);
    }
    let desync = mirror.apply(&[put("c", "1", 6, 1, 6)]);
    assert_eq!(desync, Err(Desync::Foreign { key: Key::of(b"c"), revision: 6 }));
}

#[test]
fn b29_a_revision_that_others_compacted_is_refused_even_if_the_window_has_it() {
    let mut mirror = mirror(WIDE);
    let reader = mirror.reader();
    for main in 10..20 {
        mirror.apply(&[put("a", &main.to_string(), 2, main - 6, main)]).unwrap();
    }
    mirror.set_compacted(15);
    assert_eq!(shown(&reader, 14), Err(MirrorReadError::Refused(Error::Compacted)));
    assert_eq!(shown(&reader, 5), Err(MirrorReadError::Refused(Error::Compacted)), "not outside of the window: gone");
    assert_eq!(shown(&reader, 15), Ok(("a=15@15 b=1@7".into(), 19)));
    mirror.set_compacted(12);
    assert_eq!(reader.compacted_revision(), 15, "a compaction is not taken back");
    assert_eq!(shown(&reader, -1), Ok(("a=19@19 b=1@7".into(), 19)));
    mirror.set_compacted(25);
    assert_eq!(shown(&reader, 19), Err(MirrorReadError::Refused(Error::Compacted)));
    assert_eq!(shown(&reader, 0).unwrap().1, 19, "the current state is readable whatever others compact");
}

#[test]
fn b16_a_start_that_others_compacted_is_cancelled_with_the_stores_compaction() {
    let mut mirror = mirror(WIDE);
    for main in 10..20 {
        mirror.apply(&[put("a", &main.to_string(), 2, main - 6, main)]).unwrap();
    }
    mirror.set_compacted(18);
    let mut client = Client::new(mirror.hub());
    client.create(WatchCreateRequest { start_revision: 17, ..on_all() });
    client.create(WatchCreateRequest { start_revision: 3, ..on_all() });
    client.create(WatchCreateRequest { start_revision: 18, prev_kv: true, ..on_all() });
    let created = ["0@19 created", "1@19 created", "2@19 created"];
    let rest = ["0@0 canceled compacted=18", "1@0 canceled compacted=18", "2@19 a=18@18 a=19@19(was 18)"];
    let mut shown = client.shown();
    let mut answers = shown.split_off(3);
    answers.sort();
    assert_eq!((shown.as_slice(), answers.as_slice()), (&created.map(String::from)[..], &rest.map(String::from)[..]));
}

#[test]
fn b19_a_previous_value_from_before_the_window_is_sent() {
    let mut mirror = mirror(WIDE);
    let mut client = Client::new(mirror.hub());
    client.create(WatchCreateRequest { prev_kv: true, ..on_key("a") });
    mirror.apply(&[put("a", "2", 2, 4, 10)]).unwrap();
    mirror.apply(&[delete("a", 13)]).unwrap();
    mirror.apply(&[put("a", "3", 14, 1, 14)]).unwrap();
    assert_eq!(client.shown(), ["0@9 created", "0@10 a=2@10(was 1)", "0@13 -a@13(was 2)", "0@14 a=3@14"]);
    client.create(WatchCreateRequest { prev_kv: true, start_revision: 10, ..on_key("a") });
    assert_eq!(client.shown(), ["1@14 created", "1@14 a=2@10(was 1) -a@13(was 2) a=3@14"]);
}

#[test]
fn the_window_keeps_its_limits_and_the_live_records() {
    let limits = WindowLimits { bytes: 20_000, revisions: 50 };
    let mut mirror = mirror(limits);
    let reader = mirror.reader();
    let live = mirror.bytes();
    for step in 0..500i64 {
        let (main, value) = (10 + 3 * step, "v".repeat(step as usize % 300));
        mirror.apply(&[put("a", &value, 2, 4 + step, main)]).unwrap();
        assert!(mirror.bytes() <= live + limits.bytes + 400);
        let floor = reader.floor();
        assert!(main - floor <= 150, "{main} {floor}");
        assert_eq!(shown(&reader, floor).unwrap().1, main);
        assert_eq!(shown(&reader, floor - 1), Err(MirrorReadError::Outside { floor }));
    }
    // While the upstream is quiet, the removal finishes. Only versions at or above the floor remain.
    for revision in 2000..2010 {
        mirror.advance(revision).unwrap();
    }
    let mut versions = 0;
    mirror.keyspace.published().tree.for_each(&mut |chain| versions += chain.versions().count());
    assert!(versions <= 52, "{versions}");
    assert_eq!(mirror.keyspace.compacting().count(), 0);
}

/// A mirror in which `big` was put at revision 10, and a handle that shows if anything still holds that version.
fn with_big_value(limits: WindowLimits) -> (Mirror, Version) {
    let mut mirror = mirror(limits);
    mirror.apply(&[put("big", &"v".repeat(2 << 20), 10, 1, 10)]).unwrap();
    let big = mirror.keyspace.snapshot().get(b"big", 10).unwrap();
    (mirror, big)
}

fn trim_all(mirror: &mut Mirror) {
    while mirror.needs_trim() {
        mirror.trim();
    }
}

#[test]
fn a_compacted_value_is_freed_however_its_events_were_batched_and_whenever_the_compaction_is_learned() {
    let events = [delete("big", 11), put("a", "2", 2, 4, 12), put("a", "3", 2, 5, 13)];
    for lengths in [&[1, 1, 1][..], &[2, 1], &[1, 2], &[3]] {
        for (compacted, learned_after) in [12, 13].into_iter().flat_map(|at| (0..=lengths.len()).map(move |n| (at, n)))
        {
            let (mut mirror, big) = with_big_value(WindowLimits { bytes: 8 << 20, ..WIDE });
            let mut rest = &events[..];
            let batches: Vec<_> = lengths.iter().map(|len| rest.split_off(..*len).unwrap()).collect();
            batches[..learned_after].iter().for_each(|batch| mirror.apply(batch).unwrap());
            mirror.set_compacted(compacted);
            batches[learned_after..].iter().for_each(|batch| mirror.apply(batch).unwrap());
            trim_all(&mut mirror);

            let case = format!("{lengths:?}, compacted at {compacted}, learned after {learned_after}");
            assert!(!big.is_shared(), "{case}");
            assert!(mirror.bytes() < 2000, "{case}: {}", mirror.bytes());
            let mut client = Client::new(mirror.hub());
            client.create(WatchCreateRequest { start_revision: compacted, prev_kv: true, ..on_all() });
            let events = if compacted == 12 { "0@13 a=2@12 a=3@13(was 2)" } else { "0@13 a=3@13" };
            assert_eq!(client.shown(), ["0@13 created", events], "{case}");
        }
    }
}

#[test]
fn a_compaction_ahead_of_the_mirror_takes_effect_with_a_progress_notification() {
    let (mut mirror, big) = with_big_value(WindowLimits { bytes: 8 << 20, ..WIDE });
    mirror.set_compacted(20);
    mirror.apply(&[delete("big", 11)]).unwrap();
    mirror.advance(25).unwrap();
    trim_all(&mut mirror);
    assert_eq!((mirror.reader().floor(), big.is_shared()), (19, false));
}

#[test]
fn a_value_that_leaves_the_window_is_freed_without_another_write() {
    let (mut mirror, big) = with_big_value(WIDE);
    mirror.apply(&[delete("big", 11)]).unwrap();
    assert!(big.is_shared(), "the last batch stays");
    mirror.apply(&[put("a", "2", 2, 4, 12)]).unwrap();
    trim_all(&mut mirror);
    assert!(!big.is_shared());
}

#[test]
fn a_dropped_mirror_is_freed_although_a_stream_still_refers_to_it() {
    let (mirror, big) = with_big_value(WIDE);
    let mut client = Client::new(mirror.hub());
    client.watch(on_key("a"));
    let dropped = DroppedMirror::from(mirror);
    assert!(big.is_shared());
    dropped.free();
    assert!(!big.is_shared());
}

#[test]
fn a_resumed_mirror_removes_what_its_file_has_below_the_window() {
    let mut restore = Restore::new(Some(9));
    let revision = |main| Revision { main, sub: 0 };
    for main in 2..=4 {
        restore.record(revision(main), false, &record("a", "1", 2, main - 1, main).encode_to_vec()).unwrap();
    }
    let mut mirror = Mirror::resume(restore.finish(9), Ranges::all(), WIDE, 0);
    assert!(mirror.needs_trim());
    mirror.trim();
    assert!(!mirror.needs_trim());
    assert_eq!(mirror.take_journal().removed, [(revision(2), false), (revision(3), false)]);
    assert_eq!(shown(&mirror.reader(), 0).unwrap(), ("a=1@4".to_owned(), 9));
}

#[test]
fn a_mirror_with_a_file_shrinks_by_the_values_that_are_deleted_and_compacted() {
    let mut mirror = Mirror::resume(Restore::new(Some(9)).finish(9), Ranges::all(), WIDE, 0);
    mirror.apply(&[put("a", &"v".repeat(10_000), 10, 1, 10)]).unwrap();
    assert!(mirror.bytes() < 1000 && mirror.bytes_with_values() > 10_000);
    mirror.apply(&[delete("a", 11), put("b", "1", 12, 1, 12)]).unwrap();
    assert!(mirror.bytes_with_values() > 10_000);
    mirror.set_compacted(12);
    assert!(mirror.bytes_with_values() < 1000);
}

#[test]
fn the_last_batch_stays_however_large() {
    let mut mirror = mirror(WindowLimits { bytes: 1, revisions: 1 });
    let mut client = Client::new(mirror.hub());
    mirror.apply(&[put("a", "2", 2, 4, 10), put("b", "2", 7, 2, 11)]).unwrap();
    assert_eq!(mirror.reader().floor(), 9);
    client.create(WatchCreateRequest { start_revision: 10, ..on_all() });
    assert_eq!(client.shown(), ["0@11 created", "0@11 a=2@10 b=2@11"]);
}

#[test]
fn b21_after_a_rebuild_watchers_continue_or_get_a_feed_without_false_events() {
    let mut mirror = mirror(WIDE);
    let [mut current, mut behind, mut future] = std::array::from_fn(|_| Client::new(mirror.hub()));
    current.watch(on_key("a"));
    behind.watch(on_key("b"));
    future.watch(WatchCreateRequest { start_revision: 30, ..on_all() });
    mirror.apply(&[put("a", "2", 2, 4, 10)]).unwrap();
    assert_eq!(current.shown(), ["0@10 a=2@10"]);
    // The mirror does not know what happened between 10 and 20. b changed, a did not.
    let mut again = MirrorLoader::new(Ranges::all(), 20);
    again.add(&record("a", "2", 2, 4, 10)).unwrap();
    again.add(&record("b", "2", 7, 3, 15)).unwrap();
    mirror.replace(again).unwrap();
    assert_eq!(shown(&mirror.reader(), 19), Err(MirrorReadError::Outside { floor: 20 }));
    for client in [&mut current, &mut behind] {
        assert_eq!(client.shown(), Vec::<String>::new());
        let Some(FeedCommand::Open(catch_up)) = client.stream.take_feed_command() else { panic!("a feed is needed") };
        assert_eq!(catch_up.request.start_revision, 11);
    }
    assert_eq!(future.shown(), Vec::<String>::new());
    assert_eq!(future.stream.take_feed_command(), None, "a start in the future is still covered");
    mirror.apply(&[put("a", "3", 2, 5, 30)]).unwrap();
    assert_eq!(future.shown(), ["0@30 a=3@30"]);
}

#[test]
fn b39_a_list_of_a_member_that_lags_is_refused_and_nothing_goes_back() {
    let mut mirror = mirror(WIDE);
    let mut client = Client::new(mirror.hub());
    client.watch(on_all());
    mirror.apply(&[put("a", "2", 2, 4, 10)]).unwrap();
    assert_eq!(mirror.replace(load()), Err(Desync::Backwards { revision: 9, current: 10 }));
    assert_eq!(client.shown(), ["0@10 a=2@10"]);
    assert_eq!(shown(&mirror.reader(), 0), Ok(("a=2@10 b=1@7".into(), 10)));
}

#[test]
fn b40_an_upstream_rollback_ends_all_watchers_and_reads_see_the_older_state() {
    let mut mirror = mirror(WIDE);
    let reader = mirror.reader();
    let mut client = Client::new(mirror.hub());
    client.watch(on_all());
    client.watch(WatchCreateRequest { start_revision: 100, ..on_all() });
    mirror.apply(&[put("a", "2", 2, 4, 10)]).unwrap();
    mirror.set_compacted(8);
    let mut restored = MirrorLoader::new(Ranges::all(), 4);
    restored.add(&record("a", "1", 2, 3, 4)).unwrap();
    mirror.restart(restored).unwrap();
    mirror.apply(&[put("a", "other", 2, 4, 5)]).unwrap();
    assert_eq!(client.shown(), ["0@0 canceled compacted=4", "1@0 canceled compacted=4"]);
    assert_eq!(client.poll(&mut Default::default(), 1), StreamPoll::Over);
    assert_eq!(shown(&reader, 0), Ok(("a=other@5".into(), 5)));
    assert_eq!(shown(&reader, 3), Err(MirrorReadError::Outside { floor: 4 }), "the old compaction is forgotten");
    assert_eq!(shown(&reader, 10), Err(MirrorReadError::Refused(Error::FutureRev)));
}

#[test]
fn a_window_that_starts_at_the_empty_store_has_the_whole_history() {
    let mut mirror = Mirror::new(MirrorLoader::new(Ranges::all(), 1), WIDE, 0).unwrap();
    mirror.apply(&[put("a", "1", 2, 1, 2)]).unwrap();
    let mut client = Client::new(mirror.hub());
    client.create(WatchCreateRequest { start_revision: 1, ..on_all() });
    assert_eq!(client.shown(), ["0@2 created", "0@2 a=1@2"]);
    assert_eq!(client.stream.take_feed_command(), None, "the upstream has nothing to add");
}
