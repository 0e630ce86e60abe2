//! Checks if one match covers another.

use std::collections::HashSet;

use crate::{Match, Rpc, Subject};

/// The requests of a match, in a form that can be searched. A rule may list thousands of subjects or prefixes.
pub(super) struct Coverage<'a> {
    matches: &'a Match,
    subjects: HashSet<&'a Subject>,
    keys: PrefixSet<'a>,
    touching: PrefixSet<'a>,
}

impl Coverage<'_> {
    pub(super) fn of(matches: &Match) -> Coverage<'_> {
        let (keys, touching) = (PrefixSet::new(&matches.keys), PrefixSet::new(&matches.touching));
        Coverage { matches, subjects: matches.subjects.iter().collect(), keys, touching }
    }

    /// Returns true if this match holds for every request that `inner` holds for. It may return false in unclear
    /// cases, but never a wrong true.
    pub(super) fn covers(&self, inner: &Match) -> bool {
        let outer = self.matches;
        outer.min_objects.map_or(0, |least| least.0) <= inner.min_objects.map_or(0, |least| least.0)
            && outer.min_bytes.map_or(0, |least| least.0) <= inner.min_bytes.map_or(0, |least| least.0)
            && covers_rpcs(&outer.rpcs, &inner.rpcs)
            && self.covers_subjects(&inner.subjects)
            && self.keys.covers(&inner.keys)
            // Keys under a prefix also touch it. A request that touches a prefix also touches every shorter one.
            && (self.touching.covers(&inner.keys) || self.touching.covers(&inner.touching))
    }

    fn covers_subjects(&self, inner: &[Subject]) -> bool {
        let all = self.subjects.is_empty() || self.subjects.contains(&Subject::Everybody);
        all || !inner.is_empty() && inner.iter().all(|subject| self.subjects.contains(subject))
    }
}

fn covers_rpcs(outer: &[Rpc], inner: &[Rpc]) -> bool {
    outer.is_empty() || !inner.is_empty() && inner.iter().all(|rpc| outer.contains(rpc))
}

/// Sorted prefixes, of which none begins with another. An empty set stands for all keys, as in a match.
struct PrefixSet<'a>(Vec<&'a str>);

impl PrefixSet<'_> {
    fn new(prefixes: &[String]) -> PrefixSet<'_> {
        let mut sorted: Vec<&str> = prefixes.iter().map(String::as_str).collect();
        sorted.sort_unstable();
        sorted.dedup_by(|later, earlier| later.starts_with(*earlier));
        PrefixSet(sorted)
    }

    fn covers(&self, inner: &[String]) -> bool {
        let is_under_one = |key: &String| {
            let before = &self.0[..self.0.partition_point(|prefix| *prefix <= key.as_str())];
            before.last().is_some_and(|prefix| key.starts_with(prefix))
        };
        self.0.is_empty() || !inner.is_empty() && inner.iter().all(is_under_one)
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
            prop_assert_eq!(PrefixSet::new(&prefixes).covers(&[key]), is_covered);
        }
    }
}
