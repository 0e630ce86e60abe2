//! Reads the fields of a protobuf message without decoding or copying their content.

use forebay_proto::varint;
use prost::encoding::{self, DecodeContext, WireType};

/// The content of a protobuf field.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FieldValue<'a> {
    Varint(u64),
    Bytes(&'a [u8]),
    /// A wire type that etcd's messages do not use.
    Other,
}

/// Visits the fields of a message. Returns `None` if the message is not valid, or if `visit` returns `None`.
pub(crate) fn fields<'a>(
    mut message: &'a [u8],
    mut visit: impl FnMut(u32, FieldValue<'a>) -> Option<()>,
) -> Option<()> {
    while !message.is_empty() {
        let (tag, value) = next_field(&mut message)?;
        visit(tag, value)?;
    }
    Some(())
}

/// Returns whether the last field ends where the message ends, whatever the fields contain.
pub(crate) fn is_whole(mut message: &[u8]) -> bool {
    while !message.is_empty() {
        let skipped = match varint::take(&mut message).map(|tag| tag & 7) {
            Some(0) => varint::take(&mut message).map(|_| 0),
            Some(1) => Some(8),
            Some(2) => varint::take(&mut message),
            // Start and end of a group.
            Some(3 | 4) => Some(0),
            Some(5) => Some(4),
            _ => None,
        };
        let rest = skipped.and_then(|skipped| message.get(usize::try_from(skipped).ok()?..));
        let Some(rest) = rest else { return false };
        message = rest;
    }
    true
}

/// Reads one field and advances `message` past it.
pub(crate) fn next_field<'a>(message: &mut &'a [u8]) -> Option<(u32, FieldValue<'a>)> {
    let (tag, wire_type) = encoding::decode_key(message).ok()?;
    let value = match wire_type {
        WireType::Varint => FieldValue::Varint(encoding::decode_varint(message).ok()?),
        WireType::LengthDelimited => {
            let len = usize::try_from(encoding::decode_varint(message).ok()?).ok()?;
            let (value, rest) = message.split_at_checked(len)?;
            *message = rest;
            FieldValue::Bytes(value)
        }
        other => {
            encoding::skip_field(other, tag, message, DecodeContext::default()).ok()?;
            FieldValue::Other
        }
    };
    Some((tag, value))
}
