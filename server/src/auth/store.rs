//! Users, roles and permissions: the part of auth that is the same on all members.
//!
//! Only apply changes it. Changes are written to the db file in etcd's format. Errors have etcd's texts and are checked
//! in etcd's order, because clients recognise them.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use forebay_proto::{
    Error,
    authpb::{Permission, Role, User, UserAddOptions},
    escape::unescape,
    etcdserverpb::{
        AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
    },
};
use forebay_storage::{
    db::{KEY_MAX, VALUE_MAX},
    schema,
};
use prost::Message as _;

use super::{
    go_sort,
    password::{self, UndecodableHash},
    permissions::{GrantedKeys, TreeOrder},
    shared_grants::SharedGrants,
};
use crate::backend::BackendOp;

/// The name of the user that cannot be deleted while auth is enabled, and of the role that has all permissions.
pub const ROOT: &str = "root";

/// The replicated state of auth.
///
/// Invariant: the roles of a user are ascending. A user's `granted`, if it is computed, matches the user's roles.
#[derive(Debug, Default)]
pub struct AuthStore {
    enabled: bool,
    revision: u64,
    /// The order of permissions in the interval tree. It depends on the cluster version.
    tree_order: TreeOrder,
    users: BTreeMap<Bytes, CachedUser>,
    roles: BTreeMap<Bytes, Role>,
    shared: SharedGrants,
}

/// A user from the db file, with the combined permissions of its roles.
#[derive(Debug)]
struct CachedUser {
    record: User,
    /// Computed when it is first needed.
    granted: OnceLock<Arc<GrantedKeys>>,
}

impl CachedUser {
    fn new(record: User) -> CachedUser {
        CachedUser { record, granted: OnceLock::new() }
    }
}

impl AuthStore {
    /// Creates the store from the content of a db file.
    pub fn new(file: schema::Auth) -> AuthStore {
        let schema::Auth { enabled, revision, users, roles } = file;
        let users = users.into_iter().map(|user| (user.name.clone(), CachedUser::new(user))).collect();
        let roles = roles.into_iter().map(|role| (role.name.clone(), role)).collect();
        AuthStore { enabled, revision, users, roles, ..AuthStore::default() }
    }

    /// Returns true if auth is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The order of permissions in the interval tree.
    pub fn tree_order(&self) -> TreeOrder {
        self.tree_order
    }

    /// Changes the order of permissions, because the cluster version has changed.
    pub fn set_tree_order(&mut self, tree_order: TreeOrder) {
        self.tree_order = tree_order;
        self.clear_cache();
    }

    /// The memory of the combined permissions of all users. It grows with users times permissions.
    pub fn cache_bytes(&self) -> usize {
        self.shared.bytes()
    }

    /// Frees the combined permissions of all users. They are computed again when needed.
    pub fn clear_cache(&mut self) {
        self.users.values_mut().for_each(|user| user.granted = OnceLock::new());
        self.shared = SharedGrants::default();
    }

    /// The auth revision. It counts the changes.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Enables auth. Fails if there is no user root with the role root, because nobody could then manage users.
    pub fn enable(&mut self, ops: &mut Vec<BackendOp>) -> Result<(), Error> {
        if self.enabled {
            return Ok(());
        }
        let root = self.user(ROOT).ok_or(Error::RootUserNotExist)?;
        if !has_role(root, ROOT) {
            return Err(Error::RootRoleNotExist);
        }
        self.enabled = true;
        ops.push(BackendOp::Put(schema::auth_enabled(true)));
        Ok(())
    }

    /// Disables auth.
    pub fn disable(&mut self, ops: &mut Vec<BackendOp>) {
        if self.enabled {
            self.enabled = false;
            ops.push(BackendOp::Put(schema::auth_enabled(false)));
            self.count(ops);
        }
    }

    /// Adds a user.
    pub fn add_user(&mut self, request: &AuthUserAddRequest, ops: &mut Vec<BackendOp>) -> Result<(), Error> {
        if request.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        fits(request.name.len(), KEY_MAX)?;
        if self.user(&request.name).is_some() {
            return Err(Error::UserAlreadyExist);
        }
        let options = request.options.unwrap_or_default();
        let user = User {
            name: request.name.clone().into(),
            password: hash(Some(&options), &request.password, &request.hashed_password)?,
            roles: Vec::new(),
            options: Some(options),
        };
        self.put_user(user, ops);
        self.count(ops);
        Ok(())
    }

    /// Deletes a user.
    pub fn delete_user(&mut self, name: &str, ops: &mut Vec<BackendOp>) -> Result<(), Error> {
        if self.enabled && name == ROOT {
            return Err(Error::InvalidAuthMgmt);
        }
        self.users.remove(name.as_bytes()).ok_or(Error::UserNotFound)?;
        ops.push(BackendOp::Delete { bucket: schema::AUTH_USERS, key: unescape(name.as_bytes()) });
        self.count(ops);
        Ok(())
    }

    /// Changes a user's password. A user that was created without a password stays without one.
    pub fn change_password(
        &mut self,
        request: &AuthUserChangePasswordRequest,
        ops: &mut Vec<BackendOp>,
    ) -> Result<(), Error> {
        let mut user = self.user(&request.name).ok_or(Error::UserNotFound)?.clone();
        user.password = hash(user.options.as_ref(), &request.password, &request.hashed_password)?;
        self.put_user(user, ops);
        self.count(ops);
        Ok(())
    }

    /// Grants a role to a user. The role root can be granted even if it does not exist.
    pub fn grant_role(&mut self, request: &AuthUserGrantRoleRequest, ops: &mut Vec<BackendOp>) -> Result<(), Error> {
        let mut user = self.user(&request.user).ok_or(Error::UserNotFound)?.clone();
        if request.role != ROOT && !self.roles.contains_key(request.role.as_bytes()) {
            return Err(Error::RoleNotFound);
        }
        if let Err(at) = user.roles.binary_search(&request.role) {
            user.roles.insert(at, request.role.clone());
            fits(user.encoded_len(), VALUE_MAX)?;
            self.put_user(user, ops);
            self.count(ops);
        }
        Ok(())
    }

    /// Revokes a role from a user.
    pub fn revoke_role(&mut self, request: &AuthUserRevokeRoleRequest, ops: &mut Vec<BackendOp>) -> Result<(), Error> {
        if self.enabled && request.name == ROOT && request.role == ROOT {
            return Err(Error::InvalidAuthMgmt);
        }
        let mut user = self.user(&request.name).ok_or(Error::UserNotFound)?.clone();
        if !take_role(&mut user, &request.role) {
            return Err(Error::RoleNotGranted);
        }
        self.put_user(user, ops);
        self.count(ops);
        Ok(())
    }

    /// Adds a role without permissions.
    pub fn add_role(&mut self, name: &str, ops: &mut Vec<BackendOp>) -> Result<(), Error> {
        if name.is_empty() {
            return Err(Error::RoleEmpty);
        }
        fits(name.len(), KEY_MAX)?;
        if self.roles.contains_key(name.as_bytes()) {
            return Err(Error::RoleAlreadyExist);
        }
        self.put_role(Role { name: name.to_owned().into(), key_permission: Vec::new() }, ops);
        self.count(ops);
        Ok(())
    }

    /// Deletes a role, and revokes it from all users.
    pub fn delete_role(&mut self, name: &str, ops: &mut Vec<BackendOp>) -> Result<(), Error> {
        if self.enabled && name == ROOT {
            return Err(Error::InvalidAuthMgmt);
        }
        self.roles.remove(name.as_bytes()).ok_or(Error::RoleNotFound)?;
        ops.push(BackendOp::Delete { bucket: schema::AUTH_ROLES, key: unescape(name.as_bytes()) });
        self.shared.invalidate(name.as_bytes());
        for user in self.users.values_mut() {
            if take_role(&mut user.record, name) {
                user.granted = OnceLock::new();
                ops.push(BackendOp::Put(schema::user(&user.record)));
            }
        }
        self.count(ops);
        Ok(())
    }

    /// Grants a permission to a role, or changes the type of an existing permission.
    pub fn grant_permission(
        &mut self,
        request: &AuthRoleGrantPermissionRequest,
        ops: &mut Vec<BackendOp>,
    ) -> Result<(), Error> {
        let permission = check_permission(request)?;
        let mut role = self.role(&request.name).ok_or(Error::RoleNotFound)?.clone();
        let permissions = &mut role.key_permission;
        let at = permissions.partition_point(|own| own.key < permission.key);
        // If several permissions have this key, etcd only looks at the first one.
        let known = permissions.get_mut(at).filter(|own| is_of(own, &permission.key, &permission.range_end));
        match known {
            Some(known) => known.perm_type = permission.perm_type,
            None => {
                // A slice would keep the whole buffer in which the raft entry arrived.
                let (key, range_end) =
                    (Bytes::copy_from_slice(&permission.key), Bytes::copy_from_slice(&permission.range_end));
                permissions.push(Permission { perm_type: permission.perm_type, key, range_end });
                go_sort::sort(permissions, |a, b| a.key < b.key);
            }
        }
        fits(role.encoded_len(), VALUE_MAX)?;
        self.put_role(role, ops);
        self.count(ops);
        Ok(())
    }

    /// Revokes a permission from a role.
    pub fn revoke_permission(
        &mut self,
        request: &AuthRoleRevokePermissionRequest,
        ops: &mut Vec<BackendOp>,
    ) -> Result<(), Error> {
        let mut role = self.role(&request.role).ok_or(Error::RoleNotFound)?.clone();
        let before = role.key_permission.len();
        role.key_permission.retain(|own| !is_of(own, &request.key, &request.range_end));
        if role.key_permission.len() == before {
            return Err(Error::PermissionNotGranted);
        }
        self.put_role(role, ops);
        self.count(ops);
        Ok(())
    }

    /// The record of a user in the db file.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name.as_bytes()).map(|user| &user.record)
    }

    fn role(&self, name: &str) -> Option<&Role> {
        self.roles.get(name.as_bytes())
    }

    /// The size of a user in the db file, in bytes; 0 if there is no such user.
    pub fn user_len(&self, name: &str) -> usize {
        self.user(name).map_or(0, User::encoded_len)
    }

    /// The size of a role in the db file, in bytes; 0 if there is no such role.
    pub fn role_len(&self, name: &str) -> usize {
        self.role(name).map_or(0, Role::encoded_len)
    }

    /// The names of all users, ascending.
    pub fn user_names(&self) -> Vec<String> {
        self.users.keys().map(|name| String::from_utf8_lossy(name).into_owned()).collect()
    }

    /// The names of all roles, ascending.
    pub fn role_names(&self) -> Vec<String> {
        self.roles.keys().map(|name| String::from_utf8_lossy(name).into_owned()).collect()
    }

    /// The roles of a user.
    pub fn roles_of(&self, user: &str) -> Result<Vec<String>, Error> {
        Ok(self.user(user).ok_or(Error::UserNotFound)?.roles.clone())
    }

    /// The permissions of a role. The role root has all permissions.
    pub fn permissions_of(&self, role: &str) -> Result<Vec<Permission>, Error> {
        let stored = self.role(role).ok_or(Error::RoleNotFound)?;
        Ok(match role {
            ROOT => vec![Permission { perm_type: 2, key: Bytes::new(), range_end: Bytes::from_static(b"\0") }],
            _ => stored.key_permission.clone(),
        })
    }

    /// The number of permissions that the next check of a user's keys must combine first.
    pub(super) fn permissions_to_combine(&self, user: &str) -> usize {
        let user = self.users.get(user.as_bytes());
        let user = user.filter(|user| user.granted.get().is_none() && !has_role(&user.record, ROOT));
        let roles = user.iter().flat_map(|user| &user.record.roles);
        roles.filter_map(|name| self.role(name)).map(|role| role.key_permission.len()).sum()
    }

    /// The keys that a user may read and write. Not used for users with the role root.
    pub(super) fn granted(&self, user: &str) -> Option<&Arc<GrantedKeys>> {
        let user = self.users.get(user.as_bytes())?;
        let roles = &user.record.roles;
        let combine = || {
            let permissions = roles.iter().filter_map(|name| self.role(name)).flat_map(|role| &role.key_permission);
            GrantedKeys::by(permissions, self.tree_order)
        };
        Some(user.granted.get_or_init(|| self.shared.get(roles, combine)))
    }

    fn put_user(&mut self, user: User, ops: &mut Vec<BackendOp>) {
        put_latest(ops, schema::user(&user));
        self.users.insert(user.name.clone(), CachedUser::new(user));
    }

    fn put_role(&mut self, role: Role, ops: &mut Vec<BackendOp>) {
        put_latest(ops, schema::role(&role));
        for user in self.users.values_mut() {
            if user.record.roles.iter().any(|own| own.as_bytes() == &role.name[..]) {
                user.granted = OnceLock::new();
            }
        }
        self.shared.invalidate(&role.name);
        self.roles.insert(role.name.clone(), role);
    }

    /// Increases the auth revision.
    fn count(&mut self, ops: &mut Vec<BackendOp>) {
        self.revision += 1;
        ops.push(BackendOp::Put(schema::auth_revision(self.revision)));
    }
}

/// Adds a record to the changes of the db file, in place of its earlier versions. Each grant writes the whole record,
/// so a batch of grants would otherwise take quadratic memory.
fn put_latest(ops: &mut Vec<BackendOp>, record: schema::Value) {
    ops.retain(|op| !matches!(op, BackendOp::Put(old) if old.bucket == record.bucket && old.key == record.key));
    ops.push(BackendOp::Put(record));
}

/// Fails if a record is too large for the db file. Forebay members check this before they propose. An etcd member does
/// not, and crashes when it applies such an entry.
fn fits(len: usize, max: usize) -> Result<(), Error> {
    if len <= max { Ok(()) } else { Err(Error::RequestTooLarge) }
}

/// Returns true if a user has a role.
pub(super) fn has_role(user: &User, role: &str) -> bool {
    user.roles.binary_search_by(|own| own.as_str().cmp(role)).is_ok()
}

fn take_role(user: &mut User, role: &str) -> bool {
    let before = user.roles.len();
    user.roles.retain(|own| own != role);
    user.roles.len() < before
}

fn is_of(permission: &Permission, key: &Bytes, range_end: &Bytes) -> bool {
    permission.key == *key && permission.range_end == *range_end
}

/// Returns the permission in a request to grant one. Fails if it has no valid range of keys.
pub fn check_permission(request: &AuthRoleGrantPermissionRequest) -> Result<&Permission, Error> {
    let permission = request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
    if is_valid(permission) { Ok(permission) } else { Err(Error::InvalidAuthMgmt) }
}

/// Returns true if a permission has a valid range of keys.
fn is_valid(Permission { key, range_end, .. }: &Permission) -> bool {
    !key.is_empty() && (range_end.is_empty() || &range_end[..] == b"\0" || key < range_end)
}

/// Returns the hash to store. etcd has a special error text for a hash that cannot be decoded; `rpc::auth` sends it.
fn hash(options: Option<&UserAddOptions>, password: &str, hashed: &str) -> Result<Bytes, Error> {
    if options.is_some_and(|options| options.no_password) {
        return Ok(Bytes::new());
    }
    password::of_entry(password, hashed).map_err(|UndecodableHash| Error::AuthFailed)
}

#[cfg(test)]
mod tests;
