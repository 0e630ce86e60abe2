//! The changes of a mirror that its file does not have yet.
//!
//! A mirror may have a file, in which each version is stored under its revision, as in a member's db file. Values that
//! the file has can leave memory. The owner of the mirror takes the journal and writes it.

use crate::{
    evict::{COLD_LEN_MIN, KeptValues},
    record::Version,
    revision::Revision,
};

/// The values that a mirror with a file always keeps in memory.
pub const KEPT_VALUES: KeptValues = KeptValues { shorter_than: COLD_LEN_MIN, of_keys: |_| false };

/// Changes for the file of a mirror. Additions must be written before removals.
#[derive(Debug, Default)]
pub struct Journal {
    /// New versions, with their values.
    pub added: Vec<Version>,
    /// Versions that have left the window. The flag marks tombstones.
    pub removed: Vec<(Revision, bool)>,
}
