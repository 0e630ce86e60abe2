//! Reads a policy file. The result is a [`Policy`], or a list of all problems in the file.
//!
//! [`saved`] removes what editors add to a file. [`read`] finds unknown keys and invalid values. [`check`] finds
//! entries that make no sense. Each problem has a line and a column, and one call reports all of them.

mod check;
mod diff;
mod document;
mod locate;
mod quotas;
mod read;
mod resolve;
mod saved;
mod schema;

use std::fmt;

use crate::Policy;
pub use diff::{Difference, diff};
pub use document::{
    Allowed, CodelSpec, Distinguisher, Document, Hard, LevelSpec, Mode, NamespaceSpec, OnLimit, QuotaSpec, RuleSpec,
    Scope, Segment, Spec,
};
pub use quotas::{QUOTAS_MAX, quotas_from_json, quotas_to_json};
pub use saved::{clean, decode, stray_fence};
pub use schema::SCHEMA;

/// A valid policy file.
#[derive(Debug)]
pub struct LoadedPolicy {
    pub policy: Policy,
    /// Problems that are allowed, but probably not intended.
    pub warnings: Vec<Problem>,
    /// The content of the file.
    pub document: Document,
}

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

/// Maximum size of a file.
pub const FILE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of reported problems. To find the position of each, the file has to be read again.
const FINDINGS_MAX: usize = 50;

/// Reads and checks a policy file.
pub fn load(text: &str) -> Result<LoadedPolicy, Vec<Problem>> {
    if text.len() > FILE_BYTES_MAX {
        return Err(vec![Problem::whole(format!("the file has more than {FILE_BYTES_MAX} bytes"))]);
    }
    let text = &*saved::clean(text).map_err(|problem| vec![problem])?;
    let mut reading = read::read(text).map_err(|problem| vec![stray_fence(text).unwrap_or(problem)])?;
    let mut problems = std::mem::take(&mut reading.problems);
    let Some(document) = reading.document.take() else { return Err(problems) };
    let findings = check::check(&document.spec);
    let located = |findings: Vec<check::Finding>| -> Vec<Problem> {
        findings.into_iter().take(FINDINGS_MAX).map(|finding| finding.locate(text)).collect()
    };
    let errors = findings.errors.into_iter().filter(|finding| !reading.is_uncertain(&finding.path)).collect();
    problems.extend(located(errors));
    if !problems.is_empty() {
        return Err(problems);
    }
    Ok(LoadedPolicy { policy: resolve::policy(&document), warnings: located(findings.warnings), document })
}

impl Problem {
    fn whole(text: String) -> Problem {
        Problem { line: 1, column: 1, path: String::new(), text, hint: None }
    }

    fn of_yaml(error: &yaml_serde::Error) -> Problem {
        let (line, column) = error.location().map_or((0, 0), |at| (at.line(), at.column()));
        let text = error.to_string();
        // The position is printed before the text already.
        let text = text.rsplit_once(" at line ").map_or(text.as_str(), |(text, _)| text);
        Problem { line, column, path: String::new(), text: text.to_owned(), hint: None }
    }
}

#[cfg(test)]
mod tests;
