//! Tests `ctl make-mirror` through a gateway that refuses some of its calls.

use std::{fs, process::Command};

use forebay_loadtest::process::KillOnDrop;

use crate::role::{Role, forebay, program, replace_policy};

const POLICY: &str = "
apiVersion: forebay.dev/v1beta1
kind: TrafficPolicy
spec:
  flowRules:
    - {name: writes, matchingPrecedence: 1, mode: Enforce, match: {rpcs: [Put, Txn]}, onLimit: Reject,
       limits: {requests: 1/s, burst: 1}}
";

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_outlasts_refusals_and_names_the_revision_at_which_its_watch_has_failed() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let member = Role::member(dir, &dir.join("data"), "http", &["--bcrypt-cost=4"]);
    let ctl = |words: &str| forebay(dir, &format!("ctl --endpoints=127.0.0.1:{} {words}", member.port)).unwrap();
    let put_three = |name: &str| (0..3).for_each(|number| drop(ctl(&format!("put from/{name}{number} x"))));
    let is_copied = async |keys| ctl("get --prefix to/ --keys-only").matches("to/").count() == keys;
    put_three("old");
    replace_policy(dir, POLICY);
    let source = format!("--endpoints=127.0.0.1:{}", member.port);
    let gateway = Role::start_plain(dir, "gateway", &[source.clone(), "--policy=policy.yaml".to_owned()]);

    let log = dir.join("mirror.log");
    let mut mirror = Command::new(program());
    mirror.args(["ctl", &source, "make-mirror", "--prefix=from/", "--dest-prefix=to/"]);
    mirror.arg(format!("127.0.0.1:{}", gateway.port)).stderr(fs::File::create(&log).unwrap());
    let _mirror = KillOnDrop(mirror.spawn().unwrap());
    member.wait_until("the first keys are copied", async || is_copied(3).await).await;
    put_three("new");
    member.wait_until("the changes are copied", async || is_copied(6).await).await;
    let has_logged = |text: &str| fs::read_to_string(&log).unwrap().contains(text);
    assert!(has_logged("the destination limits requests"));

    let last_change = ctl("get from/new2 -w fields");
    let last_change = last_change.lines().find_map(|line| line.strip_prefix("\"ModRevision\" : ")).unwrap();
    let hint = format!("continue with --rev {}\n", last_change.parse::<i64>().unwrap() + 1);
    ctl("user add root:secret");
    ctl("auth enable");
    member.wait_until("the watch is refused", async || has_logged(&hint)).await;
}
