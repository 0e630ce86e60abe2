//! Makes text of any bytes, and the same bytes of that text again.
//!
//! etcd before 3.7 accepts any bytes as the name of a user or role, and writes them into its log and db file. prost
//! refuses such a `string` field. So each byte that is not UTF-8 becomes a private-use character of plane 16.

use bytes::Bytes;
use prost::{DecodeError, encoding};

use crate::nesting::{Field, Fields};

/// The character that stands for a byte is this number plus the byte, which is at least 0x80.
const BASE: u32 = 0x10_ff00;

/// Replaces each byte that is not part of valid UTF-8.
pub fn escape(bytes: &[u8]) -> Vec<u8> {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().filter_map(|byte| char::from_u32(BASE + u32::from(*byte))));
    }
    text.into_bytes()
}

/// Reverses [`escape`].
pub fn unescape(text: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        for char in chunk.valid().chars() {
            match escaped_byte(char) {
                Some(byte) => bytes.push(byte),
                None => bytes.extend(char.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        bytes.extend(chunk.invalid());
    }
    bytes
}

/// Returns true if the text stands for bytes that are not UTF-8.
pub fn is_escaped(text: &str) -> bool {
    text.chars().any(|char| escaped_byte(char).is_some())
}

fn escaped_byte(char: char) -> Option<u8> {
    u8::try_from(u32::from(char).checked_sub(BASE)?).ok().filter(|byte| !byte.is_ascii())
}

/// Changes the values of these length-delimited fields of an encoded message.
pub fn map_fields(message: Bytes, numbers: &[u32], change: fn(&[u8]) -> Vec<u8>) -> Result<Vec<u8>, DecodeError> {
    let mut out = Vec::with_capacity(message.len());
    for field in Fields(message) {
        match field? {
            Field { number, value: Some(value), .. } if numbers.contains(&number) => {
                encoding::bytes::encode(number, &change(&value), &mut out);
            }
            field => out.extend(field.whole),
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_become_text_and_come_back() {
        for bytes in [&b""[..], b"j\xfcrgen", "jürgen".as_bytes(), b"\x80\xff\xc3", b"\xf4\x8f"] {
            let text = String::from_utf8(escape(bytes)).unwrap();
            assert_eq!(unescape(text.as_bytes()), bytes);
            assert_eq!(is_escaped(&text), str::from_utf8(bytes).is_err());
        }
    }
}
