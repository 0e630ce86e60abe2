//! Parses and checks the records of a db file.

use triomphe::ThinArc;

use super::{RecordHeader, Version};
use crate::{
    protobuf::{bytes_tag, take_varint, varint_len, varint_tag},
    revision::Revision,
};

/// The reason why an entry of a db file is not a valid version of a key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The bytes are not a `KeyValue` in the one encoding that etcd writes.
    #[error("revision {0:?}: the record is not a KeyValue with ascending fields")]
    Malformed(Revision),
    /// The record has no key.
    #[error("revision {0:?}: the record has no key")]
    NoKey(Revision),
    /// The record's numbers contradict each other or the revision in the entry's key.
    #[error("revision {0:?}: the record has inconsistent mod_revision {1}, version {2}, create_revision {3}")]
    Contradicts(Revision, i64, i64, i64),
    /// The record is longer than 4 GiB, or its sub revision is above 2^32.
    #[error("revision {0:?}: the record is too large")]
    TooLarge(Revision),
    /// The main revision is below 1, or it is the highest `i64`, which no revision can follow.
    #[error("revision {0:?}: not a valid revision")]
    Impossible(Revision),
    /// The records were not in ascending order of revision.
    #[error("revision {0:?} comes after revision {1:?}")]
    Unordered(Revision, Revision),
}

impl Version {
    /// Checks a record of bucket `key` and makes a version from it.
    pub fn restore(revision: Revision, tombstone: bool, record: &[u8]) -> Result<Version, RecordError> {
        Version::restore_maybe_cold(revision, tombstone, record, |_, _| false)
    }

    /// Does the same as [`Version::restore`]. The version is cold if `is_cold` returns true for its key and the length
    /// of its value.
    pub(crate) fn restore_maybe_cold(
        revision: Revision,
        tombstone: bool,
        record: &[u8],
        is_cold: impl FnOnce(&[u8], usize) -> bool,
    ) -> Result<Version, RecordError> {
        let too_large = || RecordError::TooLarge(revision);
        u32::try_from(record.len()).map_err(|_| too_large())?;
        u32::try_from(revision.sub).map_err(|_| too_large())?;
        let fields = RecordFields::parse(record).ok_or(RecordError::Malformed(revision))?;
        if fields.key_len == 0 {
            return Err(RecordError::NoKey(revision));
        }
        let mentions = [fields.create_revision, fields.mod_revision, fields.version];
        let agrees = match tombstone {
            true => mentions == [0; 3],
            false => {
                fields.mod_revision == revision.main
                    && fields.version > 0
                    && (1..=revision.main).contains(&fields.create_revision)
            }
        };
        if !agrees {
            let [create_revision, mod_revision, version] = mentions;
            return Err(RecordError::Contradicts(revision, mod_revision, version, create_revision));
        }
        let header = RecordHeader::new(revision, fields.key_len, fields.numbers_len, fields.value_len);
        Ok(match is_cold(&record[header.key_start.into()..header.key_end()], fields.value_len) {
            true => Version::cold(&header, record),
            false => Version(ThinArc::from_header_and_slice(header, record)),
        })
    }
}

/// The fields of an encoded `KeyValue`, or their lengths.
struct RecordFields {
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    key_len: usize,
    numbers_len: usize,
    value_len: usize,
}

impl RecordFields {
    /// Parses the canonical encoding: ascending fields, each at most once, without zero values, and with the shortest
    /// varints. Any other encoding would break the slices above, and members would compute different hashes.
    fn parse(record: &[u8]) -> Option<RecordFields> {
        let mut rest = record;
        let key_len = take_bytes(1, &mut rest)?.len();
        let key_end = record.len() - rest.len();
        let create_revision = take_int(2, &mut rest)?;
        let mod_revision = take_int(3, &mut rest)?;
        let version = take_int(4, &mut rest)?;
        let numbers_len = record.len() - rest.len() - key_end;
        let value_len = take_bytes(5, &mut rest)?.len();
        take_int(6, &mut rest)?;
        let fields = RecordFields { create_revision, mod_revision, version, key_len, numbers_len, value_len };
        rest.is_empty().then_some(fields)
    }
}

/// Takes a `bytes` field if it is next. Returns an empty slice if the field is absent.
fn take_bytes<'a>(field: u8, rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    if rest.first() != Some(&bytes_tag(field)) {
        return Some(&[]);
    }
    let mut after = &rest[1..];
    let before = after.len();
    let len = take_varint(&mut after)?;
    if len == 0 || varint_len(len) != before - after.len() {
        return None;
    }
    let (value, after) = after.split_at_checked(usize::try_from(len).ok()?)?;
    *rest = after;
    Some(value)
}

/// Takes an `int64` field if it is next. Returns 0 if the field is absent.
fn take_int(field: u8, rest: &mut &[u8]) -> Option<i64> {
    if rest.first() != Some(&varint_tag(field)) {
        return Some(0);
    }
    let mut after = &rest[1..];
    let before = after.len();
    let value = take_varint(&mut after)?;
    if value == 0 || varint_len(value) != before - after.len() {
        return None;
    }
    *rest = after;
    Some(value as i64)
}
