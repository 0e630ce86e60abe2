//! A version of a key, in one allocation that is used in memory, on disk and on the wire.
//!
//! The encoded `mvccpb.KeyValue` is the value in bucket `key` of the db file, the record in memory, and the element of
//! a response. It is encoded once, when a put is applied. The fields are in ascending order, and zero values are left
//! out, as in etcd. Every later use is a slice of these bytes:
//!
//! ```text
//! | 1 key | 2 create_revision | 3 mod_revision | 4 version | 5 value | 6 lease |
//!         '------------------- keys_only ------'           '-value-'
//! ```
//!
//! A *cold* version has everything but field 5. Its value is only in the db file, see [`crate::cold`].

mod parse;

use std::{
    fmt,
    sync::atomic::{AtomicU8, Ordering},
};

use bytes::BufMut;
use forebay_proto::mvccpb::KeyValue;
use smallvec::SmallVec;
use triomphe::ThinArc;

pub use self::parse::RecordError;
use crate::{
    protobuf::{
        bytes_field_len, int_field_len, message_field_len, put_bytes_field, put_int_field, put_message_head,
        take_varint, varint_tag,
    },
    revision::Revision,
};

/// The fields that evaluations read of every version, stored next to the record. Other numbers are parsed on demand,
/// because each byte here is spent for every version.
#[derive(Debug)]
struct RecordHeader {
    main: i64,
    sub: u32,
    key_len: u32,
    /// Also set if the version is cold.
    value_len: u32,
    key_start: u8,
    /// The length of fields 2 to 4; zero in a tombstone.
    numbers_len: u8,
    is_cold: bool,
    /// The number of evictions since a client read the value, or [`EVICTED`].
    age: AtomicU8,
}

impl RecordHeader {
    fn new(revision: Revision, key_len: usize, numbers_len: usize, value_len: usize) -> RecordHeader {
        RecordHeader {
            main: revision.main,
            sub: narrow(revision.sub),
            key_len: narrow(key_len),
            value_len: narrow(value_len),
            key_start: (bytes_field_len(key_len) - key_len) as u8,
            numbers_len: numbers_len as u8,
            is_cold: false,
            age: AtomicU8::new(AGE_UNREAD),
        }
    }

    fn key_end(&self) -> usize {
        usize::from(self.key_start) + self.key_len as usize
    }

    /// The end of field 4.
    fn numbers_end(&self) -> usize {
        self.key_end() + usize::from(self.numbers_len)
    }

    /// The end of field 5 in the whole record.
    fn value_end(&self) -> usize {
        self.numbers_end() + bytes_field_len(self.value_len as usize)
    }
}

/// The highest age of a value.
pub(crate) const AGE_MAX: u8 = 15;
/// The age of a new value. So a bulk load does not push out the values that clients read.
const AGE_UNREAD: u8 = 8;
/// The age of a version that a copy has replaced in the tree.
const EVICTED: u8 = u8::MAX;

/// The memory for a version beside its record: reference count, length and header, its entries in a leaf and in the
/// history, and what the allocator rounds up.
pub const VERSION_OVERHEAD: usize = 2 * size_of::<usize>() + size_of::<RecordHeader>() + 56;

/// A version of a key, or a tombstone. A clone copies one pointer.
#[derive(Clone)]
pub struct Version(ThinArc<RecordHeader, u8>);

/// The content of a new version.
#[derive(Clone, Copy, Debug)]
pub struct Put<'a> {
    /// The revision of the put.
    pub revision: Revision,
    /// The main revision that created the key.
    pub create_revision: i64,
    /// The number of puts since the key was created, including this one.
    pub version: i64,
    /// The lease, or 0.
    pub lease: i64,
    /// The key, not empty.
    pub key: &'a [u8],
    /// The value.
    pub value: &'a [u8],
}

/// The fields of a version that go on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RecordForm {
    /// All fields.
    #[default]
    Full,
    /// All fields except the value.
    WithoutValue,
    /// All fields except value and lease. etcd 3.7 returns this form for `keys_only`, because it responds from its
    /// index.
    KeyOnly,
}

impl Version {
    /// Encodes a put. `scratch` is cleared first. The caller keeps this buffer, so that each put needs only one
    /// allocation.
    pub fn put(put: Put<'_>, scratch: &mut Vec<u8>) -> Version {
        assert!(put.version > 0 && !put.key.is_empty(), "a put has a key and a version above zero");
        scratch.clear();
        put_bytes_field(1, put.key, scratch);
        let key_end = scratch.len();
        put_int_field(2, put.create_revision, scratch);
        put_int_field(3, put.revision.main, scratch);
        put_int_field(4, put.version, scratch);
        let header = RecordHeader::new(put.revision, put.key.len(), scratch.len() - key_end, put.value.len());
        put_bytes_field(5, put.value, scratch);
        put_int_field(6, put.lease, scratch);
        Version(ThinArc::from_header_and_slice(header, scratch))
    }

    /// Encodes a live version from another store. Returns `None` if no store can contain the version: it has no key, no
    /// version, or contradictory revisions.
    pub fn of(kv: &KeyValue, revision: Revision, scratch: &mut Vec<u8>) -> Option<Version> {
        let KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
        let (create_revision, version, lease) = (*create_revision, *version, *lease);
        let possible = (1..i64::MAX).contains(mod_revision)
            && *mod_revision == revision.main
            && (1..=revision.main).contains(&create_revision)
            && (1..i64::MAX).contains(&version)
            && !key.is_empty();
        possible.then(|| Version::put(Put { revision, create_revision, version, lease, key, value }, scratch))
    }

    /// Encodes a tombstone.
    pub fn tombstone(revision: Revision, key: &[u8], scratch: &mut Vec<u8>) -> Version {
        assert!(!key.is_empty(), "a tombstone has a key");
        scratch.clear();
        put_bytes_field(1, key, scratch);
        Version(ThinArc::from_header_and_slice(RecordHeader::new(revision, key.len(), 0, 0), scratch))
    }

    fn cold(header: &RecordHeader, record: &[u8]) -> Version {
        let mut rest = SmallVec::<u8, 256>::from(&record[..header.numbers_end()]);
        rest.extend(&record[header.value_end()..]);
        Version(ThinArc::from_header_and_slice(RecordHeader { is_cold: true, age: AtomicU8::new(0), ..*header }, &rest))
    }

    /// A cold copy of a version that is not cold.
    pub(crate) fn without_value(&self) -> Version {
        Version::cold(self.header(), self.record())
    }

    /// Returns a cold copy, and marks this version, so that its other holders can let go of it too.
    pub(crate) fn evict(&self) -> Version {
        self.header().age.store(EVICTED, Ordering::Relaxed);
        self.without_value()
    }

    /// Does the same as [`Version::evict`], but the copy has the value.
    pub(crate) fn evict_to_copy(&self) -> Version {
        let copy = self.copy();
        self.header().age.store(EVICTED, Ordering::Relaxed);
        copy
    }

    /// Returns true after [`Version::evict`] or [`Version::evict_to_copy`].
    pub(crate) fn is_evicted(&self) -> bool {
        self.header().age.load(Ordering::Relaxed) == EVICTED
    }

    /// Returns true if the version has another holder, such as the history.
    pub(crate) fn is_shared(&self) -> bool {
        ThinArc::strong_count(&self.0) > 1
    }

    /// A copy in another allocation. Returns `None` if the version has another holder, because this allocation would
    /// not be freed then.
    pub(crate) fn relocated(&self) -> Option<Version> {
        (!self.is_shared()).then(|| self.copy())
    }

    /// The address of the allocation.
    pub(crate) fn address(&self) -> usize {
        self.0.heap_ptr().addr()
    }

    fn copy(&self) -> Version {
        let header = RecordHeader { age: AtomicU8::new(self.age()), ..*self.header() };
        Version(ThinArc::from_header_and_slice(header, &self.0.slice))
    }

    /// The approximate memory that the version takes in a keyspace, in bytes.
    pub fn memory(&self) -> u64 {
        (VERSION_OVERHEAD + self.0.slice.len()) as u64
    }

    /// Returns true if the value is not in memory. It must be loaded before it is read or written.
    #[inline]
    pub fn is_cold(&self) -> bool {
        self.header().is_cold
    }

    /// The length of the value, also if the version is cold.
    pub(crate) fn value_len(&self) -> usize {
        self.header().value_len as usize
    }

    /// The number of evictions since a client read the value, up to [`AGE_MAX`].
    pub(crate) fn age(&self) -> u8 {
        self.header().age.load(Ordering::Relaxed).min(AGE_MAX)
    }

    /// Counts an eviction that the value has survived.
    pub(crate) fn grow_older(&self) {
        self.update_age(|age| (age < AGE_MAX).then(|| age + 1));
    }

    /// Writes the age only if it changes, so that cores which read the same version share its cache line.
    fn update_age(&self, next: impl FnMut(u8) -> Option<u8>) {
        let _ = self.header().age.try_update(Ordering::Relaxed, Ordering::Relaxed, next);
    }

    /// The full revision of the version. Its `main` is the `mod_revision`.
    pub fn revision(&self) -> Revision {
        Revision { main: self.mod_revision(), sub: i64::from(self.header().sub) }
    }

    /// The main revision of the version.
    pub fn mod_revision(&self) -> i64 {
        self.header().main
    }

    /// The key.
    pub fn key(&self) -> &[u8] {
        let header = self.header();
        &self.0.slice[header.key_start.into()..header.key_end()]
    }

    /// The value; empty in a tombstone.
    pub fn value(&self) -> &[u8] {
        let end = self.header().value_end();
        &self.record()[end - self.value_len()..end]
    }

    /// The main revision that created the key; 0 in a tombstone.
    pub fn create_revision(&self) -> i64 {
        self.number(2)
    }

    /// The number of puts since the key was created; 0 in a tombstone.
    pub fn version(&self) -> i64 {
        self.number(4)
    }

    /// Parses one of the fields 2 to 4. A tombstone has none of them.
    fn number(&self, field: u8) -> i64 {
        let mut rest = &self.key_and_numbers()[self.header().key_end()..];
        while let [tag, after @ ..] = rest {
            rest = after;
            let number = take_varint(&mut rest).expect("the record was checked when it was made");
            if *tag == varint_tag(field) {
                return number as i64;
            }
        }
        0
    }

    /// The lease, or 0.
    pub fn lease(&self) -> i64 {
        // The lease is parsed on demand. Compares and the lessor need it once for each version, so storing it would
        // cost more.
        match self.lease_field() {
            [] => 0,
            [_, varint @ ..] => take_varint(&mut &varint[..]).expect("the record was checked when it was made") as i64,
        }
    }

    /// The length of key and value in bytes. Quotas count this size.
    pub fn size(&self) -> u64 {
        (self.key().len() + self.value_len()) as u64
    }

    /// Returns true if the version marks a deletion.
    pub fn is_tombstone(&self) -> bool {
        self.header().numbers_len == 0
    }

    /// The encoded `KeyValue` as in bucket `key`.
    ///
    /// # Panics
    /// If the version is cold.
    #[inline]
    pub fn record(&self) -> &[u8] {
        assert!(!self.is_cold(), "a cold version is loaded before its value is used: {self:?}");
        &self.0.slice
    }

    /// The length of [`Version::record`], also if the version is cold.
    #[inline]
    pub(crate) fn record_len(&self) -> usize {
        self.0.slice.len() + if self.is_cold() { bytes_field_len(self.value_len()) } else { 0 }
    }

    /// The length of the `KeyValue` in this form.
    #[inline]
    pub fn len(&self, form: RecordForm) -> usize {
        match form {
            RecordForm::Full => self.record_len(),
            RecordForm::WithoutValue => self.key_and_numbers().len() + self.lease_field().len(),
            RecordForm::KeyOnly => self.key_and_numbers().len(),
        }
    }

    /// Writes the `KeyValue` in this form.
    #[inline]
    pub fn write(&self, form: RecordForm, out: &mut impl BufMut) {
        match form {
            RecordForm::Full => {
                self.update_age(|age| (age != 0 && age != EVICTED).then_some(0));
                out.put_slice(self.record());
            }
            RecordForm::KeyOnly => out.put_slice(self.key_and_numbers()),
            RecordForm::WithoutValue => {
                out.put_slice(self.key_and_numbers());
                out.put_slice(self.lease_field());
            }
        }
    }

    /// The length of [`Version::write_field`].
    #[inline]
    pub fn field_len(&self, form: RecordForm) -> usize {
        message_field_len(self.len(form))
    }

    /// Writes the `KeyValue` as a field of another message: tag, length, bytes.
    #[inline]
    pub fn write_field(&self, field: u8, form: RecordForm, out: &mut impl BufMut) {
        put_message_head(field, self.len(form), out);
        self.write(form, out);
    }

    /// The length of [`Version::write_event_kv`].
    pub fn event_kv_len(&self) -> usize {
        match self.is_tombstone() {
            true => self.record_len() + int_field_len(self.mod_revision()),
            false => self.record_len(),
        }
    }

    /// Writes the `KeyValue` of a watch event. For a put this is the record, for a deletion the key and the mod
    /// revision.
    pub fn write_event_kv(&self, out: &mut impl BufMut) {
        out.put_slice(self.record());
        if self.is_tombstone() {
            put_int_field(3, self.mod_revision(), out);
        }
    }

    #[inline]
    fn header(&self) -> &RecordHeader {
        &self.0.header.header
    }

    /// The fields key, create_revision, mod_revision and version.
    #[inline]
    fn key_and_numbers(&self) -> &[u8] {
        &self.0.slice[..self.header().numbers_end()]
    }

    fn lease_field(&self) -> &[u8] {
        let start = if self.is_cold() { self.header().numbers_end() } else { self.header().value_end() };
        &self.0.slice[start..]
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Revision { main, sub } = self.revision();
        write!(f, "{}@{main}.{sub}", self.key().escape_ascii())?;
        match self.is_tombstone() {
            true => f.write_str(" deleted"),
            false if self.is_cold() => write!(f, " v{} with a cold value", self.version()),
            false => write!(f, " v{}={}", self.version(), self.value().escape_ascii()),
        }
    }
}

/// Converts an offset or a sub revision to 32 bits. Requests are far smaller, so this fails only after a bug in the
/// caller.
pub(crate) fn narrow<N: TryInto<u32>>(number: N) -> u32 {
    number.try_into().ok().expect("a record is smaller than 4 GiB and a txn has fewer than 2^32 changes")
}

#[cfg(test)]
mod tests;
