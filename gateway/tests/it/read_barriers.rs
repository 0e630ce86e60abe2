//! Members catch up around calls whose results no revision protects.

use std::time::Duration;

use forebay_proto::methods::{RANGE, Rpc};
use tokio::time::{Instant, sleep};

use crate::{
    client::{PUT, call, request, within},
    fake::{FakeAction, FakeMember, Setup},
};

fn paths(member: &FakeMember) -> Vec<String> {
    member.received().into_iter().map(|call| call.path).collect()
}

/// Returns the paths that each member has received, in alphabetical order.
fn all_paths(setup: &Setup) -> Vec<String> {
    let mut all: Vec<String> = setup.fakes.iter().map(|member| paths(member).join(" ")).collect();
    all.sort();
    all
}

#[tokio::test(start_paused = true)]
async fn b45_a_member_catches_up_before_a_snapshot_or_a_hash_unless_it_is_the_only_one() {
    for path in [Rpc::Snapshot, Rpc::Hash, Rpc::HashKV].map(Rpc::path) {
        for (members, expected) in [(1, vec![path.to_owned()]), (2, vec![String::new(), format!("{RANGE} {path}")])] {
            let setup = Setup::new(members).await;
            assert_eq!(call(&setup.gateway.api(), request(path, "")).await.status().0, 0);
            assert_eq!(all_paths(&setup), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_is_served_by_a_member_that_cannot_catch_up() {
    let setup = Setup::new(2).await;
    setup.fakes.iter().for_each(|member| _ = member.then(FakeAction::Stall));
    let began = Instant::now();
    assert_eq!(call(&setup.gateway.api(), request(Rpc::Snapshot.path(), "")).await.messages, ["ok"]);
    assert_eq!(began.elapsed().as_secs(), 1);
}

#[tokio::test(start_paused = true)]
async fn b45_the_other_members_catch_up_before_a_change_of_auth_or_members_is_confirmed() {
    let lag = Duration::from_millis(300);
    for path in [Rpc::Authenticate, Rpc::AuthEnable, Rpc::UserGrantRole, Rpc::MemberAdd, Rpc::Compact].map(Rpc::path) {
        let setup = Setup::new(3).await;
        setup.fakes.iter().for_each(|member| _ = member.then(FakeAction::Slow(lag, "")));
        let began = Instant::now();
        assert_eq!(call(&setup.gateway.api(), request(path, "")).await.status().0, 0);
        assert!((2 * lag..3 * lag).contains(&began.elapsed()), "{path}: {:?}", began.elapsed());
        let mut expected = [path, RANGE, RANGE];
        expected.sort_unstable();
        assert_eq!(all_paths(&setup), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn no_member_is_asked_after_a_put_or_a_refused_change() {
    for (path, action) in [(PUT, FakeAction::Answer("")), (Rpc::UserAdd.path(), FakeAction::Status(7, "denied"))] {
        let setup = Setup::new(3).await;
        setup.fakes.iter().for_each(|member| _ = member.then(action.clone()));
        call(&setup.gateway.api(), request(path, "")).await;
        assert_eq!(setup.calls_received(), 1, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_frozen_or_stalled_member_delays_changes_only_until_it_is_avoided() {
    let stall = |member: &FakeMember| (0..100).for_each(|_| _ = member.then(FakeAction::Stall));
    for fail in [FakeMember::freeze, stall] {
        let setup = Setup::new(3).await;
        let change = async || {
            let (began, change) = (Instant::now(), request(Rpc::UserAdd.path(), ""));
            let answer = call(&setup.gateway.api(), within(change, Duration::from_secs(1))).await;
            assert_eq!(answer.status().0, 0);
            began.elapsed()
        };
        // Calls go to the members in turn, so the last one does not get the first change.
        fail(&setup.fakes[2]);
        sleep(Duration::from_millis(200)).await;
        assert!(change().await >= Duration::from_millis(200));
        sleep(Duration::from_secs(2)).await;
        for _ in 0..6 {
            assert!(change().await < Duration::from_millis(10));
        }
    }
}
