//! A set of keys, stored as ranges.

use bytes::Bytes;
use forebay_proto::{KeyRange, key_after};

/// A set of keys: ascending ranges that neither overlap nor touch.
///
/// One binary search finds out if a range lies in the set, however many ranges were added.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySet {
    spans: Vec<KeySpan>,
    /// The memory of all spans.
    memory: usize,
}

/// All keys `>= start` and, if there is an end, `< end`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KeySpan {
    start: Bytes,
    end: Option<Bytes>,
}

impl KeySet {
    /// Returns true if the set has all keys of `range`. An empty range stands for its first key.
    pub fn cover(&self, range: &KeyRange) -> bool {
        let start = range.start();
        let behind = self.spans.partition_point(|span| &span.start[..] <= start);
        let Some(span) = behind.checked_sub(1).map(|at| &self.spans[at]) else { return false };
        let reaches = |to: &[u8]| span.end.as_ref().is_none_or(|end| to <= &end[..]);
        let holds_start = span.end.as_ref().is_none_or(|end| start < &end[..]);
        holds_start
            && match range {
                KeyRange::Key(_) => true,
                KeyRange::Range(_, end) => reaches(end),
                KeyRange::From(_) => span.end.is_none(),
            }
    }

    /// Adds the keys of a range. An empty range stands for its first key. The bounds are copied, so that the buffer
    /// they came from can be freed.
    pub fn add(&mut self, range: &KeyRange) {
        let KeySpan { mut start, mut end } = KeySpan::copied(range);
        let from = self.spans.partition_point(|span| span.end.as_ref().is_some_and(|end| *end < start));
        let to = self.spans.partition_point(|span| end.as_ref().is_none_or(|end| span.start <= *end));
        for span in self.spans.drain(from..to) {
            self.memory -= span.memory();
            start = start.min(span.start);
            end = end.zip(span.end).map(|(a, b)| a.max(b));
        }
        let span = KeySpan { start, end };
        self.memory += span.memory();
        self.spans.insert(from, span);
    }

    /// Adds the keys between neighbouring ranges wherever the resulting range `is_allowed`. That takes less memory.
    pub fn close_gaps(&mut self, is_allowed: impl Fn(&KeyRange) -> bool) {
        self.spans.dedup_by(|next, span| {
            let joined = KeySpan { start: span.start.clone(), end: next.end.clone() };
            let is_joined = is_allowed(&joined.range());
            if is_joined {
                *span = joined;
            }
            is_joined
        });
        self.memory = self.spans.iter().map(KeySpan::memory).sum();
    }

    /// The ranges of the set, merged.
    pub fn ranges(&self) -> impl Iterator<Item = KeyRange> {
        self.spans.iter().map(KeySpan::range)
    }

    /// The memory that the set uses, in bytes.
    pub fn memory(&self) -> usize {
        self.memory
    }
}

impl KeySpan {
    fn range(&self) -> KeyRange {
        match self.end.clone() {
            Some(end) => KeyRange::Range(self.start.clone(), end),
            None => KeyRange::From(self.start.clone()),
        }
    }

    fn memory(&self) -> usize {
        size_of::<KeySpan>() + self.start.len() + self.end.as_ref().map_or(0, Bytes::len)
    }

    fn copied(range: &KeyRange) -> KeySpan {
        let start = Bytes::copy_from_slice(range.start());
        let end = match range {
            KeyRange::Range(from, to) if from < to => Some(Bytes::copy_from_slice(to)),
            KeyRange::From(_) => None,
            KeyRange::Key(_) | KeyRange::Range(..) => Some(key_after(&start)),
        };
        KeySpan { start, end }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    fn keys(ranges: &[(&[u8], &[u8])]) -> KeySet {
        let mut keys = KeySet::default();
        ranges.iter().for_each(|(key, end)| keys.add(&KeyRange::copied(key, end)));
        keys
    }

    #[test]
    fn adjacent_ranges_cover_a_range_that_spans_them() {
        let keys = keys(&[(b"c", b"e"), (b"a", b"c"), (b"e", b""), (b"x", b"\0")]);
        for (key, end, covered) in [
            ("a", "e", true),
            ("a", "e\0", true),
            ("a", "f", false),
            ("e", "", true),
            ("e\0", "", false),
            ("x", "\0", true),
            ("y", "zz", true),
            ("w", "\0", false),
            ("\0", "\0", false),
        ] {
            assert_eq!(keys.cover(&KeyRange::copied(key.as_bytes(), end.as_bytes())), covered, "{key:?} {end:?}");
        }
    }

    #[test]
    fn a_range_that_ends_before_it_begins_asks_for_its_first_key() {
        let keys = keys(&[(b"b", b"d")]);
        assert!(keys.cover(&KeyRange::copied(b"c", b"a")) && keys.cover(&KeyRange::copied(b"b", b"b")));
        assert!(!keys.cover(&KeyRange::copied(b"d", b"a")) && !keys.cover(&KeyRange::copied(b"a", b"a")));
    }

    #[test]
    fn coverage_equals_that_of_a_list_of_ranges_key_by_key() {
        let seed: u64 = rand::random();
        println!("seed {seed}");
        let mut random = StdRng::seed_from_u64(seed);
        // All keys of one or two of these letters. The zero byte makes some of them direct neighbours.
        let letters = [0, b'a', b'b', b'c'];
        let mut keys: Vec<Vec<u8>> = letters.iter().map(|letter| vec![*letter]).collect();
        keys.extend(letters.iter().flat_map(|a| letters.iter().map(|b| vec![*a, *b])));
        keys.sort();
        for _ in 0..500 {
            let mut range_from = |key: &[u8]| {
                let above: Vec<&Vec<u8>> = keys.iter().filter(|other| &other[..] > key).collect();
                match random.random_range(0..4) {
                    0 => KeyRange::copied(key, b""),
                    1 => KeyRange::copied(key, b"\0"),
                    _ if above.is_empty() => KeyRange::copied(key, b"\xff"),
                    _ => KeyRange::copied(key, above[random.random_range(0..above.len())]),
                }
            };
            let list: Vec<KeyRange> = keys.iter().step_by(7).map(|key| range_from(key)).collect();
            let mut added = KeySet::default();
            list.iter().for_each(|range| added.add(range));
            for key in &keys {
                let asked = range_from(key);
                let mut each = keys.iter().filter(|key| asked.contains(key));
                let by_key = each.all(|key| list.iter().any(|range| range.contains(key)));
                let covered = added.cover(&asked);
                // Between two of these keys there are others, so only a range can cover them all.
                assert!(by_key || !covered, "seed {seed}: {list:?} do not cover {asked:?}");
                if let KeyRange::Key(_) = asked {
                    assert_eq!(covered, by_key, "seed {seed}: {list:?} {asked:?}");
                }
            }
        }
    }
}
