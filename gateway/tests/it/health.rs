//! The gRPC health service: what the gateway reports, and what it does about a member that reports NOT_SERVING.

use std::time::Duration;

use forebay_gateway::{Config, upstream::EndpointRank};
use forebay_proto::{
    health::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus},
    methods::HEALTH_CHECK,
};
use prost::Message as _;
use tokio::time::{sleep, timeout};

use crate::{
    client::{PUT, Reader, call, request},
    fake::{FakeAction, FakeMember, Setup},
    lifecycle::watch_at_one_of_two,
};

async fn watch_health(setup: &Setup, service: &str) -> Reader {
    let check = HealthCheckRequest { service: service.into() }.encode_to_vec();
    Reader::new(setup.gateway.api().call(request("/grpc.health.v1.Health/Watch", check)).await.into_body())
}

/// Returns the next state that a health stream reports within a minute.
async fn next_health(stream: &mut Reader) -> Option<ServingStatus> {
    let message = timeout(Duration::from_secs(60), stream.next()).await.ok()?;
    Some(HealthCheckResponse::decode(message.expect("the stream stays open")).unwrap().status())
}

async fn check_health(setup: &Setup) -> ServingStatus {
    let checked = call(&setup.gateway.api(), request(HEALTH_CHECK, "")).await;
    HealthCheckResponse::decode(checked.messages[0].clone()).unwrap().status()
}

#[tokio::test(start_paused = true)]
async fn the_health_stream_reports_serving_while_any_endpoint_takes_calls() {
    let setup = Setup::start((1..=3).map(FakeMember::new).collect(), Config::default());
    let mut stream = watch_health(&setup, "").await;
    assert_eq!(next_health(&mut stream).await, Some(ServingStatus::Serving), "although it was still connecting");
    for fake in &setup.fakes {
        fake.set_up(false);
        assert_eq!(next_health(&mut stream).await, None);
        fake.set_up(true);
        setup.all_connected().await;
    }
    setup.fakes.iter().for_each(|fake| fake.set_status_stalled(true));
    assert_eq!(next_health(&mut stream).await, None, "slow members still take calls");
    setup.fakes.iter().for_each(|fake| fake.set_status_stalled(false));

    setup.fakes.iter().for_each(|fake| fake.set_up(false));
    assert_eq!(next_health(&mut stream).await, Some(ServingStatus::NotServing));
    setup.fakes[1].set_up(true);
    assert_eq!(next_health(&mut stream).await, Some(ServingStatus::Serving));
    assert_eq!(next_health(&mut watch_health(&setup, "other").await).await, Some(ServingStatus::ServiceUnknown));

    setup.gateway.drain(Duration::ZERO).await;
    assert_eq!((stream.next().await, stream.status().0), (None, 14));
}

#[tokio::test(start_paused = true)]
async fn a_health_check_reports_serving_while_any_endpoint_takes_calls() {
    let setup = Setup::new(2).await;
    setup.fakes[0].set_serving(false);
    for _ in 0..4 {
        assert_eq!(check_health(&setup).await, ServingStatus::Serving);
    }
    setup.fakes[1].set_serving(false);
    sleep(Duration::from_millis(200)).await;
    assert_eq!(check_health(&setup).await, ServingStatus::NotServing);
}

#[tokio::test(start_paused = true)]
async fn the_health_of_the_only_endpoint_is_passed_on() {
    let setup = Setup::new(1).await;
    setup.fakes[0].set_serving(false);
    assert_eq!(check_health(&setup).await, ServingStatus::NotServing);
    setup.fakes[0].then(FakeAction::Answer("\x08\x02"));
    assert_eq!(next_health(&mut watch_health(&setup, "").await).await, Some(ServingStatus::NotServing));
}

#[tokio::test(start_paused = true)]
async fn writes_avoid_a_member_as_long_as_it_does_not_serve() {
    let setup = Setup::new(3).await;
    // Returns how many of 30 puts the first member gets.
    let share = async || {
        let before = setup.fakes[0].received().len();
        for _ in 0..30 {
            assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status().0, 0);
        }
        setup.fakes[0].received().len() - before
    };
    setup.fakes[0].set_serving(false);
    assert_eq!(share().await, 0, "before any probe");

    sleep(Duration::from_millis(5_500)).await;
    assert_eq!(setup.pool.health()[0].1.as_ref().unwrap().rank, EndpointRank::Doubtful);
    setup.fakes[0].set_serving(true);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(share().await, 10);

    setup.fakes.iter().for_each(|fake| fake.set_serving(false));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(share().await, 10, "there is no better member");
}

#[tokio::test(start_paused = true)]
async fn the_streams_of_clients_leave_a_member_that_does_not_serve_if_another_does() {
    for (not_serving, is_moved) in [(1, true), (2, false)] {
        let (_setup, _requests, mut responses, fakes) = watch_at_one_of_two().await;
        fakes[..not_serving].iter().for_each(|fake| fake.set_serving(false));
        assert!(timeout(Duration::from_secs(2), responses.next()).await.is_err(), "a short pause ends no stream");
        assert_eq!(timeout(Duration::from_secs(1), responses.next()).await.is_ok(), is_moved);
    }
}

#[tokio::test(start_paused = true)]
async fn a_learner_is_no_better_than_a_member_that_does_not_serve() {
    let setup = Setup::new(2).await;
    setup.fakes[1].set_status(|status| status.is_learner = true);
    sleep(Duration::from_secs(6)).await;
    setup.fakes[0].set_serving(false);
    assert_eq!(call(&setup.gateway.api(), request(PUT, "p")).await.status().0, 0);
    assert_eq!(setup.fakes.iter().map(|fake| fake.received().len()).collect::<Vec<_>>(), [1, 0]);
}
