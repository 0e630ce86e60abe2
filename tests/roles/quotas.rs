//! Tests that quotas apply, or that the operator learns why not, however the roles are put together.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use crate::role::{Role, forebay, program, replace_policy, single_member_flags};

const WAIT_MAX: Duration = Duration::from_secs(60);

fn write_policy(dir: &Path, quota: &str) {
    let head = "apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec:\n  mode: Enforce\n  quotas:\n";
    replace_policy(dir, &format!("{head}    - {{name: small, prefix: /a/, {quota}}}\n"));
}

fn ctl(dir: &Path, at: &Role, words: &str) -> Result<String, String> {
    forebay(dir, &format!("ctl --endpoints=127.0.0.1:{} --dial-timeout=60s --command-timeout=60s {words}", at.port))
}

/// Enables auth, with a user who may use only the quota's keys.
fn enable_auth(dir: &Path, at: &Role) {
    for words in [
        "user add root:secret",
        "user add alice:secret",
        "role add a",
        "role grant-permission a readwrite /a/ --prefix",
        "user grant-role alice a",
        "auth enable",
    ] {
        ctl(dir, at, words).expect(words);
    }
}

fn report(dir: &Path, at: &Role) -> String {
    forebay(dir, &format!("quota --output=json --endpoint=127.0.0.1:{}", at.port)).unwrap()
}

/// Waits until `forebay quota` prints this text.
fn wait_for_report(dir: &Path, at: &Role, text: &str) {
    let began = Instant::now();
    loop {
        let report = report(dir, at);
        if report.replace(char::is_whitespace, "").contains(text) {
            return;
        }
        assert!(began.elapsed() < WAIT_MAX, "{text} is not in {report}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn gateway(dir: &Path, name: &str, upstream: &Role, flag: &str) -> Role {
    let args = [format!("--endpoints=127.0.0.1:{}", upstream.port), "--mirror=off".to_owned(), flag.to_owned()];
    let mut gateway = Role::spawn(dir, name, "gateway", "http", &args);
    gateway.ready();
    gateway
}

#[test]
fn a_dry_run_knows_how_many_keys_a_delete_removed() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let up = Role::start_plain(dir, "up", &single_member_flags(&dir.join("data")));
    for (prefix, keys) in [("/a/", 3), ("/b/", 1), ("/c/", 0), ("/d/", 3)] {
        for key in 0..keys {
            ctl(dir, &up, &format!("put {prefix}{key} v")).unwrap();
        }
        ctl(dir, &up, &format!("del --prefix {prefix}")).unwrap();
    }
    let rule = "{name: wide, mode: Enforce, matchingPrecedence: 1, match: {rpcs: [DeleteRange], minObjects: 3}, \
                limits: {requests: 1/m}, onLimit: Reject}";
    replace_policy(
        dir,
        &format!("apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec: {{flowRules: [{rule}]}}"),
    );
    let tried = Command::new(program())
        .current_dir(dir)
        .args(["policy", "try", "policy.yaml", "--output=json", &format!("--endpoint=127.0.0.1:{}", up.port)])
        .output()
        .unwrap();
    let comparison: serde_json::Value = serde_json::from_slice(&tried.stdout).unwrap();
    assert_eq!(comparison["refusedThen"], 1, "{comparison:#}");
}

#[test]
fn up_enforces_a_quota_that_is_changed_while_auth_is_enabled() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    write_policy(dir, "hard: {objects: 1000}");
    let mut args = single_member_flags(&dir.join("data"));
    args.extend(["--policy=policy.yaml", "--bcrypt-cost=4"].map(str::to_owned));
    let up = Role::start_plain(dir, "up", &args);
    enable_auth(dir, &up);
    ctl(dir, &up, "--user=alice:secret put /a/1 v").unwrap();
    write_policy(dir, "hard: {objects: 1000, bytes: 10}");
    wait_for_report(dir, &up, r#""resource":"bytes""#);
    assert!(ctl(dir, &up, "--user=alice:secret put /a/2 large").unwrap_err().contains("quota small exceeded"));
    let (began, refusal) = (Instant::now(), r#""rule":"small","reason":"quota""#);
    while !up.log_text().contains(refusal) {
        assert!(began.elapsed() < WAIT_MAX, "the member's refusal is not reported: {}", up.log_text());
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(ctl(dir, &up, "--user=alice:secret get /b").unwrap_err().contains("permission denied"));
    assert!(ctl(dir, &up, "get /a/1").unwrap_err().contains("user name is empty"));

    // The rights of the gateway must not tell a local user which keys exist.
    let tried = Command::new(program())
        .current_dir(dir)
        .args(["policy", "try", "policy.yaml", &format!("--endpoint=127.0.0.1:{}", up.port)])
        .output()
        .unwrap();
    assert!(String::from_utf8([tried.stdout, tried.stderr].concat()).unwrap().contains("user name is empty"));

    // A gateway without a user cannot store its quotas.
    wait_for_report(dir, &gateway(dir, "anonymous", &up, "--policy=policy.yaml"), r#""bytesUncounted":true"#);
}

#[test]
fn the_quota_of_a_gateway_in_a_namespace_applies_to_the_keys_of_its_own_clients() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    write_policy(dir, "hard: {objects: 1, bytes: 1000}");
    let member = Role::member(dir, &dir.join("data"), "http", &[]);
    let inner = gateway(dir, "inner", &member, "--namespace=team/");
    let outer = gateway(dir, "outer", &inner, "--policy=policy.yaml");
    // This shows that the offer of the quotas got its answer.
    wait_for_report(dir, &outer, r#""bytesUncounted":true"#);
    for (at, key) in [(&member, "/a/1"), (&member, "/a/2"), (&outer, "/a/1")] {
        ctl(dir, at, &format!("put {key} v")).expect(key);
    }
    assert!(ctl(dir, &outer, "put /a/2 v").unwrap_err().contains("quota small exceeded"));
}

#[tokio::test]
async fn a_new_gateway_shows_the_usage_of_its_own_quotas_before_any_write() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    // A member does not take over a quota in Shadow mode.
    write_policy(dir, "mode: Shadow, hard: {objects: 2}");
    let member = Role::member(dir, &dir.join("data"), "http", &[]);
    ctl(dir, &member, "put /a/team/1 v").unwrap();
    let args = [format!("--endpoints=127.0.0.1:{}", member.port), "--policy=policy.yaml".to_owned()];
    let gateway = Role::start_plain(dir, "gateway", &args);
    let usage = |prefix| format!(r#"forebay_quota_used{{prefix="{prefix}",quota="small",resource="objects"}} 1"#);
    gateway.wait_for_page("/metrics", &usage("/a/")).await;
    write_policy(dir, "mode: Shadow, per: segment(3), hard: {objects: 2}");
    gateway.wait_for_page("/metrics", &usage("/a/team/")).await;
}

#[test]
fn a_quota_in_shadow_mode_reports_its_refusals_on_a_gateway_and_a_warning_on_a_member() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    write_policy(dir, "mode: Shadow, hard: {objectBytes: 6}");
    let member = Role::member(dir, &dir.join("data"), "http", &["--policy=policy.yaml"]);
    let gateway = gateway(dir, "gateway", &member, "--policy=policy.yaml");
    let has_counted = || {
        let report: serde_json::Value = serde_json::from_str(&report(dir, &gateway)).unwrap();
        report["quotas"][0]["shadowRefused"].as_u64().unwrap() > 0
    };
    assert!(!has_counted());
    let began = Instant::now();
    // A write is not counted if the size of its old object is not read in time.
    while !has_counted() || !member.log_text().contains("quotas in Shadow mode need a gateway") {
        assert!(began.elapsed() < WAIT_MAX, "{}", member.log_text());
        ctl(dir, &gateway, &format!("put /a/{} large", began.elapsed().as_nanos())).unwrap();
    }
    assert!(!member.log_text().contains("flow rules need a gateway"));
}

#[test]
fn a_gateway_in_shadow_mode_reports_the_quotas_that_the_cluster_still_enforces() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    write_policy(dir, "mode: Shadow, hard: {objects: 5}");
    std::fs::rename(dir.join("policy.yaml"), dir.join("shadow.yaml")).unwrap();
    write_policy(dir, "hard: {objects: 2, bytes: 1000}");
    let member = Role::member(dir, &dir.join("data"), "http", &[]);
    let shadowing = gateway(dir, "shadowing", &member, "--policy=shadow.yaml");
    let enforcing = gateway(dir, "enforcing", &member, "--policy=policy.yaml");
    ctl(dir, &member, "put /a/1 v").unwrap();
    wait_for_report(dir, &enforcing, r#""resource":"bytes""#);
    drop(enforcing);

    wait_for_report(dir, &shadowing, r#""leftoverKey":"forebay/quotas/policy""#);
    ctl(dir, &member, "put /a/2 v").unwrap();
    wait_for_report(dir, &shadowing, r#""used":2"#);
    let table = forebay(dir, &format!("quota --output=csv --endpoint=127.0.0.1:{}", shadowing.port)).unwrap();
    let objects: Vec<_> = table.lines().filter(|row| row.contains("objects")).collect();
    assert_eq!(objects, ["small,/a/,objects,2,2,100,FULL"]);

    ctl(dir, &member, "del forebay/quotas/policy").unwrap();
    wait_for_report(dir, &shadowing, r#""mode":"Shadow""#);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_full_quota_of_a_renamed_policy_is_shown_in_place_of_its_larger_successor() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let write_named = |name: &str, objects: u32| {
        let spec = format!("{{mode: Enforce, quotas: [{{name: small, prefix: /a/, hard: {{objects: {objects}}}}}]}}");
        let head = "apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy";
        replace_policy(dir, &format!("{head}\nmetadata: {{name: {name}}}\nspec: {spec}\n"));
    };
    write_named("old", 1);
    let member = Role::member(dir, &dir.join("data"), "http", &["--policy=policy.yaml"]);
    let is_stored = async |name: &str| !ctl(dir, &member, &format!("get forebay/quotas/{name}")).unwrap().is_empty();
    let gateway = gateway(dir, "gateway", &member, "--policy=policy.yaml");
    member.wait_until("the old quota is stored", async || is_stored("old").await).await;
    ctl(dir, &gateway, "put /a/1 x").unwrap();
    write_named("new", 1000);
    member.wait_until("the new quota is stored", async || is_stored("new").await).await;

    let budgets = || serde_json::from_str::<serde_json::Value>(&report(dir, &gateway)).unwrap()["budgets"].clone();
    gateway.wait_until("one budget is shown", async || budgets().as_array().unwrap().len() == 1).await;
    assert_eq!([&budgets()[0]["used"], &budgets()[0]["hard"]], [1, 1]);
    member
        .wait_for_page("/metrics", "forebay_quota_hard{prefix=\"/a/\",quota=\"small\",resource=\"objects\"} 1\n")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quotas_that_came_with_the_data_are_shown_by_roles_without_their_policy() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let up = Role::start_plain(dir, "up", &single_member_flags(&dir.join("up")));
    let member = Role::member(dir, &dir.join("data"), "http", &[]);
    write_policy(dir, "hard: {objects: 5}");
    let other = gateway(dir, "other", &member, "--policy=policy.yaml");
    let record = r#"{"quotas":[{"name":"restored","prefix":"/r/","hard":{"objects":1}}]}"#;
    for role in [&up, &member] {
        ctl(dir, role, "put /r/1 v").unwrap();
        ctl(dir, role, &format!("put forebay/quotas/old {record}")).unwrap();
    }
    for role in [&up, &member, &other] {
        role.wait_for_page("/metrics", r#"forebay_quota_used{prefix="/r/",quota="restored",resource="objects"} 1"#)
            .await;
    }
    for role in [&up, &other] {
        wait_for_report(dir, role, r#""leftoverKey":"forebay/quotas/old""#);
    }
    // A quota of the same name for other keys does not hide one that is being tried.
    write_policy(dir, "mode: Shadow, hard: {objects: 5}");
    wait_for_report(dir, &other, r#""mode":"Shadow""#);
    let record = record.replace('[', r#"[{"name":"small","prefix":"/s/","hard":{"objects":1}},"#);
    ctl(dir, &member, &format!("put forebay/quotas/older {record}")).unwrap();
    wait_for_report(dir, &other, r#""leftoverKey":"forebay/quotas/older""#);
    wait_for_report(dir, &other, r#""mode":"Shadow""#);
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_quotas_follow_the_policy_file_beside_an_etcd_member() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    write_policy(dir, "hard: {objects: 20}");
    let member = Role::member(dir, &dir.join("data"), "http", &["--strict-reconfig-check=false"]);
    let gateway = gateway(dir, "gateway", &member, "--policy=policy.yaml");
    let record = || ctl(dir, &member, "get forebay/quotas/policy").unwrap();
    gateway.wait_until("the quota is stored", async || record().contains("20")).await;

    // Like the peer port of an etcd member, a client port does not know the path of quotas.
    let etcd = Role::member(dir, &dir.join("etcd"), "http", &[]);
    ctl(dir, &member, &format!("member add etcd --learner --peer-urls=http://127.0.0.1:{}", etcd.port)).unwrap();
    write_policy(dir, "hard: {objects: 20, bytes: 999}");
    gateway.wait_until("the change is stored", async || record().contains("999")).await;
    wait_for_report(dir, &gateway, r#""bytesUncounted":true"#);
    write_policy(dir, "hard: {objects: 20}");
    gateway.wait_until("the first version is stored again", async || !record().contains("999")).await;

    // This gateway has never seen a cluster without the etcd member.
    drop(gateway);
    write_policy(dir, "hard: {objects: 7}");
    let later = self::gateway(dir, "later", &member, "--policy=policy.yaml");
    later.wait_until("its quota is stored", async || !record().contains("20")).await;
    write_policy(dir, "mode: Shadow, hard: {objects: 7}");
    later.wait_until("the quota is lifted", async || record().is_empty()).await;
}

#[test]
fn a_member_logs_that_its_space_quota_is_used_up() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let member = Role::member(dir, &dir.join("data"), "http", &["--quota-backend-bytes=1"]);
    assert!(ctl(dir, &member, "put a v").unwrap_err().contains("database space exceeded"));
    let began = Instant::now();
    while !member.log_text().contains("database space exceeded; raised the NOSPACE alarm") {
        assert!(began.elapsed() < WAIT_MAX, "{}", member.log_text());
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn a_gateway_that_loses_its_permission_leaves_its_quota_to_the_cluster() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    write_policy(dir, "hard: {objects: 2, objectBytes: 8, bytes: 1000}");
    let member = Role::member(dir, &dir.join("data"), "http", &["--bcrypt-cost=4"]);
    ctl(dir, &member, "put /a/1 v").unwrap();
    let gateway = gateway(dir, "gateway", &member, "--policy=policy.yaml");
    wait_for_report(dir, &gateway, r#""resource":"bytes""#);
    wait_for_report(dir, &gateway, r#""countError":null"#);
    enable_auth(dir, &member);
    wait_for_report(dir, &gateway, r#""budgets":[]"#);
    wait_for_report(dir, &gateway, r#""countError":"etcdserver:"#);
    wait_for_report(dir, &gateway, r#""storingDenied":true"#);
    ctl(dir, &gateway, "--user=alice:secret put /a/2 v").unwrap();
    assert!(ctl(dir, &gateway, "--user=alice:secret put /a/3 v").unwrap_err().contains("quota small exceeded"));
    ctl(dir, &member, "--user=root:secret del --prefix forebay/quotas/").unwrap();
    let refusal = ctl(dir, &gateway, "--user=alice:secret put /a/2 larger").unwrap_err();
    assert!(refusal.contains("an object of 10 bytes"), "the gateway checks what it still can: {refusal}");
}

#[tokio::test]
async fn a_gateway_with_a_wrong_password_says_so() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let member = Role::member(dir, &dir.join("data"), "http", &["--bcrypt-cost=4"]);
    enable_auth(dir, &member);
    std::fs::write(dir.join("password"), "outdated").unwrap();
    let endpoints = format!("--endpoints=127.0.0.1:{}", member.port);
    let args = [&endpoints, "--upstream-user=root", "--upstream-password-file=password"].map(str::to_owned);
    let gateway = Role::spawn(dir, "gateway", "gateway", "http", &args);
    gateway.wait_for_log("check --upstream-user and --upstream-password-file", 60).await;
}

#[test]
fn up_limits_objects_by_the_present_number_of_keys_unless_auth_is_enabled() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let policy = "apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec:\n  mode: Enforce\n  flowRules:\n    \
                  - {name: few, matchingPrecedence: 1, match: {rpcs: [Range, RangeStream]}, limits: {objects: 2}}\n";
    std::fs::write(dir.join("policy.yaml"), policy).unwrap();
    let mut args = single_member_flags(&dir.join("data"));
    args.extend(["--policy=policy.yaml", "--bcrypt-cost=4"].map(str::to_owned));
    let up = Role::start_plain(dir, "up", &args);
    for key in ["/b/1", "/b/2", "/b/3", "/c/1", "/c/2", "/c/3"] {
        ctl(dir, &up, &format!("put {key} v")).unwrap();
    }
    ctl(dir, &up, "get /b/3 /b0 --limit=1").unwrap();
    for range in ["/b/ --prefix", "/b/1 /b0"] {
        assert!(ctl(dir, &up, &format!("get {range}")).unwrap_err().contains("may return 3 objects"), "{range}");
    }
    ctl(dir, &up, "del /b/1").unwrap();
    assert_eq!(ctl(dir, &up, "get /b/ --prefix --keys-only").unwrap().split_whitespace().count(), 2);

    enable_auth(dir, &up);
    let refusal = ctl(dir, &up, "--user=alice:secret get /c/ --prefix").unwrap_err();
    assert!(refusal.contains("may return any number of objects"), "{refusal}");
}

#[test]
fn a_txn_that_deletes_a_range_has_no_load_and_a_limited_gateway_stays_ready() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let policy = "apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec:\n  mode: Enforce\n  flowRules:\n    \
                  - {name: reads, matchingPrecedence: 1, match: {rpcs: [Range]}, limits: {requests: 1/h}}\n    \
                  - {name: rest, matchingPrecedence: 2, match: {}, limits: {load: 1MiB/h, loadBurst: 1MiB}}\n";
    std::fs::write(dir.join("policy.yaml"), policy).unwrap();
    let mut args = single_member_flags(&dir.join("data"));
    args.push("--policy=policy.yaml".to_owned());
    let up = Role::start_plain(dir, "up", &args);
    ctl(dir, &up, &format!("put /q/1 {}", "v".repeat(20_000))).unwrap();
    std::fs::write(dir.join("txn"), "\ndel /q/ --prefix\nput /audit v\n\n\n").unwrap();
    let mut txn = Command::new(program());
    txn.args(["ctl", "txn", "--command-timeout=60s", &format!("--endpoints=127.0.0.1:{}", up.port)]);
    let output = txn.stdin(std::fs::File::open(dir.join("txn")).unwrap()).output().unwrap();
    assert!(output.stdout.starts_with(b"SUCCESS\n\n1\n"), "{output:?}");

    // The first read uses up the rate, so `up` refuses the reads of the gateway's readiness checks.
    ctl(dir, &up, "get /audit").unwrap();
    let front = gateway(dir, "front", &up, "--member-list=members");
    assert!(ctl(dir, &front, "get /audit").unwrap_err().contains("too many requests"));
    let mut probe = std::net::TcpStream::connect(("127.0.0.1", front.port)).unwrap();
    std::io::Write::write_all(&mut probe, b"GET /readyz HTTP/1.0\r\n\r\n").unwrap();
    let page = std::io::read_to_string(probe).unwrap();
    assert!(page.contains(" 200 OK"), "{page}");
}
