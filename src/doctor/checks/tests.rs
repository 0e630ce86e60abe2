use std::{path::PathBuf, time::SystemTime};

use forebay_edge::tls::CertificateValidity;
use serde_json::json;

use super::*;
use crate::doctor::{
    backups::Backup,
    data_dir::DataDir,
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
    let programs =
        ["forebay ", "curl ", "systemctl ", "ssh ", "journalctl ", "grep ", "ls ", "df ", "top ", "vmstat ", "getent "];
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
fn members_at_rest_must_have_the_same_revision_after_the_same_entry() {
    let is_reported = |change: fn(&mut Status)| {
        let mut facts = healthy_cluster();
        facts
            .endpoints
            .iter_mut()
            .flat_map(|endpoint| &mut endpoint.status)
            .for_each(|status| status.is_at_rest = true);
        change(status(&mut facts));
        examine(&facts).iter().any(|finding| finding.check == "revisions" && finding.verdict == CheckStatus::Fail)
    };
    assert!(is_reported(|status| status.revision = 89));
    assert!(!is_reported(|_| {}));
    assert!(!is_reported(|status| (status.revision, status.applied) = (89, 99)));
    assert!(!is_reported(|status| (status.revision, status.is_at_rest) = (89, false)));
    assert!(!is_reported(|status| (status.revision, status.cluster_id) = (89, 7)));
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
    let next = "openssl x509 -noout -subject -dates -in '/pki/a b.crt'";
    assert_eq!(on_day(&facts, 12), warn("tls", "the certificate in /pki/a b.crt expired 2 days ago; renew it", next));
}

#[test]
fn a_database_without_a_quota_is_never_full() {
    let finding = found("space", |facts| {
        facts.endpoints.truncate(1);
        facts.endpoints[0].page = Some(MetricsPage::parse("etcd_server_quota_backend_bytes -1\n"));
        let status = facts.endpoints[0].status.as_mut().expect("a status");
        (status.quota, status.db_size, status.db_size_in_use) = (None, 8 << 30, 8 << 30);
    });
    assert!(finding.verdict == CheckStatus::Pass && finding.evidence.contains("without a quota"), "{finding:?}");
}

#[test]
fn a_member_without_memory_or_with_unreadable_values_is_found() {
    let page = |pressure, failures| {
        verdict("memory", |facts| {
            facts.endpoints[1].page = Some(MetricsPage::parse(&format!(
                "forebay_server_memory_limit_bytes 2147483648\nforebay_server_memory_pressure {pressure}\n\
                 forebay_server_cold_read_failures_total {failures}\n"
            )));
        })
    };
    assert_eq!([page(0, 0), page(1, 0), page(2, 0)], [CheckStatus::Pass, CheckStatus::Warn, CheckStatus::Fail]);
    assert_eq!(page(0, 3), CheckStatus::Fail);
    let with_limits = |members: [(u64, u8); 2]| {
        found("memory", |facts| {
            for (endpoint, (limit, pressure)) in facts.endpoints.iter_mut().zip(members) {
                let page =
                    format!("forebay_server_memory_limit_bytes {limit}\nforebay_server_memory_pressure {pressure}\n");
                endpoint.page = Some(MetricsPage::parse(&page));
            }
        })
    };
    assert_eq!(with_limits([(1 << 30, 0), (2 << 30, 0)]).verdict, CheckStatus::Warn);
    assert_eq!(with_limits([(8 << 30, 0), (16 << 30, 0)]).verdict, CheckStatus::Pass, "the quota is reached first");
    let next_with = |keys: u32, leases: u32, watchers: u32| {
        let page = format!(
            "forebay_server_memory_limit_bytes 1024\nforebay_server_memory_pressure 2\nforebay_server_leases {leases}\n\
             etcd_debugging_mvcc_keys_total {keys}\netcd_debugging_mvcc_watcher_total {watchers}\n"
        );
        found("memory", |facts| facts.endpoints[0].page = Some(MetricsPage::parse(&page))).next.expect("a command")
    };
    assert!(next_with(300_000, 0, 131_000).contains("ss -tn"));
    assert!(next_with(1, 435_000, 0).contains("lease list"));
    assert!(next_with(500_000, 1_000, 1_000).contains("compact"));
    let unequal = with_limits([(4096, 0), (1024, 2)]);
    assert!(unequal.evidence.ends_with("raise its --memory-limit to their 4.0KiB"), "{unequal:?}");
}

#[test]
fn a_member_that_is_down_unhealthy_or_alone_is_found() {
    let silent = |facts: &mut Facts| {
        facts.endpoints[1] = Endpoint { silent: Some("connection refused".into()), ..Endpoint::default() };
    };
    assert_eq!(verdict("running", silent), CheckStatus::Fail);
    let sick = |facts: &mut Facts| facts.endpoints[1].health = (503, r#"{"health":"false"}"#.to_owned());
    assert_eq!(verdict("running", sick), CheckStatus::Fail);
    assert_eq!(verdict("leader", |facts| status(facts).leader = Some(0)), CheckStatus::Fail);
    assert_eq!(verdict("leader", |facts| status(facts).leader = Some(2)), CheckStatus::Fail);
    let foreign = |facts: &mut Facts| {
        for (endpoint, cluster_id) in facts.endpoints.iter_mut().zip([0xf, 0xa, 0xa]) {
            endpoint.status.as_mut().expect("a status").cluster_id = cluster_id;
        }
    };
    let evidence = found("leader", foreign).evidence;
    assert!(evidence.starts_with("http://10.0.0.1:2379 belongs to cluster f, but"), "{evidence}");
    let expired = |facts: &mut Facts| facts.endpoints[1].silent = Some("invalid peer certificate: expired".to_owned());
    assert_eq!(found("running", expired).next.as_deref(), Some("curl -sv https://10.0.0.2:2379/health"));
    let unresolved = |facts: &mut Facts| facts.endpoints[1].silent = Some(format!("{UNRESOLVED}: no such host"));
    assert_eq!(found("running", unresolved).next.as_deref(), Some("getent hosts 10.0.0.2"));
    let locked_out = |facts: &mut Facts| facts.endpoints[1].refused = Some("user name is empty".to_owned());
    assert!(found("api", locked_out).next.expect("a command").contains("--user"));
    let without_grpc = |facts: &mut Facts| facts.endpoints[1].without_grpc = Some("404 Not Found".to_owned());
    assert_eq!(verdict("grpc", without_grpc), CheckStatus::Warn);
    let behind_balancer = |facts: &mut Facts| {
        facts.endpoints = vec![Endpoint { refused: Some("503 Service Unavailable".to_owned()), ..Endpoint::default() }];
    };
    assert!(!found("members", behind_balancer).next.expect("a command").contains("--user"));
}

#[test]
fn no_password_is_suggested_for_an_endpoint_without_a_usable_json_api() {
    for refusal in
        ["404 404 page not found", "400 CommonName of client sending a request against gateway will be ignored"]
    {
        let refused = |facts: &mut Facts| {
            for endpoint in &mut facts.endpoints {
                (endpoint.refused, endpoint.members) = (Some(format!("/v3/maintenance/status: {refusal}")), Vec::new());
            }
        };
        for finding in ["api", "members"].map(|check| found(check, refused)) {
            assert_eq!(finding.verdict, CheckStatus::Skip, "{refusal}");
            assert!(!finding.next.expect("a command").contains("--user"), "{refusal}");
        }
    }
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
fn a_member_that_waits_for_its_disk_fails_the_disk_check() {
    let page = MetricsPage::parse("forebay_server_stalled_seconds 12\n");
    let disk = found("disk", |facts| facts.endpoints[1].page = Some(page));
    assert!(disk.verdict == CheckStatus::Fail && disk.evidence.contains("stalled for 12 s"), "{disk:?}");
}

#[test]
fn members_behind_a_gateway_that_are_down_are_counted() {
    let members = |connections| found_by_gateway("members", gateway_page(connections, ""));
    assert_eq!(members([2, 2, 2]).verdict, CheckStatus::Pass);
    let one = members([2, 0, 2]);
    assert_eq!(one.verdict, CheckStatus::Fail);
    assert_eq!(one.evidence, "1 of 3 members down: http://10.0.0.2:2379; if one more fails, no write is accepted");
    assert!(one.next.expect("a command").starts_with("ssh 10.0.0.2 "));
    assert!(members([0, 0, 2]).evidence.ends_with("without a majority, no write is accepted"));
    let without_list = found("members", |facts| {
        facts.endpoints.truncate(1);
        facts.endpoints[0].members.clear();
        facts.endpoints[0].page = Some(gateway_page([2, 0, 2], ""));
    });
    assert!(without_list.evidence.starts_with("1 of 3 members down"), "{}", without_list.evidence);
}

#[test]
fn a_lost_endpoint_of_a_gateway_that_is_no_voter_does_not_count_against_the_majority() {
    let removed = "forebay_gateway_upstream_connections{endpoint=\"http://10.0.0.4:2379\"} 0\n";
    for connections in [[2, 2, 2], [2, 0, 2]] {
        let finding = found_by_gateway("members", gateway_page(connections, removed));
        assert_eq!(finding.verdict, CheckStatus::Warn, "{finding:?}");
        assert!(finding.evidence.contains("10.0.0.4") && !finding.evidence.contains("no write"), "{finding:?}");
    }
}

#[test]
fn a_verdict_says_if_voters_did_not_answer() {
    assert_eq!(found("versions", |facts| facts.endpoints.truncate(2)).evidence, "3.7.1 (2 of 3 voters answered)");
    assert!(found("members", |facts| facts.endpoints.truncate(2)).evidence.starts_with("m3 does not answer"));
}

#[test]
fn a_member_that_others_do_not_reach_is_down_unless_it_answers() {
    let lost =
        |remote: &str| MetricsPage::parse(&format!("etcd_network_active_peers{{Local=\"1\",Remote=\"{remote}\"}} 0\n"));
    let alone = |remote: &str| {
        found("members", |facts| {
            facts.endpoints.truncate(1);
            facts.endpoints[0].page = Some(lost(remote));
        })
    };
    assert!(alone("3").evidence.starts_with("1 of 3 members down: m3;"), "{}", alone("3").evidence);
    let unstarted = found("members", |facts| {
        facts.endpoints.truncate(1);
        facts.endpoints[0].page = Some(lost("3"));
        facts.endpoints[0].members[2].name.clear();
    });
    assert!(unstarted.evidence.starts_with("1 of 3 members down: 3;"), "{}", unstarted.evidence);
    assert_eq!(alone("abc").verdict, CheckStatus::Pass, "a removed member is no longer in the list");
    assert_eq!(verdict("members", |facts| facts.endpoints[0].page = Some(lost("3"))), CheckStatus::Pass);
}

#[test]
fn a_learner_is_named_and_one_that_is_down_is_a_warning() {
    let with_learner = |is_active: u8| {
        found("members", |facts| {
            facts.endpoints.truncate(1);
            facts.endpoints[0].members.truncate(2);
            facts.endpoints[0].members[1].is_learner = true;
            let page = format!("etcd_network_active_peers{{Local=\"1\",Remote=\"2\"}} {is_active}\n");
            facts.endpoints[0].page = Some(MetricsPage::parse(&page));
        })
    };
    assert_eq!(with_learner(1), pass("members", "1 voters tolerate the loss of 0; m2 is a learner"));
    let down = with_learner(0);
    assert!(down.verdict == CheckStatus::Warn && down.evidence.starts_with("the learner m2 is down"), "{down:?}");
    let at_learner = found("members", |facts| {
        status(facts).is_learner = true;
        facts.endpoints = vec![Endpoint { members: Vec::new(), ..facts.endpoints.remove(1) }];
    });
    assert!(at_learner.evidence.ends_with("add a voter to --endpoints"), "{at_learner:?}");
}

#[test]
fn without_a_member_list_a_known_peer_that_was_never_reached_is_a_warning() {
    let with_known = |known: u8| {
        verdict("members", |facts| {
            let series =
                |name, id, value| format!("etcd_network_{name}_peers{{Local=\"1\",Remote=\"{id}\"}} {value}\n");
            let page =
                [series("known", 1, 1), series("known", 2, 1), series("active", 2, 1), series("known", 3, known)];
            let page = Some(MetricsPage::parse(&page.concat()));
            facts.endpoints = vec![Endpoint { members: Vec::new(), page, ..facts.endpoints.remove(0) }];
        })
    };
    assert_eq!([1, 0].map(with_known), [CheckStatus::Warn, CheckStatus::Skip], "0 is a removed member");
}

#[test]
fn a_member_that_was_down_before_the_others_started_is_down() {
    let seen_by_m1 = |active: &[u64], leader: u64| {
        found("members", |facts| {
            let series =
                active.iter().map(|id| format!("etcd_network_active_peers{{Local=\"1\",Remote=\"{id}\"}} 1\n"));
            let page = format!("etcd_server_id{{server_id=\"1\"}} 1\n{}", series.collect::<String>());
            facts.endpoints.truncate(1);
            facts.endpoints[0].page = Some(MetricsPage::parse(&page));
            facts.endpoints[0].status.as_mut().expect("it has one").leader = Some(leader);
        })
    };
    assert_eq!(seen_by_m1(&[2], 1).evidence, "1 of 3 members down: m3; if one more fails, no write is accepted");
    assert!(seen_by_m1(&[], 0).evidence.starts_with("2 of 3 members down: m2, m3;"));
    assert_eq!(seen_by_m1(&[2, 3], 1).verdict, CheckStatus::Pass, "the others need not answer the doctor");
    assert_eq!(seen_by_m1(&[], 1).verdict, CheckStatus::Pass, "a release without the metric");
    let without_metrics = |facts: &mut Facts| {
        facts.endpoints.truncate(1);
        facts.endpoints[0].page = None;
    };
    assert_eq!(verdict("members", without_metrics), CheckStatus::Pass);
}

#[test]
fn a_mirror_that_lags_or_is_missing_is_found() {
    let mirror = |serving: u8, lag: f64, requests: u64| {
        format!(
            "forebay_mirror_serving {serving}\nforebay_mirror_lag_seconds {lag}\nforebay_mirror_lag_revisions 40\n\
             forebay_mirror_requests_total{{served=\"absent\"}} {requests}\n"
        )
    };
    let found =
        |serving, lag, requests| found_by_gateway("mirror", gateway_page([2, 2, 2], &mirror(serving, lag, requests)));
    assert_eq!(found(1, 0.5, 9).verdict, CheckStatus::Pass);
    assert!(found(1, 12.0, 9).evidence.contains("behind for 12.0 s, by 40 revisions"));
    assert_eq!(found(0, 0.0, 9).verdict, CheckStatus::Warn);
    let failed = mirror(0, 0.0, 9) + "forebay_mirror_rebuilds_total{reason=\"file\"} 2\nforebay_mirror_file_bytes 0\n";
    assert!(found_by_gateway("mirror", gateway_page([2, 2, 2], &failed)).evidence.contains("--data-dir"));
    for (reason, flag) in [("too_large", "--mirror-max-bytes"), ("unauthorised", "--upstream-user")] {
        let failed = format!("{}forebay_mirror_rebuilds_total{{reason=\"{reason}\"}} 1\n", mirror(0, 0.0, 9));
        assert!(found_by_gateway("mirror", gateway_page([2, 2, 2], &failed)).evidence.contains(flag), "{reason}");
    }
    let mut facts = healthy_cluster();
    facts.endpoints[0].page = Some(gateway_page([2, 2, 2], &mirror(0, 0.0, 0)));
    assert!(examine(&facts).iter().all(|finding| finding.check != "mirror"), "--mirror=off is no problem");
}

#[test]
fn quotas_are_found_before_and_when_they_are_full() {
    let quota = |used: u32, enforced: u8| {
        let labels = r#"{quota="events",prefix="/registry/events/",resource="objects"}"#;
        let page = format!(
            "forebay_quota_used{labels} {used}\nforebay_quota_hard{labels} 100\n\
             forebay_quota_enforced{{quota=\"events\"}} {enforced}\n"
        );
        MetricsPage::parse(&page)
    };
    assert_eq!(found_by_gateway("quotas", quota(10, 1)).verdict, CheckStatus::Pass);
    assert_eq!(found_by_gateway("quotas", quota(80, 1)).verdict, CheckStatus::Warn);
    let full = found_by_gateway("quotas", quota(100, 1));
    assert_eq!(full.verdict, CheckStatus::Fail);
    assert!(full.evidence.ends_with("events at /registry/events/ uses 100 of 100 objects"), "{}", full.evidence);
    assert_eq!(full.next.as_deref(), Some("forebay quota --endpoint 10.0.0.9:2379"));
    let of_first_release = MetricsPage::parse("forebay_quota_used{quota=\"a\"} 4\nforebay_quota_hard{quota=\"a\"} 2\n");
    assert_eq!(found_by_gateway("quotas", of_first_release).verdict, CheckStatus::Warn, "it may be in Shadow mode");
    let uncounted = found_by_gateway("quotas", MetricsPage::parse("forebay_quota_bytes_uncounted{quota=\"logs\"} 1\n"));
    assert_eq!(uncounted.verdict, CheckStatus::Warn);
    assert!(uncounted.evidence.contains("does not mirror the keys of logs"), "{}", uncounted.evidence);
    let refusals =
        MetricsPage::parse("forebay_admission_refused_total{reason=\"quota-uncountable\",rule=\"pods\"} 7\n");
    assert!(found_by_gateway("quotas", refusals).evidence.contains("has refused 7 writes"));
    let mut facts = healthy_cluster();
    for (endpoint, used) in facts.endpoints.iter_mut().zip([99, 100, 100]) {
        endpoint.page = Some(quota(used, 1));
    }
    assert!(examine(&facts).iter().any(|finding| finding.evidence.starts_with("1 of 1 quotas are full")));
    let mut facts = healthy_cluster();
    facts.endpoints[0].page = Some(quota(100, 0));
    assert!(examine(&facts).iter().all(|finding| finding.check != "quotas"), "a quota that only counts is no problem");
}

#[test]
fn the_full_quota_of_a_member_is_no_problem_while_an_etcd_leads() {
    let full = "forebay_server_leases 0\nforebay_quota_used{quota=\"a\"} 4\nforebay_quota_hard{quota=\"a\"} 2\n";
    for (of_leader, is_found) in [("forebay_server_leases 0\n", true), ("", false)] {
        let mut facts = healthy_cluster();
        facts.endpoints[0].page = Some(MetricsPage::parse(&format!("{of_leader}etcd_server_is_leader 1\n")));
        facts.endpoints[1].page = Some(MetricsPage::parse(full));
        assert_eq!(examine(&facts).iter().any(|finding| finding.check == "quotas"), is_found);
    }
}

#[test]
fn a_port_without_room_for_connections_is_found() {
    let page = |limit: &str, ports: u8| {
        MetricsPage::parse(&format!("forebay_ports_at_connection_limit{{limit=\"{limit}\"}} {ports}\n"))
    };
    assert!(found_by_gateway("connections", page("open_files", 1)).evidence.contains("limit of open files"));
    for harmless in [page("open_files", 0), page("connections_per_address", 1)] {
        let mut facts = healthy_cluster();
        facts.endpoints[0].page = Some(harmless);
        assert!(examine(&facts).iter().all(|finding| finding.check != "connections"));
    }
}

#[test]
fn a_port_without_memory_for_messages_is_found() {
    let found = found_by_gateway("connections", MetricsPage::parse("forebay_ports_at_memory_limit 1\n"));
    assert!(found.evidence.contains("messages in transit"));
    let both = "forebay_ports_at_memory_limit 1\nforebay_ports_at_connection_limit{limit=\"connections\"} 1\n";
    let evidence = found_by_gateway("connections", MetricsPage::parse(both)).evidence;
    assert!(evidence.contains("messages in transit") && evidence.contains("limit of connections"), "{evidence}");
}

#[test]
fn disagreeing_members_an_even_count_and_unstarted_members_are_found() {
    assert_eq!(verdict("members", |facts| drop(facts.endpoints[1].members.pop())), CheckStatus::Fail);
    let even = |facts: &mut Facts| facts.endpoints.iter_mut().for_each(|endpoint| drop(endpoint.members.pop()));
    assert!(found("members", even).evidence.starts_with("2 voters tolerate the loss of 0"));
    let unstarted =
        |facts: &mut Facts| facts.endpoints.iter_mut().for_each(|endpoint| endpoint.members[2].name.clear());
    assert_eq!(verdict("members", unstarted), CheckStatus::Warn);
}

#[test]
fn only_a_single_member_that_waits_for_an_added_one_is_told_to_force_a_new_cluster() {
    let is_told = |voters, is_started| {
        let found = found("members", |facts| {
            status(facts).leader = Some(0);
            for endpoint in &mut facts.endpoints {
                endpoint.members.truncate(voters);
                endpoint.members[0].name.retain(|_| is_started);
            }
        });
        found.verdict == CheckStatus::Fail && found.evidence.contains("--force-new-cluster")
    };
    assert_eq!([is_told(2, false), is_told(2, true), is_told(3, false)], [true, false, false]);
}

#[test]
fn space_that_runs_out_is_found() {
    let alarm = |name: &str| {
        let name = name.to_owned();
        move |facts: &mut Facts| facts.endpoints[0].alarms.push(Alarm { name, member_id: 1 })
    };
    let finding = found("space", alarm("NOSPACE"));
    assert!(finding.next.expect("commands").contains("alarm disarm"));
    let with_learner = found("space", |facts| {
        alarm("NOSPACE")(facts);
        status(facts).is_learner = true;
    });
    assert!(with_learner.evidence.contains("the learner http://10.0.0.2:2379 refuses defrag"), "{with_learner:?}");
    assert!(with_learner.next.is_some_and(|next| next.contains("10.0.0.3") && !next.contains("10.0.0.2")));
    assert_eq!(verdict("space", alarm("CORRUPT")), CheckStatus::Fail);
    let suggests_disarming = |member_id| {
        let alarm = Alarm { name: "CORRUPT".into(), member_id };
        found("space", |facts| facts.endpoints[0].alarms.push(alarm)).next.unwrap().contains("alarm disarm")
    };
    assert_eq!([0, 1, 99].map(suggests_disarming), [false, false, true], "only for a removed member");
    assert_eq!(verdict("space", |facts| status(facts).db_size = (2 << 30) / 100 * 85), CheckStatus::Warn);
    assert_eq!(verdict("space", |facts| status(facts).db_size = (2 << 30) / 100 * 97), CheckStatus::Fail);
    let fragmented = |facts: &mut Facts| status(facts).db_size = 400 << 20;
    assert!(found("space", fragmented).next.expect("a command").contains("defrag --command-timeout"));
    let compacts = |in_use: u64| {
        let finding =
            found("space", |facts| (status(facts).db_size, status(facts).db_size_in_use) = (1900 << 20, in_use));
        finding.next.expect("a command").contains("compact")
    };
    assert_eq!((compacts(100 << 20), compacts(1800 << 20)), (false, true));
    let advises_deletes = |in_use: u64| {
        let finding =
            found("space", |facts| (status(facts).db_size, status(facts).db_size_in_use) = (1900 << 20, in_use));
        finding.evidence.contains("delete keys or raise --quota-backend-bytes")
    };
    assert_eq!((advises_deletes(1200 << 20), advises_deletes(1800 << 20)), (false, true));
}

#[test]
fn slow_reads_disks_networks_and_machines_are_found() {
    let reads = |time| move |facts: &mut Facts| facts.endpoints[0].reads = vec![time; 10];
    assert_eq!(verdict("latency", reads(Duration::from_millis(300))), CheckStatus::Warn);
    assert_eq!(verdict("latency", reads(Duration::from_secs(3))), CheckStatus::Fail);
    let page = |text: &str| {
        let text = text.to_owned();
        move |facts: &mut Facts| facts.endpoints[0].page = Some(MetricsPage::parse(&text))
    };
    let blames_the_policy = |delayed: u32| {
        let finding = found("latency", |facts| {
            reads(Duration::from_millis(300))(facts);
            page(&format!("forebay_admission_rate_wait_seconds_count {delayed}\n"))(facts);
        });
        finding.evidence.contains("policy")
    };
    assert_eq!([0, 5].map(blames_the_policy), [false, true]);
    let fsync = |bound: &str| {
        format!(
            "etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"{bound}\"}} 9\netcd_disk_wal_fsync_duration_seconds_bucket{{le=\"+Inf\"}} 9\n"
        )
    };
    assert_eq!(verdict("disk", page(&fsync("0.128"))), CheckStatus::Warn);
    assert_eq!(verdict("disk", page(&fsync("2.048"))), CheckStatus::Fail);
    let far = "etcd_network_peer_round_trip_time_seconds_bucket{To=\"2\",le=\"0.4\"} 5\n";
    assert_eq!(verdict("network", page(far)), CheckStatus::Warn);
    let machine = |load, memory_available, swap_used| {
        let machine = Machine { cpus: 2, load, memory: 8 << 30, memory_available, swap_used };
        move |facts: &mut Facts| facts.machine = Some(machine)
    };
    assert_eq!(verdict("machine", machine(9.0, 4 << 30, 0)), CheckStatus::Warn);
    assert_eq!(verdict("machine", machine(0.1, 100 << 20, 0)), CheckStatus::Warn);
    assert_eq!(verdict("machine", machine(0.1, 4 << 30, 1 << 30)), CheckStatus::Warn);
    assert_eq!(verdict("machine", machine(0.1, 4 << 30, 0)), CheckStatus::Pass);
}

#[test]
fn elections_backlogs_and_uncompacted_history_are_found() {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970").as_secs();
    let restless = format!("etcd_server_leader_changes_seen_total 9\nprocess_start_time_seconds {}\n", now - 60);
    assert_eq!(
        verdict("raft", |facts| facts.endpoints[0].page = Some(MetricsPage::parse(&restless))),
        CheckStatus::Warn
    );
    assert_eq!(verdict("raft", |facts| status(facts).index = 9_000), CheckStatus::Warn);
    let kept = |current: u64, compact: i64| {
        let page = FINE.replace("current_revision 100", &format!("current_revision {current}"));
        let page = MetricsPage::parse(&page.replace("compact_revision -1", &format!("compact_revision {compact}")));
        verdict("data", move |facts| facts.endpoints[0].page = Some(page))
    };
    assert_eq!(
        (kept(200_000, -1), kept(200_000, 100), kept(2_000_000, 100)),
        (CheckStatus::Warn, CheckStatus::Pass, CheckStatus::Warn)
    );
}

#[test]
fn a_client_that_is_refused_or_heavy_is_named() {
    let top = |refused: u64, load: f64| {
        json!({"rows": [{"client": "CN=batch", "prefix": "/registry/jobs/", "rpc": "Range", "bytes": 900,
                "loadBytesPerSecond": load}], "all": {"requests": 100, "refused": refused, "bytes": 1000}})
    };
    let finding = found("load", |facts| facts.endpoints[0].top = Some(top(50, 1.0)));
    assert!(
        finding.verdict == CheckStatus::Warn && finding.evidence.contains("CN=batch with Range of /registry/jobs/")
    );
    assert_eq!(verdict("load", |facts| facts.endpoints[0].top = Some(top(0, 1e9))), CheckStatus::Warn);
    assert_eq!(verdict("load", |facts| facts.endpoints[0].top = Some(top(0, 1.0))), CheckStatus::Pass);
    let second_refuses = found("load", |facts| {
        (facts.endpoints[0].top, facts.endpoints[1].top) = (Some(top(0, 1.0)), Some(top(50, 1.0)));
    });
    assert!(second_refuses.next.as_ref().is_some_and(|next| next.contains("10.0.0.2")), "{second_refuses:?}");
}

#[test]
fn a_gateway_with_an_admin_token_is_queried_with_the_token() {
    for check in ["load", "policy"] {
        let finding = found(check, |facts| facts.endpoints[0].is_withheld = true);
        let next = finding.next.expect("a command");
        assert!(finding.verdict == CheckStatus::Skip && next.starts_with("FOREBAY_ADMIN_TOKEN="), "{next}");
    }
}

#[test]
fn old_and_mixed_versions_are_found() {
    let version = |version: &str| {
        let version = version.to_owned();
        move |facts: &mut Facts| {
            facts.endpoints.iter_mut().for_each(|endpoint| {
                endpoint.status.as_mut().expect("it has one").version.clone_from(&version);
            });
        }
    };
    assert_eq!(verdict("versions", version("3.3.10")), CheckStatus::Fail);
    assert_eq!(verdict("versions", version("3.5.1")), CheckStatus::Warn);
    assert_eq!(verdict("versions", version("3.5.5")), CheckStatus::Warn);
    assert_eq!(verdict("versions", version("3.5.6")), CheckStatus::Pass);
    let old = found("versions", version("3.4.21"));
    assert!(old.verdict == CheckStatus::Warn && old.evidence.contains("it uses stale permissions"), "{old:?}");
    assert_eq!(verdict("versions", version("3.4.23")), CheckStatus::Pass);
    assert_eq!(
        found("versions", version("3.5.9")).evidence,
        "3.5.9; this release can corrupt its data if a snapshot arrives during a defragmentation, which 3.5.37 repairs"
    );
    let exposed = "3.6.14; this release lets a user who may read one key read all later keys, which 3.6.18 repairs";
    assert_eq!(found("versions", version("3.6.14")).evidence, exposed);
    assert_eq!(found("versions", version("3.5.37")).evidence, "3.5.37");
    let mixed = found("versions", |facts| status(facts).version = "3.6.11".to_owned());
    let said = "members differ: 3.6.11, 3.7.1; a member of 3.6.11 lets a user who may read one key read all later keys, can lose";
    assert!(mixed.verdict == CheckStatus::Warn && mixed.evidence.starts_with(said), "{}", mixed.evidence);
    assert!(mixed.evidence.ends_with("; upgrade the oldest members to 3.6.18 first, one by one"), "{}", mixed.evidence);
}

#[test]
fn forebay_members_match_any_patch_release_of_their_minor_release() {
    let beside = |etcd: &'static str| {
        move |facts: &mut Facts| {
            status(facts).version = etcd.to_owned();
            for endpoint in &mut facts.endpoints {
                let is_forebay = endpoint.status.as_ref().is_some_and(|status| status.version != etcd);
                endpoint.page = Some(MetricsPage::parse(if is_forebay { "forebay_server_leases 0" } else { "" }));
            }
        }
    };
    assert_eq!(verdict("versions", beside("3.7.5")), CheckStatus::Pass);
    assert_eq!(verdict("versions", beside("3.6.18")), CheckStatus::Warn);
    assert_eq!(verdict("versions", |facts| status(facts).version = "3.7.5".to_owned()), CheckStatus::Warn);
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

#[test]
fn a_data_directory_that_is_missing_damaged_or_in_use_is_found() {
    let dir = |found: DataDir| move |facts: &mut Facts| facts.data_dir = Some(found);
    assert_eq!(
        verdict("data-dir", dir(DataDir { missing: Some("no db".into()), ..DataDir::default() })),
        CheckStatus::Fail
    );
    assert_eq!(
        verdict("data-dir", dir(DataDir { db_error: Some("page 3".into()), ..DataDir::default() })),
        CheckStatus::Fail
    );
    let forbidden = DataDir { forbidden: Some("member/snap/db".into()), ..DataDir::default() };
    assert_eq!(verdict("data-dir", dir(forbidden)), CheckStatus::Skip);
    assert_eq!(verdict("data-dir", dir(DataDir { is_in_use: true, ..DataDir::default() })), CheckStatus::Skip);
    assert_eq!(verdict("disk", dir(DataDir { free_bytes: Some(9), ..DataDir::default() })), CheckStatus::Warn);
}
