//! Names the parts of a policy that a replay predicts only roughly.

use super::stand_ins::{stand_ins, was_refused_by_policy};
use crate::{Policy, Recording, Scope};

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
    if policy.has_limit(|limits| limits.concurrency.or(limits.watches).or(limits.streams).is_some()) {
        let refused = recording.requests.iter().filter(|request| was_refused_by_policy(recording, request)).count();
        let estimated = stand_ins(recording).len();
        if estimated > 0 {
            notes.push(format!(
                "concurrency: requests that are refused now take as long as similar ones that were answered: {estimated}"
            ));
        }
        if refused > estimated {
            notes.push(format!(
                "concurrency, watches and streams: streams that are refused now, and refused requests without a similar \
                 answered one, count as ended at once: {}",
                refused - estimated
            ));
        }
    }
    notes
}
