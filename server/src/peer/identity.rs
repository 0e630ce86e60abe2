//! The headers that identify the sender of a request between members, and the check of these headers.

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::version::{self, Version};

pub(super) const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
pub(super) const SERVER_FROM: HeaderName = HeaderName::from_static("x-server-from");
pub(super) const SERVER_VERSION: HeaderName = HeaderName::from_static("x-server-version");
pub(super) const MIN_CLUSTER_VERSION: HeaderName = HeaderName::from_static("x-min-cluster-version");
pub(super) const PEER_URLS: HeaderName = HeaderName::from_static("x-peerurls");
pub(super) const RAFT_TO: HeaderName = HeaderName::from_static("x-raft-to");

/// The version of a member that does not send the header.
const BEFORE_HEADERS: Version = Version { major: 2, minor: 0, patch: 0 };

/// The identity of this member.
#[derive(Clone, Debug)]
pub(crate) struct PeerIdentity {
    pub(crate) member_id: u64,
    pub(crate) cluster_id: u64,
    /// The URLs at which other members reach this one.
    pub(crate) peer_urls: Vec<String>,
}

/// The reason why a request of another member is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum IdentityMismatch {
    /// The sender's version is too old or too new.
    #[error("incompatible version")]
    Version,
    /// The sender belongs to another cluster.
    #[error("cluster ID mismatch")]
    Cluster,
}

impl PeerIdentity {
    /// The headers of all raft requests.
    pub(crate) fn headers(&self) -> HeaderMap {
        // The path of a Unix socket need not be ASCII.
        let text = |text: &str| HeaderValue::from_bytes(text.as_bytes()).expect("ids and URLs are header text");
        HeaderMap::from_iter([
            (SERVER_FROM, text(&id_text(self.member_id))),
            (SERVER_VERSION, HeaderValue::from_static(version::SERVER)),
            (MIN_CLUSTER_VERSION, HeaderValue::from_static(version::MIN_CLUSTER)),
            (CLUSTER_ID, self.cluster_header()),
            (PEER_URLS, text(&self.peer_urls.join(","))),
        ])
    }

    /// The cluster ID as a header. Responses have it too.
    pub(crate) fn cluster_header(&self) -> HeaderValue {
        HeaderValue::from_str(&id_text(self.cluster_id)).expect("an id is header text")
    }

    /// Checks that a request comes from a member of this cluster with a compatible version.
    pub(super) fn check(&self, headers: &HeaderMap) -> Result<(), IdentityMismatch> {
        let version = |name| match text_of(headers, &name) {
            None => Some(BEFORE_HEADERS),
            Some(text) => Version::parse(text),
        };
        let oldest = Version::parse(version::MIN_CLUSTER).expect("our own version is one");
        let is_compatible = version(SERVER_VERSION).is_some_and(|theirs| theirs.minor() >= oldest)
            && version(MIN_CLUSTER_VERSION).is_some_and(|least| least.minor() <= Version::server().minor());
        if !is_compatible {
            return Err(IdentityMismatch::Version);
        }
        if text_of(headers, &CLUSTER_ID) != Some(&*id_text(self.cluster_id)) {
            return Err(IdentityMismatch::Cluster);
        }
        Ok(())
    }
}

/// The ID and URLs of the sender. They are enough to send messages to a member that is not in the membership yet.
pub(super) fn sender(headers: &HeaderMap) -> Option<(u64, Vec<String>)> {
    let id = id_of(text_of(headers, &SERVER_FROM)?)?;
    let urls = text_of(headers, &PEER_URLS)?.split(',').map(str::to_owned).collect();
    Some((id, urls))
}

/// The text of a header, unless it is empty.
pub(super) fn text_of<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Option<&'h str> {
    headers.get(name)?.to_str().ok().filter(|text| !text.is_empty())
}

/// Formats an ID for headers, paths and logs.
pub(crate) fn id_text(id: u64) -> String {
    format!("{id:x}")
}

/// Parses an ID. 0 is not valid.
pub(super) fn id_of(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok().filter(|id| *id != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> PeerIdentity {
        PeerIdentity { member_id: 0xab, cluster_id: 0xcdf8, peer_urls: vec!["http://a:1".into(), "http://b:2".into()] }
    }

    #[test]
    fn members_of_one_cluster_know_each_other() {
        let headers = identity().headers();
        assert_eq!(identity().check(&headers), Ok(()));
        assert_eq!(sender(&headers), Some((0xab, vec!["http://a:1".to_owned(), "http://b:2".to_owned()])));
    }

    #[test]
    fn a_peer_url_need_not_be_ascii() {
        let url = "unix:///run/münchen/peer.sock";
        let headers = PeerIdentity { peer_urls: vec![url.into()], ..identity() }.headers();
        assert_eq!(headers[PEER_URLS].as_bytes(), url.as_bytes());
    }

    #[test]
    fn strangers_are_refused_with_a_reason() {
        let with = |name: HeaderName, value: &'static str| {
            let mut headers = identity().headers();
            headers.insert(name, HeaderValue::from_static(value));
            identity().check(&headers)
        };
        assert_eq!(with(CLUSTER_ID, "cdf9"), Err(IdentityMismatch::Cluster));
        assert_eq!(with(CLUSTER_ID, "0cdf8"), Err(IdentityMismatch::Cluster));
        assert_eq!(with(SERVER_VERSION, "2.3.8"), Err(IdentityMismatch::Version));
        assert_eq!(with(SERVER_VERSION, "nonsense"), Err(IdentityMismatch::Version));
        assert_eq!(with(SERVER_VERSION, "3.5.28"), Ok(()));
        assert_eq!(with(SERVER_VERSION, "4.0.0"), Ok(()));
        assert_eq!(with(MIN_CLUSTER_VERSION, "3.8.0"), Err(IdentityMismatch::Version));
        let mut headers = identity().headers();
        headers.remove(SERVER_VERSION);
        assert_eq!(identity().check(&headers), Err(IdentityMismatch::Version));
        assert_eq!(identity().check(&HeaderMap::new()), Err(IdentityMismatch::Version));
    }
}
