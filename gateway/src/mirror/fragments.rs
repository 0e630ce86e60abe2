//! Cuts a long watch response into fragments, as the upstream would on request.
//!
//! Decoded events take several times the memory of their bytes. And watchers get the events that were decoded together
//! in one response, of which many clients accept only 4 MiB.

use bytes::Bytes;
use forebay_proto::etcdserverpb::WatchResponse;
use prost::Message as _;

use crate::protobuf::next_field;

/// A fragment ends with the event that makes it this long.
const FRAGMENT_BYTES: usize = 1 << 20;
/// The number of the field `events`.
const EVENTS: u32 = 11;

/// Decodes a response, a fragment at a time, each with its length. Returns `None` in place of what cannot be decoded.
pub(super) fn fragments(message: Bytes) -> impl Iterator<Item = Option<(WatchResponse, usize)>> {
    let layout = if message.len() <= FRAGMENT_BYTES { None } else { read_layout(&message) };
    let (head, ends) = layout.unwrap_or_else(|| (WatchResponse::default(), vec![message.len()]));
    let mut start = 0;
    ends.into_iter().map(move |end| {
        let part = message.slice(std::mem::replace(&mut start, end)..end);
        let (mut fragment, len) = (head.clone(), part.len());
        fragment.merge(part).ok()?;
        fragment.fragment |= end < message.len();
        Some((fragment, len))
    })
}

/// Returns a response without its events, and the offset at which each fragment ends.
fn read_layout(message: &[u8]) -> Option<(WatchResponse, Vec<usize>)> {
    let (mut head, mut ends, mut rest) = (WatchResponse::default(), Vec::new(), message);
    while !rest.is_empty() {
        let start = message.len() - rest.len();
        let (tag, _) = next_field(&mut rest)?;
        if tag != EVENTS {
            head.merge(&message[start..message.len() - rest.len()]).ok()?;
        } else if start - ends.last().unwrap_or(&0) >= FRAGMENT_BYTES {
            ends.push(start);
        }
    }
    ends.push(message.len());
    Some((head, ends))
}

#[cfg(test)]
mod tests {
    use forebay_proto::{
        etcdserverpb::ResponseHeader,
        mvccpb::{Event, KeyValue},
    };

    use super::*;

    #[test]
    fn fragments_have_all_events_once_and_only_the_last_keeps_the_flag() {
        for (count, lens) in [(0, &[0][..]), (2, &[2]), (3, &[3]), (7, &[3, 3, 1])] {
            for fragment in [false, true] {
                let kv = |mod_revision| KeyValue { mod_revision, value: vec![0; 400_000].into(), ..Default::default() };
                let events = (1..=count).map(|at| Event { kv: Some(kv(at)), ..Default::default() }).collect();
                let header = Some(ResponseHeader { revision: 9, ..Default::default() });
                let whole = WatchResponse { header, watch_id: 4, fragment, events, ..Default::default() };
                let parts: Vec<_> = fragments(whole.encode_to_vec().into()).map(|part| part.unwrap().0).collect();
                assert_eq!(parts.iter().map(|part| part.events.len()).collect::<Vec<_>>(), lens);
                assert!(parts.iter().flat_map(|part| &part.events).eq(&whole.events));
                assert!(parts.iter().all(|part| (part.header, part.watch_id) == (header, 4)));
                let (last, others) = parts.split_last().unwrap();
                assert!(last.fragment == fragment && others.iter().all(|part| part.fragment));
            }
        }
    }

    #[test]
    fn a_message_that_cannot_be_decoded_is_reported() {
        for len in [10, 2 * FRAGMENT_BYTES] {
            assert_eq!(fragments(vec![0xff; len].into()).collect::<Vec<_>>(), [None]);
        }
    }
}
