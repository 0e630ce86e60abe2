//! Serves the requests of other members on the peer port.

use std::sync::{Arc, atomic::Ordering};

use forebay_edge::{Body, Request, Response, Service};
use forebay_proto::raftpb::{Message, MessageType};
use forebay_storage::snap::member_json;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use prost::Message as _;

use super::{
    Peers, calls,
    client::IO_TIMEOUT,
    codec::{BodyReader, StreamKind},
    id_text,
    identity::{self, CLUSTER_ID, RAFT_TO, SERVER_VERSION, id_of, text_of},
    outgoing::StreamBody,
    peers::RejectedMessage,
    receive::{self, ErrorResponse, SnapshotReceiver},
};
use crate::{member::Member, version};

/// The size limit of a message in a request of its own. Larger ones are sent through streams.
const POST_BYTES_MAX: usize = 64 << 20;

/// The service of the peer port. Clones share the same state.
#[derive(Clone)]
pub(crate) struct PeerService(Arc<PeerServiceInner>);

struct PeerServiceInner {
    peers: Peers,
    receiver: SnapshotReceiver,
    member: Member,
}

impl Service for PeerService {
    fn call(&self, request: Request) -> BoxFuture<'_, Response> {
        Box::pin(self.answer(request))
    }
}

impl PeerService {
    pub(crate) fn new(peers: Peers, receiver: SnapshotReceiver, member: Member) -> PeerService {
        PeerService(Arc::new(PeerServiceInner { peers, receiver, member }))
    }

    async fn answer(&self, request: Request) -> Response {
        let path = request.uri().path().to_owned();
        let allowed = match &path[..] {
            "/raft" | "/raft/snapshot" => Some(Method::POST),
            "/members" => Some(Method::GET),
            path if path.starts_with("/raft/stream/") => Some(Method::GET),
            _ => None,
        };
        if let Some(allowed) = allowed.filter(|allowed| request.method() != allowed) {
            return not_allowed(&allowed);
        }
        let PeerServiceInner { peers, member, .. } = &*self.0;
        let answered = match &path[..] {
            "/raft" => self.post(request).await,
            "/raft/snapshot" => self.snapshot(request).await,
            super::probing::PATH => Ok(json(super::probing::response())),
            "/version" => Ok(json(versions(member))),
            "/members" => Ok(json(members(member))),
            path if path.starts_with("/raft/stream/") => self.stream(path, request.headers()),
            path if calls::serves(path) => Ok(calls::answer(member, request).await),
            path if path.starts_with("/members/") => Err((StatusCode::BAD_REQUEST, "bad path".into())),
            _ => return error(StatusCode::NOT_FOUND, "404 page not found"),
        };
        let mut response = answered.unwrap_or_else(refuse);
        response.headers_mut().insert(CLUSTER_ID, peers.identity().cluster_header());
        if path.starts_with("/raft/stream/") {
            response.headers_mut().insert(SERVER_VERSION, HeaderValue::from_static(version::SERVER));
        }
        response
    }

    fn greet(&self, headers: &HeaderMap) -> Result<(), ErrorResponse> {
        greet(&self.0.peers, headers)
    }

    /// Creates a link to the sender if it is not known yet, so that raft can respond.
    fn learn_sender(&self, headers: &HeaderMap) {
        if let Some((id, urls)) = identity::sender(headers) {
            self.0.peers.add_remote(id, urls);
        }
    }

    async fn post(&self, request: Request) -> Result<Response, ErrorResponse> {
        let (parts, body) = request.into_parts();
        self.greet(&parts.headers)?;
        self.learn_sender(&parts.headers);
        let network = self.0.peers.network();
        let bad = |text: &str| (StatusCode::BAD_REQUEST, text.to_owned());
        let body = BodyReader::new(body, IO_TIMEOUT).all(POST_BYTES_MAX).await;
        let body = body.map_err(|_| bad("error reading raft message"))?;
        let message = Message::decode(body).map_err(|_| bad("error unmarshalling raft message"))?;
        let from = message.from();
        let received = match message.r#type() {
            MessageType::MsgSnap => Err(bad("wrong raft message type")),
            _ => network.receive(message).map_err(|refused| match refused {
                RejectedMessage::Removed | RejectedMessage::Mismatch => (StatusCode::FORBIDDEN, refused.to_string()),
                RejectedMessage::Busy => (StatusCode::INTERNAL_SERVER_ERROR, "error processing raft message".into()),
            }),
        };
        received.inspect_err(|_| network.count_dropped(from))?;
        Ok(done())
    }

    async fn snapshot(&self, request: Request) -> Result<Response, ErrorResponse> {
        let (parts, body) = request.into_parts();
        self.greet(&parts.headers)?;
        self.learn_sender(&parts.headers);
        let network = self.0.peers.network();
        let from = text_of(&parts.headers, &identity::SERVER_FROM).and_then(id_of).map_or_else(String::new, id_text);
        let received = self.0.receiver.receive(network, BodyReader::new(body, receive::IO_TIMEOUT)).await;
        received.inspect_err(|(_, reason)| {
            tracing::warn!(remote_snapshot_sender_id = from, reason, "failed to receive a database snapshot");
            network.metrics.snapshots_received_failures.with_label_values(&[&from]).inc();
        })?;
        network.metrics.snapshots_received.with_label_values(&[&from]).inc();
        Ok(done())
    }

    /// Opens a stream, on which another member receives raft's messages.
    fn stream(&self, path: &str, headers: &HeaderMap) -> Result<Response, ErrorResponse> {
        let peers = &self.0.peers;
        self.greet(headers)?;
        let not_found = |text: &str| (StatusCode::NOT_FOUND, text.to_owned());
        let rest = path.trim_start_matches("/raft/stream/");
        let (kind, from) = match rest.split_once('/') {
            Some(("msgapp", from)) => (StreamKind::MsgApp, from),
            Some(("message", from)) => (StreamKind::Message, from),
            _ => return Err(not_found("invalid path")),
        };
        let from = id_of(from).ok_or_else(|| not_found("invalid from"))?;
        if peers.network().cluster.is_removed(from) {
            return Err((StatusCode::GONE, "removed member".into()));
        }
        let Some(link) = peers.link(from).filter(|link| link.is_member()) else {
            self.learn_sender(headers);
            return Err(not_found("error sender not found"));
        };
        let to = text_of(headers, &RAFT_TO).and_then(id_of);
        if to != Some(peers.identity().member_id) {
            // The sender tries again many times a second.
            if let Some(to) = to.filter(|to| link.mistaken_for.swap(*to, Ordering::Relaxed) != *to) {
                log_wrong_target(peers, from, to);
            }
            return Err((StatusCode::PRECONDITION_FAILED, "to field mismatch".into()));
        }
        link.mistaken_for.store(0, Ordering::Relaxed);
        Ok(Response::new(Body::new(StreamBody::attach(link, kind))))
    }
}

/// Logs that the member `from` takes this one for `to`.
fn log_wrong_target(peers: &Peers, from: u64, to: u64) {
    // At etcd's text, Bitnami's start script deletes the data and joins anew. A member needs that if the others have
    // replaced it or were restored, but not if it has only got the address of another current member.
    let text = match peers.link(to).is_some_and(|link| link.is_member()) {
        true => "a peer expects another member at this address; check the peer URLs and their DNS records",
        false => "ignored streaming request; ID mismatch",
    };
    let [local_member_id, remote_peer_id, wanted_id] = [peers.identity().member_id, from, to].map(id_text);
    tracing::warn!(local_member_id, remote_peer_id, wanted_id, "{text}");
}

/// Checks that the sender is a member of this cluster with a compatible version.
pub(super) fn greet(peers: &Peers, headers: &HeaderMap) -> Result<(), ErrorResponse> {
    peers.identity().check(headers).map_err(|stranger| {
        tracing::warn!(
            remote_peer_id = text_of(headers, &identity::SERVER_FROM),
            remote_peer_server_version = text_of(headers, &SERVER_VERSION),
            remote_peer_cluster_id = text_of(headers, &CLUSTER_ID),
            reason = %stranger,
            "refused a request from a peer"
        );
        (StatusCode::PRECONDITION_FAILED, stranger.to_string())
    })
}

/// The list of members, formatted as in etcd.
pub(super) fn members(member: &Member) -> String {
    let members = member.0.cluster.current().members.iter().map(member_json).collect::<Vec<_>>();
    format!("[{}]\n", members.join(","))
}

fn versions(member: &Member) -> String {
    let cluster = member.cluster_version();
    format!(
        "{{\"etcdserver\":\"{}\",\"etcdcluster\":\"{}\",\"storage\":\"{}\"{}}}",
        version::SERVER,
        cluster.as_deref().unwrap_or("not_decided"),
        cluster.as_deref().unwrap_or("unknown"),
        // etcd ignores fields that it does not know.
        if member.config().hold_cluster_version { ",\"forebayHoldsVersion\":true" } else { "" },
    )
}

pub(super) fn json(text: String) -> Response {
    let mut response = Response::new(Body::full(text));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// A successful response without content.
fn done() -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// An error response, formatted as Go's server does.
pub(super) fn error(status: StatusCode, text: &str) -> Response {
    let mut response = Response::new(Body::full(format!("{text}\n")));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub(super) fn not_allowed(allowed: &Method) -> Response {
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    let allowed = HeaderValue::from_str(allowed.as_str()).expect("a method is header text");
    response.headers_mut().insert(header::ALLOW, allowed);
    response
}

/// Converts an error to a response. As in etcd, the text of FORBIDDEN is in JSON, and all others are plain text.
fn refuse((status, text): ErrorResponse) -> Response {
    if status != StatusCode::FORBIDDEN {
        return error(status, &text);
    }
    let mut response = json(format!("{{\"message\":\"{text}\"}}"));
    *response.status_mut() = status;
    response
}
