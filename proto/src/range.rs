//! The key range of a request.

use bytes::Bytes;

use crate::etcdserverpb::WatchCreateRequest;

/// The keys of a `key` and `range_end` pair, decoded once.
///
/// Authorisation, evaluation and watches all use this type, so that they treat a pair in the same way. (In etcd,
/// decoding a pair in two places caused GHSA-xg4h-6gfc-h4m8.)
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KeyRange {
    /// A single key.
    Key(Bytes),
    /// All keys from the first one up to, but not including, the second one. Empty if the end is not above the start.
    Range(Bytes, Bytes),
    /// All keys from this one on.
    From(Bytes),
}

impl KeyRange {
    /// Decodes a pair by etcd's rules. An empty end means a single key, and an end of one zero byte means no end.
    ///
    /// ```
    /// use bytes::Bytes;
    /// use forebay_proto::KeyRange;
    /// let from = KeyRange::new(Bytes::from_static(b"a"), Bytes::from_static(b"\0"));
    /// assert!(from.contains(b"zzz") && !from.contains(b"A"));
    /// ```
    pub fn new(key: Bytes, range_end: Bytes) -> KeyRange {
        match &range_end[..] {
            [] => KeyRange::Key(key),
            [0] => KeyRange::From(key),
            _ => KeyRange::Range(key, range_end),
        }
    }

    /// Like [`KeyRange::new`], but copies the pair. A range that lives long then does not keep a whole request.
    pub fn copied(key: &[u8], range_end: &[u8]) -> KeyRange {
        KeyRange::new(Bytes::copy_from_slice(key), Bytes::copy_from_slice(range_end))
    }

    /// The keys that a watcher asks for. As in etcd, an empty key stands for the first possible key.
    pub fn watched(request: &WatchCreateRequest) -> KeyRange {
        KeyRange::copied(if request.key.is_empty() { b"\0" } else { &request.key }, &request.range_end)
    }

    /// The range of all keys.
    pub fn all() -> KeyRange {
        KeyRange::From(Bytes::new())
    }

    /// The smallest range that contains all of these, or `None` if there are none. An empty range stands for its first
    /// key, as it does in a check of permissions.
    pub fn spanning<'r>(ranges: impl Iterator<Item = &'r KeyRange> + Clone) -> Option<KeyRange> {
        let start = Bytes::copy_from_slice(ranges.clone().map(KeyRange::start).min()?);
        // The greatest bound, and whether it belongs to its range.
        let mut last = (&start[..], true);
        for range in ranges {
            last = match range {
                KeyRange::From(_) => return Some(KeyRange::From(start)),
                KeyRange::Range(_, end) if !range.is_empty() => last.max((end, false)),
                _ => last.max((range.start(), true)),
            };
        }
        let end = if last.1 { key_after(last.0) } else { Bytes::copy_from_slice(last.0) };
        Some(KeyRange::Range(start, end))
    }

    /// Returns the pair that [`KeyRange::new`] decodes to this range.
    pub fn key_and_range_end(&self) -> (Bytes, Bytes) {
        match self.clone() {
            KeyRange::Key(key) => (key, Bytes::new()),
            KeyRange::Range(key, end) => (key, end),
            KeyRange::From(key) => (key, Bytes::from_static(b"\0")),
        }
    }

    /// The lowest key of the range.
    pub fn start(&self) -> &[u8] {
        match self {
            KeyRange::Key(key) | KeyRange::Range(key, _) | KeyRange::From(key) => key,
        }
    }

    /// Returns true if the range contains the key.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            KeyRange::Key(own) => own == key,
            KeyRange::Range(start, end) => &start[..] <= key && key < &end[..],
            KeyRange::From(start) => &start[..] <= key,
        }
    }

    /// Returns true if `key` is after all keys of the range. A scan begins at [`KeyRange::start`], and stops at the
    /// first key for which this returns true.
    pub fn is_past(&self, key: &[u8]) -> bool {
        match self {
            KeyRange::Key(own) => key > &own[..],
            KeyRange::Range(_, end) => key >= &end[..],
            KeyRange::From(_) => false,
        }
    }

    /// Returns true if the range cannot contain any key.
    pub fn is_empty(&self) -> bool {
        matches!(self, KeyRange::Range(start, end) if start >= end)
    }

    /// Returns true if a key can be in both ranges.
    pub fn overlaps(&self, other: &KeyRange) -> bool {
        let begins_before_end = |a: &KeyRange, b: &KeyRange| !b.is_past(a.start());
        !self.is_empty() && !other.is_empty() && begins_before_end(self, other) && begins_before_end(other, self)
    }
}

/// Returns the `range_end` for all keys with this prefix. If no key comes after them, it is the zero byte for "no end".
pub fn prefix_end(prefix: impl AsRef<[u8]>) -> Bytes {
    let prefix = prefix.as_ref();
    let Some(last) = prefix.iter().rposition(|byte| *byte != u8::MAX) else { return Bytes::from_static(b"\0") };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end.into()
}

/// Returns the smallest key that is greater than `key`. The next page of a list begins there.
pub fn key_after(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &'static [u8], end: &'static [u8]) -> KeyRange {
        KeyRange::new(Bytes::from_static(key), Bytes::from_static(end))
    }

    #[test]
    fn a_spanning_range_reaches_from_the_first_key_to_the_last() {
        let spanning = |ranges: &[KeyRange]| KeyRange::spanning(ranges.iter());
        assert_eq!(spanning(&[]), None);
        assert_eq!(spanning(&[pair(b"c", b""), pair(b"a", b"d")]), Some(pair(b"a", b"d")));
        assert_eq!(spanning(&[pair(b"d", b""), pair(b"a", b"d")]), Some(pair(b"a", b"d\0")));
        assert_eq!(spanning(&[pair(b"b", b"c"), pair(b"x", b"a")]), Some(pair(b"b", b"x\0")));
        assert_eq!(spanning(&[pair(b"c", b"\0"), pair(b"b", b""), pair(b"z", b"")]), Some(pair(b"b", b"\0")));
    }

    #[test]
    fn an_end_of_one_zero_byte_is_no_end() {
        assert_eq!(pair(b"a", b"\0"), KeyRange::From(Bytes::from_static(b"a")));
        assert_eq!(pair(b"a", b"\0\0"), KeyRange::Range(Bytes::from_static(b"a"), Bytes::from_static(b"\0\0")));
    }

    #[test]
    fn a_range_is_encoded_as_the_pair_that_it_came_from() {
        for (key, end) in [("a", ""), ("a", "b"), ("a", "\0"), ("", "\0")] {
            assert_eq!(KeyRange::new(key.into(), end.into()).key_and_range_end(), (key.into(), end.into()));
        }
    }

    #[test]
    fn the_end_of_a_prefix_is_the_first_key_after_all_that_have_it() {
        let cases: [(&[u8], &[u8]); 5] =
            [(b"a/", b"a0"), (b"\0", b"\x01"), (b"a\xff\xff", b"b"), (b"\xff", b"\0"), (b"", b"\0")];
        for (prefix, end) in cases {
            assert_eq!(prefix_end(prefix), end, "{prefix:?}");
        }
    }

    #[test]
    fn a_range_holds_its_start_and_not_its_end() {
        let range = pair(b"b", b"d");
        let held: Vec<bool> = [b"a", b"b", b"c", b"d"].iter().map(|key| range.contains(*key)).collect();
        assert_eq!(held, [false, true, true, false]);
        assert!(range.is_past(b"d") && !range.is_past(b"c"));
        assert!(pair(b"d", b"b").is_empty() && pair(b"d", b"d").is_empty());
    }

    #[test]
    fn overlap_is_symmetric_and_agrees_with_membership() {
        let ranges = [pair(b"b", b""), pair(b"a", b"c"), pair(b"c", b"\0"), pair(b"c", b"d"), pair(b"d", b"b")];
        let keys: [&[u8]; 9] = [b"", b"a", b"a\0", b"b", b"b\0", b"c", b"c\0", b"d", b"e"];
        for a in &ranges {
            for b in &ranges {
                let shared = keys.iter().any(|key| a.contains(key) && b.contains(key));
                assert_eq!(a.overlaps(b), shared, "{a:?} {b:?}");
                assert_eq!(a.overlaps(b), b.overlaps(a));
            }
        }
    }
}
