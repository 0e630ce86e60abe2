//! Reads the fields of a protobuf message without decoding or copying their content.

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
