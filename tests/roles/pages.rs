//! Checks that pages and logs contain no secrets of clients, and that they do not grow without limit.

use std::path::Path;

use forebay_edge::Body;
use http::Request;

use crate::role::{Role, http2_client};

/// Secrets that only clients know. Each is sent where a secret may appear.
const PASSWORD: &str = "pa55word-0f-alice";
const NEW_PASSWORD: &str = "an0ther-pa55word";
const TOKEN: &str = "t0ken-0f-s0mebody";
const COOKIE: &str = "c00kie-0f-s0mebody";
const UPSTREAM_PASSWORD: &str = "pa55word-0f-the-mirror";
/// `secret-value` as text and in base64.
const VALUES: [&str; 2] = ["secret-value", "c2VjcmV0LXZhbHVl"];

/// Starts a server and a gateway with the most detailed logs and metrics.
fn start(dir: &Path) -> [Role; 2] {
    let more = [
        "--log-level=debug",
        "--metrics=extensive",
        // Every request counts as slow, because slow requests are logged with more details.
        "--warning-apply-duration=1ns",
        "--warning-unary-request-duration=1ns",
    ];
    let server = Role::member(dir, &dir.join("data"), "http", &more);
    let password = dir.join("password");
    std::fs::write(&password, UPSTREAM_PASSWORD).unwrap();
    let args = [
        format!("--endpoints=http://127.0.0.1:{}", server.port),
        "--upstream-user=root".to_owned(),
        format!("--upstream-password-file={}", password.display()),
        "--log-level=debug".to_owned(),
        "--slow-request=1ns".to_owned(),
    ];
    let gateway = Role::start_plain(dir, "gateway", &args);
    [server, gateway]
}

const PAGES: [&str; 12] = [
    "/metrics",
    "/health",
    "/readyz?verbose",
    "/version",
    "/debug/vars",
    "/debug/requests",
    "/forebay/v1/top",
    "/forebay/v1/quota",
    "/forebay/v1/doctor",
    "/forebay/v1/history",
    "/forebay/v1/refusals",
    "/nothing",
];

#[tokio::test(flavor = "multi_thread")]
async fn no_secret_is_on_any_page_or_in_any_log() {
    let dir = tempfile::tempdir().unwrap();
    let roles = start(dir.path());
    for role in &roles {
        let fields = [
            ("Authorization", TOKEN),
            ("Grpc-Metadata-Token", TOKEN),
            ("Cookie", COOKIE),
            ("Sec-WebSocket-Protocol", TOKEN),
        ];
        for (path, body) in [
            ("/v3/auth/user/add", format!(r#"{{"name":"alice","password":"{PASSWORD}"}}"#)),
            ("/v3/auth/user/add", format!(r#"{{"name":"alice","password":"{PASSWORD}"}}"#)),
            ("/v3/auth/user/changepw", format!(r#"{{"name":"alice","password":"{NEW_PASSWORD}"}}"#)),
            ("/v3/auth/authenticate", format!(r#"{{"name":"alice","password":"{PASSWORD}"}}"#)),
            ("/v3/auth/authenticate", format!(r#"{{"name":"alice","password":"{NEW_PASSWORD}","x":}}"#)),
            ("/v3/kv/put", format!(r#"{{"key":"Zm9v","value":"{}"}}"#, VALUES[1])),
            ("/v3/kv/put", format!(r#"{{"key":"Zm9v","value":"{}","lease":"404"}}"#, VALUES[1])),
            ("/v3/kv/txn", format!(r#"{{"success":[{{"request_put":{{"key":"Zm9v","value":"{}"}}}}]}}"#, VALUES[1])),
            ("/v3/kv/range", r#"{"key":"Zm9v"}"#.to_owned()),
        ] {
            role.ask_with(path, &fields, &body).await;
        }
    }
    let secrets = [&[PASSWORD, NEW_PASSWORD, TOKEN, COOKIE, UPSTREAM_PASSWORD][..], &VALUES].concat();
    for role in &roles {
        let mut shown = vec![("the log", role.log_text())];
        assert!(shown[0].1.contains("\"level\":\"debug\"") || shown[0].1.len() > 1000, "the log tells everything");
        for page in PAGES {
            shown.push((page, role.ask_plain(page, "").await));
        }
        for (place, text) in shown {
            for secret in &secrets {
                assert!(!text.contains(secret), "{secret} is in {place}:\n{text}");
            }
        }
    }
}

/// Returns the number of series on the metrics page. Series of the heaviest clients are left out, because they appear
/// only after some time and have their own limit.
async fn series(role: &Role) -> usize {
    let page = role.ask_plain("/metrics", "").await;
    let left_out = ["#", "forebay_client_", "forebay_prefix_"];
    page.lines().filter(|line| !line.is_empty() && !left_out.iter().any(|begin| line.starts_with(begin))).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn labels_are_of_a_fixed_set_whatever_clients_ask() {
    let dir = tempfile::tempdir().unwrap();
    let roles = start(dir.path());
    let grpc_client = http2_client();
    for role in &roles {
        let odd = async |from: usize| {
            for n in from..from + 150 {
                let version = format!("3.{n}");
                let fields = ["Client-Api-Version", "User-Agent", "Token"].map(|name| (name, version.as_str()));
                for path in [format!("/odd{n}.Service{n}/Method{n}"), format!("/etcdserverpb.KV/Method{n}")] {
                    let call = Request::post(format!("http://127.0.0.1:{}{path}", role.port));
                    let call = fields.iter().fold(call, |call, (name, value)| call.header(*name, *value));
                    let call = call.header("content-type", "application/grpc").body(Body::full("x")).unwrap();
                    grpc_client.request(call).await.unwrap();
                }
                role.ask_with(&format!("/path{n}?query={n}"), &fields, "").await;
                role.ask_with("/v3/kv/range", &[], &format!(r#"{{"key":"{n:04}"}}"#)).await;
            }
        };
        // Creates all series that can exist, up to the limit.
        odd(0).await;
        let before = series(role).await;
        odd(1000).await;
        assert_eq!(series(role).await, before, "a page that grows with what clients say");
    }
}
