//! Removes characters that editors, browsers and chat programs add to a YAML file.
//!
//! The line numbers do not change, so that problems are reported with their positions in the original file.

use std::borrow::Cow;

use serde::de::IgnoredAny;

use super::problem::Problem;

/// The replacement for a tab in an indentation. Two columns are enough for the list items of YAML.
const TAB: &str = "  ";

/// Decodes a file from UTF-8, or from UTF-16 with a byte order mark, which Windows uses.
pub fn decode(bytes: &[u8]) -> Result<String, Problem> {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes[2..].as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16(&units)
            .map_err(|_| Problem::whole("the file is invalid UTF-16; save it as UTF-8".to_owned()))
    };
    match bytes {
        [0xff, 0xfe, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] => utf16(u16::from_be_bytes),
        _ => match std::str::from_utf8(bytes) {
            Ok(text) => Ok(text.to_owned()),
            Err(error) => {
                let before = &bytes[..error.valid_up_to()];
                let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
                let column = 1 + before.iter().rev().take_while(|byte| **byte != b'\n').count();
                let text = "this character is not valid UTF-8; save the file as UTF-8".to_owned();
                Err(Problem { line, column, path: String::new(), text, hint: None })
            }
        },
    }
}

/// Removes byte order marks, Markdown fences, non-breaking spaces outside quotes, tabs in indentations, and a final
/// `---`.
pub fn clean(text: &str) -> Result<Cow<'_, str>, Problem> {
    let is_fenced = text.trim_start_matches('\u{feff}').trim_start().starts_with("```");
    if !is_fenced && !text.contains(|c: char| c == '\t' || is_invisible(c) || is_wide_space(c)) {
        return Ok(Cow::Borrowed(without_empty_documents(text)));
    }
    let mut lines: Vec<String> = text.split('\n').map(without_odd_spaces).collect();
    if is_fenced {
        let is_written = |line: &String| !line.trim().is_empty();
        let first = lines.iter().position(is_written).expect("invariant: the fence is a line");
        lines[first].clear();
        if let Some(last) = lines.iter().rposition(is_written).filter(|last| lines[*last].trim() == "```") {
            lines[last].clear();
        }
    }
    // YAML allows tabs in lists and texts that continue on the next line.
    if yaml_serde::from_str::<IgnoredAny>(without_empty_documents(&lines.join("\n"))).is_err() {
        indent_with_spaces(&mut lines)?;
    }
    Ok(Cow::Owned(without_empty_documents(&lines.join("\n")).to_owned()))
}

/// Removes the separators at the end of a file. Templates leave them there, and each begins an empty document.
fn without_empty_documents(text: &str) -> &str {
    let (mut start, mut end) = (text.len(), text.len());
    for line in text.split_inclusive('\n').rev() {
        start -= line.len();
        if line.trim_end() == "---" {
            end = start;
        } else if !is_blank(line) {
            break;
        }
    }
    &text[..end]
}

/// Returns true if a line has at most a comment.
fn is_blank(line: &str) -> bool {
    matches!(line.trim().as_bytes(), [] | [b'#', ..])
}

/// Reports a Markdown fence that [`clean`] has left, as the cause of a syntax error. The text around a fence is not
/// dropped, because it may be a part of the file.
pub fn stray_fence(text: &str) -> Option<Problem> {
    let line = 1 + text.lines().position(|line| line.trim_start().starts_with("```"))?;
    let text = "this line is a Markdown fence, and the file has text outside the fences".to_owned();
    let hint = Some("keep only the YAML between the fences".to_owned());
    Some(Problem { line, column: 1, path: String::new(), text, hint })
}

/// Returns true for characters without a width.
fn is_invisible(c: char) -> bool {
    matches!(c, '\u{feff}' | '\u{200b}')
}

/// Returns true for spaces that YAML treats as letters.
fn is_wide_space(c: char) -> bool {
    matches!(c, '\u{a0}' | '\u{2007}' | '\u{202f}')
}

fn without_odd_spaces(line: &str) -> String {
    let mut quote = None;
    let mut before = ' ';
    let mut written = String::with_capacity(line.len());
    for c in line.chars() {
        let c = if quote.is_none() && is_wide_space(c) { ' ' } else { c };
        if quote.is_none() && is_invisible(c) {
            continue;
        }
        match quote {
            Some(open) if c == open => quote = None,
            // After a letter or digit, this is an apostrophe.
            None if matches!(c, '"' | '\'') && !before.is_alphanumeric() => quote = Some(c),
            _ => {}
        }
        before = c;
        written.push(c);
    }
    written
}

/// Replaces tabs by spaces. The width of a tab is not defined, so this works only if every indented line uses tabs.
fn indent_with_spaces(lines: &mut [String]) -> Result<(), Problem> {
    let indentation = |line: &str| line.len() - line.trim_start_matches([' ', '\t']).len();
    let indented = || lines.iter().enumerate().filter(|(_, line)| !is_blank(line) && indentation(line) > 0);
    let Some((tabbed, _)) = indented().find(|(_, line)| line[..indentation(line)].contains('\t')) else {
        return Ok(());
    };
    if indented().any(|(_, line)| line[..indentation(line)].contains(' ')) {
        let text = "this line is indented with a tab, and others with spaces".to_owned();
        let hint = Some("indent with spaces only".to_owned());
        return Err(Problem { line: tabbed + 1, column: 1, path: String::new(), text, hint });
    }
    for line in lines {
        let end = indentation(line);
        line.replace_range(..end, &TAB.repeat(end));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn text_without_additions_is_borrowed() {
        assert_matches!(clean("a:\r\n  b: [1]\r\n"), Ok(Cow::Borrowed(_)));
    }

    #[test]
    fn additions_of_editors_and_web_pages_disappear_and_lines_keep_their_numbers() {
        for (saved, meant) in [
            ("\u{feff}a: 1\n", "a: 1\n"),
            ("\n```yaml\na: 1\n```\n", "\n\na: 1\n\n"),
            ("a:\n\u{a0}\u{a0}b:\u{a0}1 # it's\u{a0}so\n", "a:\n  b: 1 # it's so\n"),
            ("a: 'x\u{a0}y'\u{a0}\nb: \"\u{200b}\"\n", "a: 'x\u{a0}y' \nb: \"\u{200b}\"\n"),
            ("a:\n\t- b: 1\n\t\tc: 2\n# x\n", "a:\n  - b: 1\n    c: 2\n# x\n"),
        ] {
            assert_eq!(clean(saved).as_deref(), Ok(meant), "{saved:?}");
        }
    }

    #[test]
    fn a_tab_among_spaces_is_refused_with_its_line() {
        let problem = clean("a:\n  b: 1\n\tc: 2\n").expect_err("ambiguous");
        assert_eq!((problem.line, problem.hint.as_deref()), (3, Some("indent with spaces only")));
    }

    #[test]
    fn windows_encodings_are_read_and_others_are_refused_with_a_position() {
        let utf16: Vec<u8> = "\u{feff}a: ü".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(decode(&utf16).as_deref(), Ok("a: ü"));
        assert_eq!(decode("a: ü".as_bytes()).as_deref(), Ok("a: ü"));
        let latin1 = decode(b"a: 1\nb: \xfc").expect_err("not UTF-8");
        assert_eq!((latin1.line, latin1.column), (2, 4));
    }

    #[test]
    fn prose_around_a_fence_is_named_as_the_cause() {
        for (text, line) in [("Use this:\n```yaml\na: 1\n```\n", 2), ("```yaml\na: 1\n```\nThat is all.\n", 3)] {
            let problems = crate::file::load(text).expect_err(text);
            assert!(problems[0].line == line && problems[0].text.contains("Markdown fence"), "{problems:?}");
        }
    }
}
