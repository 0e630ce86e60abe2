use std::assert_matches;

use forebay_proto::{KeyRange, authpb::permission::Type};

use super::*;
use crate::{
    auth::{Caller, Rights},
    lease::{LeaseRules, Lessor},
};

/// A store, with the changes that it wants written to the db file.
#[derive(Default)]
struct Fixture {
    store: AuthStore,
    ops: Vec<BackendOp>,
}

fn permission(kind: Type, key: &'static str, range_end: &'static str) -> Permission {
    Permission { perm_type: kind as i32, key: key.into(), range_end: range_end.into() }
}

impl Fixture {
    fn add_user(&mut self, name: &str) -> Result<(), Error> {
        let request = AuthUserAddRequest { name: name.to_owned(), ..Default::default() };
        self.store.add_user(&request, &mut self.ops)
    }

    fn grant_role(&mut self, user: &str, role: &str) -> Result<(), Error> {
        let request = AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
        self.store.grant_role(&request, &mut self.ops)
    }

    fn revoke_role(&mut self, user: &str, role: &str) -> Result<(), Error> {
        let request = AuthUserRevokeRoleRequest { name: user.to_owned(), role: role.to_owned() };
        self.store.revoke_role(&request, &mut self.ops)
    }

    fn add_role(&mut self, name: &str) -> Result<(), Error> {
        self.store.add_role(name, &mut self.ops)
    }

    fn permit(&mut self, role: &str, perm: Permission) -> Result<(), Error> {
        let request = AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(perm) };
        self.store.grant_permission(&request, &mut self.ops)
    }

    fn forbid(&mut self, role: &str, key: &'static str, end: &'static str) -> Result<(), Error> {
        let (role, key, range_end) = (role.to_owned(), key.into(), end.into());
        self.store.revoke_permission(&AuthRoleRevokePermissionRequest { role, key, range_end }, &mut self.ops)
    }

    /// Creates a store with auth enabled, the user root, and the user alice, whose role can read a to c.
    fn with_people() -> Fixture {
        let mut fixture = Fixture::default();
        for user in [ROOT, "alice"] {
            fixture.add_user(user).unwrap();
        }
        fixture.grant_role(ROOT, ROOT).unwrap();
        fixture.add_role("some").unwrap();
        fixture.permit("some", permission(Type::Read, "a", "c")).unwrap();
        fixture.grant_role("alice", "some").unwrap();
        fixture.store.enable(&mut fixture.ops).unwrap();
        fixture
    }

    fn authorize(&self, user: &str, authorize: impl FnOnce(&Rights<'_>) -> Result<(), Error>) -> Result<(), Error> {
        let caller = Caller::new(user, self.store.revision());
        authorize(&Rights::of(&self.store, &caller).expect("auth is on"))
    }

    fn may_read(&self, user: &str, key: &'static str) -> Result<(), Error> {
        self.authorize(user, |rights| rights.read(&KeyRange::Key(key.into())))
    }

    fn reread(&self) -> AuthStore {
        let users = self.store.users.values().map(|user| user.record.clone()).collect();
        let roles = self.store.roles.values().cloned().collect();
        AuthStore::new(schema::Auth { enabled: self.store.enabled, revision: self.store.revision, users, roles })
    }
}

#[test]
fn a_change_is_seen_by_the_next_request() {
    let mut fixture = Fixture::with_people();
    assert_eq!(
        (fixture.may_read("alice", "b"), fixture.may_read("alice", "c")),
        (Ok(()), Err(Error::PermissionDenied))
    );
    fixture.permit("some", permission(Type::Readwrite, "c", "")).unwrap();
    assert_eq!(fixture.may_read("alice", "c"), Ok(()));
    fixture.forbid("some", "a", "c").unwrap();
    assert_eq!(
        (fixture.may_read("alice", "b"), fixture.may_read("alice", "c")),
        (Err(Error::PermissionDenied), Ok(()))
    );
    fixture.add_role("other").unwrap();
    fixture.permit("other", permission(Type::Read, "a", "c")).unwrap();
    fixture.grant_role("alice", "other").unwrap();
    assert_eq!(fixture.may_read("alice", "b"), Ok(()));
    fixture.store.delete_role("other", &mut fixture.ops).unwrap();
    assert_eq!(fixture.may_read("alice", "b"), Err(Error::PermissionDenied));
    assert_eq!(fixture.store.roles_of("alice"), Ok(vec!["some".to_owned()]));
    fixture.store.delete_user("alice", &mut fixture.ops).unwrap();
    assert_eq!(fixture.may_read("alice", "c"), Err(Error::PermissionDenied));
}

#[test]
fn the_roles_of_a_user_cover_a_range_together() {
    let mut fixture = Fixture::with_people();
    fixture.add_role("other").unwrap();
    fixture.permit("other", permission(Type::Read, "c", "e")).unwrap();
    fixture.grant_role("alice", "other").unwrap();
    let range = KeyRange::Range("b".into(), "d".into());
    assert_eq!(fixture.authorize("alice", |rights| rights.read(&range)), Ok(()));
    assert_eq!(fixture.authorize("alice", |rights| rights.write(&range)), Err(Error::PermissionDenied));
    assert_eq!(fixture.authorize(ROOT, |rights| rights.write(&KeyRange::all())), Ok(()));
}

#[test]
fn users_with_the_same_roles_share_their_permissions_until_a_role_changes() {
    let mut fixture = Fixture::with_people();
    fixture.add_role("other").unwrap();
    fixture.add_user("bob").unwrap();
    for (user, role) in [("alice", "other"), ("bob", "other"), ("bob", "some")] {
        fixture.grant_role(user, role).unwrap();
    }
    let granted = |fixture: &Fixture, user| fixture.store.granted(user).unwrap().clone();
    let before = granted(&fixture, "alice");
    assert!(Arc::ptr_eq(&before, &granted(&fixture, "bob")));

    // The old permissions still exist, in `before`, but nobody gets them.
    fixture.permit("other", permission(Type::Read, "x", "")).unwrap();
    assert_eq!((fixture.may_read("alice", "x"), fixture.may_read("bob", "x")), (Ok(()), Ok(())));
    let _kept = granted(&fixture, "alice");
    fixture.store.delete_role("other", &mut fixture.ops).unwrap();
    fixture.add_role("other").unwrap();
    fixture.grant_role("bob", "other").unwrap();
    assert_eq!(fixture.may_read("bob", "x"), Err(Error::PermissionDenied));

    fixture.revoke_role("bob", "some").unwrap();
    assert_eq!((fixture.may_read("alice", "b"), fixture.may_read("bob", "b")), (Ok(()), Err(Error::PermissionDenied)));
}

#[test]
fn changes_that_lock_out_all_users_are_refused_while_auth_is_enabled() {
    let mut fixture = Fixture::default();
    assert_eq!(fixture.store.enable(&mut fixture.ops), Err(Error::RootUserNotExist));
    fixture.add_user(ROOT).unwrap();
    assert_eq!(fixture.store.enable(&mut fixture.ops), Err(Error::RootRoleNotExist));
    let mut fixture = Fixture::with_people();
    fixture.add_role(ROOT).unwrap();
    assert_eq!(fixture.store.delete_user(ROOT, &mut fixture.ops), Err(Error::InvalidAuthMgmt));
    assert_eq!(fixture.revoke_role(ROOT, ROOT), Err(Error::InvalidAuthMgmt));
    assert_eq!(fixture.store.delete_role(ROOT, &mut fixture.ops), Err(Error::InvalidAuthMgmt));
    fixture.store.disable(&mut fixture.ops);
    assert_eq!(fixture.revoke_role(ROOT, ROOT), Ok(()));
    assert_eq!(fixture.store.delete_user(ROOT, &mut fixture.ops), Ok(()));
}

#[test]
fn each_change_increments_the_auth_revision_and_a_no_op_does_not() {
    let mut fixture = Fixture::with_people();
    let revision = |fixture: &Fixture| fixture.store.revision();
    let before = revision(&fixture);
    fixture.store.enable(&mut fixture.ops).unwrap();
    fixture.grant_role("alice", "some").unwrap();
    assert_eq!(fixture.add_user("alice"), Err(Error::UserAlreadyExist));
    assert_eq!(revision(&fixture), before);
    fixture.ops.clear();
    fixture.store.disable(&mut fixture.ops);
    assert_eq!((revision(&fixture), fixture.ops.len()), (before + 1, 2));
    fixture.store.disable(&mut fixture.ops);
    assert_eq!(revision(&fixture), before + 1);
}

#[test]
fn only_the_first_permission_with_the_same_start_key_is_updated_in_place() {
    let mut fixture = Fixture::with_people();
    fixture.permit("some", permission(Type::Read, "a", "b")).unwrap();
    fixture.permit("some", permission(Type::Write, "a", "b")).unwrap();
    fixture.permit("some", permission(Type::Write, "a", "c")).unwrap();
    let expected =
        [permission(Type::Write, "a", "c"), permission(Type::Read, "a", "b"), permission(Type::Write, "a", "b")];
    assert_eq!(fixture.store.permissions_of("some").unwrap(), expected);
    assert_eq!(fixture.forbid("some", "a", "b"), Ok(()));
    assert_eq!(fixture.store.permissions_of("some").unwrap(), expected[..1]);
}

#[test]
fn a_caller_with_an_old_auth_revision_cannot_access_keys() {
    let fixture = Fixture::with_people();
    let authorize = |caller: &Caller| {
        let rights = Rights::of(&fixture.store, caller).unwrap();
        [rights.read(&KeyRange::Key("b".into())), rights.user(), rights.admin()]
    };
    let current = fixture.store.revision();
    assert_eq!(authorize(&Caller::nobody()), [Err(Error::UserEmpty); 3]);
    let old = Caller::new("alice", current - 1);
    assert_eq!(authorize(&old), [Err(Error::AuthOldRevision), Ok(()), Err(Error::PermissionDenied)]);
    assert_eq!(authorize(&Caller::new("alice", current))[0], Ok(()));
    let gone = Caller::new("gone", current);
    assert_eq!(authorize(&gone), [Err(Error::PermissionDenied), Ok(()), Err(Error::UserNotFound)]);
    // As in etcd, root can manage users with a token of an older auth revision, but not read keys.
    assert_eq!(authorize(&Caller::new(ROOT, current - 1)), [Err(Error::AuthOldRevision), Ok(()), Ok(())]);
}

#[test]
fn every_key_of_a_nested_txn_is_authorized() {
    use forebay_proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request};
    let fixture = Fixture::with_people();
    let op = |request| RequestOp { request: Some(request) };
    let range = |key: &'static str| op(Request::RequestRange(RangeRequest { key: key.into(), ..Default::default() }));
    let put = op(Request::RequestPut(PutRequest { key: "b".into(), ..Default::default() }));
    let nest = |txn| op(Request::RequestTxn(txn));
    let success = |ops| TxnRequest { success: ops, ..Default::default() };
    let failure = |ops| TxnRequest { failure: ops, ..Default::default() };
    let compare = |key: &'static str| Compare { key: key.into(), ..Default::default() };
    let authorize = |txn: &TxnRequest| {
        fixture.authorize("alice", |rights| {
            rights.txn(txn, &Lessor::new(LeaseRules { min_ttl: 1, ..LeaseRules::default() }).into())
        })
    };
    assert_eq!(authorize(&success(vec![range("a"), nest(failure(vec![range("b")]))])), Ok(()));
    for txn in [
        success(vec![range("a"), range("c")]),
        failure(vec![range("c")]),
        success(vec![put]),
        success(vec![nest(success(vec![nest(failure(vec![range("c")]))]))]),
        failure(vec![nest(TxnRequest { compare: vec![compare("c")], ..Default::default() })]),
        TxnRequest { compare: vec![compare("a"), compare("c")], ..Default::default() },
    ] {
        assert_eq!(authorize(&txn), Err(Error::PermissionDenied), "{txn:?}");
    }
}

#[test]
fn a_lease_needs_write_permission_for_its_keys() {
    use forebay_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request};
    let mut fixture = Fixture::with_people();
    fixture.permit("some", permission(Type::Write, "a", "c")).unwrap();
    let mut lessor = Lessor::new(LeaseRules { min_ttl: 1, ..LeaseRules::default() });
    let now = std::time::Instant::now();
    for (id, key) in [(1, "a"), (2, "z")] {
        lessor.grant(id, 100, now).unwrap();
        lessor.attach(id, key.as_bytes());
    }
    let lessor = lessor.into();
    let put = |lease| PutRequest { key: "b".into(), lease, ..Default::default() };
    let authorize_txn = |leases: [i64; 3]| {
        let ops = leases.map(|lease| RequestOp { request: Some(Request::RequestPut(put(lease))) });
        fixture
            .authorize("alice", |rights| rights.txn(&TxnRequest { failure: ops.into(), ..Default::default() }, &lessor))
    };
    assert_eq!((authorize_txn([1, 0, 1]), authorize_txn([1, 1, 2])), (Ok(()), Err(Error::PermissionDenied)));
    let authorize = |user: &str, lease| {
        fixture.authorize(user, |rights| {
            rights.put(&put(lease), &lessor).and_then(|()| rights.write_lease(lease, &lessor))
        })
    };
    assert_eq!((authorize("alice", 1), authorize("alice", 2)), (Ok(()), Err(Error::PermissionDenied)));
    assert_eq!((authorize("alice", 3), authorize(ROOT, 2)), (Ok(()), Ok(())));
    let prev = PutRequest { key: "b".into(), prev_kv: true, ..Default::default() };
    fixture.forbid("some", "a", "c").unwrap();
    fixture.permit("some", permission(Type::Write, "a", "c")).unwrap();
    assert_eq!(fixture.authorize("alice", |rights| rights.put(&prev, &lessor)), Err(Error::PermissionDenied));
}

#[test]
fn users_may_read_their_own_user_and_roles() {
    let fixture = Fixture::with_people();
    let about = |user: &'static str, name: &'static str| fixture.authorize(user, |rights| rights.about_user(name));
    assert_eq!((about("alice", "alice"), about("alice", ROOT)), (Ok(()), Err(Error::PermissionDenied)));
    assert_eq!(about(ROOT, "alice"), Ok(()));
    let role = |user: &'static str, role: &'static str| fixture.authorize(user, |rights| rights.about_role(role));
    assert_eq!((role("alice", "some"), role("alice", ROOT)), (Ok(()), Err(Error::PermissionDenied)));
}

#[test]
fn a_store_loaded_from_the_file_grants_the_same_permissions() {
    let fixture = Fixture::with_people();
    let store = fixture.reread();
    let caller = Caller::new("alice", store.revision());
    let rights = Rights::of(&store, &caller).unwrap();
    assert_eq!(rights.read(&KeyRange::Key("b".into())), Ok(()));
    assert_eq!(rights.read(&KeyRange::Key("c".into())), Err(Error::PermissionDenied));
}

#[test]
fn cleared_permissions_are_freed_and_computed_again() {
    let mut fixture = Fixture::with_people();
    assert_eq!(fixture.may_read("alice", "b"), Ok(()));
    assert!(fixture.store.cache_bytes() > 0);
    let granted = Arc::downgrade(fixture.store.granted("alice").unwrap());
    fixture.store.clear_cache();
    assert_eq!((granted.strong_count(), fixture.store.cache_bytes()), (0, 0));
    assert_eq!(fixture.may_read("alice", "b"), Ok(()));
}

#[test]
fn a_batch_of_grants_writes_the_role_once() {
    let mut fixture = Fixture::default();
    fixture.add_role("big").unwrap();
    for key in ["a", "b", "c"] {
        fixture.permit("big", permission(Type::Read, key, "")).unwrap();
    }
    let is_role = |op: &&BackendOp| matches!(op, BackendOp::Put(value) if value.bucket == schema::AUTH_ROLES);
    let written: Vec<_> = fixture.ops.iter().filter(is_role).collect();
    let latest = schema::role(fixture.store.role("big").unwrap());
    assert_matches!(written[..], [BackendOp::Put(value)] if *value == latest, "{written:?}");
}
