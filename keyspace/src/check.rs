//! Checks of a request that need no state.
//!
//! The checks run in etcd's order, because the order decides which error the client gets for a request with several
//! faults.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use forebay_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use forebay_proto::etcdserverpb::request_op::Request;
use forebay_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use forebay_proto::{Error, KeyRange};

/// Checks a range.
pub fn range(request: &RangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    let known = SortOrder::try_from(request.sort_order).is_ok() && SortTarget::try_from(request.sort_target).is_ok();
    if !known {
        return Err(Error::InvalidSortOption);
    }
    Ok(())
}

/// The reason why a RangeStream is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RangeStreamError {
    /// The errors of a Range.
    #[error(transparent)]
    Range(#[from] Error),
    /// The requested order needs all keys at once. The gRPC code is UNIMPLEMENTED.
    #[error("RangeStream does not support custom sort orders")]
    Order,
    /// The request has revision filters, so the count would be unknown. The gRPC code is UNIMPLEMENTED.
    #[error("RangeStream does not support revision filters")]
    Filters,
}

/// Checks a RangeStream.
pub fn range_stream(request: &RangeRequest) -> Result<(), RangeStreamError> {
    range(request)?;
    match (request.sort_order(), request.sort_target()) {
        // Without an order, the sort target sorts each chunk.
        (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key) => {}
        _ => return Err(RangeStreamError::Order),
    }
    if has_revision_filters(request) { Err(RangeStreamError::Filters) } else { Ok(()) }
}

/// Returns true if a range filters its keys by create revision or mod revision.
pub fn has_revision_filters(request: &RangeRequest) -> bool {
    let RangeRequest { min_mod_revision, max_mod_revision, min_create_revision, max_create_revision, .. } = *request;
    [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision] != [0; 4]
}

/// Checks a put.
pub fn put(request: &PutRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    Ok(())
}

/// Checks a deletion.
pub fn delete_range(request: &DeleteRangeRequest) -> Result<(), Error> {
    if request.key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

/// Checks a txn and all its operations. `max_ops` limits the longest of its three lists (compares, success, failure). A
/// nested txn may use what the longest list of its parent leaves of the limit.
pub fn txn(request: &TxnRequest, max_ops: usize) -> Result<(), Error> {
    operations(request, max_ops)?;
    WrittenKeys::by(&request.success)?;
    WrittenKeys::by(&request.failure)?;
    no_ignore_after_delete(request)
}

/// The part of [`txn`] that etcd lacks, and without which it crashes.
pub fn no_ignore_after_delete(request: &TxnRequest) -> Result<(), Error> {
    check_ignore_after_delete(&request.success, &mut None)?;
    check_ignore_after_delete(&request.failure, &mut None)
}

/// Refuses a put with `ignore_value` or `ignore_lease` if the branch has deleted the key before. etcd crashes when it
/// applies such a txn. Only deletions with the range_end `\0` need this check: [`WrittenKeys`] refuses a put inside any
/// other deleted range.
fn check_ignore_after_delete<'t>(ops: &'t [RequestOp], deleted_from: &mut Option<&'t Bytes>) -> Result<(), Error> {
    for op in ops {
        match &op.request {
            Some(Request::RequestDeleteRange(delete)) if &delete.range_end[..] == b"\0" => {
                *deleted_from = Some(deleted_from.map_or(&delete.key, |from| from.min(&delete.key)));
            }
            Some(Request::RequestPut(put))
                if (put.ignore_value || put.ignore_lease) && deleted_from.is_some_and(|from| *from <= put.key) =>
            {
                return Err(Error::KeyNotFound);
            }
            Some(Request::RequestTxn(nested)) => {
                check_ignore_after_delete(&nested.success, deleted_from)?;
                check_ignore_after_delete(&nested.failure, deleted_from)?;
            }
            _ => {}
        }
    }
    Ok(())
}

fn operations(request: &TxnRequest, budget: usize) -> Result<(), Error> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    let left = budget.checked_sub(longest).ok_or(Error::TooManyOps)?;
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(request)) => range(request)?,
            Some(Request::RequestPut(request)) => put(request)?,
            Some(Request::RequestDeleteRange(request)) => delete_range(request)?,
            Some(Request::RequestTxn(request)) => operations(request, left)?,
            None => return Err(Error::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that one branch of a txn writes, including its nested txns. A txn must not put a key twice, or put and
/// delete the same key.
///
/// Two cases are allowed as in etcd, because clients may rely on them. A deletion with the range_end `\0` does not
/// conflict with puts. A nested txn may delete a key that an earlier nested txn has put. The operations then run in
/// their order.
#[derive(Debug, Default)]
struct WrittenKeys<'t> {
    puts: HashSet<&'t Bytes>,
    deletes: Spans<'t>,
}

impl<'t> WrittenKeys<'t> {
    fn by(ops: &'t [RequestOp]) -> Result<WrittenKeys<'t>, Error> {
        let mut written = WrittenKeys::default();
        for op in ops {
            if let Some(Request::RequestDeleteRange(delete)) = &op.request {
                written.deletes.insert(KeyRange::new(delete.key.clone(), delete.range_end.clone()), delete);
            }
        }
        for op in ops {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                let success = WrittenKeys::by(&nested.success)?;
                let failure = WrittenKeys::by(&nested.failure)?;
                for key in &success.puts {
                    written.put(key)?;
                }
                // Only one of the two branches runs, so both may put the same key.
                for key in failure.puts.difference(&success.puts) {
                    written.put(key)?;
                }
                written.deletes.extend(success.deletes);
                written.deletes.extend(failure.deletes);
            }
        }
        for op in ops {
            if let Some(Request::RequestPut(put)) = &op.request {
                written.put(&put.key)?;
            }
        }
        Ok(written)
    }

    fn put(&mut self, key: &'t Bytes) -> Result<(), Error> {
        let fresh = !self.deletes.contains(key) && self.puts.insert(key);
        if fresh { Ok(()) } else { Err(Error::DuplicateKey) }
    }
}

/// A set of keys, stored as disjoint spans. Each span maps its start to its end. So a txn with a hundred thousand
/// deletions costs no more than sorting them.
#[derive(Debug, Default)]
struct Spans<'t>(BTreeMap<&'t [u8], SpanEnd<'t>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SpanEnd<'t> {
    /// The span includes this key.
    Through(&'t [u8]),
    /// The span ends before this key. (If two spans meet at this key, they stay separate.)
    Before(&'t [u8]),
}

impl<'t> Spans<'t> {
    fn insert(&mut self, range: KeyRange, delete: &'t DeleteRangeRequest) {
        match range {
            KeyRange::Key(_) => self.add(&delete.key, SpanEnd::Through(&delete.key)),
            KeyRange::Range(..) if range.is_empty() => {}
            KeyRange::Range(..) => self.add(&delete.key, SpanEnd::Before(&delete.range_end)),
            KeyRange::From(_) => {}
        }
    }

    fn extend(&mut self, other: Spans<'t>) {
        for (start, end) in other.0 {
            self.add(start, end);
        }
    }

    fn add(&mut self, start: &'t [u8], end: SpanEnd<'t>) {
        let (mut start, mut end) = (start, end);
        if let Some((before, its_end)) = self.0.range(..=start).next_back().map(|(start, end)| (*start, *end))
            && its_end.covers(start)
        {
            start = before;
            end = end.max_with(its_end);
        }
        while let Some((next, its_end)) = self.0.range(start..).next().map(|(start, end)| (*start, *end)) {
            if !end.covers(next) {
                break;
            }
            end = end.max_with(its_end);
            self.0.remove(next);
        }
        self.0.insert(start, end);
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.0.range(..=key).next_back().is_some_and(|(_, end)| end.covers(key))
    }
}

impl<'t> SpanEnd<'t> {
    /// Returns true if the span contains `key`, which must not be before the span's start.
    fn covers(self, key: &[u8]) -> bool {
        match self {
            SpanEnd::Through(last) => key <= last,
            SpanEnd::Before(end) => key < end,
        }
    }

    fn max_with(self, other: SpanEnd<'t>) -> SpanEnd<'t> {
        let (SpanEnd::Through(mine) | SpanEnd::Before(mine)) = self;
        let (SpanEnd::Through(theirs) | SpanEnd::Before(theirs)) = other;
        match mine.cmp(theirs) {
            std::cmp::Ordering::Less => other,
            std::cmp::Ordering::Greater => self,
            std::cmp::Ordering::Equal if matches!(self, SpanEnd::Through(_)) => self,
            std::cmp::Ordering::Equal => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forebay_proto::etcdserverpb::Compare;

    fn op(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    fn puts(key: &str) -> RequestOp {
        op(Request::RequestPut(PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() }))
    }

    fn deletes(key: &str, end: &str) -> RequestOp {
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        op(Request::RequestDeleteRange(DeleteRangeRequest { key: bytes(key), range_end: bytes(end), prev_kv: false }))
    }

    fn nested(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        op(Request::RequestTxn(TxnRequest { compare: Vec::new(), success, failure }))
    }

    fn check(success: Vec<RequestOp>) -> Result<(), Error> {
        txn(&TxnRequest { success, ..Default::default() }, 128)
    }

    #[test]
    fn one_branch_puts_a_key_once() {
        assert_eq!(check(vec![puts("a"), puts("b")]), Ok(()));
        assert_eq!(check(vec![puts("a"), puts("a")]), Err(Error::DuplicateKey));
        let both = TxnRequest { success: vec![puts("a")], failure: vec![puts("a")], ..Default::default() };
        assert_eq!(txn(&both, 128), Ok(()));
    }

    #[test]
    fn a_put_inside_a_deleted_range_is_a_duplicate_in_any_order() {
        for (key, end) in [("a", ""), ("a", "c"), ("0", "b")] {
            assert_eq!(check(vec![puts("a"), deletes(key, end)]), Err(Error::DuplicateKey), "{key} {end}");
            assert_eq!(check(vec![deletes(key, end), puts("a")]), Err(Error::DuplicateKey), "{key} {end}");
        }
        for (key, end) in [("b", ""), ("0", "a"), ("b", "c"), ("c", "a")] {
            assert_eq!(check(vec![puts("a"), deletes(key, end)]), Ok(()), "{key} {end}");
        }
        assert_eq!(check(vec![deletes("a", "c"), deletes("b", "d")]), Ok(()));
    }

    #[test]
    fn a_deletion_without_an_end_covers_no_put() {
        assert_eq!(check(vec![deletes("a", "\0"), puts("b")]), Ok(()));
    }

    #[test]
    fn a_put_keeps_nothing_of_a_key_that_was_deleted_before_it() {
        let keeps = |key: &'static str| {
            op(Request::RequestPut(PutRequest { key: key.into(), ignore_value: true, ..Default::default() }))
        };
        let deletes_from = || deletes("b", "\0");
        assert_eq!(check(vec![deletes_from(), keeps("b")]), Err(Error::KeyNotFound));
        assert_eq!(check(vec![nested(vec![], vec![deletes_from()]), keeps("c")]), Err(Error::KeyNotFound));
        assert_eq!(check(vec![deletes_from(), nested(vec![keeps("c")], vec![])]), Err(Error::KeyNotFound));
        assert_eq!(check(vec![deletes_from(), keeps("a"), puts("c")]), Ok(()));
        assert_eq!(check(vec![keeps("b"), deletes_from()]), Ok(()));
    }

    #[test]
    fn nested_txns_share_keys_only_between_their_branches() {
        assert_eq!(check(vec![nested(vec![puts("a")], vec![puts("a")])]), Ok(()));
        assert_eq!(
            check(vec![nested(vec![puts("a")], vec![]), nested(vec![], vec![puts("a")])]),
            Err(Error::DuplicateKey)
        );
        assert_eq!(check(vec![nested(vec![puts("a")], vec![]), puts("a")]), Err(Error::DuplicateKey));
        assert_eq!(check(vec![nested(vec![puts("a")], vec![]), deletes("a", "")]), Err(Error::DuplicateKey));
        assert_eq!(check(vec![nested(vec![deletes("a", "")], vec![]), puts("a")]), Err(Error::DuplicateKey));
    }

    #[test]
    fn a_later_sibling_may_delete_what_an_earlier_one_put() {
        let put = || nested(vec![puts("a")], vec![]);
        let delete = || nested(vec![deletes("a", "")], vec![]);
        assert_eq!(check(vec![put(), delete()]), Ok(()));
        assert_eq!(check(vec![delete(), put()]), Err(Error::DuplicateKey));
    }

    #[test]
    fn nested_txns_share_the_operation_limit_with_their_parents() {
        let many = |count: usize| (0..count).map(|n| puts(&format!("k{n}"))).collect::<Vec<_>>();
        assert_eq!(check(many(128)), Ok(()));
        assert_eq!(check(many(129)), Err(Error::TooManyOps));
        assert_eq!(check(vec![nested(many(127), vec![])]), Ok(()));
        assert_eq!(check(vec![nested(many(128), vec![])]), Err(Error::TooManyOps));
        let compares = vec![Compare { key: "a".into(), ..Default::default() }; 129];
        assert_eq!(txn(&TxnRequest { compare: compares, ..Default::default() }, 128), Err(Error::TooManyOps));
    }

    #[test]
    fn every_part_of_a_txn_is_checked() {
        assert_eq!(check(vec![RequestOp { request: None }]), Err(Error::KeyNotFound));
        assert_eq!(check(vec![puts("")]), Err(Error::EmptyKey));
        assert_eq!(check(vec![deletes("", "a")]), Err(Error::EmptyKey));
        let compare = TxnRequest { compare: vec![Compare::default()], ..Default::default() };
        assert_eq!(txn(&compare, 128), Err(Error::EmptyKey));
        assert_eq!(check(vec![nested(vec![], vec![RequestOp { request: None }])]), Err(Error::KeyNotFound));
        let unsorted = RangeRequest { key: "a".into(), sort_target: 9, ..Default::default() };
        assert_eq!(check(vec![op(Request::RequestRange(unsorted))]), Err(Error::InvalidSortOption));
    }

    #[test]
    fn a_put_cannot_both_set_and_ignore_a_field() {
        let base = PutRequest { key: "a".into(), ..Default::default() };
        assert_eq!(
            put(&PutRequest { ignore_value: true, value: "v".into(), ..base.clone() }),
            Err(Error::ValueProvided)
        );
        assert_eq!(put(&PutRequest { ignore_lease: true, lease: 1, ..base.clone() }), Err(Error::LeaseProvided));
        assert_eq!(put(&PutRequest { ignore_lease: true, ignore_value: true, ..base }), Ok(()));
    }

    #[test]
    fn spans_agree_with_brute_force() {
        // Random ranges over a small alphabet, from a generator with a fixed seed.
        let keys: Vec<Vec<u8>> = (0..40u32)
            .map(|n| [vec![b'a' + (n / 8) as u8], vec![0; (n % 4) as usize], vec![b'x'; (n % 3) as usize]].concat())
            .collect();
        let mut state = 7u64;
        let mut next = |bound: usize| {
            state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            (state >> 33) as usize % bound
        };
        for _ in 0..300 {
            let requests: Vec<DeleteRangeRequest> = (0..6)
                .map(|_| {
                    let key = Bytes::from(keys[next(keys.len())].clone());
                    let range_end =
                        if next(3) == 0 { Bytes::new() } else { Bytes::from(keys[next(keys.len())].clone()) };
                    DeleteRangeRequest { key, range_end, prev_kv: false }
                })
                .collect();
            let mut spans = Spans::default();
            for request in &requests {
                spans.insert(KeyRange::new(request.key.clone(), request.range_end.clone()), request);
            }
            for key in &keys {
                let expected = requests
                    .iter()
                    .any(|request| KeyRange::new(request.key.clone(), request.range_end.clone()).contains(key));
                assert_eq!(spans.contains(key), expected, "{key:?} in {requests:?}");
            }
        }
    }
}
