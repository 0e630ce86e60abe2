//! Calls the member's own API within the process, in the name of a client.
//!
//! The Lock and Election services are loops over the API; in etcd, they use its client. Here each step is a normal call
//! with the client's metadata and certificate, so that it passes the same checks as any other call.

use std::time::Instant;

use forebay_edge::{Body, Request, grpc, listener::RequestMemory};
use forebay_proto::{Error, etcdserverpb::*};
use http::{Extensions, HeaderMap, Method, header, request::Parts};
use prost::Message;
use tonic::{Code, Status};

use super::watch::WaitsForTurn;
use crate::member::Member;

/// The client of a request, in whose name further calls are made.
#[derive(Clone)]
pub(super) struct LocalClient {
    member: Member,
    headers: HeaderMap,
    extensions: Extensions,
    deadline: Option<Instant>,
}

impl LocalClient {
    /// Creates a caller from a request of the client.
    pub(super) fn new(member: &Member, parts: Parts) -> Result<LocalClient, Status> {
        let Parts { mut headers, mut extensions, .. } = parts;
        let deadline = grpc::deadline(&headers, Instant::now())?;
        // These headers apply only to the original request. `with_deadline` enforces the deadline.
        for name in ["grpc-timeout", "grpc-encoding", header::CONTENT_LENGTH.as_str()] {
            headers.remove(name);
        }
        // The responses stay in this process, so by default they do not count as memory of the client's request.
        extensions.remove::<RequestMemory>();
        Ok(LocalClient { member: member.clone(), headers, extensions, deadline })
    }

    /// Makes long responses count towards this memory for as long as any of their keys or values exists.
    pub(super) fn using(mut self, memory: RequestMemory) -> LocalClient {
        self.extensions.insert(memory);
        self
    }

    /// Lets the watches of this client outlive a change of permissions. See [`WaitsForTurn`].
    pub(super) fn waiting_for_turn(mut self) -> LocalClient {
        self.extensions.insert(WaitsForTurn);
        self
    }

    pub(super) fn member(&self) -> &Member {
        &self.member
    }

    /// Runs `work` until the client's deadline.
    pub(super) async fn with_deadline<T>(&self, work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let Some(deadline) = self.deadline else { return work.await };
        let waited = tokio::time::timeout_at(deadline.into(), work).await;
        waited.unwrap_or_else(|_| Err(grpc::deadline_exceeded()))
    }

    pub(super) async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Status> {
        self.unary("/etcdserverpb.KV/Range", request).await
    }

    pub(super) async fn delete(&self, request: &DeleteRangeRequest) -> Result<DeleteRangeResponse, Status> {
        self.unary("/etcdserverpb.KV/DeleteRange", request).await
    }

    pub(super) async fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, Status> {
        self.unary("/etcdserverpb.KV/Txn", request).await
    }

    pub(super) async fn grant(&self, request: &LeaseGrantRequest) -> Result<LeaseGrantResponse, Status> {
        self.unary("/etcdserverpb.Lease/LeaseGrant", request).await
    }

    /// Starts a watch. It ends when the result is dropped.
    pub(super) async fn watch(&self, create: WatchCreateRequest) -> WatchEvents {
        let request = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
        let (_, replies) = self.open("/etcdserverpb.Watch/Watch", &request).await;
        WatchEvents(replies)
    }

    async fn unary<A: Message + Default>(&self, path: &'static str, request: &impl Message) -> Result<A, Status> {
        let (_, mut replies) = self.open(path, request).await;
        let answer = replies.next().await.map_err(client_error)?;
        match replies.next().await {
            Err(status) if status.code() == Code::Ok => {}
            Err(status) => return Err(client_error(status)),
            Ok(_) => unreachable!("a unary call has one answer"),
        }
        Ok(A::decode(answer).expect("our own answers decode"))
    }

    async fn open(&self, path: &'static str, request: &impl Message) -> (HeaderMap, grpc::ResponseMessages) {
        let mut call = Request::new(Body::full(grpc::encode(request)));
        *call.method_mut() = Method::POST;
        *call.uri_mut() = http::Uri::from_static(path);
        *call.headers_mut() = self.headers.clone();
        *call.extensions_mut() = self.extensions.clone();
        grpc::ResponseMessages::new(super::dispatch(&self.member, call).await)
    }
}

/// The events of a watch.
pub(super) struct WatchEvents(grpc::ResponseMessages);

impl WatchEvents {
    /// Returns the next response. Fails if the watch was cancelled.
    pub(super) async fn next(&mut self) -> Result<WatchResponse, Status> {
        let message = self.0.next().await.map_err(client_error)?;
        let response = WatchResponse::decode(message).expect("our own answers decode");
        match response {
            WatchResponse { canceled: true, compact_revision: 1.., .. } => Err(client_error(Error::Compacted.into())),
            WatchResponse { canceled: true, cancel_reason, .. } => {
                Err(client_error(Status::failed_precondition(cancel_reason)))
            }
            response => Ok(response),
        }
    }
}

/// Converts an error as etcd's client does, which the services use in etcd. If the client library knows the error, only
/// its text is left. A stop of the member keeps its code, so that clients try another member.
fn client_error(status: Status) -> Status {
    match Error::ALL.iter().any(|error| *error != Error::Stopped && error.matches(&status)) {
        true => Status::unknown(status.message()),
        false => status,
    }
}
