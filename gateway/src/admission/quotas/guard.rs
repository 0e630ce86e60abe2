//! Wraps a write in a txn that fails if other writes may have used up the room in its budgets since they were counted.
//!
//! Each such txn puts the guard of each budget, so the guard's version counts them. A write of several keys also adds
//! the further keys to the [`GuardValue`]. Both tell how many objects can have been created since the count, and the
//! txn compares them with the room.
//!
//! Gateways of earlier releases compare the mod revision and put an empty value. A guard without a value is therefore
//! compared that way too. If a comparison fails, the txn returns the current state.

use bytes::Bytes;
use forebay_edge::grpc;
use forebay_proto::{
    KeyRange,
    etcdserverpb::{
        Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
    },
    methods::{Method, TXN},
    mvccpb::KeyValue,
};
use prost::{
    Message as _,
    encoding::{self, WireType},
};

use super::{
    budget::{CountedBudget, GuardedCount, ObjectBudget},
    guard_value::GuardValue,
};
use crate::request::summary::RequestSummary;

/// Operations that an etcd accepts in a txn by default. Its flag `--max-txn-ops` changes the limit.
pub(super) const OPS_MAX: usize = 128;
/// The field number of `TxnRequest.success`.
const SUCCESS: u32 = 2;
/// The field numbers of `RequestOp.request_put` and `RequestOp.request_txn`. `ResponseOp` uses the same ones.
pub(super) const PUT_OP: u32 = 2;
pub(super) const TXN_OP: u32 = 4;

/// The revision with which a request reads the present state.
pub(super) const LATEST: i64 = 0;

/// The request that counts the keys in a range.
pub(super) fn count_of(range: &KeyRange) -> RangeRequest {
    let (key, range_end) = key_and_range_end(range);
    RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() }
}

/// The operations that read a budget's state: the guard and the count.
fn read_guard_ops(budget: &ObjectBudget) -> [RequestOp; 2] {
    let guard = RangeRequest { key: budget.guard.clone(), ..RangeRequest::default() };
    [guard, count_of(&budget.range())].map(|range| RequestOp { request: Some(Request::RequestRange(range)) })
}

/// Returns the fields of a request for this range. etcd has no empty key and does not accept one in a request.
pub(super) fn key_and_range_end(range: &KeyRange) -> (Bytes, Bytes) {
    let (key, range_end) = range.key_and_range_end();
    (if *range == KeyRange::all() { Bytes::from_static(b"\0") } else { key }, range_end)
}

/// The operations that read the state of each budget, and which of its keys exist.
pub(super) fn read_states(budgets: &[(&ObjectBudget, &[&Bytes])]) -> Vec<RequestOp> {
    let ops =
        budgets.iter().flat_map(|(budget, keys)| read_guard_ops(budget).into_iter().chain(read_keys(keys, LATEST)));
    ops.collect()
}

/// The operations that read which of these keys exist at a revision.
pub(super) fn read_keys(keys: &[&Bytes], revision: i64) -> Vec<RequestOp> {
    let count = move |key: &&Bytes| RangeRequest { revision, ..count_of(&KeyRange::Key((*key).clone())) };
    keys.iter().map(move |key| RequestOp { request: Some(Request::RequestRange(count(key))) }).collect()
}

/// Reads the responses to [`read_states`]. `keys` is the number of keys for each budget.
pub(super) fn parse_states(ranges: Vec<RangeResponse>, keys: &[usize]) -> Option<Vec<CountedBudget>> {
    let mut ranges = ranges.into_iter();
    let found = keys.iter().map(|keys| {
        let guarded_count = next_guarded_count(&mut ranges)?;
        let existing = ranges.by_ref().take(*keys).map(|range| range.count.cast_unsigned()).sum();
        Some(CountedBudget { guarded_count, existing })
    });
    found.collect()
}

/// The ranges in the response to a txn that only reads.
pub(super) fn ranges(response: TxnResponse) -> Option<Vec<RangeResponse>> {
    let ranges = response.responses.into_iter().map(|ResponseOp { response }| match response? {
        Response::ResponseRange(range) => Some(range),
        _ => None,
    });
    ranges.collect()
}

fn next_guarded_count(ranges: &mut impl Iterator<Item = RangeResponse>) -> Option<GuardedCount> {
    let KeyValue { mod_revision, version, value, .. } = ranges.next()?.kvs.pop().unwrap_or_default();
    let RangeResponse { header, count, .. } = ranges.next()?;
    let revision = header.map_or(0, |header| header.revision);
    Some(GuardedCount {
        revision,
        mod_revision,
        version,
        value: GuardValue::parse(&value),
        objects: count.cast_unsigned(),
    })
}

/// The comparisons and the put that a write adds for the guard of one budget.
pub(super) struct GuardUpdate<'a> {
    pub(super) budget: &'a ObjectBudget,
    counted: GuardedCount,
    /// The objects that the write adds to the count, at most.
    pub(super) created: u64,
    /// The guard's value after the write, if no other write has changed it.
    pub(super) value: GuardValue,
}

impl<'a> GuardUpdate<'a> {
    /// The update for a write that puts `keys` keys in the budget, of which `created` are not in the count.
    pub(super) fn new(budget: &'a ObjectBudget, counted: GuardedCount, keys: usize, created: u64) -> GuardUpdate<'a> {
        let value = counted.value.map_or(GuardValue::first(counted.revision), |value| value.plus(keys as u64 - 1));
        GuardUpdate { budget, counted, created, value }
    }

    fn keeps_value(&self) -> bool {
        self.counted.value == Some(self.value)
    }

    /// Returns true if later writes can be sent before the outcome of this one is known.
    pub(super) fn allows_concurrency(&self) -> bool {
        self.created == 1 && self.keeps_value()
    }

    fn comparisons(&self) -> Vec<Compare> {
        let (guard, counted) = (&self.budget.guard, &self.counted);
        let Some(value) = counted.value else {
            let unchanged = TargetUnion::ModRevision(counted.mod_revision);
            return vec![compare(guard, CompareTarget::Mod, CompareResult::Equal, unchanged)];
        };
        let room = self.budget.limit.saturating_sub(counted.objects + self.created);
        let value_is = |result, operand| compare(guard, CompareTarget::Value, result, TargetUnion::Value(operand));
        let versions_within = |room| {
            let too_late = TargetUnion::Version((counted.version + 1).saturating_add_unsigned(room));
            compare(guard, CompareTarget::Version, CompareResult::Less, too_late)
        };
        if !self.keeps_value() {
            return vec![value_is(CompareResult::Equal, value.encode()), versions_within(room)];
        }
        // etcd cannot compare a sum, so the value and the version each get half of the room.
        vec![value_is(CompareResult::Greater, value.plus(room / 2 + 1).encode()), versions_within(room - room / 2)]
    }

    fn put(&self) -> PutRequest {
        let value = if self.keeps_value() { Bytes::new() } else { self.value.encode() };
        PutRequest { key: self.budget.guard.clone(), value, ignore_value: self.keeps_value(), ..PutRequest::default() }
    }
}

fn compare(key: &Bytes, target: CompareTarget, result: CompareResult, operand: TargetUnion) -> Compare {
    let (result, target) = (result.into(), target.into());
    Compare { result, target, key: key.clone(), target_union: Some(operand), ..Compare::default() }
}

/// A Put or a Txn inside txns of the gateway. Its message is copied unchanged, with any fields of later releases.
pub(super) struct WrappedWrite {
    /// The outermost txn, framed.
    pub(super) txn: Bytes,
    /// The field number of the client's operation.
    pub(super) op: u32,
    /// The number of txns around it.
    pub(super) depth: usize,
}

/// Wraps a write in a txn with guards.
pub(super) fn wrap(
    method: &Method,
    message: &Bytes,
    summary: Option<&RequestSummary>,
    updates: &[GuardUpdate<'_>],
) -> WrappedWrite {
    let mut guards = TxnRequest::default();
    for update in updates {
        guards.compare.extend(update.comparisons());
        guards.success.push(RequestOp { request: Some(Request::RequestPut(update.put())) });
        guards.failure.extend(read_guard_ops(update.budget));
    }
    let (op, guards) = (op_of(method), guards.encode_to_vec());
    let own = as_success(op, message);
    // The client's operation comes first, so that its ranges report the revision before the guard's put. If it may
    // delete a guard, it comes last, because a put with `ignore_value` of a deleted key crashes etcd.
    let is_spared = |guard: &Bytes| op == PUT_OP || summary.is_some_and(|summary| !summary.may_write(guard));
    let parts =
        if updates.iter().all(|update| is_spared(&update.budget.guard)) { [own, guards] } else { [guards, own] };
    WrappedWrite { txn: grpc::framed(&parts.concat()), op, depth: 1 }
}

/// Wraps a write in a txn that succeeds only if these keys exist.
///
/// Before 3.5.33, 3.6.14 and 3.7.1, etcd does not count nested puts, and would carry them out in spite of a NOSPACE
/// alarm. So a Txn gets one more txn around it, with a put in the branch that is never taken.
pub(super) fn wrap_update(method: &Method, message: &Bytes, keys: &[&Bytes]) -> WrappedWrite {
    let exists = |key: &&Bytes| compare(key, CompareTarget::Mod, CompareResult::Greater, TargetUnion::ModRevision(0));
    let condition = TxnRequest { compare: keys.iter().map(exists).collect(), ..TxnRequest::default() };
    let op = op_of(method);
    let txn = [condition.encode_to_vec(), as_success(op, message)].concat();
    if op == PUT_OP {
        return WrappedWrite { txn: grpc::framed(&txn), op, depth: 1 };
    }
    let put = Request::RequestPut(PutRequest { key: keys[0].clone(), ..PutRequest::default() });
    let outer = TxnRequest { failure: vec![RequestOp { request: Some(put) }], ..TxnRequest::default() };
    WrappedWrite { txn: grpc::framed(&[outer.encode_to_vec(), as_success(op, &txn.into())].concat()), op, depth: 2 }
}

fn op_of(method: &Method) -> u32 {
    if method.path == TXN { TXN_OP } else { PUT_OP }
}

/// Encodes a message as one operation of `TxnRequest.success`.
fn as_success(op: u32, message: &Bytes) -> Vec<u8> {
    let mut field = Vec::with_capacity(message.len() + 16);
    encoding::encode_key(SUCCESS, WireType::LengthDelimited, &mut field);
    encoding::encode_varint(encoding::bytes::encoded_len(op, message) as u64, &mut field);
    encoding::bytes::encode(op, message, &mut field);
    field
}

/// Reads the state of each of `budgets` budgets from the response to [`wrap`], if a comparison has failed.
pub(super) fn parse_conflict(response: TxnResponse, budgets: usize) -> Option<Vec<GuardedCount>> {
    let mut ranges = ranges(response)?.into_iter();
    (0..budgets).map(|_| next_guarded_count(&mut ranges)).collect()
}

/// Returns txns that do nothing, and together need the same permissions as this one. Their operations are in the branch
/// that is not taken.
pub(super) fn permission_probes(txn: TxnRequest) -> impl Iterator<Item = TxnRequest> {
    let read = |Compare { key, range_end, .. }| RequestOp {
        request: Some(Request::RequestRange(RangeRequest { key, range_end, ..RangeRequest::default() })),
    };
    let branches = [txn.compare.into_iter().map(read).collect(), txn.success, txn.failure];
    branches.into_iter().filter(|ops| !ops.is_empty()).map(|failure| TxnRequest { failure, ..TxnRequest::default() })
}

#[cfg(test)]
mod tests {
    use forebay_edge::grpc::PREFIX;

    use super::*;

    #[test]
    fn a_guarded_txn_contains_the_unchanged_put() {
        let put = PutRequest { key: "/q/a".into(), value: "v".into(), ..Default::default() };
        let budget = ObjectBudget::new("small", b"/q/", 10);
        let message = put.encode_to_vec().into();
        let updates = [GuardUpdate::new(&budget, GuardedCount { mod_revision: 41, ..Default::default() }, 1, 1)];
        let frame = wrap(Method::find("/etcdserverpb.KV/Put"), &message, None, &updates).txn;
        let txn = TxnRequest::decode(frame.slice(PREFIX..)).unwrap();
        let guard = PutRequest {
            key: "forebay/quota/small:/q/".into(),
            value: updates[0].value.encode(),
            ..Default::default()
        };
        let puts = [put, guard].map(|put| RequestOp { request: Some(Request::RequestPut(put)) });
        assert_eq!(txn.success, puts);
        let [compare] = &txn.compare[..] else { panic!("{txn:?}") };
        assert_eq!((compare.result(), compare.target()), (CompareResult::Equal, CompareTarget::Mod));
        assert_eq!(compare.target_union, Some(TargetUnion::ModRevision(41)));
        assert_eq!(txn.failure.len(), 2);
    }

    #[test]
    fn a_conflict_has_the_count_of_each_budget() {
        let ranges = [RangeResponse::default(), RangeResponse { count: 7, ..Default::default() }];
        let responses = ranges.map(|range| ResponseOp { response: Some(Response::ResponseRange(range)) }).into();
        let overtaken = TxnResponse { responses, ..Default::default() };
        assert_eq!(parse_conflict(overtaken, 1), Some(vec![GuardedCount { objects: 7, ..Default::default() }]));
    }
}
