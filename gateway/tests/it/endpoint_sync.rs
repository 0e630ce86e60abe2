//! The gateway follows the member list only if its endpoints are the members themselves.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use forebay_gateway::{
    Config, EndpointSync, Gateway,
    upstream::{Address, EndpointHealth, EndpointRank},
};
use forebay_proto::{
    Error,
    etcdserverpb::{Member, MemberListResponse, MemberRemoveRequest, ResponseHeader},
};
use prost::Message as _;
use tokio::time::sleep;

use crate::{
    client::{call, request},
    fake::{FakeAction, FakeConnector, FakeMember},
    gateways::remote_gateway,
};

const INTERVAL: Duration = Duration::from_secs(5);

/// Starts a gateway for a cluster with members at these URLs. The endpoint `a` restarts just when the gateway first
/// asks for the member list. Returns the gateway's endpoints some intervals later.
async fn endpoints_after_a_restart(endpoints: &str, voters: &[&str], learner: Option<&str>) -> Vec<String> {
    let member = |url: &str, is_learner| Member { client_ur_ls: vec![url.to_owned()], is_learner, ..Member::default() };
    let members = voters.iter().map(|url| member(url, false)).chain(learner.map(|url| member(url, true))).collect();
    let list = MemberListResponse { members, ..MemberListResponse::default() };
    let list = &*String::from_utf8(list.encode_to_vec()).expect("short fields are ASCII").leak();
    let fakes = [1, 2, 3].map(FakeMember::new);
    for fake in fakes.iter().cycle().take(150) {
        fake.then(FakeAction::Answer(list));
    }
    let endpoint_sync = Some(EndpointSync { interval: INTERVAL, is_explicit: false });
    let config = Config { endpoint_sync, ..Config::default() };
    let (gateway, pool, registry) = remote_gateway(&config, endpoints, 1, Arc::new(FakeConnector(fakes.to_vec())));
    let restart = async {
        sleep(INTERVAL - Duration::from_millis(100)).await;
        fakes[0].set_up(false);
        sleep(Duration::from_millis(200)).await;
        fakes[0].set_up(true);
        sleep(4 * INTERVAL).await;
    };
    tokio::select! {
        () = gateway.run(None) => panic!("the gateway's tasks have ended"),
        () = restart => {}
    }
    let endpoints: Vec<String> = pool.health().into_iter().map(|(address, _)| address.to_string()).collect();
    let families = registry.gather();
    let labels = families.iter().flat_map(|family| family.get_metric()).flat_map(|series| series.get_label());
    let shown: BTreeSet<&str> = labels.filter(|label| label.name() == "endpoint").map(|label| label.value()).collect();
    assert_eq!(shown, endpoints.iter().map(String::as_str).collect(), "only current endpoints have series");
    endpoints
}

#[tokio::test(start_paused = true)]
async fn a_load_balancer_that_restarts_is_not_bypassed() {
    assert_eq!(endpoints_after_a_restart("a", &["http://b:2379"], None).await, ["http://a:2379"]);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_restarts_still_leads_to_the_others() {
    let members = ["http://a:2379", "http://b:2379"];
    assert_eq!(endpoints_after_a_restart("a", &members, None).await, members);
}

#[tokio::test(start_paused = true)]
async fn a_learner_among_the_endpoints_is_replaced_by_the_voters() {
    let voters = ["http://a:2379", "http://c:2379"];
    assert_eq!(endpoints_after_a_restart("a,b", &voters, Some("http://b:2379")).await, voters);
}

#[tokio::test(start_paused = true)]
async fn a_removed_member_does_not_outvote_a_restored_cluster() {
    let members = vec![Member { client_ur_ls: vec!["http://b:2379".to_owned()], ..Member::default() }];
    let list = MemberListResponse { members, ..MemberListResponse::default() };
    let list = &*String::from_utf8(list.encode_to_vec()).expect("short fields are ASCII").leak();
    let fakes = [1, 2].map(FakeMember::new);
    let belongs = |fake: &FakeMember, cluster_id| {
        fake.set_status(|status| status.header = Some(ResponseHeader { cluster_id, ..Default::default() }));
    };
    for fake in fakes.iter().cycle().take(100) {
        belongs(fake.then(FakeAction::Answer(list)), 7);
    }
    let config =
        Config { endpoint_sync: Some(EndpointSync { interval: INTERVAL, is_explicit: true }), ..Config::default() };
    let (gateway, pool, _) = remote_gateway(&config, "a,b", 1, Arc::new(FakeConnector(fakes.to_vec())));
    let restore = async {
        sleep(Duration::from_secs(20)).await;
        belongs(&fakes[1], 8);
        sleep(Duration::from_secs(10)).await;
    };
    tokio::select! {
        () = gateway.run(None) => panic!("the gateway's tasks have ended"),
        () = restore => {}
    }
    let ranks: Vec<_> = pool.health().into_iter().map(|(_, health)| health.map(|health| health.rank)).collect();
    assert_eq!(ranks, [Some(EndpointRank::Good)]);
}

/// A member of a cluster that answers each call with this list of IDs and URLs.
fn member_with_list(cluster_id: u64, member_id: u64, list: &[(u64, &str)]) -> FakeMember {
    let fake = FakeMember::new(member_id);
    fake.set_status(|status| status.header = Some(ResponseHeader { cluster_id, member_id, ..Default::default() }));
    answer_with_list(&fake, list);
    fake
}

fn answer_with_list(fake: &FakeMember, list: &[(u64, &str)]) {
    let member = |&(id, urls): &(u64, &str)| Member {
        id,
        client_ur_ls: urls.split(',').map(str::to_owned).collect(),
        ..Member::default()
    };
    let list = MemberListResponse { members: list.iter().map(member).collect(), ..MemberListResponse::default() };
    let list = &*String::from_utf8(list.encode_to_vec()).expect("short fields are ASCII").leak();
    for _ in 0..50 {
        fake.then(FakeAction::Answer(list));
    }
}

/// Runs a gateway with default flags during `meanwhile`. Returns its endpoints with a leader afterwards.
async fn good_endpoints(endpoints: &str, fakes: &[FakeMember], meanwhile: impl AsyncFnOnce(&Gateway)) -> Vec<String> {
    let endpoint_sync = Some(EndpointSync { interval: INTERVAL, is_explicit: false });
    let config = Config { endpoint_sync, ..Config::default() };
    let (gateway, pool, _) = remote_gateway(&config, endpoints, 1, Arc::new(FakeConnector(fakes.to_vec())));
    tokio::select! {
        () = gateway.run(None) => panic!("the gateway's tasks have ended"),
        () = meanwhile(&gateway) => {}
    }
    let good = |(address, health): (Address, Option<Arc<EndpointHealth>>)| {
        (health?.rank == EndpointRank::Good).then(|| address.to_string())
    };
    pool.health().into_iter().filter_map(good).collect()
}

const THREE: [(u64, &str); 3] = [(1, "http://a:2379"), (2, "http://b:2379"), (3, "http://c:2379")];

#[tokio::test(start_paused = true)]
async fn advertised_urls_of_another_cluster_do_not_take_over() {
    let fakes = [(7, 1), (8, 2), (8, 3)].map(|(cluster, member)| member_with_list(cluster, member, &THREE));
    assert_eq!(good_endpoints("a", &fakes, async |_| sleep(4 * INTERVAL).await).await, [THREE[0].1]);
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_of_another_cluster_stops_the_following_only_in_a_tie() {
    let list = [THREE[0], (4, "http://d:2379"), THREE[2]];
    for (endpoints, good) in [("a,b,d", 3), ("a,b", 1)] {
        let fakes = [(7, 1), (8, 2), (7, 3), (7, 4)].map(|(cluster, member)| member_with_list(cluster, member, &list));
        let found = good_endpoints(endpoints, &fakes, async |_| sleep(4 * INTERVAL).await).await;
        assert_eq!(found, list.map(|(_, url)| url)[..good]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_member_is_reached_at_its_second_url_if_the_first_is_down() {
    let fakes = [1, 2, 2].map(|member| member_with_list(7, member, &[THREE[0], (2, "http://b:2379,http://c:2379")]));
    fakes[1].set_up(false);
    assert_eq!(good_endpoints("a", &fakes, async |_| sleep(4 * INTERVAL).await).await, [THREE[0].1, THREE[2].1]);
}

#[tokio::test(start_paused = true)]
async fn a_member_is_found_at_its_second_url_when_the_list_can_no_longer_be_read() {
    let fakes = [1, 1].map(|member| member_with_list(7, member, &[(1, "http://a:2379,http://b:2379")]));
    let move_member = async |_: &Gateway| {
        sleep(3 * INTERVAL).await;
        assert_eq!(fakes[1].connections(), 0, "one URL of a member is enough");
        fakes[0].set_up(false);
        sleep(3 * INTERVAL).await;
    };
    assert_eq!(good_endpoints("a", &fakes, move_member).await, [THREE[1].1]);
}

#[tokio::test(start_paused = true)]
async fn a_member_keeps_its_endpoint_until_its_advertised_url_works() {
    let list = [THREE[0], (2, THREE[2].1)];
    for (is_reachable, kept) in [(false, THREE[1].1), (true, THREE[2].1)] {
        let fakes = [1, 2, 2].map(|member| member_with_list(7, member, &list));
        fakes[2].set_up(is_reachable);
        // The gateway begins to follow the list only while this endpoint is down, because no member advertises it.
        let returns = async |_: &Gateway| {
            sleep(INTERVAL / 2).await;
            fakes[1].set_up(false);
            sleep(INTERVAL).await;
            fakes[1].set_up(true);
            sleep(4 * INTERVAL).await;
        };
        assert_eq!(good_endpoints("a,b", &fakes, returns).await, [THREE[0].1, kept]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_gateway_finds_a_new_member_before_its_only_one_is_removed() {
    let fakes = [1, 2].map(|member| member_with_list(7, member, &THREE[..2]));
    let removes = async |gateway: &Gateway| {
        sleep(INTERVAL / 5).await;
        let removal = request("/etcdserverpb.Cluster/MemberRemove", MemberRemoveRequest { id: 1 }.encode_to_vec());
        assert_eq!(call(&gateway.api(), removal).await.status().0, 0);
        fakes[0].set_up(false);
        sleep(INTERVAL).await;
    };
    assert_eq!(good_endpoints("a", &fakes, removes).await, [THREE[1].1]);
}

#[tokio::test(start_paused = true)]
async fn the_list_is_followed_once_a_member_restarts_with_the_right_url() {
    let corrected = [(1, "http://a:2379"), (2, "http://b:2379")];
    let fakes = [member_with_list(7, 1, &[(1, "http://mistyped:2379")]), member_with_list(7, 2, &corrected)];
    let correct = async |_: &Gateway| {
        sleep(4 * INTERVAL).await;
        let asked = fakes[0].received().len();
        sleep(4 * INTERVAL).await;
        assert_eq!(fakes[0].received().len(), asked, "the list is not asked for again and again");
        fakes[0].set_up(false);
        fakes[0].forget();
        answer_with_list(&fakes[0], &corrected);
        sleep(Duration::from_secs(1)).await;
        fakes[0].set_up(true);
        sleep(4 * INTERVAL).await;
    };
    assert_eq!(good_endpoints("a", &fakes, correct).await, ["http://a:2379", "http://b:2379"]);
}

#[tokio::test(start_paused = true)]
async fn a_load_balancer_beside_a_member_stays_although_it_is_down_when_the_member_restarts() {
    let fakes = [(); 2].map(|()| member_with_list(7, 1, &[(1, "http://a:2379")]));
    let restart = async |_: &Gateway| {
        sleep(4 * INTERVAL).await;
        fakes.iter().for_each(|fake| fake.set_up(false));
        for fake in &fakes {
            sleep(Duration::from_secs(1)).await;
            fake.set_up(true);
            sleep(4 * INTERVAL).await;
        }
    };
    assert_eq!(good_endpoints("a,b", &fakes, restart).await, ["http://a:2379", "http://b:2379"]);
}

#[tokio::test(start_paused = true)]
async fn a_learner_is_recognized_although_only_root_may_ask_for_its_status() {
    for refusal in [Error::UserEmpty, Error::PermissionDenied, Error::UserNotFound] {
        let fakes = [1, 2].map(|id| member_with_list(7, id, &[]));
        fakes.iter().for_each(|fake| fake.refuse_probes_with(refusal));
        fakes[1].set_status(|status| status.is_learner = true);
        let good = good_endpoints("a,b", &fakes, async |_| sleep(INTERVAL).await).await;
        assert_eq!(good, ["http://a:2379"], "{refusal:?}");
    }
}
