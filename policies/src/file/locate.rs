//! Finds the position of a node in a file.
//!
//! `yaml_serde` reports positions only for errors, so the text is read again as a stream of events.

use std::collections::HashSet;

use saphyr_parser::{Event, Marker, Parser};

/// A step of a path in a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PathStep {
    Key(String),
    Index(usize),
}

/// Line and column of a node, counted from 1. If the node has a key, it is the position of the key. Returns `None` if
/// there is no such node.
pub(super) fn locate(text: &str, path: &[PathStep]) -> Option<(usize, usize)> {
    find(text, path).map(|(key, _)| position(key))
}

/// Line and column of a value, counted from 1.
pub(super) fn locate_value(text: &str, path: &[PathStep]) -> Option<(usize, usize)> {
    find(text, path).map(|(_, value)| position(value))
}

/// Line and column at which a second document begins.
pub(super) fn locate_second_document(text: &str) -> Option<(usize, usize)> {
    events(text).filter(|(event, _)| matches!(event, Event::DocumentStart(_))).nth(1).map(|(_, start)| position(start))
}

/// Line and column of the first key that its mapping already has.
pub(super) fn locate_repeated_key(text: &str) -> Option<(usize, usize)> {
    // For each open collection: its keys if it is a mapping, and the number of its nodes so far.
    let mut open: Vec<(Option<HashSet<_>>, usize)> = Vec::new();
    for (event, start) in events(text) {
        if matches!(event, Event::MappingEnd | Event::SequenceEnd) {
            open.pop();
            continue;
        }
        if let Some((Some(keys), nodes)) = open.last_mut() {
            if let Event::Scalar(key, ..) = &event
                && nodes.is_multiple_of(2)
                && !keys.insert(key.clone())
            {
                return Some(position(start));
            }
            *nodes += 1;
        }
        match event {
            Event::MappingStart(..) => open.push((Some(HashSet::new()), 0)),
            Event::SequenceStart(..) => open.push((None, 0)),
            _ => {}
        }
    }
    None
}

/// Line and column of the first character that YAML does not allow.
pub(super) fn locate_control_character(text: &str) -> Option<(usize, usize)> {
    let is_forbidden = |c: char| c.is_control() && !matches!(c, '\t' | '\r' | '\u{85}');
    text.lines().zip(1..).find_map(|(line, number)| Some((number, 1 + line.chars().position(is_forbidden)?)))
}

/// The events of a text up to its first error, and where each begins.
fn events(text: &str) -> impl Iterator<Item = (Event<'_>, Marker)> {
    Parser::new_from_str(text).map_while(Result::ok).map(|(event, span)| (event, span.start))
}

fn position(marker: Marker) -> (usize, usize) {
    (marker.line(), marker.col() + 1)
}

/// Returns where the node's key and its value begin. A path that leads through an alias ends at the alias.
fn find(text: &str, path: &[PathStep]) -> Option<(Marker, Marker)> {
    // The first two events begin the stream and the document.
    let mut events = events(text).skip(2);
    let (mut node, mut start) = events.next()?;
    let mut key_start = start;
    for step in path {
        match (&node, step) {
            (Event::Alias(_), _) => break,
            (Event::MappingStart(..), PathStep::Key(wanted)) => loop {
                let key;
                (key, key_start) = events.next()?;
                skip_node(&key, &mut events)?;
                (node, start) = events.next()?;
                if matches!(key, Event::Scalar(name, ..) if name == *wanted) {
                    break;
                }
                skip_node(&node, &mut events)?;
            },
            (Event::SequenceStart(..), PathStep::Index(index)) => {
                for _ in 0..*index {
                    skip_node(&events.next()?.0, &mut events)?;
                }
                (node, start) = events.next().filter(|(event, _)| *event != Event::SequenceEnd)?;
                key_start = start;
            }
            _ => return None,
        }
    }
    Some((key_start, start))
}

/// Skips the rest of the node that begins with `first`. Returns `None` if `first` ends a collection instead.
fn skip_node<'t>(first: &Event<'t>, events: &mut impl Iterator<Item = (Event<'t>, Marker)>) -> Option<()> {
    let depth_after = |depth: usize, event: &Event| match event {
        Event::MappingStart(..) | Event::SequenceStart(..) => Some(depth + 1),
        Event::MappingEnd | Event::SequenceEnd => depth.checked_sub(1),
        _ => Some(depth),
    };
    let mut depth = depth_after(0, first)?;
    while depth > 0 {
        depth = depth_after(depth, &events.next()?.0)?;
    }
    Some(())
}

/// Formats a path, such as `spec.flowRules[2].limits`.
pub(super) fn write_path(path: &[PathStep]) -> String {
    let mut written = String::new();
    for step in path {
        match step {
            PathStep::Key(key) => {
                if !written.is_empty() {
                    written.push('.');
                }
                written.push_str(key);
            }
            PathStep::Index(index) => written.push_str(&format!("[{index}]")),
        }
    }
    written
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> Vec<PathStep> {
        text.split('.')
            .map(|step| step.parse().map_or_else(|_| PathStep::Key(step.to_owned()), PathStep::Index))
            .collect()
    }

    #[test]
    fn nodes_are_located_by_their_path() {
        let text = "a: 1\nb:\n  - c: x\n    d: [1, {e: 2}]\n  - 7\nf: null\n";
        for (steps, place) in [
            ("a", Some((1, 1))),
            ("b.0", Some((3, 5))),
            ("b.0.d", Some((4, 5))),
            ("b.0.d.1.e", Some((4, 13))),
            ("b.1", Some((5, 5))),
            ("f", Some((6, 1))),
            ("b.2", None),
            ("b.0.x", None),
            ("a.x", None),
        ] {
            assert_eq!(locate(text, &path(steps)), place, "{steps}");
        }
        assert_eq!(locate_value(text, &path("b.0.d")), Some((4, 8)));
        assert_eq!(locate("a: &x {b: 1}\nc: *x\n", &path("c.b")), Some((2, 1)));
        assert_eq!(write_path(&path("spec.flowRules.2.limits")), "spec.flowRules[2].limits");
    }
}
