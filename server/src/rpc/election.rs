//! The Election service, except [Observe](super::observe).

use bytes::Bytes;
use forebay_edge::{Request, Response, grpc, listener::RequestMemory};
use forebay_proto::{etcdserverpb::*, v3electionpb::*};
use prost::Message as _;
use tonic::Status;

use super::{concurrency, local_client::LocalClient, waiting_key::WaitingKey};
use crate::member::Member;

pub(super) async fn campaign(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, request) = grpc::unary::<CampaignRequest>(request, member.config().max_message_bytes()).await?;
    let caller = LocalClient::new(member, parts)?;
    let response = caller.with_deadline(win(&caller, request)).await?;
    Ok(grpc::reply_message(&response))
}

async fn win(caller: &LocalClient, request: CampaignRequest) -> Result<CampaignResponse, Status> {
    let lease = concurrency::session(caller, request.lease).await?;
    let (waiting_key, header) =
        WaitingKey::put(caller, concurrency::prefix(&request.name), lease, Some(request.value)).await?;
    let leader = LeaderKey { name: request.name, key: waiting_key.key(), rev: waiting_key.created, lease };
    let waited = waiting_key.wait_until_first().await;
    // As in etcd, the key goes only if the client or the member stops. After other errors it stays with its lease.
    match waited.is_err() && caller.member().is_draining() {
        true => waiting_key.leave().await,
        false => waiting_key.keep(),
    }
    waited?.ok_or_else(not_leader)?;
    Ok(CampaignResponse { header: Some(header), leader: Some(leader) })
}

pub(super) async fn proclaim(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, request) = grpc::unary::<ProclaimRequest>(request, member.config().max_message_bytes()).await?;
    let caller = LocalClient::new(member, parts)?;
    let mut leader = request.leader.ok_or_else(no_leader_named)?;
    let proclaimed = async {
        leader.lease = concurrency::session(&caller, leader.lease).await?;
        put_value(&caller, &leader, request.value).await
    };
    let header = caller.with_deadline(proclaimed).await?;
    Ok(grpc::reply_message(&ProclaimResponse { header }))
}

/// Replaces the value of a leader's key. Fails if the key no longer exists, or was created again.
async fn put_value(caller: &LocalClient, leader: &LeaderKey, value: Bytes) -> Result<Option<ResponseHeader>, Status> {
    let put = PutRequest { key: leader.key.clone(), value, lease: leader.lease, ..Default::default() };
    let answer = caller
        .txn(&TxnRequest {
            compare: vec![concurrency::created_at(&leader.key, leader.rev)],
            success: vec![concurrency::put(put)],
            failure: Vec::new(),
        })
        .await?;
    match answer.succeeded {
        true => Ok(answer.header),
        false => Err(not_leader()),
    }
}

fn not_leader() -> Status {
    Status::unknown("election: not leader")
}

pub(super) async fn resign(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, request) = grpc::unary::<ResignRequest>(request, member.config().max_message_bytes()).await?;
    let caller = LocalClient::new(member, parts)?;
    let leader = request.leader.ok_or_else(no_leader_named)?;
    let delete = concurrency::delete_if(concurrency::created_at(&leader.key, leader.rev));
    let answer = caller.with_deadline(caller.txn(&delete)).await?;
    Ok(grpc::reply_message(&ResignResponse { header: answer.header }))
}

fn no_leader_named() -> Status {
    Status::unknown("\"leader\" field must be provided")
}

pub(super) async fn leader(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, request) = grpc::unary::<LeaderRequest>(request, member.config().max_message_bytes()).await?;
    let memory = RequestMemory::of(&parts.extensions);
    let caller = LocalClient::new(member, parts)?;
    let first = concurrency::first(&concurrency::prefix(&request.name));
    let found = caller.with_deadline(caller.range(&first)).await?;
    let kv = found.kvs.into_iter().next().ok_or_else(|| Status::unknown("election: no leader"))?;
    let response = LeaderResponse { header: found.header, kv: Some(kv) };
    let permit = memory.try_hold_with_reserve(response.encoded_len())?;
    Ok(grpc::reply_message(&response).map(|body| body.holding(permit)))
}
