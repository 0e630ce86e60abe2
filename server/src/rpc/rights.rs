//! Checks a caller's rights to call a method; the table is [`forebay_proto::methods`].

use forebay_edge::{Request, grpc};
use forebay_proto::methods::{Method, RequiredRights};
use http::request::Parts;
use prost::Message;
use tonic::Status;

use crate::{
    auth::Credentials,
    member::{Deadline, Member},
};

/// The permission that the method at `path` requires.
pub(super) fn need(path: &str) -> RequiredRights {
    // Quotas limit every client, and the response shows what every client stores.
    if path == forebay_proto::quotas::HOLD {
        return RequiredRights::Admin;
    }
    Method::find(path).rights
}

/// Checks that the caller has the required permission.
pub(super) async fn admit(
    member: &Member,
    need: RequiredRights,
    credentials: &Credentials,
    deadline: Deadline,
) -> Result<(), Status> {
    let caller = member.identify(credentials, deadline).await?;
    Ok(member.auth().authorize(&caller, |rights| match need {
        RequiredRights::Admin => rights.admin(),
        RequiredRights::User => rights.user(),
        RequiredRights::Nothing | RequiredRights::Keys | RequiredRights::Apply | RequiredRights::Unserved => Ok(()),
    })?)
}

/// Reads the message of a call that requires a user or the role root, and checks the permission again. While the
/// message was being received, auth may have been enabled, or a permission revoked.
pub(super) async fn unary<M: Message + Default>(member: &Member, request: Request) -> Result<(Parts, M), Status> {
    let (parts, message) = grpc::unary(request, member.config().max_message_bytes()).await?;
    if member.auth().is_enabled() {
        let credentials = Credentials::of(&parts.headers, &parts.extensions);
        admit(member, need(parts.uri.path()), &credentials, member.deadline(&parts.headers)?).await?;
    }
    Ok((parts, message))
}
