//! Decodes the entries of the log.
//!
//! Members of etcd up to 3.5 announce their name and URLs, and the cluster version, by requests of the etcd 2 API.
//! These entries are in the log of every member. They are converted to the requests that replaced them.

use bytes::Bytes;
use forebay_proto::{
    NestingError, decode_raft_request,
    etcdserverpb::{InternalRaftRequest, RangeRequest, RequestHeader},
    lenient::decode_repaired,
    membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest},
};
use prost::Message;
use serde::{Deserialize, Serialize};

/// The reason why an entry cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum EntryError {
    /// The entry is not a request of either API.
    #[error("it cannot be decoded as a request: {0}")]
    NoRequest(NestingError),
    /// The entry writes to the store of etcd 2, which no longer exists.
    #[error(
        "it is an etcd v2 request ({method} {path}), and the v2 store is not supported; migrate clients to v3 first"
    )]
    Store2 {
        /// The HTTP method.
        method: String,
        /// The path of the key.
        path: String,
    },
    /// The entry announces a member, but not in etcd's format.
    #[error("it announces a member at {path}, but not in etcd's format")]
    Announcement {
        /// The path with the member's ID.
        path: String,
    },
}

/// The fields of `etcdserverpb.Request` in etcd 3.5 and before that members use.
#[derive(Clone, PartialEq, Message)]
struct V2Request {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    method: String,
    #[prost(string, tag = "3")]
    path: String,
    #[prost(string, tag = "4")]
    value: String,
}

/// Encodes an announcement for members up to etcd 3.4, which crash on the current format. Returns `None` if the request
/// is not an announcement.
pub fn old_announcement(id: u64, request: &InternalRaftRequest) -> Option<Bytes> {
    let (path, value) = match request {
        InternalRaftRequest { cluster_version_set: Some(set), .. } => ("/0/version".to_owned(), set.ver.clone()),
        InternalRaftRequest { cluster_member_attr_set: Some(set), .. } => {
            let Attributes { name, client_urls } = set.member_attributes.clone().unwrap_or_default();
            let attributes = Attributes2 { name, client_urls: Some(client_urls) };
            let value = serde_json::to_string(&attributes).expect("text can be printed");
            (format!("/0/members/{:x}/attributes", set.member_id), value)
        }
        _ => return None,
    };
    Some(V2Request { id, method: "PUT".into(), path, value }.encode_to_vec().into())
}

/// Decodes an entry.
pub fn read_entry(data: Bytes) -> Result<InternalRaftRequest, EntryError> {
    // The two formats cannot be confused: a path has bytes with which no field of a range may begin.
    decode_raft_request(data.clone()).or_else(|error| {
        if let Some(request) = announcement_of_any_bytes(data.clone()) {
            return Ok(request);
        }
        match V2Request::decode(data.clone()) {
            // Most entries of the current API are v2 requests without any fields.
            Ok(request) if !request.method.is_empty() => announcement(request),
            _ => decode_repaired(&data).ok_or(EntryError::NoRequest(error)),
        }
    })
}

/// An announcement whose text need not be valid UTF-8.
#[derive(Clone, PartialEq, Message)]
struct RawAnnouncement {
    #[prost(message, optional, tag = "100")]
    header: Option<RequestHeader>,
    #[prost(message, optional, tag = "1301")]
    cluster_member_attr_set: Option<RawAttrSetRequest>,
}

#[derive(Clone, PartialEq, Message)]
struct RawAttrSetRequest {
    #[prost(uint64, tag = "1")]
    member_id: u64,
    #[prost(message, optional, tag = "2")]
    member_attributes: Option<RawAttributes>,
}

#[derive(Clone, PartialEq, Message)]
struct RawAttributes {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    client_urls: Vec<Bytes>,
}

/// Decodes an announcement of etcd 3.6, which accepts any bytes as a name.
fn announcement_of_any_bytes(data: Bytes) -> Option<InternalRaftRequest> {
    let RawAnnouncement { header, cluster_member_attr_set } = RawAnnouncement::decode(data).ok()?;
    let RawAttrSetRequest { member_id, member_attributes } = cluster_member_attr_set?;
    let RawAttributes { name, client_urls } = member_attributes.unwrap_or_default();
    let client_urls = client_urls.iter().map(|url| as_in_json(url)).collect();
    let attributes = Attributes { name: as_in_json(&name), client_urls };
    let set = ClusterMemberAttrSetRequest { member_id, member_attributes: Some(attributes) };
    Some(InternalRaftRequest { header, cluster_member_attr_set: Some(set), ..Default::default() })
}

/// Converts text as Go does for JSON, and so for the db file: each byte that is not valid UTF-8 becomes a replacement
/// character.
fn as_in_json(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text
}

fn announcement(request: V2Request) -> Result<InternalRaftRequest, EntryError> {
    let V2Request { id, method, path, value } = request;
    let header = Some(RequestHeader { id, ..RequestHeader::default() });
    if method == "QGET" || method == "SYNC" {
        // The health check of etcd 3.4 reads the old store through the log, and a leader lets its keys expire. Neither
        // comes from a client, or changes anything here.
        return Ok(InternalRaftRequest { header, range: Some(RangeRequest::default()), ..Default::default() });
    }
    if method == "PUT" && path == "/0/version" {
        let set = ClusterVersionSetRequest { ver: value };
        return Ok(InternalRaftRequest { header, cluster_version_set: Some(set), ..Default::default() });
    }
    let member = path.strip_circumfix("/0/members/", "/attributes");
    let Some(member) = member.filter(|_| method == "PUT") else { return Err(EntryError::Store2 { method, path }) };
    let (Ok(member_id), Ok(attributes)) = (u64::from_str_radix(member, 16), serde_json::from_str(&value)) else {
        return Err(EntryError::Announcement { path });
    };
    let Attributes2 { name, client_urls } = attributes;
    let attributes = Attributes { name, client_urls: client_urls.unwrap_or_default() };
    let set = ClusterMemberAttrSetRequest { member_id, member_attributes: Some(attributes) };
    Ok(InternalRaftRequest { header, cluster_member_attr_set: Some(set), ..Default::default() })
}

/// The attributes of a member, in the JSON format of Go.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Attributes2 {
    name: String,
    #[serde(rename = "clientURLs")]
    client_urls: Option<Vec<String>>,
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// Encodes a request like etcd 3.4: with all fields, even if they are not set.
    fn v2_request(method: &str, path: &str, value: &str) -> Bytes {
        let request = V2Request { id: 7, method: method.into(), path: path.into(), value: value.into() };
        let mut bytes = request.encode_to_vec();
        // dir, prevValue, prevIndex, expiration, wait, since, recursive, sorted, quorum, time, stream.
        bytes.extend(b"\x28\x00\x32\x00\x38\x00\x48\x00\x50\x00\x58\x00\x60\x00\x68\x00\x70\x00\x78\x00\x80\x01\x00");
        bytes.into()
    }

    #[test]
    fn announcements_of_old_members_are_understood() {
        let json = r#"{"name":"m1","clientURLs":["http://127.0.0.1:2379"]}"#;
        let request = read_entry(v2_request("PUT", "/0/members/8e9e05c52164694d/attributes", json)).unwrap();
        let set = request.cluster_member_attr_set.unwrap();
        assert_eq!((set.member_id, request.header.unwrap().id), (0x8e9e05c52164694d, 7));
        let attributes = set.member_attributes.unwrap();
        assert_eq!((&attributes.name[..], &attributes.client_urls[..]), ("m1", &["http://127.0.0.1:2379".into()][..]));
        let request = read_entry(v2_request("PUT", "/0/version", "3.4.0")).unwrap();
        assert_eq!(request.cluster_version_set.unwrap().ver, "3.4.0");
    }

    #[test]
    fn an_announcement_in_the_old_format_is_read_like_a_current_one() {
        let attributes = Attributes { name: "m\"1".into(), client_urls: vec!["http://a:1".into()] };
        let set = ClusterMemberAttrSetRequest { member_id: 0xab, member_attributes: Some(attributes) };
        let version = ClusterVersionSetRequest { ver: "3.4.0".into() };
        for request in [
            InternalRaftRequest { cluster_member_attr_set: Some(set), ..Default::default() },
            InternalRaftRequest { cluster_version_set: Some(version), ..Default::default() },
        ] {
            let header = Some(RequestHeader { id: 9, ..Default::default() });
            let old = old_announcement(9, &request).unwrap();
            assert_eq!(read_entry(old).unwrap(), InternalRaftRequest { header, ..request });
        }
        assert_eq!(old_announcement(9, &InternalRaftRequest::default()), None);
    }

    #[test]
    fn a_member_may_have_any_bytes_for_a_name() {
        let attributes = RawAttributes {
            name: Bytes::from_static(b"m\xff\xc3 1"),
            client_urls: vec![Bytes::from_static(b"http://a:1")],
        };
        let set = RawAttrSetRequest { member_id: 7, member_attributes: Some(attributes) };
        let header = Some(RequestHeader { id: 9, ..Default::default() });
        let entry = RawAnnouncement { header, cluster_member_attr_set: Some(set) }.encode_to_vec();
        let request = read_entry(entry.into()).unwrap();
        let set = request.cluster_member_attr_set.unwrap();
        let attributes = set.member_attributes.unwrap();
        assert_eq!((set.member_id, request.header.unwrap().id), (7, 9));
        assert_eq!(
            (&attributes.name[..], &attributes.client_urls[..]),
            ("m\u{fffd}\u{fffd} 1", &["http://a:1".into()][..])
        );
    }

    #[test]
    fn the_health_check_and_the_expiry_of_v2_keys_only_read() {
        for method in ["QGET", "SYNC"] {
            let request = read_entry(v2_request(method, "", "")).unwrap();
            assert!(request.range.is_some() && request.header.unwrap().id == 7);
        }
    }

    #[test]
    fn a_user_may_have_any_bytes_for_a_name() {
        // The field 1102, `auth_user_get`, with a name in Latin-1.
        let request = read_entry(Bytes::from_static(b"\xf2\x44\x04\x0a\x02j\xfc")).unwrap();
        assert_eq!(request.auth_user_get.unwrap().name, "j\u{10fffc}");
        assert_matches!(read_entry(Bytes::from_static(b"\xf2\x44\x01\x0a")), Err(EntryError::NoRequest(_)));
    }

    #[test]
    fn client_writes_to_the_v2_store_are_refused_with_their_path() {
        for (method, path) in [("PUT", "/1/foo"), ("DELETE", "/1/foo"), ("POST", "/1/foo"), ("PUT", "/0/members/x")] {
            let error = read_entry(v2_request(method, path, "")).unwrap_err();
            assert_matches!(error, EntryError::Store2 { .. }, "{error}");
        }
        for (path, json) in [("/0/members/x/attributes", "{}"), ("/0/members/1/attributes", "[")] {
            let error = read_entry(v2_request("PUT", path, json)).unwrap_err();
            assert_matches!(error, EntryError::Announcement { .. }, "{error}");
        }
        assert_matches!(read_entry(Bytes::from_static(b"\xff")), Err(EntryError::NoRequest(_)));
    }
}
