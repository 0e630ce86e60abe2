//! The permissions that requests about users and roles need.

use forebay_proto::{Error, etcdserverpb::InternalRaftRequest};

use super::Rights;

/// The permission that a request about users and roles needs.
#[derive(Clone, Copy, Debug)]
pub enum AuthNeed<'r> {
    /// None. A client that logs in has no user yet.
    Nothing,
    /// The role root.
    Admin,
    /// The caller must be this user, or have the role root.
    AboutUser(&'r str),
    /// The caller must have this role, or the role root.
    AboutRole(&'r str),
}

impl<'r> AuthNeed<'r> {
    /// Returns the needed permission, or `None` if the request is not about users and roles.
    pub fn of(request: &'r InternalRaftRequest) -> Option<AuthNeed<'r>> {
        use InternalRaftRequest as R;
        Some(match request {
            R { authenticate: Some(_), .. } | R { auth_status: Some(_), .. } => AuthNeed::Nothing,
            R { auth_user_get: Some(request), .. } => AuthNeed::AboutUser(&request.name),
            R { auth_role_get: Some(request), .. } => AuthNeed::AboutRole(&request.role),
            R { auth_enable: Some(_), .. }
            | R { auth_disable: Some(_), .. }
            | R { auth_user_add: Some(_), .. }
            | R { auth_user_delete: Some(_), .. }
            | R { auth_user_change_password: Some(_), .. }
            | R { auth_user_grant_role: Some(_), .. }
            | R { auth_user_revoke_role: Some(_), .. }
            | R { auth_user_list: Some(_), .. }
            | R { auth_role_add: Some(_), .. }
            | R { auth_role_delete: Some(_), .. }
            | R { auth_role_list: Some(_), .. }
            | R { auth_role_grant_permission: Some(_), .. }
            | R { auth_role_revoke_permission: Some(_), .. } => AuthNeed::Admin,
            _ => return None,
        })
    }

    /// Checks that a caller with these rights may make the request.
    pub fn authorize(&self, rights: &Rights<'_>) -> Result<(), Error> {
        match self {
            AuthNeed::Nothing => Ok(()),
            AuthNeed::Admin => rights.admin(),
            AuthNeed::AboutUser(user) => rights.about_user(user),
            AuthNeed::AboutRole(role) => rights.about_role(role),
        }
    }
}
