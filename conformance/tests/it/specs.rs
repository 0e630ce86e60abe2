//! Compares random ranges and watches, sent directly and through a gateway, while members fail. `SPECS=100000` sets
//! their number, and `SEED=7` selects one history.

use forebay_conformance::{
    peers::{self, Release},
    specs::{self, Store},
    target::{TargetKind, require},
};

use crate::{harness::tests, settings::setting};

tests! {
    Heavy g5_an_etcd_that_is_killed_and_restored = same_both_ways(TargetKind::Etcd(Release::V3_7), Store::of_one);
    Heavy g5_a_server_that_is_killed_and_restored = same_both_ways(TargetKind::Server, Store::of_one);
    Heavy g5_etcds_whose_leader_is_killed_and_moved = same_both_ways(TargetKind::Etcd(Release::V3_7), Store::of_three);
    Heavy g5_servers_whose_leader_is_killed_and_moved = same_both_ways(TargetKind::Server, Store::of_three);
}

/// The number of requests for each history.
const RANGES: u64 = 1_000;
const WATCHES: u64 = 250;
/// Each fault happens once.
const ROUNDS_MIN: u64 = 2;

async fn same_both_ways(
    kind: TargetKind,
    start: impl AsyncFn(TargetKind) -> anyhow::Result<Store>,
) -> anyhow::Result<()> {
    require(&[kind, TargetKind::Server])?;
    peers::require_tool("3.7/etcdutl")?;
    let rounds = setting("SPECS").map_or(ROUNDS_MIN, |specs| specs.div_ceil(RANGES + WATCHES));
    let seeds = setting("SEED").map_or(1..=rounds, |seed| seed..=seed);
    let mut store = start(kind).await.expect("the store starts");
    let (mut asked, mut events) = (0, 0);
    for seed in seeds {
        let compared = specs::check(&mut store, seed, RANGES as usize, WATCHES as usize).await?;
        asked += compared.ranges + compared.watches;
        events += compared.events;
    }
    assert!(events > 500, "the watches saw too little: {events} events in {asked} ranges and watches");
    Ok(())
}
