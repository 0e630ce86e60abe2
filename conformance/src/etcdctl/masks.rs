//! Removes the parts of etcdctl's output that depend on the run and not on the server.

use crate::outcome::Names;

/// Fields whose numbers differ in every run: sizes, indexes, times and remaining TTLs.
const FIELDS: [&str; 17] = [
    "dbSize",
    "dbSizeInUse",
    "DBSize",
    "DBSizeInUse",
    "raftIndex",
    "RaftIndex",
    "raftAppliedIndex",
    "RaftAppliedIndex",
    "RaftTerm",
    "raft_term",
    "raftTerm",
    "ttl",
    "TTL",
    "remaining",
    "totalSize",
    "Size",
    // "received message larger than max (28 vs. 10)": the size depends on the length of the IDs in the message.
    "max",
];

/// Returns the lines of the output, with names for the values of this run. Spaces and lines of tables are removed,
/// because the width of a column depends on the replaced values. `numbers` masks all numbers.
pub(super) fn mask(names: &Names, text: &str, numbers: bool) -> Vec<String> {
    text.lines()
        // Skip etcdctl's own log, and the lines of tables.
        .filter(|line| !line.starts_with("{\"level\"") && !line.starts_with(['+', '┌', '├', '└']))
        .map(|line| mask_line(&names.in_text(line), numbers))
        .collect()
}

/// Returns the lines of the output, each with its line end. Only the values of this run are replaced. The width of
/// table columns is ignored, because it depends on these values. etcdctl's own log is removed, and so are the errors
/// that `stty` prints when etcdctl runs it without a terminal.
pub(super) fn mask_exactly(names: &Names, text: &str, numbers: bool) -> Vec<String> {
    let lines =
        text.split_inclusive('\n').filter(|line| !line.starts_with("{\"level\"") && !line.starts_with("stty: "));
    lines.map(|line| mask_pieces(&without_width(&names.in_text(line)), numbers)).collect()
}

/// In a line of a table, replaces repeated spaces and border characters by one. Other lines stay unchanged.
fn without_width(line: &str) -> String {
    if !line.starts_with(['+', '|', '┌', '├', '└', '│']) {
        return line.to_owned();
    }
    let mut narrow: Vec<char> = line.chars().collect();
    narrow.dedup_by(|next, last| next == last && matches!(next, ' ' | '-' | '─'));
    narrow.into_iter().collect()
}

fn mask_line(line: &str, numbers: bool) -> String {
    mask_pieces(&line.split_whitespace().collect::<Vec<_>>().join(" "), numbers)
}

fn mask_pieces(line: &str, numbers: bool) -> String {
    let mut words: Vec<String> = Vec::new();
    let mut field = String::new();
    let pieces = split(line);
    for (at, piece) in pieces.iter().enumerate() {
        let next = pieces.get(at + 1..at + 3).unwrap_or_default();
        let unit = matches!(next, [space, unit] if *space == " " && ["B", "kB", "MB", "GB"].contains(unit));
        let masked = if is_number(piece) && (numbers || unit || FIELDS.contains(&field.as_str())) {
            "<number>"
        } else if is_duration(piece) {
            "<duration>"
        } else if piece.len() >= 12 && piece.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            "<id>"
        } else if piece.starts_with("3.") && piece.split('.').all(|part| part.parse::<u16>().is_ok()) {
            "<version>"
        } else {
            piece
        };
        words.push(masked.to_owned());
        if is_word(piece) {
            field = (*piece).to_owned();
        }
    }
    words.concat()
}

/// Splits the line into words and separators.
fn split(line: &str) -> Vec<&str> {
    let mut pieces = Vec::new();
    let mut rest = line;
    while let Some(first) = rest.chars().next() {
        let inside = |character: char| character.is_alphanumeric() || matches!(character, '.' | '_');
        let end = match inside(first) {
            true => rest.find(|character| !inside(character)).unwrap_or(rest.len()),
            false => first.len_utf8(),
        };
        let (piece, after) = rest.split_at(end);
        pieces.push(piece);
        rest = after;
    }
    pieces
}

fn is_word(piece: &str) -> bool {
    piece.starts_with(char::is_alphabetic)
}

/// Returns true for `12`, `1.5`, and for a remaining TTL such as `99s`.
fn is_number(piece: &str) -> bool {
    let digits = piece.trim_suffix('s');
    !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.')
}

/// Returns true for `1.234567ms`, `812.5µs` and `1m2.5s`. A whole number of seconds is a TTL.
fn is_duration(piece: &str) -> bool {
    let has_unit =
        ["ns", "µs", "ms"].iter().any(|unit| piece.ends_with(unit)) || (piece.contains('.') && piece.ends_with('s'));
    has_unit && piece.starts_with(|character: char| character.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_only_values_that_differ_between_runs() {
        let mask = |line| mask_line(line, false);
        assert_eq!(
            mask(r#"{"revision":5,"raft_term":2},"dbSize":20480"#),
            r#"{"revision":5,"raft_term":<number>},"dbSize":<number>"#
        );
        assert_eq!(mask(r#""RaftIndex" : 12"#), r#""RaftIndex" : <number>"#);
        assert_eq!(
            mask("lease 694d8c1f2a3b4c5d granted with TTL(100s), remaining(99s)"),
            "lease <id> granted with TTL(<number>), remaining(<number>)"
        );
        assert_eq!(
            mask("healthy: successfully committed proposal: took = 1.5ms"),
            "healthy: successfully committed proposal: took = <duration>"
        );
        assert_eq!(mask("took 1.23s"), mask("took 850ms"));
        assert_eq!(mask("| 3.7.1 | 20 kB |   7 |"), "| <version> | <number> kB | 7 |");
    }
}
