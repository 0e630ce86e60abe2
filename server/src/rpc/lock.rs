//! The Lock service.

use bytes::Bytes;
use forebay_edge::{Request, Response, grpc};
use forebay_proto::{etcdserverpb::*, v3lockpb::*};
use tonic::Status;

use super::{
    concurrency::{self, WaitingKey},
    local_client::LocalClient,
};
use crate::member::Member;

pub(super) async fn lock(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, request) = grpc::unary::<LockRequest>(request, member.config().max_message_bytes()).await?;
    let caller = LocalClient::new(member, parts)?;
    let response = caller.with_deadline(acquire(&caller, &request)).await?;
    Ok(grpc::reply_message(&response))
}

async fn acquire(caller: &LocalClient, request: &LockRequest) -> Result<LockResponse, Status> {
    let lease = concurrency::session(caller, request.lease).await?;
    let prefix = concurrency::prefix(&request.name);
    let key = concurrency::key(&prefix, lease);
    let own = RangeRequest { key: key.clone(), ..Default::default() };
    let owner = || concurrency::get(concurrency::first(&prefix));
    let taken = caller
        .txn(&TxnRequest {
            compare: vec![concurrency::created_at(&key, 0)],
            success: vec![concurrency::put(&key, Bytes::new(), lease), owner()],
            failure: vec![concurrency::get(own), owner()],
        })
        .await?;
    let created = concurrency::created(&taken);
    if concurrency::found(&taken, 1).is_none_or(|owner| owner.create_revision == created) {
        return Ok(LockResponse { header: taken.header, key });
    }
    // The response contains the owner's value, which each waiting client would keep.
    drop(taken);
    let waiting_key = WaitingKey::new(caller, key.clone(), created);
    let waited = waiting_key.wait_until_first(&prefix).await;
    match waited {
        Ok(_) => waiting_key.keep(),
        Err(_) => waiting_key.leave().await,
    }
    let header = waited?.ok_or_else(|| Status::unknown("mutex: session is expired"))?;
    Ok(LockResponse { header: Some(header), key })
}

pub(super) async fn unlock(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, request) = grpc::unary::<UnlockRequest>(request, member.config().max_message_bytes()).await?;
    let caller = LocalClient::new(member, parts)?;
    let delete = DeleteRangeRequest { key: request.key, ..Default::default() };
    let deleted = caller.with_deadline(caller.delete(&delete)).await?;
    Ok(grpc::reply_message(&UnlockResponse { header: deleted.header }))
}
