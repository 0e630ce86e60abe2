//! Compares two policy files.

use std::{collections::BTreeSet, fmt};

use serde_json::Value as Json;

use super::Document;

/// A difference between two files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Difference {
    Added { path: String, value: String },
    Removed { path: String, value: String },
    Changed { path: String, from: String, to: String },
}

/// All differences, in the order of their paths. Rules, levels and quotas are matched by name, because their order in
/// the file has no meaning.
pub fn diff(old: &Document, new: &Document) -> Vec<Difference> {
    let json = |document: &Document| serde_json::to_value(document).expect("invariant: a document is JSON");
    let mut differences = Vec::new();
    compare(String::new(), &json(old), &json(new), &mut differences);
    differences
}

fn compare(path: String, old: &Json, new: &Json, into: &mut Vec<Difference>) {
    if old == new {
        return;
    }
    match (old, new) {
        (Json::Object(a), Json::Object(b)) => {
            let keys: BTreeSet<&str> = a.keys().chain(b.keys()).map(String::as_str).collect();
            for key in keys {
                let path = if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") };
                either(path, a.get(key), b.get(key), into);
            }
        }
        (Json::Array(a), Json::Array(b)) if a.iter().chain(b).all(|element| name(element).is_some()) => {
            let names: BTreeSet<&str> = a.iter().chain(b).filter_map(name).collect();
            let find = |list: &'_ [Json], wanted: &str| list.iter().position(|element| name(element) == Some(wanted));
            for name in names {
                let (old, new) = (find(a, name).map(|at| &a[at]), find(b, name).map(|at| &b[at]));
                either(format!("{path}[{name}]"), old, new, into);
            }
            // The first namespace that matches a client applies, so their order counts.
            let order = |list: &[Json], other: &[Json]| {
                list.iter().filter_map(name).filter(|name| find(other, name).is_some()).collect::<Vec<_>>().join(", ")
            };
            if path == "spec.namespaces" && order(a, b) != order(b, a) {
                into.push(Difference::Changed { path: format!("order of {path}"), from: order(a, b), to: order(b, a) });
            }
        }
        _ => into.push(Difference::Changed { path, from: text(old), to: text(new) }),
    }
}

fn either(path: String, old: Option<&Json>, new: Option<&Json>, into: &mut Vec<Difference>) {
    match (old, new) {
        (Some(old), Some(new)) => compare(path, old, new, into),
        (Some(old), None) => into.push(Difference::Removed { path, value: text(old) }),
        (None, Some(new)) => into.push(Difference::Added { path, value: text(new) }),
        (None, None) => {}
    }
}

fn name(element: &Json) -> Option<&str> {
    element.get("name").and_then(Json::as_str)
}

fn text(value: &Json) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Difference::Added { path, value } => write!(f, "+ {path}: {value}"),
            Difference::Removed { path, value } => write!(f, "- {path}: {value}"),
            Difference::Changed { path, from, to } => write!(f, "~ {path}: {from} -> {to}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::load;

    const FULL: &str = include_str!("../../testdata/full.yaml");

    fn lines(new: &str) -> Vec<String> {
        let document = |text| load(text).unwrap_or_else(|problems| panic!("{problems:?}")).document;
        diff(&document(FULL), &document(new)).iter().map(Difference::to_string).collect()
    }

    #[test]
    fn another_order_of_namespaces_is_a_difference() {
        let document = |[first, second]: [&str; 2]| {
            let entry = |name| format!("{{name: {name}, subjects: ['CN={name}*'], prefix: /{name}/}}");
            let spec = format!("{{namespaces: [{}, {}]}}", entry(first), entry(second));
            load(&format!("apiVersion: forebay.dev/v1alpha1\nkind: TrafficPolicy\nspec: {spec}"))
                .expect("valid")
                .document
        };
        let differences = diff(&document(["a", "b"]), &document(["b", "a"]));
        assert_eq!(
            differences.iter().map(Difference::to_string).collect::<String>(),
            "~ order of spec.namespaces: a, b -> b, a"
        );
    }

    #[test]
    fn only_differences_are_listed_by_name() {
        assert_eq!(lines(FULL), Vec::<String>::new());
        let new = FULL
            .replace("requests: 5/s", "requests: 9/s")
            .replace("burst: 10\n", "concurrency: 4\n")
            .replace("        concurrency: 2\n", "")
            .replace("name: health", "name: healthy")
            .replace("[CN=root, listener=admin]", "[CN=root]");
        assert_eq!(
            lines(&new),
            [
                "~ spec.admin: [\"CN=root\",\"listener=admin\"] -> [\"CN=root\"]",
                "- spec.flowRules[cronjob-lists].limits.burst: 10",
                "~ spec.flowRules[cronjob-lists].limits.concurrency: 2 -> 4",
                "~ spec.flowRules[cronjob-lists].limits.requests: 5/s -> 9/s",
                "- spec.flowRules[health]: {\"match\":{\"keys\":[\"/registry/health\"]},\"matchingPrecedence\":600,\
             \"mode\":\"Shadow\",\"name\":\"health\",\"onLimit\":\"Queue\",\"priorityLevel\":\"system\"}",
                "+ spec.flowRules[healthy]: {\"match\":{\"keys\":[\"/registry/health\"]},\"matchingPrecedence\":600,\
             \"mode\":\"Shadow\",\"name\":\"healthy\",\"onLimit\":\"Queue\",\"priorityLevel\":\"system\"}",
            ]
        );
    }
}
