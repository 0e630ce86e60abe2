//! Tests `ctl make-mirror` with a destination that refuses calls, and a source that restarts.

use std::{fs, process::Command, time::Duration};

use forebay_loadtest::process::KillOnDrop;

use crate::role::{Role, forebay, free_port, program, replace_policy, single_member_flags};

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

#[tokio::test(flavor = "multi_thread")]
async fn make_mirror_of_a_quiet_prefix_survives_a_compaction_and_a_restart() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let destination = Role::member(dir, &dir.join("copy"), "http", &[]);
    let url = format!("http://127.0.0.1:{}", free_port());
    let mut flags = single_member_flags(&dir.join("source"));
    flags.extend([format!("--listen-client-urls={url}"), "--watch-progress-notify-interval=100ms".to_owned()]);
    let mut source = Role::spawn(dir, "source", "server", "http", &flags);
    source.ready();
    let copy_url = format!("127.0.0.1:{}", destination.port);
    let ctl = |url: &str, words: &str| forebay(dir, &format!("ctl --endpoints={url} {words}")).unwrap();
    let copy = async |value: &str| {
        ctl(&url, &format!("put quiet/key {value}"));
        destination.wait_until(value, async || ctl(&copy_url, "get quiet/key").contains(value)).await;
    };
    let mut mirror = Command::new(program());
    mirror.args(["ctl", "--endpoints", &url, "make-mirror", "--prefix=quiet/", &copy_url]);
    let _mirror = KillOnDrop(mirror.spawn().unwrap());
    copy("before").await;
    for words in ["put other 1", "put other 2", "compact --physical 4"] {
        ctl(&url, words);
    }
    // Nothing shows that the mirror has got a notification.
    tokio::time::sleep(Duration::from_secs(3)).await;
    source.restart();
    copy("after").await;
}
