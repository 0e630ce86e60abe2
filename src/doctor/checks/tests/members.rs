//! The checks of members, their quorum and their versions.

use super::*;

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
fn without_a_list_a_gateway_with_one_endpoint_does_not_hide_a_member_that_is_down() {
    let members = |gateway_page| {
        found("members", |facts| {
            facts.endpoints.truncate(2);
            facts.endpoints.iter_mut().for_each(|endpoint| endpoint.members.clear());
            facts.endpoints[0].page = Some(gateway_page);
            facts.endpoints[1].page = Some(MetricsPage::parse("etcd_network_active_peers{Remote=\"f\"} 0\n"));
        })
    };
    let down = members(MetricsPage::parse("forebay_gateway_upstream_connections{endpoint=\"http://lb:2379\"} 2\n"));
    assert!(down.verdict == CheckStatus::Warn && down.evidence.contains("does not reach member f"), "{down:?}");
    assert_eq!(members(gateway_page([2, 2, 2], "")).verdict, CheckStatus::Pass, "that member was removed");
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
fn failed_snapshots_explain_a_voter_that_does_not_answer() {
    let evidence = |failures: u8| {
        let finding = found("members", |facts| {
            facts.endpoints.pop();
            let page = format!("etcd_network_snapshot_send_failures{{To=\"3\"}} {failures}\n");
            facts.endpoints[0].page = Some(MetricsPage::parse(&page));
        });
        finding.evidence
    };
    assert!(evidence(1).ends_with("it may hang"), "{}", evidence(1));
    assert!(evidence(5).contains("5 snapshots for it have failed"), "{}", evidence(5));
}

#[test]
fn a_new_token_that_is_invalid_points_to_the_keys_and_not_to_the_password() {
    let refused = |has_jwt| {
        let refusal = Some("a linearizable read: etcdserver: invalid auth token".to_owned());
        found("api", |facts| (facts.endpoints[1].refused, facts.endpoints[1].has_jwt) = (refusal, has_jwt))
    };
    assert!(!refused(false).evidence.contains("keys"), "a simple token has none");
    let finding = refused(true);
    assert!(finding.evidence.ends_with("keys probably differ"), "{finding:?}");
    assert!(!finding.next.expect("a command").contains("--user"));
}
