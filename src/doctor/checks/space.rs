//! Checks of the space for data: alarms, the quota of the db file, and free space on the disks of members.

use super::{Finding, ctl, ctl_at_voters, fail, pass, skip, statuses, warn};
use crate::{
    doctor::{
        command::on_host,
        facts::{Endpoint, Facts, Status, host},
    },
    observe::bytes,
};

/// The time limit for work on the whole db file. After a timeout, `defrag` blocks the next member although the last one
/// is still blocked.
pub(super) const PATIENT: &str = "--command-timeout=30m";
const DISK_PRESSURE: &str = "forebay_server_disk_pressure";
const NOSPACE: &str = "alarm NOSPACE: all writes but deletes are refused (database space exceeded)";
/// The room that a db file needs below four fifths of its quota, so that a few large writes raise no new alarm.
const QUOTA_ROOM_MIN: u64 = 16 << 20;

/// The IDs of the members that have this alarm.
fn alarms(facts: &Facts, name: &str) -> impl Iterator<Item = u64> {
    let all = facts.endpoints.iter().flat_map(|endpoint| &endpoint.alarms);
    all.filter(move |alarm| alarm.name == name).map(|alarm| alarm.member_id)
}

fn has_nospace_alarm(facts: &Facts) -> bool {
    // A status from the metrics has no alarms.
    let in_health = facts.endpoints.iter().any(|endpoint| endpoint.health.1.contains("NOSPACE"));
    in_health || alarms(facts, "NOSPACE").next().is_some()
}

fn is_removed(facts: &Facts, id: u64) -> bool {
    let members = || facts.endpoints.iter().flat_map(|endpoint| &endpoint.members);
    id != 0 && members().next().is_some() && members().all(|member| member.id != id)
}

fn has_room_in_quota(endpoint: &Endpoint, status: &Status) -> bool {
    quota(endpoint, status).is_none_or(|quota| status.db_size + QUOTA_ROOM_MIN < quota / 5 * 4)
}

/// Returns true if the members that have raised NOSPACE are removed or have room again, and no other is about to
/// raise it.
fn is_nospace_left_over(facts: &Facts) -> bool {
    // Gateways lack this metric, and do not pass on all that a member knows.
    let members = || statuses(facts).filter(|(endpoint, _)| endpoint.has_metric("etcd_server_quota_backend_bytes"));
    let has_room = |(endpoint, status): (&Endpoint, &Status)| {
        let pressure = endpoint.page.as_ref().and_then(|page| page.sum(DISK_PRESSURE));
        // An older release of Forebay may have raised the alarm for its disk without saying so.
        pressure.map_or(!endpoint.is_forebay_member(), |pressure| pressure == 0.0)
            && has_room_in_quota(endpoint, status)
    };
    let is_known = |id| is_removed(facts, id) || members().any(|(_, status)| status.member_id == id);
    let raised_by = || alarms(facts, "NOSPACE");
    raised_by().next().is_some() && raised_by().all(is_known) && members().next().is_some() && members().all(has_room)
}

/// Reports the alarm CORRUPT. It stays when its member is removed.
fn corruption(facts: &Facts) -> Option<Finding> {
    alarms(facts, "CORRUPT").next()?;
    if alarms(facts, "CORRUPT").all(|id| is_removed(facts, id)) {
        let evidence = "alarm CORRUPT of a removed member: writes are refused until it is disarmed";
        return Some(fail("space", evidence, ctl_at_voters(facts, "alarm disarm")));
    }
    Some(fail("space", "alarm CORRUPT: members have different data", ctl(facts, "endpoint hashkv --cluster")))
}

/// Checks the space quota and alarms.
pub(super) fn space(facts: &Facts) -> Finding {
    if let Some(finding) = corruption(facts) {
        return finding;
    }
    let revision = statuses(facts).map(|(_, status)| status.revision).max().unwrap_or(0);
    // A compaction fails if the revision is compacted already. The next step is needed then too.
    let compact = ctl_at_voters(facts, &format!("compact --physical {revision} {PATIENT}"));
    let defrag = ctl_at_voters(facts, &format!("defrag {PATIENT}"));
    let shrink = format!("{compact}; {defrag}");
    let learners = statuses(facts).filter(|(_, status)| status.is_learner).map(|(endpoint, _)| endpoint.url.as_str());
    let about_learners: String = learners
        .map(|url| format!("; the learner {url} refuses defrag, so stop it, and run `forebay utl defrag` there"))
        .collect();
    if let Some(disk) = MemberDisk::all(facts).find(|disk| disk.has_caused_alarm) {
        let advice = "free space there or enlarge it, and then disarm the alarm";
        return fail("space", format!("{NOSPACE}; {}: {advice}", disk.evidence()), disk.next());
    }
    if has_nospace_alarm(facts) {
        let disarm = ctl_at_voters(facts, "alarm disarm");
        return match is_nospace_left_over(facts) {
            true => fail("space", format!("{NOSPACE}; there is room again, but it stays until it is disarmed"), disarm),
            false => fail("space", format!("{NOSPACE}{about_learners}"), format!("{shrink} && {disarm}")),
        };
    }
    let permille = |endpoint, status: &Status| quota(endpoint, status).map_or(0, |quota| status.db_size * 1000 / quota);
    // A gateway passes on the size of a member, but not the quota of etcd 3.5 and older.
    let is_member = |endpoint: &Endpoint| endpoint.upstream().is_empty();
    let has_members = statuses(facts).any(|(endpoint, _)| is_member(endpoint));
    let sized =
        statuses(facts).filter(|(endpoint, status)| is_member(endpoint) || status.quota.is_some() || !has_members);
    let fullest = sized.max_by_key(|(endpoint, status)| (permille(endpoint, status), status.db_size));
    let Some((endpoint, status)) = fullest else {
        return skip("space", "no endpoint reports its size", ctl(facts, "endpoint status -w table"));
    };
    let percent = permille(endpoint, status) / 10;
    let of_quota = quota(endpoint, status).map(|quota| format!("of {} ({percent} %)", bytes(quota as f64)));
    let evidence = format!(
        "{} {} at {}, {} of it in use",
        bytes(status.db_size as f64),
        of_quota.as_deref().unwrap_or("without a quota"),
        endpoint.url,
        bytes(status.db_size_in_use as f64)
    );
    let evidence = match quota(endpoint, status).is_some_and(|quota| status.db_size_in_use >= quota / 5 * 4) {
        true => evidence + "; if a compaction does not lower that, delete keys or raise --quota-backend-bytes",
        false => evidence,
    };
    let is_fragmented = status.db_size > 100 << 20 && status.db_size_in_use * 2 < status.db_size;
    // A compaction makes watchers that are behind list again, so it is left out if free pages are enough.
    let shrink = if is_fragmented { defrag } else { shrink };
    let evidence =
        if percent >= 80 || is_fragmented && status.is_learner { evidence + &about_learners } else { evidence };
    let show_status = facts.access.ctl(&endpoint.url, "endpoint status -w table");
    match percent {
        80.. if !is_member(endpoint) && status.quota.is_none() => {
            let evidence = format!("{evidence}; the quota is assumed, because no member has told it");
            warn("space", evidence, show_status)
        }
        95.. => fail("space", evidence, shrink),
        80..95 => warn("space", evidence, shrink),
        // A defrag of the voters would block them, and do nothing for the learner.
        _ if is_fragmented && status.is_learner => warn("space", evidence, show_status),
        _ if is_fragmented => warn("space", evidence, facts.access.ctl(&endpoint.url, &format!("defrag {PATIENT}"))),
        _ => pass("space", evidence),
    }
}

/// Returns the space quota of a member in bytes, or `None` if it has none.
pub(super) fn quota(endpoint: &Endpoint, status: &Status) -> Option<u64> {
    let reported = endpoint.page.as_ref().and_then(|page| page.sum("etcd_server_quota_backend_bytes"));
    // A negative quota switches it off.
    let is_on = reported.is_none_or(|quota| quota >= 0.0);
    let reported = reported.filter(|quota| *quota > 0.0).map(|quota| quota as u64);
    is_on.then(|| status.quota.or(reported).unwrap_or(2 << 30))
}

/// Reports a member whose disk is about to cause an alarm. [`space`] reports one that has caused it.
pub(super) fn disk_space(facts: &Facts) -> Option<Finding> {
    let disk = MemberDisk::all(facts).filter(|disk| !disk.has_caused_alarm).max_by_key(|disk| disk.pressure)?;
    let consequence = match (disk.pressure, disk.is_learner) {
        (0, _) => return None,
        (1, _) => "that may be too little for a defrag or a snapshot from the leader",
        (_, true) => "this learner stops when it is full, and makes the cluster read-only if it is promoted",
        (_, false) => "the member refuses writes",
    };
    Some(warn("disk", format!("{}; {consequence}", disk.evidence()), disk.next()))
}

/// What a member of Forebay reports about its disk.
struct MemberDisk<'f> {
    url: &'f str,
    is_learner: bool,
    /// 1 if space is low, 2 if the disk is nearly full.
    pressure: u8,
    free: f64,
    has_caused_alarm: bool,
}

impl MemberDisk<'_> {
    fn all(facts: &Facts) -> impl Iterator<Item = MemberDisk<'_>> {
        statuses(facts).filter_map(|(endpoint, status)| {
            let page = endpoint.page.as_ref()?;
            let pressure = page.sum(DISK_PRESSURE)? as u8;
            let has_caused_alarm = match pressure {
                0 => false,
                // The alarm is raised for the write that would reach the reserve, so a little room is left.
                1 => alarms(facts, "NOSPACE").any(|id| id == status.member_id) && has_room_in_quota(endpoint, status),
                _ => !status.is_learner && has_nospace_alarm(facts),
            };
            Some(MemberDisk {
                url: &endpoint.url,
                is_learner: status.is_learner,
                pressure,
                has_caused_alarm,
                free: page.sum("forebay_server_disk_free_bytes")?,
            })
        })
    }

    fn evidence(&self) -> String {
        format!("the disk of {} has only {} free", self.url, bytes(self.free))
    }

    fn next(&self) -> String {
        on_host(host(self.url), "df -h")
    }
}
