//! Names the parts of a policy that a replay predicts only roughly.

use crate::{Policy, Recording, Scope, recording::RecordedOutcome};

/// A note for each such part.
pub(super) fn notes(recording: &Recording, policy: &Policy) -> Vec<String> {
    let shared = policy.rules.iter().filter(|rule| rule.scope == Scope::Cluster);
    let mut notes: Vec<String> = shared
        .map(|rule| {
            format!(
                "rule {}: its rates apply to all gateways together, but only this gateway's requests are recorded",
                rule.name
            )
        })
        .collect();
    if policy.quotas.iter().any(|quota| quota.hard.objects.or(quota.hard.bytes).is_some()) {
        notes.push("quotas: keys that were deleted with their lease still count".to_owned());
        notes.push("quotas: writes through other gateways are not recorded".to_owned());
    }
    let outcomes = recording.requests.iter().map(|request| request.outcome);
    let refused = outcomes.filter(|outcome| matches!(outcome, RecordedOutcome::Refused { .. })).count();
    if refused > 0 && policy.has_limit(|limits| limits.concurrency.or(limits.watches).or(limits.streams).is_some()) {
        notes.push(format!(
            "concurrency, watches and streams: requests that are refused now count as ended at once: {refused}"
        ));
    }
    notes
}
