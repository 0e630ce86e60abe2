//! Answers ranges from the mirror.
//!
//! A linearizable range first joins a quorum-read round that begins after the range arrived. The round returns the
//! revision that is safe to read at. The range waits until the mirror has reached this revision, and is then evaluated
//! on a snapshot. The response header contains the revision of the snapshot.
//!
//! A serializable range needs no quorum. Its revision must be recent enough, and not lower than that of any write that
//! was acknowledged through this gateway.
//!
//! In case of doubt, the range is passed on to the upstream.
//!
//! `quorum_read_batcher` asks the upstream at which revision, and to whom, the mirror may answer. One small
//! `quorum_read_request` does so for all reads that wait. A read then waits in `revision_waiters` for that revision.

pub(super) mod quorum_read_batcher;
pub(super) mod quorum_read_request;
pub(super) mod revision_waiters;
mod token_locator;

use std::{sync::Arc, time::Duration};

use forebay_edge::{Response, grpc, listener::RequestMemory, trace};
use forebay_keyspace::{
    RecordForm, check,
    eval::{RangeResult, Response as _, ResultChunks},
    mirror::{MirrorReadError, MirrorReader},
};
use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{RangeRequest, ResponseHeader},
};
use forebay_services::range;
use futures::FutureExt as _;
use prost::Message as _;
use tokio::time;
use tonic::{Code, Status};

use self::quorum_read_request::ReadCheck;
use super::{
    metrics::MirrorOutcome,
    state::{MirrorState, ServingMirror},
};
use crate::{
    own_calls::identity::CallerIdentity,
    request::call::{Call, CallFailure, waiting_call_bytes},
};

/// How long a read waits for a mirror that lags, before it is passed on to the upstream.
const LAG_MAX: Duration = Duration::from_millis(500);

/// The form of the response to a range.
#[derive(Clone, Copy, Debug)]
pub(super) enum RangeForm {
    /// One message.
    Whole,
    /// Messages of about this many bytes, for RangeStream.
    Chunks(usize),
}

/// The result of a range, in one of the two forms.
enum EvaluatedRange {
    Whole(RangeResult),
    Chunks(ResultChunks),
}

impl RangeForm {
    fn is_possible(self, request: &RangeRequest) -> bool {
        match self {
            RangeForm::Whole => check::range(request).is_ok(),
            RangeForm::Chunks(_) => check::range_stream(request).is_ok(),
        }
    }

    fn evaluate(self, reader: &MirrorReader, request: &RangeRequest) -> Result<EvaluatedRange, MirrorReadError> {
        match self {
            RangeForm::Whole => reader.range(request).map(EvaluatedRange::Whole),
            RangeForm::Chunks(bytes) => reader.range_chunks(request, bytes).map(EvaluatedRange::Chunks),
        }
    }
}

/// The result of trying to answer a range from the mirror.
pub(super) enum ReadOutcome {
    Answered(Box<Response>),
    /// The upstream must answer the call, for this reason.
    Pass(Box<Call>, MirrorOutcome),
}

impl ReadOutcome {
    fn answered(response: Response) -> ReadOutcome {
        ReadOutcome::Answered(Box::new(response))
    }
}

/// Answers a range from the mirror if possible.
pub(super) async fn range(
    state: &Arc<MirrorState>,
    serving: Arc<ServingMirror>,
    call: Box<Call>,
    form: RangeForm,
) -> Result<ReadOutcome, CallFailure> {
    // The upstream reports the error of a request that cannot be decoded.
    let Ok(request) = RangeRequest::decode(&*call.message) else {
        return Ok(ReadOutcome::Pass(call, MirrorOutcome::Uncovered));
    };
    let keys = KeyRange::new(request.key.clone(), request.range_end.clone());
    let memory = RequestMemory::of(call.request.extensions());
    if !form.is_possible(&request) || keys.is_empty() || !serving.reader.ranges().covers(&keys) {
        return Ok(ReadOutcome::Pass(call, MirrorOutcome::Uncovered));
    }
    let kib = u32::try_from(waiting_call_bytes(call.message.len()) >> 10).unwrap_or(u32::MAX);
    let is_get = matches!(keys, KeyRange::Key(_));
    let _room = match if is_get { &state.room_for_gets } else { &state.room_for_lists }.try_acquire_many(kib) {
        Ok(room) => room,
        Err(_) if is_get => return Ok(ReadOutcome::Pass(call, MirrorOutcome::Lagging)),
        // The mirror exists to keep floods of lists away from the upstream.
        Err(_) => return Err(CallFailure::Refused(Error::TooManyRequests.into())),
    };
    let identity = state.identity_of(call.request.headers());
    let read_check = ReadCheck { range: state.may_be_user(&identity).then_some(keys), revision: request.revision };
    match wait_until_fresh(state, &serving, &identity, request.serializable, &read_check).await {
        Ok(()) => {}
        Err(NotServable::Pass(why)) => return Ok(ReadOutcome::Pass(call, why)),
        Err(NotServable::Unavailable(status)) => return Err(CallFailure::Refused(status)),
    }
    let mut result = if let Some(keys) = range::blocking_keys(&request, serving.reader.keyspace()) {
        let (reader, request) = (serving.reader.clone(), request.clone());
        let evaluated = range::evaluate_blocking(keys, move || form.evaluate(&reader, &request)).boxed().await;
        evaluated.map_err(|error| CallFailure::Broken(error.into()))?
    } else {
        form.evaluate(&serving.reader, &request)
    };
    if !state.is_serving(&serving) {
        return Ok(ReadOutcome::Pass(call, MirrorOutcome::Absent));
    }
    if let Ok(EvaluatedRange::Whole(result)) = &mut result
        && result.form == RecordForm::KeyOnly
        && state.caller.upstream().lists_keys_with_leases()
    {
        result.form = RecordForm::WithoutValue;
    }
    if let Ok(EvaluatedRange::Whole(result)) = &result
        && memory.is_collecting()
        && let Err(error) = state.check_memory(memory.needed_for(result.encoded_len(&header(state))))
    {
        return Ok(ReadOutcome::answered(grpc::refuse(range::value_error_status(error))));
    }
    Ok(match result {
        Ok(EvaluatedRange::Whole(result)) if result.cold.is_some() => {
            match range::load_at_once(serving.reader.keyspace(), result, &memory, |_| Ok(())).boxed().await {
                Ok(result) => ReadOutcome::answered(range::respond(result, &header(state), &memory)),
                Err(_) => ReadOutcome::Pass(call, MirrorOutcome::Absent),
            }
        }
        Ok(EvaluatedRange::Whole(result)) => ReadOutcome::answered(range::respond(result, &header(state), &memory)),
        Ok(EvaluatedRange::Chunks(chunks)) => {
            let state = Arc::clone(state);
            let at_once = Some(chunks.memory());
            let unpinning = chunks.cold_values().map(range::unpin_regularly);
            let chunks = chunks.map(move |chunk| {
                let _until_the_stream_ends = &unpinning;
                Ok(chunk)
            });
            let response = range::respond_stream(chunks, move || header(&state), at_once, memory);
            ReadOutcome::answered(response.map(forebay_services::unread::end_if_unread))
        }
        Err(MirrorReadError::Outside { .. }) => ReadOutcome::Pass(call, MirrorOutcome::Window),
        Err(MirrorReadError::Unmirrored) => ReadOutcome::Pass(call, MirrorOutcome::Uncovered),
        // The mirror may lag. A member may already have the requested revision.
        Err(MirrorReadError::Refused(Error::FutureRev)) if request.serializable => {
            ReadOutcome::Pass(call, MirrorOutcome::Lagging)
        }
        Err(MirrorReadError::Refused(error)) => ReadOutcome::answered(grpc::refuse(error.into())),
    })
}

/// Reason why the mirror must not answer.
pub(super) enum NotServable {
    Pass(MirrorOutcome),
    /// The upstream is unreachable, so passing the call on would not help.
    Unavailable(Status),
}

/// Waits until the mirror contains everything that a read must see which arrived now. Fails if the upstream does not
/// allow the read.
pub(super) async fn wait_until_fresh(
    state: &Arc<MirrorState>,
    serving: &Arc<ServingMirror>,
    identity: &CallerIdentity,
    serializable: bool,
    read_check: &ReadCheck,
) -> Result<(), NotServable> {
    let _span = trace::part("freshness round");
    let authorized = state.quorum_reads.authorize(identity, serializable, read_check).await;
    if authorized.is_ok() && !serializable && !*state.is_verified.borrow() {
        let verified = async { drop(state.is_verified.subscribe().wait_for(|is_verified| *is_verified).await) };
        time::timeout(LAG_MAX, verified).boxed().await.map_err(|_| NotServable::Pass(MirrorOutcome::Lagging))?;
    }
    if !state.is_serving(serving) {
        return Err(NotServable::Pass(MirrorOutcome::Absent));
    }
    let revision = match authorized {
        Ok(revision) if !serializable => revision,
        Ok(_) => state.serializable_revision().ok_or(NotServable::Pass(MirrorOutcome::Lagging))?,
        // Do not pass the call on. All other reads of the round would be passed on as well, and fail one by one.
        Err(status) if status.code() == Code::Unavailable && !serializable => {
            return Err(NotServable::Unavailable(status));
        }
        Err(_) => return Err(NotServable::Pass(MirrorOutcome::Unconfirmed)),
    };
    state.reach(serving, revision, LAG_MAX).await.ok_or(NotServable::Pass(MirrorOutcome::Lagging))
}

fn header(state: &MirrorState) -> ResponseHeader {
    let base = state.rollback_detector.header();
    ResponseHeader { cluster_id: base.cluster_id, member_id: base.member_id, raft_term: base.raft_term, revision: 0 }
}
