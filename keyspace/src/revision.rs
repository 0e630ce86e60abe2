//! A position in the history of the store, and its encoding as a key of the db file.

/// A position in the history of the store: the txn (`main`) and the change in the txn (`sub`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    /// The number of the txn. Only txns that change something are counted.
    pub main: i64,
    /// The number of the change in its txn, from 0.
    pub sub: i64,
}

/// The length of a revision in a db file, without the tombstone mark.
pub const REVISION_LEN: usize = 17;

impl Revision {
    /// The position after all changes of this txn.
    pub(crate) fn end_of(main: i64) -> Revision {
        Revision { main, sub: i64::MAX }
    }

    /// The key in bucket `key` of the db file: both numbers in big-endian order, separated by `_`.
    pub fn to_bytes(self) -> [u8; REVISION_LEN] {
        let mut bytes = [b'_'; REVISION_LEN];
        bytes[..8].copy_from_slice(&self.main.to_be_bytes());
        bytes[9..].copy_from_slice(&self.sub.to_be_bytes());
        bytes
    }

    /// Parses a key of bucket `key`. Returns the revision, and true if the key has the tombstone mark `t`.
    pub fn from_bytes(bytes: &[u8]) -> Option<(Revision, bool)> {
        let (revision, tombstone) = match bytes.len() {
            REVISION_LEN => (bytes, false),
            18 if bytes[17] == b't' => (&bytes[..REVISION_LEN], true),
            _ => return None,
        };
        let main = i64::from_be_bytes(revision[..8].try_into().ok()?);
        let sub = i64::from_be_bytes(revision[9..].try_into().ok()?);
        (revision[8] == b'_').then_some((Revision { main, sub }, tombstone))
    }
}
