//! Tests that a client stays in the namespace that a gateway's policy gives it.

use forebay_edge::tls::{
    ClientOptions, Connector, ServerVerification,
    test_ca::{Authority, CertificateSpec},
};
use tokio::net::TcpStream;

use crate::role::{Role, exchange, forebay, free_port, replace_policy, request};

const POLICY: &str = "apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec:\n  namespaces:\n    \
                      - {name: team, subjects: [user=root], prefix: team/}\n";

#[tokio::test]
async fn no_token_of_a_user_reads_outside_its_namespace() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let member = Role::member(dir, &dir.join("data"), "http", &["--bcrypt-cost=4"]);
    let ctl = |at: &Role, words: &str| forebay(dir, &format!("ctl --endpoints=127.0.0.1:{} {words}", at.port));
    for words in ["put key outside", "put team/key inside", "user add root:secret", "auth enable"] {
        ctl(&member, words).expect(words);
    }
    std::fs::write(dir.join("policy.yaml"), POLICY).unwrap();
    let args = [&format!("--endpoints=127.0.0.1:{}", member.port), "--policy=policy.yaml", "--mirror=off"];
    let gateway = Role::start_plain(dir, "gateway", &args.map(str::to_owned));
    assert_eq!(ctl(&gateway, "--user=root:secret --dial-timeout=60s get key"), Ok("key\ninside\n".into()));

    let read =
        async |token: &str| gateway.ask_with("/v3/kv/range", &[("Authorization", token)], r#"{"key":"a2V5"}"#).await;
    let token = gateway.log_in("root", "secret").await.unwrap();
    for sent in [&token, &format!("Bearer {token}")] {
        let answer = read(sent).await;
        // The value is `inside`.
        assert!(answer.contains("aW5zaWRl"), "{sent}: {answer}");
    }
    let answer = read(&member.log_in("root", "secret").await.unwrap()).await;
    assert!(answer.contains("etcdserver: invalid auth token"), "a token from elsewhere: {answer}");

    assert!(ctl(&gateway, "--user=root:secret compact 2").unwrap_err().contains("permission denied"));
    gateway.wait_for_page("/metrics", r#"forebay_admission_refused_total{reason="namespace",rule="team"} 1"#).await;

    ctl(&member, "--user=root:secret auth disable").unwrap();
    let refused = ctl(&gateway, "--user=root:secret del key").unwrap_err();
    assert!(refused.contains("namespace team is for users, but auth is not enabled"), "{refused}");
    assert_eq!(ctl(&gateway, "--user=other:secret get key"), Ok("key\noutside\n".into()));
}

#[tokio::test]
async fn the_namespace_of_the_flag_applies_under_every_version_of_the_policy_file() {
    const OUTSIDE: &str = "{name: outside, prefix: a, hard: {objects: 1}}";
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let member = Role::member(dir, &dir.join("data"), "http", &[]);
    let ctl = |at: &Role, words: &str| forebay(dir, &format!("ctl --endpoints=127.0.0.1:{} {words}", at.port));
    let write_policy = |text: &str| replace_policy(dir, text);
    let with_quota = |objects: u32| {
        let quota = format!("{{name: few, mode: Enforce, prefix: n/a, hard: {{objects: {objects}}}}}");
        format!("apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec: {{quotas: [{quota}, {OUTSIDE}]}}")
    };
    write_policy(&with_quota(1));
    let args = [&format!("--endpoints=127.0.0.1:{}", member.port), "--policy=policy.yaml", "--namespace=n/"];
    let gateway = Role::start_plain(dir, "gateway", &args.map(str::to_owned));
    let log = gateway.log_text();
    let warning = log.lines().find(|line| line.contains("match no key")).expect(&log);
    assert!(warning.contains("outside") && !warning.contains("few"), "{warning}");
    gateway.wait_until("the first put", async || ctl(&gateway, "put a1 x").is_ok()).await;
    assert!(ctl(&gateway, "put a2 x").unwrap_err().contains("quota few exceeded"));
    ctl(&gateway, "compact 2").expect("the flag does not refuse methods, unlike a namespace of a file");

    write_policy(&with_quota(2));
    gateway.wait_until("the larger quota", async || ctl(&gateway, "put a2 x").is_ok()).await;
    write_policy(POLICY);
    gateway.wait_for_log("--namespace cannot be used with the namespaces in policy.yaml", 60).await;
    ctl(&gateway, "put b x").unwrap();
    assert_eq!(ctl(&member, "get --prefix n/ --keys-only"), Ok("n/a1\n\nn/a2\n\nn/b\n\n".into()));
}

#[tokio::test]
async fn a_jwt_from_elsewhere_has_its_user_and_a_forged_one_has_none() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    std::fs::write(dir.join("secret"), "the key that signs tokens").unwrap();
    let tokens = format!("--auth-token=jwt,priv-key={},sign-method=HS256", dir.join("secret").display());
    let member = Role::member(dir, &dir.join("data"), "http", &["--bcrypt-cost=4", &tokens]);
    let ctl = |words: &str| forebay(dir, &format!("ctl --endpoints=127.0.0.1:{} {words}", member.port)).expect(words);
    for words in ["put key outside", "put team/key inside", "user add root:secret", "auth enable"] {
        ctl(words);
    }
    let rule = "{name: grants, matchingPrecedence: 1, mode: Enforce, match: {rpcs: [LeaseGrant]}, \
                limits: {requests: 1/h, burst: 1}}";
    std::fs::write(dir.join("policy.yaml"), format!("{POLICY}  flowRules: [{rule}]\n")).unwrap();
    let args = [&format!("--endpoints=127.0.0.1:{}", member.port), "--policy=policy.yaml", "--mirror=off"];
    let gateway = Role::start_plain(dir, "gateway", &args.map(str::to_owned));
    let read =
        async |token: &str| gateway.ask_with("/v3/kv/range", &[("Authorization", token)], r#"{"key":"a2V5"}"#).await;

    let token = member.log_in("root", "secret").await.unwrap();
    for _ in 0..2 {
        let answer = gateway.ask_with("/v3/lease/grant", &[("Authorization", &token)], r#"{"TTL":60}"#).await;
        assert!(answer.contains(r#""TTL":"60""#), "root is exempt from the rule: {answer}");
    }
    let answer = read(&token).await;
    assert!(answer.contains("aW5zaWRl"), "the value is `inside`: {answer}");
    let (unsigned, _) = token.rsplit_once('.').unwrap();
    let forged = format!("{unsigned}.Zm9yZ2Vk");
    let answer = read(&forged).await;
    assert!(answer.contains("etcdserver: invalid auth token"), "{answer}");
    ctl("--user=root:secret --dial-timeout=60s auth disable");
    // Without auth, the member accepts any token, so only the gateway can refuse these.
    for token in [forged, format!("{unsigned}.dW5jaGVja2Vk")] {
        let answer = read(&token).await;
        assert!(answer.contains("etcdserver: invalid auth token"), "{answer}");
    }
}

#[tokio::test]
async fn a_certificate_or_an_agent_confines_a_json_client() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let member = Role::member(dir, &dir.join("data"), "http", &[]);
    for words in ["put key outside", "put team/key inside"] {
        forebay(dir, &format!("ctl --endpoints=127.0.0.1:{} {words}", member.port)).expect(words);
    }
    std::fs::write(dir.join("policy.yaml"), POLICY.replace("user=root", "CN=team, agent=team/*")).unwrap();
    let authority = Authority::new_in(dir, "ca");
    let front = authority.sign("front", &CertificateSpec::good(""));
    let args = [
        format!("--endpoints=127.0.0.1:{}", member.port),
        "--policy=policy.yaml".to_owned(),
        format!("--cert-file={}", front.certificate.display()),
        format!("--key-file={}", front.key.display()),
        format!("--trusted-ca-file={}", authority.ca().display()),
    ];
    let gateway = Role::start(dir, "gateway", &args);
    let (inside, outside) = ("aW5zaWRl", "b3V0c2lkZQ==");
    for (name, agent, value) in [("team", "curl", inside), ("other", "team/1", inside), ("other", "curl", outside)] {
        let (verify, identity) =
            (ServerVerification::Authorities(authority.ca()), authority.sign(name, &CertificateSpec::good(name)));
        let options = ClientOptions::new(verify, Some(identity), "http/1.1");
        let stream = TcpStream::connect(("127.0.0.1", gateway.port)).await.unwrap();
        let stream = Connector::new(options).unwrap().connect(stream, "127.0.0.1").await.unwrap();
        let read =
            request("/v3/kv/range", r#"{"key":"a2V5"}"#).replacen("\r\n", &format!("\r\nUser-Agent: {agent}\r\n"), 1);
        let answer = exchange(stream, &read).await;
        assert!(answer.contains(value), "{name} with {agent}: {answer}");
    }
}

#[tokio::test]
async fn up_knows_the_user_of_a_simple_token_from_another_member() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    std::fs::write(dir.join("policy.yaml"), POLICY).unwrap();
    let peers = ["a", "b"].map(|name| (name, format!("http://127.0.0.1:{}", free_port())));
    let cluster = peers.each_ref().map(|(name, url)| format!("{name}={url}")).join(",");
    let mut members = peers.map(|(name, url)| {
        let flags = format!(
            "--name={name} --data-dir={name} --listen-peer-urls={url} --initial-advertise-peer-urls={url} \
             --initial-cluster={cluster} --bcrypt-cost=4 --policy=policy.yaml"
        );
        Role::spawn(dir, name, "up", "http", &flags.split(' ').map(str::to_owned).collect::<Vec<_>>())
    });
    members.iter_mut().for_each(Role::ready);
    for words in ["put key outside", "put team/key inside", "user add root:secret", "auth enable"] {
        forebay(dir, &format!("ctl --endpoints=127.0.0.1:{} --command-timeout=60s {words}", members[0].port))
            .expect(words);
    }
    // This login waits until the second member has enabled auth.
    members[1].log_in("root", "secret").await.unwrap();
    let token = members[0].log_in("root", "secret").await.unwrap();
    let answer = members[1].ask_with("/v3/kv/range", &[("Authorization", &token)], r#"{"key":"a2V5"}"#).await;
    assert!(answer.contains("aW5zaWRl"), "the value is `inside`: {answer}");
}
