//! Healthy facts that each test changes, and the tests that concern several checks.

mod clients;
mod members;
mod policies;
mod resources;
mod space;

use std::{path::PathBuf, time::SystemTime};

use forebay_edge::tls::CertificateValidity;
use serde_json::json;

use super::*;
use crate::doctor::{
    backups::Backup,
    data_dir::{DataDir, DirState},
    facts::{Alarm, Member},
    log::LogSummary,
    machine::Machine,
    metrics_page::MetricsPage,
    target::UNRESOLVED,
};

const FINE: &str = "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.008\"} 100\n\
    etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 100\n\
    etcd_server_leader_changes_seen_total 1\nprocess_start_time_seconds 1\netcd_server_quota_backend_bytes 2147483648\n\
    etcd_debugging_mvcc_keys_total 10\netcd_debugging_mvcc_current_revision 100\netcd_debugging_mvcc_compact_revision -1\n";

/// Three healthy members.
fn healthy_cluster() -> Facts {
    let member = |id| Member { id, name: format!("m{id}"), host: format!("10.0.0.{id}"), ..Member::default() };
    let members: Vec<Member> = (1..=3).map(member).collect();
    let endpoint = |id: u64| Endpoint {
        url: format!("http://10.0.0.{id}:2379"),
        health: (200, r#"{"health":"true"}"#.to_owned()),
        status: Some(Status {
            member_id: id,
            version: "3.7.1".to_owned(),
            db_size: 50 << 20,
            db_size_in_use: 40 << 20,
            leader: Some(1),
            term: 4,
            index: 100,
            applied: 100,
            revision: 90,
            ..Status::default()
        }),
        members: members.clone(),
        page: Some(MetricsPage::parse(FINE)),
        reads: vec![Duration::from_millis(1); 10],
        ..Endpoint::default()
    };
    Facts { endpoints: (1..=3).map(endpoint).collect(), ..Facts::default() }
}

/// Returns the finding of one check after `change` was applied to the healthy facts.
fn found(check: &str, change: impl FnOnce(&mut Facts)) -> Finding {
    let mut facts = healthy_cluster();
    change(&mut facts);
    let findings = examine(&facts);
    findings.iter().filter_map(|finding| finding.next.as_deref()).for_each(assert_can_be_pasted);
    let found = findings.iter().find(|finding| finding.check == check);
    found.unwrap_or_else(|| panic!("no finding on {check}: {findings:?}")).clone()
}

/// Checks that a shell can read the command, and that it has no placeholders.
fn assert_can_be_pasted(command: &str) {
    let read = std::process::Command::new("sh").args(["-n", "-c", command]).output().expect("a shell");
    assert!(read.status.success(), "{command}: {}", String::from_utf8_lossy(&read.stderr));
    let programs = [
        "forebay ",
        "curl ",
        "systemctl ",
        "ssh ",
        "journalctl ",
        "grep ",
        "ls ",
        "df ",
        "top ",
        "vmstat ",
        "getent ",
        "ps ",
    ];
    let begins = ["file=", "printf ", "sudo forebay ", "FOREBAY_ADMIN_TOKEN="];
    assert!(programs.iter().chain(&begins).any(|begin| command.starts_with(begin)), "{command} is no command");
    let placeholders = ["REVISION", "PASSWORD", "HOST", "FILE", "NAME", "BACKUP", "DIR", "URL"];
    let mut words = command.split(|c: char| !c.is_ascii_uppercase());
    assert!(words.all(|word| !placeholders.contains(&word)), "{command} has a placeholder");
}

fn verdict(check: &str, change: impl FnOnce(&mut Facts)) -> CheckStatus {
    let finding = found(check, change);
    assert!(finding.verdict == CheckStatus::Pass || finding.next.is_some(), "no next command: {finding:?}");
    finding.verdict
}

fn status(facts: &mut Facts) -> &mut Status {
    facts.endpoints[1].status.as_mut().expect("it has one")
}

#[test]
fn a_healthy_cluster_passes_all_checks_in_order() {
    let findings = examine(&healthy_cluster());
    assert!(findings.iter().all(|finding| finding.verdict <= CheckStatus::Pass), "{findings:?}");
    let order: Vec<&str> = findings.iter().map(|finding| finding.check).collect();
    let wanted = [
        "running", "leader", "members", "log", "space", "latency", "disk", "raft", "data", "load", "versions",
        "backups", "policy",
    ];
    assert_eq!(order, wanted);
}

#[test]
fn a_certificate_is_reported_a_month_before_it_expires_and_a_short_lived_one_later() {
    const DAY: i64 = 86_400;
    let lasting = |days: i64| CertificateValidity { not_before: 0, not_after: days * DAY };
    let mut facts = healthy_cluster();
    assert_eq!(certificates::expiry(&facts, 0), None);
    facts.endpoints[0].certificate = Some(lasting(730));
    facts.endpoints[1].certificate = Some(lasting(365));
    let on_day = |facts: &Facts, day: i64| certificates::expiry(facts, day * DAY).expect("a finding");
    assert_eq!(on_day(&facts, 334), pass("tls", "the certificate of http://10.0.0.2:2379 expires in 31 days"));
    assert_eq!(on_day(&facts, 336).verdict, CheckStatus::Warn);
    facts.certificates.push(("/pki/a b.crt".into(), lasting(10)));
    assert_eq!([7, 9].map(|day| on_day(&facts, day).verdict), [CheckStatus::Pass, CheckStatus::Warn]);
    let next = "openssl storeutl -noout -text -certs '/pki/a b.crt' | grep -E 'Not After|Subject:'";
    let evidence =
        "the certificate in /pki/a b.crt expired 2 days ago; renew it, or the intermediate CA that has this date";
    assert_eq!(on_day(&facts, 12), warn("tls", evidence, next));
}

#[test]
fn the_certificates_in_the_metrics_of_an_endpoint_are_checked_too() {
    let with_page = |page: &str| found("tls", |facts| facts.endpoints[1].page = Some(MetricsPage::parse(page)));
    let expired = with_page(
        "forebay_certificate_not_before_timestamp_seconds{file=\"/peer.crt\"} 1\n\
         forebay_certificate_not_after_timestamp_seconds{file=\"/peer.crt\"} 100\n\
         forebay_certificate_refused{file=\"/peer.crt\"} 0\n",
    );
    assert_eq!(expired.verdict, CheckStatus::Warn);
    assert!(expired.evidence.contains("in /peer.crt of http://10.0.0.2:2379 expired"), "{expired:?}");
    let refused = with_page("forebay_certificate_refused{file=\"/peer.crt\"} 1\n");
    assert!(refused.verdict == CheckStatus::Warn && refused.evidence.contains("cannot use /peer.crt"), "{refused:?}");
}

/// The metrics page of a gateway in front of three members.
fn gateway_page(connections: [u8; 3], more: &str) -> MetricsPage {
    let lines = (1..=3).zip(connections).map(|(id, connections)| {
        format!("forebay_gateway_upstream_connections{{endpoint=\"http://10.0.0.{id}:2379\"}} {connections}\n")
    });
    MetricsPage::parse(&format!("{}{more}", lines.collect::<String>()))
}

/// Returns the finding of one check for a gateway alone.
fn found_by_gateway(check: &str, page: MetricsPage) -> Finding {
    found(check, |facts| {
        facts.endpoints.truncate(1);
        facts.endpoints[0].url = "http://10.0.0.9:2379".to_owned();
        facts.endpoints[0].page = Some(page);
    })
}

#[test]
fn logs_backups_and_policies_are_judged() {
    let log = |log: LogSummary| move |facts: &mut Facts| facts.log = Some(log);
    assert_eq!(verdict("log", log(LogSummary { lines: 5, ..LogSummary::default() })), CheckStatus::Pass);
    let bad = LogSummary { lines: 5, errors: 1, last_error: Some("bad".into()), ..LogSummary::default() };
    assert_eq!(verdict("log", log(bad)), CheckStatus::Warn);
    let slow = LogSummary { lines: 5, problems: vec![("slow disk", 3)], ..LogSummary::default() };
    assert!(found("log", log(slow)).evidence.contains("3 of slow disk"));
    assert_eq!(
        verdict("log", log(LogSummary { unread: Some("no such file".into()), ..LogSummary::default() })),
        CheckStatus::Fail
    );
    let backup = |newest| move |facts: &mut Facts| facts.backups = Some(Backup { newest, ..Backup::default() });
    assert_eq!(verdict("backups", backup(None)), CheckStatus::Fail);
    let aged = |hours: u64| Some(("a.db".to_owned(), Duration::from_secs(hours * 3600), 9));
    assert_eq!(verdict("backups", backup(aged(72))), CheckStatus::Warn);
    assert_eq!(verdict("backups", backup(aged(2))), CheckStatus::Pass);
    for (newest, status) in [(aged(2), CheckStatus::Warn), (None, CheckStatus::Fail)] {
        let backup = Backup { newest, cut_off: Some("b.db".to_owned()), ..Backup::default() };
        let finding = found("backups", |facts| facts.backups = Some(backup));
        assert!(finding.verdict == status && finding.evidence.contains("b.db is incomplete"), "{finding:?}");
    }
    let closed = Backup { unread: Some("Permission denied".to_owned()), ..Backup::default() };
    assert!(found("backups", |facts| facts.backups = Some(closed)).evidence.ends_with("Permission denied"));
    let reported = |hours: u64| {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_secs();
        let written = if hours == 0 { 0 } else { now - hours * 3600 };
        let page = MetricsPage::parse(&format!("forebay_newest_backup_timestamp_seconds{{dir=\"/b\"}} {written}\n"));
        verdict("backups", |facts| facts.endpoints[0].page = Some(page))
    };
    assert_eq!([reported(0), reported(72), reported(2)], [CheckStatus::Fail, CheckStatus::Warn, CheckStatus::Pass]);
    let policy =
        |problems, status| move |facts: &mut Facts| facts.policy = Some((PathBuf::from("p"), problems, status));
    assert_eq!(verdict("policy", policy(0, 0)), CheckStatus::Pass);
    assert_eq!(verdict("policy", policy(2, 0)), CheckStatus::Warn);
    assert_eq!(verdict("policy", policy(2, 1)), CheckStatus::Fail);
    let stale = |facts: &mut Facts| facts.endpoints[0].policy = Some(json!({"name": "a", "current": false}));
    assert_eq!(verdict("policy", stale), CheckStatus::Warn);
    let with_good_file = |facts: &mut Facts| {
        policy(0, 0)(facts);
        stale(facts);
    };
    assert_eq!(verdict("policy", with_good_file), CheckStatus::Warn);
    let mut facts = healthy_cluster();
    policy(2, 0)(&mut facts);
    stale(&mut facts);
    assert!(examine(&facts).iter().any(|finding| finding.evidence.contains("still uses an older policy")));
    let active = json!({"name": "a", "rules": [{"mode": "Shadow"}, {"mode": "Enforce"}]});
    let evidence = found("policy", |facts| facts.endpoints[0].policy = Some(active)).evidence;
    assert!(evidence.contains("2 rules, 1 in Shadow mode"), "{evidence}");
}
