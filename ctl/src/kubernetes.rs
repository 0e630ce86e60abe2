//! Decodes values that Kubernetes has written, for `get --decode`.
//!
//! Objects of custom kinds are JSON and are shown whole. Built-in kinds are protobuf, inside an envelope that names the
//! kind. Each kind has its own message, but all begin with the same metadata. Only that part is shown.

use std::collections::BTreeMap;

use forebay_proto::mvccpb::KeyValue;
use forebay_utl::kubernetes::{Envelope, MAGIC, TypeMeta};
use prost::Message;
use serde_json::{Map, Value, json};

/// The prefix of encrypted objects. The names of provider, version and key follow it.
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// The beginning of every object.
#[derive(Clone, PartialEq, Message)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<ObjectMeta>,
}

/// `metav1.ObjectMeta` without `managedFields`.
#[derive(Clone, PartialEq, Message)]
struct ObjectMeta {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    generate_name: String,
    #[prost(string, tag = "3")]
    namespace: String,
    #[prost(string, tag = "5")]
    uid: String,
    #[prost(int64, tag = "7")]
    generation: i64,
    #[prost(message, optional, tag = "8")]
    creation_timestamp: Option<prost_types::Timestamp>,
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<prost_types::Timestamp>,
    #[prost(btree_map = "string, string", tag = "11")]
    labels: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "12")]
    annotations: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "13")]
    owner_references: Vec<OwnerReference>,
    #[prost(string, repeated, tag = "14")]
    finalizers: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct OwnerReference {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "3")]
    name: String,
}

/// Returns a Kubernetes object as YAML, and any other value unchanged.
pub fn show(kv: &KeyValue) -> Vec<u8> {
    if let Some(encrypted) = kv.value.strip_prefix(ENCRYPTED) {
        let by = encrypted.split(|byte| *byte == b':').take(3).collect::<Vec<_>>().join(&b':');
        return format!("# {} bytes, encrypted by {}", kv.value.len(), String::from_utf8_lossy(&by)).into_bytes();
    }
    let shown = match kv.value.strip_prefix(MAGIC) {
        Some(envelope) => envelope_of(envelope, kv.mod_revision),
        None => serde_json::from_slice(&kv.value).ok().filter(Value::is_object).and_then(|mut object: Value| {
            // A stored object has no resource version. The API server reports the key's mod_revision instead.
            if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
                metadata.insert("resourceVersion".to_owned(), json!(kv.mod_revision.to_string()));
            }
            yaml(&object)
        }),
    };
    shown.map_or_else(|| kv.value.to_vec(), String::into_bytes)
}

/// A prefix for which the YAML writer must use quotes, and the way in which it writes the prefix.
const FORCES_QUOTES: (&str, &str) = ("\0quoted:", "\"\\0quoted:");

fn yaml(value: &Value) -> Option<String> {
    let text = yaml_serde::to_string(&mark_ambiguous(value)).ok()?;
    Some(text.trim_end().replace(FORCES_QUOTES.1, "\""))
}

/// Marks the texts that readers of YAML 1.1, such as kubectl, would take for booleans, numbers, times or special keys.
fn mark_ambiguous(value: &Value) -> yaml_serde::Value {
    let text = |text: &String| {
        let is_word =
            ["y", "n", "yes", "no", "on", "off", "=", "<<"].iter().any(|word| text.eq_ignore_ascii_case(word));
        let digits = text.trim_start_matches(['+', '-', '.']);
        let is_number = digits.starts_with(|first: char| first.is_ascii_digit())
            && text.contains([':', '_'])
            && text.bytes().all(|byte| byte.is_ascii_hexdigit() || b"x:._+-".contains(&byte));
        let is_time = text.split_once('-').is_some_and(|(year, rest)| {
            year.len() == 4 && year.parse::<u16>().is_ok() && rest.starts_with(|first: char| first.is_ascii_digit())
        });
        format!("{}{text}", if is_word || is_number || is_time { FORCES_QUOTES.0 } else { "" }).into()
    };
    match value {
        Value::String(value) => text(value),
        Value::Array(items) => items.iter().map(mark_ambiguous).collect(),
        Value::Object(fields) => {
            yaml_serde::Value::Mapping(fields.iter().map(|(key, value)| (text(key), mark_ambiguous(value))).collect())
        }
        other => yaml_serde::to_value(other).unwrap_or_default(),
    }
}

fn envelope_of(envelope: &[u8], revision: i64) -> Option<String> {
    let Envelope { type_meta, raw } = Envelope::decode(envelope).ok()?;
    let TypeMeta { api_version, kind } = type_meta?;
    let len = raw.len();
    let meta = Object::decode(raw).ok().and_then(|object| object.metadata).unwrap_or_default();
    let mut metadata = Map::new();
    let mut put = |name: &str, value: Value| {
        let is_empty = match &value {
            Value::String(text) => text.is_empty(),
            Value::Array(items) => items.is_empty(),
            Value::Object(fields) => fields.is_empty(),
            other => *other == json!(0) || other.is_null(),
        };
        if !is_empty {
            metadata.insert(name.to_owned(), value);
        }
    };
    put("name", json!(meta.name));
    put("generateName", json!(meta.generate_name));
    put("namespace", json!(meta.namespace));
    put("uid", json!(meta.uid));
    put("resourceVersion", json!(revision.to_string()));
    put("generation", json!(meta.generation));
    put("creationTimestamp", json!(meta.creation_timestamp.map(|time| time.to_string())));
    put("deletionTimestamp", json!(meta.deletion_timestamp.map(|time| time.to_string())));
    put("labels", json!(meta.labels));
    put("annotations", json!(meta.annotations));
    let owners = meta.owner_references.iter().map(|owner| json!({"kind": owner.kind, "name": owner.name}));
    put("ownerReferences", owners.collect());
    put("finalizers", json!(meta.finalizers));
    let shown = yaml(&json!({"apiVersion": api_version, "kind": kind, "metadata": metadata}))?;
    Some(format!("{shown}\n# the rest is protobuf: {len} bytes in all"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(value: impl Into<bytes::Bytes>) -> String {
        let kv = KeyValue { value: value.into(), mod_revision: 42, ..KeyValue::default() };
        String::from_utf8(show(&kv)).expect("text")
    }

    #[test]
    fn json_becomes_yaml() {
        let stored =
            r#"{"apiVersion":"example.com/v1","kind":"Foo","metadata":{"name":"a"},"spec":{"size":3,"on":"yes"}}"#;
        let yaml = shown(stored);
        for line in ["apiVersion: example.com/v1", "kind: Foo", "  name: a", "  resourceVersion: '42'", "  size: 3"] {
            assert!(yaml.lines().any(|found| found == line), "{line}\n{yaml}");
        }
    }

    #[test]
    fn texts_stay_texts_for_readers_of_yaml_1_1() {
        assert_eq!(
            shown(r#"{"at":"12:30","b":["No",true],"on":"yes"}"#),
            "at: \"12:30\"\nb:\n- \"No\"\n- true\n\"on\": \"yes\""
        );
        for text in ["2020-01-01", "2020-01-01 10:00:00", "1_000", "0x_f", "-1:30", "=", "<<"] {
            assert_eq!(shown(format!(r#"{{"a":"{text}"}}"#)), format!(r#"a: "{text}""#));
        }
    }

    #[test]
    fn protobuf_objects_show_kind_and_metadata() {
        let meta = ObjectMeta {
            name: "web".into(),
            namespace: "shop".into(),
            labels: [("app".into(), "web".into())].into(),
            creation_timestamp: Some(prost_types::Timestamp { seconds: 1_700_000_000, nanos: 0 }),
            ..ObjectMeta::default()
        };
        let envelope = Envelope {
            type_meta: Some(TypeMeta { api_version: "apps/v1".into(), kind: "Deployment".into() }),
            raw: Object { metadata: Some(meta) }.encode_to_vec().into(),
        };
        let yaml = shown([MAGIC, &envelope.encode_to_vec()].concat());
        for line in [
            "apiVersion: apps/v1",
            "kind: Deployment",
            "  name: web",
            "  namespace: shop",
            "  resourceVersion: '42'",
            "    app: web",
        ] {
            assert!(yaml.lines().any(|found| found == line), "{line}\n{yaml}");
        }
        assert!(yaml.contains("2023-11-14T22:13:20Z"), "{yaml}");
    }

    #[test]
    fn an_object_of_a_real_api_server_has_its_metadata() {
        // A ConfigMap as kube-apiserver 1.34 stores it.
        let yaml = shown(&include_bytes!("../testdata/configmap.bin")[..]);
        let want = "apiVersion: v1
kind: ConfigMap
metadata:
  annotations:
    note: a
  creationTimestamp: \"2026-12-23T02:59:59Z\"
  labels:
    app: web
  name: greeting
  namespace: default
  resourceVersion: '42'
  uid: 3991282e-b768-43c5-9414-89c5211a112b
# the rest is protobuf: ";
        assert!(yaml.starts_with(want), "{yaml}");
    }

    #[test]
    fn other_values_are_unchanged() {
        for value in ["plain", "[1]", "7", "", "k8s\0\u{1}", "{broken"] {
            assert_eq!(shown(value.to_owned()), value);
        }
        let secret = shown("k8s:enc:aescbc:v1:key1:\u{1}\u{2}");
        assert_eq!(secret, "# 25 bytes, encrypted by aescbc:v1:key1");
    }
}
