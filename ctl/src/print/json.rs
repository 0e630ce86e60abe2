//! Writes JSON like Go's `encoding/json` does for the structs of etcd's client. Names are those of protobuf, numbers
//! are numbers, bytes are in base64, and fields with the value zero are left out.

use std::fmt::{Display, Write as _};

use forebay_proto::{
    etcdserverpb::{Member, ResponseHeader},
    mvccpb::KeyValue,
};
use forebay_storage::snap::append_json_string;

/// An object that is being written.
pub struct Object {
    text: String,
}

impl Object {
    pub fn new() -> Object {
        Object { text: "{".to_owned() }
    }

    /// Adds a field. The value is already JSON.
    pub fn raw(self, name: &str, json: impl Display) -> Object {
        self.field(name, |out| append(out, json))
    }

    fn field(mut self, name: &str, append_value: impl FnOnce(&mut String)) -> Object {
        self.text.extend([if self.text.len() > 1 { ",\"" } else { "\"" }, name, "\":"]);
        append_value(&mut self.text);
        self
    }

    /// Adds a field if it has a value.
    pub fn some(self, name: &str, json: Option<impl Display>) -> Object {
        match json {
            Some(json) => self.raw(name, json),
            None => self,
        }
    }

    pub fn number<N: Display + Default + PartialEq>(self, name: &str, number: N) -> Object {
        let is_zero = number == N::default();
        self.some(name, (!is_zero).then_some(number))
    }

    pub fn switch(self, name: &str, is_on: bool) -> Object {
        self.some(name, is_on.then_some(true))
    }

    pub fn string(self, name: &str, text: &str) -> Object {
        self.some(name, (!text.is_empty()).then(|| string(text)))
    }

    pub fn bytes(self, name: &str, value: &[u8]) -> Object {
        if value.is_empty() { self } else { self.field(name, |out| append_bytes(out, value)) }
    }

    pub fn list<J: Display>(self, name: &str, items: impl IntoIterator<Item = J>) -> Object {
        let mut items = items.into_iter().peekable();
        if items.peek().is_none() { self } else { self.field(name, |out| append_list(out, items)) }
    }

    pub fn end(mut self) -> String {
        self.text.push('}');
        self.text
    }
}

pub fn list<J: Display>(items: impl IntoIterator<Item = J>) -> String {
    let mut out = String::new();
    append_list(&mut out, items);
    out
}

pub fn bytes(value: &[u8]) -> String {
    let mut out = String::new();
    append_bytes(&mut out, value);
    out
}

fn append(out: &mut String, json: impl Display) {
    write!(out, "{json}").expect("a string takes everything");
}

fn append_list<J: Display>(out: &mut String, items: impl IntoIterator<Item = J>) {
    out.push('[');
    for (index, item) in items.into_iter().enumerate() {
        out.push_str(if index > 0 { "," } else { "" });
        append(out, item);
    }
    out.push(']');
}

fn append_bytes(out: &mut String, value: &[u8]) {
    out.push('"');
    base64_simd::STANDARD.encode_append(value, out);
    out.push('"');
}

/// Formats a string. Characters with a special meaning in HTML or JavaScript are escaped.
pub fn string(text: &str) -> String {
    let mut out = String::new();
    append_json_string(&mut out, text);
    out
}

/// Adds the fields of a header to an object.
pub fn header_fields(object: Object, header: Option<&ResponseHeader>) -> Object {
    let Some(header) = header else { return object };
    object
        .number("cluster_id", header.cluster_id)
        .number("member_id", header.member_id)
        .number("revision", header.revision)
        .number("raft_term", header.raft_term)
}

/// Formats a header. With `--hex`, IDs are hexadecimal, so that they can be compared with the output of other tools.
pub fn header(header: &ResponseHeader, is_hex: bool) -> String {
    match is_hex {
        false => header_fields(Object::new(), Some(header)).end(),
        true => Object::new()
            .raw("cluster_id", format!("\"{:x}\"", header.cluster_id))
            .raw("member_id", format!("\"{:x}\"", header.member_id))
            .number("revision", header.revision)
            .number("raft_term", header.raft_term)
            .end(),
    }
}

/// Starts a response object with its header.
pub fn answer(header: Option<&ResponseHeader>) -> Object {
    Object::new().some("header", header.map(|header| self::header(header, false)))
}

pub fn key_value(kv: &KeyValue) -> String {
    Object::new()
        .bytes("key", &kv.key)
        .number("create_revision", kv.create_revision)
        .number("mod_revision", kv.mod_revision)
        .number("version", kv.version)
        .bytes("value", &kv.value)
        .number("lease", kv.lease)
        .end()
}

pub fn member(member: &Member, is_hex: bool) -> String {
    let object = match is_hex {
        true => Object::new().raw("ID", format!("\"{:x}\"", member.id)),
        false => Object::new().number("ID", member.id),
    };
    object
        .string("name", &member.name)
        .list("peerURLs", member.peer_ur_ls.iter().map(|url| string(url)))
        .list("clientURLs", member.client_ur_ls.iter().map(|url| string(url)))
        .switch("isLearner", member.is_learner)
        .end()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_escaped_as_go_escapes_them() {
        assert_eq!(
            string("a\"b\\<c>&\n\u{1}\u{2028}é\u{7f}"),
            r#""a\"b\\\u003cc\u003e\u0026\n\u0001\u2028é"#.to_owned() + "\u{7f}\""
        );
    }

    #[test]
    fn zero_values_are_omitted() {
        let kv = KeyValue { key: "a".into(), version: 3, ..KeyValue::default() };
        assert_eq!(key_value(&kv), r#"{"key":"YQ==","version":3}"#);
        assert_eq!(Object::new().list("none", [""; 0]).raw("always", 0).end(), r#"{"always":0}"#);
    }
}
