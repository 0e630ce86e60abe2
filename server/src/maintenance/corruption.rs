//! Checks that all members have the same data, by comparing hashes of their keys at the same revision.
//!
//! A difference raises the CORRUPT alarm, which stops writes. There are three checks: each member compares itself with
//! the others before it serves clients, the leader compares all members at regular intervals, and the leader compares
//! the hashes that members keep of each compaction.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use forebay_edge::Body;
use forebay_keyspace::RevisionHash;
use forebay_proto::etcdserverpb::{AlarmRequest, AlarmType, InternalRaftRequest, alarm_request::AlarmAction};
use forebay_services::range::read_error_status;
use forebay_storage::snap::MemberRecord;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use tonic::Status;

use crate::{
    auth::Caller,
    member::Member,
    peer::{ClientError, HashKvAnswer, HashKvQuery, PeerClient, PeerIdentity, id_text},
    raft::Role,
};

/// The responses of other members by ID; `None` for a member that did not respond or does not have the revision.
type PeerHashes = BTreeMap<u64, Option<HashKvAnswer>>;

/// Asks the other members for their hashes at a revision.
async fn fetch(
    client: &PeerClient,
    identity: &PeerIdentity,
    others: &[MemberRecord],
    revision: i64,
    limit: Duration,
) -> PeerHashes {
    let body = serde_json::to_vec(&HashKvQuery { revision }).expect("a number can be printed");
    let requests = others.iter().filter(|other| other.id != identity.member_id).map(|other| async {
        for url in &other.peer_urls {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
            headers.insert("x-etcd-cluster-id", identity.cluster_header());
            let response =
                client.fetch(url, Method::GET, "/members/hashkv", headers, Body::full(body.clone()), limit).await;
            match response {
                Ok(answer) if answer.status == StatusCode::OK => {
                    return (other.id, serde_json::from_slice(&answer.body).ok());
                }
                Ok(answer) => tracing::debug!(
                    url,
                    revision,
                    answer = answer.text(),
                    "a member returned no hash for this revision"
                ),
                Err(error @ ClientError::Timeout(_)) => {
                    tracing::warn!(url, %error, "a member sent no hash in time, so its data was not compared");
                }
                Err(error) => tracing::debug!(url, %error, "failed to ask a member for its hash"),
            }
        }
        (other.id, None)
    });
    futures::future::join_all(requests).await.into_iter().collect()
}

/// Compares this member with the others before it serves clients. Fails if a member that is compacted to the same
/// revision has different data.
pub(crate) async fn check_at_start(
    own: RevisionHash,
    client: &PeerClient,
    identity: &PeerIdentity,
    members: &[MemberRecord],
    limit: Duration,
) -> Result<(), String> {
    let answers = fetch(client, identity, members, own.revision, limit).await;
    let differs = |answer: &HashKvAnswer| {
        let HashKvAnswer { compact_revision, hash, .. } = *answer;
        is_mismatch(&own, &RevisionHash { compact_revision, hash, ..own })
    };
    let differing: Vec<_> =
        answers.iter().filter(|(_, answer)| answer.as_ref().is_some_and(differs)).map(|(id, _)| id_text(*id)).collect();
    if differing.is_empty() {
        return Ok(());
    }
    let advice = match is_outvoted(identity.member_id, &own, &answers) {
        true => "remove this member, and add a new one in its place",
        false => "no majority disagrees with this member, so keep its data, and compare the hashes of the others",
    };
    Err(format!(
        "{} found data inconsistency with peers {} at revision {}; {advice}",
        id_text(identity.member_id),
        differing.join(", "),
        own.revision
    ))
}

/// Returns true if the hashes differ although both members are compacted to the same revision.
pub(crate) fn is_mismatch(own: &RevisionHash, other: &RevisionHash) -> bool {
    other.compact_revision == own.compact_revision && !own.matches(other.hash)
}

/// On the leader, compares the current data of all members at regular intervals. Ends when the member stops.
pub(crate) async fn watch_periodically(member: Member, interval: Duration) {
    while wait_as_leader(&member, interval).await {
        if let Err(status) = check_now(&member).await {
            tracing::warn!(error = status.message(), "failed to check hash KV");
        }
    }
}

/// On the leader, compares the hashes of recent compactions at regular intervals. Ends when the member stops.
pub(crate) async fn watch_compactions(member: Member, interval: Duration) {
    let mut checked = 0;
    while wait_as_leader(&member, interval).await {
        checked = check_compactions(&member, checked).await;
    }
}

/// Waits for `interval`, and longer while this member does not lead. Returns false if the member stops.
async fn wait_as_leader(member: &Member, interval: Duration) -> bool {
    loop {
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = member.draining() => return false,
        }
        if member.raft_status().role == Role::Leader {
            return true;
        }
    }
}

/// Asks the other members for their hashes. They get `extra` time beyond that of a request.
async fn others(member: &Member, revision: i64, extra: Duration) -> PeerHashes {
    let cluster_state = member.0.cluster.current();
    let peers = &member.0.peers;
    fetch(peers.client(), peers.identity(), &cluster_state.members, revision, member.config().request_timeout() + extra)
        .await
}

async fn check_now(member: &Member) -> Result<(), Status> {
    // After a compaction at revision 0, HashKV returns the stored hash of that compaction instead of a current one.
    let own = || {
        member.run_maintenance(|member, is_wanted| member.reader().fresh_hash(0, is_wanted).map_err(read_error_status))
    };
    let began = tokio::time::Instant::now();
    let (before, _) = own().await?;
    // A hash reads all cold values, and the other members may have slower disks.
    let answers = others(member, before.revision, 4 * began.elapsed()).await;
    member.linearize(member.internal_deadline()).await?;
    let (after, revision) = own().await?;
    if let Some(corrupt) = find_corrupt(member.id(), &before, &after, revision, &answers) {
        raise(member, corrupt).await;
    }
    Ok(())
}

/// Finds a member with corrupt data. `before` and `after` are the leader's own hashes, computed before and after it
/// asked the other members.
fn find_corrupt(
    leader: u64,
    before: &RevisionHash,
    after: &RevisionHash,
    revision: i64,
    answers: &PeerHashes,
) -> Option<u64> {
    let is_same_state = before.revision == after.revision && before.compact_revision == after.compact_revision;
    // etcd names a follower here, and an operator would then refill a healthy member from the damaged leader.
    if is_outvoted(leader, before, answers) || is_same_state && before.hash != after.hash {
        return Some(leader);
    }
    let is_corrupt = |answer: &HashKvAnswer| {
        answer.header.revision > revision
            || answer.compact_revision > after.compact_revision
            || answer.compact_revision == before.compact_revision && !before.matches(answer.hash)
    };
    answers.iter().find(|(_, answer)| answer.as_ref().is_some_and(is_corrupt)).map(|(id, _)| *id)
}

/// Checks the compactions after `checked`, the newest first, until all members agree on one, or until members differ.
/// Returns the revision up to which no further check is needed.
async fn check_compactions(member: &Member, checked: i64) -> i64 {
    let kept = member.reader().hashes();
    for own in kept.iter().rev().filter(|own| own.revision > checked) {
        let answers = others(member, own.revision, Duration::ZERO).await;
        match compare(member.id(), own, &answers) {
            Comparison::Same => return own.revision,
            Comparison::Unknown => {}
            Comparison::Different(corrupt) => {
                for id in corrupt {
                    raise(member, id).await;
                }
                return checked;
            }
        }
    }
    checked
}

/// The result of comparing the hashes of one revision.
#[derive(Debug, PartialEq, Eq)]
enum Comparison {
    /// All members responded, and their hashes are equal.
    Same,
    /// The hashes are equal, but some members did not respond.
    Unknown,
    /// The hashes of these members differ from the majority. If there is no majority, the list has only member 0.
    Different(Vec<u64>),
}

fn compare(leader: u64, own: &RevisionHash, answers: &PeerHashes) -> Comparison {
    let mut by_hash: BTreeMap<u32, Vec<u64>> = BTreeMap::from([(own.hash, vec![leader])]);
    let comparable = |answer: &&HashKvAnswer| answer.compact_revision == own.compact_revision;
    let mut compared = 0;
    for (id, answer) in answers {
        if let Some(answer) = answer.as_ref().filter(comparable) {
            compared += 1;
            by_hash.entry(if own.matches(answer.hash) { own.hash } else { answer.hash }).or_default().push(*id);
        }
    }
    if by_hash.len() == 1 {
        return if compared == answers.len() { Comparison::Same } else { Comparison::Unknown };
    }
    let members = answers.len() + 1;
    let quorum = members / 2 + 1;
    let majority = by_hash.iter().find(|(_, ids)| ids.len() >= quorum).map(|(hash, _)| *hash);
    let Some(majority) = majority else { return Comparison::Different(vec![0]) };
    by_hash.remove(&majority);
    Comparison::Different(by_hash.into_values().flatten().collect())
}

/// Returns true if a majority of the members agrees on a hash other than this member's.
fn is_outvoted(member_id: u64, own: &RevisionHash, answers: &PeerHashes) -> bool {
    matches!(compare(member_id, own, answers), Comparison::Different(ids) if ids.contains(&member_id))
}

async fn raise(member: &Member, id: u64) {
    tracing::error!(corrupted_member_id = id_text(id), "members have different data; raising the CORRUPT alarm");
    let is_alarm_raised = |alarm: &forebay_proto::etcdserverpb::AlarmMember| {
        alarm.member_id == id && alarm.alarm == AlarmType::Corrupt as i32
    };
    if member.alarms().iter().any(is_alarm_raised) {
        return;
    }
    let alarm = AlarmRequest { action: AlarmAction::Activate as i32, member_id: id, alarm: AlarmType::Corrupt as i32 };
    let request = InternalRaftRequest { alarm: Some(alarm), ..Default::default() };
    let began = Instant::now();
    if let Err(status) = member.propose(&Caller::nobody(), request, member.internal_deadline()).await {
        tracing::warn!(error = status.message(), took = ?began.elapsed(), "failed to raise the CORRUPT alarm");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(revision: i64, compact_revision: i64, hash: u32) -> RevisionHash {
        RevisionHash { revision, compact_revision, hash, alternative: None }
    }

    fn answer(revision: i64, compact_revision: i64, hash: u32) -> Option<HashKvAnswer> {
        let json = serde_json::json!({
            "header": { "revision": revision }, "hash": hash, "compact_revision": compact_revision,
        });
        Some(serde_json::from_value(json).unwrap())
    }

    #[test]
    fn a_member_that_differs_is_found_and_one_that_lags_is_not() {
        let leader = own(10, 3, 77);
        let found = |answers: &[(u64, Option<HashKvAnswer>)]| {
            find_corrupt(1, &leader, &leader, 12, &answers.iter().copied().collect())
        };
        assert_eq!(found(&[(2, answer(10, 3, 77)), (3, None)]), None);
        assert_eq!(found(&[(2, answer(10, 2, 78))]), None, "not compacted so far yet");
        assert_eq!(found(&[(2, answer(10, 3, 78))]), Some(2));
        assert_eq!(found(&[(2, answer(13, 3, 77))]), Some(2), "ahead of the leader");
        assert_eq!(found(&[(2, answer(10, 4, 78))]), Some(2), "compacted beyond the leader");
        assert_eq!(found(&[(2, answer(10, 3, 77)), (3, answer(10, 3, 78))]), Some(3));
        assert_eq!(found(&[(2, answer(10, 3, 78)), (3, answer(10, 3, 78))]), Some(1), "the leader is outvoted");
        let changed = own(10, 3, 78);
        assert_eq!(find_corrupt(1, &leader, &changed, 12, &PeerHashes::new()), Some(1));
    }

    #[test]
    fn members_with_an_emptied_store_agree_before_and_after_its_compaction() {
        let mut keyspace = forebay_keyspace::Keyspace::new();
        keyspace.write().put(b"a", b"1", 0);
        keyspace.compact(2).unwrap().unwrap().run(&|| true).unwrap();
        keyspace.publish();
        while keyspace.compacting().next().is_some() {
            keyspace.compact_step(100);
        }
        keyspace.write().delete_range(&forebay_proto::KeyRange::Key("a".into()));
        keyspace.publish();
        let (lagging, _) = keyspace.reader().hash(3).unwrap();
        let compacted = keyspace.compact(3).unwrap().unwrap().run(&|| true).unwrap();
        assert!(lagging.hash != compacted.hash && lagging.compact_revision == compacted.compact_revision);
        for (own, other) in [(lagging, compacted), (compacted, lagging)] {
            let answers = |hash| PeerHashes::from_iter([(2, answer(3, 2, hash))]);
            assert!(!is_mismatch(&own, &other));
            assert_eq!(compare(1, &own, &answers(other.hash)), Comparison::Same);
            assert_eq!(find_corrupt(1, &own, &own, 3, &answers(other.hash)), None);
            assert_eq!(find_corrupt(1, &own, &own, 3, &answers(other.hash ^ 1)), Some(2));
        }
    }

    #[test]
    fn a_compaction_is_judged_by_the_majority() {
        let leader = own(10, 3, 77);
        let compared =
            |answers: &[(u64, Option<HashKvAnswer>)]| compare(1, &leader, &answers.iter().copied().collect());
        assert_eq!(compared(&[(2, answer(10, 3, 77)), (3, answer(10, 3, 77))]), Comparison::Same);
        assert_eq!(compared(&[(2, answer(10, 3, 77)), (3, None)]), Comparison::Unknown);
        assert_eq!(compared(&[(2, answer(10, 3, 77)), (3, answer(10, 2, 78))]), Comparison::Unknown);
        assert_eq!(compared(&[(2, answer(10, 3, 77)), (3, answer(10, 3, 78))]), Comparison::Different(vec![3]));
        assert_eq!(compared(&[(2, answer(10, 3, 78)), (3, answer(10, 3, 78))]), Comparison::Different(vec![1]));
        assert_eq!(compared(&[(2, answer(10, 3, 78))]), Comparison::Different(vec![0]));
    }
}
