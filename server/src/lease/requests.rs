//! Renewal of leases, and requests for their remaining TTL. Only the leader knows when a lease expires, so the other
//! members ask the leader.

use std::time::{Duration, Instant};

use bytes::Bytes;
use forebay_proto::{
    Error,
    etcdserverpb::{
        AlarmType, InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest, LeaseKeepAliveRequest,
        LeaseKeepAliveResponse, LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, ResponseHeader,
    },
    leasepb::{LeaseInternalRequest, LeaseInternalResponse},
};
use http::StatusCode;
use prost::Message;
use tonic::Status;

use crate::{
    auth::Caller,
    lease::{LeaseError, Renewal},
    member::{Deadline, Member},
    membership::requests::FORWARD_PAUSE,
};

/// The interval for checking if the revoke of an expired lease has been applied.
const REVOKE_POLL: Duration = Duration::from_millis(20);
/// A lease is renewed once more if the confirmation of leadership took this long.
const SLOW_CONFIRMATION: Duration = Duration::from_millis(250);

impl Member {
    /// Renews a lease, on this member or on the leader. Returns the TTL, or 0 if there is no such lease.
    pub(crate) async fn renew(&self, id: i64, deadline: Deadline) -> Result<i64, Status> {
        let body = LeaseKeepAliveRequest { id }.encode_to_vec();
        loop {
            if self.lessor().is_primary() {
                match self.renew_here(id).await {
                    Ok(ttl) => return Ok(ttl),
                    Err(LeaseError::Unknown) => return Ok(0),
                    // Another member leads now.
                    Err(LeaseError::Elsewhere | LeaseError::Behind) => {}
                }
            }
            match self.ask_leader("/leases", body.clone(), None, deadline).await? {
                Some(answer) if answer.status == StatusCode::NOT_FOUND => return Ok(0),
                Some(answer) if answer.status == StatusCode::OK => {
                    return Ok(decode::<LeaseKeepAliveResponse>(&answer.body)?.ttl);
                }
                Some(_) => tokio::time::sleep(FORWARD_PAUSE).await,
                None => {}
            }
        }
    }

    /// Asks the leader for the remaining TTL of a lease.
    pub(crate) async fn time_to_live(
        &self,
        query: LeaseTimeToLiveRequest,
        deadline: Deadline,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        let body = LeaseInternalRequest { lease_time_to_live_request: Some(query) }.encode_to_vec();
        let unknown = LeaseTimeToLiveResponse { id: query.id, ttl: -1, ..Default::default() };
        loop {
            if self.lessor().is_primary() {
                match self.time_to_live_here(&query).await {
                    Ok(answer) => return Ok(answer),
                    Err(LeaseError::Unknown) => return Ok(unknown),
                    Err(LeaseError::Elsewhere | LeaseError::Behind) => {}
                }
            }
            match self.ask_leader("/leases/internal", body.clone(), None, deadline).await? {
                Some(answer) if answer.status == StatusCode::NOT_FOUND => return Ok(unknown),
                Some(answer) if answer.status == StatusCode::OK => {
                    let answer: LeaseInternalResponse = decode(&answer.body)?;
                    return Ok(answer.lease_time_to_live_response.unwrap_or(unknown));
                }
                Some(_) => tokio::time::sleep(FORWARD_PAUSE).await,
                None => {}
            }
        }
    }

    /// Renews a lease if this member leads.
    ///
    /// The member confirms its leadership after the renewal. Any later leader is then elected after the renewal, and
    /// starts with the lease at full length. If leadership were confirmed first, a member that was paused in between
    /// could promise a renewal that the new leader does not know about.
    pub(crate) async fn renew_here(&self, id: i64) -> Result<i64, LeaseError> {
        let mut is_proven = false;
        let deadline = Instant::now() + self.config().request_timeout();
        loop {
            let (term, renewed_at, renewal) = {
                let (mut lessor, now) = (self.lessor(), Instant::now());
                let term = lessor.primary_term().ok_or(LeaseError::Elsewhere)?;
                (term, now, lessor.renew(id, now))
            };
            match renewal {
                Renewal::Renewed { ttl, was_checkpointed } => {
                    match was_checkpointed {
                        true => self.forget_checkpoint(term, id).await?,
                        false => self.prove_leadership().await?,
                    }
                    let (mut lessor, now) = (self.lessor(), Instant::now());
                    if lessor.primary_term() != Some(term) {
                        return Err(LeaseError::Elsewhere);
                    }
                    if !lessor.exists(id) {
                        return Err(LeaseError::Unknown);
                    }
                    // Clients count the TTL from the response.
                    if now - renewed_at >= SLOW_CONFIRMATION && lessor.renew(id, now) == Renewal::Expiring {
                        continue;
                    }
                    self.metrics().leases_renewed.inc();
                    return Ok(ttl);
                }
                // Entries that other members proposed, with a grant or revoke of this lease, may not be applied here
                // yet.
                Renewal::NotFound | Renewal::Expiring if !is_proven => {
                    self.prove_leadership().await?;
                    is_proven = true;
                    // The stream's later responses wait for this one, and thousands of leases may have expired before.
                    self.revoke_expired(id).await;
                }
                Renewal::NotFound => return Err(LeaseError::Unknown),
                Renewal::Expiring if Instant::now() < deadline => tokio::time::sleep(REVOKE_POLL).await,
                Renewal::Expiring => return Err(LeaseError::Behind),
            }
        }
    }

    /// Revokes a lease if this member leads and the lease has expired. A later leader does not carry that out, because
    /// it may have renewed the lease.
    pub(crate) async fn revoke_expired(&self, id: i64) {
        // Forebay members do not apply revokes while the CORRUPT alarm is raised, but an etcd member before 3.6 may.
        if self.is_alarm_raised(AlarmType::Corrupt) {
            return;
        }
        let deadline = self.internal_deadline();
        let term = {
            let mut lessor = self.lessor();
            lessor.primary_term().filter(|_| lessor.claim_revoke(id, Instant::now(), deadline.at()))
        };
        if term.is_none() {
            return;
        }
        let request = InternalRaftRequest { lease_revoke: Some(LeaseRevokeRequest { id }), ..Default::default() };
        let revoked = self.propose_with_term(&self.auth().root(), term, request, deadline).await;
        let lease = format_args!("{id:x}");
        match revoked {
            Ok(_) => {
                self.metrics().leases_expired.inc();
                tracing::debug!(lease, "revoked an expired lease");
            }
            // It was revoked in the meantime.
            Err(status) if Error::LeaseNotFound.matches(&status) => {}
            Err(status) => tracing::warn!(lease, error = status.message(), "failed to revoke an expired lease"),
        }
    }

    /// Returns the remaining TTL of a lease if this member leads.
    pub(crate) async fn time_to_live_here(
        &self,
        query: &LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, LeaseError> {
        self.prove_leadership().await?;
        let lessor = self.lessor();
        if !lessor.is_primary() {
            return Err(LeaseError::Elsewhere);
        }
        let remaining = lessor.remaining(query.id, Instant::now()).ok_or(LeaseError::Unknown)?;
        // One buffer for all keys, because renewals and apply wait meanwhile.
        let (mut joined, mut lens) = (Vec::new(), Vec::new());
        for key in lessor.keys(query.id).take_while(|_| query.keys) {
            joined.extend_from_slice(key);
            lens.push(key.len());
        }
        drop(lessor);
        let mut joined = Bytes::from(joined);
        Ok(LeaseTimeToLiveResponse {
            // etcd fills in this header, and panics if there is none.
            header: Some(ResponseHeader::default()),
            id: query.id,
            ttl: remaining.ttl,
            granted_ttl: remaining.granted,
            keys: lens.into_iter().map(|len| joined.split_to(len)).collect(),
        })
    }

    /// Records in the log that the last checkpoint of a lease is obsolete. When this entry is committed, it also
    /// confirms the leadership in that term.
    async fn forget_checkpoint(&self, term: u64, id: i64) -> Result<(), LeaseError> {
        let request = LeaseCheckpointRequest { checkpoints: vec![LeaseCheckpoint { id, remaining_ttl: 0 }] };
        let request = InternalRaftRequest { lease_checkpoint: Some(request), ..Default::default() };
        self.propose_with_term(&Caller::nobody(), Some(term), request, self.internal_deadline())
            .await
            .map(drop)
            .map_err(|_| LeaseError::Behind)
    }

    async fn prove_leadership(&self) -> Result<(), LeaseError> {
        self.linearize(self.internal_deadline()).await.map_err(|_| LeaseError::Behind)
    }
}

/// Decodes a response from the leader.
fn decode<M: Message + Default>(body: &Bytes) -> Result<M, Status> {
    M::decode(body.clone()).map_err(|_| Error::LeaderChanged.into())
}
