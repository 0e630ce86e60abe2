//! Members catch up around calls whose results no revision protects.

use std::time::Duration;

use forebay_proto::methods::{RANGE, Rpc};
use futures::future::join_all;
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
async fn a_snapshot_comes_from_a_member_that_cannot_catch_up_only_if_none_can() {
    let snapshot = Rpc::Snapshot.path();
    for stalled in [1, 2] {
        let setup = Setup::new(2).await;
        setup.fakes[..stalled].iter().for_each(|member| _ = member.then(FakeAction::Stall));
        let began = Instant::now();
        assert_eq!(call(&setup.gateway.api(), request(snapshot, "")).await.messages, ["ok"]);
        assert_eq!(began.elapsed().as_secs(), stalled as u64);
        assert_eq!(all_paths(&setup), [RANGE.to_owned(), format!("{RANGE} {snapshot}")]);
    }
}

/// Encoded responses to a login.
const SIMPLE_TOKEN: &str = "\x12\x03a.7";
const JWT: &str = "\x12\x05a.b.c";
const LAG: Duration = Duration::from_millis(300);

#[tokio::test(start_paused = true)]
async fn b45_the_members_catch_up_before_a_change_of_auth_or_members_is_confirmed() {
    for path in [Rpc::Authenticate, Rpc::AuthEnable, Rpc::UserGrantRole, Rpc::MemberAdd, Rpc::Compact].map(Rpc::path) {
        let setup = Setup::new(3).await;
        setup.fakes.iter().for_each(|member| _ = member.then(FakeAction::Slow(LAG, SIMPLE_TOKEN)));
        let began = Instant::now();
        assert_eq!(call(&setup.gateway.api(), request(path, "")).await.messages, [SIMPLE_TOKEN]);
        assert!((2 * LAG..3 * LAG).contains(&began.elapsed()), "{path}: {:?}", began.elapsed());
        assert!(setup.fakes.iter().all(|member| paths(member).last().is_some_and(|last| last == RANGE)), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_logins_of_a_fleet_share_their_reads() {
    let setup = Setup::new(2).await;
    setup.fakes.iter().for_each(|member| (0..100).for_each(|_| _ = member.then(FakeAction::Slow(LAG, SIMPLE_TOKEN))));
    let api = setup.gateway.api();
    let logins = join_all((0..12).map(|_| call(&api, request(Rpc::Authenticate.path(), "")))).await;
    assert!(logins.iter().all(|login| login.status().0 == 0));
    for member in &setup.fakes {
        assert!((1..=2).contains(&paths(member).iter().filter(|path| *path == RANGE).count()), "{:?}", paths(member));
    }
}

#[tokio::test(start_paused = true)]
async fn no_member_is_asked_after_a_put_a_refused_change_or_a_login_with_a_jwt() {
    let (add, login) = (Rpc::UserAdd.path(), Rpc::Authenticate.path());
    let cases =
        [(PUT, FakeAction::Answer("")), (add, FakeAction::Status(7, "denied")), (login, FakeAction::Answer(JWT))];
    for (path, action) in cases {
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
