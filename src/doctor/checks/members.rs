//! Checks of members: which run, which one leads, and their releases.

use std::collections::{BTreeMap, BTreeSet};

use forebay_proto::Error;
use forebay_server::{membership::releases, version::Version};

use super::{Finding, RECENT_WARNINGS, all, ctl, fail, pass, skip, skip_without_metrics, statuses, warn};
use crate::doctor::{
    command::{on_host, shell},
    facts::{Endpoint, Facts, Member, PEER_PORT, Status, host},
    target::UNRESOLVED,
};

pub(super) fn running(facts: &Facts) -> Finding {
    let total = facts.endpoints.len();
    let silent: Vec<&Endpoint> = facts.endpoints.iter().filter(|endpoint| endpoint.silent.is_some()).collect();
    if let Some(first) = silent.first() {
        let why = first.silent.as_deref().unwrap_or_default();
        let evidence = format!("{} of {total} do not answer; {}: {why}", silent.len(), first.url);
        let is_about_tls =
            ["certificate", "fatal alert", "is not HTTP", "requires TLS"].iter().any(|word| why.contains(word));
        let next = if why.starts_with(UNRESOLVED) {
            format!("getent hosts {}", shell(host(&first.url)))
        } else if why == PEER_PORT {
            on_host(host(&first.url), "ss -ltnp")
        } else if why.contains("only HTTP/2") {
            facts.access.ctl(&first.url, "member list -w table")
        } else if is_about_tls {
            facts.access.handshake(&first.url)
        } else {
            on_host(host(&first.url), SERVICES)
        };
        return fail("running", evidence, next);
    }
    match facts.endpoints.iter().find(|endpoint| endpoint.health.0 != 200) {
        Some(sick) => {
            let (status, body) = &sick.health;
            let evidence = format!("{} says {status} {}", sick.url, body.trim());
            fail("running", evidence, ctl(facts, "endpoint status -w table"))
        }
        None => pass("running", format!("{total} of {total} answer and are healthy")),
    }
}

/// A command that shows the systemd services of members. Exit status 137 there points to the kernel's OOM killer.
const SERVICES: &str = "systemctl status --no-pager 'etcd*' 'forebay*'";

/// A voter that does not run, or is cut off.
struct DownMember {
    name: String,
    host: String,
}

/// Returns the members that their peers do not reach.
fn unreached_members(facts: &Facts) -> Vec<&Member> {
    let members: BTreeMap<u64, &Member> =
        facts.endpoints.iter().flat_map(|endpoint| &endpoint.members).map(|member| (member.id, member)).collect();
    let mut unreached: BTreeSet<u64> = facts.endpoints.iter().flat_map(Endpoint::unreached_peers).collect();
    let reached: BTreeSet<u64> = facts.endpoints.iter().flat_map(Endpoint::reached_members).collect();
    if !reached.is_empty() {
        // A member has no series for a peer that was already down when it started. A member without a name was added
        // and never started, which is a finding of its own.
        unreached.extend(members.values().filter(|member| !member.name.is_empty()).map(|member| member.id));
    }
    unreached.retain(|id| !reached.contains(id) && statuses(facts).all(|(_, status)| status.member_id != *id));
    // etcd's metrics still have members that were removed, so only those in the list count.
    unreached.iter().filter_map(|id| members.get(id).copied()).collect()
}

/// Returns the voters that are down. Members report which peers they reach, and gateways which members. The
/// longer list is used, because either may know members that the other does not.
fn down_members(facts: &Facts, voters: usize) -> Vec<DownMember> {
    let listed = unreached_members(facts).into_iter().filter(|member| !member.is_learner);
    // A member that never started has no name.
    let name = |member: &Member| if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() };
    let by_peers: Vec<DownMember> =
        listed.map(|member| DownMember { name: name(member), host: member.host.clone() }).collect();
    let (connected, lost) = upstream_urls(facts);
    // A gateway's endpoints may include learners and removed members. Then it has lost more than can be voters.
    let learners = statuses(facts).filter(|(endpoint, status)| status.is_learner && connected.contains(&endpoint.url));
    let are_voters = connected.len() + lost.len() <= voters + learners.count();
    match are_voters && lost.len() > by_peers.len() {
        true => lost.into_iter().map(|url| DownMember { host: host(&url).to_owned(), name: url }).collect(),
        false => by_peers,
    }
}

/// Returns the endpoints of gateways to which one is connected, and those to which none is.
fn upstream_urls(facts: &Facts) -> (BTreeSet<String>, BTreeSet<String>) {
    let upstream = || facts.endpoints.iter().flat_map(Endpoint::upstream);
    let connected: BTreeSet<String> =
        upstream().filter_map(|(url, is_connected)| is_connected.then_some(url)).collect();
    let lost = upstream().map(|(url, _)| url).filter(|url| !connected.contains(url)).collect();
    (connected, lost)
}

/// Says how many voters a verdict is based on, unless these are all.
fn coverage(facts: &Facts) -> String {
    match voters_by_answer(facts) {
        (_, silent) if silent.is_empty() => String::new(),
        (answered, silent) => format!(" ({} of {} voters answered)", answered.len(), answered.len() + silent.len()),
    }
}

/// Returns the voters that have answered the doctor, and the others.
fn voters_by_answer(facts: &Facts) -> (BTreeSet<&Member>, BTreeSet<&Member>) {
    let voters = facts.endpoints.iter().flat_map(|endpoint| &endpoint.members).filter(|member| !member.is_learner);
    voters.partition(|voter| statuses(facts).any(|(_, status)| status.member_id == voter.id))
}

fn is_about_auth(refusal: &str) -> bool {
    ["user", "token", "permission"].iter().any(|word| refusal.contains(word))
}

pub(super) fn members(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    let is_refused = |endpoint: &&Endpoint| endpoint.refused.is_some() && endpoint.why_without_json().is_none();
    if let Some(refused) = facts.endpoints.iter().find(is_refused) {
        let why = refused.refused.as_deref().unwrap_or_default();
        // The doctor has just got the token, so another password would not help.
        let is_about_keys = refused.has_jwt && why.contains(Error::InvalidAuthToken.message());
        let cause = if is_about_keys { "; the token is new, so the members' keys probably differ" } else { "" };
        let next = if is_about_keys {
            on_host(host(&refused.url), "ps -o args= -C etcd,forebay")
        } else if is_about_auth(why) {
            facts.access.doctor_as_root(&all(facts))
        } else {
            facts.access.ctl(&refused.url, "endpoint status -w table")
        };
        findings.push(warn("api", format!("{}: {why}{cause}", refused.url), next));
    } else if let Some((url, why)) = without_json(facts) {
        findings.push(skip("api", format!("{url}: {why}"), facts.access.ctl(url, "endpoint status -w table")));
    }
    findings.extend(facts.endpoints.iter().find_map(|endpoint| {
        let (url, why) = (&endpoint.url, endpoint.without_grpc.as_ref()?);
        let evidence = format!(
            "{url} answers HTTP/1.1 but not gRPC ({why}), so most clients cannot use it; a load balancer must speak \
             HTTP/2 on both sides, and ports of --listen-client-http-urls never serve gRPC"
        );
        Some(warn("grpc", evidence, facts.access.ctl(url, "endpoint health")))
    }));
    findings.extend(leader(facts));
    findings.extend(unstarted_second_voter(facts).or_else(|| quorum(facts)));
    findings.extend(failing_probes(facts));
    findings.extend(divergence(facts));
    findings
}

/// Finds a member that cannot open new connections to a peer, while raft goes on over the open ones.
fn failing_probes(facts: &Facts) -> Option<Finding> {
    facts.endpoints.iter().find_map(|endpoint| {
        let mut probes = endpoint.page.as_ref()?.samples("forebay_server_peer_probes_failed");
        let (labels, _) = probes.find(|(_, in_a_row)| *in_a_row >= 3.0)?;
        let evidence = format!(
            "{} cannot open new connections to member {}, so leases may expire; restart no member before that is \
             mended. Its log has the reason, usually a peer certificate, a firewall, or a move without `member update`",
            endpoint.url,
            labels.get("To")
        );
        Some(fail("members", evidence, on_host(host(&endpoint.url), RECENT_WARNINGS)))
    })
}

/// Returns how many snapshots for a member have failed since its peers were started.
fn failed_snapshots(facts: &Facts, member: &Member) -> f64 {
    let pages = facts.endpoints.iter().filter_map(|endpoint| endpoint.page.as_ref());
    let failures = pages.flat_map(|page| page.samples("etcd_network_snapshot_send_failures"));
    failures.filter(|(labels, _)| labels.get("To") == format!("{:x}", member.id)).map(|(_, count)| count).sum()
}

/// Checks that members have the same revision after the same entry.
fn divergence(facts: &Facts) -> Option<Finding> {
    let resting = || statuses(facts).filter(|(_, status)| status.is_at_rest && status.applied > 0);
    resting().find_map(|(endpoint, status)| {
        let (other_endpoint, other) = resting().find(|(_, other)| {
            (other.cluster_id, other.applied) == (status.cluster_id, status.applied)
                && other.revision != status.revision
        })?;
        let evidence = format!(
            "members have different data: after entry {}, {} is at revision {}, but {} at {}. A restore from different \
             snapshots causes that; stop the member that is wrong, and repair it with `forebay utl heal --force`",
            status.applied, endpoint.url, status.revision, other_endpoint.url, other.revision
        );
        Some(fail("revisions", evidence, ctl(facts, "endpoint hashkv --cluster -w table")))
    })
}

/// Returns the URL of an endpoint whose JSON API the doctor cannot use, and the reason.
fn without_json(facts: &Facts) -> Option<(&str, &'static str)> {
    facts.endpoints.iter().find_map(|endpoint| Some((endpoint.url.as_str(), endpoint.why_without_json()?)))
}

/// Checks that all endpoints follow one leader.
fn leader(facts: &Facts) -> Option<Finding> {
    let next = ctl(facts, "endpoint status -w table");
    let clusters =
        || statuses(facts).map(|(endpoint, status)| (&endpoint.url, status.cluster_id)).filter(|(_, id)| *id != 0);
    let endpoints_of = |cluster: u64| clusters().filter(|(_, id)| *id == cluster).count();
    if let Some((url, rare)) = clusters().min_by_key(|(_, id)| endpoints_of(*id))
        && let Some((other_url, other)) = clusters().find(|(_, id)| *id != rare)
    {
        return Some(fail("leader", format!("{url} belongs to cluster {rare:x}, but {other_url} to {other:x}"), next));
    }
    let known = || statuses(facts).filter_map(|(endpoint, status)| Some((&endpoint.url, status.leader?, status.term)));
    if let Some((url, ..)) = known().find(|(_, leader, _)| *leader == 0) {
        return Some(fail("leader", format!("{url} has no leader and accepts no writes"), next));
    }
    let Some((_, leader, term)) = known().next() else {
        return statuses(facts).next().map(|_| pass("leader", "all have a leader"));
    };
    Some(match known().find(|(_, other, _)| *other != leader) {
        Some((url, other, other_term)) => {
            let evidence = format!("{url} follows {other:x} in term {other_term}, others {leader:x} in term {term}");
            fail("leader", evidence, next)
        }
        None => pass("leader", format!("all follow {leader:x} in term {term}")),
    })
}

/// Finds a single member that has lost its majority through `member add`. It can then neither list nor remove members.
fn unstarted_second_voter(facts: &Facts) -> Option<Finding> {
    let (endpoint, _) = statuses(facts).find(|(_, status)| status.leader == Some(0))?;
    let voters: Vec<_> = endpoint.members.iter().filter(|member| !member.is_learner).collect();
    let added = voters.iter().find(|member| member.name.is_empty()).filter(|_| voters.len() == 2)?;
    let loss = if endpoint.members.len() > voters.len() { ", but removes the learners too" } else { "" };
    let evidence = format!(
        "member {:x} was added and never started, so there is no majority; start it at {}, or undo the addition: \
         restart the first member once with --force-new-cluster, which loses no write{loss}",
        added.id, added.peer_url
    );
    Some(fail("members", evidence, on_host(&added.host, SERVICES)))
}

/// Checks which members are down, and how many more may fail.
fn quorum(facts: &Facts) -> Option<Finding> {
    let lists: Vec<_> = facts.endpoints.iter().filter(|endpoint| !endpoint.members.is_empty()).collect();
    let listed = lists.first().map(|list| list.members.iter().filter(|member| !member.is_learner).count());
    // With auth enabled, only authenticated users get the member list. If there is no list, count the members that a
    // gateway knows.
    let behind = facts.endpoints.iter().map(|endpoint| endpoint.upstream().len()).max().filter(|known| *known > 0);
    let next = ctl(facts, "member list -w table");
    let unreached_peer = facts.endpoints.iter().find_map(|endpoint| {
        let id = endpoint.unreached_peers().first().copied().or_else(|| endpoint.unseen_peer())?;
        Some(format!("{} does not reach member {id:x}, which is down or was removed", endpoint.url))
    });
    // A gateway may know only one member or a load balancer, and then notices no member that is down.
    let behind = behind.filter(|known| *known > 1 || unreached_peer.is_none() || !upstream_urls(facts).1.is_empty());
    let Some(voters) = listed.or(behind) else {
        let mut refusals = facts.endpoints.iter().filter_map(|endpoint| endpoint.refused.as_deref()).peekable();
        let may_need_user = without_json(facts).is_none() && (refusals.peek().is_none() || refusals.any(is_about_auth));
        let next = if may_need_user { facts.access.doctor_as_root(&all(facts)) } else { next };
        let status_table = ctl(facts, "endpoint status -w table");
        return Some(match unreached_peer {
            Some(evidence) => warn("members", evidence, next),
            None if statuses(facts).next().is_some() && statuses(facts).all(|(_, status)| status.is_learner) => {
                skip("members", "a learner does not show the list of members; add a voter to --endpoints", status_table)
            }
            None => skip("members", "no endpoint shows the list of members", next),
        });
    };
    let tolerated = voters.saturating_sub(1) / 2;
    let down = down_members(facts, voters);
    if let Some(first) = down.first() {
        let names: Vec<&str> = down.iter().map(|member| member.name.as_str()).collect();
        // Voters that never started count towards the majority too. A gateway may have listed them as down already.
        let members = lists.first().into_iter().flat_map(|list| &list.members);
        let unstarted = members.filter(|member| member.name.is_empty() && !member.is_learner).count();
        let unreached =
            unreached_members(facts).into_iter().filter(|member| !member.is_learner && !member.name.is_empty());
        let more = match tolerated.checked_sub(down.len().max(unreached.count() + unstarted)) {
            None => "without a majority, no write is accepted".to_owned(),
            Some(0) => "if one more fails, no write is accepted".to_owned(),
            Some(more) => format!("{more} more may fail"),
        };
        let evidence = format!("{} of {voters} members down: {}; {more}", down.len(), names.join(", "));
        return Some(fail("members", evidence, on_host(&first.host, SERVICES)));
    }
    if let Some(lost) = upstream_urls(facts).1.into_iter().reduce(|all, url| format!("{all}, {url}")) {
        let evidence = format!("the gateway does not reach {lost}: a voter or learner is down, or was removed");
        return Some(warn("members", evidence, next));
    }
    let Some(list) = lists.first() else {
        return Some(pass("members", format!("the gateway reaches all {voters} members that it knows")));
    };
    let unstarted = list.members.iter().find(|member| member.name.is_empty());
    let (answered, silent) = voters_by_answer(facts);
    Some(if let Some(other) = lists.iter().find(|other| other.members != list.members) {
        fail("members", format!("{} and {} list different members", list.url, other.url), next)
    } else if let Some(member) = unstarted {
        warn("members", format!("member {:x} at {} was added and never started", member.id, member.peer_url), next)
    } else if let Some(learner) = unreached_members(facts).into_iter().find(|member| member.is_learner) {
        let evidence =
            format!("the learner {} is down; it cannot be promoted, and may keep another from joining", learner.name);
        warn("members", evidence, on_host(&learner.host, SERVICES))
    } else if let Some(member) = silent.first().filter(|_| answered.len() > 1) {
        // etcd still counts a peer as active while that process is frozen.
        let (cause, next) = match failed_snapshots(facts, member) {
            failed @ 2.0.. => (format!("{failed} snapshots for it have failed, and its log says why"), RECENT_WARNINGS),
            _ => ("it may hang".to_owned(), SERVICES),
        };
        let evidence = format!("{} does not answer, although other voters do; {cause}", member.name);
        warn("members", evidence, on_host(&member.host, next))
    } else if voters.is_multiple_of(2) {
        let evidence = format!("{voters} voters tolerate the loss of {tolerated}, no more than {} would", voters - 1);
        warn("members", evidence, next)
    } else {
        let learners = list.members.iter().filter(|member| member.is_learner);
        let learners: String = learners.map(|learner| format!("; {} is a learner", learner.name)).collect();
        pass("members", format!("{voters} voters tolerate the loss of {tolerated}{}{learners}", coverage(facts)))
    })
}

pub(super) fn elections(facts: &Facts) -> Finding {
    let lagging = statuses(facts).filter(|(_, status)| !status.is_learner);
    let lag = lagging.map(|(endpoint, status)| (endpoint, status.index.saturating_sub(status.applied)));
    let lag = lag.max_by_key(|(_, lag)| *lag);
    if let Some((endpoint, lag)) = lag.filter(|(_, lag)| *lag > 5_000) {
        let evidence = format!("{} has {lag} committed entries that it has not applied", endpoint.url);
        return warn("raft", evidence, ctl(facts, "endpoint status -w table"));
    }
    let changes = |endpoint: &Endpoint| {
        let page = endpoint.page.as_ref()?;
        let since = page.sum("process_start_time_seconds")?;
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).ok()?.as_secs_f64();
        Some((page.sum("etcd_server_leader_changes_seen_total")?, ((now - since) / 3600.0).max(1.0 / 60.0)))
    };
    match facts.endpoints.iter().filter_map(changes).max_by(|a, b| a.0.total_cmp(&b.0)) {
        None => skip_without_metrics(facts, "raft", "no member shows etcd_server_leader_changes_seen_total"),
        Some((changes, hours)) => {
            let evidence = format!("{changes:.0} leader changes in {hours:.1} h");
            if changes > 3.0 && changes / hours > 1.0 {
                let evidence = format!("{evidence}; the usual reason is a slow disk or network");
                warn("raft", evidence, ctl(facts, "endpoint status -w table"))
            } else {
                pass("raft", evidence)
            }
        }
    }
}

/// Returns the members' releases, each once. A Forebay member reports the same patch release for ever, so it matches
/// any etcd of its minor release.
fn distinct_releases(facts: &Facts) -> Vec<&str> {
    let (ours, etcds): (Vec<_>, Vec<_>) = statuses(facts).partition(|(endpoint, _)| endpoint.is_forebay_member());
    let minor = |status: &Status| Version::parse(&status.version).map(Version::minor);
    let unmatched = ours.iter().filter(|(_, ours)| etcds.iter().all(|(_, etcd)| minor(etcd) != minor(ours)));
    let releases: BTreeSet<&str> = etcds.iter().chain(unmatched).map(|(_, status)| status.version.as_str()).collect();
    releases.into_iter().collect()
}

pub(super) fn versions(facts: &Facts) -> Finding {
    let found = distinct_releases(facts);
    let evidence = found.join(", ");
    let parsed = || found.iter().filter_map(|version| Some((version, Version::parse(version)?)));
    for (version, release) in parsed() {
        if (release.major, release.minor) < (3, 4) {
            return fail(
                "versions",
                format!("{version} is no longer maintained: upgrade one minor release at a time, members one by one"),
                ctl(facts, "endpoint status -w table"),
            );
        }
        if let Some(fault) = releases::urgent_fault(release) {
            return warn(
                "versions",
                format!(
                    "{version} can corrupt data: it {}; upgrade to the newest patch release, members one by one",
                    fault.what
                ),
                ctl(facts, "endpoint status -w table"),
            );
        }
    }
    if found.len() > 1 {
        // Differences between releases matter only in a cluster with several versions.
        let faulty = parsed().filter_map(|(version, release)| {
            let faults: Vec<&str> = releases::faults(release).map(|fault| fault.what).collect();
            (!faults.is_empty()).then(|| format!("; a member of {version} {}", faults.join(", ")))
        });
        let oldest = parsed().map(|(_, release)| release).min();
        let upgrade = match oldest.and_then(releases::upgrade_of) {
            Some(newer) => format!("upgrade the oldest members to {newer} first, one by one"),
            None => "finish the upgrade".to_owned(),
        };
        let evidence = format!("members differ: {evidence}{}; {upgrade}", faulty.collect::<String>());
        return warn("versions", evidence, ctl(facts, "endpoint status -w table"));
    }
    let advice = found.first().and_then(|version| patch_advice(Version::parse(version)?));
    pass("versions", evidence + &coverage(facts) + &advice.unwrap_or_default())
}

/// Names the worst fault of a release that its newest patch release repairs.
fn patch_advice(release: Version) -> Option<String> {
    let patched = releases::upgrade_of(release).filter(|newer| newer.minor == release.minor)?;
    let worst =
        releases::faults(release).find(|fault| releases::faults(patched).all(|kept| kept.what != fault.what))?;
    Some(format!("; this release {}, which {patched} repairs", worst.what))
}
