//! Contradictions between an upstream's messages.

use std::fmt;

use bytes::Bytes;

/// The reason why a mirror no longer matches its upstream. The mirror must be filled again; clients are not affected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Desync {
    /// An event or record for a key outside the mirrored ranges.
    #[error("key {key} at revision {revision} lies outside the mirrored ranges")]
    Foreign {
        /// The key.
        key: Key,
        /// The revision of the event or record.
        revision: i64,
    },
    /// The upstream sent a lower revision than before, or the same revision twice.
    #[error("revision {revision} comes after revision {current}")]
    Backwards {
        /// The received revision.
        revision: i64,
        /// The last known revision.
        current: i64,
    },
    /// A deletion of a key that does not exist.
    #[error("key {key} is deleted at revision {revision} but did not exist")]
    Unknown {
        /// The key.
        key: Key,
        /// The revision of the deletion.
        revision: i64,
    },
    /// A put whose create revision or version does not continue the live record.
    #[error(
        "key {key} at revision {revision} has (create_revision, version) {received:?}, but the mirror expected \
         {expected:?}"
    )]
    Discontinuous {
        /// The key.
        key: Key,
        /// The revision of the put.
        revision: i64,
        /// The received create revision and version.
        received: (i64, i64),
        /// The expected create revision and version.
        expected: (i64, i64),
    },
    /// A list that contains a key twice.
    #[error("key {key} is listed twice")]
    Twice {
        /// The key.
        key: Key,
    },
    /// A record or an event that no store can contain: no key, no version, or impossible revisions.
    #[error("key {key} at revision {revision} is malformed: it has no key, no version or impossible revisions")]
    Malformed {
        /// The key.
        key: Key,
        /// The revision of the event or record.
        revision: i64,
    },
}

impl Desync {
    /// One word, for a metric's label.
    pub fn reason(&self) -> &'static str {
        match self {
            Desync::Foreign { .. } => "foreign",
            Desync::Backwards { .. } => "backwards",
            Desync::Unknown { .. } => "unknown",
            Desync::Discontinuous { .. } => "discontinuous",
            Desync::Twice { .. } => "twice",
            Desync::Malformed { .. } => "malformed",
        }
    }
}

/// Maximum number of bytes of a key in a log line.
const SHOWN_MAX: usize = 128;

/// The beginning of a key, escaped for logs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Key(Bytes);

impl Key {
    pub(super) fn of(key: &[u8]) -> Key {
        Key(Bytes::copy_from_slice(&key[..key.len().min(SHOWN_MAX)]))
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.escape_ascii())
    }
}
