//! Refuses requests that members could not store or apply, before they get into the log.

use forebay_proto::{
    Error,
    escape::is_escaped,
    etcdserverpb::{
        AlarmRequest, AlarmType, AuthRoleGrantPermissionRequest, InternalRaftRequest, alarm_request::AlarmAction,
    },
};
use forebay_storage::db::{VALUE_MAX, check_name_len};
use prost::Message as _;
use tonic::Status;

use crate::{
    auth::{Auth, Caller, check_permission},
    member::Member,
};

/// The maximum size of a stored user or role. It grows with every grant, and many grants may be in progress at once. So
/// this limit is well below the maximum size of a value in the db file.
const RECORD_BYTES_MAX: usize = VALUE_MAX / 4;

/// Checks a request of `caller` before it is proposed. `max_request_bytes` limits its encoded size.
///
/// Every member applies every entry of the log, and applies it again after a restart. An entry that cannot be stored
/// would stop all members permanently. So the member that receives such a request refuses it.
pub(super) fn check_limits(member: &Member, request: &InternalRaftRequest, caller: &Caller) -> Result<(), Box<Status>> {
    let auth = member.auth();
    if request.encoded_len() > member.config().max_request_bytes {
        return Err(Box::new(Error::RequestTooLarge.into()));
    }
    let checked = match request {
        // These are checked first, because nearly all requests are of these kinds.
        InternalRaftRequest { put: Some(_), .. } | InternalRaftRequest { txn: Some(_), .. } => Ok(()),
        _ if has_refused_name(member, request) => Err(Status::invalid_argument(
            "forebay: this name stands for one that is not UTF-8; it can only be deleted, through an etcd member or \
             once all members are Forebay's",
        )),
        InternalRaftRequest { auth_user_add: Some(add), .. } => check_name("user", &add.name),
        InternalRaftRequest { auth_role_add: Some(add), .. } => check_name("role", &add.name),
        InternalRaftRequest { auth_user_grant_role: Some(grant), .. } => {
            check_record_len("user", auth.read(|store| store.user_len(&grant.user)) + grant.role.len())
        }
        InternalRaftRequest { auth_role_grant_permission: Some(grant), .. } => check_grant(grant, caller, auth),
        InternalRaftRequest { alarm: Some(request), .. } => check_alarm(request),
        _ => Ok(()),
    };
    checked.map_err(Box::new)
}

/// Returns true if a name stands for bytes that are not UTF-8, because etcd would take it for another name. Such a user
/// or role may only be read, and be deleted once there are no older members.
fn has_refused_name(member: &Member, request: &InternalRaftRequest) -> bool {
    use InternalRaftRequest as R;
    match request {
        R { authenticate: Some(login), .. } => is_escaped(&login.name),
        R { auth_user_add: Some(add), .. } => is_escaped(&add.name),
        R { auth_user_change_password: Some(change), .. } => is_escaped(&change.name),
        R { auth_user_grant_role: Some(grant), .. } => is_escaped(&grant.user) || is_escaped(&grant.role),
        R { auth_user_revoke_role: Some(revoke), .. } => is_escaped(&revoke.name) || is_escaped(&revoke.role),
        R { auth_role_add: Some(add), .. } => is_escaped(&add.name),
        R { auth_role_grant_permission: Some(grant), .. } => is_escaped(&grant.name),
        R { auth_role_revoke_permission: Some(revoke), .. } => is_escaped(&revoke.role),
        R { auth_user_delete: Some(delete), .. } => is_escaped(&delete.name) && member.has_older_members(),
        R { auth_role_delete: Some(delete), .. } => is_escaped(&delete.role) && member.has_older_members(),
        _ => false,
    }
}

fn check_name(kind: &str, name: &str) -> Result<(), Status> {
    check_name_len(kind, name.len()).map_err(Status::invalid_argument)
}

fn check_record_len(kind: &str, len: usize) -> Result<(), Status> {
    if len <= RECORD_BYTES_MAX {
        return Ok(());
    }
    Err(Status::invalid_argument(format!("forebay: the {kind} would be larger than {RECORD_BYTES_MAX} bytes")))
}

/// Checks a permission. etcd before 3.5.8 stores a permission that names no keys. etcd before 3.4.25 crashes if the
/// permission is missing.
fn check_grant(grant: &AuthRoleGrantPermissionRequest, caller: &Caller, auth: &Auth) -> Result<(), Status> {
    // A caller without the right to grant permissions must get that error first.
    if auth.authorize(caller, |rights| rights.admin()).is_ok() {
        check_permission(grant)?;
    }
    check_record_len("role", auth.read(|store| store.role_len(&grant.name)) + grant.encoded_len())
}

/// Checks an alarm request. etcd crashes when it has to raise an alarm of an unknown type.
fn check_alarm(request: &AlarmRequest) -> Result<(), Status> {
    if AlarmAction::try_from(request.action).is_err() {
        return Err(Status::invalid_argument(format!("unknown alarm action {}", request.action)));
    }
    if request.action == AlarmAction::Activate as i32 && AlarmType::try_from(request.alarm).is_err() {
        return Err(Status::invalid_argument(format!("unknown alarm type {}", request.alarm)));
    }
    Ok(())
}
