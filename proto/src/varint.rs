//! Reads varints for the parsers that walk a message without decoding it.

/// Reads a varint of up to ten bytes, and advances `bytes` past it. Bits beyond 64 are dropped, as etcd up to 3.6 does.
/// prost refuses such a number.
#[inline]
pub fn take(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for (at, byte) in bytes.iter().enumerate().take(10) {
        value |= u64::from(byte & 0x7f) << (7 * at);
        if *byte < 0x80 {
            *bytes = &bytes[at + 1..];
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_varint_ends_within_ten_bytes() {
        let mut bytes = &[0xac, 0x02, 7][..];
        assert_eq!((take(&mut bytes), bytes), (Some(300), &[7][..]));
        let with_ones = |count: usize| take(&mut &[vec![0xff; count], vec![0x7f]].concat()[..]);
        assert_eq!((with_ones(9), with_ones(10)), (Some(u64::MAX), None));
        assert_eq!(take(&mut &[0x80][..]), None);
    }
}
