//! Generates the malformed requests. For every method, a complete request is changed: one field is missing, empty,
//! repeated, or has an extreme value.
//!
//! The requests are generated from the descriptors, so new methods of etcd are tested too.

use std::collections::HashMap;

use bytes::Bytes;
use forebay_proto::DESCRIPTORS;
use prost::{Message as _, encoding};
use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};

/// Maximum nesting of a message type in itself.
const NESTED_MAX: usize = 2;
/// The name of a user, a role and a key that exist before the requests are sent.
pub(super) const NAME: &str = "n";
/// An existing lease.
pub(super) const LEASE: u64 = 7;

/// A request, and a description of its fault.
pub(super) struct MalformedRequest {
    pub(super) path: String,
    /// The changed field and the change. For a nested field, the outer fields come first, separated by colons.
    about: String,
    pub(super) message: Bytes,
}

impl MalformedRequest {
    /// Returns the changed field and the method, without the outer fields.
    pub(super) fn fault(&self) -> String {
        let field = self.about.rsplit(": ").next().unwrap_or_default();
        let field = field.split(' ').find(|word| !["no", "two", "empty"].contains(word)).unwrap_or(field);
        format!("{} of {}", field, self.path)
    }
}

/// Returns all requests, ordered by method.
pub(super) fn all() -> Vec<MalformedRequest> {
    let files = FileDescriptorSet::decode(DESCRIPTORS).expect("the descriptors decode").file;
    let mut types = HashMap::new();
    for file in &files {
        for message in &file.message_type {
            collect(&format!(".{}", file.package()), message, &mut types);
        }
    }
    let mut all = Vec::new();
    for file in &files {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                for full in (MessageTypes { types: &types }).full(method.input_type(), &mut Vec::new()) {
                    let variants = mutants(&full).into_iter().chain([("whole".to_owned(), full)]);
                    all.extend(variants.map(|(about, fields)| MalformedRequest {
                        path: path.clone(),
                        about,
                        message: encoded(&fields).into(),
                    }));
                }
            }
        }
    }
    all.dedup_by(|a, b| a.path == b.path && a.message == b.message);
    all
}

fn collect<'d>(package: &str, message: &'d DescriptorProto, types: &mut HashMap<String, &'d DescriptorProto>) {
    let name = format!("{package}.{}", message.name());
    for nested in &message.nested_type {
        collect(&name, nested, types);
    }
    types.insert(name, message);
}

/// A field of a generated message.
#[derive(Clone)]
struct Field {
    name: String,
    number: u32,
    repeated: bool,
    value: FieldValue,
}

#[derive(Clone)]
enum FieldValue {
    Number(u64),
    Bytes(Vec<u8>),
    Message(Vec<Field>),
}

struct MessageTypes<'d> {
    types: &'d HashMap<String, &'d DescriptorProto>,
}

impl MessageTypes<'_> {
    /// Returns messages of a type with all fields set. There is one message for each choice of each oneof.
    fn full(&self, name: &str, within: &mut Vec<String>) -> Vec<Vec<Field>> {
        if within.iter().filter(|outer| *outer == name).count() >= NESTED_MAX {
            return vec![Vec::new()];
        }
        within.push(name.to_owned());
        let message = self.types[name];
        let choices = |field: &FieldDescriptorProto| match field.r#type() {
            Type::Message => Some(field.type_name().to_owned()),
            _ => None,
        };
        let mut usual: Vec<Field> = Vec::new();
        let mut others: Vec<Vec<Field>> = Vec::new();
        let mut taken = Vec::new();
        for field in &message.field {
            let mut values: Vec<FieldValue> = match choices(field) {
                Some(name) => self.full(&name, within).into_iter().map(FieldValue::Message).collect(),
                None => vec![plausible(field)],
            };
            let of = |value| Field {
                name: field.name().to_owned(),
                number: field.number().unsigned_abs(),
                repeated: field.label() == Label::Repeated,
                value,
            };
            let is_other = field.oneof_index.is_some_and(|oneof| taken.contains(&oneof));
            let first = values.remove(0);
            if is_other {
                others.push(vec![of(first)]);
            } else {
                taken.extend(field.oneof_index);
                usual.push(of(first));
            }
            others.extend(values.into_iter().map(|value| vec![of(value)]));
        }
        within.pop();
        // Each alternative replaces the usual value of its field, or of its oneof.
        let replaced = others.into_iter().map(|other| {
            let number = other[0].number;
            let oneof =
                message.field.iter().find(|field| field.number() as u32 == number).and_then(|field| field.oneof_index);
            let stays = |field: &&Field| {
                let own = message.field.iter().find(|other| other.number() as u32 == field.number);
                field.number != number && (oneof.is_none() || own.and_then(|own| own.oneof_index) != oneof)
            };
            usual.iter().filter(stays).cloned().chain(other).collect()
        });
        let replaced: Vec<Vec<Field>> = replaced.collect();
        [usual.clone()].into_iter().chain(replaced).collect()
    }
}

fn plausible(field: &FieldDescriptorProto) -> FieldValue {
    match (field.r#type(), field.name()) {
        (Type::String | Type::Bytes, "range_end") => FieldValue::Bytes(b"o".to_vec()),
        (Type::String | Type::Bytes, _) => FieldValue::Bytes(NAME.into()),
        (_, "ID" | "id" | "lease") => FieldValue::Number(LEASE),
        _ => FieldValue::Number(1),
    }
}

/// Returns all variants of the message with one change.
fn mutants(fields: &[Field]) -> Vec<(String, Vec<Field>)> {
    let mut variants = Vec::new();
    for at in 0..fields.len() {
        let Field { name, repeated, value, .. } = &fields[at];
        let mut without = fields.to_vec();
        without.remove(at);
        variants.push((format!("no {name}"), without));
        if *repeated {
            let mut twice = fields.to_vec();
            twice.insert(at, fields[at].clone());
            variants.push((format!("two {name}"), twice));
        }
        let changed: Vec<(String, FieldValue)> = match value {
            FieldValue::Number(_) => [99, u64::MAX, i64::MIN as u64]
                .map(|number| (format!("{name} {}", number as i64), FieldValue::Number(number)))
                .into(),
            FieldValue::Bytes(_) => [&b""[..], b"\xff\xfe", b"a/../b\nc"]
                .map(|bytes| {
                    (format!("{name} {:?}", bytes.escape_ascii().to_string()), FieldValue::Bytes(bytes.to_vec()))
                })
                .into(),
            FieldValue::Message(inner) => {
                let within = mutants(inner)
                    .into_iter()
                    .map(|(about, inner)| (format!("{name}: {about}"), FieldValue::Message(inner)));
                [(format!("empty {name}"), FieldValue::Message(Vec::new()))].into_iter().chain(within).collect()
            }
        };
        for (about, value) in changed {
            let mut other = fields.to_vec();
            other[at].value = value;
            variants.push((about, other));
        }
    }
    variants.push(("nothing".to_owned(), Vec::new()));
    variants
}

fn encoded(fields: &[Field]) -> Vec<u8> {
    let mut out = Vec::new();
    for Field { number, value, .. } in fields {
        match value {
            FieldValue::Number(value) => encoding::uint64::encode(*number, value, &mut out),
            FieldValue::Bytes(bytes) => encoding::bytes::encode(*number, bytes, &mut out),
            FieldValue::Message(inner) => encoding::bytes::encode(*number, &encoded(inner), &mut out),
        }
    }
    out
}
