//! Proposes requests to which quotas apply. The leader decides about them; other members forward them to the leader.

use std::time::{Duration, Instant};

use bytes::Bytes;
use forebay_edge::Body;
use forebay_policies::quota::QuotaDenial;
use forebay_proto::{Error, etcdserverpb::InternalRaftRequest};
use http::{Method, StatusCode};
use tonic::{Code, Status};

use crate::{
    apply::ApplyResult,
    member::{Deadline, Member, task_failed},
    membership::requests::FORWARD_PAUSE,
    raft::{Proposal, QueueError, RaftHandle, Role},
};

/// The path on the peer port to which other members send proposals for the leader to decide.
pub(crate) const PROPOSE: &str = "/forebay/propose";
/// The statuses of proposals that are refused and will never be applied.
const REFUSED: [StatusCode; 3] =
    [StatusCode::SERVICE_UNAVAILABLE, StatusCode::BAD_REQUEST, StatusCode::PRECONDITION_FAILED];

/// How long a leader that did not know [`PROPOSE`] is not asked again. The response may have been that of a proxy.
const ETCD_LEADER_VALID_FOR: Duration = Duration::from_secs(2);

/// The leader's decision about a proposal from another member.
pub(crate) enum ForwardedProposal {
    /// The request is in the log, or may still get there.
    Proposed,
    /// The request will not get into the log. This member does not lead, or knows no quota that applies.
    NotHere,
}

impl Member {
    /// Proposes a request to which quotas apply. Returns `None` if the outcome is not known in time.
    pub(crate) async fn propose_within_quotas(
        &self,
        request: &InternalRaftRequest,
        id: u64,
        data: Bytes,
        deadline: Deadline,
    ) -> Result<Option<ApplyResult>, Status> {
        loop {
            // The quotas may be removed while the members do not agree on them.
            if !self.0.quotas.applies_to(request) || self.is_led_by_etcd() {
                let proposal = Proposal { id, data, term: None };
                return self.wait_for(id, deadline, |raft| raft.propose(proposal)).await;
            }
            if let Some(term) = self.admit(request, id, deadline).await? {
                let proposal = Proposal { id, data: data.clone(), term: Some(term) };
                match self.propose_admitted(id, deadline, |raft| raft.propose(proposal)).await? {
                    // The request is not in the log, so the next leader decides.
                    Some(Err(Error::LeaderChanged)) => {}
                    result => return Ok(result),
                }
            }
            if let Some(url) = self.leader_url()
                && let Some(result) = self.propose_at(&url, id, data.clone(), deadline).await?
            {
                return Ok(result);
            }
            if deadline.left(Instant::now()).is_zero() {
                return Err(if self.has_leader() { deadline.passed() } else { Error::NoLeader.into() });
            }
            tokio::time::sleep(FORWARD_PAUSE).await;
        }
    }

    /// Does the same as [`Member::propose_within_quotas`] for another member, which waits for the outcome itself.
    pub(crate) async fn propose_for_peer(
        &self,
        request: &InternalRaftRequest,
        id: u64,
        data: Bytes,
    ) -> Result<ForwardedProposal, Status> {
        let deadline = self.internal_deadline();
        if !self.0.quotas.applies_to(request) {
            return Ok(ForwardedProposal::NotHere);
        }
        if self.raft_status().role == Role::Leader {
            self.memory().check_forwarded_write(data.len(), Instant::now())?;
        }
        let Some(term) = self.admit(request, id, deadline).await? else { return Ok(ForwardedProposal::NotHere) };
        let propose = |raft: &RaftHandle| raft.propose(Proposal { id, data, term: Some(term) });
        match self.propose_admitted(id, deadline, propose).await? {
            Some(Err(Error::LeaderChanged)) => Ok(ForwardedProposal::NotHere),
            _ => Ok(ForwardedProposal::Proposed),
        }
    }

    /// Decides about a request. Returns the term in which the decision is valid, or `None` if this member does not
    /// lead.
    async fn admit(&self, request: &InternalRaftRequest, id: u64, deadline: Deadline) -> Result<Option<u64>, Status> {
        let quotas = &self.0.quotas;
        // A leader that was replaced without noticing may not know that there is room now. So leadership is confirmed
        // before a request is refused.
        let mut is_confirmed = false;
        loop {
            let done = quotas.done.notified();
            tokio::pin!(done);
            // Start listening before the pending writes are checked, so that no notification is missed.
            done.as_mut().enable();
            let status = self.raft_status();
            if status.role != Role::Leader {
                return Ok(None);
            }
            if !quotas.is_settled(status.term) {
                self.linearize(deadline).await?;
                let now = self.raft_status();
                if (now.role, now.term) == (Role::Leader, status.term) {
                    quotas.settle(status.term);
                }
                continue;
            }
            let decision = tokio::time::timeout_at(deadline.at().into(), quotas.admit(id, status.term, request)).await;
            match decision.map_err(|_| deadline.passed())? {
                Ok(()) => return Ok(Some(status.term)),
                Err(QuotaDenial::Wait) => {
                    tokio::time::timeout_at(deadline.at().into(), done).await.map_err(|_| deadline.passed())?;
                }
                Err(QuotaDenial::Refused(_)) if !is_confirmed => {
                    self.linearize(deadline).await?;
                    is_confirmed = true;
                }
                Err(QuotaDenial::Refused(exceeded)) => return Err(Status::resource_exhausted(exceeded.to_string())),
                Err(QuotaDenial::Repeated) => {
                    return Err(Status::unavailable("forebay: this request is already in progress"));
                }
            }
        }
    }

    /// Does the same as [`Member::wait_for`] for a request that [`Member::admit`] has counted.
    async fn propose_admitted(
        &self,
        id: u64,
        deadline: Deadline,
        propose: impl FnOnce(&RaftHandle) -> Result<(), QueueError>,
    ) -> Result<Option<ApplyResult>, Status> {
        let waited = self.wait_for(id, deadline, propose).await;
        if waited.is_err() {
            // The request was not even queued.
            self.0.quotas.done(std::iter::once(id));
        }
        waited
    }

    /// Asks the leader to decide and to propose the request. Returns `None` if the request was not proposed because
    /// another member leads, or because the leader still has to catch up or takes no connection.
    ///
    /// The leader is asked only once. A request may have been proposed even if the response is lost, and it must not be
    /// executed twice.
    async fn propose_at(
        &self,
        url: &str,
        id: u64,
        data: Bytes,
        deadline: Deadline,
    ) -> Result<Option<Option<ApplyResult>>, Status> {
        let term = self.raft_status().term;
        let mut applied = self.0.waiters.register(id, deadline.at());
        self.0.waiters.record_term([id], term);
        let (body, left) = (Body::full(data.clone()), deadline.left(Instant::now()));
        let headers = self.0.peers.identity().headers();
        let (client, leader) = (self.0.peers.client().clone(), url.to_owned());
        // The entry often arrives before the response. The task goes on then, so that its connection can be reused.
        let pending =
            tokio::spawn(async move { client.fetch(&leader, Method::POST, PROPOSE, headers, body, left).await });
        let answer = tokio::select! {
            biased;
            applied = &mut applied => return Ok(Some(applied.ok())),
            answer = pending => answer.map_err(task_failed)?,
        };
        let forget = || self.0.waiters.forget(id);
        match answer {
            Ok(answer) if answer.status == StatusCode::CONFLICT => {
                forget();
                return Ok(None);
            }
            Ok(answer) if answer.status == StatusCode::FORBIDDEN => {
                forget();
                return Err(Status::resource_exhausted(answer.text()));
            }
            Ok(answer) if REFUSED.contains(&answer.status) => {
                forget();
                return Err(Status::unavailable(answer.text()));
            }
            // The leader is an etcd member, which enforces no quotas.
            Ok(answer) if answer.status == StatusCode::NOT_FOUND => {
                forget();
                let is_still_leader = self.leader_url().as_deref() == Some(url);
                let found = is_still_leader.then(|| (term, Instant::now()));
                let before = std::mem::replace(&mut self.0.quotas.state.lock().etcd_leader, found);
                if is_still_leader && before.is_none_or(|(known, _)| known != term) {
                    tracing::warn!(leader = url, "quotas are not enforced while an etcd member leads the cluster");
                }
                let propose = Proposal { id, data, term: None };
                return self.wait_for(id, deadline, |raft| raft.propose(propose)).await.map(Some);
            }
            Ok(_) => {}
            Err(error) if error.is_unsent() => {
                tracing::debug!(url, %error, "cannot connect to the leader to forward a proposal");
                forget();
                self.0.peers.try_next_url(self.raft_status().leader, url);
                return Ok(None);
            }
            Err(error) => tracing::debug!(url, %error, "no response from the leader to a forwarded proposal"),
        }
        Ok(Some(applied.await.ok()))
    }

    /// Returns true if the leader is known to be an etcd member. Asking it would cost each write a round trip.
    fn is_led_by_etcd(&self) -> bool {
        let (status, found) = (self.raft_status(), self.0.quotas.state.lock().etcd_leader);
        status.leader != 0
            && found.is_some_and(|(term, at)| term == status.term && at.elapsed() < ETCD_LEADER_VALID_FOR)
    }

    /// The peer URL of the leader, if another member leads.
    fn leader_url(&self) -> Option<String> {
        self.0.peers.url(self.raft_status().leader)
    }
}

/// The HTTP status for sending a refusal to another member.
pub(crate) fn peer_status(status: &Status) -> StatusCode {
    match status.code() {
        Code::ResourceExhausted => StatusCode::FORBIDDEN,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}
