//! Clients that guess passwords: row H10 of the hostile clients.

use std::{net::SocketAddr, time::Duration};

use forebay_edge::listener::Peer;
use forebay_proto::{
    Error,
    etcdserverpb::{AuthenticateRequest, AuthenticateResponse},
    methods::AUTHENTICATE,
};
use prost::Message as _;
use tokio::time::sleep;

use crate::{
    client::{CallResult, call, request},
    fake::{FakeAction, Setup},
};

async fn log_in(setup: &Setup, address: &str, user: &str) -> CallResult {
    log_in_with(setup, address, user, &[]).await
}

async fn log_in_with(setup: &Setup, address: &str, user: &str, metadata: &[(&'static str, &str)]) -> CallResult {
    let login = AuthenticateRequest { name: user.into(), password: "guess".into() };
    let mut request = request(AUTHENTICATE, login.encode_to_vec());
    request.extensions_mut().insert(Peer { address: SocketAddr::new(address.parse().unwrap(), 1) });
    for (key, value) in metadata {
        request.headers_mut().insert(*key, value.parse().unwrap());
    }
    call(&setup.gateway.api(), request).await
}

fn status_of(error: Error) -> (i32, String) {
    (error.code() as i32, error.message().to_owned())
}

#[tokio::test(start_paused = true)]
async fn h10_password_guessing_is_limited_before_it_reaches_the_upstream() {
    let setup = Setup::new(1).await;
    let upstream = &setup.fakes[0];
    let forwarded = || upstream.received().iter().filter(|seen| seen.path == AUTHENTICATE).count();
    let mut auth_failures = 0;
    for _ in 0..100 {
        upstream.then(FakeAction::Status(3, Error::AuthFailed.message()));
        let answer = log_in(&setup, "192.0.2.1", "root").await;
        if answer.status() == status_of(Error::AuthFailed) {
            auth_failures += 1;
        } else {
            assert_eq!(answer.status(), status_of(Error::TooManyRequests));
            assert_eq!(answer.headers["forebay-rule"], "login-guesses");
        }
    }
    assert_eq!((auth_failures, forwarded()), (10, 10));
    // Remove the responses for guesses that were never forwarded.
    upstream.forget();

    // The same user from another address, and another user from the same address, can still log in.
    assert_eq!(log_in(&setup, "192.0.2.2", "root").await.status().0, 0);
    assert_eq!(log_in(&setup, "192.0.2.1", "alice").await.status().0, 0);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(log_in(&setup, "192.0.2.1", "root").await.status().0, 0, "one more, a second later");
}

#[tokio::test(start_paused = true)]
async fn h10_guesses_count_for_the_address_that_a_trusted_proxy_passes_on() {
    const PROXY: &str = "10.0.0.5";
    for (key, peer, tells_clients_apart) in
        [("x-forwarded-for", PROXY, true), ("x-forwarded-for", "10.0.0.6", false), ("x-client", PROXY, false)]
    {
        let setup = Setup::new(1).await;
        let spec = format!("{{identity: ['metadata:{key}', peerIP], trustedPeers: [{PROXY}/32]}}");
        let text = format!("apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec: {spec}");
        setup.gateway.admission().set_policy(forebay_policies::file::load(&text).unwrap().policy);
        let log_in_from = async |client| log_in_with(&setup, peer, "root", &[(key, client)]).await.status();
        for _ in 0..10 {
            setup.fakes[0].then(FakeAction::Status(3, Error::AuthFailed.message()));
            assert_eq!(log_in_from("192.0.2.1").await, status_of(Error::AuthFailed));
        }
        assert_eq!(log_in_from("192.0.2.1").await, status_of(Error::TooManyRequests));
        assert_eq!(log_in_from("192.0.2.2").await.0 == 0, tells_clients_apart, "{key} from {peer}");
    }
}

#[tokio::test(start_paused = true)]
async fn h10_concurrent_password_guesses_are_limited() {
    let setup = Setup::new(1).await;
    let upstream = &setup.fakes[0];
    for _ in 0..100 {
        upstream.then(FakeAction::Status(3, Error::AuthFailed.message()));
    }
    let guesses = (0..100).map(|_| log_in(&setup, "192.0.2.1", "root"));
    let answers = futures::future::join_all(guesses).await;
    let auth_failures = answers.iter().filter(|answer| answer.status() == status_of(Error::AuthFailed)).count();
    assert!((10..=25).contains(&auth_failures), "{auth_failures} guesses were tried");
    let refused = answers.iter().filter(|answer| answer.status() == status_of(Error::TooManyRequests)).count();
    assert_eq!(auth_failures + refused, 100);
}

#[tokio::test(start_paused = true)]
async fn h10_the_wrong_passwords_of_many_users_delay_a_login_at_their_address_but_do_not_refuse_it() {
    let setup = Setup::new(1).await;
    let began = tokio::time::Instant::now();
    for user in 0..100 {
        setup.fakes[0].then(FakeAction::Status(3, Error::AuthFailed.message()));
        assert_eq!(log_in(&setup, "192.0.2.1", &user.to_string()).await.status(), status_of(Error::AuthFailed));
    }
    assert_eq!(log_in(&setup, "192.0.2.1", "alice").await.status().0, 0);
    assert!(began.elapsed() >= Duration::from_secs(10), "fifty at once and five a second: {:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn h10_logins_that_succeed_and_other_failures_are_not_counted() {
    let setup = Setup::new(1).await;
    for act in [
        FakeAction::Answer("\u{12}\u{1}t"),
        FakeAction::Status(14, "etcdserver: request timed out"),
        FakeAction::Status(9, "x"),
    ] {
        for _ in 0..30 {
            setup.fakes[0].then(act.clone());
            assert_ne!(
                log_in(&setup, "192.0.2.1", "root").await.status(),
                status_of(Error::TooManyRequests),
                "{act:?}"
            );
        }
    }
    let token = AuthenticateResponse { token: "t".into(), ..AuthenticateResponse::default() };
    assert_eq!(token.encode_to_vec(), b"\x12\x01t", "what the upstream was made to say is a token");
}
