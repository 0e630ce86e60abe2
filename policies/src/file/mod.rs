//! Reads a policy file. The result is a [`Policy`], or a list of all problems in the file.
//!
//! [`cleanup`] removes what editors add to a file. [`read`] finds unknown keys and invalid values. [`check`] finds
//! entries that make no sense. Each problem has a line and a column, and one call reports all of them.

mod builtin_rules;
mod check;
mod cleanup;
mod diff;
mod document;
mod locate;
mod problem;
mod quotas;
mod read;
pub(crate) mod resolve;
mod schema;

use self::problem::FINDINGS_MAX;
pub use self::{
    cleanup::{clean, decode, stray_fence},
    diff::{Difference, diff},
    document::{
        Allowed, BuiltInRates, CATCH_ALL, CodelSpec, Distinguisher, Document, Hard, LevelSpec, Mode, NamespaceSpec,
        OnLimit, QuotaSpec, RuleSpec, Scope, Segment, Spec,
    },
    problem::Problem,
    quotas::{QUOTAS_MAX, json_has_quotas, quotas_from_json, quotas_to_json},
    schema::SCHEMA,
};
use crate::Policy;

/// A valid policy file.
#[derive(Debug)]
pub struct LoadedPolicy {
    pub policy: Policy,
    /// Problems that are allowed, but probably not intended.
    pub warnings: Vec<Problem>,
    /// The content of the file.
    pub document: Document,
}

/// Maximum size of a file.
pub const FILE_BYTES_MAX: usize = 1 << 20;

/// Reads and checks a policy file.
pub fn load(text: &str) -> Result<LoadedPolicy, Vec<Problem>> {
    if text.len() > FILE_BYTES_MAX {
        return Err(vec![Problem::whole(format!("the file has more than {FILE_BYTES_MAX} bytes"))]);
    }
    let text = &*cleanup::clean(text).map_err(|problem| vec![problem])?;
    let mut reading = read::read(text).map_err(|problem| vec![stray_fence(text).unwrap_or(problem)])?;
    let mut problems = std::mem::take(&mut reading.problems);
    let Some(document) = reading.document.take() else { return Err(problems) };
    let mut findings = check::check(&document.spec);
    findings.warn_of_empty_conditions(std::mem::take(&mut reading.empty_conditions));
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

#[cfg(test)]
mod tests;
