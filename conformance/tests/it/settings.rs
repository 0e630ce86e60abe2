//! Environment variables that make tests run longer, or with other random numbers.

/// Returns the number in an environment variable, if it is set.
pub(crate) fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name}={text} is no number")))
}

/// Returns `$SEED`, or 1.
pub(crate) fn seed() -> u64 {
    setting("SEED").unwrap_or(1)
}

/// Returns the seeds to run: `$SEED` alone, or the first `$SEEDS`.
pub(crate) fn seeds(default_count: u64) -> Vec<u64> {
    setting("SEED").map_or_else(|| (1..=setting("SEEDS").unwrap_or(default_count)).collect(), |seed| vec![seed])
}

/// Returns `$CYCLES`, the number of times that a fault is repeated.
pub(crate) fn cycles(default: u64) -> usize {
    usize::try_from(setting("CYCLES").unwrap_or(default)).expect("a count fits")
}
