//! Calls that are forwarded, and the endpoints that get them.

use std::time::Duration;

use forebay_edge::{Request, Response, Service, grpc};
use forebay_gateway::{AdmissionConfig, Config, upstream::EndpointRank};
use forebay_policies::Policy;
use forebay_proto::{
    etcdserverpb::{Member, MemberListResponse},
    methods::RANGE,
};
use futures::future::BoxFuture;
use prost::Message as _;
use tokio::time::sleep;

use crate::{
    client::{PUT, Reader, Writer, call, request, with_body, within},
    fake::{FakeAction, FakeMember, Setup},
    gateways::local_gateway,
};

#[tokio::test(start_paused = true)]
async fn metadata_and_bytes_pass_both_ways() {
    let setup = Setup::new(1).await;
    setup.fakes[0].then(FakeAction::Answer("answer"));
    let mut sent = within(request(RANGE, "question"), Duration::from_secs(5));
    for (name, value) in [("token", "t"), ("trace-bin", "AAEC"), ("client-api-version", "3.5.1"), ("hasleader", "true")]
    {
        sent.headers_mut().insert(name, value.parse().unwrap());
    }
    let answer = call(&setup.gateway.api(), sent).await;
    assert_eq!(answer.status(), (0, String::new()));
    assert_eq!(answer.messages, ["answer"]);
    assert_eq!(answer.headers["x-header"], "kept");
    assert_eq!(answer.headers["content-type"], "application/grpc");
    assert_eq!(answer.trailers["x-trailer"], "kept");

    let seen = setup.fakes[0].received().remove(0);
    assert_eq!(seen.path, RANGE);
    assert_eq!(seen.authority, "a:2379");
    assert_eq!(seen.body, "\0\0\0\0\x08question");
    assert_eq!(seen.headers["token"], "t");
    assert_eq!(seen.headers["trace-bin"], "AAEC");
    assert_eq!(seen.headers["client-api-version"], "3.5.1");
    assert_eq!(seen.headers["hasleader"], "true");
    assert_eq!(seen.headers["user-agent"], "grpc-go/1.79.3");
    assert_eq!(seen.headers["te"], "trailers");
    assert_eq!(seen.headers["grpc-timeout"], "5000000u");
}

#[tokio::test(start_paused = true)]
async fn the_upstream_gets_the_time_that_is_left() {
    let setup = Setup::new(1).await;
    setup.fakes[0].set_up(false);
    sleep(Duration::from_millis(10)).await;
    let held = tokio::spawn({
        let api = setup.gateway.api();
        async move { call(&api, within(request(PUT, "p"), Duration::from_secs(4))).await }
    });
    sleep(Duration::from_millis(500)).await;
    setup.fakes[0].set_up(true);
    assert_eq!(held.await.unwrap().status().0, 0);
    let timeout = setup.fakes[0].received()[0].headers["grpc-timeout"].to_str().unwrap().to_owned();
    let left: u64 = timeout.strip_suffix('u').expect("microseconds").parse().unwrap();
    assert!((3_000_000..=3_500_000).contains(&left), "{timeout}");
}

#[tokio::test(start_paused = true)]
async fn unknown_services_and_methods_are_forwarded() {
    let setup = Setup::new(1).await;
    for path in ["/etcdserverpb.KV/FromTheFuture", "/some.other.Service/Do"] {
        setup.fakes[0].then(FakeAction::Status(12, "unknown method"));
        assert_eq!(call(&setup.gateway.api(), request(path, "x")).await.status(), (12, "unknown method".into()));
    }
    let paths: Vec<_> = setup.fakes[0].received().into_iter().map(|seen| seen.path).collect();
    assert_eq!(paths, ["/etcdserverpb.KV/FromTheFuture", "/some.other.Service/Do"]);
    setup.fakes[0].then(FakeAction::Echo);
    let (writer, body) = Writer::new();
    let mut reader = Reader::new(setup.gateway.api().call(with_body("/x.Y/Stream", body)).await.into_body());
    for message in ["a", "b"] {
        writer.send(message).await;
        assert_eq!(reader.next().await.unwrap(), message);
    }
    drop(writer);
    assert_eq!(reader.next().await, None);
    assert_eq!(reader.status().0, 0);
    assert_eq!(setup.metric("forebay_gateway_requests_total", &[("method", "other")]), 3.0, "one label for all");
}

#[tokio::test(start_paused = true)]
async fn a_path_that_can_be_read_in_two_ways_is_not_forwarded() {
    let setup = Setup::new(1).await;
    for path in ["//etcdserverpb.KV/Range", "/etcdserverpb.KV/Range/", "/etcdserverpb.KV/Range?a=b", "/x"] {
        assert_eq!(call(&setup.gateway.api(), request(path, "x")).await.status().0, 12, "{path}");
    }
    assert!(setup.fakes[0].received().is_empty());
}

#[tokio::test(start_paused = true)]
async fn calls_are_balanced_over_healthy_endpoints() {
    let setup = Setup::new(3).await;
    setup.fakes[1].set_status(|status| status.is_learner = true);
    setup.fakes[2].set_status(|status| status.leader = 0);
    sleep(Duration::from_secs(11)).await;
    let ranks = || setup.pool.health().into_iter().map(|(_, health)| health.unwrap().rank).collect::<Vec<_>>();
    assert_eq!(ranks(), [EndpointRank::Good, EndpointRank::Doubtful, EndpointRank::Leaderless]);
    setup.fakes.iter().for_each(FakeMember::enable_auth);
    sleep(Duration::from_secs(6)).await;
    assert_eq!(
        ranks(),
        [EndpointRank::Good, EndpointRank::Doubtful, EndpointRank::Leaderless],
        "though none tells its status any more"
    );
    for _ in 0..6 {
        assert_eq!(call(&setup.gateway.api(), request(RANGE, "r")).await.status().0, 0);
    }
    assert_eq!(setup.fakes[0].received().len(), 6);
    setup.fakes[1].set_status(|status| status.is_learner = false);
    setup.fakes[2].set_status(|status| status.leader = 1);
    sleep(Duration::from_secs(6)).await;
    for _ in 0..6 {
        assert_eq!(call(&setup.gateway.api(), request(RANGE, "r")).await.status().0, 0);
    }
    assert_eq!(setup.fakes.iter().map(|fake| fake.received().len()).collect::<Vec<_>>(), [8, 2, 2]);
}

/// Counts the calls of the Maintenance service, without the reads that let a member catch up before them.
fn maintenance_calls(member: &FakeMember) -> usize {
    member.received().iter().filter(|call| call.path.starts_with("/etcdserverpb.Maintenance/")).count()
}

#[tokio::test(start_paused = true)]
async fn b43_member_specific_calls_stay_with_one_member_until_it_fails() {
    let setup = Setup::new(2).await;
    let ask = async || {
        for path in ["/etcdserverpb.Maintenance/HashKV", "/etcdserverpb.Maintenance/Status"] {
            assert_eq!(call(&setup.gateway.api(), request(path, "")).await.status().0, 0);
        }
    };
    ask().await;
    ask().await;
    assert_eq!(maintenance_calls(&setup.fakes[0]), 4);
    setup.fakes[0].set_up(false);
    sleep(Duration::from_millis(10)).await;
    ask().await;
    assert_eq!(maintenance_calls(&setup.fakes[1]), 2);
    setup.fakes[0].set_up(true);
    setup.all_connected().await;
    ask().await;
    assert_eq!(maintenance_calls(&setup.fakes[1]), 4, "what clients compare keeps coming from one member");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_comes_from_a_member_without_a_leader_only_if_none_has_one() {
    let setup = Setup::new(2).await;
    let save_after_loss_of_leader = async |member: usize| {
        setup.fakes[member].set_status(|status| status.leader = 0);
        sleep(Duration::from_secs(10)).await;
        for _ in 0..4 {
            let snapshot = call(&setup.gateway.api(), request("/etcdserverpb.Maintenance/Snapshot", "")).await;
            assert_eq!(snapshot.status().0, 0);
        }
    };
    save_after_loss_of_leader(0).await;
    assert_eq!((setup.fakes[0].received().len(), maintenance_calls(&setup.fakes[1])), (0, 4));
    save_after_loss_of_leader(1).await;
}

#[tokio::test(start_paused = true)]
async fn b43_the_member_list_names_the_gateway() {
    let config = Config { advertise_client_urls: vec!["http://gateway:2379".into()], ..Config::default() };
    let member = Member { id: 7, name: "m".into(), client_ur_ls: vec!["http://m:2379".into()], ..Member::default() };
    let list = MemberListResponse { members: vec![member], ..MemberListResponse::default() };
    let (gateway, _) = local_gateway(&config, FixedMemberList(list));
    let answer = call(&gateway.api(), request("/etcdserverpb.Cluster/MemberList", "")).await;
    assert_eq!(answer.status().0, 0);
    let list = MemberListResponse::decode(answer.messages[0].clone()).unwrap();
    assert_eq!(list.members[0].client_ur_ls, ["http://gateway:2379"]);
    assert_eq!((list.members[0].id, list.members[0].name.as_str()), (7, "m"));
}

#[tokio::test(start_paused = true)]
async fn b43_the_member_list_leads_no_client_out_of_its_namespace() {
    let listed = async |policy, hides_member_urls, uri: &str, host: Option<&str>| {
        let admission = AdmissionConfig { policy, ..AdmissionConfig::default() };
        let member = Member { client_ur_ls: vec!["http://m:2379".into()], ..Member::default() };
        let list = FixedMemberList(MemberListResponse { members: vec![member], ..MemberListResponse::default() });
        let (gateway, _) = local_gateway(&Config { hides_member_urls, admission, ..Config::default() }, list);
        let mut sent = request("/", "");
        *sent.uri_mut() = format!("{uri}/etcdserverpb.Cluster/MemberList").parse().unwrap();
        if let Some(host) = host {
            sent.headers_mut().insert("x-forwarded-host", host.parse().unwrap());
        }
        let answer = call(&gateway.api(), sent).await;
        let Some(list) = answer.messages.first() else { return format!("code {}", answer.status().0) };
        MemberListResponse::decode(list.clone()).unwrap().members[0].client_ur_ls.join(",")
    };
    let of_others = crate::admission::policy("  namespaces: [{name: b, subjects: [CN=b], prefix: /b/}]\n");
    for (uri, host, url) in [
        ("http://front:1", None, "http://front:1"),
        ("https://[::1]:1", None, "https://[::1]:1"),
        ("", Some("front:2"), "http://front:2"),
        ("http://nginx-upstream", None, "code 9"),
        ("", None, "code 9"),
    ] {
        assert_eq!(listed(Policy::builtin_in("/a/"), true, uri, host).await, url);
        assert_eq!(listed(Policy::builtin_in("/a/"), false, uri, host).await, "http://m:2379");
        assert_eq!(listed(of_others.clone(), true, uri, host).await, "http://m:2379");
    }
}

/// A member in this process that returns a fixed member list.
struct FixedMemberList(MemberListResponse);

impl Service for FixedMemberList {
    fn call(&self, _: Request) -> BoxFuture<'static, Response> {
        Box::pin(std::future::ready(grpc::reply_message(&self.0)))
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_list_that_fails_keeps_its_error() {
    let config = Config { advertise_client_urls: vec!["http://gateway:2379".into()], ..Config::default() };
    let setup = Setup::with(1, config).await;
    setup.fakes[0].then(FakeAction::Status(7, "etcdserver: permission denied"));
    let answer = call(&setup.gateway.api(), request("/etcdserverpb.Cluster/MemberList", "")).await;
    assert_eq!(answer.status(), (7, "etcdserver: permission denied".into()));
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_slows_its_own_upload_only() {
    let setup = Setup::new(1).await;
    setup.fakes[0].then(FakeAction::Echo);
    let (writer, body) = Writer::new();
    let response = setup.gateway.api().call(with_body("/x.Y/Stream", body)).await;
    // The client does not read the response, so at some point the gateway stops reading the request.
    let mut sent = 0_u32;
    while tokio::time::timeout(Duration::from_secs(1), writer.send(vec![1; 16_000])).await.is_ok() {
        sent += 1;
        assert!(sent < 1000, "no backpressure after 16 MB");
    }
    assert_eq!(call(&setup.gateway.api(), request(RANGE, "r")).await.status().0, 0, "others go on");
    let mut reader = Reader::new(response.into_body());
    for _ in 0..sent {
        assert_eq!(reader.next().await.unwrap().len(), 16_000);
    }
}
