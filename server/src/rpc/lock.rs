//! The Lock service.

use forebay_edge::{Request, Response, grpc};
use forebay_proto::{etcdserverpb::*, v3lockpb::*};
use tonic::Status;

use super::{concurrency, local_client::LocalClient, waiting_key::WaitingKey};
use crate::member::Member;

pub(super) async fn lock(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, request) = grpc::unary::<LockRequest>(request, member.config().max_message_bytes()).await?;
    let caller = LocalClient::new(member, parts)?;
    let response = caller.with_deadline(acquire(&caller, &request)).await?;
    Ok(grpc::reply_message(&response))
}

async fn acquire(caller: &LocalClient, request: &LockRequest) -> Result<LockResponse, Status> {
    let lease = concurrency::session(caller, request.lease).await?;
    let (waiting_key, _) = WaitingKey::put(caller, concurrency::prefix(&request.name), lease, None).await?;
    let (key, waited) = (waiting_key.key(), waiting_key.wait_until_first().await);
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
