//! One client that sends as much as it can, among others that do not.

use std::time::Duration;

use forebay_policies::{ExpectedObjects, Policy, prefix};

use crate::model::{Load, LoadResult, gets, run};

const VICTIMS: usize = 20;

fn victims() -> Vec<Load> {
    // All together, they send a quarter of what the upstream can serve.
    (0..VICTIMS).map(|victim| gets(&format!("v{victim}"), 12.5, 0, 30)).collect()
}

/// The evaluated time span. It begins a few seconds after the heavy client, which starts at 5 s.
fn span() -> (Duration, Duration) {
    (Duration::from_secs(8), Duration::from_secs(30))
}

fn p99(results: &[LoadResult]) -> Duration {
    let mut all = LoadResult::default();
    results.iter().for_each(|result| all.answered.extend(&result.answered));
    all.latency(0.99, span().0, span().1)
}

/// Jain's fairness index of the fraction of requests that got a response. It is 1 if all clients have the same
/// fraction.
fn fairness(results: &[LoadResult]) -> f64 {
    let parts: Vec<f64> = results.iter().map(|result| result.answered.len() as f64 / result.sent as f64).collect();
    let (sum, squares) = parts.iter().fold((0.0, 0.0), |(sum, squares), part| (sum + part, squares + part * part));
    sum * sum / (parts.len() as f64 * squares)
}

/// Runs the normal clients together with a heavy one. Returns all results, those of the normal clients first. Their p99
/// latency must stay within 1.2 times of that without the heavy client, and their shares must be equal.
fn unharmed_beside(abuser: Load, seed: u64) -> Vec<LoadResult> {
    let policy = Policy::builtin();
    let alone = run(&policy, &victims(), seed);
    let mut loads = victims();
    loads.push(abuser);
    let with_abuser = run(&policy, &loads, seed);
    let (usual, now) = (p99(&alone), p99(&with_abuser[..VICTIMS]));
    let fairness = fairness(&with_abuser[..VICTIMS]);
    println!(
        "p99 alone {usual:?}, beside {now:?}; fairness {fairness:.4}; abuser {} of {}",
        with_abuser[VICTIMS].answered.len(),
        with_abuser[VICTIMS].sent
    );
    assert!(now <= usual * 6 / 5, "p99 {now:?}, alone {usual:?}");
    assert!(fairness >= 0.95, "{fairness}");
    with_abuser
}

#[test]
fn victims_of_a_flood_of_gets_do_not_notice_it() {
    for seed in [2, 12, 22] {
        let with_abuser = unharmed_beside(gets("abuser", 1_250.0 * 4.0, 5, 30), seed);
        let refused: u64 = with_abuser[..VICTIMS].iter().map(|victim| victim.refused).sum();
        assert!(refused < 20, "{refused} requests of victims were refused");
    }
}

#[test]
fn victims_of_a_flood_of_lists_do_not_notice_it() {
    let lists = Load {
        keys: vec![prefix::range(b"/registry/jobs/")],
        expected: ExpectedObjects { objects: 50_000, object_bytes: 1_100 },
        service: Duration::from_millis(300),
        ..gets("abuser", 1_250.0, 5, 30)
    };
    let with_abuser = unharmed_beside(lists, 3);
    assert!(with_abuser[VICTIMS].answered.len() > 10, "the abuser gets something too");
}
