//! Evaluates the ranges of a write txn after the txn was applied.
//!
//! Ranges can take seconds, and only the txn's client needs them. So the writer merely notes where each one stands
//! among the txn's changes. Every version has its revision and sub revision, so a later read sees exactly that state.

use std::sync::Arc;

use forebay_proto::{KeyRange, etcdserverpb::RangeRequest};

use super::{OpResult, TxnResult, range};
use crate::{reader::RangeSize, retained::RetainedState, revision::Revision};

/// A write txn whose changes are made, and whose ranges are not evaluated yet.
///
/// Compactions remove nothing that its ranges need, so finish or drop it soon.
#[derive(Debug)]
pub struct AppliedTxn {
    /// Has an empty result in the place of each range.
    pub(super) result: TxnResult,
    /// In the order of the txn.
    pub(super) ranges: Vec<DeferredRange>,
}

#[derive(Debug)]
pub(super) struct DeferredRange {
    pub(super) request: RangeRequest,
    /// The last change that the range sees, unless it names a revision.
    pub(super) position: Revision,
    pub(super) state: Arc<RetainedState>,
}

impl AppliedTxn {
    /// The result without the keys of its ranges.
    pub fn without_ranges(&self) -> &TxnResult {
        &self.result
    }

    /// The ranges, each with the numbers that decide how long it takes.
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

    /// Evaluates the ranges.
    ///
    /// # Panics
    /// If the txn has ranges and is not published.
    pub fn finish(mut self) -> TxnResult {
        fill(&mut self.result, &mut self.ranges.into_iter());
        self.result
    }
}

fn fill(txn: &mut TxnResult, ranges: &mut impl Iterator<Item = DeferredRange>) {
    for response in &mut txn.responses {
        match response {
            OpResult::Range(result) => {
                let DeferredRange { request, position, state } = ranges.next().expect("each range was deferred");
                *result = range(&state.snapshot(position), &request).expect("the txn has checked the revision");
            }
            OpResult::Txn(nested) => fill(nested, ranges),
            OpResult::Put(_) | OpResult::DeleteRange(_) | OpResult::Nothing => {}
        }
    }
}
