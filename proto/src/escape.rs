//! Makes text of any bytes, and the same bytes of that text again.
//!
//! etcd before 3.7 accepts any bytes as the name of a user or role, and writes them into its log and db file. prost
//! refuses such a `string` field. So each byte that is not UTF-8 becomes a private-use character of plane 16.

use bytes::Bytes;
use prost::{DecodeError, encoding};

use crate::nesting::{Field, Fields};

/// The character that stands for a byte is this number plus the byte, which is at least 0x80.
const BASE: u32 = 0x10_ff00;

/// Replaces each byte that is not part of valid UTF-8.
pub fn escape(bytes: &[u8]) -> Vec<u8> {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().filter_map(|byte| char::from_u32(BASE + u32::from(*byte))));
    }
    text.into_bytes()
}

/// Reverses [`escape`].
pub fn unescape(text: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        for char in chunk.valid().chars() {
            match escaped_byte(char) {
                Some(byte) => bytes.push(byte),
                None => bytes.extend(char.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        bytes.extend(chunk.invalid());
    }
    bytes
}

/// Returns true if the text stands for bytes that are not UTF-8.
pub fn is_escaped(text: &str) -> bool {
    text.chars().any(|char| escaped_byte(char).is_some())
}

fn escaped_byte(char: char) -> Option<u8> {
    u8::try_from(u32::from(char).checked_sub(BASE)?).ok().filter(|byte| !byte.is_ascii())
}

/// Changes the values of these length-delimited fields of an encoded message.
pub fn map_fields(message: Bytes, numbers: &[u32], change: fn(&[u8]) -> Vec<u8>) -> Result<Vec<u8>, DecodeError> {
    rewrite(message, |number, value| Ok(numbers.contains(&number).then(|| change(&value))))
}

/// Escapes the names and passwords in an encoded `InternalRaftRequest`.
pub fn escape_raft_request(request: Bytes) -> Result<Vec<u8>, DecodeError> {
    rewrite(request, |number, message| {
        let texts: &[u32] = match number {
            // The header.
            100 => &[2],
            // Requests with one name.
            1101 | 1102 | 1200..=1204 => &[1],
            // Requests with a user, and a password or a role.
            1012 | 1104 | 1105 => &[1, 2],
            // Requests that also have the hash of the password.
            1100 => &[1, 2, 4],
            1103 => &[1, 2, 3],
            _ => return Ok(None),
        };
        map_fields(message, texts, escape).map(Some)
    })
}

/// Copies a message. `change` gets each length-delimited field, and may return another value for it.
fn rewrite(
    message: Bytes,
    change: impl Fn(u32, Bytes) -> Result<Option<Vec<u8>>, DecodeError>,
) -> Result<Vec<u8>, DecodeError> {
    let mut out = Vec::with_capacity(message.len());
    for field in Fields(message) {
        let Field { number, whole, value } = field?;
        match value.map_or(Ok(None), |value| change(number, value))? {
            Some(value) => encoding::bytes::encode(number, &value, &mut out),
            None => out.extend(whole),
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::etcdserverpb::*;

    #[test]
    fn any_bytes_become_text_and_come_back() {
        for bytes in [&b""[..], b"j\xfcrgen", "jürgen".as_bytes(), b"\x80\xff\xc3", b"\xf4\x8f"] {
            let text = String::from_utf8(escape(bytes)).unwrap();
            assert_eq!(unescape(text.as_bytes()), bytes);
            assert_eq!(is_escaped(&text), str::from_utf8(bytes).is_err());
        }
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
        let escaped = InternalRaftRequest::decode(&escape_raft_request(entry.into()).unwrap()[..]).unwrap();
        assert_eq!(escaped, request("a#\u{10fffc}", b"a#\xfc"));
    }
}
