//! The checks of memory, disks and connections.

use super::*;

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
fn a_member_that_waits_for_its_disk_fails_the_disk_check() {
    let page = MetricsPage::parse("forebay_server_stalled_seconds 12\n");
    let disk = found("disk", |facts| facts.endpoints[1].page = Some(page));
    assert!(disk.verdict == CheckStatus::Fail && disk.evidence.contains("stalled for 12 s"), "{disk:?}");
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
fn a_data_directory_that_is_missing_damaged_or_in_use_is_found() {
    let dir = |found: DataDir| move |facts: &mut Facts| facts.data_dir = Some(found);
    assert_eq!(
        verdict("data-dir", dir(DataDir { state: DirState::Missing("member/snap/db".into()), ..DataDir::default() })),
        CheckStatus::Fail
    );
    assert_eq!(
        verdict("data-dir", dir(DataDir { state: DirState::DamagedDb("page 3".into()), ..DataDir::default() })),
        CheckStatus::Fail
    );
    let forbidden = DataDir { state: DirState::Forbidden("member/snap/db".into()), ..DataDir::default() };
    assert_eq!(verdict("data-dir", dir(forbidden)), CheckStatus::Skip);
    assert_eq!(verdict("data-dir", dir(DataDir { state: DirState::InUse, ..DataDir::default() })), CheckStatus::Skip);
    assert_eq!(verdict("disk", dir(DataDir { free_bytes: Some(9), ..DataDir::default() })), CheckStatus::Warn);
}
