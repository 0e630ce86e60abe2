//! Users, roles and the auth status in the db file. Names that are not UTF-8 are [escaped](forebay_proto::escape) in
//! memory only.

use bytes::Bytes;
use forebay_proto::{
    authpb,
    escape::{escape, map_fields, unescape},
    lenient::repair_user,
};
use prost::Message;

use super::{AUTH, AUTH_ENABLED, AUTH_REVISION, AUTH_ROLES, AUTH_USERS, Error, Value, get, malformed, values};
use crate::db::ReadTxn;

/// The fields with names: a user's own and those of its roles, and that of a role.
const USER_NAMES: &[u32] = &[1, 3];
const ROLE_NAMES: &[u32] = &[1];

/// All auth data of a file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Auth {
    /// True if auth is enabled.
    pub enabled: bool,
    /// The number of changes to users and roles, starting at 1 in a new file.
    pub revision: u64,
    /// Users in ascending order of their names. Passwords are bcrypt hashes.
    pub users: Vec<authpb::User>,
    /// Roles in ascending order of their names.
    pub roles: Vec<authpb::Role>,
}

/// The auth status.
pub fn auth_enabled(enabled: bool) -> Value {
    Value::new(AUTH, AUTH_ENABLED, [u8::from(enabled)])
}

/// The auth revision.
pub fn auth_revision(revision: u64) -> Value {
    Value::new(AUTH, AUTH_REVISION, revision.to_be_bytes())
}

/// A user. The key is the user's name.
pub fn user(user: &authpb::User) -> Value {
    Value::new(AUTH_USERS, unescape(&user.name), encode(user, USER_NAMES))
}

/// A role. The key is the role's name.
pub fn role(role: &authpb::Role) -> Value {
    Value::new(AUTH_ROLES, unescape(&role.name), encode(role, ROLE_NAMES))
}

/// Decodes a stored user.
pub fn user_of(value: &[u8]) -> Option<authpb::User> {
    decode(value, USER_NAMES).or_else(|| decode(&repair_user(value)?, USER_NAMES))
}

fn encode(record: &impl Message, names: &[u32]) -> Vec<u8> {
    map_fields(record.encode_to_vec().into(), names, unescape).expect("invariant: prost encodes valid fields")
}

fn decode<M: Message + Default>(value: &[u8], names: &[u32]) -> Option<M> {
    M::decode(Bytes::from(map_fields(Bytes::copy_from_slice(value), names, escape).ok()?)).ok()
}

/// The auth revision; 0 if the file has none.
pub fn read_auth_revision(txn: &ReadTxn) -> Result<u64, Error> {
    let Some(value) = get(txn, AUTH, AUTH_REVISION)? else { return Ok(0) };
    let bytes = <[u8; 8]>::try_from(&value[..]).map_err(|_| malformed(AUTH, AUTH_REVISION, "8 bytes"))?;
    Ok(u64::from_be_bytes(bytes))
}

/// Reads all auth data.
pub fn read_auth(txn: &ReadTxn) -> Result<Auth, Error> {
    Ok(Auth {
        enabled: super::read_auth_enabled(txn)?,
        revision: read_auth_revision(txn)?,
        users: values(txn, AUTH_USERS, "a user", |_, value| user_of(value))?,
        roles: values(txn, AUTH_ROLES, "a role", |_, value| decode(value, ROLE_NAMES))?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::tests::scratch;

    #[test]
    fn names_that_are_not_utf8_are_read_and_written_back_unchanged() {
        let (_directory, db) = scratch();
        let stored = [
            Value::new(AUTH_USERS, *b"j\xfc", *b"\x0a\x02j\xfc\x1a\x02b\xfc"),
            Value::new(AUTH_ROLES, *b"b\xfc", *b"\x0a\x02b\xfc"),
        ];
        let mut txn = db.begin_write().unwrap();
        stored.iter().for_each(|value| value.put(&mut txn).unwrap());
        txn.commit().unwrap();
        let Auth { users, roles, .. } = read_auth(&db.begin_read()).unwrap();
        assert_eq!(users[0].roles[0].as_bytes(), roles[0].name);
        assert_eq!([user(&users[0]), role(&roles[0])], stored);
    }

    #[test]
    fn the_options_of_a_user_may_have_a_field_that_only_etcd_can_skip() {
        let user = user_of(b"\x0a\x01u\x22\x08\x08\x01\x80\x80\x80\x80\x10\x01").unwrap();
        assert!(user.name == "u" && user.options.unwrap().no_password);
    }

    #[test]
    fn auth_reads_back_as_put() {
        let (_directory, db) = scratch();
        assert_eq!(read_auth(&db.begin_read()).unwrap(), Auth { revision: 1, ..Auth::default() });
        let root = authpb::User { name: "root".into(), roles: vec!["root".into()], ..Default::default() };
        let reader = authpb::Role {
            name: "reader".into(),
            key_permission: vec![authpb::Permission { perm_type: 0, key: "a".into(), range_end: "b".into() }],
        };
        let mut txn = db.begin_write().unwrap();
        for value in [auth_enabled(true), auth_revision(9), user(&root), role(&reader)] {
            value.put(&mut txn).unwrap();
        }
        txn.commit().unwrap();
        let expected = Auth { enabled: true, revision: 9, users: vec![root], roles: vec![reader] };
        assert_eq!(read_auth(&db.begin_read()).unwrap(), expected);
    }
}
