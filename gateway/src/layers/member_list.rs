//! Replaces the members' client URLs in the member list with those of the gateways.
//!
//! Clients that follow the list (clientv3's AutoSync, `etcdctl member list`) would otherwise bypass the gateway. The
//! rest of the response keeps its bytes, including fields of later etcd releases.
//!
//! Past the gateway, a client would also leave its namespace. So if the gateway does not know its own URL, such a
//! client gets the one that it has called.
//!
//! A tool that must reach each member, such as `ctl defrag --cluster`, asks for the unchanged list with
//! [`MEMBER_URLS_KEY`].

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use forebay_edge::{
    Request, Response,
    tls::{JsonTlsPeer, TlsPeer},
};
use forebay_proto::MEMBER_URLS_KEY;
use futures::FutureExt as _;
use http::uri::{Authority, Scheme};
use prost::{
    DecodeError,
    encoding::{self, DecodeContext, WireType},
};
use tonic::Status;

use crate::{
    registration::ClientUrls,
    request::{
        admitted::AdmittedRequest,
        call::{Call, CallFailure, Handler, SkippableLayer},
    },
    response,
};

/// The field `members` of `MemberListResponse`.
const MEMBERS: u32 = 2;
/// The field `clientURLs` of `Member`.
const CLIENT_URLS: u32 = 4;

const NO_URL: &str = "forebay: the gateway does not know its URL for the member list; set --advertise-client-urls";

/// Layer that rewrites responses of MemberList.
#[derive(Debug)]
pub(crate) struct MemberListLayer<S> {
    inner: S,
    client_urls: ClientUrls,
    /// See [`Config::hides_member_urls`](crate::Config::hides_member_urls).
    hides_member_urls: bool,
}

impl<S> MemberListLayer<S> {
    /// Uses `client_urls` for every member that serves clients.
    pub(crate) fn new(inner: S, client_urls: ClientUrls, hides_member_urls: bool) -> MemberListLayer<S> {
        MemberListLayer { inner, client_urls, hides_member_urls }
    }

    /// Returns the URLs that replace those of the members, or `None` if the response stays unchanged.
    fn urls_for(&self, call: &Call) -> Result<Option<Arc<Vec<String>>>, Status> {
        if call.request.headers().contains_key(MEMBER_URLS_KEY) {
            return Ok(None);
        }
        let known = self.client_urls.load_full();
        if !known.is_empty() {
            return Ok(Some(known));
        }
        if !self.hides_member_urls || !call.admitted.as_deref().is_some_and(may_be_confined) {
            return Ok(None);
        }
        // Go's client keeps its endpoints after an error. After a list without URLs, it would have none.
        let called = called_url(&call.request).ok_or_else(|| Status::failed_precondition(NO_URL))?;
        Ok(Some(Arc::new(vec![called])))
    }
}

/// Returns true if the client has a namespace, or may get one with its login.
fn may_be_confined(admitted: &AdmittedRequest) -> bool {
    let (policy, client) = (&admitted.policy.policy, &admitted.client);
    policy.namespace(client).is_some() || client.user.is_none() && policy.namespace_depends_on_user(client)
}

/// Returns the URL that the client has called. A name without a port is mostly one that a proxy has put in its place.
fn called_url(request: &Request) -> Option<String> {
    // The JSON API passes the host on in metadata.
    let of_json = || Authority::try_from(request.headers().get("x-forwarded-host")?.as_bytes()).ok();
    let authority = request.uri().authority().cloned().or_else(of_json)?;
    let port = authority.port_u16().filter(|port| *port != 0)?;
    let has_tls = request.extensions().get::<TlsPeer>().is_some()
        || request.extensions().get::<JsonTlsPeer>().is_some()
        || request.uri().scheme() == Some(&Scheme::HTTPS);
    Some(format!("{}://{}:{port}", if has_tls { "https" } else { "http" }, authority.host()))
}

impl<S: Handler> SkippableLayer for MemberListLayer<S> {
    type Inner = S;

    fn inner(&self) -> &S {
        &self.inner
    }
}

impl<S: Handler> Handler for MemberListLayer<S> {
    /// Must get only MemberList calls. `stack.rs` takes all other calls past this layer.
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let client_urls = self.urls_for(&call).map_err(CallFailure::Refused)?;
        let response = self.inner.handle(call).await?;
        let Some(client_urls) = client_urls else { return Ok(response) };
        let replace_urls = async |list| rewrite(list, &client_urls).map_err(|error| CallFailure::Broken(error.into()));
        response::rewrite_unary(response, replace_urls).boxed().await
    }
}

/// Rewrites a `MemberListResponse`.
fn rewrite(list: Bytes, client_urls: &[String]) -> Result<Bytes, DecodeError> {
    let mut out = BytesMut::with_capacity(list.len() + 64);
    each_field(list, |tag, wire_type, whole, value| {
        if tag != MEMBERS || wire_type != WireType::LengthDelimited {
            out.put(whole);
            return Ok(());
        }
        let member = rewrite_member(value, client_urls)?;
        encoding::encode_key(MEMBERS, WireType::LengthDelimited, &mut out);
        encoding::encode_varint(member.len() as u64, &mut out);
        out.put(member);
        Ok(())
    })?;
    Ok(out.freeze())
}

/// Rewrites one `Member`. A member without client URLs has not started yet, and gets none.
fn rewrite_member(member: Bytes, client_urls: &[String]) -> Result<Bytes, DecodeError> {
    let mut out = BytesMut::with_capacity(member.len() + 64);
    let mut replaced = false;
    each_field(member, |tag, _, whole, _| {
        if tag != CLIENT_URLS {
            out.put(whole);
        } else if !replaced {
            encoding::string::encode_repeated(CLIENT_URLS, client_urls, &mut out);
            replaced = true;
        }
        Ok(())
    })?;
    Ok(out.freeze())
}

/// Visits the fields of a message with tag, wire type, all bytes, and the content if the field has a length.
fn each_field(
    mut message: Bytes,
    mut visit: impl FnMut(u32, WireType, Bytes, Bytes) -> Result<(), DecodeError>,
) -> Result<(), DecodeError> {
    while message.has_remaining() {
        let mut rest = message.clone();
        let (tag, wire_type) = encoding::decode_key(&mut rest)?;
        let mut value = Bytes::new();
        if wire_type == WireType::LengthDelimited {
            encoding::bytes::merge(wire_type, &mut value, &mut rest, DecodeContext::default())?;
        } else {
            encoding::skip_field(wire_type, tag, &mut rest, DecodeContext::default())?;
        }
        let whole = message.split_to(message.len() - rest.len());
        visit(tag, wire_type, whole, value)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use forebay_proto::etcdserverpb::{Member, MemberListResponse, ResponseHeader};
    use prost::Message as _;

    use super::*;

    fn list(client_urls: [&[&str]; 2]) -> MemberListResponse {
        let urls = |urls: &[&str]| urls.iter().map(|url| (*url).to_owned()).collect();
        MemberListResponse {
            header: Some(ResponseHeader { cluster_id: 1, member_id: 2, revision: 0, raft_term: 3 }),
            members: vec![
                Member {
                    id: 7,
                    name: "a".into(),
                    client_ur_ls: urls(client_urls[0]),
                    is_learner: true,
                    ..Default::default()
                },
                Member {
                    id: 8,
                    peer_ur_ls: urls(&["http://p"]),
                    client_ur_ls: urls(client_urls[1]),
                    ..Default::default()
                },
            ],
        }
    }

    #[test]
    fn client_urls_are_replaced_and_nothing_else() {
        let sent = Bytes::from(list([&["http://m1", "http://m2"], &[]]).encode_to_vec());
        let own = ["http://gateway:2379".to_owned()];
        let got = MemberListResponse::decode(rewrite(sent, &own).unwrap()).unwrap();
        assert_eq!(got, list([&["http://gateway:2379"], &[]]));
    }

    #[test]
    fn fields_of_later_releases_survive() {
        let mut sent = list([&[], &[]]).encode_to_vec();
        encoding::uint64::encode(99, &5, &mut sent);
        encoding::fixed64::encode(100, &6, &mut sent);
        let sent = Bytes::from(sent);
        assert_eq!(rewrite(sent.clone(), &["http://g".into()]).unwrap(), sent);
    }

    #[test]
    fn a_broken_list_is_an_error() {
        assert!(rewrite(Bytes::from_static(b"\x12\x7f"), &["http://g".into()]).is_err());
    }
}
