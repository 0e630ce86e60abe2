//! Asks an etcd how many objects a budget has, which keys exist, and how large they are.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_edge::{Body, Response, grpc};
use forebay_policies::Quota;
use forebay_proto::{
    Error,
    etcdserverpb::{RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse},
    methods::{Method, RANGE, TXN},
};
use futures::{FutureExt as _, future::try_join_all};
use http::{Extensions, HeaderMap};
use prost::Message;
use tokio::time::{self, Instant};
use tonic::Code;

use super::{
    WARNINGS,
    budget::{COUNT_AGE_MAX, CountedBudget, ObjectBudget},
    guard, undecided,
};
use crate::{
    admission::refusal::{Refusal, RefusalKind},
    own_calls::gateway_client::GatewayClient,
    request::{
        admitted::AdmittedRequest,
        call::{Call, CallFailure, Handler},
    },
    response,
    upstream::Upstream,
};

/// The time limit for a read as the gateway's own user. The write's own limit is usually shorter.
const OWN_READ_MAX: Duration = Duration::from_secs(2);
/// The codes of failures that pass by themselves.
const BUSY: [Code; 4] = [Code::Unavailable, Code::DeadlineExceeded, Code::ResourceExhausted, Code::Cancelled];

/// The reasons why a read has no result.
pub(super) enum ReadFailure {
    /// The upstream returned this status.
    Status(HeaderMap),
    /// The client may use its own keys, but neither it nor the gateway's user may count the budget.
    Uncountable,
    Call(CallFailure),
}

impl From<CallFailure> for ReadFailure {
    fn from(failure: CallFailure) -> ReadFailure {
        ReadFailure::Call(failure)
    }
}

pub(super) fn invalid_response() -> CallFailure {
    CallFailure::Broken("the upstream sent an invalid response".into())
}

/// Sends calls on behalf of one write, with the credentials of its client.
pub(super) struct QuotaCaller<'a, S> {
    pub(super) inner: &'a S,
    /// Counts for a client that may write some keys of a budget, but may not read all of them.
    pub(super) gateway_client: Option<&'a GatewayClient>,
    pub(super) headers: HeaderMap,
    /// Those of the client's request. They name its connection, which is closed if it leaves responses unread.
    pub(super) extensions: Extensions,
    pub(super) admitted: Arc<AdmittedRequest>,
    pub(super) deadline: Option<Instant>,
    pub(super) upstream: &'a Upstream,
}

impl<S: Handler> QuotaCaller<'_, S> {
    /// Sends a framed txn whose response goes to the client.
    pub(super) async fn write(&self, txn: Bytes) -> Result<Box<Response>, CallFailure> {
        self.call(TXN, txn, self.extensions.clone()).await
    }

    async fn call(&self, path: &str, frame: Bytes, extensions: Extensions) -> Result<Box<Response>, CallFailure> {
        let mut request = http::Request::new(Body::full(frame));
        *request.extensions_mut() = extensions;
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = path.parse().expect("a method's path is a URI");
        *request.headers_mut() = self.headers.clone();
        let call = Call::new(Method::find(path), self.deadline, Some(Arc::clone(&self.admitted)), request);
        self.inner.handle(call).boxed().await
    }

    async fn read_as_client<M: Message + Default>(&self, path: &str, request: &impl Message) -> Result<M, ReadFailure> {
        let response = self.call(path, grpc::encode(request), Extensions::new()).await?;
        let (message, _) = response::unary_of_any_length(response).await?.map_err(ReadFailure::Status)?;
        Ok(M::decode(message).map_err(|_| invalid_response())?)
    }

    /// Reads as the client. If it lacks the permission, but may read `keys`, the gateway's user reads instead. So no
    /// refusal tells a client whether a key exists that it may not read.
    async fn read<M: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
        keys: &[&Bytes],
    ) -> Result<M, ReadFailure> {
        match (self.read_as_client(path, request).await, self.gateway_client) {
            (Err(ReadFailure::Status(status)), Some(own)) if grpc::code(&status) == Some(Code::PermissionDenied) => {
                self.count_existing(keys, guard::LATEST).await?;
                own.unary(path, request, OWN_READ_MAX).await.map_err(|own_failure| {
                    // Clients do not retry after a denial.
                    if BUSY.contains(&own_failure.code()) {
                        return ReadFailure::Status(grpc::trailers(&own_failure));
                    }
                    if WARNINGS.admit().is_some() {
                        tracing::warn!(
                            error = own_failure.message(),
                            "cannot count for an object quota: the client or --upstream-user must be able to read its \
                             prefix and forebay/quota/"
                        );
                    }
                    ReadFailure::Uncountable
                })
            }
            (read, _) => read,
        }
    }

    /// The number of objects in a budget, from a fresh count.
    pub(super) async fn counted(&self, budget: &ObjectBudget) -> Result<u64, ReadFailure> {
        if let Some(objects) = budget.counted(COUNT_AGE_MAX) {
            return Ok(objects);
        }
        let _counting = match self.admitted.token {
            None => Some(budget.anonymous_count.lock().await),
            // The other count may hang, because etcd waits for a simple token that names a future raft index.
            Some(_) => time::timeout(COUNT_AGE_MAX, budget.count_with_token.lock()).await.ok(),
        };
        if let Some(objects) = budget.counted(COUNT_AGE_MAX) {
            return Ok(objects);
        }
        let response: RangeResponse = self.read(RANGE, &guard::count_of(&budget.range()), &[]).await?;
        Ok(budget.count(response.count.cast_unsigned()))
    }

    /// Returns the response for a refusal that reveals the sizes of the written keys, or the upstream's error if the
    /// client may not read them.
    pub(super) async fn refuse_if_readable(&self, refusal: Refusal) -> Result<Box<Response>, CallFailure> {
        let puts = self.admitted.summary.iter().flat_map(|summary| summary.puts_by_key());
        let keys: Vec<&Bytes> = puts.map(|(key, _)| key).collect();
        match self.count_existing(&keys, guard::LATEST).await {
            Ok(_) | Err(ReadFailure::Uncountable) => Ok(refusal.response()),
            Err(ReadFailure::Status(status)) => Ok(status_response(status)),
            Err(ReadFailure::Call(failure)) => Err(failure),
        }
    }

    /// Fails if the client lacks a permission for its txn, and the upstream might not notice that in a nested one.
    pub(super) async fn check_before_nesting(&self) -> Result<(), ReadFailure> {
        if self.admitted.token.is_none() || self.upstream.checks_nested_txns() {
            return Ok(());
        }
        let probes = self.admitted.txn().into_iter().flat_map(guard::permission_probes);
        try_join_all(probes.map(async |probe| self.read_as_client::<TxnResponse>(TXN, &probe).await)).await.map(drop)
    }

    /// Returns how many of these keys exist at a revision.
    pub(super) async fn count_existing(&self, keys: &[&Bytes], revision: i64) -> Result<i64, ReadFailure> {
        let mut reads = RangeReads::new(guard::read_keys(keys, revision));
        while let Some(txn) = reads.next_txn() {
            reads.add(self.read_as_client(TXN, &txn).await)?;
        }
        Ok(reads.ranges.iter().map(|range| range.count).sum())
    }

    /// Returns the size of an object with its key; 0 if there is none.
    pub(super) async fn stored_size(&self, key: &Bytes) -> Result<u64, ReadFailure> {
        let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let response: RangeResponse = self.read_as_client(RANGE, &request).await?;
        Ok(response.kvs.first().map_or(0, |stored| (stored.key.len() + stored.value.len()) as u64))
    }

    /// Reads the counts, the guards, and which of the keys exist. If this needs more than one txn, a write in between
    /// changes the guard, so it counts against the room.
    pub(super) async fn read_states(
        &self,
        budgets: &[(&ObjectBudget, &[&Bytes])],
    ) -> Result<Vec<CountedBudget>, ReadFailure> {
        let mut reads = RangeReads::new(guard::read_states(budgets));
        let keys: Vec<&Bytes> = budgets.iter().flat_map(|(_, keys)| keys.iter().copied()).collect();
        while let Some(txn) = reads.next_txn() {
            reads.add(self.read(TXN, &txn, &keys).await)?;
        }
        let keys: Vec<_> = budgets.iter().map(|(_, keys)| keys.len()).collect();
        Ok(guard::parse_states(reads.ranges, &keys).ok_or_else(invalid_response)?)
    }
}

/// Reads ranges in as few txns as the upstream's `--max-txn-ops` allows.
struct RangeReads {
    /// The operations that have no response yet.
    ops: Vec<RequestOp>,
    ops_max: usize,
    ranges: Vec<RangeResponse>,
}

impl RangeReads {
    fn new(ops: Vec<RequestOp>) -> RangeReads {
        RangeReads { ops, ops_max: guard::OPS_MAX, ranges: Vec::new() }
    }

    fn next_len(&self) -> usize {
        self.ops.len().min(self.ops_max)
    }

    fn next_txn(&self) -> Option<TxnRequest> {
        let success = self.ops[..self.next_len()].to_vec();
        (!success.is_empty()).then(|| TxnRequest { success, ..TxnRequest::default() })
    }

    /// Takes the answer to [`RangeReads::next_txn`].
    fn add(&mut self, answer: Result<TxnResponse, ReadFailure>) -> Result<(), ReadFailure> {
        let len = self.next_len();
        match answer {
            Err(ReadFailure::Status(status)) if len > 1 && Error::TooManyOps.matches(&response::status(&status)) => {
                self.ops_max = len / 2;
            }
            answer => {
                self.ranges.extend(guard::ranges(answer?).ok_or_else(invalid_response)?);
                self.ops.drain(..len);
            }
        }
        Ok(())
    }
}

/// The answer to a write that does not get as far as its response from the upstream.
pub(super) type EarlyAnswer = Result<Box<Response>, CallFailure>;

/// Waits for a read that a quota needs. A client with an invalid token gets the upstream's status, so that it logs in
/// again. If the upstream cannot count in time, the quota is undecided.
pub(super) async fn in_time<T>(
    quota: &Quota,
    until: Instant,
    read: impl Future<Output = Result<T, ReadFailure>>,
) -> Result<T, EarlyAnswer> {
    match time::timeout_at(until, read).await {
        Ok(Ok(found)) => Ok(found),
        Ok(Err(ReadFailure::Call(failure))) => Err(Err(failure)),
        Ok(Err(ReadFailure::Uncountable)) => {
            let kind = RefusalKind::Invalid(Error::PermissionDenied);
            Err(Ok(Refusal { rule: quota.name.as_str().into(), reason: "quota-uncountable", kind }.response()))
        }
        Ok(Err(ReadFailure::Status(status))) if !grpc::code(&status).is_some_and(|code| BUSY.contains(&code)) => {
            Err(Ok(status_response(status)))
        }
        _ => Err(Ok(undecided(quota, "the upstream did not count its objects in time").response())),
    }
}

pub(super) fn status_response(status: HeaderMap) -> Box<Response> {
    let mut response = grpc::respond(Body::empty());
    response.headers_mut().extend(status);
    Box::new(response)
}
