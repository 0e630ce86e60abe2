//! The JSON schema of policy files, and a check for unknown keys.

use std::{slice, sync::LazyLock};

use forebay_proto::suggest;
use serde_json::Value as Json;
use yaml_serde::Value;

use super::{locate::PathStep, problem::FINDINGS_MAX};

/// The JSON schema, for editors.
pub const SCHEMA: &str = include_str!("../../schema.json");

static PARSED: LazyLock<Json> =
    LazyLock::new(|| serde_json::from_str(SCHEMA).expect("invariant: the shipped schema is JSON"));

/// A key that is not in the schema.
pub(super) struct UnknownKey {
    pub path: Vec<PathStep>,
    pub text: String,
    pub hint: String,
}

/// Finds all keys of a document that are not in the schema.
pub(super) fn unknown_keys(document: &Value) -> Vec<UnknownKey> {
    let mut walk = SchemaWalker { path: Vec::new(), found: Vec::new() };
    walk.node(document, &PARSED);
    walk.found
}

/// Returns the values that the node at this path may have, if the schema lists them.
pub(super) fn allowed_words(path: &[PathStep]) -> Option<Vec<&'static str>> {
    let node = path.iter().fold(&*PARSED, |node, step| match step {
        PathStep::Key(key) => follow(&node["properties"][key]),
        PathStep::Index(_) => follow(&node["items"]),
    });
    let words = node["enum"].as_array().map_or(slice::from_ref(&node["const"]), Vec::as_slice);
    words.iter().map(Json::as_str).collect()
}

/// Returns the part of the schema to which a node refers, or the node itself.
fn follow(node: &Json) -> &Json {
    let Some(reference) = node.get("$ref").and_then(Json::as_str) else { return node };
    let found = reference.strip_prefix('#').and_then(|pointer| PARSED.pointer(pointer));
    found.expect("invariant: the shipped schema refers to itself alone")
}

struct SchemaWalker {
    path: Vec<PathStep>,
    found: Vec<UnknownKey>,
}

impl SchemaWalker {
    fn node(&mut self, node: &Value, schema: &Json) {
        let schema = follow(schema);
        match node {
            Value::Mapping(entries) => {
                let Some(properties) = schema.get("properties").and_then(Json::as_object) else { return };
                for (key, value) in entries {
                    // A key that is not a string is reported later, when the types are read.
                    let Value::String(key) = key else { continue };
                    self.path.push(PathStep::Key(key.clone()));
                    match properties.get(key) {
                        Some(schema) => self.node(value, schema),
                        None => self.unknown(key, properties.keys().map(String::as_str)),
                    }
                    self.path.pop();
                }
            }
            Value::Sequence(elements) => {
                let Some(items) = schema.get("items") else { return };
                for (index, element) in elements.iter().enumerate() {
                    self.path.push(PathStep::Index(index));
                    self.node(element, items);
                    self.path.pop();
                }
            }
            _ => {}
        }
    }

    fn unknown<'k>(&mut self, key: &str, known: impl Iterator<Item = &'k str> + Clone) {
        if self.found.len() == FINDINGS_MAX {
            return;
        }
        let hint = match suggest::nearest(key, known.clone()) {
            Some(near) => format!("did you mean {near}?"),
            None => format!("valid keys: {}", known.collect::<Vec<_>>().join(", ")),
        };
        self.found.push(UnknownKey { path: self.path.clone(), text: format!("unknown key {key:?}"), hint });
    }
}
