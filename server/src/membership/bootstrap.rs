//! Finds the cluster of a member without a log: either a new cluster that the operator lists, or a running one whose
//! members are asked.

use std::{collections::HashSet, convert::Infallible, pin::pin, time::Duration};

use forebay_edge::listener::Port;
use forebay_storage::{identity, snap::MemberRecord};
use futures::{StreamExt as _, future};

use super::{cluster_version::FIRST_LOOK, history, peer_urls};
use crate::{
    backend::state::StoredState,
    config::{Config, InitialState},
    peer::{ClientError, PeerClient, get_members, get_versions, hedged, id_text},
    raft::{Bootstrap, RaftError},
    version::{MIN_CLUSTER, Version},
};

/// The time that a member of a running cluster may take to list all members.
const MEMBERS_LIMIT: Duration = Duration::from_secs(10);

/// The reasons why a member cannot find its cluster. Each message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The list does not contain this member.
    #[error("couldn't find local name {0:?} in the initial cluster configuration; add it to --initial-cluster")]
    NotListed(String),
    /// Two members in the list have the same URL.
    #[error("initial cluster has duplicate url {0}; give each member of --initial-cluster its own URL")]
    DuplicateUrl(String),
    /// Only its name says that this member is one that has run before. It would take the ID of that member.
    #[error(
        "the member {name} at {listed} has run before; check --name, or if this is that member, give that URL in \
         --initial-advertise-peer-urls"
    )]
    NameInUse {
        /// The name of this member.
        name: String,
        /// The peer URLs that the list has for that name.
        listed: String,
    },
    /// This member advertises other peer URLs than those in the list.
    #[error(
        "--initial-cluster has {name}={listed} but --initial-advertise-peer-urls={advertised}; make the two the same"
    )]
    Advertised {
        /// The name of this member.
        name: String,
        /// Its URLs in the list.
        listed: String,
        /// The URLs that it advertises.
        advertised: String,
    },
    /// The cluster already has this member, and it has been started before.
    #[error(
        "member {0} has already been bootstrapped; remove it from the cluster and add it again, then start it with \
         --initial-cluster-state=existing"
    )]
    AlreadyBootstrapped(String),
    /// A running cluster waits for this member, which would found another one.
    #[error("a running cluster has added this peer URL as member {0}; start with --initial-cluster-state=existing")]
    AlreadyAdded(String),
    /// No member of the running cluster answers.
    #[error(
        "cannot fetch cluster info from peer urls: {reason}; start one of the other members, or check --initial-cluster"
    )]
    Unreachable {
        /// The last error.
        reason: String,
    },
    /// The list differs from the members of the running cluster.
    #[error(
        "--initial-cluster does not list the members of the running cluster: {0}; copy it from `etcdctl member add`. If \
         the cluster has a wrong URL, correct that with `etcdctl member update`; if it has no majority for that, see \
         docs/MEMBERS.md"
    )]
    MembersMismatch(String),
    /// The SRV records lack a member of the running cluster, or the cluster lacks this member.
    #[error(
        "the SRV records do not match the running cluster: {0}; each member needs a record of its peer URL, and a new \
         one needs `etcdctl member add` first"
    )]
    RecordsMismatch(String),
    /// The version of the running cluster is too old or too new.
    #[error("incompatible with current running cluster: its version is {0}; upgrade whichever is older")]
    Incompatible(String),
    /// No member reports the version of the running cluster.
    #[error(
        "incompatible with current running cluster: no member reports a cluster version; wait until the cluster has a \
         leader"
    )]
    NoVersion,
    /// The cluster has more learners than this member allows.
    #[error("the cluster has {0} learners, more than --max-learners allows; give all members the same value")]
    TooManyLearners(usize),
}

/// Fails if there are more learners than the limit. This member would refuse changes that the others have accepted.
pub(crate) fn check_learners(members: &[MemberRecord], max_learners: usize) -> Result<(), BootstrapError> {
    let learners = members.iter().filter(|member| member.is_learner).count();
    if learners > max_learners { Err(BootstrapError::TooManyLearners(learners)) } else { Ok(()) }
}

/// The way in which a member without a log starts.
#[derive(Debug)]
pub(crate) struct BootstrapPlan {
    pub(crate) bootstrap: Bootstrap,
    /// The other members, if this member joins a running cluster.
    pub(crate) others: Vec<MemberRecord>,
}

impl BootstrapPlan {
    /// Returns true if the member may start beside this db file, although it has no log.
    pub(crate) fn can_use_db(&self, state: &StoredState) -> bool {
        let stored = &state.membership.members;
        let is_stored = |id: u64| stored.iter().any(|member| member.id == id);
        if is_stored(self.bootstrap.member_id) {
            // The log had this member's votes and acknowledgements, on which other members rely, and its last writes.
            return false;
        }
        if self.others.is_empty() {
            // As with etcd up to 3.5, a new cluster can start from a copy of a backup. The log replaces its members.
            return stored.is_empty() || history::may_have_stale_members(state);
        }
        // A new member sets the file of its predecessor aside. That of another cluster shows a wrong directory.
        stored.is_empty() || self.others.iter().any(|member| is_stored(member.id))
    }

    /// Gives the member of a new cluster another ID if the db file lists its ID as removed, as it does after `heal`.
    pub(crate) fn avoiding(self, removed: &[u64]) -> BootstrapPlan {
        let Bootstrap { member_id, members, .. } = &self.bootstrap;
        let Some(own) = members.iter().find(|own| own.id == *member_id && removed.contains(&own.id)) else {
            return self;
        };
        let id = identity::member_id(&own.peer_urls, &id_text(own.id));
        new_cluster(vec![MemberRecord { id, ..own.clone() }], id).avoiding(removed)
    }
}

/// Decides how a member without a log starts. Asks other members if necessary.
pub(crate) async fn plan(
    config: &Config,
    client: &PeerClient,
    ports: &[Port],
) -> Result<BootstrapPlan, BootstrapError> {
    let listed = listed(config)?;
    let own = own(config, &listed)?.clone();
    let is_advertised = peer_urls::are_same(&own.peer_urls, &config.advertise_peer_urls).await;
    match config.initial_state {
        InitialState::New if !is_advertised => {
            let (listed, advertised) = (own.peer_urls.join(","), config.advertise_peer_urls.join(","));
            Err(BootstrapError::Advertised { name: own.name, listed, advertised })
        }
        InitialState::New => closing_connections(ports, found(config, client, listed, own)).await,
        InitialState::Existing => join(config, client, listed, own, is_advertised).await,
    }
}

/// Closes connections to the peer ports while this member asks the others.
///
/// Members that start together ask each other, and none can answer yet. Otherwise each would wait for its timeout.
pub(crate) async fn closing_connections<T>(ports: &[Port], asking: impl Future<Output = T>) -> T {
    let closing = async {
        future::join_all(ports.iter().map(|port| port.listener.close_connections())).await;
        future::pending::<Infallible>().await
    };
    tokio::select! {
        answer = asking => answer,
        never = closing => match never {},
    }
}

/// Returns the plan of a member of a new cluster that ended before its log had any entries. Other members are not asked
/// again.
pub(crate) fn replan(config: &Config) -> Option<BootstrapPlan> {
    let listed = listed(config).ok().filter(|_| config.initial_state == InitialState::New)?;
    let own = own(config, &listed).ok()?.id;
    Some(new_cluster(listed, own))
}

/// The members that the operator lists, with the IDs that they get in a new cluster.
fn listed(config: &Config) -> Result<Vec<MemberRecord>, BootstrapError> {
    let alone = [(config.name.clone(), config.advertise_peer_urls.clone())];
    let list = if config.initial_cluster.is_empty() { &alone[..] } else { &config.initial_cluster };
    let mut seen = HashSet::new();
    if let Some(url) = list.iter().flat_map(|(_, urls)| urls).find(|url| !seen.insert(*url)) {
        return Err(BootstrapError::DuplicateUrl(url.clone()));
    }
    let member = |(name, urls): &(String, Vec<String>)| {
        let mut peer_urls = urls.clone();
        peer_urls.sort_unstable();
        let id = identity::member_id(&peer_urls, &config.initial_cluster_token);
        MemberRecord { id, name: name.clone(), peer_urls, ..MemberRecord::default() }
    };
    Ok(list.iter().map(member).collect())
}

fn own<'m>(config: &Config, listed: &'m [MemberRecord]) -> Result<&'m MemberRecord, BootstrapError> {
    let own = listed.iter().find(|member| member.name == config.name);
    own.ok_or_else(|| BootstrapError::NotListed(config.name.clone()))
}

/// Starts a new cluster. Fails if the other members report that this member has already been started, or was added to
/// their cluster.
async fn found(
    config: &Config,
    client: &PeerClient,
    members: Vec<MemberRecord>,
    own: MemberRecord,
) -> Result<BootstrapPlan, BootstrapError> {
    let known = fetch_members(client, &members, own.id, None, config.bootstrap_timeout()).await;
    let known = known.map(|(_, members)| members).unwrap_or_default();
    // With another token, the operator wants to replace the running cluster.
    let has_same_token = known.iter().any(|member| members.iter().any(|listed| listed.id == member.id));
    for member in known {
        let has_own_urls = async || peer_urls::are_same(&member.peer_urls, &own.peer_urls).await;
        if !member.client_urls.is_empty() && (member.id == own.id || has_same_token && has_own_urls().await) {
            return Err(BootstrapError::AlreadyBootstrapped(id_text(member.id)));
        }
        // Only `member add` leaves a member without a name.
        if member.name.is_empty() && has_own_urls().await {
            return Err(BootstrapError::AlreadyAdded(id_text(member.id)));
        }
    }
    Ok(new_cluster(members, own.id))
}

fn new_cluster(members: Vec<MemberRecord>, member_id: u64) -> BootstrapPlan {
    let ids: Vec<u64> = members.iter().map(|member| member.id).collect();
    BootstrapPlan {
        bootstrap: Bootstrap { member_id, cluster_id: identity::cluster_id(&ids), members },
        others: Vec::new(),
    }
}

/// Joins a running cluster. Its members provide the ID of this member.
///
/// The member has its peer URLs from `member add`. So as in etcd, it need not advertise them, and RKE2's do not.
async fn join(
    config: &Config,
    client: &PeerClient,
    listed: Vec<MemberRecord>,
    own: MemberRecord,
    is_advertised: bool,
) -> Result<BootstrapPlan, BootstrapError> {
    // An old record may name a host that now belongs to another cluster.
    let expected = config.is_listed_by_dns.then_some(&own);
    let fetched = fetch_members(client, &listed, own.id, expected, MEMBERS_LIMIT).await;
    let (cluster_id, members) = fetched.map_err(|error| BootstrapError::Unreachable { reason: error.to_string() })?;
    let member_id = match_members(&listed, &members, &own, config.is_listed_by_dns).await?;
    check_learners(&members, config.max_learners)?;
    if members.iter().any(|member| member.id == member_id && !member.client_urls.is_empty()) {
        if !is_advertised {
            return Err(BootstrapError::NameInUse { name: own.name, listed: own.peer_urls.join(",") });
        }
        tracing::warn!(
            "this member has run before, and has lost its log with its votes and acknowledgements; {}",
            RaftError::HEAL_ADVICE
        );
    }
    let others: Vec<MemberRecord> = members.into_iter().filter(|member| member.id != member_id).collect();
    check_versions(client, &others, config.request_timeout()).await?;
    Ok(BootstrapPlan { bootstrap: Bootstrap { member_id, cluster_id, members: Vec::new() }, others })
}

/// Asks the other members for the member list, in the order of their URLs, and returns the first answer. An answer
/// that lacks the `expected` member is returned only if all do.
async fn fetch_members(
    client: &PeerClient,
    listed: &[MemberRecord],
    own: u64,
    expected: Option<&MemberRecord>,
    limit: Duration,
) -> Result<(u64, Vec<MemberRecord>), ClientError> {
    let others = listed.iter().filter(|member| member.id != own);
    let mut urls: Vec<&String> = others.flat_map(|member| &member.peer_urls).collect();
    urls.sort_unstable();
    let mut last = ClientError::InvalidResponse("no other member is listed".into());
    let mut unexpected = None;
    let requests = urls.into_iter().map(|url| async move { (url, get_members(client, url, limit).await) });
    let mut answers = pin!(hedged(requests.collect()));
    while let Some((url, answer)) = answers.next().await {
        match answer {
            Ok((_, members)) if members.is_empty() => {
                last = ClientError::InvalidResponse(format!("{url} knows no members yet"));
            }
            Ok(answer) => match expected {
                Some(member) if find_by_urls(&answer.1, &member.peer_urls).await.is_none() => {
                    unexpected.get_or_insert(answer);
                }
                _ => return Ok(answer),
            },
            Err(error) => {
                tracing::debug!(url, %error, "failed to ask a member for the cluster");
                last = error;
            }
        }
    }
    unexpected.ok_or(last)
}

/// Compares the operator's list with the members of the running cluster, and returns the ID of this member there.
///
/// Members are compared by their peer URLs. A member that was never started has no name in the cluster yet.
async fn match_members(
    listed: &[MemberRecord],
    members: &[MemberRecord],
    own: &MemberRecord,
    is_listed_by_dns: bool,
) -> Result<u64, BootstrapError> {
    let mismatch = if is_listed_by_dns { BootstrapError::RecordsMismatch } else { BootstrapError::MembersMismatch };
    if listed.len() != members.len() && !is_listed_by_dns {
        let text = format!("the cluster has {} members, the flag lists {}", members.len(), listed.len());
        return Err(mismatch(text));
    }
    let mut own_id = None;
    for member in members {
        let Some(found) = find_by_urls(listed, &member.peer_urls).await else {
            let text = format!("member {} at {} is missing", id_text(member.id), member.peer_urls.join(","));
            return Err(mismatch(text));
        };
        own_id = own_id.or((found.id == own.id).then_some(member.id));
    }
    own_id.ok_or_else(|| mismatch(format!("{} is not a member of the cluster", own.name)))
}

/// Finds the listed member with these URLs. Names are resolved only if none has the same text, because the members of
/// a cluster may share an address, or have none yet.
async fn find_by_urls<'m>(listed: &'m [MemberRecord], urls: &[String]) -> Option<&'m MemberRecord> {
    let mut sorted = urls.to_vec();
    sorted.sort_unstable();
    if let Some(found) = listed.iter().find(|member| member.peer_urls == sorted) {
        return Some(found);
    }
    for member in listed {
        if peer_urls::are_same(&member.peer_urls, urls).await {
            return Some(member);
        }
    }
    None
}

/// Checks the cluster version. At least one member must report a version, and this member must support every reported
/// one.
async fn check_versions(client: &PeerClient, others: &[MemberRecord], limit: Duration) -> Result<(), BootstrapError> {
    let oldest = Version::parse(MIN_CLUSTER).expect("our own version is one");
    // The version is that of the whole cluster, so slow members are waited for only if no other reports it.
    for limit in [FIRST_LOOK, limit] {
        let mut is_known = false;
        for versions in get_versions(client, others, limit).await.into_values().flatten() {
            let Some(cluster) = Version::parse(&versions.cluster) else { continue };
            if cluster < oldest || Version::server().minor() < cluster {
                return Err(BootstrapError::Incompatible(versions.cluster));
            }
            is_known = true;
        }
        if is_known {
            return Ok(());
        }
    }
    Err(BootstrapError::NoVersion)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::Timeouts;

    fn config(initial_cluster: &[(&str, &str)]) -> Config {
        let entry =
            |(name, urls): &(&str, &str)| ((*name).to_owned(), urls.split(' ').map(str::to_owned).collect::<Vec<_>>());
        Config {
            name: "m1".into(),
            advertise_peer_urls: vec!["http://a:2380".into()],
            initial_cluster: initial_cluster.iter().map(entry).collect(),
            ..Config::default()
        }
    }

    fn own_of(initial_cluster: &[(&str, &str)]) -> Result<MemberRecord, String> {
        let config = config(initial_cluster);
        let listed = listed(&config).map_err(|error| error.to_string())?;
        own(&config, &listed).cloned().map_err(|error| error.to_string())
    }

    #[test]
    fn a_member_finds_itself_in_the_list_by_its_name() {
        let alone = own_of(&[]).unwrap();
        let listed = own_of(&[("m2", "http://b:2380"), ("m1", "http://a:2380")]).unwrap();
        assert_eq!(alone, listed);
        assert!(own_of(&[("m2", "http://b:2380")]).unwrap_err().contains("couldn't find local name \"m1\""));
        let error = own_of(&[("m1", "http://a:2380"), ("m2", "http://a:2380")]).unwrap_err();
        assert!(error.contains("duplicate url http://a:2380"), "{error}");
    }

    #[tokio::test]
    async fn a_member_must_advertise_the_port_that_the_list_has_for_it() {
        let planned = async |listed| {
            let config =
                Config { advertise_peer_urls: vec!["http://127.0.0.1:2380".into()], ..config(&[("m1", listed)]) };
            let timeouts = Timeouts { read: MEMBERS_LIMIT, write: MEMBERS_LIMIT };
            plan(&config, &PeerClient::new(None, timeouts, None), &[]).await.map_err(|error| error.to_string())
        };
        assert!(planned("http://localhost:2380").await.is_ok());
        let error = planned("http://localhost:1").await.unwrap_err();
        assert!(
            error.contains("m1=http://localhost:1 but --initial-advertise-peer-urls=http://127.0.0.1:2380"),
            "{error}"
        );
    }

    #[tokio::test]
    async fn a_running_cluster_is_matched_by_urls() {
        let member = |id, urls: &[&str]| MemberRecord {
            id,
            peer_urls: urls.iter().map(|url| (*url).to_owned()).collect(),
            ..MemberRecord::default()
        };
        let config = config(&[("m1", "http://localhost:2380"), ("m2", "unix://b:1 unix://b:2")]);
        let listed = listed(&config).unwrap();
        let own = own(&config, &listed).unwrap();
        let matched = async |members: &[MemberRecord]| {
            match_members(&listed, members, own, false).await.map_err(|error| error.to_string())
        };
        for own_url in ["http://localhost:2380", "http://127.0.0.1:2380"] {
            assert_eq!(matched(&[member(7, &["unix://b:2", "unix://b:1"]), member(9, &[own_url])]).await, Ok(9));
        }
        assert!(
            matched(&[member(9, &["http://localhost:2380"])])
                .await
                .unwrap_err()
                .contains("the cluster has 1 members, the flag lists 2")
        );
        let error = matched(&[member(7, &["unix://b:2"]), member(9, &["http://localhost:2380"])]).await.unwrap_err();
        assert!(error.contains("member 7 at unix://b:2 is missing"), "{error}");
        let alone = match_members(&listed, &[member(9, &["http://localhost:2380"])], own, true).await;
        assert_eq!(alone.ok(), Some(9), "DNS may still list a member that was removed");
        let error = match_members(&listed, &[member(7, &["unix://c:1"])], own, true).await.unwrap_err().to_string();
        assert!(error.contains("SRV records") && !error.contains("--initial-cluster"), "{error}");
    }
}
