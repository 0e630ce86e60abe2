//! Finds answered requests that stand in for refused ones.
//!
//! A refused request has no response, so its duration and size are unknown. A replay that admits it takes both from a
//! similar request. Otherwise it would end at once, and leave room for requests that really have to wait.

use std::collections::HashMap;

use forebay_proto::KeyRange;

use super::comparison::is_predictable;
use crate::{
    RangeContent, Recording, Rpc, Work, prefix,
    recording::{RecordedOutcome, RecordedRequest, RequestShape},
};

/// The attributes that similar requests share. The client is not among them.
#[derive(PartialEq, Eq, Hash)]
struct RequestKind<'r> {
    rpc: Rpc,
    limit: u64,
    answer: RangeContent,
    folder: &'r [u8],
    /// Empty for single keys, which are similar within a folder.
    ranges: &'r [KeyRange],
}

impl RequestKind<'_> {
    fn of(shape: &RequestShape) -> RequestKind<'_> {
        let is_single = shape.keys.iter().all(|keys| matches!(keys, KeyRange::Key(_)));
        RequestKind {
            rpc: shape.rpc,
            limit: shape.limit,
            answer: shape.answer,
            folder: prefix::parent(shape.request(0).key()),
            ranges: if is_single { &[] } else { &shape.keys },
        }
    }
}

/// Returns true if a limit or quota refused the request.
pub(super) fn was_refused_by_policy(recording: &Recording, request: &RecordedRequest) -> bool {
    matches!(request.outcome, RecordedOutcome::Refused { reason, .. } if is_predictable(&recording.names[reason as usize]))
}

/// Returns the stand-ins by the index of the refused request. A stand-in is the next similar request that succeeded, or
/// else the last one. The previous one would be too slow on average, because most refusals follow slow requests.
///
/// Streams have no stand-ins, because the client decides how long they last.
pub(super) fn stand_ins(recording: &Recording) -> HashMap<usize, &RecordedRequest> {
    let mut stand_ins = HashMap::new();
    // For each kind that was refused: the last success, and the refusals after it.
    let mut kinds: HashMap<RequestKind<'_>, (Option<&RecordedRequest>, Vec<usize>)> = HashMap::new();
    for request in recording.requests.iter().filter(|request| was_refused_by_policy(recording, request)) {
        let shape = recording.shape(request);
        if shape.rpc.work() != Work::Stream {
            kinds.entry(RequestKind::of(shape)).or_default();
        }
    }
    if kinds.is_empty() {
        return stand_ins;
    }
    for (index, request) in recording.requests.iter().enumerate() {
        let Some((last, refused)) = kinds.get_mut(&RequestKind::of(recording.shape(request))) else { continue };
        if was_refused_by_policy(recording, request) {
            refused.push(index);
        } else if matches!(request.outcome, RecordedOutcome::Answered { succeeded: true, .. }) {
            stand_ins.extend(refused.drain(..).map(|index| (index, request)));
            *last = Some(request);
        }
    }
    for (last, refused) in kinds.into_values() {
        stand_ins.extend(refused.into_iter().filter_map(|index| Some((index, last?))));
    }
    stand_ins
}
