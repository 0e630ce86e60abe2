//! Applies requests about users and roles.

use std::time::Instant;

use forebay_proto::{
    Error,
    etcdserverpb::{InternalAuthenticateRequest, InternalRaftRequest},
};

use super::{ApplyResult, Outcome};
use crate::{
    auth::{Auth, AuthNeed, AuthStore, Caller, Tokens},
    backend::BackendOp,
};

/// The result of a login. Signed tokens are created later, by the member that responds to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Login {
    /// The random part of the token, if the member uses simple tokens.
    pub prefix: String,
    /// The index of the entry that assigns a simple token.
    pub index: u64,
    /// The auth revision at the login.
    pub revision: u64,
}

/// The position of an entry in the log, and the time at which it is applied.
#[derive(Clone, Copy, Debug)]
pub struct EntryPosition {
    pub index: u64,
    /// Used only for the expiry of tokens on this member.
    pub now: Instant,
}

/// Applies a request about users and roles. Returns `None` for any other request.
pub fn apply_request(
    auth: &Auth,
    caller: &Caller,
    request: &InternalRaftRequest,
    position: EntryPosition,
    ops: &mut Vec<BackendOp>,
) -> Option<ApplyResult> {
    let need = AuthNeed::of(request)?;
    if let Err(error) = auth.authorize(caller, |rights| need.authorize(rights)) {
        return Some(Err(error));
    }
    let r = request;
    Some(if r.auth_enable.is_some() {
        change(auth, ops, |store, ops| store.enable(ops))
    } else if r.auth_disable.is_some() {
        change(auth, ops, |store, ops| {
            store.disable(ops);
            Ok(())
        })
    } else if let Some(request) = &r.authenticate {
        log_in(auth, request, position)
    } else if let Some(request) = &r.auth_user_add {
        change(auth, ops, |store, ops| store.add_user(request, ops))
    } else if let Some(request) = &r.auth_user_delete {
        change(auth, ops, |store, ops| store.delete_user(&request.name, ops))
            .inspect(|_| auth.tokens().revoke(&request.name))
    } else if let Some(request) = &r.auth_user_change_password {
        change(auth, ops, |store, ops| store.change_password(request, ops))
            .inspect(|_| auth.tokens().revoke(&request.name))
    } else if let Some(request) = &r.auth_user_grant_role {
        change(auth, ops, |store, ops| store.grant_role(request, ops))
    } else if let Some(request) = &r.auth_user_revoke_role {
        change(auth, ops, |store, ops| store.revoke_role(request, ops))
    } else if r.auth_status.is_some()
        || r.auth_user_get.is_some()
        || r.auth_user_list.is_some()
        || r.auth_role_get.is_some()
        || r.auth_role_list.is_some()
    {
        // The member that has the client reads the answer afterwards. It may be long, and all writes would wait here.
        Ok(Outcome::Done)
    } else if let Some(request) = &r.auth_role_add {
        change(auth, ops, |store, ops| store.add_role(&request.name, ops))
    } else if let Some(request) = &r.auth_role_delete {
        change(auth, ops, |store, ops| store.delete_role(&request.role, ops))
    } else if let Some(request) = &r.auth_role_grant_permission {
        change(auth, ops, |store, ops| store.grant_permission(request, ops))
    } else if let Some(request) = &r.auth_role_revoke_permission {
        change(auth, ops, |store, ops| store.revoke_permission(request, ops))
    } else {
        return None;
    })
}

fn change(
    auth: &Auth,
    ops: &mut Vec<BackendOp>,
    change: impl FnOnce(&mut AuthStore, &mut Vec<BackendOp>) -> Result<(), Error>,
) -> ApplyResult {
    auth.change(|store| change(store, ops)).map(|()| Outcome::Done)
}

/// Applies a login. The member that proposed it has already checked the password, and checks it again if auth has
/// changed since.
fn log_in(auth: &Auth, request: &InternalAuthenticateRequest, position: EntryPosition) -> ApplyResult {
    let revision = auth.read(|store| {
        if !store.is_enabled() {
            return Err(Error::AuthNotEnabled);
        }
        let user = store.user(&request.name).ok_or(Error::AuthFailed)?;
        match user.options {
            Some(options) if options.no_password => Err(Error::AuthFailed),
            _ => Ok(store.revision()),
        }
    })?;
    match auth.tokens() {
        // etcd would not know the user in the entries that this member proposes for the token.
        Tokens::Simple(_) if forebay_proto::escape::is_escaped(&request.name) => {}
        Tokens::Simple(tokens) => tokens.assign(&request.name, &request.simple_token, position.index, position.now),
        Tokens::Jwt(_) => {}
        Tokens::None => return Err(Error::AuthFailed),
    }
    let prefix = request.simple_token.clone();
    Ok(Outcome::Login(Login { prefix, index: position.index, revision }))
}
