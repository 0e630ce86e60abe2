//! Checks if one match covers another.

use crate::{Match, Rpc, Subject, subject::TextPattern};

/// The requests of a match, in a form that can be searched. A rule may list thousands of subjects or prefixes.
pub(super) struct Coverage<'a> {
    matches: &'a Match,
    subjects: PrefixSet,
    keys: PrefixSet,
    touching: PrefixSet,
}

impl Coverage<'_> {
    pub(super) fn of(matches: &Match) -> Coverage<'_> {
        let (keys, touching) = (PrefixSet::new(matches.keys.clone()), PrefixSet::new(matches.touching.clone()));
        Coverage { matches, subjects: PrefixSet::of_subjects(&matches.subjects), keys, touching }
    }

    /// Returns true if this match holds for every request that `inner` holds for. It may return false in unclear
    /// cases, but never a wrong true.
    pub(super) fn covers(&self, inner: &Coverage<'_>) -> bool {
        let (outer_match, inner_match) = (self.matches, inner.matches);
        outer_match.min_objects.map_or(0, |least| least.0) <= inner_match.min_objects.map_or(0, |least| least.0)
            && outer_match.min_bytes.map_or(0, |least| least.0) <= inner_match.min_bytes.map_or(0, |least| least.0)
            && covers_rpcs(&outer_match.rpcs, &inner_match.rpcs)
            && self.subjects.covers(&inner.subjects)
            && self.keys.covers(&inner.keys)
            // Keys under a prefix also touch it. A request that touches a prefix also touches every shorter one.
            && (self.touching.covers(&inner.keys) || self.touching.covers(&inner.touching))
    }
}

fn covers_rpcs(outer: &[Rpc], inner: &[Rpc]) -> bool {
    outer.is_empty() || !inner.is_empty() && inner.iter().all(|rpc| outer.contains(rpc))
}

/// Sorted prefixes, of which none begins with another. An empty set stands for all keys, as in a match.
pub(super) struct PrefixSet(Vec<String>);

impl PrefixSet {
    fn new(mut prefixes: Vec<String>) -> PrefixSet {
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier.as_str()));
        PrefixSet(prefixes)
    }

    /// The clients of these subjects. A subject's prefix begins with those of the subjects that cover it.
    pub(super) fn of_subjects(subjects: &[Subject]) -> PrefixSet {
        let prefix = |subject: &Subject| match subject {
            Subject::Everybody => String::new(),
            Subject::Ip(_) | Subject::Metadata(TextPattern::InNetwork(_)) => format!("network {subject}\0"),
            _ => {
                let text = subject.to_string();
                text.strip_suffix('*').map_or_else(|| format!("{text}\0"), str::to_owned)
            }
        };
        PrefixSet::new(if subjects.is_empty() { vec![String::new()] } else { subjects.iter().map(prefix).collect() })
    }

    pub(super) fn covers(&self, inner: &PrefixSet) -> bool {
        let is_under_one = |key: &String| {
            let before = &self.0[..self.0.partition_point(|prefix| prefix <= key)];
            before.last().is_some_and(|prefix| key.starts_with(prefix))
        };
        self.0.is_empty() || !inner.0.is_empty() && inner.0.iter().all(is_under_one)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_set_covers_the_keys_under_any_of_its_prefixes(
            prefixes in prop::collection::vec("[ab]{0,3}", 1..6),
            key in "[ab]{0,4}",
        ) {
            let is_covered = prefixes.iter().any(|prefix| key.starts_with(prefix));
            prop_assert_eq!(PrefixSet::new(prefixes).covers(&PrefixSet::new(vec![key])), is_covered);
        }
    }
}
