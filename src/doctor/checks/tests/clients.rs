//! The checks of mirrors, quotas and clients.

use super::*;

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
    let mut facts = healthy_cluster();
    facts.endpoints[0].page = Some(quota(100, 1));
    facts.endpoints[1].page = Some(MetricsPage::parse("forebay_quota_bytes_uncounted{quota=\"logs\"} 1\n"));
    let verdicts: Vec<_> = quotas(&facts).iter().map(|finding| finding.verdict).collect();
    assert_eq!(verdicts, [CheckStatus::Fail, CheckStatus::Warn], "a full quota hides no other problem");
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
fn the_heaviest_client_is_found_although_it_spreads_its_load() {
    let row = |client, prefix, load: f64| json!({"client": client, "prefix": prefix, "rpc": "Put", "bytes": load, "loadBytesPerSecond": load});
    let rows = [row("web", "/w/", 40e6), row("batch", "/a/", 29e6), row("batch", "/b/", 31e6)];
    let mut facts = healthy_cluster();
    facts.endpoints[0].top = Some(json!({"rows": rows, "all": {"bytes": 100e6}}));
    let Finding { verdict, evidence, .. } = load(&facts);
    assert_eq!(verdict, CheckStatus::Warn);
    assert!(evidence.contains("is batch with Put of /b/ and more") && evidence.contains("60 %"), "{evidence}");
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
