//! Converts prefixes to key ranges, and key ranges to the fields of a request.

use bytes::Bytes;
use forebay_proto::{KeyRange, prefix_end};

/// Returns the range of all keys with a prefix.
pub(super) fn with_prefix(prefix: &Bytes) -> KeyRange {
    KeyRange::new(prefix.clone(), prefix_end(prefix))
}

/// Returns `key` and `range_end` of a request for this range.
pub(super) fn key_and_range_end(range: &KeyRange) -> (Bytes, Bytes) {
    match range.clone() {
        KeyRange::Key(key) => (key, Bytes::new()),
        KeyRange::Range(key, end) => (key, end),
        KeyRange::From(key) => (key, Bytes::from_static(b"\0")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_a_range() {
        let range = |prefix: &'static [u8]| with_prefix(&Bytes::from_static(prefix));
        assert_eq!(range(b"a/"), KeyRange::Range(Bytes::from_static(b"a/"), Bytes::from_static(b"a0")));
        assert_eq!(range(b"a\xff"), KeyRange::Range(Bytes::from_static(b"a\xff"), Bytes::from_static(b"b")));
        assert_eq!(range(b"\xff\xff"), KeyRange::From(Bytes::from_static(b"\xff\xff")));
        assert_eq!(range(b""), KeyRange::all());
    }
}
