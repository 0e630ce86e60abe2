//! A mistake in a policy file, with its position.

use std::fmt;

use super::locate::{locate_control_character, locate_repeated_key, locate_second_document};

/// A problem in a file, with its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Counted from 1; 0 if the position is unknown.
    pub line: usize,
    pub column: usize,
    /// The path in the document, such as `spec.flowRules[2].limits`. It is empty for the whole document.
    pub path: String,
    pub text: String,
    /// A suggestion how to solve the problem.
    pub hint: Option<String>,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}, column {}: ", self.line, self.column)?;
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path)?;
        }
        f.write_str(&self.text)
    }
}

/// Maximum number of reported problems. To find the position of each, the file has to be read again.
pub(super) const FINDINGS_MAX: usize = 50;

impl Problem {
    pub(super) fn whole(text: String) -> Problem {
        Problem { line: 1, column: 1, path: String::new(), text, hint: None }
    }

    /// Describes why `file` is not one YAML document. For some errors, the parser has no position or a wrong one.
    pub(super) fn of_yaml(error: &yaml_serde::Error, file: &str) -> Problem {
        let text = error.to_string();
        // The position is printed before the text already.
        let text = text.rsplit_once(" at line ").map_or(text.as_str(), |(text, _)| text);
        let (text, position) = if text.contains("duplicate entry") {
            (text, locate_repeated_key(file))
        } else if text.contains("more than one document") {
            ("a second document begins here, but a file has one policy", locate_second_document(file))
        } else if text.starts_with("control characters") {
            ("control characters are not allowed", locate_control_character(file))
        } else {
            (text, None)
        };
        let (line, column) = position.or_else(|| error.location().map(|at| (at.line(), at.column()))).unwrap_or((0, 0));
        Problem { line, column, path: String::new(), text: text.to_owned(), hint: None }
    }
}
