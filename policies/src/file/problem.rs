//! A mistake in a policy file, with its position.

use std::fmt;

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

    pub(super) fn of_yaml(error: &yaml_serde::Error) -> Problem {
        let (line, column) = error.location().map_or((0, 0), |at| (at.line(), at.column()));
        let text = error.to_string();
        // The position is printed before the text already.
        let text = text.rsplit_once(" at line ").map_or(text.as_str(), |(text, _)| text);
        Problem { line, column, path: String::new(), text: text.to_owned(), hint: None }
    }
}
