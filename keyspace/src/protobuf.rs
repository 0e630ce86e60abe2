//! Writes and reads Protocol Buffers fields by hand, for the few messages that every request needs.
//!
//! Callers ask for the length of a message first, so that they allocate the buffer once. So each writer has a matching
//! `_len` function. All field numbers are at most 15, so a tag is one byte.

use bytes::BufMut;

/// The tag of a varint field.
pub(crate) const fn varint_tag(field: u8) -> u8 {
    field << 3
}

/// The tag of a length-delimited field.
pub(crate) const fn bytes_tag(field: u8) -> u8 {
    field << 3 | 2
}

/// The length of `value` as a varint.
#[inline]
pub(crate) const fn varint_len(value: u64) -> usize {
    // One byte for each started group of seven bits. Zero also needs one byte.
    ((value | 1).bit_width() as usize * 9 + 64) / 64
}

/// Writes `value` as a varint.
pub(crate) fn put_varint(mut value: u64, out: &mut impl BufMut) {
    while value >= 0x80 {
        out.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

/// Reads a varint; `None` when the bytes end before it does, or when it is longer than 64 bits.
pub(crate) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return if shift == 63 && byte > 1 { None } else { Some(value) };
        }
    }
    None
}

/// The length of an `int64` or `bool` field. proto3 leaves out zero values.
pub(crate) const fn int_field_len(value: i64) -> usize {
    if value == 0 { 0 } else { 1 + varint_len(value as u64) }
}

/// Writes an `int64` or `bool` field.
pub(crate) fn put_int_field(field: u8, value: i64, out: &mut impl BufMut) {
    if value != 0 {
        out.put_u8(varint_tag(field));
        put_varint(value as u64, out);
    }
}

/// The length of a `bytes` field. An empty one is left out.
#[inline]
pub(crate) const fn bytes_field_len(len: usize) -> usize {
    if len == 0 { 0 } else { message_field_len(len) }
}

/// Writes a `bytes` field.
pub(crate) fn put_bytes_field(field: u8, value: &[u8], out: &mut impl BufMut) {
    if !value.is_empty() {
        put_message_head(field, value.len(), out);
        out.put_slice(value);
    }
}

/// The length of a field with a message of `len` bytes. An empty message is written too, if it is set.
#[inline]
pub(crate) const fn message_field_len(len: usize) -> usize {
    1 + varint_len(len as u64) + len
}

/// Writes the tag and the length of a message field.
#[inline]
pub(crate) fn put_message_head(field: u8, len: usize, out: &mut impl BufMut) {
    // A list does this for each key. Most records have a length of two bytes, and one write is faster than three.
    if varint_len(len as u64) == 2 {
        return out.put_slice(&[bytes_tag(field), len as u8 | 0x80, (len >> 7) as u8]);
    }
    out.put_u8(bytes_tag(field));
    put_varint(len as u64, out);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_varint_has_the_predicted_length_and_reads_back() {
        for bit in 0..64 {
            for value in [1u64 << bit, (1 << bit) - 1, (1 << bit) | 1] {
                let mut out = Vec::new();
                put_varint(value, &mut out);
                assert_eq!(out.len(), varint_len(value), "{value}");
                assert_eq!(take_varint(&mut &out[..]), Some(value));
                assert_eq!(take_varint(&mut &out[..out.len() - 1]), None);
            }
        }
        assert_eq!(take_varint(&mut &[0xff; 10][..]), None, "more than 64 bits");
    }

    #[test]
    fn a_message_head_is_what_prost_writes() {
        for len in 0..20_000 {
            let (mut ours, mut expected) = (Vec::new(), vec![bytes_tag(2)]);
            put_message_head(2, len, &mut ours);
            prost::encoding::encode_varint(len as u64, &mut expected);
            assert_eq!(ours, expected, "{len}");
        }
    }
}
