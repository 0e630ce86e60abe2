//! Reads a document with errors, so that one run reports all of them.
//!
//! An entry with an error is reported with its position, and removed. Then the rest is read again. A required key
//! gets a placeholder, so that the rest of its rule, level, quota or namespace can still be checked.

use serde_path_to_error::{Path, Segment};
use yaml_serde::{Mapping, Value};

use super::{
    Document,
    locate::{PathStep, locate, locate_value, write_path},
    problem::{FINDINGS_MAX, Problem},
    schema,
};

/// The valid parts of a file.
#[derive(Default)]
pub(super) struct ReadDocument {
    pub document: Option<Document>,
    pub problems: Vec<Problem>,
    /// The paths of the rules' conditions that have no entry. The document does not tell them from missing ones.
    pub empty_conditions: Vec<Vec<PathStep>>,
    /// The paths of the removed entries, as in the file.
    removed: Vec<Vec<PathStep>>,
    /// The paths of the placeholders.
    filled: Vec<Vec<PathStep>>,
    /// True if `spec` has an unknown key, which may be a misspelled list that other parts refer to.
    has_unknown_section: bool,
}

/// The lists of `spec` whose entries have names.
const NAMED_LISTS: [&str; 4] = ["priorityLevels", "flowRules", "quotas", "namespaces"];
/// The keys of such an entry whose checks do not depend on its other keys.
const INDEPENDENT_KEYS: [&str; 3] = ["name", "matchingPrecedence", "priorityLevel"];

/// Reads a file. It fails only if the text is not valid YAML.
pub(super) fn read(text: &str) -> Result<ReadDocument, Problem> {
    let mut root: Value = yaml_serde::from_str(text).map_err(|error| Problem::of_yaml(&error, text))?;
    let mut reading = ReadDocument { empty_conditions: empty_conditions(&root), ..ReadDocument::default() };
    for unknown in schema::unknown_keys(&root) {
        let (line, column) = locate(text, &unknown.path).unwrap_or((0, 0));
        let parent = &unknown.path[..unknown.path.len() - 1];
        let problem = Problem { line, column, path: write_path(parent), text: unknown.text, hint: Some(unknown.hint) };
        reading.problems.push(problem);
        reading.has_unknown_section |= is_key(parent, &["spec"]) && parent.len() == 1;
        reading.take_out(&mut root, unknown.path);
    }
    // Only the text allows a name such as `1001` without quotes. In `root`, that has become a number.
    if reading.problems.is_empty()
        && !has_missing_text(&root)
        && let Ok(mut document) = yaml_serde::from_str::<Document>(text)
    {
        document.fill_modes();
        return Ok(ReadDocument { document: Some(document), ..reading });
    }
    while reading.problems.len() < FINDINGS_MAX {
        let error = match serde_path_to_error::deserialize::<_, Document>(root.clone()) {
            Ok(mut document) => {
                document.fill_modes();
                reading.document = Some(document);
                break;
            }
            Err(error) => error,
        };
        let path = reading.in_file(error.path());
        let mut what = error.into_inner().to_string();
        if let Some((found, _)) = what.split_once("a Value::Tagged enum")
            && let Some(words) = schema::allowed_words(&path)
        {
            what = format!("{found}{}", words.join(" or "));
        }
        if !reading.is_known_to_miss(&path, &what) {
            let (line, column) = locate_value(text, &path).unwrap_or((1, 1));
            reading.problems.push(Problem { line, column, path: write_path(&path), text: what.clone(), hint: None });
        }
        if reading.fill_in(&mut root, &path, &what).is_some() {
            continue;
        }
        if path.is_empty() {
            break;
        }
        reading.take_out(&mut root, path);
    }
    Ok(reading)
}

/// Returns true if a name, a prefix or an element of a list is null. Read from the text, that would be a string, and an
/// empty prefix matches every key.
fn has_missing_text(node: &Value) -> bool {
    match node {
        Value::Sequence(elements) => elements.iter().any(|element| element.is_null() || has_missing_text(element)),
        Value::Mapping(entries) => entries.iter().any(|(key, value)| {
            (value.is_null() && matches!(key.as_str(), Some("name" | "prefix" | "priorityLevel")))
                || has_missing_text(value)
        }),
        _ => false,
    }
}

/// Finds the conditions that are null or an empty list, as after the last entry was commented out.
fn empty_conditions(root: &Value) -> Vec<Vec<PathStep>> {
    let key = |key: &str| PathStep::Key(key.to_owned());
    let is_empty = |node: &Value| node.is_null() || node.as_sequence().is_some_and(Vec::is_empty);
    let mut paths = Vec::new();
    for (index, rule) in root["spec"]["flowRules"].as_sequence().into_iter().flatten().enumerate() {
        let path = [key("spec"), key("flowRules"), PathStep::Index(index), key("match")];
        if rule.get("match").is_some_and(Value::is_null) {
            paths.push(path.to_vec());
        }
        let conditions = rule["match"].as_mapping().into_iter().flatten();
        let names = conditions.filter(|(_, node)| is_empty(node)).filter_map(|(name, _)| name.as_str());
        paths.extend(names.map(|name| [&path[..], &[key(name)]].concat()));
    }
    paths
}

impl ReadDocument {
    /// Returns true if a finding at this path may only be the result of a part that could not be read. For example, a
    /// rule's level seems unknown if the name of that level has an error.
    pub fn is_uncertain(&self, path: &[PathStep]) -> bool {
        let lost = || self.removed.iter().chain(&self.filled);
        let is_damaged = |part: &[PathStep]| lost().any(|gone| gone.starts_with(part) || part.starts_with(gone));
        let Some(entry) = path.get(..3).filter(|entry| is_entry(entry)) else {
            let peers = ["spec", "trustedPeers"].map(|key| PathStep::Key(key.to_owned()));
            let section = &path[..path.len().min(2)];
            return is_damaged(section)
                || is_key(section, &["identity"]) && (self.has_unknown_section || is_damaged(&peers));
        };
        let key = &path[..path.len().min(4)];
        let is_level_name = |gone: &Vec<PathStep>| {
            gone.get(..2).is_some_and(|list| is_key(list, &["priorityLevels"]))
                && (gone.len() <= 3 || is_key(gone, &["name"]))
        };
        if is_key(key, &["priorityLevel"]) && (self.has_unknown_section || lost().any(is_level_name)) {
            return true;
        }
        is_damaged(if is_key(key, &INDEPENDENT_KEYS) { key } else { entry })
    }

    /// Repairs the document or an entry of a named list with a placeholder. Returns `None` for other errors. Entries
    /// are never removed, so their indices stay those of the file.
    fn fill_in(&mut self, root: &mut Value, path: &[PathStep], what: &str) -> Option<()> {
        let (node, number) = match path {
            [] => (root, 0),
            [_, PathStep::Key(list), PathStep::Index(index)] if is_entry(path) => {
                (root.get_mut("spec")?.get_mut(list.as_str())?.get_mut(*index)?, index + 1)
            }
            _ => return None,
        };
        if is_entry(path) && !node.is_mapping() {
            *node = Value::Mapping(Mapping::new());
            self.filled.push(path.to_vec());
            return Some(());
        }
        let key = what.split_once("missing field `")?.1.split('`').next()?;
        let placeholder = match key {
            "apiVersion" => Value::from("forebay.dev/v1beta1"),
            "kind" => Value::from("TrafficPolicy"),
            "name" | "prefix" => Value::from(format!("(entry {number})")),
            "matchingPrecedence" => Value::from(0),
            "match" | "hard" => Value::Mapping(Mapping::new()),
            "subjects" => Value::Sequence(Vec::new()),
            _ => return None,
        };
        node.as_mapping_mut().filter(|entries| !entries.contains_key(key))?.insert(key.into(), placeholder);
        self.filled.push([path, &[PathStep::Key(key.to_owned())]].concat());
        Some(())
    }

    /// Returns true if a key is missing only because it was removed.
    fn is_known_to_miss(&self, parent: &[PathStep], what: &str) -> bool {
        let is_placeholder = self.filled.iter().any(|filled| filled == parent);
        is_placeholder
            || self.removed.iter().filter_map(|gone| gone.split_last()).any(|(last, above)| {
                let PathStep::Key(key) = last else { return false };
                above == parent && what.contains(&format!("missing field `{key}`"))
            })
    }

    fn take_out(&mut self, root: &mut Value, path: Vec<PathStep>) {
        let (last, parents) = path.split_last().expect("invariant: the document itself is never taken out");
        let mut node = Some(root);
        for (at, step) in parents.iter().enumerate() {
            let here = self.now(&path[..at], step);
            node = node.and_then(|node| match &here {
                PathStep::Key(key) => node.get_mut(key.as_str()),
                PathStep::Index(index) => node.get_mut(*index),
            });
        }
        match (node, self.now(parents, last)) {
            (Some(Value::Mapping(entries)), PathStep::Key(key)) => drop(entries.shift_remove(key.as_str())),
            (Some(Value::Sequence(elements)), PathStep::Index(index)) => drop(elements.remove(index)),
            _ => {}
        }
        self.removed.push(path);
    }

    /// The indices of the removed elements of a list, in order.
    fn gone<'a>(&'a self, list: &'a [PathStep]) -> Vec<usize> {
        let mut gone: Vec<usize> = self
            .removed
            .iter()
            .filter_map(|path| match path.split_last() {
                Some((PathStep::Index(index), parent)) if parent == list => Some(*index),
                _ => None,
            })
            .collect();
        gone.sort_unstable();
        gone
    }

    /// Converts a step from the file to the document without the removed entries.
    fn now(&self, list: &[PathStep], step: &PathStep) -> PathStep {
        match step {
            PathStep::Index(index) => {
                PathStep::Index(index - self.gone(list).into_iter().filter(|gone| gone < index).count())
            }
            PathStep::Key(_) => step.clone(),
        }
    }

    /// Converts a path from the document without the removed entries to the file.
    fn in_file(&self, path: &Path) -> Vec<PathStep> {
        let mut steps = Vec::new();
        for segment in path {
            let step = match segment {
                Segment::Map { key } => PathStep::Key(key.clone()),
                Segment::Seq { index } => {
                    let skip = |at, gone| if gone <= at { at + 1 } else { at };
                    PathStep::Index(self.gone(&steps).into_iter().fold(*index, skip))
                }
                Segment::Enum { .. } | Segment::Unknown => break,
            };
            steps.push(step);
        }
        steps
    }
}

/// Returns true if the path ends with one of these keys.
fn is_key(path: &[PathStep], keys: &[&str]) -> bool {
    matches!(path.last(), Some(PathStep::Key(key)) if keys.contains(&key.as_str()))
}

/// Returns true for the path of an entry of a named list, such as `spec.flowRules[2]`.
fn is_entry(path: &[PathStep]) -> bool {
    matches!(path, [_, PathStep::Key(list), PathStep::Index(_)] if NAMED_LISTS.contains(&list.as_str()))
}
