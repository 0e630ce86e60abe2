//! The Auth service.

use forebay_edge::{Request, Response, grpc};
use forebay_proto::{Error, authpb::UserAddOptions, etcdserverpb::*};
use prost::Message;
use tonic::Status;

use crate::{
    auth::{AuthNeed, AuthStore, Caller, Rights, check_length, to_entry},
    member::{Deadline, Member, queue_error_status},
};

/// etcd's error text for a password hash that cannot be decoded. etcd's client library has no named error for this
/// text.
const UNDECODABLE: &str = "auth: authentication failed, password was given for no password user";

/// Shorter passwords are accepted if no minimum is configured, but a warning is logged.
const SHORT: usize = 8;

/// Reads a request, and finds its caller and its deadline.
async fn receive<M: Message + Default>(member: &Member, request: Request) -> Result<(M, Caller, Deadline), Status> {
    let (parts, message) = grpc::unary::<M>(request, member.config().max_message_bytes()).await?;
    let deadline = member.deadline(&parts.headers)?;
    Ok((message, member.caller(&parts, deadline).await?, deadline))
}

/// Reads a request and proposes it. `entry` creates the log entry.
async fn decode_and_propose<M: Message + Default>(
    member: &Member,
    request: Request,
    entry: impl FnOnce(M) -> InternalRaftRequest,
) -> Result<(), Status> {
    let (message, caller, deadline) = receive(member, request).await?;
    member.propose(&caller, entry(message), deadline).await.map(drop)
}

/// Methods that change something, and return only a header.
macro_rules! changes {
    ($($method:ident: $request:ident => $field:ident, $response:ident;)*) => { $(
        pub(super) async fn $method(member: &Member, request: Request) -> Result<Response, Status> {
            let entry = |message: $request| InternalRaftRequest { $field: Some(message), ..Default::default() };
            decode_and_propose(member, request, entry).await?;
            Ok(grpc::reply_message(&$response { header: Some(member.header()) }))
        }
    )* };
}

changes! {
    enable: AuthEnableRequest => auth_enable, AuthEnableResponse;
    disable: AuthDisableRequest => auth_disable, AuthDisableResponse;
    delete_user: AuthUserDeleteRequest => auth_user_delete, AuthUserDeleteResponse;
    grant_role: AuthUserGrantRoleRequest => auth_user_grant_role, AuthUserGrantRoleResponse;
    revoke_role: AuthUserRevokeRoleRequest => auth_user_revoke_role, AuthUserRevokeRoleResponse;
    add_role: AuthRoleAddRequest => auth_role_add, AuthRoleAddResponse;
    delete_role: AuthRoleDeleteRequest => auth_role_delete, AuthRoleDeleteResponse;
    grant_permission: AuthRoleGrantPermissionRequest => auth_role_grant_permission, AuthRoleGrantPermissionResponse;
    revoke_permission: AuthRoleRevokePermissionRequest => auth_role_revoke_permission, AuthRoleRevokePermissionResponse;
}

/// Serves a request that only reads users or roles. Like etcd, it proposes an entry nevertheless. `read` runs after
/// that entry is applied, so it sees all earlier changes.
async fn propose_and_read<M: Message + Default + Clone, T>(
    member: &Member,
    request: Request,
    entry: impl FnOnce(M) -> InternalRaftRequest,
    read: impl FnOnce(&AuthStore, &M) -> Result<T, Error>,
) -> Result<T, Status> {
    let (message, caller, deadline) = receive::<M>(member, request).await?;
    // The entry is boxed, because it would add a kilobyte to each waiting call.
    let entry = Box::new(entry(message.clone()));
    member.propose(&caller, *entry.clone(), deadline).await?;
    Ok(member.auth().read(|store| {
        // The caller may have lost its permission since the entry.
        if let Some((need, rights)) = AuthNeed::of(&entry).zip(Rights::of(store, &caller)) {
            need.authorize(&rights)?;
        }
        read(store, &message)
    })?)
}

/// Methods that only read, and return one list.
macro_rules! reads {
    ($($method:ident: $request:ident => $field:ident, $response:ident { $list:ident: $read:expr };)*) => { $(
        pub(super) async fn $method(member: &Member, request: Request) -> Result<Response, Status> {
            let entry = |message: $request| InternalRaftRequest { $field: Some(message), ..Default::default() };
            let $list = propose_and_read(member, request, entry, $read).await?;
            Ok(grpc::reply_message(&$response { header: Some(member.header()), $list }))
        }
    )* };
}

reads! {
    user: AuthUserGetRequest => auth_user_get, AuthUserGetResponse { roles: |store, get| store.roles_of(&get.name) };
    users: AuthUserListRequest => auth_user_list, AuthUserListResponse { users: |store, _| Ok(store.user_names()) };
    role: AuthRoleGetRequest => auth_role_get,
        AuthRoleGetResponse { perm: |store, get| store.permissions_of(&get.role) };
    roles: AuthRoleListRequest => auth_role_list, AuthRoleListResponse { roles: |store, _| Ok(store.role_names()) };
}

pub(super) async fn status(member: &Member, request: Request) -> Result<Response, Status> {
    let read = |store: &AuthStore| (store.is_enabled(), store.revision());
    let (enabled, auth_revision) = if member.has_members_before_3_5() {
        // Members of etcd 3.4 cannot apply this entry.
        let (parts, _) = grpc::unary::<AuthStatusRequest>(request, member.config().max_message_bytes()).await?;
        member.linearize(member.deadline(&parts.headers)?).await?;
        member.auth().read(read)
    } else {
        let entry = |status| InternalRaftRequest { auth_status: Some(status), ..Default::default() };
        propose_and_read(member, request, entry, |store, _| Ok(read(store))).await?
    };
    Ok(grpc::reply_message(&AuthStatusResponse { header: Some(member.header()), enabled, auth_revision }))
}

pub(super) async fn authenticate(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, login) = grpc::unary::<AuthenticateRequest>(request, member.config().max_message_bytes()).await?;
    let token = member.log_in(&parts, login).await?;
    Ok(grpc::reply_message(&AuthenticateResponse { header: Some(member.header()), token }))
}

pub(super) async fn add_user(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, mut add) = grpc::unary::<AuthUserAddRequest>(request, member.config().max_message_bytes()).await?;
    let deadline = member.deadline(&parts.headers)?;
    let has_password = add.options != Some(UserAddOptions { no_password: true });
    if has_password {
        check_password(member, &add.password)?;
    }
    let caller = may_hash(member, &parts, deadline).await?;
    if has_password {
        add.hashed_password = hashed(member, &add.name, add.password.clone()).await?;
        forget(member, &mut add.password);
    }
    let request = InternalRaftRequest { auth_user_add: Some(add), ..Default::default() };
    member.propose(&caller, request, deadline).await.map_err(undecodable)?;
    Ok(grpc::reply_message(&AuthUserAddResponse { header: Some(member.header()) }))
}

pub(super) async fn change_password(member: &Member, request: Request) -> Result<Response, Status> {
    let max = member.config().max_message_bytes();
    let (parts, mut change) = grpc::unary::<AuthUserChangePasswordRequest>(request, max).await?;
    let deadline = member.deadline(&parts.headers)?;
    check_password(member, &change.password)?;
    let caller = may_hash(member, &parts, deadline).await?;
    if !change.password.is_empty() {
        change.hashed_password = hashed(member, &change.name, change.password.clone()).await?;
        forget(member, &mut change.password);
    }
    let request = InternalRaftRequest { auth_user_change_password: Some(change), ..Default::default() };
    member.propose(&caller, request, deadline).await.map_err(undecodable)?;
    Ok(grpc::reply_message(&AuthUserChangePasswordResponse { header: Some(member.header()) }))
}

/// Checks that a new password is neither too long nor too short.
fn check_password(member: &Member, password: &str) -> Result<(), Status> {
    check_length(password).map_err(|error| Status::unknown(error.to_string()))?;
    let min = member.config().password_min_length;
    if password.chars().count() < min {
        return Err(Status::invalid_argument(format!("forebay: a password must have at least {min} characters")));
    }
    Ok(())
}

/// Returns the caller if it has the role root. Apply checks this again, but only after the password is hashed, which
/// uses a core for a long time.
async fn may_hash(member: &Member, parts: &http::request::Parts, deadline: Deadline) -> Result<Caller, Status> {
    let caller = member.caller(parts, deadline).await?;
    if member.auth().authorize(&caller, |rights| rights.admin()).is_err() {
        // This member may not have applied the entry that gives the caller this role.
        member.linearize(deadline).await?;
        member.auth().authorize(&caller, |rights| rights.admin())?;
    }
    Ok(caller)
}

/// Removes a password from the request, so that only its hash is written to the log. Members before 3.5 do not know the
/// hash, and compute their own from the password.
fn forget(member: &Member, password: &mut String) {
    if !member.has_members_before_3_5() {
        password.clear();
    }
}

async fn hashed(member: &Member, user: &str, password: String) -> Result<String, Status> {
    if password.chars().count() < SHORT {
        tracing::warn!(user, "the password is short enough to be guessed");
    }
    member.auth().passwords().hash(user, password).await.map(|hash| to_entry(&hash)).map_err(queue_error_status)
}

/// Replaces the error for a hash that cannot be decoded. Apply reports it as `AuthFailed`, but etcd sends another text
/// for requests that set a password.
fn undecodable(status: Status) -> Status {
    if Error::AuthFailed.matches(&status) { Status::unknown(UNDECODABLE) } else { status }
}
