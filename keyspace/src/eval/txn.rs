//! Evaluates a Txn: first the compares, then the checks, then the operations.

use forebay_proto::{
    Error,
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, compare::CompareTarget,
        request_op::Request,
    },
};

use super::{
    compare,
    deferred::{AppliedTxn, DeferredRange},
    delete::{DeleteRangeResult, delete_range},
    put::{self, PutResult},
    range::{RangeResult, range},
    response::Response as _,
};
use crate::{cold::ValueError, record::Version, snapshot::Snapshot, store::WriteTxn};

/// The result of a Txn.
#[derive(Clone, Debug)]
pub struct TxnResult {
    /// The revision after the txn; 0 in a nested txn.
    pub revision: i64,
    /// True if the success branch ran, false if the failure branch ran.
    pub succeeded: bool,
    /// One result for each operation of the branch.
    pub responses: Vec<OpResult>,
}

/// The result of one operation in a txn.
#[derive(Clone, Debug)]
pub enum OpResult {
    /// The result of a Range.
    Range(RangeResult),
    /// The result of a Put.
    Put(PutResult),
    /// The result of a DeleteRange.
    DeleteRange(DeleteRangeResult),
    /// The result of a nested Txn.
    Txn(TxnResult),
    /// The result of an empty operation.
    Nothing,
}

/// Returns true if the txn is evaluated as a read: both branches contain only ranges. A txn with a nested txn always
/// counts as a write.
pub fn is_read_only(request: &TxnRequest) -> bool {
    ops(request).all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Returns true if the txn may read the local state: all operations of both branches are serializable ranges. This
/// includes a txn without operations, so its compares may be evaluated on an old state.
pub fn is_serializable(request: &TxnRequest) -> bool {
    ops(request).all(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable))
}

/// Returns true if the effect of the txn depends on stored values: it compares a value, or has `ignore_value`.
pub fn depends_on_values(request: &TxnRequest) -> bool {
    request.compare.iter().any(|compare| compare.target() == CompareTarget::Value)
        || ops(request).any(|op| match &op.request {
            Some(Request::RequestPut(put)) => put.ignore_value,
            Some(Request::RequestTxn(nested)) => depends_on_values(nested),
            _ => false,
        })
}

/// Returns true if the txn, or a nested one, compares the values of a range. It may then read any number of values.
pub fn compares_value_ranges(request: &TxnRequest) -> bool {
    request.compare.iter().any(|compare| compare.target() == CompareTarget::Value && !compare.range_end.is_empty())
        || ops(request).any(|op| matches!(&op.request, Some(Request::RequestTxn(txn)) if compares_value_ranges(txn)))
}

/// Evaluates the compares and checks of a Txn, and runs no operation. This reads the values on which its effect
/// depends.
pub fn dry_run(snapshot: &Snapshot<'_>, request: &TxnRequest) -> Result<(), Error> {
    TxnPlan::checked(snapshot, &|_| true, request).map(drop)
}

/// The ranges of both branches, without those of nested txns.
pub fn ranges(request: &TxnRequest) -> impl Iterator<Item = &RangeRequest> {
    ops(request).filter_map(|op| match &op.request {
        Some(Request::RequestRange(range)) => Some(range),
        _ => None,
    })
}

fn ops(request: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    request.success.iter().chain(&request.failure)
}

/// Applies a Txn that may write. After an error, nothing was written.
pub fn txn(
    txn: &mut WriteTxn<'_>,
    lease_exists: &impl Fn(i64) -> bool,
    request: &TxnRequest,
) -> Result<AppliedTxn, Error> {
    let plan = TxnPlan::checked(&txn.snapshot(), lease_exists, request)?;
    let mut ranges = Vec::new();
    let result = plan.write(txn, &mut ranges);
    Ok(AppliedTxn::new(TxnResult { revision: txn.revision(), ..result }, ranges))
}

/// Evaluates a read-only Txn, see [`is_read_only`].
pub fn txn_read(snapshot: &Snapshot<'_>, request: &TxnRequest) -> Result<TxnResult, Error> {
    txn_read_checked(snapshot, request, |_| Ok(()))
}

/// Does the same as [`txn_read`], but ends early if `check` fails. That gets the length of the response so far, between
/// two ranges. [`Reader::evaluate_loading`](crate::Reader::evaluate_loading) returns its error.
pub fn txn_read_checked(
    snapshot: &Snapshot<'_>,
    request: &TxnRequest,
    check: impl Fn(usize) -> Result<(), ValueError>,
) -> Result<TxnResult, Error> {
    let TxnPlan { succeeded, steps } = TxnPlan::checked(snapshot, &|_| true, request)?;
    let (mut responses, mut len) = (Vec::with_capacity(steps.len()), 0);
    for step in steps {
        let TxnStep::Range(request) = step else { unreachable!("a txn that is read only has nothing but ranges") };
        if let Some(OpResult::Range(previous)) = responses.last() {
            len += previous.body_len();
            check(len).map_err(|error| snapshot.fail(error))?;
        }
        responses.push(OpResult::Range(range(snapshot, request)?));
    }
    Ok(TxnResult { revision: snapshot.revision(), succeeded, responses })
}

/// The branches to run, also of nested txns. They are chosen by the state before the txn.
struct TxnPlan<'t> {
    succeeded: bool,
    steps: Vec<TxnStep<'t>>,
}

enum TxnStep<'t> {
    Range(&'t RangeRequest),
    /// A put, with the version that `ignore_value` or `ignore_lease` refers to.
    Put(&'t PutRequest, Option<Version>),
    DeleteRange(&'t DeleteRangeRequest),
    Txn(TxnPlan<'t>),
    Nothing,
}

impl<'t> TxnPlan<'t> {
    /// Chooses the branches, and then checks them.
    fn checked(
        snapshot: &Snapshot<'_>,
        lease_exists: &impl Fn(i64) -> bool,
        request: &'t TxnRequest,
    ) -> Result<TxnPlan<'t>, Error> {
        let mut plan = TxnPlan::of(snapshot, request)?;
        plan.check(snapshot, lease_exists)?;
        Ok(plan)
    }

    fn of(snapshot: &Snapshot<'_>, request: &'t TxnRequest) -> Result<TxnPlan<'t>, Error> {
        let succeeded = compare::all_hold(snapshot, &request.compare)?;
        let taken = if succeeded { &request.success } else { &request.failure };
        let step = |op: &'t RequestOp| {
            Ok(match &op.request {
                Some(Request::RequestRange(request)) => TxnStep::Range(request),
                Some(Request::RequestPut(request)) => TxnStep::Put(request, None),
                Some(Request::RequestDeleteRange(request)) => TxnStep::DeleteRange(request),
                Some(Request::RequestTxn(request)) => TxnStep::Txn(TxnPlan::of(snapshot, request)?),
                None => TxnStep::Nothing,
            })
        };
        Ok(TxnPlan { succeeded, steps: taken.iter().map(step).collect::<Result<_, Error>>()? })
    }

    /// Checks everything that can fail, on the state before the txn. So `ignore_value` fails for a key that the txn
    /// itself creates, and a range cannot read at the revision that the txn creates.
    fn check(&mut self, snapshot: &Snapshot<'_>, lease_exists: &impl Fn(i64) -> bool) -> Result<(), Error> {
        for step in &mut self.steps {
            match step {
                TxnStep::Range(request) => check_revision(snapshot, request.revision)?,
                TxnStep::Put(request, referred) => *referred = put::check(snapshot, lease_exists, request)?,
                TxnStep::Txn(plan) => plan.check(snapshot, lease_exists)?,
                TxnStep::DeleteRange(_) | TxnStep::Nothing => {}
            }
        }
        Ok(())
    }

    /// Makes the changes, and adds the ranges to `ranges`.
    fn write(&self, txn: &mut WriteTxn<'_>, ranges: &mut Vec<DeferredRange>) -> TxnResult {
        let run = |step: &TxnStep<'_>| match step {
            TxnStep::Range(request) => {
                let (state, position) = txn.retain();
                ranges.push(DeferredRange { request: (*request).clone(), position, state });
                OpResult::Range(RangeResult::default())
            }
            TxnStep::Put(request, referred) => OpResult::Put(put::write(txn, request, referred.as_ref())),
            TxnStep::DeleteRange(request) => OpResult::DeleteRange(delete_range(txn, request)),
            TxnStep::Txn(plan) => OpResult::Txn(plan.write(txn, ranges)),
            TxnStep::Nothing => OpResult::Nothing,
        };
        TxnResult { revision: 0, succeeded: self.succeeded, responses: self.steps.iter().map(run).collect() }
    }
}

/// Checks the revision of a range in a txn. A plain Range with a negative revision reads the current one. In a txn the
/// range is refused as compacted, unless it asks for -1 and nothing was ever compacted.
fn check_revision(snapshot: &Snapshot<'_>, requested: i64) -> Result<(), Error> {
    match requested {
        0 => Ok(()),
        _ if requested > snapshot.revision() => Err(Error::FutureRev),
        _ if requested < snapshot.compacted_revision() => Err(Error::Compacted),
        _ => Ok(()),
    }
}
