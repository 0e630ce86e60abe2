//! Decides if a membership change in the log is valid, and how it changes the members.

use forebay_proto::{
    Error,
    raftpb::{ConfChange, ConfChangeType},
};
use forebay_storage::snap::{MemberRecord, Membership};
use serde::Deserialize;

/// The effect of a valid membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds or changes a member. This is its new record.
    Put(MemberRecord),
    /// Removes a member.
    Remove(u64),
    /// Changes nothing. The change was refused when it was first applied, and is in the log without a member ID.
    Nothing,
}

impl MembershipChange {
    /// Changes the membership accordingly.
    pub fn apply(self, membership: &mut Membership) {
        let members = &mut membership.members;
        match self {
            MembershipChange::Put(member) => {
                members.retain(|known| known.id != member.id);
                members.push(member);
            }
            MembershipChange::Remove(id) => {
                members.retain(|known| known.id != id);
                membership.removed.push(id);
            }
            MembershipChange::Nothing => {}
        }
    }
}

/// The context of a change: a member in the JSON of Go.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ChangeContext {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner")]
    is_learner: bool,
    name: String,
    #[serde(rename = "clientURLs")]
    client_urls: Option<Vec<String>>,
    #[serde(rename = "isPromote")]
    is_promote: bool,
    /// The `--max-learners` of the member that has proposed a learner. etcd neither writes nor reads this field.
    #[serde(rename = "maxLearners")]
    max_learners: Option<usize>,
}

/// The limit for the number of learners, as one member knows it.
#[derive(Debug, Default)]
pub struct LearnerLimit {
    /// The member's own `--max-learners`. It applies to entries that do not carry a limit.
    pub max: usize,
    /// Members that are known to have been added, so the limit was high enough at that time.
    pub added: Vec<u64>,
}

/// Decides a membership change.
///
/// All members must reach the same decision. It depends only on the membership after the earlier entries of the log,
/// and for entries of etcd on `--max-learners`, which must be equal on all members.
///
/// # Panics
/// Panics if the context contradicts the change. A working member never proposes such an entry.
pub fn decide(membership: &Membership, change: &ConfChange, limit: &LearnerLimit) -> Result<MembershipChange, Error> {
    let id = change.node_id();
    if id == 0 && change.r#type() != ConfChangeType::ConfChangeRemoveNode {
        return Ok(MembershipChange::Nothing);
    }
    if membership.removed.contains(&id) {
        return Err(Error::MemberNotFound);
    }
    let known = membership.members.iter().find(|member| member.id == id);
    let change_type = change.r#type();
    if change_type == ConfChangeType::ConfChangeRemoveNode {
        return known.map(|_| MembershipChange::Remove(id)).ok_or(Error::MemberNotFound);
    }
    let context: ChangeContext = serde_json::from_slice(change.context.as_deref().unwrap_or_default())
        .unwrap_or_else(|error| panic!("invariant: the context of a membership change is a member: {error}"));
    assert_eq!(context.id, id, "invariant: a membership change and its context name the same member");
    let urls = context.peer_urls.unwrap_or_default();
    let clash = |other: &MemberRecord| other.id != id && other.peer_urls.iter().any(|url| urls.contains(url));
    match (known, change_type, context.is_promote) {
        (None, ConfChangeType::ConfChangeAddNode, true) => Err(Error::MemberNotFound),
        (Some(member), ConfChangeType::ConfChangeAddNode, true) if member.is_learner => {
            Ok(MembershipChange::Put(MemberRecord { is_learner: false, ..member.clone() }))
        }
        (Some(_), ConfChangeType::ConfChangeAddNode, true) => Err(Error::MemberNotLearner),
        (Some(member), ConfChangeType::ConfChangeUpdateNode, _) => {
            if membership.members.iter().any(clash) {
                return Err(Error::PeerUrlExist);
            }
            Ok(MembershipChange::Put(MemberRecord { peer_urls: urls, ..member.clone() }))
        }
        (None, ConfChangeType::ConfChangeUpdateNode, _) => Err(Error::MemberNotFound),
        (Some(_), _, _) => Err(Error::MemberExist),
        (None, _, _) => {
            if membership.members.iter().any(clash) {
                return Err(Error::PeerUrlExist);
            }
            let learners = membership.members.iter().filter(|member| member.is_learner).count();
            let has_room = learners < context.max_learners.unwrap_or(limit.max) || limit.added.contains(&id);
            if context.is_learner && change_type == ConfChangeType::ConfChangeAddLearnerNode && !has_room {
                return Err(Error::TooManyLearners);
            }
            Ok(MembershipChange::Put(MemberRecord {
                id,
                name: context.name,
                peer_urls: urls,
                client_urls: context.client_urls.unwrap_or_default(),
                is_learner: context.is_learner,
            }))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn change(kind: ConfChangeType, id: u64, context: &str) -> ConfChange {
        let context = context.as_bytes().to_vec().into();
        ConfChange { r#type: Some(kind as i32), node_id: Some(id), context: Some(context), id: Some(1) }
    }

    fn membership() -> Membership {
        let member = |id, url: &str, is_learner| MemberRecord {
            id,
            name: format!("m{id}"),
            peer_urls: vec![url.into()],
            client_urls: vec![],
            is_learner,
        };
        Membership {
            members: vec![member(1, "http://a:2380", false), member(2, "http://b:2380", true)],
            removed: vec![9],
            cluster_version: None,
        }
    }

    fn decided(change: &ConfChange) -> Result<MembershipChange, Error> {
        decide(&membership(), change, &LearnerLimit { max: 1, added: Vec::new() })
    }

    #[test]
    fn the_number_of_learners_is_limited() {
        let add = change(
            ConfChangeType::ConfChangeAddLearnerNode,
            3,
            r#"{"id":3,"peerURLs":["http://c:1"],"isLearner":true}"#,
        );
        assert_eq!(decided(&add), Err(Error::TooManyLearners));
        for limit in [LearnerLimit { max: 2, added: Vec::new() }, LearnerLimit { max: 1, added: vec![3] }] {
            assert_matches!(decide(&membership(), &add, &limit), Ok(MembershipChange::Put(member)) if member.is_learner);
        }
    }

    #[test]
    fn the_limit_in_an_entry_counts_instead_of_the_flag() {
        for (in_entry, max, is_added) in [(2, 1, true), (1, 2, false)] {
            let context = format!(r#"{{"id":3,"peerURLs":["http://c:1"],"isLearner":true,"maxLearners":{in_entry}}}"#);
            let add = change(ConfChangeType::ConfChangeAddLearnerNode, 3, &context);
            assert_eq!(decide(&membership(), &add, &LearnerLimit { max, added: Vec::new() }).is_ok(), is_added);
        }
    }

    #[test]
    fn a_member_is_added_once_and_its_urls_are_its_own() {
        use ConfChangeType::ConfChangeAddNode as Add;
        let outcome = decided(&change(Add, 3, r#"{"id":3,"peerURLs":["http://c:2380"],"name":"c"}"#));
        let Ok(MembershipChange::Put(member)) = outcome else { panic!("{outcome:?}") };
        assert_eq!((member.id, &member.name[..], &member.peer_urls[..]), (3, "c", &["http://c:2380".to_owned()][..]));
        let again = change(Add, 1, r#"{"id":1,"peerURLs":["http://z:2380"]}"#);
        assert_eq!(decided(&again), Err(Error::MemberExist));
        let clash = change(Add, 4, r#"{"id":4,"peerURLs":["http://a:2380"]}"#);
        assert_eq!(decided(&clash), Err(Error::PeerUrlExist));
        let removed = change(Add, 9, r#"{"id":9,"peerURLs":["http://i:2380"]}"#);
        assert_eq!(decided(&removed), Err(Error::MemberNotFound));
        assert_eq!(decided(&change(Add, 0, "")), Ok(MembershipChange::Nothing));
    }

    #[test]
    fn only_a_learner_is_promoted() {
        use ConfChangeType::ConfChangeAddNode as Add;
        let promote = |id: u64| change(Add, id, &format!(r#"{{"id":{id},"peerURLs":null,"isPromote":true}}"#));
        let outcome = decided(&promote(2));
        assert_matches!(outcome, Ok(MembershipChange::Put(member)) if !member.is_learner && member.peer_urls == ["http://b:2380"]);
        assert_eq!(decided(&promote(1)), Err(Error::MemberNotLearner));
        assert_eq!(decided(&promote(5)), Err(Error::MemberNotFound));
    }

    #[test]
    fn members_are_updated_and_removed_by_id() {
        use ConfChangeType::{ConfChangeRemoveNode as Remove, ConfChangeUpdateNode as Update};
        let update = change(Update, 1, r#"{"id":1,"peerURLs":["http://n:2380"]}"#);
        assert_matches!(decided(&update), Ok(MembershipChange::Put(member)) if member.peer_urls == ["http://n:2380"]);
        assert_eq!(decided(&change(Remove, 2, "")), Ok(MembershipChange::Remove(2)));
        assert_eq!(decided(&change(Remove, 7, "")), Err(Error::MemberNotFound));
    }
}
