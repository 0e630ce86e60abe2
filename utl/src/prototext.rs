//! Formats messages as Go's `String()` does: protobuf's text format on one line.
//!
//! Go writes one or two spaces between fields, at random for each build, so that no program relies on the format. This
//! module always writes one. Passwords are never printed.

use std::fmt::Write as _;

use forebay_proto::{
    types::{Field, TYPES, Type},
    varint,
};

/// The maximum depth of nested messages. Every valid transaction is less deep.
const DEPTH_LIMIT: usize = 300;

/// Formats an encoded message. `of` is its type, such as `etcdserverpb.InternalRaftRequest`. Returns `None` if the
/// bytes are not such a message.
#[must_use]
pub fn print(of: &str, bytes: &[u8]) -> Option<String> {
    message(&format!(".{of}"), bytes, 0)
}

fn message(of: &str, mut bytes: &[u8], depth: usize) -> Option<String> {
    let fields = TYPES.messages.get(of).filter(|_| depth < DEPTH_LIMIT)?;
    let mut texts: Vec<(usize, String)> = Vec::new();
    while !bytes.is_empty() {
        let tag = varint::take(&mut bytes)?;
        let number = u32::try_from(tag >> 3).ok().filter(|number| *number > 0)?;
        let wire = Wire::read(tag & 7, &mut bytes)?;
        match fields.get(&number) {
            Some(field) => print_field(field, wire, depth, &mut texts)?,
            None => texts.push((usize::MAX, format!("{number}:{}", wire.unknown()))),
        }
    }
    // This sort is stable, so elements of a repeated field keep their order.
    texts.sort_by_key(|(index, _)| *index);
    Some(texts.into_iter().map(|(_, text)| text).collect::<Vec<_>>().join(" "))
}

/// A value in wire format.
#[derive(Clone, Copy)]
enum Wire<'b> {
    Varint(u64),
    Fixed64(u64),
    Fixed32(u32),
    Bytes(&'b [u8]),
}

impl<'b> Wire<'b> {
    fn read(kind: u64, bytes: &mut &'b [u8]) -> Option<Self> {
        Some(match kind {
            0 => Self::Varint(varint::take(bytes)?),
            1 => {
                let (word, rest) = bytes.split_first_chunk()?;
                *bytes = rest;
                Self::Fixed64(u64::from_le_bytes(*word))
            }
            2 => {
                let len = usize::try_from(varint::take(bytes)?).ok()?;
                let (value, rest) = bytes.split_at_checked(len)?;
                *bytes = rest;
                Self::Bytes(value)
            }
            5 => {
                let (word, rest) = bytes.split_first_chunk()?;
                *bytes = rest;
                Self::Fixed32(u32::from_le_bytes(*word))
            }
            _ => return None,
        })
    }

    /// Formats a field that the descriptors do not contain.
    fn unknown(self) -> String {
        match self {
            Self::Varint(value) => value.to_string(),
            Self::Fixed64(value) => format!("{value:#x}"),
            Self::Fixed32(value) => format!("{value:#x}"),
            Self::Bytes(bytes) => quote(bytes),
        }
    }
}

fn print_field(field: &Field, wire: Wire<'_>, depth: usize, texts: &mut Vec<(usize, String)>) -> Option<()> {
    let mut push = |value: String| texts.push((field.index, format!("{}:{value}", field.name)));
    match (field.kind, wire) {
        (Type::Message, Wire::Bytes(bytes)) => push(format!("{{{}}}", message(&field.of, bytes, depth + 1)?)),
        (Type::String | Type::Bytes, Wire::Bytes(_)) if field.name == "password" => {
            push("\"<value removed>\"".into());
        }
        (Type::String | Type::Bytes, Wire::Bytes(bytes)) => push(quote(bytes)),
        // A packed repeated field.
        (_, Wire::Bytes(mut bytes)) => {
            while !bytes.is_empty() {
                push(scalar(field, varint::take(&mut bytes)?)?);
            }
        }
        (_, Wire::Varint(value)) => push(scalar(field, value)?),
        (Type::Fixed64, Wire::Fixed64(value)) => push(value.to_string()),
        _ => return None,
    }
    Some(())
}

fn scalar(field: &Field, value: u64) -> Option<String> {
    Some(match field.kind {
        Type::Bool => (value != 0).to_string(),
        Type::Int64 => value.cast_signed().to_string(),
        Type::Uint64 | Type::Uint32 => value.to_string(),
        Type::Int32 => (value as i32).to_string(),
        Type::Enum => {
            let number = value as i32;
            TYPES.enums.get(&field.of)?.get(&number).cloned().unwrap_or_else(|| number.to_string())
        }
        _ => return None,
    })
}

/// Quotes a string or bytes. Readable text is printed as it is, the rest is escaped.
fn quote(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len() + 2);
    out.push('"');
    let hex = |out: &mut String, code: u32| write!(out, "\\x{code:02x}").expect("a string takes everything");
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' => out.push_str("\\\""),
                '\\' => out.push_str("\\\\"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                c if c.is_ascii_control() => hex(&mut out, c as u32),
                c if c.is_control() => write!(out, "\\u{:04x}", c as u32).expect("a string takes everything"),
                c => out.push(c),
            }
        }
        chunk.invalid().iter().for_each(|byte| hex(&mut out, u32::from(*byte)));
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use forebay_proto::{
        authpb,
        etcdserverpb::{
            AuthUserAddRequest, DeleteRangeRequest, InternalRaftRequest, PutRequest, RequestHeader, RequestOp,
            TxnRequest, request_op::Request,
        },
        raftpb::{ConfState, HardState},
    };

    use super::*;

    fn text(of: &str, message: &impl prost::Message) -> String {
        print(of, &message.encode_to_vec()).expect("the message prints")
    }

    #[test]
    fn fields_stand_in_the_order_of_their_declaration() {
        let header = Some(RequestHeader { id: 7, ..Default::default() });
        let put = PutRequest { key: "k\"\u{1}".into(), value: vec![0xff].into(), lease: -1, ..Default::default() };
        let request = InternalRaftRequest { header, put: Some(put), ..Default::default() };
        let printed = text("etcdserverpb.InternalRaftRequest", &request);
        assert_eq!(printed, r#"header:{ID:7} put:{key:"k\"\x01" value:"\xff" lease:-1}"#);
    }

    #[test]
    fn messages_inside_messages_and_lists_are_printed() {
        let delete = DeleteRangeRequest { key: "a".into(), prev_kv: true, ..Default::default() };
        let op = RequestOp { request: Some(Request::RequestDeleteRange(delete)) };
        let txn = TxnRequest { success: vec![op.clone(), op], ..Default::default() };
        let printed = text("etcdserverpb.TxnRequest", &txn);
        let op = r#"success:{request_delete_range:{key:"a" prev_kv:true}}"#;
        assert_eq!(printed, format!("{op} {op}"));
        assert_eq!(
            text("raftpb.ConfState", &ConfState { voters: vec![3, 9], ..Default::default() }),
            "voters:3 voters:9"
        );
        let state = HardState { term: Some(2), vote: Some(0), commit: Some(7) };
        assert_eq!(text("raftpb.HardState", &state), "term:2 vote:0 commit:7");
        let role = authpb::Permission { perm_type: 2, key: "/a".into(), range_end: "/b".into() };
        assert_eq!(text("authpb.Permission", &role), r#"permType:READWRITE key:"/a" range_end:"/b""#);
    }

    #[test]
    fn passwords_are_not_printed() {
        let add = AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
        assert_eq!(text("etcdserverpb.AuthUserAddRequest", &add), r#"name:"root" password:"<value removed>""#);
    }

    #[test]
    fn invalid_bytes_are_not_read_as_a_message() {
        for bytes in [&b"\xff"[..], b"\x0a\x05ab", b"\x0b", b"\x00\x01"] {
            assert_eq!(print("etcdserverpb.PutRequest", bytes), None, "{bytes:?}");
        }
        assert_eq!(print("etcdserverpb.PutRequest", b"\xf8\x07\x05").as_deref(), Some("127:5"));
    }
}
