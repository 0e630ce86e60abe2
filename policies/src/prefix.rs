//! Functions for prefixes of keys. Keys are bytes. The parts between slashes are segments, as in
//! `/registry/pods/default/web-0`.

use bytes::Bytes;
use forebay_proto::{KeyRange, prefix_end};

/// The folder of a key: the key up to and including its `depth`-th slash. If it has fewer slashes, it is the key up to
/// its last slash.
///
/// ```
/// use forebay_policies::prefix;
/// assert_eq!(prefix::folder(b"/registry/pods/default/web-0", 3), b"/registry/pods/");
/// assert_eq!(prefix::folder(b"/registry/nodes/n1", 4), b"/registry/nodes/");
/// assert_eq!(prefix::folder(b"plain", 1), b"");
/// ```
pub fn folder(key: &[u8], depth: u8) -> &[u8] {
    let slashes = key.iter().enumerate().filter(|(_, byte)| **byte == b'/');
    let end = slashes.take(usize::from(depth)).last().map_or(0, |(at, _)| at + 1);
    &key[..end]
}

/// The prefix under which reports show a request: the [`folder`] of its first key. A list of a prefix without a slash
/// has that prefix.
///
/// ```
/// use forebay_policies::prefix;
/// use forebay_proto::KeyRange;
/// assert_eq!(prefix::reported(&[prefix::range(b"/app/web")], 4), b"/app/");
/// assert_eq!(prefix::reported(&[prefix::range(b"traefik")], 4), b"traefik");
/// assert_eq!(prefix::reported(&[KeyRange::Key("traefik".into())], 4), b"");
/// ```
pub fn reported(keys: &[KeyRange], depth: u8) -> &[u8] {
    let Some(first) = keys.first() else { return &[] };
    match (folder(first.start(), depth), first) {
        ([], KeyRange::Range(start, end)) if *end == prefix_end(start) => start,
        (folder, _) => folder,
    }
}

/// The key up to and including its last slash.
pub fn parent(key: &[u8]) -> &[u8] {
    let end = key.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
    &key[..end]
}

/// Returns true if every key of the range begins with the prefix.
pub fn holds(prefix: &[u8], range: &KeyRange) -> bool {
    match range {
        KeyRange::Key(key) => key.starts_with(prefix),
        KeyRange::Range(start, end) => {
            range.is_empty() || start.starts_with(prefix) && (prefix.is_empty() || is_at_most_end(prefix, end))
        }
        KeyRange::From(start) => {
            // Only a prefix of 0xff bytes has no higher key without this prefix.
            start.starts_with(prefix) && prefix.iter().all(|byte| *byte == u8::MAX)
        }
    }
}

/// Returns true if the range may contain a key with the prefix.
pub fn touches(prefix: &[u8], range: &KeyRange) -> bool {
    let past_start = range.start().starts_with(prefix) || range.start() <= prefix;
    match range {
        KeyRange::Key(key) => key.starts_with(prefix),
        KeyRange::Range(_, end) => !range.is_empty() && past_start && &end[..] > prefix,
        KeyRange::From(_) => past_start,
    }
}

/// The prefix whose keys are exactly this range, if there is one.
pub fn of_range(range: &KeyRange) -> Option<&[u8]> {
    match range {
        KeyRange::Key(_) => None,
        KeyRange::Range(start, end) => (end[..] == end_of(start)?[..]).then_some(start),
        KeyRange::From(start) => start.is_empty().then_some(start),
    }
}

/// The range of all keys with the prefix.
pub fn range(prefix: &[u8]) -> KeyRange {
    match end_of(prefix) {
        Some(end) => KeyRange::Range(Bytes::copy_from_slice(prefix), end),
        None => KeyRange::From(Bytes::copy_from_slice(prefix)),
    }
}

/// The part of a range that is under a prefix.
pub fn within(prefix: &[u8], requested: &KeyRange) -> KeyRange {
    let own = range(prefix);
    let start = Bytes::copy_from_slice(requested.start().max(own.start()));
    let end = |range: &KeyRange| match range {
        KeyRange::Range(_, end) => Some(end.clone()),
        _ => None,
    };
    match (requested, end(requested), end(&own)) {
        (KeyRange::Key(key), ..) if key.starts_with(prefix) => requested.clone(),
        // An empty range.
        (KeyRange::Key(key), ..) => KeyRange::Range(key.clone(), key.clone()),
        (_, Some(a), Some(b)) => KeyRange::Range(start, a.min(b)),
        (_, Some(end), None) | (_, None, Some(end)) => KeyRange::Range(start, end),
        (_, None, None) => KeyRange::From(start),
    }
}

/// The lowest key after all keys with the prefix; `None` if there is no such key.
fn end_of(prefix: &[u8]) -> Option<Bytes> {
    Some(prefix_end(prefix)).filter(|end| end != "\0")
}

/// Returns true if `end` is not after the end of the prefix. It does not allocate that end.
fn is_at_most_end(prefix: &[u8], end: &[u8]) -> bool {
    let Some(last) = prefix.iter().rposition(|byte| *byte != u8::MAX) else { return true };
    let shared = end.iter().zip(&prefix[..=last]).take_while(|(a, b)| a == b).count();
    if shared == last && end.len() == last + 1 {
        return end[last] <= prefix[last] + 1;
    }
    end < prefix || shared == last + 1 || shared <= last && end.get(shared) < prefix.get(shared)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(prop::sample::select(vec![0u8, b'/', b'a', b'b', 254, 255]), 0..4).prop_map(Bytes::from)
    }

    #[test]
    fn a_prefix_is_a_range() {
        assert_eq!(range(b"a/"), KeyRange::Range(Bytes::from_static(b"a/"), Bytes::from_static(b"a0")));
        assert_eq!(range(b"a\xff"), KeyRange::Range(Bytes::from_static(b"a\xff"), Bytes::from_static(b"b")));
        assert_eq!(range(b"\xff\xff"), KeyRange::From(Bytes::from_static(b"\xff\xff")));
        assert_eq!(range(b""), KeyRange::all());
    }

    proptest! {
        #[test]
        fn holds_and_touches_agree_with_the_keys(prefix in bytes(), key in bytes(), end in bytes(), probe in bytes()) {
            let requested = KeyRange::new(key, end);
            let own = range(&prefix);
            prop_assert_eq!(own.contains(&probe), probe.starts_with(&prefix));
            if requested.contains(&probe) {
                prop_assert!(!holds(&prefix, &requested) || probe.starts_with(&prefix));
                prop_assert!(touches(&prefix, &requested) || !probe.starts_with(&prefix));
            }
            let is_within = requested.contains(&probe) && probe.starts_with(&prefix);
            prop_assert_eq!(within(&prefix, &requested).contains(&probe), is_within);
            if touches(&prefix, &requested) {
                prop_assert!(own.overlaps(&requested));
            }
            if holds(&prefix, &requested) && !requested.is_empty() {
                prop_assert!(touches(&prefix, &requested));
            }
            let built = match (own, &requested) {
                (_, KeyRange::Key(_)) => true,
                (KeyRange::From(start), KeyRange::From(other)) => *other >= start,
                (KeyRange::From(start), KeyRange::Range(other, _)) => *other >= start,
                (KeyRange::Range(_, last), KeyRange::Range(_, other)) => *other <= last,
                (_, KeyRange::From(_)) => false,
                (KeyRange::Key(_), _) => unreachable!("a prefix is no key"),
            };
            let inside = requested.start().starts_with(&prefix) && built;
            prop_assert_eq!(holds(&prefix, &requested), inside || requested.is_empty());
        }

        #[test]
        fn the_range_of_a_prefix_leads_back_to_it(prefix in bytes()) {
            let range = range(&prefix);
            prop_assert!(holds(&prefix, &range));
            if end_of(&prefix).is_some() || prefix.is_empty() {
                prop_assert_eq!(of_range(&range), Some(&prefix[..]));
            }
        }
    }
}
