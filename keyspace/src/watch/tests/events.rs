//! The content of events, and how they are grouped into responses.

use std::assert_matches;

use forebay_proto::etcdserverpb::watch_create_request::FilterType;

use super::*;

#[test]
fn b09_a_live_response_holds_one_revision_in_order_of_its_operations() {
    let world = World::new();
    let mut client = world.open();
    client.watch(on_all());
    client.watch(on_range("b", "d"));
    let batch = world.store.commit(&[
        vec![put("c", "1"), put("a", "2"), put("b", "3")],
        vec![put("x", "4")],
        vec![put("b", "5"), Op::Delete("c")],
    ]);
    world.hub.publish(&batch);
    assert_eq!(
        client.shown(),
        ["0@2 c=1@2 a=2@2 b=3@2", "1@2 c=1@2 b=3@2", "0@3 x=4@3", "0@4 b=5@4 -c@4", "1@4 b=5@4 -c@4"]
    );
}

#[test]
fn two_changes_of_a_key_in_one_revision_are_two_events_with_the_same_prev_kv() {
    let world = World::new();
    let mut client = world.open();
    world.put("old", "0");
    client.watch(WatchCreateRequest { prev_kv: true, ..on_all() });
    world.txn(&[put("old", "1"), Op::Delete("old"), put("new", "2"), put("new", "3"), Op::Delete("new")]);
    assert_eq!(
        client.shown(),
        ["0@3 old=1@3(was 0) -old@3(was 0) new=2@3 new=3@3 -new@3"],
        "the previous value is that of the revision before"
    );
    world.txn(&[put("old", "4"), put("old", "5")]);
    assert_eq!(client.shown(), ["0@4 old=4@4 old=5@4"]);
}

#[test]
fn b19_prev_kv_is_sent_only_to_watchers_that_request_it() {
    let world = World::new();
    let mut client = world.open();
    client.watch(WatchCreateRequest { prev_kv: true, ..on_key("a") });
    client.watch(on_key("a"));
    world.put("a", "1");
    world.put("a", "2");
    world.delete("a");
    world.put("a", "3");
    let shown = client.shown();
    let of = |id: &str| -> Vec<&str> { shown.iter().filter_map(|line| line.strip_prefix(id)).collect() };
    assert_eq!(of("0@"), ["2 a=1@2", "3 a=2@3(was 1)", "4 -a@4(was 2)", "5 a=3@5"]);
    assert_eq!(of("1@"), ["2 a=1@2", "3 a=2@3", "4 -a@4", "5 a=3@5"]);
}

#[test]
fn b19_a_previous_value_that_was_compacted_before_it_was_sent_is_absent() {
    let world = World::new();
    let mut client = world.open();
    client.watch(WatchCreateRequest { prev_kv: true, ..on_key("a") });
    for value in ["1", "2", "3"] {
        world.put("a", value);
    }
    world.store.compact(3);
    assert_eq!(client.shown(), ["0@2 a=1@2", "0@3 a=2@3", "0@4 a=3@4(was 2)"]);
}

#[test]
fn filters_leave_out_puts_or_deletes_and_say_nothing_when_nothing_is_left() {
    let world = World::new();
    let mut client = world.open();
    let (noput, nodelete) = (FilterType::Noput as i32, FilterType::Nodelete as i32);
    for filters in [vec![noput], vec![nodelete, 77], vec![noput, nodelete], vec![77]] {
        client.watch(WatchCreateRequest { filters, ..on_all() });
    }
    world.put("a", "1");
    world.txn(&[Op::Delete("a"), put("b", "2")]);
    world.delete("b");
    let live = client.shown();
    let of = |id: &str| -> Vec<&str> { live.iter().filter_map(|line| line.strip_prefix(id)).collect() };
    assert_eq!(of("0@"), ["3 -a@3", "4 -b@4"]);
    assert_eq!(of("1@"), ["2 a=1@2", "3 b=2@3"]);
    assert_eq!(of("2@"), Vec::<&str>::new());
    assert_eq!(of("3@"), ["2 a=1@2", "3 -a@3 b=2@3", "4 -b@4"]);
    client.create(WatchCreateRequest { filters: vec![noput], start_revision: 2, ..on_all() });
    client.create(WatchCreateRequest { filters: vec![noput, nodelete], start_revision: 2, ..on_all() });
    assert_eq!(client.shown(), ["4@4 created", "5@4 created", "4@4 -a@3 -b@4"]);
}

#[test]
fn catching_up_takes_at_most_a_thousand_revisions_per_response() {
    let world = World::new();
    for _ in 0..2500 {
        world.txn(&[put("a", "1"), put("b", "2")]);
    }
    let mut client = world.open();
    client.create(WatchCreateRequest { start_revision: 2, ..on_all() });
    let responses = client.read();
    let sizes: Vec<usize> = responses.iter().map(|response| response.events.len()).collect();
    assert_eq!(sizes, [0, 2000, 2000, 1000]);
    assert!(responses.iter().all(|response| revision_of(response) == 2501), "the store's revision, not the events'");
}

/// A world with `events` changes of one key, and `gap` revisions of another key after each. Returns the revisions of
/// the changes.
fn with_sparse_events(events: usize, gap: usize) -> (World, Vec<i64>) {
    let world = World::new();
    world.put("other", "v");
    let revisions = (0..events).map(|_| {
        let revision = world.put("w", "v");
        (0..gap).for_each(|_| _ = world.put("other", "v"));
        revision
    });
    let revisions = revisions.collect();
    (world, revisions)
}

fn on_sparse_events() -> WatchCreateRequest {
    WatchCreateRequest { start_revision: 3, ..on_key("w") }
}

#[test]
fn b05_only_revisions_with_events_count_towards_the_thousand_of_a_response() {
    for (events, gap, expected) in [(3, 1100, &[0, 3][..]), (2, 9000, &[0, 2]), (2100, 2, &[0, 1000, 1000, 100])] {
        let (world, written) = with_sparse_events(events, gap);
        // The second client skips the revisions in which the first has found nothing.
        for mut client in [world.open(), world.open()] {
            client.create(on_sparse_events());
            let responses = client.read();
            assert_eq!(Vec::from_iter(responses.iter().map(|response| response.events.len())), expected);
            assert_eq!(revisions(&responses), written);
        }
    }
}

#[test]
fn b19_a_waiting_delete_keeps_the_previous_value_from_before_its_revision() {
    let world = World::new();
    world.put("w", "old");
    world.txn(&[put("w", "new"), Op::Delete("w")]);
    world.txn(&[put("w", "short-lived"), Op::Delete("w")]);
    for _ in 0..3000 {
        world.put("other", "");
    }
    let mut client = world.open();
    let filters = vec![FilterType::Noput as i32];
    client.watch(WatchCreateRequest { start_revision: 1, prev_kv: true, filters, ..on_key("w") });
    assert_eq!(client.shown(), ["0@3004 -w@3(was old) -w@4"]);
}

#[test]
fn events_that_were_read_before_a_compaction_are_sent() {
    for (compacted, then) in [(4, "0@200004 w=v@100004(was v)"), (100_000, "0@0 canceled compacted=100000")] {
        let (world, _) = with_sparse_events(2, 100_000);
        let mut client = world.open();
        client.watch(WatchCreateRequest { prev_kv: true, ..on_sparse_events() });
        let mut out = BytesMut::new();
        assert_eq!((client.poll(&mut out, 1), out.len()), (StreamPoll::Yield, 0), "the second event is not found yet");
        world.store.compact(compacted);
        let shown = client.shown();
        let header = shown[0].strip_prefix("0@").and_then(|rest| rest.strip_suffix(" w=v@3")?.parse::<i64>().ok());
        assert!(header.is_some_and(|header| header < 100_004), "it is not ahead of the second event: {shown:?}");
        assert_eq!(shown[1..], [then]);
    }
}

#[test]
fn a_very_large_revision_is_sent_without_waiting_for_later_events() {
    let world = World::new();
    world.txn(&vec![put("w", ""); 5000]);
    (0..1500).for_each(|_| _ = world.put("other", "v"));
    world.put("w", "");
    let mut client = world.open();
    client.watch(WatchCreateRequest { start_revision: 2, ..on_key("w") });
    assert_eq!(Vec::from_iter(client.read().iter().map(|response| response.events.len())), [5000, 1]);
}

#[test]
fn b07_catching_up_ends_where_live_begins() {
    let world = World::new();
    world.put("a", "2");
    world.put("a", "3");
    let mut client = world.open();
    client.create(WatchCreateRequest { start_revision: 2, ..on_key("a") });
    // This batch is visible but not published. It is read from the history, and not delivered again.
    let batch = world.store.commit(&[vec![put("a", "4")], vec![put("a", "5")]]);
    assert_eq!(client.shown(), ["0@3 created", "0@5 a=2@2 a=3@3 a=4@4 a=5@5"]);
    world.hub.publish(&batch);
    world.put("a", "6");
    assert_eq!(client.shown(), ["0@6 a=6@6"]);
}

/// A store that is written to during each read.
struct BusyStore(Arc<Store>);

impl History for BusyStore {
    fn revision(&self) -> i64 {
        self.0.revision()
    }

    fn compacted(&self) -> i64 {
        self.0.compacted()
    }

    fn changes(&self, from: i64, max_revisions: usize) -> Vec<Arc<Batch>> {
        if self.0.revision() < 6 {
            self.0.commit(&[vec![put("a", "new")], vec![put("a", "newer")]]);
        }
        self.0.changes(from, max_revisions)
    }
}

#[test]
fn b02_a_header_is_not_older_than_what_became_visible_while_it_was_read() {
    let mut world = World::new();
    world.store.commit(&[vec![put("a", "2")]]);
    world.hub = Hub::new(Arc::new(BusyStore(world.store.clone())), 0);
    let mut client = world.open();
    client.create(WatchCreateRequest { start_revision: 2, ..on_key("a") });
    assert_eq!(client.shown(), ["0@2 created", "0@2 a=2@2"], "synced: the rest will be published");
    for batch in world.store.changes(3, 1000) {
        world.hub.publish(&batch);
    }
    assert_eq!(client.shown(), ["0@3 a=new@3", "0@4 a=newer@4"]);
    client.create(WatchCreateRequest { start_revision: 2, ..on_key("a") });
    assert_eq!(client.shown(), ["1@4 created", "1@4 a=2@2 a=new@3 a=newer@4"]);
}

#[test]
fn a_watcher_in_the_middle_of_a_batch_gets_the_rest_of_it() {
    let world = World::new();
    let batch = world.store.commit(&[vec![put("a", "2")], vec![put("a", "3")], vec![put("a", "4")]]);
    world.hub.publish(&batch);
    let mut client = world.open();
    client.create(WatchCreateRequest { start_revision: 3, ..on_key("a") });
    assert_eq!(client.shown(), ["0@4 created", "0@4 a=3@3 a=4@4"]);
}

#[test]
fn compaction_overtakes_a_watcher_that_catches_up_but_no_synced_one() {
    let world = World::new();
    let mut client = world.open();
    client.watch(on_key("a"));
    for value in ["2", "3", "4"] {
        world.put("a", value);
    }
    client.create(WatchCreateRequest { start_revision: 2, ..on_key("a") });
    world.store.compact(4);
    assert_eq!(
        client.shown(),
        ["1@4 created", "0@2 a=2@2", "0@3 a=3@3", "0@4 a=4@4", "1@0 canceled compacted=4"],
        "the created message of another watcher raises no header"
    );
}

#[test]
fn a_history_replaced_by_a_snapshot_is_caught_up_without_repeating() {
    let world = World::new();
    let mut client = world.open();
    client.watch(on_key("a"));
    client.create(WatchCreateRequest { start_revision: 6, ..on_key("a") });
    world.put("a", "2");
    assert_eq!(client.shown(), ["1@1 created", "0@2 a=2@2"]);
    world.put("a", "3");
    // Revisions that arrive in a snapshot are never published.
    world.store.commit(&[vec![put("a", "4")], vec![put("a", "5")], vec![put("a", "6")]]);
    world.hub.resync();
    assert_eq!(world.hub.stats().unsynced, 2);
    assert_eq!(client.shown(), ["0@3 a=3@3", "0@6 a=4@4 a=5@5 a=6@6", "1@6 a=6@6"]);
    assert_eq!(world.hub.stats().unsynced, 0);
    world.put("a", "7");
    assert_eq!(client.shown(), ["0@7 a=7@7", "1@7 a=7@7"]);
    world.store.commit(&[vec![put("a", "8")], vec![put("a", "9")]]);
    world.store.compact(9);
    world.hub.resync();
    assert_eq!(client.shown(), ["0@0 canceled compacted=9", "1@0 canceled compacted=9"]);
}

fn large(key: &'static str) -> Op {
    Op::Put(key, Bytes::from(vec![b'v'; 200_000]))
}

#[test]
fn b10_a_large_response_is_fragmented_on_request_and_not_interleaved() {
    let world = World::new();
    let mut client = world.open();
    client.watch(WatchCreateRequest { fragment: true, ..on_all() });
    client.watch(on_all());
    world.txn(&[large("a"), large("b"), large("c"), large("d"), large("e")]);
    // Poll for one message at a time, and send requests in between that need replies.
    let mut shown = Vec::new();
    loop {
        let mut out = BytesMut::new();
        if client.poll(&mut out, 1) == StreamPoll::Idle {
            break;
        }
        client.stream.cancel(0);
        shown.extend(decode(out).iter().map(show));
    }
    let event = |key| format!("{key}=200000B@2");
    let (a, b, c, d, e) = (event("a"), event("b"), event("c"), event("d"), event("e"));
    assert_eq!(
        shown,
        [
            format!("0@2 fragment {a} {b}"),
            format!("0@2 fragment {c} {d}"),
            format!("0@2 {e}"),
            "0@2 canceled".to_string(),
            format!("1@2 {a} {b} {c} {d} {e}"),
        ]
    );
}

#[test]
fn a_fragment_holds_at_least_one_event_and_a_single_event_is_whole() {
    let world = World::new();
    let mut client = world.open();
    client.watch(WatchCreateRequest { fragment: true, ..on_all() });
    let huge = |key| Op::Put(key, Bytes::from(vec![b'v'; 600_000]));
    world.txn(&[huge("a")]);
    world.txn(&[put("a", "1"), huge("b"), put("c", "2")]);
    assert_eq!(client.shown(), ["0@2 a=600000B@2", "0@3 fragment a=1@3", "0@3 fragment b=600000B@3", "0@3 c=2@3"]);
}

#[test]
fn fragments_get_smaller_until_they_fit_into_memory() {
    let shown = |fragment, limit| {
        let world = World::new();
        let mut client = world.open();
        client.watch(WatchCreateRequest { fragment, ..on_all() });
        world.txn(&[large("a"), large("b")]);
        let mut out = BytesMut::new();
        loop {
            match client.stream.poll(&BASE, &mut out, 1 << 20) {
                StreamPoll::Long(needed) if needed > limit => {
                    client.stream.refuse_long(crate::cold::ValueError::NoMemory { needed, limit });
                }
                StreamPoll::Long(_) => client.stream.allow_long_blocking(),
                StreamPoll::Idle => return decode(out).iter().map(show).collect::<Vec<_>>(),
                _ => {}
            }
        }
    };
    assert_eq!(shown(true, 500_000), ["0@2 a=200000B@2 b=200000B@2"]);
    assert_eq!(shown(true, 300_000), ["0@2 fragment a=200000B@2", "0@2 b=200000B@2"]);
    for ended in [shown(false, 300_000), shown(true, 100_000)] {
        assert_matches!(&ended[..], [only] if only.starts_with("0@2 canceled"), "{ended:?}");
    }
}

#[test]
fn caught_up_responses_are_fragmented_too() {
    let world = World::new();
    for key in ["a", "b", "c"] {
        world.txn(&[large(key)]);
    }
    let mut client = world.open();
    client.create(WatchCreateRequest { fragment: true, start_revision: 2, ..on_all() });
    world.put("d", "1");
    assert_eq!(client.shown(), ["0@4 created", "0@5 fragment a=200000B@2 b=200000B@3", "0@5 c=200000B@4 d=1@5"]);
}

#[test]
fn a_stream_is_woken_once_until_it_is_idle_again() {
    let world = World::new();
    let mut client = world.open();
    client.watch(on_key("a"));
    client.watch(on_all());
    client.read();
    for _ in 0..3 {
        world.put("a", "1");
    }
    world.put("b", "1");
    assert_eq!(client.wakes.load(Ordering::Relaxed), 1);
    client.read();
    world.put("a", "2");
    assert_eq!(client.wakes.load(Ordering::Relaxed), 2);
}

#[test]
fn b09_revisions_that_came_together_reach_each_watcher_together() {
    let world = World::new();
    let mut client = world.open();
    client.watch(on_key("a"));
    client.watch(on_all());
    client.watch(WatchCreateRequest { start_revision: 3, ..on_all() });
    let txns = [vec![put("a", "2")], vec![put("b", "3"), put("a", "3")], vec![Op::Delete("a")]];
    world.hub.publish_together(&world.store.commit(&txns));
    let mut shown = client.shown();
    shown.sort();
    assert_eq!(
        shown,
        ["0@4 a=2@2 a=3@3 -a@4", "1@4 a=2@2 b=3@3 a=3@3 -a@4", "2@4 b=3@3 a=3@3 -a@4"],
        "the last one begins amid them"
    );
}
