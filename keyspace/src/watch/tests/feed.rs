//! Watchers that start before the window.

use super::*;

/// A store with a=2@2 to a=9@9. Its window begins at `retained`.
fn world(retained: i64) -> World {
    let world = World::new();
    for value in ["2", "3", "4", "5", "6", "7", "8", "9"] {
        world.put("a", value);
    }
    world.store.0.lock().retained = retained;
    world
}

fn from(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { start_revision, ..on_key("a") }
}

/// The events of key `a` at these revisions, as an upstream sends them.
fn said(revisions: &[i64]) -> FeedItem {
    let events = revisions.iter().map(|at| event("a", Some(&at.to_string()), 2, at - 1, *at));
    FeedItem::Events(Events::new(&events.collect::<Vec<_>>()).unwrap())
}

fn opened(client: &mut Client) -> FeedId {
    match client.stream.take_feed_command() {
        Some(FeedCommand::Open(catch_up)) => catch_up.feed_id,
        order => panic!("{order:?}"),
    }
}

#[test]
fn b21_a_start_before_the_window_is_fed_and_spliced_at_a_revision_boundary() {
    let world = world(6);
    let mut client = world.open();
    client.create(WatchCreateRequest { prev_kv: true, fragment: true, filters: vec![1], ..from(3) });
    assert_eq!(client.shown(), ["0@9 created"]);
    let Some(FeedCommand::Open(catch_up)) = client.stream.take_feed_command() else { panic!("a feed is needed") };
    let request = WatchCreateRequest { prev_kv: true, filters: vec![1], ..from(3) };
    assert_eq!((catch_up.request, catch_up.lasting), (request, false));
    client.stream.feed(catch_up.feed_id, said(&[3, 4]));
    assert_eq!(client.shown(), ["0@4 a=3@3 a=4@4"]);
    assert_eq!(client.stream.take_feed_command(), Some(FeedCommand::More(catch_up.feed_id)));
    world.put("a", "10");
    client.stream.feed(catch_up.feed_id, said(&[5]));
    assert_eq!(
        client.shown(),
        ["0@5 a=5@5", "0@10 a=6@6(was 5) a=7@7(was 6) a=8@8(was 7) a=9@9(was 8) a=10@10(was 9)"]
    );
    assert_eq!(client.stream.take_feed_command(), Some(FeedCommand::Close(catch_up.feed_id)));
    assert_eq!(world.hub.stats().unsynced, 0);
    world.put("a", "11");
    assert_eq!(client.shown(), ["0@11 a=11@11(was 10)"]);
}

#[test]
fn b20_duplicate_and_overlapping_feed_events_are_delivered_once() {
    let world = world(6);
    let mut client = world.open();
    client.create(from(3));
    client.read();
    let feed_id = opened(&mut client);
    client.stream.feed(feed_id, said(&[2, 3]));
    assert_eq!(client.shown(), ["0@3 a=3@3"], "what lies before its start is not for it");
    assert_eq!(client.stream.take_feed_command(), Some(FeedCommand::More(feed_id)));
    // The upstream is ahead of the mirror. Later headers have the mirror's revision.
    client.stream.feed(feed_id, said(&[3, 4, 5, 6, 7, 8, 9, 10, 11]));
    assert_eq!(client.shown(), ["0@9 a=4@4 a=5@5 a=6@6 a=7@7 a=8@8 a=9@9"]);
    assert_eq!(client.stream.take_feed_command(), Some(FeedCommand::Close(feed_id)));
    for value in ["10", "11", "12"] {
        world.put("a", value);
    }
    assert_eq!(client.shown(), ["0@10 a=10@10", "0@11 a=11@11", "0@12 a=12@12"]);
}

#[test]
fn b12_progress_covers_a_fed_watcher_only_after_it_has_caught_up() {
    let world = world(6);
    let mut client = world.open();
    client.create(WatchCreateRequest { progress_notify: true, ..from(3) });
    client.read();
    let feed_id = opened(&mut client);
    client.stream.request_progress();
    client.stream.tick_progress();
    assert_eq!(client.shown(), Vec::<String>::new());
    client.stream.feed(feed_id, FeedItem::Progress(4));
    assert_eq!(client.shown(), Vec::<String>::new(), "the upstream's progress is for the feed alone");
    assert_eq!(client.stream.take_feed_command(), Some(FeedCommand::More(feed_id)));
    client.stream.feed(feed_id, FeedItem::Progress(9));
    client.poll(&mut BytesMut::new(), 1);
    client.stream.request_progress();
    assert_eq!(client.shown(), ["-1@9"]);
}

#[test]
fn b16_an_upstream_compaction_ends_the_watcher_with_its_revision() {
    let world = world(6);
    let mut client = world.open();
    client.create(from(3));
    client.read();
    let feed_id = opened(&mut client);
    client.stream.feed(feed_id, FeedItem::Compacted(5));
    assert_eq!(client.shown(), ["0@0 canceled compacted=5"]);
    assert_eq!(client.stream.take_feed_command(), Some(FeedCommand::Close(feed_id)));
    world.put("a", "10");
    client.stream.request_progress();
    assert_eq!(client.shown(), Vec::<String>::new());
}

#[test]
fn b15_a_cancelled_watcher_closes_its_feed_and_leaves_nothing_to_its_successor() {
    let world = world(6);
    let mut client = world.open();
    client.create(from(3));
    client.read();
    let feed_id = opened(&mut client);
    client.stream.feed(feed_id, said(&[3]));
    client.stream.cancel(0);
    client.create(from(4));
    assert_eq!(client.shown(), ["0@9 canceled", "1@9 created"]);
    assert_eq!(client.stream.take_feed_command(), Some(FeedCommand::Close(feed_id)));
    let second = opened(&mut client);
    client.stream.feed(feed_id, said(&[3]));
    client.stream.feed(second, said(&[4, 5]));
    assert_eq!(client.shown()[0], "1@5 a=4@4 a=5@5", "what was on its way to the first is dropped");
}

#[test]
fn b22_a_client_that_falls_behind_the_window_costs_one_response_and_loses_nothing() {
    let world = world(2);
    let mut client = world.open();
    client.watch(from(0));
    let behind = super::super::mailbox::PENDING_ITEMS_MAX as i64;
    for revision in 10..=behind + 19 {
        world.put("a", &revision.to_string());
    }
    world.store.0.lock().retained = behind + 15;
    let mut seen: Vec<i64> = Vec::new();
    let mut take = |client: &mut Client| {
        let responses = client.read();
        let events = responses.iter().flat_map(|response| &response.events);
        seen.extend(events.map(|event| event.kv.as_ref().unwrap().mod_revision));
    };
    take(&mut client);
    let feed_id = opened(&mut client);
    client.stream.feed(feed_id, said(&(behind + 10..behind + 15).collect::<Vec<_>>()));
    take(&mut client);
    assert_eq!(seen, (10..=behind + 19).collect::<Vec<_>>());
    assert_eq!(world.hub.stats().unsynced, 0);
}

#[test]
fn b10_fragments_of_a_feed_response_are_not_interleaved() {
    let world = world(6);
    let mut client = world.open();
    client.create(WatchCreateRequest { fragment: true, ..from(3) });
    client.create(from(0));
    client.read();
    let feed_id = opened(&mut client);
    let large = "v".repeat(300_000);
    let events: Vec<_> = (3..6).map(|at| event("a", Some(&large), 2, at - 1, at)).collect();
    client.stream.feed(feed_id, FeedItem::Events(Events::new(&events).unwrap()));
    world.put("a", "10");
    let ids: Vec<_> = client.read().iter().map(|response| (response.watch_id, response.fragment)).collect();
    let first = ids.iter().position(|(id, _)| *id == 0).unwrap();
    assert_eq!(ids[first..first + 3], [(0, true), (0, true), (0, false)]);
    assert!(ids.iter().any(|(id, _)| *id == 1));
}

#[test]
fn a_stream_opens_some_feeds_at_a_time_and_the_rest_in_turn() {
    assert_eq!(open_feeds(40, |_| 70_000).into_iter().max(), Some(16));
}

#[test]
fn a_stream_opens_more_feeds_only_while_they_deliver_little() {
    let open = open_feeds(2_000, |served| if served < 1_000 { 100 } else { 70_000 });
    assert_eq!([open[0], open[16], open[1_000], open[1_600]], [16, 32, 512, 16]);
    assert_eq!(open.into_iter().max(), Some(512));
}

/// Serves the feeds of a stream's watchers in turn, each with one value. Returns how many were open before each.
fn open_feeds(watchers: usize, value_len: fn(usize) -> usize) -> Vec<usize> {
    let world = world(6);
    let mut client = world.open();
    for _ in 0..watchers {
        client.create(from(3));
    }
    client.read();
    let (mut open, mut counts) = (Vec::new(), Vec::new());
    loop {
        while let Some(order) = client.stream.take_feed_command() {
            match order {
                FeedCommand::Open(catch_up) => open.push(catch_up.feed_id),
                FeedCommand::Close(feed_id) => open.retain(|of| *of != feed_id),
                FeedCommand::More(feed_id) => panic!("{feed_id:?} was fed all it needs"),
            }
        }
        let Some(feed_id) = open.first().copied() else { break };
        let put = event("a", Some(&"v".repeat(value_len(counts.len()))), 2, 4, 5);
        client.stream.feed(feed_id, FeedItem::Events(Events::new(&[put]).unwrap()));
        client.read();
        counts.push(open.len());
    }
    assert_eq!((counts.len(), world.hub.stats().unsynced), (watchers, 0));
    counts
}

#[test]
fn a_quiet_feed_stays_open_and_makes_room_for_the_next() {
    let world = world(6);
    let mut client = world.open();
    for _ in 0..17 {
        client.create(from(3));
    }
    client.read();
    let open: Vec<FeedId> = (0..16).map(|_| opened(&mut client)).collect();
    assert_eq!(client.stream.take_feed_command(), None);
    client.stream.feed(open[0], FeedItem::Quiet);
    assert!(client.shown().is_empty());
    opened(&mut client);
    assert_eq!(client.stream.take_feed_command(), Some(FeedCommand::More(open[0])));
    client.stream.feed(open[0], said(&[3, 4, 5]));
    client.read();
    assert_eq!(client.stream.take_feed_command(), Some(FeedCommand::Close(open[0])));
}

#[test]
fn an_unmirrored_range_keeps_its_feed() {
    let world = World::new();
    let mut client = world.open();
    client.stream.create_unmirrored(&on_key("elsewhere"));
    let Some(FeedCommand::Open(catch_up)) = client.stream.take_feed_command() else { panic!("a feed is needed") };
    assert_eq!((catch_up.request.start_revision, catch_up.lasting), (2, true), "after the revision it was created at");
    let put = event("elsewhere", Some("x"), 2, 1, 2);
    client.stream.feed(catch_up.feed_id, FeedItem::Events(Events::new(&[put]).unwrap()));
    assert_eq!(client.shown(), ["0@1 created"], "the mirror is at 1, and headers may not go down from 2");
    world.put("a", "2");
    assert_eq!(client.shown(), ["0@2 elsewhere=x@2"]);
    assert_eq!((world.hub.stats().watchers, world.hub.stats().unsynced), (1, 0), "it does not count as slow");
    world.put("a", "3");
    client.stream.request_progress();
    assert_eq!(client.shown(), Vec::<String>::new(), "the feed has not said yet that there is nothing more");
    assert_eq!(client.stream.take_feed_command(), Some(FeedCommand::More(catch_up.feed_id)));
    assert_eq!(client.stream.awaited_revision(), 3);
    client.stream.feed(catch_up.feed_id, FeedItem::Progress(3));
    assert_eq!(client.shown(), ["-1@3"], "the request has waited for the feed");
    client.stream.request_progress();
    assert_eq!(client.shown(), ["-1@3"]);
    client.stream.cancel(0);
    assert_eq!(
        client.stream.take_feed_command(),
        Some(FeedCommand::Close(catch_up.feed_id)),
        "and nothing is asked of it before"
    );
}

#[test]
fn b40_a_purge_ends_every_watcher_and_then_the_stream() {
    let world = world(6);
    let (mut client, mut idle) = (world.open(), world.open());
    client.watch(from(0));
    client.watch(from(30));
    client.create(from(3));
    client.read();
    world.put("a", "10");
    world.hub.purge(|| {
        let mut content = world.store.0.lock();
        *content = Content { revision: 4, ..Content::default() };
        content.revision
    });
    world.put("a", "new");
    client.create(from(0));
    let ended = ["0@0 canceled compacted=4", "1@0 canceled compacted=4", "2@0 canceled compacted=4"];
    assert_eq!(client.shown(), ended, "and nothing of either store, nor of what is asked now");
    for client in [&mut client, &mut idle] {
        assert_eq!(client.poll(&mut BytesMut::new(), 1), StreamPoll::Over);
    }
    let mut after = world.open();
    after.create(from(0));
    world.put("a", "newer");
    assert_eq!(after.shown(), ["0@5 created", "0@6 a=newer@6"]);
    drop((client, idle, after));
    let stats = world.hub.stats();
    assert_eq!((stats.streams, stats.watchers, stats.unsynced, stats.pending), (0, 0, 0, 0));
}

#[test]
fn invalid_feed_events_are_refused() {
    let good = |main| event("a", Some("x"), main, 1, main);
    let revision = |events: &[mvccpb::Event]| Events::new(events).map_err(|bad| bad.revision).err();
    assert_eq!(revision(&[good(3), good(3), good(5)]), None);
    assert_eq!(revision(&[good(3), good(2)]), Some(2));
    assert_eq!(revision(&[good(0)]), Some(0));
    assert_eq!(revision(&[good(i64::MAX)]), Some(i64::MAX));
    assert_eq!(revision(&[event("", None, 0, 0, 3)]), Some(3));
    assert_eq!(revision(&[event("a", Some("x"), 9, 1, 3)]), Some(3), "created after it was written");
    assert_eq!(revision(&[mvccpb::Event { r#type: 7, ..good(3) }]), Some(3));
    assert_eq!(revision(&[mvccpb::Event { kv: None, ..good(3) }]), Some(0));
}

#[test]
fn a_progress_request_on_a_busy_stream_stops_waiting_for_a_feed() {
    let world = World::new();
    let mut client = world.open();
    client.stream.create_unmirrored(&on_key("elsewhere"));
    let feed_id = opened(&mut client);
    client.create(on_key("a"));
    world.put("a", "v");
    client.stream.request_progress();
    let mut awaited = Vec::new();
    for _ in 0..10 {
        assert!(client.read().iter().all(|response| response.watch_id >= 0));
        awaited.push(client.stream.awaited_revision());
        // The feed is always one event behind.
        let revision = world.put("a", "v");
        client.read();
        client.stream.feed(feed_id, FeedItem::Progress(revision - 1));
    }
    awaited.dedup();
    assert_eq!(awaited, [2, 3, 4], "the request, and two repetitions");
}

#[test]
fn b01_a_periodic_notice_that_waited_for_a_feed_does_not_follow_a_newer_event() {
    let world = World::new();
    let mut client = world.open();
    client.stream.create_unmirrored(&WatchCreateRequest { progress_notify: true, ..on_key("elsewhere") });
    let feed_id = opened(&mut client);
    client.read();
    world.put("a", "1");
    client.stream.tick_progress();
    world.put("a", "2");
    client.stream.feed(feed_id, FeedItem::Events(Events::new(&[event("elsewhere", Some("x"), 3, 1, 3)]).unwrap()));
    assert_eq!(client.shown(), ["0@3 elsewhere=x@3"]);
}

#[test]
fn b13_a_progress_request_stops_waiting_for_a_cancelled_watcher() {
    let world = World::new();
    let mut client = world.open();
    client.stream.create_unmirrored(&on_key("elsewhere"));
    client.create(on_key("a"));
    world.put("b", "1");
    client.stream.request_progress();
    assert_eq!(client.shown(), ["0@1 created", "1@1 created"]);
    client.stream.cancel(0);
    assert_eq!(client.shown(), ["0@2 canceled", "-1@2"]);
}
