//! Revisions with very many changes.

use super::*;
use crate::cold::ValueError;

const KEYS: usize = 50_000;

/// Keys in ascending order.
pub(super) fn keys(count: usize) -> Vec<&'static str> {
    (0..count).map(|number| &*format!("k{number:06}").leak()).collect()
}

/// A client whose watcher gets the keys below `l`, after one revision has deleted them and as many others in between.
/// With `is_past`, the watcher starts afterwards. Also returns the keys, and the batch with the deletions.
fn after_deletion(request: WatchCreateRequest, is_past: bool) -> (Client, Vec<&'static str>, Arc<Batch>) {
    let (world, watched) = (World::new(), keys(KEYS));
    let all = watched.iter().flat_map(|key| [*key, &*format!("z{key}").leak()]).collect::<Vec<_>>();
    let start_revision = world.txn(&all.iter().map(|key| put(key, "v")).collect::<Vec<_>>()) + 1;
    let request = WatchCreateRequest { key: "k".into(), range_end: "l".into(), start_revision, ..request };
    let mut client = world.open();
    if !is_past {
        client.watch(request.clone());
    }
    let batch = world.store.commit(&[all.into_iter().map(Op::Delete).collect()]);
    world.hub.publish(&batch);
    if is_past {
        client.watch(request);
    }
    (client, watched, batch)
}

#[test]
fn a_watcher_gets_exactly_its_events_of_a_large_revision() {
    for (is_past, fragment) in [(false, false), (false, true), (true, false), (true, true)] {
        let request = WatchCreateRequest { prev_kv: true, fragment, ..Default::default() };
        let (mut client, keys, _) = after_deletion(request, is_past);
        let responses = client.read();
        let (last, others) = responses.split_last().unwrap();
        assert!(!last.fragment && others.iter().all(|piece| piece.fragment && piece.encoded_len() < 512 << 10));
        assert_eq!(others.is_empty(), !fragment);
        let shown = responses.iter().flat_map(|response| &response.events).map(show_event);
        assert!(shown.eq(keys.iter().map(|key| format!("-{key}@3(was v)"))), "{is_past} {fragment}");
    }
}

#[test]
fn a_large_revision_is_measured_and_written_in_steps() {
    for is_past in [false, true] {
        let (mut client, _, batch) = after_deletion(WatchCreateRequest::default(), is_past);
        let (stream, mut out) = (&mut client.stream, BytesMut::new());
        let mut poll_past_yields = |stream: &mut WatchStream| {
            let mut polls = std::iter::repeat_with(|| stream.poll(&BASE, &mut out, 1 << 15)).enumerate();
            polls.find(|(_, polled)| *polled != StreamPoll::Yield).unwrap()
        };
        let (yields, StreamPoll::Long(bytes)) = poll_past_yields(stream) else { panic!("the message is long") };
        assert!(yields >= 6, "{yields}");
        assert_eq!(Arc::strong_count(&batch), 3, "the test, the history and the waiting response share the batch");
        assert_eq!(poll_past_yields(stream), (0, StreamPoll::Long(bytes)), "it is measured once");
        stream.allow_long_blocking();
        assert_eq!(poll_past_yields(stream), (6, StreamPoll::Wrote { messages: 1, events: KEYS }));
        // A message that is no fragment has one field less.
        assert_eq!(out.len(), bytes + 5 - 2);
    }
}

#[test]
fn a_large_revision_that_is_refused_comes_in_smaller_fragments() {
    let (mut client, keys, _) = after_deletion(WatchCreateRequest { fragment: true, ..Default::default() }, false);
    loop {
        match client.stream.poll(&BASE, &mut BytesMut::new(), 1 << 15) {
            StreamPoll::Long(100_000..) => client.stream.refuse_long(ValueError::NoMemory { needed: 0, limit: 0 }),
            StreamPoll::Long(_) => break,
            polled => assert_eq!(polled, StreamPoll::Yield),
        }
    }
    let responses = client.read();
    assert!(responses.iter().all(|piece| piece.encoded_len() < 100_000));
    let shown = responses.iter().flat_map(|response| &response.events).map(show_event);
    assert!(shown.eq(keys.iter().map(|key| format!("-{key}@3"))));
}
