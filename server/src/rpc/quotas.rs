//! The Quotas service, which stores and lists the cluster's quotas. It is Forebay's own; etcd has no such service.

use forebay_edge::{Request, Response, grpc};
use forebay_proto::quotas::{HoldRequest, HoldResponse};
use tonic::Status;

use super::rights;
use crate::member::Member;

pub(super) async fn hold(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, hold) = rights::unary::<HoldRequest>(member, request).await?;
    let deadline = member.deadline(&parts.headers)?;
    let is_enforced = member.enforces_quotas().await;
    // A leader of ours enforces a stored record even beside etcd members, so that must stay current.
    if !hold.quotas.is_empty() && (is_enforced || !member.stored_quotas(&hold.policy).is_empty()) {
        let caller = member.caller(&parts, deadline).await?;
        member.store_quotas_json(&caller, &hold.policy, hold.quotas, deadline).await?;
    }
    let quotas = member.stored_quotas(&hold.policy);
    let (header, usage) = (Some(member.header()), member.quota_usage());
    let others = member.other_quotas(&hold.policy);
    Ok(grpc::reply_message(&HoldResponse { header, held: is_enforced, quotas, usage, others }))
}
