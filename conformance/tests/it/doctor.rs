//! Causes problems on purpose. `forebay doctor` must find each one, and suggest the next command.

pub(crate) mod full;
pub(crate) mod slow;

use std::{
    fs,
    io::Write as _,
    os::unix::fs::FileExt as _,
    process::{Command, Stdio},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, ensure};
use forebay_conformance::{
    cluster::{Cluster, SLOW_ELECTIONS},
    peers::{self, Release},
    session,
    target::{Target, TargetKind, require},
};
use forebay_loadtest::process::{Process, etcd_flags, free_address};
use forebay_proto::etcdserverpb::{
    DeleteRangeRequest, MemberAddRequest, PutRequest, cluster_client::ClusterClient, kv_client::KvClient,
};
use serde_json::Value;
use tonic::transport::{Channel, Endpoint};

use crate::harness::tests;

tests! {
    Light a_dead_member_is_reported_and_the_others_are_healthy;
    Light a_nospace_alarm_is_reported_with_its_fix;
    Light with_auth_and_no_password_the_metrics_are_examined;
    Light old_etcds_and_gateways_are_examined_as_well;
    Light a_directory_in_use_is_left_alone_and_a_damaged_one_is_found;
    Light frequent_elections_an_unstarted_member_and_a_lost_quorum_are_reported;
    Light a_gateway_is_examined_with_its_admin_token;
    Light logs_backups_and_policy_files_are_examined;
}

/// The verdict, the evidence and the next command of each check, and the exit status.
pub(crate) struct DoctorReport {
    findings: Vec<Value>,
    status: i32,
}

pub(crate) fn examine(args: &[&str]) -> anyhow::Result<DoctorReport> {
    examine_as(args, "")
}

/// Runs `forebay doctor` with an admin token.
fn examine_as(args: &[&str], admin_token: &str) -> anyhow::Result<DoctorReport> {
    let output = Command::new(peers::forebay()?)
        .env("FOREBAY_ADMIN_TOKEN", admin_token)
        .arg("doctor")
        .args(args)
        .args(["-o", "json"])
        .stdin(Stdio::null())
        .output()?;
    let page: Value = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    let findings = page["findings"].as_array().context("findings")?.clone();
    Ok(DoctorReport { findings, status: output.status.code().context("it was not killed")? })
}

impl DoctorReport {
    /// Checks one finding. Unless it passes, it must suggest a next command.
    pub(crate) fn expect(&self, check: &str, verdict: &str, evidence: &str) -> anyhow::Result<()> {
        let finding = self.findings.iter().find(|finding| finding["check"] == check);
        let finding = finding.with_context(|| format!("nothing on {check}: {:#?}", self.findings))?;
        ensure!(finding["verdict"] == verdict, "{check}: {finding:#}");
        ensure!(finding["evidence"].as_str().is_some_and(|text| text.contains(evidence)), "{check}: {finding:#}");
        ensure!(verdict == "PASS" || finding["next"].is_string(), "{check}: {finding:#}");
        let worst = self.findings.iter().map(|finding| match finding["verdict"].as_str() {
            Some("FAIL") => 2,
            Some("WARN") => 1,
            _ => 0,
        });
        ensure!(Some(self.status) == worst.max(), "the exit status is the worst verdict: {}", self.status);
        Ok(())
    }
}

async fn channel(url: String) -> Channel {
    Endpoint::from_shared(url).unwrap().connect().await.unwrap()
}

/// The endpoints of all members of a cluster, as a flag.
fn endpoints(cluster: &Cluster) -> String {
    let urls: Vec<String> = cluster.members.iter().map(forebay_conformance::cluster::ClusterMember::url).collect();
    format!("--endpoints={}", urls.join(","))
}

async fn a_dead_member_is_reported_and_the_others_are_healthy() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut cluster = Cluster::start(&[TargetKind::Server; 3], SLOW_ELECTIONS).await.unwrap();
    cluster.leader().await.unwrap();
    let endpoints = endpoints(&cluster);
    let well = examine(&[&endpoints]).unwrap();
    well.expect("running", "PASS", "3 of 3").unwrap();
    well.expect("leader", "PASS", "all follow").unwrap();
    well.expect("members", "PASS", "3 voters tolerate the loss of 1").unwrap();
    well.expect("versions", "PASS", "3.7").unwrap();
    let one = format!("--endpoints={}", cluster.members[0].url());
    examine(&[&one]).unwrap().expect("running", "PASS", "3 of 3").unwrap();
    let victim = (cluster.leader().await.unwrap() + 1) % 3;
    cluster.kill(victim);
    let ill = examine(&[&endpoints]).unwrap();
    ill.expect("running", "FAIL", "1 of 3 do not answer").unwrap();
    ill.expect("leader", "PASS", "all follow").unwrap();
    Ok(())
}

async fn a_nospace_alarm_is_reported_with_its_fix() -> anyhow::Result<()> {
    let kinds = [TargetKind::Etcd(Release::V3_7), TargetKind::Server];
    require(&kinds)?;
    for kind in kinds {
        let target = Target::start(kind, &["--quota-backend-bytes", "2000000"]).await.unwrap();
        let mut kv = KvClient::new(session::connect(&target).await.unwrap());
        let put = |number: u32| PutRequest {
            key: format!("k{number}").into(),
            value: vec![b'x'; 500_000].into(),
            ..Default::default()
        };
        let mut puts = 0;
        while kv.put(put(puts)).await.is_ok() {
            puts += 1;
            assert!(puts < 100, "{kind} never runs out of space");
        }
        let examined = examine(&[&format!("--endpoints={}", target.client)]).unwrap();
        examined.expect("space", "FAIL", "NOSPACE").context(kind.to_string()).unwrap();
        examined.expect("running", "FAIL", "503").context(kind.to_string()).unwrap();
        assert_eq!(examined.status, 2);

        kv.delete_range(DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }).await?;
        let examined = examine(&[&format!("--endpoints={}", target.client)]).unwrap();
        let fix = examined.findings.iter().find(|finding| finding["check"] == "space").context("a finding")?;
        let fix = fix["next"].as_str().context("a command")?.replace("forebay ctl", "\"$0\" ctl");
        // The second time, the revision is compacted already.
        for _ in 0..2 {
            let output = Command::new("sh").args(["-c", &fix]).arg(peers::forebay()?).output()?;
            ensure!(output.status.success(), "{kind}: {output:?}");
        }
        kv.put(put(0)).await.context(kind.to_string())?;
    }
    Ok(())
}

async fn with_auth_and_no_password_the_metrics_are_examined() -> anyhow::Result<()> {
    let kinds = [TargetKind::Etcd(Release::V3_7), TargetKind::Server];
    require(&kinds)?;
    for kind in kinds {
        let target = Target::start(kind, &[]).await?;
        let endpoints = format!("--endpoints={}", target.client);
        examine(&[&endpoints, "--user=root:unused"])?.expect("members", "PASS", "1 voters")?;
        for words in ["user add root:secret", "role add root", "user grant-role root root", "auth enable"] {
            let output = Command::new(peers::forebay()?).args(["ctl", &endpoints]).args(words.split(' ')).output()?;
            ensure!(output.status.success(), "{kind}: {output:?}");
        }
        let examined = examine(&[&endpoints, "--user=root:wrong"])?;
        examined.expect("api", "WARN", "authentication failed")?;
        examined.expect("leader", "PASS", "all have a leader")?;
        examined.expect("space", "PASS", "of 2.0GiB")?;
        examined.expect("versions", "PASS", "3.7")?;
        examined.expect("members", "SKIP", "list of members")?;
    }
    Ok(())
}

async fn old_etcds_and_gateways_are_examined_as_well() -> anyhow::Result<()> {
    let kinds = [TargetKind::Etcd(Release::V3_4), TargetKind::Etcd(Release::V3_5), TargetKind::GatewayOverServer];
    require(&kinds)?;
    for kind in kinds {
        let target = Target::start(kind, &[]).await.unwrap();
        let examined = examine(&[&format!("--endpoints={}", target.client)]).unwrap();
        // The member behind a gateway is examined too.
        let running = if kind.is_gateway() { "2 of 2" } else { "1 of 1" };
        examined.expect("running", "PASS", running).context(kind.to_string()).unwrap();
        match kind {
            TargetKind::Etcd(Release::V3_5) => examined.expect("versions", "WARN", "can corrupt data").unwrap(),
            TargetKind::Etcd(_) => examined.expect("versions", "PASS", "3.4").unwrap(),
            _ => {
                examined.expect("members", "PASS", "1 voters").unwrap();
                examined.expect("policy", "PASS", "is active").unwrap();
            }
        }
    }
    Ok(())
}

async fn a_directory_in_use_is_left_alone_and_a_damaged_one_is_found() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut target = Target::start(TargetKind::Server, &[]).await.unwrap();
    let mut kv = KvClient::new(session::connect(&target).await.unwrap());
    kv.put(PutRequest { key: "a".into(), value: "b".into(), ..Default::default() }).await.unwrap();
    let dir = format!("--data-dir={}", target.data_dir().display());
    examine(&[&dir]).unwrap().expect("data-dir", "SKIP", "is in use").unwrap();
    target.kill();
    examine(&[&dir]).unwrap().expect("data-dir", "PASS", "every page").unwrap();
    let (wal, moved) = (target.data_dir().join("member/wal"), target.data_dir().join("moved"));
    let wal_dir = format!("--wal-dir={}", moved.display());
    examine(&[&dir, &wal_dir]).unwrap().expect("data-dir", "FAIL", "there is no WAL in").unwrap();
    fs::rename(&wal, &moved).unwrap();
    examine(&[&dir]).unwrap().expect("data-dir", "FAIL", "give it here too").unwrap();
    examine(&[&dir, &wal_dir]).unwrap().expect("data-dir", "PASS", "every page").unwrap();
    let segment = moved.join("0000000000000000-0000000000000000.wal");
    fs::OpenOptions::new().write(true).open(segment).unwrap().write_all_at(b"junk", 60).unwrap();
    examine(&[&dir, &wal_dir]).unwrap().expect("data-dir", "FAIL", "is damaged at offset").unwrap();
    fs::rename(&moved, &wal).unwrap();
    examine(&[&dir]).unwrap().expect("data-dir", "FAIL", "is damaged at offset").unwrap();
    let db = fs::OpenOptions::new().write(true).open(target.data_dir().join("member/snap/db")).unwrap();
    // Overwrite both meta pages, which makes the whole file unreadable.
    for page in 0..2 {
        db.write_all_at(&[0xff; 4096], page * 4096).unwrap();
    }
    examine(&[&dir]).unwrap().expect("data-dir", "FAIL", "damaged").unwrap();
    examine(&["--data-dir=/nonexistent"]).unwrap().expect("data-dir", "FAIL", "does not exist").unwrap();
    Ok(())
}

/// A cluster of three changes its leader repeatedly, adds a member that never starts, and then loses two members.
async fn frequent_elections_an_unstarted_member_and_a_lost_quorum_are_reported() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut cluster = Cluster::start(&[TargetKind::Server; 3], &[]).await.unwrap();
    for _ in 0..5 {
        let leader = cluster.leader().await.unwrap();
        cluster.move_leader((leader + 1) % 3).await.unwrap();
    }
    let leader = cluster.leader().await.unwrap();
    let mut members = ClusterClient::new(channel(cluster.members[leader].url()).await);
    let peer_ur_ls = vec![format!("http://{}", free_address().unwrap())];
    let add = MemberAddRequest { peer_ur_ls, is_learner: true };
    // A new leader refuses to add a member until it has heard from all others.
    for _ in 0..100 {
        match members.member_add(add.clone()).await {
            Ok(_) => break,
            Err(status) => assert_eq!(status.message(), "etcdserver: unhealthy cluster"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let endpoints = endpoints(&cluster);
    // Wait until every member knows the new one.
    let mut ill = examine(&[&endpoints]).unwrap();
    for _ in 0..50 {
        if ill.expect("members", "WARN", "never started").is_ok() {
            break;
        }
        ill = examine(&[&endpoints]).unwrap();
    }
    ill.expect("members", "WARN", "never started").unwrap();
    ill.expect("raft", "WARN", "leader changes").unwrap();
    ill.expect("leader", "PASS", "all follow").unwrap();

    cluster.kill(0);
    cluster.kill(1);
    let alone = format!("--endpoints={}", cluster.members[2].url());
    let mut left = examine(&[&alone, "--timeout=2s"]).unwrap();
    for _ in 0..50 {
        if left.expect("leader", "FAIL", "has no leader").is_ok() {
            break;
        }
        left = examine(&[&alone, "--timeout=2s"]).unwrap();
    }
    left.expect("leader", "FAIL", "has no leader").unwrap();
    Ok(())
}

/// A gateway refuses requests, and then its policy file becomes invalid. Only the admin token reveals this.
async fn a_gateway_is_examined_with_its_admin_token() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let scratch = tempfile::tempdir().unwrap();
    let (token, policy) = (scratch.path().join("token"), scratch.path().join("policy.yaml"));
    fs::write(&token, "s3cret").unwrap();
    fs::write(&policy, POLICY).unwrap();
    let (client, peer) = (free_address().unwrap(), free_address().unwrap());
    let mut args = vec!["up".to_owned(), format!("--policy={}", policy.display())];
    args.push(format!("--admin-token-file={}", token.display()));
    args.extend(etcd_flags(&scratch.path().join("data"), "http", client, peer));
    let program = peers::forebay().unwrap();
    let _up = Process::start(&program, &args, client, scratch.path().join("log")).unwrap();
    let endpoint = format!("--endpoints={client}");

    for token in ["", "wrong"] {
        let examined = examine_as(&[&endpoint], token).unwrap();
        examined.expect("load", "SKIP", "only to the operator").unwrap();
        examined.expect("policy", "SKIP", "only to the operator").unwrap();
    }
    let mut kv = KvClient::new(channel(format!("http://{client}")).await);
    examine_as(&[&endpoint], "s3cret").unwrap().expect("policy", "PASS", "control-plane is active").unwrap();
    // Nearly all puts are refused. This shows only after an accounting window has ended.
    let patience = Instant::now() + WAIT_MAX;
    loop {
        for _ in 0..10 {
            let _ = kv.put(PutRequest { key: "/jobs/a".into(), ..Default::default() }).await;
        }
        match examine_as(&[&endpoint], "s3cret").unwrap().expect("load", "WARN", "requests refused") {
            Ok(()) => break,
            other => assert!(Instant::now() < patience, "{other:?}"),
        }
    }
    fs::write(&policy, "apiVersion: nonsense").unwrap();
    let patience = Instant::now() + WAIT_MAX;
    loop {
        match examine_as(&[&endpoint], "s3cret").unwrap().expect("policy", "WARN", "its policy file is invalid") {
            Ok(()) => break,
            other => assert!(Instant::now() < patience, "{other:?}"),
        }
    }
    Ok(())
}

/// Time limit for a gateway to notice a change.
const WAIT_MAX: Duration = Duration::from_secs(60);

const POLICY: &str = "
apiVersion: forebay.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: control-plane}
spec:
  flowRules:
    - name: few
      matchingPrecedence: 500
      mode: Enforce
      match: {rpcs: [Put]}
      priorityLevel: catch-all
      limits: {requests: 1/s, burst: 1}
      onLimit: Reject
";

async fn logs_backups_and_policy_files_are_examined() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let scratch = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = scratch.path().join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let nobody = format!("--endpoints={}", free_address().unwrap());
    let examine = |args: &[&str]| examine_as(&[&[nobody.as_str()], args].concat(), "").unwrap();
    let ill = r#"{"level":"error","ts":"2026-01-01T00:00:00Z","msg":"lost the TCP streaming connection"}"#;
    examine(&["--log", &file("ill.log", ill)]).expect("log", "WARN", "1 errors").unwrap();
    let well = r#"{"level":"info","ts":"2026-01-01T00:00:00Z","msg":"ready to serve client requests"}"#;
    examine(&["--log", &file("well.log", well)]).expect("log", "PASS", "no errors").unwrap();
    examine(&["--policy", &file("good.yaml", POLICY)]).expect("policy", "PASS", "is good").unwrap();
    examine(&["--policy", &file("bad.yaml", "kind: Nothing")]).expect("policy", "FAIL", "errors").unwrap();

    let backups = scratch.path().join("backups");
    fs::create_dir(&backups).unwrap();
    let dir = backups.display().to_string();
    examine(&["--backups", &dir]).expect("backups", "FAIL", "contains no backup").unwrap();
    let mut backup = fs::File::create(backups.join("a.db")).unwrap();
    examine(&["--backups", &dir]).expect("backups", "FAIL", "contains no backup").unwrap();
    backup.write_all(&[1; 20 << 10]).unwrap();
    file("backups/cron.log", "failed");
    file("backups/b.db.part", "half");
    examine(&["--backups", &dir]).expect("backups", "PASS", "a.db").unwrap();
    backup.set_modified(SystemTime::now() - Duration::from_secs(72 * 3600)).unwrap();
    examine(&["--backups", &dir]).expect("backups", "WARN", "3 days old").unwrap();
    Ok(())
}
