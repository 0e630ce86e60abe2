//! The KV service.

use std::{fmt::Display, sync::Arc, time::Instant};

use forebay_edge::{
    Body, Request, Response, grpc,
    listener::{RequestMemory, SHORT},
    trace,
};
use forebay_keyspace::{
    check::{self, RangeStreamError},
    cold::{ReadError, ValueError},
    eval::{self, RangeChunk, RangeChunks, RangeResult, Response as _, TxnResult},
};
use forebay_proto::{Error, NestingError, decode_txn, etcdserverpb::*, txn_operations};
use forebay_services::{
    disk_threads,
    range::{self, TxnResultPermit},
};
use futures::{FutureExt as _, stream};
use http::request::Parts;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::{
    delete_room, learner_refusal, rights,
    stored_values::{self, off_thread},
};
use crate::{
    apply::{OperationCounts, Outcome, describe},
    maintenance::alarms::{put_cost, txn_cost},
    member::{Deadline, Member, task_failed},
    metrics::{RequestKind, RequestTimer},
    propose::release_differences,
};

pub(super) async fn range(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, range) = grpc::unary::<RangeRequest>(request, member.config().max_message_bytes()).await?;
    if !range.serializable && member.is_learner() {
        return Err(learner_refusal(&parts.headers));
    }
    check::range(&range)?;
    let read = ReadTimer::begin(member, RequestKind::Range);
    let deadline = member.deadline(&parts.headers)?;
    if !range.serializable {
        member.linearize(deadline).await?;
    }
    let caller = member.caller(&parts, deadline).await?;
    member.auth().authorize(&caller, |rights| rights.range(&range))?;
    let range = Arc::new(range);
    let span = trace::part("range");
    let result = if let Some(keys) = range::blocking_keys(&range, member.reader()) {
        let (member, range) = (member.clone(), range.clone());
        range::evaluate_blocking(keys, move || measure(&member, &range)).await.map_err(task_failed)??
    } else {
        measure(member, &range)?
    };
    drop(span);
    let memory = RequestMemory::of(&parts.extensions);
    let result = match result.is_cold() {
        true => range::load_at_once(member.reader(), result, &memory, memory_check(member, &parts)).await?,
        false => result,
    };
    member.auth().confirm(&caller)?;
    let response = format_args!("range_response_count:{}", result.kvs.len());
    read.end("read-only range ", &describe::Range(&range), &response);
    let header = member.header();
    if memory.is_collecting() {
        member
            .memory()
            .check_response(memory.needed_for(result.encoded_len(&header)))
            .map_err(range::value_error_status)?;
    }
    Ok(range::respond(result, &header, &memory))
}

/// Returns a check that refuses to load values for a client's read if memory has run out since it was accepted.
/// Thousands of reads may have waited for the disk, and their short responses count towards no budget.
fn memory_check(member: &Member, parts: &Parts) -> impl FnOnce(usize) -> Result<(), Error> + Send + use<> {
    let member = parts.extensions.get::<RequestMemory>().map(|_| member.clone());
    move |bytes| member.map_or(Ok(()), |member| member.memory().check_load(bytes))
}

/// Evaluates a range, and updates the metrics.
fn measure(member: &Member, range: &RangeRequest) -> Result<RangeResult, Error> {
    let start = Instant::now();
    let result = member.reader().evaluate(|snapshot| eval::range(snapshot, range));
    member.metrics().range_seconds.observe(result.is_ok(), start.elapsed());
    OperationCounts::range().count(&member.metrics().apply);
    result
}

/// A read request, measured from its arrival.
struct ReadTimer<'m> {
    member: &'m Member,
    timer: RequestTimer<'m>,
}

impl ReadTimer<'_> {
    fn begin(member: &Member, kind: RequestKind) -> ReadTimer<'_> {
        ReadTimer { member, timer: member.metrics().request_seconds.start_timer(kind) }
    }

    /// Records that the request was successful, and logs it if it was slow.
    fn end(self, prefix: &str, request: &dyn Display, response: &dyn Display) {
        let (took, expected) = (self.timer.end(true), self.member.config().warning_apply_duration);
        if took > expected {
            self.member.metrics().apply.slow.inc();
            tracing::warn!(
                ?took,
                "expected-duration" = ?expected,
                prefix,
                %request,
                %response,
                "apply request took too long"
            );
        }
    }
}

/// Creates the response for this result. Fails if it is larger than etcd would send.
///
/// A long response is written when there is memory for it. Its HTTP header is sent before that, because a gateway in
/// front of this member treats a call without a header as still in progress.
async fn reply<R>(
    member: &Member,
    parts: &Parts,
    mut result: R,
    room: Option<TxnResultPermit>,
    effect: Effect,
) -> Result<Response, Status>
where
    R: eval::Response + Send + 'static,
{
    let header = member.header_at(result.revision());
    if result.is_unsorted() {
        // The size includes all values of the ranges. Which values remain is known only after sorting.
        member.memory().check_response(result.encoded_len(&header)).map_err(|error| effect.status(error))?;
        result = range::sort_blocking(move |is_wanted| result.sort(is_wanted).map(|()| result))
            .await
            .map_err(task_failed)?
            .map_err(|error| effect.status(error))?;
    }
    let len = result.encoded_len(&header);
    range::check_len(len)?;
    let is_cold = result.is_cold();
    let mut write = move || {
        result.load().map_err(|error| effect.status(error))?;
        let mut out = grpc::frame(len);
        result.encode(&header, &mut out);
        Ok(out.freeze())
    };
    if len <= SHORT {
        if !is_cold {
            return write().map(grpc::reply);
        }
        // The response to a write must not be lost.
        let check = matches!(effect, Effect::Read).then(|| memory_check(member, parts));
        let checked_write = move || {
            check.map_or(Ok(()), |check| check(len))?;
            write()
        };
        return disk_threads::spawn(checked_write).await.map_err(task_failed)?.map(grpc::reply);
    }
    let (member, memory) = (member.clone(), RequestMemory::of(&parts.extensions));
    let has_room = room.is_some();
    let written = async move {
        // Loaded values are in memory beside the message.
        let bytes = if is_cold { 2 * len } else { len };
        let permit = memory.hold(bytes).await;
        drop(room);
        member.memory().check_response(memory.needed_for(bytes)).map_err(|error| effect.status(error))?;
        let written = match is_cold {
            true => disk_threads::spawn_for(&permit, write).await,
            false => tokio::task::spawn_blocking(write).await,
        };
        Ok(permit.with(written.map_err(task_failed)??))
    };
    let written = match has_room {
        // Other txns wait for the room, and the body is not polled while its client does not read.
        true => {
            AbortOnDropHandle::new(tokio::spawn(written)).map(|written| written.map_err(task_failed)?).left_future()
        }
        false => written.right_future(),
    };
    Ok(grpc::respond(Body::grpc_stream(stream::once(written))))
}

/// The effect that a request has had before its response is created.
#[derive(Clone, Copy)]
enum Effect {
    Read,
    Applied,
}

impl Effect {
    /// The status for a response that cannot be created. If the write was applied nevertheless, the message says so.
    fn status(self, error: impl Into<ReadError>) -> Status {
        let status = range::read_error_status(error.into());
        match self {
            Effect::Read => status,
            Effect::Applied => {
                Status::new(status.code(), format!("the request was applied, but: {}", status.message()))
            }
        }
    }
}

pub(super) async fn range_stream(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, range) = grpc::unary::<RangeRequest>(request, member.config().max_message_bytes()).await?;
    check::range_stream(&range).map_err(|refused| match refused {
        RangeStreamError::Range(error) => error.into(),
        RangeStreamError::Order | RangeStreamError::Filters => Status::unimplemented(refused.to_string()),
    })?;
    let deadline = member.deadline(&parts.headers)?;
    if !range.serializable {
        member.linearize(deadline).await?;
    }
    let caller = member.caller(&parts, deadline).await?;
    member.auth().authorize(&caller, |rights| rights.range(&range))?;
    let (owner, header_member, memory) = (member.clone(), member.clone(), RequestMemory::of(&parts.extensions));
    let factor = memory.needed_for(1);
    let check = move |chunk: Result<RangeChunk, ReadError>| {
        let chunk = chunk?;
        owner.auth().confirm(&caller)?;
        owner.memory().check_not_exhausted()?;
        // A chunk with cold values is short, or is cut when it is sorted.
        if !chunk.is_cold() {
            owner.memory().check_response(factor * chunk.encoded_len(&ResponseHeader::default()))?;
        }
        Ok(chunk)
    };
    let chunks = RangeChunks::new(member.reader().clone(), range, member.config().max_request_bytes).map(check);
    Ok(range::respond_stream(chunks, move || header_member.header(), None, memory))
}

pub(super) async fn put(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, put) = grpc::unary::<PutRequest>(request, member.config().max_message_bytes()).await?;
    member.check_space(put_cost(&put)).await?;
    check::put(&put)?;
    let deadline = member.deadline(&parts.headers)?;
    let caller = member.caller(&parts, deadline).await?;
    if put.ignore_value {
        let op = RequestOp { request: Some(request_op::Request::RequestPut(put.clone())) };
        stored_values::prepare(member, &caller, &TxnRequest { success: vec![op], ..Default::default() }).await?;
    }
    let request = InternalRaftRequest { put: Some(put), ..Default::default() };
    let Outcome::Put(result) = member.propose(&caller, request, deadline).await? else {
        unreachable!("a put was proposed")
    };
    reply(member, &parts, result, None, Effect::Applied).await
}

pub(super) async fn delete_range(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, delete) = grpc::unary::<DeleteRangeRequest>(request, member.config().max_message_bytes()).await?;
    check::delete_range(&delete)?;
    let deadline = member.deadline(&parts.headers)?;
    let caller = member.caller(&parts, deadline).await?;
    delete_room::check(member, &caller, [&delete].into_iter(), deadline).await?;
    let request = InternalRaftRequest { delete_range: Some(delete), ..Default::default() };
    let Outcome::DeleteRange(result) = member.propose(&caller, request, deadline).await? else {
        unreachable!("a deletion was proposed")
    };
    reply(member, &parts, result, None, Effect::Applied).await
}

pub(super) async fn txn(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, bytes) = grpc::unary_bytes(request, member.config().max_message_bytes()).await?;
    let txn = decode_txn(bytes).map_err(|error| match error {
        // A transaction has at least as many operations as levels, so etcd refuses it for its number of operations.
        NestingError::TooDeep(_) => Error::TooManyOps.into(),
        error => grpc::malformed(error),
    })?;
    match txn_cost(&txn) {
        0 => {}
        cost if member.memory().admits_compaction_claim(&txn) => member.check_db_space(cost).await?,
        cost => member.check_space(cost).await?,
    }
    check::txn(&txn, member.config().max_txn_ops)?;
    let deadline = member.deadline(&parts.headers)?;
    if eval::is_read_only(&txn) {
        return read(member, &parts, txn, deadline).await;
    }
    let caller = member.caller(&parts, deadline).await?;
    delete_room::check(member, &caller, txn_operations(&txn).filter_map(as_delete), deadline).await?;
    stored_values::prepare(member, &caller, &txn).await?;
    let is_wrapped = member.has_older_members() && release_differences::may_diverge(&txn);
    let txn = if is_wrapped { release_differences::wrap(txn) } else { txn };
    let request = InternalRaftRequest { txn: Some(txn), ..Default::default() };
    let Outcome::Txn(applied) = member.propose(&caller, request, deadline).await? else {
        unreachable!("a txn was proposed")
    };
    let finished = range::finish_txn(applied, |len| member.memory().check_response(len)).await;
    let (result, room) = finished.map_err(|error| Effect::Applied.status(error))?;
    let result = if is_wrapped { release_differences::unwrap(result) } else { result };
    reply(member, &parts, result, room, Effect::Applied).await
}

fn as_delete(request: &request_op::Request) -> Option<&DeleteRangeRequest> {
    match request {
        request_op::Request::RequestDeleteRange(delete) => Some(delete),
        _ => None,
    }
}

async fn read(member: &Member, parts: &Parts, txn: TxnRequest, deadline: Deadline) -> Result<Response, Status> {
    let read = ReadTimer::begin(member, RequestKind::ReadonlyTxn);
    if !eval::is_serializable(&txn) {
        member.linearize(deadline).await?;
    }
    let caller = member.caller(parts, deadline).await?;
    member.auth().authorize(&caller, |rights| rights.txn(&txn, &member.0.lessor))?;
    let txn = Arc::new(txn);
    let (shared_member, shared_txn) = (member.clone(), txn.clone());
    let evaluate = move |is_wanted: &dyn Fn() -> bool| -> Result<TxnResult, ReadError> {
        let check =
            |len| if is_wanted() { shared_member.memory().check_response(len) } else { Err(ValueError::Cancelled) };
        let result = shared_member
            .reader()
            .evaluate_loading(is_wanted, |snapshot| eval::txn_read_checked(snapshot, &shared_txn, check))?;
        OperationCounts::txn(&shared_txn, &result).count(&shared_member.metrics().apply);
        Ok(result)
    };
    let keys = range::txn_blocking_keys(&txn, member.reader());
    let room = TxnResultPermit::of_read(&txn, keys).await;
    let result = off_thread(member, &txn, keys, evaluate).await?.map_err(range::read_error_status)?;
    member.auth().confirm(&caller)?;
    let size = result.encoded_len(&member.header_at(result.revision()));
    read.end("read-only txn ", &describe::Txn(&txn), &format_args!("size:{size}"));
    reply(member, parts, result, room, Effect::Read).await
}

pub(super) async fn compact(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, compaction) = rights::unary::<CompactionRequest>(member, request).await?;
    let physical = compaction.physical;
    let deadline = member.deadline(&parts.headers)?;
    let caller = member.caller(&parts, deadline).await?;
    let request = InternalRaftRequest { compaction: Some(compaction), ..Default::default() };
    let Outcome::Compact(finished) = member.propose(&caller, request, deadline).await? else {
        unreachable!("a compaction was proposed")
    };
    if physical {
        // Removing old revisions may take longer than the usual time limit of a request. Only the caller's deadline
        // limits this.
        finished.await.map_err(|_| Error::Stopped)?;
    }
    Ok(grpc::reply_message(&CompactionResponse { header: Some(member.header()) }))
}
