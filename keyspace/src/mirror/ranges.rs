//! The key ranges of a mirror.

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_proto::KeyRange;

/// Sorted, disjoint ranges of keys, joined where possible.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ranges {
    /// Invariant: no span is empty, and between two spans there is at least one possible key.
    spans: Box<[Span]>,
}

/// Contains the keys with `start <= key < end`. Without an end, the span contains every key from `start` on.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Span {
    start: Bytes,
    end: Option<Bytes>,
}

impl Ranges {
    /// The union of these ranges, which may overlap.
    ///
    /// ```
    /// use forebay_keyspace::mirror::Ranges;
    /// use forebay_proto::KeyRange;
    /// let range = |start: &'static str, end: &'static str| KeyRange::new(start.into(), end.into());
    /// let ranges = Ranges::new([range("c", "e"), range("a", "b"), range("b", "c")]);
    /// assert!(ranges.covers(&range("a", "e")), "what is adjacent is joined");
    /// assert!(!ranges.covers(&range("a", "\0")));
    /// ```
    pub fn new(ranges: impl IntoIterator<Item = KeyRange>) -> Ranges {
        let mut spans: Vec<Span> = ranges.into_iter().filter_map(Span::of).collect();
        spans.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        let mut joined: Vec<Span> = Vec::with_capacity(spans.len());
        for span in spans {
            match joined.last_mut() {
                Some(last) if last.reaches(&span.start) => last.end = later(last.end.take(), span.end),
                _ => joined.push(span),
            }
        }
        Ranges { spans: joined.into() }
    }

    /// The range of all keys.
    pub fn all() -> Ranges {
        Ranges::new([KeyRange::all()])
    }

    /// Returns true if the ranges contain every possible key.
    pub fn is_all(&self) -> bool {
        self.covers(&KeyRange::all())
    }

    /// Returns true if the ranges contain the key.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.before(key).is_some_and(|span| span.end.as_ref().is_none_or(|end| key < &end[..]))
    }

    /// Returns true if the ranges contain every possible key of `range`, existing or not. An empty range is always
    /// covered.
    pub fn covers(&self, range: &KeyRange) -> bool {
        let Some(requested) = Span::of(range.clone()) else { return true };
        self.before(&requested.start).is_some_and(|span| match (&span.end, &requested.end) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(end), Some(requested)) => requested <= end,
        })
    }

    /// The ranges in the form that requests use, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = KeyRange> {
        self.spans.iter().map(|Span { start, end }| match end {
            None => KeyRange::From(start.clone()),
            Some(end) => KeyRange::Range(start.clone(), end.clone()),
        })
    }

    /// The last span that starts at or before the key.
    fn before(&self, key: &[u8]) -> Option<&Span> {
        let behind = self.spans.partition_point(|span| span.start[..] <= *key);
        self.spans.get(behind.checked_sub(1)?)
    }
}

impl Span {
    /// The span of a range; `None` if no key can be in the range. Keys cannot be empty, so an empty start becomes the
    /// lowest possible key.
    fn of(range: KeyRange) -> Option<Span> {
        let first = |start: Bytes| if start.is_empty() { Bytes::from_static(b"\0") } else { start };
        let (start, end) = match range {
            KeyRange::Key(key) => {
                let mut end = BytesMut::with_capacity(key.len() + 1);
                end.put_slice(&key);
                end.put_u8(0);
                (key, Some(end.freeze()))
            }
            KeyRange::Range(start, end) => (first(start), Some(end)),
            KeyRange::From(start) => (first(start), None),
        };
        let is_empty = end.as_ref().is_some_and(|end| start >= *end);
        (!is_empty).then_some(Span { start, end })
    }

    /// Returns true if there is no possible key between this span and a later span that begins at `start`.
    fn reaches(&self, start: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| start <= &end[..])
    }
}

fn later(a: Option<Bytes>, b: Option<Bytes>) -> Option<Bytes> {
    Some(a?.max(b?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(prop::sample::select(vec![0u8, b'a', b'b']), 1..3).prop_map(Bytes::from)
    }

    fn range() -> impl Strategy<Value = KeyRange> {
        let start = prop_oneof![Just(Bytes::new()), key()];
        prop_oneof![
            key().prop_map(KeyRange::Key),
            start.clone().prop_map(KeyRange::From),
            (start, key()).prop_map(|(start, end)| KeyRange::Range(start, end)),
        ]
    }

    /// Every key of up to four bytes over the letters of the tests, and one letter more.
    fn keys() -> Vec<Vec<u8>> {
        let mut keys = vec![vec![]];
        for len in 0..4 {
            let longest: Vec<_> = keys.iter().filter(|key| key.len() == len).cloned().collect();
            keys.extend(longest.iter().flat_map(|key| [0, b'a', b'b', b'c'].map(|byte| [&key[..], &[byte]].concat())));
        }
        keys.split_off(1)
    }

    proptest! {
        #[test]
        fn a_range_is_covered_if_all_its_keys_are(of in prop::collection::vec(range(), 0..5), requested in range()) {
            let ranges = Ranges::new(of.clone());
            for key in keys() {
                prop_assert_eq!(ranges.contains(&key), of.iter().any(|range| range.contains(&key)));
            }
            let each = keys().iter().filter(|key| requested.contains(key)).all(|key| ranges.contains(key));
            prop_assert_eq!(ranges.covers(&requested), each);
            prop_assert_eq!(Ranges::new(ranges.iter()), ranges);
        }
    }

    #[test]
    fn every_form_of_the_full_range_covers_all_keys() {
        for whole in [KeyRange::all(), KeyRange::From(Bytes::from_static(b"\0"))] {
            let ranges = Ranges::new([whole]);
            assert!(ranges.is_all() && ranges == Ranges::all());
        }
        assert!(!Ranges::new([KeyRange::From(Bytes::from_static(b"\0\0"))]).is_all());
        assert!(!Ranges::new([]).contains(b"a"));
    }
}
