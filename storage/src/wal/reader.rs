//! Reads the records of one segment and decides where it ends.
//!
//! A log may end in four ways. Only the first two may be cut off:
//! - **end**: the file ends, or its preallocated zeros begin.
//! - **torn**: the last write reached the disk only in part. The file ends inside a record, or a record's checksum is
//!   wrong and one of its sectors is all zeros. Such a record was never synced, so it was never acknowledged.
//! - **damaged**: a record's checksum is wrong, although each of its sectors was written. The disk changed synced data.
//! - **misframed**: a length is wrong, although the record after it is complete by its own checksum. etcd treats this
//!   as a torn write and drops every acknowledged record after it. A length lies within one sector, which is written
//!   completely or not at all. So here it counts as damage.

use std::{io, path::Path};

use super::{
    error::{Context as _, WalError},
    record::{LENGTH_BYTES, Length, Record, RecordKind},
};
use crate::disk::DiskFile;

/// The unit that a disk writes atomically. It is used to recognise torn records.
const SECTOR_BYTES: u64 = 512;

/// The result of reading at the reader's position.
#[derive(Debug)]
pub(super) enum ReadStep<'a> {
    Record { offset: u64, record: Record<'a> },
    End { offset: u64 },
    Torn { offset: u64 },
}

pub(super) struct SegmentReader<'f> {
    path: &'f Path,
    window: Window<'f>,
    /// Only the last segment can have a torn record. The others were synced before the next one was created.
    is_last: bool,
    offset: u64,
    /// The checksum of the log so far. `None` before the first segment that is read.
    crc: Option<u32>,
}

impl<'f> SegmentReader<'f> {
    pub(super) fn new(
        path: &'f Path,
        file: &'f dyn DiskFile,
        is_last: bool,
        crc: Option<u32>,
    ) -> Result<Self, WalError> {
        Self::resume(path, file, is_last, crc, 0)
    }

    /// Continues after the records before `offset`. `crc` is the checksum of the log up to there.
    pub(super) fn resume(
        path: &'f Path,
        file: &'f dyn DiskFile,
        is_last: bool,
        crc: Option<u32>,
        offset: u64,
    ) -> Result<Self, WalError> {
        let len = file.len().context("read the length of", path)?.max(offset);
        Ok(Self { path, window: Window { file, len, start: 0, buf: Vec::new() }, is_last, offset, crc })
    }

    /// The checksum of the log after the records read so far.
    pub(super) fn crc(&self) -> Option<u32> {
        self.crc
    }

    /// Returns the next record. After any other result, do not call this again.
    pub(super) fn next(&mut self) -> Result<ReadStep<'_>, WalError> {
        let offset = self.offset;
        let rest = self.window.len - offset;
        if rest == 0 {
            return Ok(ReadStep::End { offset });
        }
        if rest < LENGTH_BYTES {
            return self.torn(offset);
        }
        let field = u64::from_le_bytes(self.fill(offset, 8)?.try_into().expect("eight bytes were asked for"));
        if field == 0 {
            // If a length is the last field of its sector, that sector may be lost while the next sector of the same
            // write was written. So this is a torn write and no damage.
            let ends_sector = (offset + LENGTH_BYTES).is_multiple_of(SECTOR_BYTES);
            if !ends_sector && self.is_misframed(offset, 0)? {
                return Err(self.misframed(offset, field));
            }
            return Ok(ReadStep::End { offset });
        }
        let length = match Length::from_field(field) {
            Some(length) if length.record + length.padding <= rest - LENGTH_BYTES => length,
            Some(length) if !self.is_misframed(offset, length.record)? => return self.torn(offset),
            _ => return Err(self.misframed(offset, field)),
        };
        if self.checked(offset, length)?.is_none() {
            if self.is_misframed(offset, length.record)? {
                return Err(self.misframed(offset, field));
            }
            if self.has_zero_sector(offset, length)? {
                return self.torn(offset);
            }
            return Err(self.mismatch(offset, length));
        }
        self.offset += length.frame();
        // Parse the few bytes again. Keeping the result of the first parse would borrow `self` during the branches
        // above.
        let record = Record::parse(self.fill(offset + LENGTH_BYTES, length.record)?).expect("parsed above");
        Ok(ReadStep::Record { offset, record })
    }

    /// Checks the record at `offset`. If it is valid and continues the checksum, updates the checksum and returns
    /// `Some`.
    fn checked(&mut self, offset: u64, length: Length) -> Result<Option<()>, WalError> {
        let crc = self.crc;
        let Some(record) = Record::parse(self.fill(offset + LENGTH_BYTES, length.record)?) else { return Ok(None) };
        let opens = record.kind == RecordKind::Crc;
        if opens != (offset == 0) || (opens && !record.data.is_empty()) {
            return Ok(None);
        }
        let before = crc.unwrap_or(record.crc);
        if !record.continues(before) {
            return Ok(None);
        }
        let after = record.crc;
        self.crc = Some(after);
        Ok(Some(()))
    }

    /// Returns true if a complete record follows the length at `offset`, but its size is not the one that the length
    /// states.
    fn is_misframed(&mut self, offset: u64, claimed: u64) -> Result<bool, WalError> {
        let (crc, start) = (self.crc, offset + LENGTH_BYTES);
        if self.fill(start, 1)?.first() != Some(&0x08) {
            return Ok(false);
        }
        let rest = self.window.len - start;
        let parsed = Record::parse_prefix(self.fill(start, rest)?);
        Ok(parsed.is_some_and(|(record, used)| used as u64 != claimed && crc.is_none_or(|crc| record.continues(crc))))
    }

    fn has_zero_sector(&mut self, offset: u64, length: Length) -> Result<bool, WalError> {
        let start = offset + LENGTH_BYTES;
        let mut bytes = self.fill(start, length.record + length.padding)?;
        let mut first = SECTOR_BYTES - start % SECTOR_BYTES;
        while !bytes.is_empty() {
            let (sector, rest) = bytes.split_at(bytes.len().min(first as usize));
            if sector.iter().all(|byte| *byte == 0) {
                return Ok(true);
            }
            (bytes, first) = (rest, SECTOR_BYTES);
        }
        Ok(false)
    }

    fn torn(&self, offset: u64) -> Result<ReadStep<'static>, WalError> {
        if self.is_last {
            return Ok(ReadStep::Torn { offset });
        }
        Err(self.corrupt(offset, "a whole record, since later segments exist".into(), "a torn one".into()))
    }

    fn mismatch(&mut self, offset: u64, length: Length) -> WalError {
        let crc = self.crc;
        let (expected, found) = match self.fill(offset + LENGTH_BYTES, length.record).map(Record::parse) {
            Ok(Some(record)) => match crc {
                _ if (record.kind == RecordKind::Crc) != (offset == 0) => {
                    ("a crc record at the start of the segment and only there".to_owned(), format!("{:?}", record.kind))
                }
                Some(crc) => (format!("checksum {:08x}", record.chain(crc)), format!("{:08x}", record.crc)),
                None => ("a crc record without data".to_owned(), format!("{} bytes", record.data.len())),
            },
            _ => (format!("a record of {} bytes", length.record), "bytes that are not a record".to_owned()),
        };
        self.corrupt(offset, expected, found)
    }

    fn misframed(&self, offset: u64, field: u64) -> WalError {
        self.corrupt(offset, "the length of the record that follows".into(), format!("{field:#018x}"))
    }

    fn corrupt(&self, offset: u64, expected: String, found: String) -> WalError {
        WalError::Corrupt { path: self.path.to_owned(), offset, expected, found }
    }

    fn fill(&mut self, offset: u64, want: u64) -> Result<&[u8], WalError> {
        self.window.fill(offset, want).context("read", self.path)
    }
}

/// A buffer for part of the file. It moves forward as the file is read.
struct Window<'f> {
    file: &'f dyn DiskFile,
    len: u64,
    start: u64,
    buf: Vec<u8>,
}

impl Window<'_> {
    /// Returns the bytes `[offset, offset + want)`, or fewer at the end of the file. Allocates no more than the file's
    /// size.
    fn fill(&mut self, offset: u64, want: u64) -> io::Result<&[u8]> {
        const CHUNK_BYTES: u64 = 256 << 10;
        let end = offset.saturating_add(want).min(self.len);
        let buffered = self.start..self.start + self.buf.len() as u64;
        if !(buffered.contains(&offset) && end <= buffered.end) {
            let read = (end.max(offset + CHUNK_BYTES).min(self.len) - offset) as usize;
            self.buf.resize(read, 0);
            self.start = offset;
            let filled = self.file.read_at(&mut self.buf, offset)?;
            if filled < read {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let from = (offset - self.start) as usize;
        Ok(&self.buf[from..from + (end - offset) as usize])
    }
}
