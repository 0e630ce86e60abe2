//! Evaluates the ranges of a write txn after the txn was applied.
//!
//! Ranges can take seconds, and only the txn's client needs them. So the writer merely notes where each one stands
//! among the txn's changes. Every version has its revision and sub revision, so a later read sees exactly that state.

use std::{collections::VecDeque, sync::Arc};

use forebay_proto::{KeyRange, etcdserverpb::RangeRequest};

use super::{OpResult, RangeResult, Response as _, TxnResult, range};
use crate::{reader::RangeSize, retained::RetainedState, revision::Revision};

/// A write txn whose changes are made, and whose ranges are not evaluated yet.
///
/// Compactions remove nothing that its ranges need, so finish or drop it soon.
#[derive(Debug)]
pub struct AppliedTxn {
    /// Has an empty result in the place of each range.
    result: TxnResult,
    /// The results of the first ranges, in the order of the txn.
    evaluated: Vec<RangeResult>,
    /// The other ranges.
    ranges: VecDeque<DeferredRange>,
}

#[derive(Debug)]
pub(super) struct DeferredRange {
    pub(super) request: RangeRequest,
    /// The last change that the range sees, unless it names a revision.
    pub(super) position: Revision,
    pub(super) state: Arc<RetainedState>,
}

impl DeferredRange {
    fn evaluate(self) -> RangeResult {
        range(&self.state.snapshot(self.position), &self.request).expect("the txn has checked the revision")
    }
}

impl AppliedTxn {
    pub(super) fn new(result: TxnResult, ranges: Vec<DeferredRange>) -> AppliedTxn {
        AppliedTxn { result, evaluated: Vec::new(), ranges: ranges.into() }
    }

    /// The result without the keys of its ranges.
    pub fn without_ranges(&self) -> &TxnResult {
        &self.result
    }

    /// The ranges that are not evaluated yet.
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = &RangeRequest> {
        self.ranges.iter().map(|range| &range.request)
    }

    /// The same ranges, each with the numbers that decide how long it takes.
    ///
    /// # Panics
    /// If the txn is not published.
    pub fn range_sizes(&self) -> impl Iterator<Item = (&RangeRequest, RangeSize)> {
        self.ranges.iter().map(|DeferredRange { request, position, state }| {
            let size = match KeyRange::new(request.key.clone(), request.range_end.clone()) {
                KeyRange::Key(_) => RangeSize { keys: 1, changed: 0 },
                range => state.snapshot(*position).range_size(&range, request.revision),
            };
            (request, size)
        })
    }

    /// Evaluates the next `count` ranges. Returns the bytes that they add to the response.
    ///
    /// # Panics
    /// If the txn is not published, or has fewer ranges left.
    pub fn evaluate_next(&mut self, count: usize) -> usize {
        let before = self.evaluated.len();
        self.evaluated.extend(self.ranges.drain(..count).map(DeferredRange::evaluate));
        self.evaluated[before..].iter().map(RangeResult::body_len).sum()
    }

    /// Evaluates the remaining ranges.
    ///
    /// # Panics
    /// If the txn has ranges and is not published.
    pub fn finish(mut self) -> TxnResult {
        let remaining = self.ranges.into_iter().map(DeferredRange::evaluate);
        fill(&mut self.result, &mut self.evaluated.into_iter().chain(remaining));
        self.result
    }
}

fn fill(txn: &mut TxnResult, ranges: &mut impl Iterator<Item = RangeResult>) {
    for response in &mut txn.responses {
        match response {
            OpResult::Range(result) => *result = ranges.next().expect("each range was deferred"),
            OpResult::Txn(nested) => fill(nested, ranges),
            OpResult::Put(_) | OpResult::DeleteRange(_) | OpResult::Nothing => {}
        }
    }
}
