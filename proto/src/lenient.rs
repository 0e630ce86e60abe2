//! Repairs entries of etcd before 3.7 that prost refuses.
//!
//! Those releases accept any bytes in a `string` field. 3.5 and 3.6 also copy the unknown fields of a request into the
//! log, and skip them by looser rules than prost. They propose a request before they check its caller, so any client
//! could otherwise stop the members that cannot read the entry.

use prost::encoding;

use crate::{
    TXN_DEPTH_MAX, decode_raft_request,
    escape::escape,
    etcdserverpb::InternalRaftRequest,
    types::{TYPES, Type},
    varint,
};

/// Each txn needs two messages. The rest is for the entry, a txn that a member has put around it, and the last put.
const DEPTH_MAX: usize = 2 * TXN_DEPTH_MAX + 4;

const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const DELIMITED: u64 = 2;
const GROUP_START: u64 = 3;
const GROUP_END: u64 = 4;
const FIXED_32: u64 = 5;

/// Decodes an entry that [`decode_raft_request`] has refused, if it can be repaired.
pub fn decode_repaired(request: &[u8]) -> Option<InternalRaftRequest> {
    decode_raft_request(repair_raft_request(request)?.into()).ok()
}

/// Copies an encoded `InternalRaftRequest` without its unknown fields, and [escapes](crate::escape) its strings.
/// Returns `None` if etcd cannot read it either.
pub fn repair_raft_request(request: &[u8]) -> Option<Vec<u8>> {
    repair(".etcdserverpb.InternalRaftRequest", request, 0)
}

/// Does the same for an encoded `User`, whose options etcd stores as it has received them.
pub fn repair_user(user: &[u8]) -> Option<Vec<u8>> {
    repair(".authpb.User", user, 0)
}

fn repair(type_name: &str, mut bytes: &[u8], depth: usize) -> Option<Vec<u8>> {
    let fields = TYPES.messages.get(type_name).filter(|_| depth < DEPTH_MAX)?;
    let mut out = Vec::with_capacity(bytes.len());
    while !bytes.is_empty() {
        let from = bytes;
        let key = varint::take(&mut bytes)?;
        let value = take_value(key & 7, &mut bytes)?;
        let Ok(number) = u32::try_from(key >> 3) else { continue };
        match (fields.get(&number), key & 7) {
            (None, _) => {}
            (Some(field), DELIMITED) if field.kind == Type::Message => {
                encoding::bytes::encode(number, &repair(&field.of, value, depth + 1)?, &mut out);
            }
            (Some(field), DELIMITED) if field.kind == Type::String => {
                encoding::bytes::encode(number, &escape(value), &mut out);
            }
            // etcd has encoded the fields that it knows itself.
            (Some(_), _) => out.extend_from_slice(&from[..from.len() - bytes.len()]),
        }
    }
    Some(out)
}

/// Advances `bytes` past a value. Returns its content if it is delimited by a length.
fn take_value<'b>(mut wire_type: u64, bytes: &mut &'b [u8]) -> Option<&'b [u8]> {
    // etcd only counts groups, and does not compare their numbers.
    let mut open_groups: usize = 0;
    loop {
        let len = match wire_type {
            VARINT => varint::take(bytes).map(|_| 0)?,
            FIXED_64 => 8,
            DELIMITED => usize::try_from(varint::take(bytes)?).ok()?,
            GROUP_START => {
                open_groups += 1;
                0
            }
            GROUP_END => {
                open_groups = open_groups.checked_sub(1)?;
                0
            }
            FIXED_32 => 4,
            _ => return None,
        };
        let value = bytes.split_off(..len)?;
        if open_groups == 0 {
            return Some(value);
        }
        wire_type = varint::take(bytes)? & 7;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message as _;

    use super::*;
    use crate::etcdserverpb::*;

    fn delimited(number: u32, value: Vec<u8>) -> Vec<u8> {
        let mut out = Vec::new();
        encoding::bytes::encode(number, &value, &mut out);
        out
    }

    /// An entry with a put in this many txns. `more` is appended to the put.
    fn entry(txns: usize, more: &[u8]) -> Vec<u8> {
        let put = [&PutRequest { key: "k".into(), lease: 7, ..Default::default() }.encode_to_vec(), more].concat();
        let txn = |op| delimited(2, op);
        delimited(6, (1..txns).fold(txn(delimited(2, put)), |inner, _| txn(delimited(4, inner))))
    }

    #[test]
    fn unknown_fields_that_only_etcd_can_skip_are_removed() {
        let unknown = [
            // The number 2^29, a varint with 70 bits, a group that ends with another number, and 101 nested groups.
            vec![0x80, 0x80, 0x80, 0x80, 0x10, 1],
            [&[0x78][..], &[0xff; 9], &[0x7f]].concat(),
            vec![0x7b, 0x08, 1, 0x74],
            [[0x7b; 101], [0x7c; 101]].concat(),
        ];
        for more in unknown {
            for txns in [1, TXN_DEPTH_MAX + 1] {
                assert!(decode_raft_request(entry(txns, &more).into()).is_err(), "{more:x?}");
                assert_eq!(repair_raft_request(&entry(txns, &more)), Some(entry(txns, &[])), "{more:x?}");
            }
        }
    }

    #[test]
    fn an_entry_that_is_cut_off_or_too_deep_is_not_repaired() {
        for more in [&[0x7b][..], &[0x7c], &[0x7a, 2, 0], &[0x79, 0], &[0x7e]] {
            assert_eq!(repair_raft_request(&entry(1, more)), None, "{more:x?}");
        }
        assert_eq!(repair_raft_request(&entry(TXN_DEPTH_MAX + 2, &[])), None);
    }

    #[test]
    fn all_names_in_an_entry_are_escaped_and_no_keys() {
        let request = |text: &str, key: &'static [u8]| {
            let (name, user, role, password) = (|| text.into(), || text.into(), || text.into(), || text.into());
            let key = || Bytes::from_static(key);
            InternalRaftRequest {
                header: Some(RequestHeader { id: 7, username: name(), auth_revision: 1 }),
                put: Some(PutRequest { key: key(), value: key(), ..Default::default() }),
                authenticate: Some(InternalAuthenticateRequest { name: name(), ..Default::default() }),
                auth_user_add: Some(AuthUserAddRequest {
                    name: name(),
                    password: password(),
                    hashed_password: password(),
                    options: None,
                }),
                auth_user_delete: Some(AuthUserDeleteRequest { name: name() }),
                auth_user_get: Some(AuthUserGetRequest { name: name() }),
                auth_user_change_password: Some(AuthUserChangePasswordRequest {
                    name: name(),
                    password: password(),
                    hashed_password: password(),
                }),
                auth_user_grant_role: Some(AuthUserGrantRoleRequest { user: user(), role: role() }),
                auth_user_revoke_role: Some(AuthUserRevokeRoleRequest { name: name(), role: role() }),
                auth_role_add: Some(AuthRoleAddRequest { name: name() }),
                auth_role_delete: Some(AuthRoleDeleteRequest { role: role() }),
                auth_role_get: Some(AuthRoleGetRequest { role: role() }),
                auth_role_grant_permission: Some(AuthRoleGrantPermissionRequest { name: name(), perm: None }),
                auth_role_revoke_permission: Some(AuthRoleRevokePermissionRequest {
                    role: role(),
                    key: key(),
                    range_end: key(),
                }),
                ..Default::default()
            }
        };
        let mut entry = request("a#~", b"a#~").encode_to_vec();
        for at in 1..entry.len() {
            if entry[at - 1..=at] == *b"#~" {
                entry[at] = 0xfc;
            }
        }
        let escaped = InternalRaftRequest::decode(&repair_raft_request(&entry).unwrap()[..]).unwrap();
        assert_eq!(escaped, request("a#\u{10fffc}", b"a#\xfc"));
    }
}
