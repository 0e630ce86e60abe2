//! Reads the configuration file, YAML or JSON, into a tree, and the tree into a table's settings.
//!
//! The file means the same as in etcd: the case of keys does not matter, the last of two equal keys wins, `yes` is a
//! boolean, and `null` sets nothing. A current key wins over its older name. A derived struct could not do the first
//! two, so there is a tree.

use std::{fmt, io, path::Path};

use forebay_policies::file::{Problem, clean, decode, stray_fence};
use serde::{
    Deserialize, Deserializer,
    de::{EnumAccess, IgnoredAny, MapAccess, SeqAccess, VariantAccess as _, Visitor},
};

use super::{
    Notice, go,
    table::{Flag, Replacement, Slot},
};
use crate::{logging::Level, restart, suggest};

/// A value in the file. Numbers stay text, because each setting parses its own.
#[derive(Clone, Debug, PartialEq)]
pub enum Node {
    Null,
    Bool(bool),
    Number(String),
    Text(String),
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
}

/// The outcome of applying a file.
#[derive(Debug, Default)]
pub struct FileOutcome {
    /// Indexes of the flags that the file sets.
    pub set: Vec<usize>,
    /// Keys that no flag has, each with the key that was probably meant.
    pub unknown: Vec<(String, Option<&'static str>)>,
    /// Keys with an invalid value, each as a sentence that begins with the key.
    pub wrong: Vec<String>,
    /// Keys of older releases with an invalid value. etcd 3.7 ignores these keys, so they must not prevent a start.
    pub ignored: Vec<String>,
    /// Warnings about values that are valid, but probably not meant.
    pub warnings: Vec<Notice>,
}

/// Reads and parses a file. Errors of the operating system have the same text as in Go.
pub fn read(path: &Path) -> Result<Node, String> {
    // A pipe would now be empty, and a member with the default settings would found a new cluster.
    if restart::has_happened() && path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        let text = "cannot be read again after the restart for a snapshot, because it is not a regular file";
        return Err(format!("{}: {text}; start the member again", path.display()));
    }
    let bytes = std::fs::read(path).map_err(|error| {
        let verb = if error.kind() == io::ErrorKind::IsADirectory { "read" } else { "open" };
        format!("{verb} {}: {}", path.display(), os_text(&error))
    })?;
    let node = match yaml_serde::from_slice(&bytes) {
        // A file that etcd can read is never changed, so that it means the same here.
        Ok(node @ (Node::Map(_) | Node::Null)) => node,
        _ => parse_cleaned(&bytes).map_err(|error| format!("{}: {error}", path.display()))?,
    };
    match node {
        Node::Map(_) => Ok(node),
        Node::Null => Ok(Node::Map(Vec::new())),
        other => Err(format!("{}: must be a map of keys and values, not {}", path.display(), other.describe())),
    }
}

/// Parses a file without what editors and web pages add to it, such as Markdown fences, tabs and non-breaking spaces.
fn parse_cleaned(bytes: &[u8]) -> Result<Node, String> {
    let described = |problem: Problem| match &problem.hint {
        Some(hint) => format!("{problem}; {hint}"),
        None => problem.to_string(),
    };
    let text = decode(bytes).map_err(described)?;
    let text = clean(&text).map_err(described)?;
    yaml_serde::from_str(&text).map_err(|error| stray_fence(&text).map_or_else(|| error.to_string(), described))
}

/// Returns the text of an I/O error as Go writes it: in lower case, without the error number.
pub fn os_text(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or(&text);
    let mut chars = text.chars();
    chars.next().map(|first| first.to_lowercase().chain(chars).collect()).unwrap_or_default()
}

/// Fills `settings` from the tree. Reports all invalid values, not only the first.
pub fn apply<S>(flags: &[Flag<S>], settings: &mut S, tree: &Node, own_file: bool) -> FileOutcome {
    let mut applied = FileOutcome::default();
    walk(tree, "", &mut |path, node| {
        let found = flags.iter().enumerate().find(|(_, flag)| {
            // A flag without a key cannot be set in the file, not even by its name.
            flag.key.is_some_and(|key| key.eq_ignore_ascii_case(path))
        });
        if let Some((index, flag)) = found {
            let is_replaced =
                applied.set.iter().any(|set| flag.replacement == Some(Replacement::Flag(flags[*set].name)));
            if *node == Node::Null || is_replaced {
                return true;
            }
            let outcome = match (flag.slot, node) {
                (Slot::Text(_), Node::Number(size)) if flag.is_lenient => flag.slot.set(settings, size),
                _ => flag.slot.set_node(settings, node, own_file || flag.is_lenient),
            };
            if let (Slot::Duration(_), Node::Number(number)) = (flag.slot, node)
                && go::parse_int(number).is_ok_and(|nanoseconds| (1..100_000).contains(&nanoseconds))
            {
                let text =
                    "this duration is very short, because a number alone means nanoseconds; 1000000000 is a second";
                applied.warnings.push(Notice::new(Level::Warn, text).with("key", path).with("value", number));
            }
            let may_ignore = flag.may_be_invalid() && !own_file;
            match outcome {
                Ok(()) => applied.set.push(index),
                Err(reason) if may_ignore => applied.ignored.push(format!("{path}: {reason}")),
                Err(reason) => applied.wrong.push(format!("{path}: {reason}")),
            }
            return true;
        }
        let inner = format!("{}.", path.to_ascii_lowercase());
        if flags.iter().any(|flag| flag.key.is_some_and(|key| key.starts_with(&inner))) {
            return match node {
                Node::Map(_) => false,
                Node::Null => true,
                other => {
                    applied.wrong.push(format!("{path}: must be a map of keys and values, not {}", other.describe()));
                    true
                }
            };
        }
        let known = flags.iter().filter(|flag| flag.replacement.is_none()).filter_map(|flag| flag.key);
        let key_of_flag = flags.iter().find(|flag| flag.name == path).and_then(|flag| flag.key);
        applied.unknown.push((path.to_owned(), key_of_flag.or_else(|| suggest::nearest(path, known))));
        true
    });
    applied
}

/// Visits the entries of a map. If `visit` returns false, the entry's own entries are visited too.
fn walk(tree: &Node, prefix: &str, visit: &mut impl FnMut(&str, &Node) -> bool) {
    let Node::Map(entries) = tree else { return };
    for (at, (key, node)) in entries.iter().enumerate() {
        if entries[at + 1..].iter().any(|(later, _)| later == key) {
            continue; // The last of equal keys wins.
        }
        let path = format!("{prefix}{key}");
        if !visit(&path, node) {
            walk(node, &format!("{path}."), visit);
        }
    }
}

impl Node {
    /// Removes the entries of a map whose keys are selected.
    pub fn remove(&mut self, is_selected: impl Fn(&str) -> bool) {
        if let Node::Map(entries) = self {
            entries.retain(|(key, _)| !is_selected(key));
        }
    }

    /// Reads a boolean. Like etcd, it accepts the additional words of YAML 1.1.
    pub fn as_bool(&self) -> Option<bool> {
        match self {
            Node::Bool(value) => Some(*value),
            Node::Text(text) => match text.as_str() {
                "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => Some(true),
                "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => Some(false),
                _ => None,
            },
            _ => None,
        }
    }

    pub fn describe(&self) -> String {
        match self {
            Node::Null => "nothing".to_owned(),
            Node::Bool(value) => value.to_string(),
            Node::Number(number) => format!("the number {number}"),
            Node::Text(text) => format!("the string {}", super::go::quote(text)),
            Node::List(_) => "a list".to_owned(),
            Node::Map(_) => "keys and values".to_owned(),
        }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Node, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_none<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Node, D::Error> {
        deserializer.deserialize_any(self)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Node, E> {
        Ok(Node::Number(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Node, E> {
        Ok(Node::Number(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Node, E> {
        // Whole numbers are printed without a point, because etcd accepts `1e10` as an integer.
        Ok(Node::Number(value.to_string()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Node, E> {
        Ok(Node::Text(value.to_owned()))
    }

    /// Reads a value with a tag, such as `!unsafe text`. As in etcd, the tag is ignored.
    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<Node, A::Error> {
        tagged.variant::<IgnoredAny>()?.1.newtype_variant()
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Node, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element()? {
            items.push(item);
        }
        Ok(Node::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let mut entries = Vec::new();
        while let Some((key, value)) = map.next_entry::<Node, Node>()? {
            let key = match key {
                Node::Text(text) | Node::Number(text) => text,
                Node::Bool(value) => value.to_string(),
                other => return Err(serde::de::Error::custom(format!("a key cannot be {}", other.describe()))),
            };
            match value {
                // A merge key stands for the entries of other maps. The first map of a list wins.
                Node::Map(merged) if key == "<<" => entries.extend(merged),
                Node::List(maps) if key == "<<" => {
                    for map in maps.into_iter().rev() {
                        let Node::Map(merged) = map else { return Err(serde::de::Error::custom("<< must name maps")) };
                        entries.extend(merged);
                    }
                }
                value => entries.push((key, value)),
            }
        }
        Ok(Node::Map(entries))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Node {
        yaml_serde::from_str(text).unwrap_or_else(|error| panic!("{text:?}: {error}"))
    }

    #[test]
    fn merge_keys_add_the_entries_of_other_maps() {
        let tree = parse("a: &a {x: 1, y: 1}\nb: &b {y: 2, z: 2}\nc: {<<: [*a, *b], x: 3}\nd: {<<: *b}");
        let mut found = Vec::new();
        walk(&tree, "", &mut |path, node| {
            let Node::Number(number) = node else { return false };
            found.push(format!("{path}={number}"));
            true
        });
        assert_eq!(found[4..], ["c.z=2", "c.y=1", "c.x=3", "d.y=2", "d.z=2"]);
    }

    #[test]
    fn yaml_and_json_give_the_same_tree() {
        let tree = parse("a: 1\nb: {c: [x, true]}\nd: ~\n");
        assert_eq!(tree, parse(r#"{"a": 1, "b": {"c": ["x", true]}, "d": null}"#));
        assert_eq!(
            parse("a: 1e10\nb: 0x64\nc: 1.5"),
            Node::Map(vec![
                ("a".into(), Node::Number("10000000000".into())),
                ("b".into(), Node::Number("100".into())),
                ("c".into(), Node::Number("1.5".into())),
            ])
        );
    }

    #[test]
    fn tags_are_ignored() {
        assert_eq!(parse("a: !unsafe b\nc: !section {d: !list [e]}"), parse("a: b\nc: {d: [e]}"));
    }

    #[test]
    fn anchors_merge_into_values() {
        assert_eq!(
            parse("name: &a b\nwal-dir: *a\n"),
            Node::Map(vec![("name".into(), Node::Text("b".into())), ("wal-dir".into(), Node::Text("b".into()))])
        );
    }

    #[test]
    fn the_last_of_equal_keys_counts() {
        let mut seen = Vec::new();
        walk(&parse("a: 1\nb: 2\na: 3\n"), "", &mut |path, node| {
            seen.push((path.to_owned(), node.describe()));
            true
        });
        assert_eq!(seen, [("b".into(), "the number 2".into()), ("a".into(), "the number 3".to_owned())]);
    }

    #[test]
    fn a_file_that_is_no_map_is_refused() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("c.yaml");
        std::fs::write(&path, "- a\n- b\n").expect("writable");
        assert!(read(&path).is_err_and(|error| error.ends_with("must be a map of keys and values, not a list")));
        std::fs::write(&path, "").expect("writable");
        assert_eq!(read(&path), Ok(Node::Map(Vec::new())));
        assert_eq!(
            read(Path::new("/nonexistent.yaml")),
            Err("open /nonexistent.yaml: no such file or directory".into())
        );
        assert_eq!(read(dir.path()), Err(format!("read {}: is a directory", dir.path().display())));
    }

    #[test]
    fn additions_of_editors_are_removed_or_named_and_valid_files_keep_their_meaning() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("c.yaml");
        let read = |text: &str| {
            std::fs::write(&path, text).expect("writable");
            read(&path)
        };
        for text in ["```yaml\na:\n  b: 1\n```\n", "a:\n\tb: 1\n", "a:\u{a0}{b:\u{a0}1}\n"] {
            assert_eq!(read(text), Ok(parse("a: {b: 1}")), "{text:?}");
        }
        assert_eq!(read("a: x\u{a0}y\n"), Ok(parse("a: 'x\u{a0}y'")));
        assert!(
            read("a:\n  b: 1\n\tc: 2\n")
                .is_err_and(|error| error.contains("line 3, column 1: this line is indented with a tab"))
        );
        assert!(read("Use this:\n```\na: 1\n```\n").is_err_and(|error| error.contains("Markdown fence")));
    }
}
