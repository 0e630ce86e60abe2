//! The Lease service. Its stream of renewals is in `keep_alive`.

use bytes::Bytes;
use forebay_edge::{Request, Response, grpc};
use forebay_proto::etcdserverpb::*;
use forebay_services::range::value_error_status;
use tonic::Status;

use super::rights;
use crate::{apply::Outcome, auth::Caller, maintenance::alarms::LEASE_COST, member::Member};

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
    member.propose(&caller, request, deadline).await?;
    Ok(grpc::reply_message(&LeaseRevokeResponse { header: Some(member.header()) }))
}

pub(super) async fn time_to_live(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, query) = rights::unary::<LeaseTimeToLiveRequest>(member, request).await?;
    let deadline = member.deadline(&parts.headers)?;
    let caller = match query.keys {
        true => member.caller(&parts, deadline).await?,
        // Every user may ask if a lease exists.
        false => Caller::nobody(),
    };
    if query.keys {
        member.auth().authorize(&caller, |rights| rights.read_lease(query.id, &member.lessor()))?;
        // Each key is copied into the response, and then into its encoding.
        let needed = member.lessor().keys(query.id).map(|key| 2 * key.len() + size_of::<Bytes>()).sum();
        member.memory().check_response(needed).map_err(value_error_status)?;
    }
    let answer = member.time_to_live(query, deadline).await?;
    // Since the first check, keys may have been attached, or permissions revoked.
    if !answer.keys.is_empty() {
        member.auth().authorize(&caller, |rights| rights.read_each(&answer.keys))?;
    }
    Ok(grpc::reply_message(&LeaseTimeToLiveResponse { header: Some(member.header()), ..answer }))
}

pub(super) async fn leases(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, _) = rights::unary::<LeaseLeasesRequest>(member, request).await?;
    let caller = member.caller(&parts, member.deadline(&parts.headers)?).await?;
    let leases = member.lessor().list();
    member.auth().authorize(&caller, |rights| {
        let lessor = member.lessor();
        leases.iter().try_for_each(|id| rights.read_lease(*id, &lessor))
    })?;
    let leases = leases.into_iter().map(|id| LeaseStatus { id }).collect();
    Ok(grpc::reply_message(&LeaseLeasesResponse { header: Some(member.header()), leases }))
}
