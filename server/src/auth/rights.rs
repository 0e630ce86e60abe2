//! Checks if a caller may make a request, by the caller's permissions and the keys in the request.
//!
//! All keys of a request are checked. For a transaction, these are the keys of both branches and of nested
//! transactions. For a put with a lease, these include the keys already attached to the lease, because the owner of a
//! lease can delete them.

use std::collections::BTreeSet;

use bytes::Bytes;
use forebay_proto::{
    Error, KeyRange,
    authpb::User,
    etcdserverpb::{
        DeleteRangeRequest, InternalRaftRequest, PutRequest, RangeRequest, TxnRequest, request_op::Request,
    },
};
use parking_lot::{Mutex, MutexGuard};

use super::{
    AuthStore, Caller, ROOT,
    permissions::{GrantedKeys, PermissionTree},
    store::has_role,
};
use crate::lease::Lessor;

/// A caller, and the users and roles by which to judge its requests.
#[derive(Debug)]
pub struct Rights<'s> {
    store: &'s AuthStore,
    caller: &'s Caller,
}

impl<'s> Rights<'s> {
    /// Returns `None` while auth is disabled, because then everything is allowed.
    pub fn of(store: &'s AuthStore, caller: &'s Caller) -> Option<Rights<'s>> {
        store.is_enabled().then_some(Rights { store, caller })
    }

    /// Checks that the caller is authenticated.
    pub fn user(&self) -> Result<(), Error> {
        if *self.caller == Caller::nobody() { Err(Error::UserEmpty) } else { Ok(()) }
    }

    /// Checks that the caller has the role root. As in etcd, the caller's token may be of an older auth revision.
    pub fn admin(&self) -> Result<(), Error> {
        if self.caller.user().is_empty() {
            return Err(Error::UserEmpty);
        }
        match self.store.user(self.caller.user()) {
            None => Err(Error::UserNotFound),
            Some(user) if has_role(user, ROOT) => Ok(()),
            Some(_) => Err(Error::PermissionDenied),
        }
    }

    /// Checks that the caller may ask about a user. All users may ask about themselves.
    pub fn about_user(&self, name: &str) -> Result<(), Error> {
        self.admin().or_else(|error| if self.caller.user() == name { Ok(()) } else { Err(error) })
    }

    /// Checks that the caller may ask about a role. All users may ask about their own roles.
    pub fn about_role(&self, role: &str) -> Result<(), Error> {
        let is_own = || self.store.user(self.caller.user()).is_some_and(|user| has_role(user, role));
        self.admin().or_else(|error| if is_own() { Ok(()) } else { Err(error) })
    }

    /// Checks that the caller may read these keys.
    pub fn read(&self, range: &KeyRange) -> Result<(), Error> {
        self.check_granted(|granted| granted.read.cover(range))
    }

    /// Checks that the caller may write these keys.
    pub fn write(&self, range: &KeyRange) -> Result<(), Error> {
        self.check_granted(|granted| granted.write.cover(range))
    }

    fn check_granted(&self, allows: impl FnOnce(&GrantedKeys) -> bool) -> Result<(), Error> {
        if has_role(self.known_user()?, ROOT) {
            return Ok(());
        }
        let granted = self.store.granted(self.caller.user());
        let may = granted.is_some_and(|granted| allows(granted));
        if may { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    /// The caller's user. Fails if the caller was identified at an older auth revision.
    fn known_user(&self) -> Result<&User, Error> {
        if self.caller.revision == 0 {
            return Err(Error::UserEmpty);
        }
        if self.caller.revision < self.store.revision() {
            return Err(Error::AuthOldRevision);
        }
        self.store.user(self.caller.user()).ok_or(Error::PermissionDenied)
    }

    /// Checks that the caller may have this request applied.
    pub fn request(&self, request: &InternalRaftRequest, lessor: &Mutex<Lessor>) -> Result<(), Error> {
        match request {
            InternalRaftRequest { put: Some(put), .. } => self.put(put, lessor),
            InternalRaftRequest { txn: Some(txn), .. } => self.txn(txn, lessor),
            InternalRaftRequest { delete_range: Some(delete), .. } => self.delete_range(delete),
            InternalRaftRequest { lease_revoke: Some(revoke), .. } => self.write_lease(revoke.id, lessor),
            request => AuthNeed::of(request).map_or(Ok(()), |need| need.authorize(self)),
        }
    }

    /// Checks that the caller may make this range request.
    pub fn range(&self, request: &RangeRequest) -> Result<(), Error> {
        self.read(&KeyRange::new(request.key.clone(), request.range_end.clone()))
    }

    /// Checks that the caller may make this put.
    pub fn put(&self, request: &PutRequest, lessor: &Mutex<Lessor>) -> Result<(), Error> {
        self.put_with_lease(request, request.lease, lessor)
    }

    /// Checks a put as if it had this lease.
    fn put_with_lease(&self, request: &PutRequest, lease: i64, lessor: &Mutex<Lessor>) -> Result<(), Error> {
        let key = KeyRange::Key(request.key.clone());
        self.write(&key)?;
        if lease != 0 {
            self.write_lease(lease, lessor)?;
        }
        if request.prev_kv { self.read(&key) } else { Ok(()) }
    }

    /// Checks that the caller may make this deletion.
    pub fn delete_range(&self, request: &DeleteRangeRequest) -> Result<(), Error> {
        let range = KeyRange::new(request.key.clone(), request.range_end.clone());
        self.write(&range)?;
        if request.prev_kv { self.read(&range) } else { Ok(()) }
    }

    /// Checks that the caller may run this transaction, whichever branch is taken.
    pub fn txn(&self, request: &TxnRequest, lessor: &Mutex<Lessor>) -> Result<(), Error> {
        self.nested_txn(request, lessor, &mut BTreeSet::new())
    }

    fn nested_txn(
        &self,
        request: &TxnRequest,
        lessor: &Mutex<Lessor>,
        checked: &mut BTreeSet<i64>,
    ) -> Result<(), Error> {
        for compare in &request.compare {
            self.read(&KeyRange::new(compare.key.clone(), compare.range_end.clone()))?;
        }
        request.success.iter().chain(&request.failure).try_for_each(|op| match &op.request {
            Some(Request::RequestRange(range)) => self.range(range),
            Some(Request::RequestPut(put)) => {
                // The check of a lease can take milliseconds, and all puts may have the same one.
                let is_unchecked = put.lease != 0 && checked.insert(put.lease);
                self.put_with_lease(put, if is_unchecked { put.lease } else { 0 }, lessor)
            }
            Some(Request::RequestDeleteRange(delete)) => self.delete_range(delete),
            Some(Request::RequestTxn(txn)) => self.nested_txn(txn, lessor, checked),
            None => Ok(()),
        })
    }

    /// Checks that the caller may revoke or renew a lease, or attach another key. The caller needs write permission for
    /// all keys of the lease.
    pub fn write_lease(&self, id: i64, lessor: &Mutex<Lessor>) -> Result<(), Error> {
        self.each_key(id, lessor, |granted| &granted.write)
    }

    /// Checks that the caller may see which keys are attached to a lease.
    pub fn read_lease(&self, id: i64, lessor: &Mutex<Lessor>) -> Result<(), Error> {
        self.each_key(id, lessor, |granted| &granted.read)
    }

    /// Checks that the caller may read each of these keys.
    pub fn read_each(&self, keys: &[Bytes]) -> Result<(), Error> {
        // As in etcd, root's JWT may be from before the last change of users or roles.
        if self.admin().is_ok() {
            return Ok(());
        }
        self.check_granted(|granted| {
            // The keys from a leader of etcd are in any order.
            let mut sorted: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
            sorted.sort_unstable();
            granted.read.cover_each(|from| sorted.get(sorted.partition_point(|key| *key < from)).copied())
        })
    }

    fn each_key(
        &self,
        id: i64,
        lessor: &Mutex<Lessor>,
        right: fn(&GrantedKeys) -> &PermissionTree,
    ) -> Result<(), Error> {
        // The table is locked for one lease at a time, because renewals wait for it.
        let lessor = lessor.lock();
        if lessor.keys(id).next().is_none() || self.admin().is_ok() {
            return Ok(());
        }
        let checked = self.check_granted(|granted| right(granted).cover_each(|from| lessor.first_key_from(id, from)));
        MutexGuard::unlock_fair(lessor);
        checked
    }
}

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
