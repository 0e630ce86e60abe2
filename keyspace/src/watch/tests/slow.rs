//! Streams that are slower than the writes.

use super::super::mailbox::{PENDING_BYTES_MAX, PENDING_ITEMS_MAX, PINNED_BYTES_MAX};
use super::*;

#[test]
fn b08_a_stream_with_a_full_queue_reads_the_history_and_loses_nothing() {
    let world = World::new();
    let (mut slow, mut quick) = (world.open(), world.open());
    let addresses = [1, 2].map(|port| std::net::SocketAddr::from(([10, 0, 0, 1], port)));
    slow.stream.set_client(addresses[0]);
    quick.stream.set_client(addresses[1]);
    slow.watch(on_key("a"));
    quick.watch(on_key("a"));
    let mut seen = Vec::new();
    let last = 2 * PENDING_ITEMS_MAX as i64;
    for _ in 2..=last {
        world.put("a", "1");
        seen.extend(revisions(&quick.read()));
    }
    let stats = world.hub.stats();
    assert_eq!((stats.unsynced, stats.pending), (1, PENDING_ITEMS_MAX as u64));
    assert_eq!(world.hub.slow_clients(), [addresses[0]].into());
    slow.stream.request_progress();
    let responses = slow.read();
    assert_eq!(revisions(&responses), (2..=last).collect::<Vec<_>>());
    assert_eq!(revisions(&responses), seen);
    assert!(responses.iter().all(|response| response.watch_id == 0), "an unsynced watcher tells no progress");
    let stats = world.hub.stats();
    assert_eq!((stats.unsynced, stats.pending), (0, 0));
    world.put("a", "2");
    assert_eq!(slow.read(), quick.read());
}

#[test]
fn thousands_of_lagging_watchers_get_several_events_in_each_response() {
    let world = World::new();
    let mut client = world.open();
    let (watchers, last) = (2_000, 31);
    for _ in 2..=last {
        world.put("a", &"v".repeat(500));
    }
    for _ in 0..watchers {
        client.create(WatchCreateRequest { start_revision: 2, ..on_key("a") });
    }
    let mut responses = client.read();
    responses.retain(|response| !response.created);
    assert!(responses.len() <= 3 * watchers, "{} responses", responses.len());
    responses.sort_by_key(|response| response.watch_id);
    assert_eq!(revisions(&responses), Vec::from_iter(2..=last).repeat(watchers));
}

#[test]
fn a_queue_is_bounded_in_bytes_but_takes_one_large_item() {
    let world = World::new();
    let mut client = world.open();
    client.watch(on_key("a"));
    let huge = Op::Put("a", Bytes::from(vec![b'v'; PENDING_BYTES_MAX]));
    for _ in 0..3 {
        world.txn(std::slice::from_ref(&huge));
    }
    assert_eq!(world.hub.stats().pending, 1);
    assert_eq!(revisions(&client.read()), [2, 3, 4]);
}

#[test]
fn a_queue_keeps_few_large_changes_of_other_keys_in_memory() {
    let world = World::new();
    let mut client = world.open();
    client.watch(on_key("a"));
    for _ in 0..20 {
        world.txn(&[put("a", "1"), Op::Put("other", Bytes::from(vec![b'v'; PINNED_BYTES_MAX / 8]))]);
    }
    assert_eq!(world.hub.stats().pending, 4, "each batch also has the previous value");
    assert_eq!(revisions(&client.read()), (2..22).collect::<Vec<_>>());
}

#[test]
fn the_headers_of_a_lone_watcher_that_falls_behind_are_not_ahead_of_its_events() {
    let world = World::new();
    let mut client = world.open();
    client.watch(on_key("a"));
    let huge = Op::Put("a", Bytes::from(vec![b'v'; PENDING_BYTES_MAX]));
    for _ in 0..4 {
        world.txn(std::slice::from_ref(&huge));
    }
    let responses = client.read();
    assert_eq!(revisions(&responses), [2, 3, 4, 5]);
    assert_eq!(responses.iter().map(|response| response.header.unwrap().revision).collect::<Vec<_>>(), [2, 3, 4, 5]);
}

#[test]
fn a_stream_with_many_watchers_queues_some_revisions_for_each() {
    let world = World::new();
    let mut client = world.open();
    for _ in 0..2 * PENDING_ITEMS_MAX {
        client.create(on_key("a"));
    }
    client.read();
    world.put("a", "1");
    assert_eq!(world.hub.stats().unsynced, 0);
    assert_eq!(client.read().len(), 2 * PENDING_ITEMS_MAX);
}

#[test]
fn compaction_overtakes_a_slow_watcher_after_what_was_queued_for_it() {
    let world = World::new();
    let mut client = world.open();
    client.watch(on_key("a"));
    for _ in 0..PENDING_ITEMS_MAX + 10 {
        world.put("a", "1");
    }
    let current = PENDING_ITEMS_MAX as i64 + 11;
    world.store.compact(current);
    let responses = client.read();
    assert_eq!(revisions(&responses), (2..=current - 10).collect::<Vec<_>>());
    let end = format!("0@0 canceled compacted={current}");
    assert_eq!(show(responses.last().unwrap()), end);
}

#[test]
fn lagging_watchers_take_turns() {
    let world = World::new();
    let mut client = world.open();
    let watchers = 8;
    for round in 0..40 {
        world.txn(&[Op::Put("a", Bytes::from(vec![b'v'; 50_000])), put("b", &round.to_string())]);
    }
    for _ in 0..watchers {
        client.create(WatchCreateRequest { start_revision: 2, ..on_all() });
    }
    let mut bytes_of = vec![0; watchers];
    loop {
        let mut out = BytesMut::new();
        if client.poll(&mut out, 1) == StreamPoll::Idle {
            break;
        }
        let len = out.len();
        bytes_of[decode(out).remove(0).watch_id as usize] += len;
        let (least, most) = (bytes_of.iter().min().unwrap(), bytes_of.iter().max().unwrap());
        assert!(most - least <= 250_000, "none gets more than a turn ahead: {bytes_of:?}");
    }
    assert!(bytes_of.iter().all(|bytes| *bytes > 40 * 50_000));
}

#[test]
fn a_long_message_is_written_once_there_is_memory_for_it_and_says_how_much() {
    let world = World::new();
    let mut client = world.open();
    let prev_kv = WatchCreateRequest { prev_kv: true, ..on_all() };
    client.watch(prev_kv);
    let long = |key| Op::Put(key, Bytes::from(vec![b'v'; 50_000]));
    world.txn(&[put("a", "short")]);
    world.txn(&[long("a"), long("b")]);
    world.txn(&[put("c", "behind")]);
    let mut out = BytesMut::new();
    // Messages stay in order, and a short message does not wait for memory.
    assert_eq!(client.stream.poll(&BASE, &mut out, 1 << 20), StreamPoll::Wrote { messages: 1, events: 1 });
    let StreamPoll::Long(bytes) = client.stream.poll(&BASE, &mut out, 1 << 20) else { panic!("100 KB are long") };
    let before = out.len();
    assert_eq!(client.stream.poll(&BASE, &mut out, 1 << 20), StreamPoll::Long(bytes));
    assert_eq!(out.len(), before);
    client.stream.allow_long_blocking();
    assert_eq!(client.stream.poll(&BASE, &mut out, 1), StreamPoll::Wrote { messages: 1, events: 2 });
    // A message in pieces has one more field.
    assert_eq!(out.len() - before, bytes + 5 - 2);
    assert_eq!(client.stream.poll(&BASE, &mut out, 1 << 20), StreamPoll::Wrote { messages: 1, events: 1 });
    assert_eq!(client.stream.poll(&BASE, &mut out, 1 << 20), StreamPoll::Idle);
}

#[test]
fn a_long_search_in_the_history_lets_others_run() {
    let world = World::new();
    let txns: Vec<Vec<Op>> = (0..40_000).map(|_| vec![put("a", "")]).collect();
    let batch = world.store.commit(&txns);
    world.hub.publish(&batch);
    let mut client = world.open();
    client.watch(WatchCreateRequest { start_revision: 2, ..on_key("b") });
    let mut out = BytesMut::new();
    let mut yields = 0;
    while client.poll(&mut out, 1024) == StreamPoll::Yield {
        yields += 1;
    }
    assert_eq!(yields, 2);
    assert!(out.is_empty());
    assert_eq!(world.hub.stats().unsynced, 0);
}

#[test]
fn watchers_of_one_range_search_a_quiet_history_once() {
    let world = World::new();
    let quiet = || world.store.commit(&(0..20_000).map(|_| vec![put("a", "")]).collect::<Vec<_>>());
    world.hub.publish(&quiet());
    let changed = world.put("b", "1");
    world.hub.publish(&quiet());
    let from_start = WatchCreateRequest { start_revision: 2, ..on_key("b") };
    // This watcher finds no events, although the range has a change.
    let mut without_puts = world.open();
    without_puts.watch(WatchCreateRequest { filters: vec![0], ..from_start.clone() });
    assert!(without_puts.read().is_empty());
    for expected_polls in [3, 1] {
        let (mut client, mut out) = (world.open(), BytesMut::new());
        client.watch(from_start.clone());
        let polls = std::iter::repeat_with(|| client.poll(&mut out, 1 << 20));
        assert_eq!(polls.take_while(|polled| *polled != StreamPoll::Idle).count(), expected_polls);
        assert_eq!(revisions(&decode(out)), [changed]);
    }
    world.store.compact(100);
    let mut late = world.open();
    late.watch(from_start);
    assert_eq!(late.shown(), ["0@0 canceled compacted=100"]);
}

#[test]
fn a_paused_stream_reads_no_history_but_receives_new_events() {
    let world = World::new();
    let past = world.put("a", "1");
    let mut client = world.open();
    client.watch(on_key("b"));
    assert_eq!(client.stream.take_history_bytes(), None, "nobody lags");
    client.stream.set_history_access(HistoryAccess::Paused);
    client.watch(WatchCreateRequest { start_revision: past, ..on_key("a") });
    let now = world.put("b", "1");
    assert_eq!(client.shown(), [format!("0@{now} b=1@{now}")]);
    assert_eq!(client.stream.take_history_bytes(), Some(0), "somebody waits to read");
    client.stream.set_history_access(HistoryAccess::Paced);
    assert_eq!(client.shown(), [format!("1@{now} a=1@{past}")]);
    assert!(client.stream.take_history_bytes().is_some_and(|bytes| bytes > 0));
}
