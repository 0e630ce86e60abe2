//! The Lease service. Its stream of renewals is in `keep_alive`.

use bytes::Bytes;
use forebay_edge::{Request, Response, blocking, grpc};
use forebay_proto::etcdserverpb::*;
use forebay_services::range::value_error_status;
use tokio::time::timeout_at;
use tonic::Status;

use super::rights;
use crate::{apply::Outcome, maintenance::alarms::LEASE_COST, member::Member};

/// A list of a lease's keys that needs less memory than this does not wait for others.
const SHORT_KEY_LIST: usize = 1 << 20;
/// The memory of the longer lists that are made at a time. A list above it runs alone. With a large value, the leader
/// is too busy with them to send heartbeats.
pub(crate) const KEY_LIST_BYTES_MAX: usize = 8 << 20;

pub(super) async fn grant(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, mut grant) = rights::unary::<LeaseGrantRequest>(member, request).await?;
    member.check_space(LEASE_COST).await?;
    if grant.id == 0 {
        // The request ID is unique among all members. A positive lease ID has no sign when printed in hex.
        grant.id = (member.next_request_id() & i64::MAX as u64) as i64;
    }
    let deadline = member.deadline(&parts.headers)?;
    let caller = member.caller(&parts, deadline).await?;
    let request = InternalRaftRequest { lease_grant: Some(grant), ..Default::default() };
    let Outcome::LeaseGrant(granted) = member.propose(&caller, request, deadline).await? else {
        unreachable!("a grant was proposed")
    };
    let header = Some(member.header());
    Ok(grpc::reply_message(&LeaseGrantResponse { header, id: granted.id, ttl: granted.ttl, error: String::new() }))
}

pub(super) async fn revoke(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, revoke) = rights::unary::<LeaseRevokeRequest>(member, request).await?;
    let deadline = member.deadline(&parts.headers)?;
    let caller = member.caller(&parts, deadline).await?;
    let request = InternalRaftRequest { lease_revoke: Some(revoke), ..Default::default() };
    let Outcome::LeaseRevoke(revision) = member.propose(&caller, request, deadline).await? else {
        unreachable!("a revoke was proposed")
    };
    Ok(grpc::reply_message(&LeaseRevokeResponse { header: Some(member.header_at(revision)) }))
}

pub(super) async fn time_to_live(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, query) = rights::unary::<LeaseTimeToLiveRequest>(member, request).await?;
    let deadline = member.deadline(&parts.headers)?;
    if !query.keys {
        // Every user may ask if a lease exists.
        let answer = member.time_to_live(query, deadline).await?;
        return Ok(grpc::reply_message(&LeaseTimeToLiveResponse { header: Some(member.header()), ..answer }));
    }
    let caller = member.caller(&parts, deadline).await?;
    member.auth().authorize(&caller, |rights| rights.read_lease(query.id, &member.0.lessor))?;
    let (needed, _permit) = match memory_for_keys(member, query.id, KEY_LIST_BYTES_MAX) {
        bytes @ ..SHORT_KEY_LIST => (bytes, None),
        bytes => {
            let permit = member.0.key_lists.acquire_many(bytes as u32);
            let permit = timeout_at(deadline.at().into(), permit).await.map_err(|_| deadline.passed())?;
            (memory_for_keys(member, query.id, usize::MAX), Some(permit))
        }
    };
    member.memory().check_response(needed).map_err(value_error_status)?;
    let answer = member.time_to_live(query, deadline).await?;
    blocking::convert(needed, || {
        // Since the first check, keys may have been attached, or permissions revoked.
        if !answer.keys.is_empty() {
            member.auth().authorize(&caller, |rights| rights.read_each(&answer.keys))?;
        }
        Ok(grpc::reply_message(&LeaseTimeToLiveResponse { header: Some(member.header()), ..answer }))
    })
}

/// Returns the memory for a response with the keys of a lease. Stops counting at `max`.
fn memory_for_keys(member: &Member, id: i64, max: usize) -> usize {
    let mut bytes = 0;
    for key in member.lessor().keys(id) {
        // Each key is copied into the response, and then into its encoding.
        bytes += 2 * key.len() + size_of::<Bytes>();
        if bytes >= max {
            return max;
        }
    }
    bytes
}

pub(super) async fn leases(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, _) = rights::unary::<LeaseLeasesRequest>(member, request).await?;
    let caller = member.caller(&parts, member.deadline(&parts.headers)?).await?;
    let leases = member.lessor().list();
    member.auth().authorize(&caller, |rights| {
        rights.admin().or_else(|_| leases.iter().try_for_each(|id| rights.read_lease(*id, &member.0.lessor)))
    })?;
    let leases = leases.into_iter().map(|id| LeaseStatus { id }).collect();
    Ok(grpc::reply_message(&LeaseLeasesResponse { header: Some(member.header()), leases }))
}
