//! Access to the operator's API, and its limits.

use super::*;

#[tokio::test]
async fn client_activity_needs_a_local_client_or_the_token_if_one_is_set() {
    let asked = async |admin_token: Option<&str>, address: &str, field: Option<(&'static str, &str)>| {
        let admin_token = admin_token.and_then(AdminToken::new);
        let admission = AdmissionConfig { admin_token, ..AdmissionConfig::default() };
        let config = Config { admission, ..Config::default() };
        let (gateway, _) = local_gateway(&config, Store::default());
        let mut request = http::Request::get("/forebay/v1/top").header("host", "127.0.0.1:2379");
        if let Some((name, value)) = field {
            request = request.header(name, value);
        }
        let request = from(address, request.body(Body::empty()).unwrap());
        operate(&gateway, request).await.status().as_u16()
    };
    assert_eq!(asked(None, "127.0.0.1", None).await, 200);
    assert_eq!(asked(None, "127.0.0.1", Some(("x-forwarded-for", "10.0.0.2"))).await, 403, "a proxy asks for another");
    assert_eq!(asked(None, "10.0.0.2", None).await, 403);
    for address in ["127.0.0.1", "10.0.0.2"] {
        assert_eq!(asked(Some("secret"), address, None).await, 403, "{address}");
        assert_eq!(asked(Some("secret"), address, Some(("authorization", "Bearer wrong"))).await, 403, "{address}");
        assert_eq!(asked(Some("secret"), address, Some(("authorization", "Bearer secret"))).await, 200, "{address}");
    }
}

#[tokio::test]
async fn a_flood_of_policy_files_is_refused_and_other_routes_still_answer() {
    let setup = Setup::new(Store::default(), Policy::builtin());
    let router = setup.gateway.admission().operator_routes(axum::Router::new());
    let send = async |request: http::request::Builder| {
        let request = request.header("host", "127.0.0.1:2379").body(Body::full("{}")).unwrap();
        forebay_edge::http::serve(&router, from("127.0.0.1", request)).await.status().as_u16()
    };
    let statuses = join_all((0..300).map(|_| send(http::Request::post("/forebay/v1/policy/check")))).await;
    assert_eq!(statuses[..100], [200; 100]);
    assert!(statuses.contains(&429));
    assert_eq!(send(http::Request::get("/forebay/v1/top")).await, 200);
}

#[tokio::test]
async fn a_web_page_of_another_server_cannot_try_a_policy() {
    let setup = Setup::new(Store::default(), Policy::builtin());
    let post = async |origin: &str| {
        let request = http::Request::post("/forebay/v1/policy/try").header("host", "127.0.0.1:2379");
        let request = request.header("origin", origin).body(Body::full("no policy")).unwrap();
        operate(&setup.gateway, from("127.0.0.1", request)).await.status().as_u16()
    };
    assert_eq!(post("http://127.0.0.1:2379").await, 400, "the console may; this is only no policy");
    for foreign in ["http://example.com", "http://127.0.0.1:8080", "null"] {
        assert_eq!(post(foreign).await, 403, "{foreign}");
    }
}

#[tokio::test]
async fn changing_the_mode_of_a_rule_needs_the_admin_token() {
    let gateway = |admin_token: Option<&str>| {
        let admin_token = admin_token.and_then(AdminToken::new);
        let admission = AdmissionConfig { policy: policy(FIVE_A_SECOND), admin_token, ..AdmissionConfig::default() };
        local_gateway(&Config { admission, ..Config::default() }, Store::default()).0
    };
    let post = async |gateway: &Gateway, query: &str, token: &str| {
        let request = http::Request::post(format!("/forebay/v1/policy/mode?{query}")).header("host", "127.0.0.1:2379");
        let request = request.header("authorization", format!("Bearer {token}")).body(Body::empty()).unwrap();
        let response = operate(gateway, from("127.0.0.1", request)).await;
        let status = response.status().as_u16();
        (status, String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().into()).unwrap())
    };
    let open = gateway(None);
    assert_eq!(post(&open, "rule=five&mode=Shadow", "").await.0, 403, "this machine may look, and change nothing");
    let held = gateway(Some("secret"));
    assert_eq!(post(&held, "rule=five&mode=Shadow", "wrong").await.0, 403);
    for wrong in ["", "rule=five", "rule=five&mode=Off", "rule=five&mode=Shadow&more=1", "rule=%zz&mode=Shadow"] {
        assert_eq!(post(&held, wrong, "secret").await.0, 400, "{wrong}");
    }
    for foreign in ["six", "forebay-reserved"] {
        assert_eq!(post(&held, &format!("rule={foreign}&mode=Shadow"), "secret").await.0, 404, "{foreign}");
    }
    let digest = policy(FIVE_A_SECOND).digest;
    for (mode, suffix) in [("Enforce", ""), ("Shadow", "+five"), ("Shadow", "+five"), ("Enforce", "")] {
        // Of a repeated parameter, the last value counts.
        let (status, text) = post(&held, &format!("rule=six&rule=five&mode={mode}"), "secret").await;
        let now: serde_json::Value = serde_json::from_str(&text).unwrap();
        let rules = now["rules"].as_array().unwrap();
        let five = rules.iter().find(|rule| rule["name"] == "five").unwrap();
        assert_eq!((status, five["mode"].as_str()), (200, Some(mode)));
        assert_eq!(now["digest"], format!("{digest}{suffix}"));
    }
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_lock_is_not_shown_as_latency() {
    let setup = Setup::new(Store::new(0, 0, Duration::from_secs(1)), Policy::builtin());
    let lock = forebay_proto::v3lockpb::LockRequest { name: "l".into(), lease: 1 };
    tokio::join!(setup.call(request("/v3lockpb.Lock/Lock", lock.encode_to_vec())), setup.call(put("k", 1)));
    let _ = time::timeout(Duration::from_secs(5), setup.gateway.admission().run(None)).await;
    let top = page(&setup.gateway, "top").await.collect().await.unwrap().to_bytes();
    let top: serde_json::Value = serde_json::from_slice(&top).unwrap();
    let has_latency = |rpc: &str| {
        let row = top["rows"].as_array().unwrap().iter().find(|row| row["rpc"] == rpc);
        row.map(|row| !row["p99Micros"].is_null())
    };
    assert_eq!(["Lock", "Put"].map(has_latency), [Some(false), Some(true)], "{top}");
    let buckets = top["rows"].as_array().unwrap().iter().flat_map(|row| row["latencyBuckets"].as_array().unwrap());
    assert_eq!(buckets.filter_map(serde_json::Value::as_u64).sum::<u64>(), 1, "{top}");
}
