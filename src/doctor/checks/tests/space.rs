//! The checks of alarms, the quota of the db file, and free disk space.

use super::*;

/// Makes the second member one of Forebay, with 50 MiB free on its disk.
fn with_disk_pressure(facts: &mut Facts, pressure: u8) {
    let disk = format!("forebay_server_disk_pressure {pressure}\nforebay_server_disk_free_bytes {}\n", 50 << 20);
    facts.endpoints[1].page = Some(MetricsPage::parse(&format!("{FINE}forebay_server_leases 0\n{disk}")));
}

fn raise_nospace(facts: &mut Facts, member_id: u64) {
    facts.endpoints[0].alarms.push(Alarm { name: "NOSPACE".into(), member_id });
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
fn space_that_runs_out_is_found() {
    let alarm = |name: &str| {
        let name = name.to_owned();
        move |facts: &mut Facts| {
            facts.endpoints[0].alarms.push(Alarm { name, member_id: 1 });
            status(facts).db_size = 2 << 30;
        }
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
    let learner = found("space", |facts| (status(facts).db_size, status(facts).is_learner) = (400 << 20, true));
    assert!(learner.evidence.contains("utl defrag") && !learner.next.expect("a command").contains("defrag"));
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
fn a_disk_that_fills_is_named_before_and_after_the_alarm() {
    assert_eq!(verdict("disk", |facts| with_disk_pressure(facts, 0)), CheckStatus::Pass);
    let low = found("disk", |facts| with_disk_pressure(facts, 1));
    assert!(low.verdict == CheckStatus::Warn && low.evidence.contains("10.0.0.2:2379 has only 50"), "{low:?}");
    let learner = found("disk", |facts| {
        with_disk_pressure(facts, 2);
        status(facts).is_learner = true;
    });
    assert!(learner.evidence.ends_with("if it is promoted"), "{learner:?}");
    for pressure in [1, 2] {
        let full = found("space", |facts| {
            with_disk_pressure(facts, pressure);
            raise_nospace(facts, 2);
        });
        assert!(full.verdict == CheckStatus::Fail && full.evidence.contains("10.0.0.2:2379 has only 50"), "{full:?}");
        assert_eq!(full.next.as_deref(), Some(r#"ssh 10.0.0.2 "df -h""#));
    }
}

#[test]
fn an_alarm_whose_cause_is_gone_needs_no_compaction() {
    let compacts = |member_id, change: fn(&mut Facts)| {
        let finding = found("space", |facts| {
            raise_nospace(facts, member_id);
            change(facts);
        });
        let next = finding.next.expect("a command");
        assert!(finding.verdict == CheckStatus::Fail && next.ends_with("alarm disarm"), "{next}");
        next.contains("compact")
    };
    assert!(!compacts(2, |_| {}), "an etcd that was defragmented");
    assert!(!compacts(2, |facts| with_disk_pressure(facts, 0)), "a disk that was enlarged");
    assert!(!compacts(99, |_| {}), "a removed member");
    assert!(compacts(1, |facts| status(facts).db_size = 1900 << 20), "another member is nearly full");
    assert!(compacts(2, |facts| facts.endpoints[1].page = None), "its quota is unknown");
    assert!(compacts(2, |facts| facts.endpoints[1].status = None), "it does not answer");
    let is_older = |facts: &mut Facts| {
        facts.endpoints[1].page = Some(MetricsPage::parse(&format!("{FINE}forebay_server_leases 0\n")));
    };
    assert!(compacts(2, is_older), "its disk is unknown");
}
