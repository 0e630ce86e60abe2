//! Checks of what members need: memory, disks, the network, and backups of their data.

use std::time::{Duration, SystemTime};

use super::{
    Finding, ctl, ctl_at_voters, fail, pass, seconds, skip, skip_without_metrics,
    space::{PATIENT, quota},
    statuses, warn,
};
use crate::{
    doctor::{
        command::{on_host, shell},
        data_dir::{DataDir, DirState},
        facts::{Endpoint, Facts, host},
        file_metrics::NEWEST_BACKUP,
        log::LogSummary,
        machine::Machine,
        text::format_duration,
    },
    observe::bytes,
};

pub(super) fn data_dir(found: &DataDir) -> Vec<Finding> {
    let path = &shell(&found.path.display().to_string());
    let wal_dir = found.wal_dir.as_ref().map(|dir| shell(&dir.display().to_string()));
    let wal_flag = wal_dir.as_ref().map(|dir| format!(" --wal-dir {dir}")).unwrap_or_default();
    // The output of `utl check` names the command that repairs the directory.
    let check = format!("forebay utl check {path}{wal_flag}");
    let state = match &found.state {
        DirState::Missing(db) => {
            fail("data-dir", format!("{} does not exist", db.display()), format!("ls -laR {path}"))
        }
        DirState::Forbidden(forbidden) => {
            let evidence = format!("{} cannot be read as this user", forbidden.display());
            skip("data-dir", evidence, format!("sudo forebay doctor --data-dir {path}{wal_flag}"))
        }
        DirState::Healed => pass("data-dir", format!("there is no db file yet: {}", forebay_utl::check::HEALED)),
        DirState::InUse => skip(
            "data-dir",
            format!("{path} is in use: examine the running member instead"),
            "forebay doctor --endpoints 127.0.0.1:2379",
        ),
        DirState::DamagedDb(error) => fail("data-dir", format!("the db file is damaged: {error}"), check),
        DirState::FailedCheck(error) => fail("data-dir", error.clone(), check),
        DirState::Readable(_) if found.wal_segments == 0 => match wal_dir {
            Some(dir) => fail("data-dir", format!("there is no WAL in {dir}"), format!("ls -la {dir}")),
            None => fail(
                "data-dir",
                format!("there is no WAL beside the db file of {path}; if the member has --wal-dir, give it here too"),
                format!("ls -laR {path}"),
            ),
        },
        DirState::Readable(db) => {
            let evidence = format!(
                "every page of the db file is valid: {} keys at revision {}, {} of {} in use, {} WAL files",
                db.keys,
                db.revision,
                bytes(db.in_use as f64),
                bytes(db.size as f64),
                found.wal_segments
            );
            match db.alarms {
                0 => pass("data-dir", evidence),
                _ => warn("data-dir", format!("{evidence}; an alarm is raised"), "forebay ctl alarm list"),
            }
        }
    };
    let little_free = found.free_bytes.filter(|free| *free < 1 << 30);
    let disk =
        little_free.map(|free| warn("disk", format!("{} free in {path}", bytes(free as f64)), format!("df -h {path}")));
    std::iter::once(state).chain(disk).collect()
}

pub(super) fn log(log: &LogSummary) -> Finding {
    let path = &shell(&log.path);
    if let Some(error) = &log.unread {
        return fail("log", format!("{path}: {error}"), format!("ls -la {path}"));
    }
    let problems: Vec<String> = log.problems.iter().map(|(meaning, count)| format!("{count} of {meaning}")).collect();
    let problems =
        if problems.is_empty() { String::new() } else { format!("; notable lines: {}", problems.join(", ")) };
    match &log.last_error {
        Some(last) => {
            let next = format!(
                r#"grep -iE '(level\W+|Z\s|[0-9]\s)(error|fatal|d?panic)|[EC] \||(panic|fatal error):' {path}"#
            );
            warn("log", format!("{} errors in {} lines{problems}; the last: {last}", log.errors, log.lines), next)
        }
        None if !log.problems.is_empty() => {
            let next = format!("grep -E {} {path}", shell(&log.problem_pattern()));
            warn("log", format!("no errors in {} lines{problems}", log.lines), next)
        }
        None if log.lines == 0 => skip("log", format!("{path} is empty"), format!("ls -la {path}")),
        None => pass("log", format!("no errors in {} lines", log.lines)),
    }
}

/// Checks the memory limits of members, and the values that they read from disk.
pub(super) fn memory(facts: &Facts) -> Option<Finding> {
    let limited = facts.endpoints.iter().filter_map(|endpoint| {
        let page = endpoint.page.as_ref()?;
        let limit = page.sum("forebay_server_memory_limit_bytes")?;
        let failures = page.sum("forebay_server_cold_read_failures_total").unwrap_or(0.0);
        let pressure = page.sum("forebay_server_memory_pressure").unwrap_or(0.0);
        (limit > 0.0 || failures > 0.0).then_some((failures, pressure, limit, endpoint))
    });
    let highest = limited.clone().map(|(_, _, limit, _)| limit).fold(0.0, f64::max);
    let (failures, pressure, limit, endpoint) =
        limited.max_by(|a, b| (a.0, a.1, -a.2).partial_cmp(&(b.0, b.1, -b.2)).expect("no NaN"))?;
    // The default limits of equal machines differ a little.
    let is_smaller = limit < highest * 0.9;
    // To hold a db file full of small keys, a member needs a limit of about three times its size.
    let space_quota = endpoint.status.as_ref().and_then(|status| quota(endpoint, status));
    let may_fill_first = is_smaller && space_quota.is_none_or(|quota| quota as f64 * 3.0 > limit);
    let (url, limit) = (&endpoint.url, bytes(limit));
    let content = MemoryContent::of(facts, endpoint);
    let (advice, next) = if is_smaller {
        let highest = bytes(highest);
        let advice = format!("it must store what the others accept, so raise its --memory-limit to their {highest}");
        (advice, on_host(host(url), "grep MemTotal /proc/meminfo"))
    } else {
        content.advice(facts, url)
    };
    let MemoryContent { keys, leases, watchers, .. } = content;
    let content = format!("It has {keys:.0} keys, {leases:.0} leases and {watchers:.0} watchers; {advice}");
    Some(if failures > 0.0 {
        let evidence = format!(
            "{url} could not read {failures:.0} values from its db file; its log names the page. Stop the member, \
             and repair it from the others with `forebay utl heal`"
        );
        fail("memory", evidence, ctl(facts, "endpoint hashkv --cluster"))
    } else if pressure >= 2.0 {
        fail("memory", format!("{url} has used up its {limit}, so new data is refused. {content}"), next)
    } else if pressure >= 1.0 {
        warn("memory", format!("{url} uses most of its {limit} for what it cannot evict. {content}"), next)
    } else if may_fill_first {
        warn("memory", format!("{url} may use only {limit}; {advice}"), next)
    } else {
        pass("memory", format!("keys fit into the {limit} that {url} may use"))
    })
}

/// The numbers of the things that fill a member's memory.
struct MemoryContent {
    keys: f64,
    versions: f64,
    leases: f64,
    watchers: f64,
    revision: u64,
}

impl MemoryContent {
    fn of(facts: &Facts, endpoint: &Endpoint) -> Self {
        let gauge = |name| endpoint.page.as_ref().and_then(|page| page.sum(name)).unwrap_or(0.0);
        let keys = gauge("etcd_debugging_mvcc_keys_total");
        let revision = statuses(facts).map(|(_, status)| status.revision).max().unwrap_or(0);
        MemoryContent {
            keys,
            versions: keys.max(revision as f64 - gauge("etcd_debugging_mvcc_compact_revision")),
            leases: gauge("forebay_server_leases"),
            watchers: gauge("etcd_debugging_mvcc_watcher_total"),
            revision,
        }
    }

    /// Returns how to free the largest part, and a command to begin with.
    fn advice(&self, facts: &Facts, url: &str) -> (String, String) {
        // A lease takes about twice the memory of a small version, and a watcher three times.
        let (of_leases, of_watchers) = (2.0 * self.leases, 3.0 * self.watchers);
        let (advice, next) = if of_watchers > self.versions.max(of_leases) {
            ("watchers and connections take memory too", on_host(host(url), "ss -tn state established"))
        } else if of_leases > self.versions {
            let advice = "stop the client that grants the leases, and revoke them or let them expire";
            (advice, facts.access.ctl(url, "lease list") + " | head")
        } else {
            let advice = "a compaction frees only deleted keys and old versions. If that is not enough, delete a tenth \
                          of the keys at a time, or raise --memory-limit";
            (advice, ctl_at_voters(facts, &format!("compact --physical {} {PATIENT}", self.revision)))
        };
        (advice.to_owned(), next)
    }
}

/// Checks the latency of reads.
pub(super) fn latency(facts: &Facts) -> Option<Finding> {
    let slowest = facts.endpoints.iter().filter_map(|endpoint| Some((endpoint, *endpoint.reads.last()?)));
    let (endpoint, most) = slowest.max_by_key(|(_, most)| *most)?;
    let half = endpoint.reads[endpoint.reads.len() / 2];
    let evidence = format!(
        "linearizable reads of {}: median {}, slowest {}",
        endpoint.url,
        format_duration(half),
        format_duration(most)
    );
    let delayed = endpoint.page.as_ref().and_then(|page| page.sum("forebay_admission_rate_wait_seconds_count"));
    let may_be_limited = delayed.is_some_and(|requests| requests > 0.0);
    let slow =
        if may_be_limited { format!("{evidence}; a rule of its policy may delay them") } else { evidence.clone() };
    let next = facts.access.metrics(&endpoint.url, "^(etcd_disk|etcd_network_peer|forebay_gateway).*_(sum|count)");
    Some(match half {
        half if half > Duration::from_secs(1) => fail("latency", slow, next),
        half if half > Duration::from_millis(100) => warn("latency", slow, next),
        _ => pass("latency", evidence),
    })
}

pub(super) fn machine(machine: Machine) -> Finding {
    let evidence = format!(
        "load {:.1} on {} CPUs, {} of {} memory available, {} swapped out",
        machine.load,
        machine.cpus,
        bytes(machine.memory_available as f64),
        bytes(machine.memory as f64),
        bytes(machine.swap_used as f64)
    );
    match machine {
        _ if machine.load > 2.0 * machine.cpus as f64 => warn("machine", evidence, "top -o %CPU"),
        _ if machine.memory_available < machine.memory / 20 => warn("machine", evidence, "top -o %MEM"),
        _ if machine.swap_used > 256 << 20 => warn("machine", evidence, "vmstat 1 5"),
        _ => pass("machine", evidence),
    }
}

/// Reports an endpoint whose ports have no room for more connections, or no memory for more messages.
pub(super) fn connections(facts: &Facts) -> Option<Finding> {
    facts.endpoints.iter().find_map(|endpoint| {
        let (url, page) = (&endpoint.url, endpoint.page.as_ref()?);
        // One address at its limit harms no other client.
        let mut limits = page.samples("forebay_ports_at_connection_limit");
        let limit = limits.find(|(labels, ports)| *ports > 0.0 && labels.get("limit") != "connections_per_address");
        let limit = limit.map(|(labels, _)| labels.get("limit").replace('_', " "));
        let no_room = limit.map(|limit| format!("{url} has reached its limit of {limit} in the last minute"));
        let no_memory = (page.sum("forebay_ports_at_memory_limit").filter(|ports| *ports > 0.0))
            .map(|_| format!("{url} has refused requests in the last minute: messages in transit fill its memory"));
        let evidence = no_room.into_iter().chain(no_memory).reduce(|first, second| format!("{first}; {second}"))?;
        // The list also shows slow readers: they have long send queues.
        Some(warn("connections", evidence, on_host(host(url), "ss -Htn state established")))
    })
}

/// Checks disk latency and the network between members.
pub(super) fn disk_and_network(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    let pages = || facts.endpoints.iter().filter_map(|endpoint| Some((endpoint, endpoint.page.as_ref()?)));
    let worst = |name: &str| {
        let values = pages().filter_map(|(endpoint, page)| Some((endpoint, page.quantile(name, 0.99)?)));
        values.max_by(|a, b| a.1.total_cmp(&b.1))
    };
    let stalls = pages().filter_map(|(endpoint, page)| Some((endpoint, page.sum("forebay_server_stalled_seconds")?)));
    let stall = stalls.filter(|(_, stalled)| *stalled > 0.0).max_by(|a, b| a.1.total_cmp(&b.1));
    match (worst("etcd_disk_wal_fsync_duration_seconds"), worst("etcd_disk_backend_commit_duration_seconds")) {
        // The histograms count only calls that have returned.
        _ if let Some((endpoint, stalled)) = stall => {
            let evidence = format!("{} has been stalled for {stalled} s, probably because of its disk", endpoint.url);
            findings.push(fail("disk", evidence, on_host(host(&endpoint.url), "vmstat 1 5")));
        }
        (Some((endpoint, fsync)), commit) => {
            let commit = commit.map_or(0.0, |(_, commit)| commit);
            let evidence = format!(
                "p99 since the start: WAL fsync up to {} (aim: 10 ms), backend commit up to {} (aim: 25 ms)",
                seconds(fsync),
                seconds(commit)
            );
            let next = facts.access.metrics(&endpoint.url, "^etcd_disk_.*_(sum|count)");
            findings.push(match fsync.max(commit / 2.0) {
                worst if worst > 0.5 => fail("disk", evidence, next),
                worst if worst > 0.032 => warn("disk", evidence, next),
                _ => pass("disk", evidence),
            });
        }
        _ => findings.push(skip_without_metrics(facts, "disk", "no member shows its etcd_disk_ metrics")),
    }
    if let Some((endpoint, trip)) = worst("etcd_network_peer_round_trip_time_seconds") {
        let evidence = format!("p99 round trip between members up to {}", seconds(trip));
        let next = facts.access.metrics(&endpoint.url, "^etcd_network_peer.*_(sum|count)");
        findings.push(if trip > 0.1 { warn("network", evidence, next) } else { pass("network", evidence) });
    }
    findings
}

/// Checks the number of keys and revisions, because a database needs space for objects × size × revisions.
pub(super) fn data(facts: &Facts) -> Finding {
    let reported = facts.endpoints.iter().find_map(|endpoint| {
        let page = endpoint.page.as_ref()?;
        let compacted = page.sum("etcd_debugging_mvcc_compact_revision")?.max(0.0);
        let kept = page.sum("etcd_debugging_mvcc_current_revision")? - compacted;
        Some((page.sum("etcd_debugging_mvcc_keys_total")?, kept, compacted, endpoint.status.as_ref()?))
    });
    let Some((keys, kept, compacted, status)) = reported else {
        let next = ctl(facts, "get '' --from-key --count-only -w fields");
        return skip("data", "no endpoint shows etcd_debugging_mvcc_ metrics", next);
    };
    let since = if compacted > 0.0 { "since the last compaction" } else { "and no compaction yet" };
    let evidence =
        format!("{keys:.0} keys, {kept:.0} revisions {since}, {} in use", bytes(status.db_size_in_use as f64));
    // A cluster that is compacted sometimes may have more revisions than one that never was.
    let many = if compacted > 0.0 { 1_000_000.0 } else { 25_000.0 };
    if kept > 5_000_000.0 || (kept > many && kept > 20.0 * keys) {
        let evidence =
            format!("{evidence}: the history is not being compacted; set --auto-compaction-retention on the members");
        return warn("data", evidence, ctl(facts, &format!("compact {}", status.revision)));
    }
    pass("data", evidence)
}

/// The age from which on a backup is reported. A daily backup may be a few hours late.
const BACKUP_AGE_MAX: Duration = Duration::from_secs(36 * 3600);

pub(super) fn backups(facts: &Facts) -> Finding {
    let first = facts.endpoints.iter().find(|endpoint| endpoint.silent.is_none()).or(facts.endpoints.first());
    let first = first.map_or("127.0.0.1:2379", |endpoint| endpoint.url.as_str());
    let save = |dir: &str| {
        let save = facts.access.ctl(first, r#"snapshot save "$file""#);
        let (dir, verify) = (shell(dir), r#"forebay utl snapshot verify "$file""#);
        format!("file={dir}/$(date +%F-%H%M).db; mkdir -p {dir} && {save} && {verify}")
    };
    let judged = |dir: &str, age: Duration, evidence: String| {
        if age > BACKUP_AGE_MAX { warn("backups", evidence, save(dir)) } else { pass("backups", evidence) }
    };
    if let Some(backup) = &facts.backups {
        let dir = backup.dir.display().to_string();
        let cut_off = backup.cut_off.as_ref().map(|name| format!("{name} is incomplete"));
        let Some((name, age, size)) = &backup.newest else {
            let evidence = match (cut_off, &backup.unread) {
                (Some(cut_off), _) => format!("{cut_off}, and {dir} contains no other backup"),
                (None, Some(why)) => format!("cannot read {dir}: {why}"),
                (None, None) if backup.has_future_file => format!("{dir} contains no backup that is dated in the past"),
                (None, None) => format!("{dir} contains no backup, nor does a folder directly below it"),
            };
            return fail("backups", evidence, save(&dir));
        };
        let newest = format!("{name}, {} old, {}", format_duration(*age), bytes(*size as f64));
        return match cut_off {
            Some(cut_off) => warn("backups", format!("{cut_off}; the newest other backup is {newest}"), save(&dir)),
            None => judged(&dir, *age, format!("the newest is {newest}")),
        };
    }
    // Processes with --backups report the time of the newest file.
    let reported = facts.endpoints.iter().filter_map(|endpoint| {
        let (labels, written) = endpoint.page.as_ref()?.samples(NEWEST_BACKUP).next()?;
        Some((labels.get("dir"), written, &endpoint.url))
    });
    match reported.max_by(|a, b| a.1.total_cmp(&b.1)) {
        None => skip("backups", "no --backups directory was given", save(".")),
        Some((dir, written, url)) if written <= 0.0 => fail(
            "backups",
            format!("{url} finds no backup in {dir}, or cannot read it; save one on that machine"),
            save(&dir),
        ),
        Some((dir, written, url)) => {
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            let age = now.saturating_sub(Duration::try_from_secs_f64(written).unwrap_or_default());
            judged(&dir, age, format!("the newest in {dir} at {url} is {} old", format_duration(age)))
        }
    }
}
