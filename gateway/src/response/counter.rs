//! Counts the content of a response while it passes: bytes, objects, and the count in a range response.
//!
//! The counter keeps no data. It skips from one top-level field to the next, so a large value costs as little as a
//! small one.

use forebay_edge::grpc::PREFIX;
use prost::encoding::decode_varint;

/// The counts so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResponseCounts {
    /// Bytes of the body, including message prefixes.
    pub(crate) bytes: u64,
    /// Elements of the repeated field [`CountedFields::objects`].
    pub(crate) objects: u64,
    /// The last value of the varint field [`CountedFields::total`].
    pub(crate) total: Option<u64>,
}

/// The field numbers to count; 0 stands for no field.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CountedFields {
    /// The repeated field that holds the objects.
    objects: u32,
    /// The varint field with the total number of objects.
    total: u32,
    /// A nested message whose fields are read as if they were top-level fields.
    inside: u32,
}

/// The fields of `RangeResponse`: records and count.
pub(crate) const RANGE: CountedFields = CountedFields { objects: 2, total: 4, inside: 0 };
/// The fields of `RangeStreamResponse`, which contains a `RangeResponse`.
pub(crate) const RANGE_STREAM: CountedFields = CountedFields { objects: 2, total: 4, inside: 1 };
/// The fields of `DeleteRangeResponse`: the number of deleted keys.
pub(crate) const DELETE_RANGE: CountedFields = CountedFields { objects: 0, total: 2, inside: 0 };
/// The fields of `WatchResponse`: events.
pub(crate) const WATCH: CountedFields = CountedFields { objects: 11, total: 0, inside: 0 };
/// Counts bytes only.
pub(crate) const NOTHING: CountedFields = CountedFields { objects: 0, total: 0, inside: 0 };

/// Counts one response body.
#[derive(Debug)]
pub(crate) struct ResponseCounter {
    fields: CountedFields,
    counted: ResponseCounts,
    at: ScanPosition,
    /// Bytes of the current message that were not read yet.
    left: usize,
}

#[derive(Debug)]
enum ScanPosition {
    Prefix {
        bytes_read: usize,
        len: u32,
    },
    Key {
        value: u64,
        shift: u32,
    },
    Varint {
        tag: u32,
        value: u64,
        shift: u32,
    },
    Length {
        tag: u32,
        value: u64,
        shift: u32,
    },
    Content {
        left: usize,
    },
    /// The message cannot be parsed. Only bytes are counted from here on.
    Lost,
}

impl ResponseCounter {
    pub(crate) fn new(fields: CountedFields) -> ResponseCounter {
        ResponseCounter {
            fields,
            counted: ResponseCounts::default(),
            at: ScanPosition::Prefix { bytes_read: 0, len: 0 },
            left: 0,
        }
    }

    pub(crate) fn counted(&self) -> ResponseCounts {
        self.counted
    }

    /// Counts the next piece of the body.
    pub(crate) fn read(&mut self, mut piece: &[u8]) {
        self.counted.bytes += piece.len() as u64;
        if self.fields.objects == 0 && self.fields.total == 0 {
            return;
        }
        while let Some((&byte, rest)) = piece.split_first() {
            if matches!(self.at, ScanPosition::Key { shift: 0, .. })
                && let whole @ 1.. = self.whole_fields(piece)
            {
                piece = &piece[whole..];
                self.next_field();
                continue;
            }
            match &mut self.at {
                ScanPosition::Lost => return,
                ScanPosition::Prefix { bytes_read: 0, .. } if let Some(&[0, a, b, c, d]) = piece.first_chunk() => {
                    self.left = u32::from_be_bytes([a, b, c, d]) as usize;
                    piece = &piece[PREFIX..];
                    self.next_field();
                }
                ScanPosition::Prefix { bytes_read, len } => {
                    if *bytes_read > 0 {
                        *len = *len << 8 | u32::from(byte);
                    } else if byte != 0 {
                        self.at = ScanPosition::Lost; // The message is compressed.
                        return;
                    }
                    *bytes_read += 1;
                    if *bytes_read == PREFIX {
                        self.left = *len as usize;
                        self.next_field();
                    }
                    piece = rest;
                }
                ScanPosition::Content { left } => {
                    let taken = (*left).min(piece.len());
                    *left -= taken;
                    let ended = *left == 0;
                    self.left -= taken;
                    piece = &piece[taken..];
                    if ended {
                        self.next_field();
                    }
                }
                ScanPosition::Key { value, shift }
                | ScanPosition::Varint { value, shift, .. }
                | ScanPosition::Length { value, shift, .. } => {
                    if self.left == 0 || *shift > 63 {
                        self.at = ScanPosition::Lost;
                        return;
                    }
                    *value |= u64::from(byte & 0x7f) << *shift;
                    *shift += 7;
                    self.left -= 1;
                    piece = rest;
                    if byte < 0x80 {
                        self.number();
                    }
                }
            }
        }
    }

    /// Reads all fields that lie completely in this piece, and returns their length. Nearly all data takes this fast
    /// path.
    fn whole_fields(&mut self, piece: &[u8]) -> usize {
        let present = &piece[..piece.len().min(self.left)];
        let mut whole = 0;
        while let Some((&key, mut rest)) = present[whole..].split_first()
            && key < 0x80
            && let Ok(value) = decode_varint(&mut rest)
        {
            let tag = u32::from(key >> 3);
            match key & 7 {
                0 if tag == self.fields.total => self.counted.total = Some(value),
                0 => {}
                2 if tag != self.fields.inside && value <= rest.len() as u64 => {
                    self.counted.objects += u64::from(tag == self.fields.objects);
                    rest = &rest[value as usize..];
                }
                _ => break,
            }
            whole = present.len() - rest.len();
        }
        self.left -= whole;
        whole
    }

    /// Continues with the next field, or with the next message if this one has ended.
    fn next_field(&mut self) {
        self.at = if self.left == 0 {
            ScanPosition::Prefix { bytes_read: 0, len: 0 }
        } else {
            ScanPosition::Key { value: 0, shift: 0 }
        };
    }

    /// Handles a varint that was read completely.
    fn number(&mut self) {
        match self.at {
            ScanPosition::Key { value, .. } => {
                let tag = (value >> 3) as u32;
                self.at = match value & 7 {
                    0 => ScanPosition::Varint { tag, value: 0, shift: 0 },
                    1 => ScanPosition::Content { left: 8 },
                    2 => ScanPosition::Length { tag, value: 0, shift: 0 },
                    5 => ScanPosition::Content { left: 4 },
                    _ => ScanPosition::Lost,
                };
                if matches!(self.at, ScanPosition::Content { left } if left > self.left) {
                    self.at = ScanPosition::Lost;
                }
            }
            ScanPosition::Varint { tag, value, .. } => {
                if tag == self.fields.total {
                    self.counted.total = Some(value);
                }
                self.next_field();
            }
            ScanPosition::Length { tag, value, .. } => {
                self.counted.objects += u64::from(tag == self.fields.objects);
                match usize::try_from(value) {
                    Ok(len) if len > self.left => self.at = ScanPosition::Lost,
                    Ok(len) if len > 0 && tag != self.fields.inside => self.at = ScanPosition::Content { left: len },
                    _ => self.next_field(),
                }
            }
            _ => unreachable!("the scanner is inside a varint"),
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_edge::grpc;
    use forebay_proto::{
        etcdserverpb::{RangeResponse, RangeStreamResponse, ResponseHeader, WatchResponse},
        mvccpb::{Event, KeyValue},
    };

    use super::*;

    fn range(records: usize, count: i64) -> RangeResponse {
        let record = KeyValue { key: "k".into(), value: vec![2; 300].into(), ..Default::default() };
        let header = ResponseHeader { cluster_id: u64::MAX, revision: 1 << 40, ..Default::default() };
        RangeResponse { header: Some(header), kvs: vec![record; records], count, more: true }
    }

    fn counted(fields: CountedFields, body: &[u8], size: usize) -> ResponseCounts {
        let mut tally = ResponseCounter::new(fields);
        body.chunks(size).for_each(|piece| tally.read(piece));
        tally.counted()
    }

    #[test]
    fn objects_are_counted_however_the_body_is_cut() {
        let one = grpc::encode(&range(3, 12_345));
        let streamed = RangeStreamResponse { range_response: Some(range(4, 7)) };
        let streamed = [grpc::encode(&streamed), grpc::encode(&streamed)].concat();
        let events = WatchResponse { events: vec![Event::default(), Event::default()], ..Default::default() };
        let events = grpc::encode(&events);
        for size in [1, 2, 3, 7, 100, 1000, 10_000] {
            let bytes = |body: &[u8]| body.len() as u64;
            let want = ResponseCounts { bytes: bytes(&one), objects: 3, total: Some(12_345) };
            assert_eq!(counted(RANGE, &one, size), want, "pieces of {size}");
            let want = ResponseCounts { bytes: bytes(&streamed), objects: 8, total: Some(7) };
            assert_eq!(counted(RANGE_STREAM, &streamed, size), want, "pieces of {size}");
            let want = ResponseCounts { bytes: bytes(&events), objects: 2, total: None };
            assert_eq!(counted(WATCH, &events, size), want, "pieces of {size}");
        }
    }

    #[test]
    fn broken_bytes_are_counted_the_same_whole_and_one_by_one() {
        let range = RangeResponse { kvs: vec![Default::default(), range(1, 1).kvs.remove(0)], ..range(3, 12_345) };
        let streamed = RangeStreamResponse { range_response: Some(range.clone()) };
        for (fields, body) in [(RANGE, grpc::encode(&range)), (RANGE_STREAM, grpc::encode(&streamed))] {
            for at in 0..body.len().min(60) {
                for byte in [0, 1, 0x12, 0x13, 0x7f, 0x80, 0xff] {
                    let mut broken = body.to_vec();
                    broken[at] = byte;
                    let whole = counted(fields, &broken, broken.len());
                    assert_eq!(counted(fields, &broken, 1), whole, "{fields:?}, {byte:#x} at {at}");
                }
            }
        }
    }

    #[test]
    fn bytes_of_a_malformed_message_are_counted() {
        for bytes in [
            &b"\x01\0\0\0\x02ab"[..],
            b"\0\0\0\0\x02\x12\x7f",
            b"\0\0\0\0\x0b\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff",
        ] {
            let counted = counted(RANGE, bytes, 3);
            assert_eq!((counted.bytes, counted.total), (bytes.len() as u64, None), "{bytes:?}");
        }
    }
}
