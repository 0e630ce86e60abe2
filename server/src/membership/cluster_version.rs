//! The cluster version, which all members support. The leader asks the members for their versions, and raises or lowers
//! it.

use std::time::Duration;

use forebay_proto::{etcdserverpb::InternalRaftRequest, membershippb::ClusterVersionSetRequest};

use crate::{
    member::Member,
    peer::{get_versions, id_text},
    raft::Role,
    version::{MIN_CLUSTER, V3_5, Version},
};

/// The interval at which the leader asks the other members.
const INTERVAL: Duration = Duration::from_secs(4);
/// The time that other members get to report their versions before this member publishes its own.
pub(super) const FIRST_LOOK: Duration = Duration::from_secs(1);
/// The interval at which a member checks if it has become the leader. A new leader asks the other members at once.
const LEADERSHIP_POLL: Duration = Duration::from_millis(100);

/// Updates the cluster version while this member is the leader. Returns when the member stops.
pub(crate) async fn watch(member: Member) {
    let work = async {
        let mut term = 0;
        let mut next = tokio::time::Instant::now();
        loop {
            let status = member.raft_status();
            // The lessor is primary once all entries of earlier terms are applied. They may set a higher version.
            let leads = status.role == Role::Leader && member.lessor().is_primary();
            if leads && status.term != term {
                repeat_old_version(&member).await;
            }
            if leads && (status.term != term || next <= tokio::time::Instant::now()) {
                (term, next) = (status.term, tokio::time::Instant::now() + INTERVAL);
                update(&member).await;
            }
            tokio::time::sleep(LEADERSHIP_POLL).await;
        }
    };
    tokio::select! {
        () = work => {}
        () = member.draining() => {}
    }
}

/// Proposes a cluster version below 3.6 again.
///
/// etcd releases before 3.6 read the version only from their log and snapshot files. After a restore with their tools,
/// it is only in the db file. An etcd leader proposes the version only if it does not know it itself. So members that
/// do not know the version would wait for it forever.
async fn repeat_old_version(member: &Member) {
    let current = member.cluster_version().as_deref().and_then(Version::parse).filter(|current| is_set(*current));
    if let Some(current) = current
        && member.storage_version().is_none()
    {
        set(member, current).await;
    }
}

/// Proposes the right cluster version, unless it is already set.
pub(crate) async fn update(member: &Member) {
    let current = member.cluster_version().as_deref().and_then(Version::parse);
    let reports = reports(member).await;
    let Some(version) = decide(current, lowest_release(&reports), member.downgrade_target()) else { return };
    // One member's hold is enough, so that it lasts under every Forebay leader.
    let is_held = reports.iter().any(|report| report.holds_version);
    match current.filter(|current| is_set(*current)) {
        Some(current) if is_held && current < version => return,
        None if is_held && version == Version::server().minor() => tracing::warn!(
            cluster_version = %version,
            "--hold-cluster-version cannot keep a new cluster open for older etcd releases; create it with such an etcd"
        ),
        _ => {}
    }
    set(member, version).await;
}

async fn set(member: &Member, version: Version) {
    let set = ClusterVersionSetRequest { ver: version.to_string() };
    let request = InternalRaftRequest { cluster_version_set: Some(set), ..Default::default() };
    match member.announce(request).await {
        Ok(_) => tracing::info!(cluster_version = %version, "cluster version is updated"),
        Err(status) => tracing::warn!(error = status.message(), "failed to update cluster version"),
    }
}

/// Returns the new cluster version, if it must change.
fn decide(current: Option<Version>, lowest: Option<Version>, target: Option<Version>) -> Option<Version> {
    let lowest = lowest.map(Version::minor);
    let Some(current) = current else {
        // A low version now is better than none. It is raised when all members have reported their versions.
        return lowest.or_else(|| Version::parse(MIN_CLUSTER));
    };
    let lowest = lowest?;
    match target {
        Some(target) => {
            (target != current && target == current.one_below() && target == lowest.one_below()).then_some(target)
        }
        None => (current < lowest && current.major == lowest.major).then_some(lowest),
    }
}

/// Returns true if this version was decided. The minimum version is also used as long as none was decided.
fn is_set(version: Version) -> bool {
    Some(version) != Version::parse(MIN_CLUSTER)
}

/// The release of one member, and whether it holds the cluster version.
struct VersionReport {
    /// `None` if the member did not respond.
    release: Option<Version>,
    holds_version: bool,
}

/// The lowest release of all members, or `None` if a member does not report its release, because `None` sorts first.
fn lowest_release(reports: &[VersionReport]) -> Option<Version> {
    reports.iter().map(|report| report.release).min().flatten()
}

/// Returns the report of each member.
async fn reports(member: &Member) -> Vec<VersionReport> {
    let cluster_state = member.0.cluster.current();
    let (own, others): (Vec<_>, Vec<_>) =
        cluster_state.members.iter().cloned().partition(|other| other.id == member.id());
    let holds_version = member.config().hold_cluster_version;
    let own = own.iter().map(|_| VersionReport { release: Some(Version::server()), holds_version });
    let limit = member.config().request_timeout();
    let fetched = get_versions(member.0.peers.client(), &others, limit).await.into_iter().map(|(id, versions)| {
        let release = versions.as_ref().and_then(|versions| Version::parse(&versions.server));
        if release.is_some_and(|release| release > Version::server()) {
            tracing::warn!(remote_member_id = id_text(id), "leader found higher-versioned member");
        }
        VersionReport { release, holds_version: versions.is_some_and(|versions| versions.holds_version) }
    });
    own.chain(fetched).collect()
}

/// Returns true if the cluster has members before 3.5, or may be downgraded to such a release, while this member does
/// not know the cluster version yet.
///
/// Old members crash when they apply an unknown request. So this member must then use the old form of its
/// announcements.
pub(crate) async fn begins_before_3_5(member: &Member) -> bool {
    let is_decided = member.cluster_version().as_deref().and_then(Version::parse).is_some_and(is_set);
    let cluster_state = member.0.cluster.current();
    let others: Vec<_> = cluster_state.members.iter().filter(|other| other.id != member.id()).cloned().collect();
    if is_decided || others.is_empty() {
        return false;
    }
    // The members that elected a leader can answer. Without a leader, no entry gets into the log.
    while !member.has_leader() && !member.is_draining() {
        tokio::time::sleep(LEADERSHIP_POLL).await;
    }
    let answers = get_versions(member.0.peers.client(), &others, FIRST_LOOK).await.into_values().flatten();
    answers.into_iter().any(|versions| {
        // Newer members may keep the cluster version low, so that the cluster can be downgraded.
        let cluster = Version::parse(&versions.cluster).filter(|version| is_set(*version));
        Version::parse(&versions.server).into_iter().chain(cluster).any(|version| version < V3_5)
    })
}

/// Returns true if every member reports soon that it runs a later minor version. The leader would then never carry out
/// a downgrade from `version`.
pub(super) async fn are_all_above(member: &Member, version: Version) -> bool {
    let reports = tokio::time::timeout(FIRST_LOOK, reports(member)).await.unwrap_or_default();
    lowest_release(&reports).is_some_and(|lowest| lowest.minor() > version)
}

/// Returns true if every member runs this minor version.
pub(crate) async fn all_are(member: &Member, target: Version) -> bool {
    reports(member).await.iter().all(|report| report.release.is_some_and(|release| release.minor() == target))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decided(current: &str, lowest: &str, target: &str) -> Option<String> {
        decide(Version::parse(current), Version::parse(lowest), Version::parse(target))
            .map(|version| version.to_string())
    }

    #[test]
    fn the_version_is_the_lowest_and_never_goes_down_unasked() {
        assert_eq!(decided("", "", "").as_deref(), Some("3.0.0"));
        assert_eq!(decided("", "3.5.28", "").as_deref(), Some("3.5.0"));
        assert_eq!(decided("3.0.0", "3.7.1", "").as_deref(), Some("3.7.0"));
        assert_eq!(decided("3.5.0", "", ""), None, "not all have answered");
        assert_eq!(decided("3.7.0", "3.7.1", ""), None);
        assert_eq!(decided("3.7.0", "3.5.28", ""), None);
    }

    #[test]
    fn a_downgrade_goes_one_version_down() {
        assert_eq!(decided("3.7.0", "3.7.1", "3.6.0").as_deref(), Some("3.6.0"));
        assert_eq!(decided("3.6.0", "3.7.1", "3.6.0"), None, "done");
        assert_eq!(decided("3.7.0", "3.7.1", "3.5.0"), None);
        assert_eq!(decided("3.7.0", "3.6.5", "3.6.0"), None, "a member below that would be left behind");
    }
}
