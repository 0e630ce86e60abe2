//! Requests for membership changes: checks them before they are proposed.

use std::{
    fmt::Display,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use forebay_edge::Body;
use forebay_proto::{
    Error,
    raftpb::{ConfChange, ConfChangeType},
};
use forebay_storage::{
    identity,
    snap::{MemberRecord, member_json},
};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use tonic::Status;

use crate::{
    member::{Deadline, Member, MemberEnd},
    peer::{PeerResponse, PeerUrl},
};

/// A member counts as healthy after it was reachable without interruption for this time.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);
/// The part of the leader's log that a learner must have before it can be promoted, in percent.
const READY_PERCENT: u64 = 90;
/// The pause between two attempts to reach the leader.
pub(crate) const FORWARD_PAUSE: Duration = Duration::from_millis(50);

impl Member {
    /// Adds a member with these peer URLs. The new member must be started afterwards.
    pub(crate) async fn add_member(
        &self,
        mut peer_urls: Vec<String>,
        is_learner: bool,
        deadline: Deadline,
    ) -> Result<MemberRecord, Status> {
        peer_urls.iter_mut().for_each(|url| *url = url.trim().to_owned());
        check_peer_urls(&peer_urls)?;
        peer_urls.sort_unstable();
        // The ID depends on the time, so that a removed member's URLs can be used again for a new member.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let id = identity::member_id(&peer_urls, &now.to_string());
        let member = MemberRecord { id, peer_urls, is_learner, ..MemberRecord::default() };
        self.wait_for_quorum(|| self.may_add(is_learner), deadline).await?;
        let (kind, context) = if is_learner {
            self.may_add_learner(&member)?;
            // A member that replays the entry later may have another limit.
            let context = member_json_with(&member, "maxLearners", self.config().max_learners);
            (ConfChangeType::ConfChangeAddLearnerNode, context)
        } else {
            (ConfChangeType::ConfChangeAddNode, member_json(&member))
        };
        self.configure(kind, id, Some(context), deadline).await?;
        Ok(member)
    }

    /// Removes a member permanently.
    pub(crate) async fn remove_member(&self, id: u64, deadline: Deadline) -> Result<(), Status> {
        self.wait_for_quorum(|| self.may_remove(id), deadline).await?;
        if id == self.raft_status().leader {
            // A leader that is removed drops all writes until the others have held an election.
            self.try_to_replace_leader(id, deadline).await;
            self.wait_for_quorum(|| self.may_remove(id), deadline).await?;
        }
        let applied = self.configure(ConfChangeType::ConfChangeRemoveNode, id, None, deadline).await;
        // The others may refuse this member as removed before it has learnt of the commit.
        let was_told = id == self.id() && *self.0.failed.borrow() == Some(MemberEnd::Removed);
        if was_told { Ok(()) } else { applied }
    }

    /// Changes the peer URLs of a member.
    pub(crate) async fn update_member(
        &self,
        id: u64,
        mut peer_urls: Vec<String>,
        deadline: Deadline,
    ) -> Result<(), Status> {
        peer_urls.iter_mut().for_each(|url| *url = url.trim().to_owned());
        check_peer_urls(&peer_urls)?;
        if id == 0 {
            // Raft would take the change for one that was cancelled.
            return Err(Error::MemberNotFound.into());
        }
        self.wait_for_quorum(|| Ok(()), deadline).await?;
        let members = self.members();
        let before = members.iter().find(|member| member.id == id);
        // A leader stays reachable if it keeps a URL, or if the change is refused because another member has one.
        let is_moving = members.iter().flat_map(|member| &member.peer_ur_ls).all(|url| !peer_urls.contains(url));
        if is_moving && id == self.raft_status().leader {
            // Leases would end, because renewals cannot reach the leader until it is restarted at its new URLs.
            self.try_to_replace_leader(id, deadline).await;
            self.wait_for_quorum(|| Ok(()), deadline).await?;
        }
        // etcd before 3.5.31 replaces the member's whole record, so a learner must stay marked as one.
        let is_learner = before.is_some_and(|member| member.is_learner);
        let member = MemberRecord { id, peer_urls, is_learner, ..MemberRecord::default() };
        self.configure(ConfChangeType::ConfChangeUpdateNode, id, Some(member_json(&member)), deadline).await
    }

    /// Promotes a learner to a voter.
    ///
    /// Only the leader knows if the learner is ready. Other members forward the request to the leader with the caller's
    /// token, so that the leader checks the same permissions.
    pub(crate) async fn promote_member(
        &self,
        id: u64,
        token: Option<&HeaderValue>,
        deadline: Deadline,
    ) -> Result<(), Status> {
        let answer = loop {
            if let Some(progress) = self.progress().await? {
                self.wait_for_quorum(|| self.may_promote(id, &progress), deadline).await?;
                let context = member_json_with(&MemberRecord { id, ..MemberRecord::default() }, "isPromote", true);
                self.configure(ConfChangeType::ConfChangeAddNode, id, Some(context), deadline).await?;
                self.metrics().learners_promoted.inc();
                return Ok(());
            }
            let path = format!("/members/promote/{id}");
            if let Some(answer) = self.ask_leader(&path, Vec::new(), token, deadline).await? {
                match answer.status {
                    StatusCode::OK | StatusCode::NOT_FOUND | StatusCode::PRECONDITION_FAILED => break answer,
                    StatusCode::INTERNAL_SERVER_ERROR if token.is_none() && self.auth().is_enabled() => {
                        return Err(Status::failed_precondition(
                            "forebay: a client certificate cannot be passed on to the leader; send the promotion to \
                             the leader, or log in with --user",
                        ));
                    }
                    _ => tokio::time::sleep(FORWARD_PAUSE).await,
                }
            }
        };
        match answer.status {
            StatusCode::OK => {
                // The response lists the members as this one knows them. The promotion stands even if the wait fails.
                let _ = self.linearize(deadline).await;
                Ok(())
            }
            StatusCode::NOT_FOUND => Err(Error::MemberNotFound.into()),
            _ if answer.text().contains("in sync with leader") => Err(Error::LearnerNotReady.into()),
            _ => Err(Error::MemberNotLearner.into()),
        }
    }

    /// Sends a request to the leader, trying each of its peer URLs once.
    ///
    /// Returns `None` if no URL answers, or if another member is now the leader. The caller should then check again who
    /// leads. Fails if the deadline has passed.
    pub(crate) async fn ask_leader(
        &self,
        path: &str,
        body: Vec<u8>,
        token: Option<&HeaderValue>,
        deadline: Deadline,
    ) -> Result<Option<PeerResponse>, Status> {
        let leader = self.raft_status().leader;
        let urls = self.0.peers.urls(leader);
        for url in &urls {
            let left = deadline.left(Instant::now());
            let mut headers = HeaderMap::new();
            headers.insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/protobuf"));
            headers.extend(token.map(|token| (http::header::AUTHORIZATION, token.clone())));
            let pending = self.0.peers.client().fetch(url, Method::POST, path, headers, Body::full(body.clone()), left);
            let answer = tokio::select! {
                biased;
                answer = pending => answer,
                // A leader that is frozen or cut off neither answers nor closes its connection.
                () = self.leader_replaced(leader) => return Ok(None),
            };
            match answer {
                Ok(answer) => return Ok(Some(answer)),
                Err(error) if error.is_too_large() => {
                    return Err(Status::resource_exhausted(
                        "forebay: the response is too large to pass on; ask the leader",
                    ));
                }
                Err(error) => {
                    tracing::debug!(url, path, %error, "failed to ask the leader");
                    if error.is_unsent() {
                        self.0.peers.try_next_url(leader, url);
                    }
                }
            }
        }
        if self.0.stopping.has_started() {
            return Err(Error::Stopped.into());
        }
        if deadline.left(Instant::now()).is_zero() {
            return Err(if !urls.is_empty() || leader == self.id() {
                deadline.passed()
            } else {
                Error::NoLeader.into()
            });
        }
        tokio::time::sleep(FORWARD_PAUSE).await;
        Ok(None)
    }

    /// Spends at most half of the remaining time on a transfer, so that the change also succeeds without one.
    async fn try_to_replace_leader(&self, leader: u64, deadline: Deadline) {
        self.replace_leader(leader, deadline.left(Instant::now()) / 2).await;
    }

    /// Waits until this member knows another leader.
    async fn leader_replaced(&self, leader: u64) {
        loop {
            tokio::time::sleep(FORWARD_PAUSE).await;
            if self.knows_successor_of(leader) {
                return;
            }
        }
    }

    /// Waits until a leader has committed an entry, because raft drops a membership change before that.
    ///
    /// `check` runs before and after the wait, because members may fail or come back meanwhile.
    async fn wait_for_quorum(&self, check: impl Fn() -> Result<(), Status>, deadline: Deadline) -> Result<(), Status> {
        check()?;
        self.linearize(deadline).await?;
        check()
    }

    /// Proposes a membership change and waits until it is applied.
    async fn configure(
        &self,
        kind: ConfChangeType,
        id: u64,
        context: Option<String>,
        deadline: Deadline,
    ) -> Result<(), Status> {
        let request = self.next_request_id();
        let change = ConfChange {
            id: Some(request),
            r#type: Some(kind as i32),
            node_id: Some(id),
            context: context.map(Into::into),
        };
        let answered = self.wait_for(request, deadline, |raft| raft.propose_conf_change(change)).await?;
        self.outcome(answered, deadline).map(drop)
    }

    fn may_add(&self, is_learner: bool) -> Result<(), Status> {
        if !self.config().strict_reconfig_check {
            return Ok(());
        }
        let cluster_state = self.0.cluster.current();
        let voters: Vec<_> = cluster_state.members.iter().filter(|member| !member.is_learner).collect();
        let started = voters.iter().filter(|voter| has_started(voter)).count();
        // A cluster of one member can only grow by losing its quorum until the second member has started, so allow
        // that.
        let is_first = started == 1 && voters.len() == 1;
        if !is_learner && !is_first && started < quorum(voters.len() + 1) {
            return Err(not_enough_started());
        }
        if voters.len() > 1 && self.healthy(&voters) < quorum(voters.len() + 1) {
            return Err(Error::Unhealthy.into());
        }
        Ok(())
    }

    /// Keeps a learner beyond the limit out of the log. An etcd with a higher limit would add it when it joins.
    fn may_add_learner(&self, learner: &MemberRecord) -> Result<(), Error> {
        let members = &self.0.cluster.current().members;
        if members.iter().flat_map(|member| &member.peer_urls).any(|url| learner.peer_urls.contains(url)) {
            // Apply refuses it whatever the limit is, with the error that etcd has for this case.
            return Ok(());
        }
        let learners = members.iter().filter(|member| member.is_learner).count();
        if learners < self.config().max_learners { Ok(()) } else { Err(Error::TooManyLearners) }
    }

    fn may_remove(&self, id: u64) -> Result<(), Status> {
        let cluster_state = self.0.cluster.current();
        // Raft cannot apply the removal of the last voter, so it would stop the member at every start.
        if cluster_state.members.iter().all(|member| member.id == id || member.is_learner) {
            return Err(not_enough_started());
        }
        let is_learner = cluster_state.members.iter().any(|member| member.id == id && member.is_learner);
        if !self.config().strict_reconfig_check || is_learner {
            return Ok(());
        }
        let voters: Vec<_> = cluster_state.members.iter().filter(|member| !member.is_learner).collect();
        let others: Vec<_> = voters.iter().filter(|voter| voter.id != id).collect();
        if others.iter().filter(|voter| has_started(voter)).count() < quorum(others.len()) {
            return Err(not_enough_started());
        }
        // A member that is not reachable does not contribute to the quorum, so removing it does no harm.
        if id != self.id() && self.0.peers.active_since(id).is_none() {
            return Ok(());
        }
        let others_max = voters.len().saturating_sub(1);
        if self.healthy(&voters).saturating_sub(1) < 1 + others_max / 2 {
            return Err(Error::Unhealthy.into());
        }
        Ok(())
    }

    fn may_promote(&self, id: u64, progress: &[(u64, u64)]) -> Result<(), Status> {
        let matched = |id| progress.iter().find(|(member, _)| *member == id).map(|(_, matched)| *matched);
        let learner = matched(id).ok_or(Error::MemberNotFound)?;
        let leader = matched(self.id()).unwrap_or(0);
        let cluster_state = self.0.cluster.current();
        let is_learner = cluster_state.members.iter().any(|member| member.id == id && member.is_learner);
        // A learner that has stopped still counts as in sync. With its vote, the cluster could lose its quorum.
        let is_down = self.config().strict_reconfig_check && is_learner && self.0.peers.active_since(id).is_none();
        if is_down || u128::from(learner) * 100 < u128::from(leader) * u128::from(READY_PERCENT) {
            return Err(Error::LearnerNotReady.into());
        }
        let voters: Vec<_> = cluster_state.members.iter().filter(|member| !member.is_learner).collect();
        // The learner counts as started.
        let started = 1 + voters.iter().filter(|voter| has_started(voter)).count();
        if self.config().strict_reconfig_check && started < quorum(voters.len() + 1) {
            return Err(not_enough_started());
        }
        Ok(())
    }

    /// Counts the members that are healthy. This member always is.
    fn healthy(&self, members: &[&MemberRecord]) -> usize {
        let now = Instant::now();
        let is_healthy = |member: &&&MemberRecord| {
            let since = self.0.peers.active_since(member.id);
            member.id == self.id() || since.is_some_and(|since| since + HEALTHY_AFTER <= now)
        };
        members.iter().filter(is_healthy).count()
    }
}

/// The JSON of a member with one more field.
fn member_json_with(member: &MemberRecord, field: &str, value: impl Display) -> String {
    format!("{},\"{field}\":{value}}}", member_json(member).trim_end_matches('}'))
}

/// etcd's server sends this text with the code UNKNOWN.
fn not_enough_started() -> Status {
    Status::unknown(Error::MemberNotEnoughStarted.message())
}

/// Returns true if the member has ever published its attributes.
fn has_started(member: &MemberRecord) -> bool {
    !member.name.is_empty()
}

fn quorum(members: usize) -> usize {
    members / 2 + 1
}

/// Checks the peer URLs of a member that is being added or changed.
fn check_peer_urls(urls: &[String]) -> Result<(), Error> {
    let are_valid = !urls.is_empty() && urls.iter().all(|url| PeerUrl::parse(url).is_some());
    if are_valid { Ok(()) } else { Err(Error::MemberBadUrls) }
}
