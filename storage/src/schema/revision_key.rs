//! The keys under which the db file stores versions.

/// A key in bucket [`KEY`](super::KEY): the main and the sub revision, big-endian, with `_` between them. A tombstone's
/// key ends with `t`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RevisionKey {
    bytes: [u8; 18],
    len: usize,
}

impl RevisionKey {
    /// Creates the key for a revision.
    pub fn new(main: i64, sub: i64, tombstone: bool) -> RevisionKey {
        let mut bytes = [b'_'; 18];
        bytes[..8].copy_from_slice(&main.to_be_bytes());
        bytes[9..17].copy_from_slice(&sub.to_be_bytes());
        bytes[17] = b't';
        RevisionKey { bytes, len: if tombstone { 18 } else { 17 } }
    }

    /// Returns the main revision, the sub revision, and true if the key belongs to a tombstone.
    pub fn parse(key: &[u8]) -> Option<(i64, i64, bool)> {
        let tombstone = match key.get(17..)? {
            [] => false,
            [b't'] => true,
            _ => return None,
        };
        let number = |at: usize| key[at..].first_chunk().copied().map(i64::from_be_bytes);
        if key[8] != b'_' {
            return None;
        }
        Some((number(0)?, number(9)?, tombstone))
    }
}

impl std::ops::Deref for RevisionKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_keys_read_back_and_nothing_else_does() {
        for (main, sub, tombstone) in [(1, 0, false), (i64::MAX, 7, true)] {
            assert_eq!(RevisionKey::parse(&RevisionKey::new(main, sub, tombstone)), Some((main, sub, tombstone)));
        }
        for key in [&b""[..], b"12345678_1234567", b"12345678_12345678x", b"12345678-12345678", b"12345678_12345678tt"]
        {
            assert_eq!(RevisionKey::parse(key), None, "{key:?}");
        }
    }
}
