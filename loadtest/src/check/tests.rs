//! Tests of the checker: it accepts correct histories, and finds every violation that is inserted into them.

mod generated;
mod handwritten;
mod violations;

use super::*;

/// Returns the kinds of violations in a history.
fn kinds(history: &History) -> Vec<ViolationKind> {
    check(history).violations.iter().map(|violation| violation.kind).collect()
}
