//! Changes transactions so that members of all etcd releases apply them in the same way.
//!
//! Before 3.7, only the member that received a transaction evaluates its ranges. The other members drop them. If such a
//! range fails, the receiving member refuses the transaction, and the others apply it. Also, before the latest patch
//! releases, puts in a nested transaction need neither space nor permissions.
//!
//! So while the cluster has such members, an affected transaction is proposed inside another one. There, every member
//! evaluates all of it. The branch that is not executed contains a key that the transaction writes. This makes all
//! members check space and permissions in the same way.

use forebay_keyspace::eval::{OpResult, TxnResult};
use forebay_proto::{
    etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request},
    txn_operations,
};

/// Returns true if members of older releases might apply this transaction differently.
pub(crate) fn may_diverge(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Request::RequestRange(range)) => range.revision != 0,
        Some(Request::RequestTxn(_)) => true,
        _ => false,
    })
}

/// Puts the transaction into another one.
pub(crate) fn wrap(txn: TxnRequest) -> TxnRequest {
    let failure = first_write(&txn).into_iter().collect();
    let success = vec![RequestOp { request: Some(Request::RequestTxn(txn)) }];
    TxnRequest { compare: Vec::new(), success, failure }
}

/// Returns the result of the inner transaction.
pub(crate) fn unwrap(mut outer: TxnResult) -> TxnResult {
    match outer.responses.pop() {
        Some(OpResult::Txn(inner)) => TxnResult { revision: outer.revision, ..inner },
        other => unreachable!("a txn with one txn in it answers {other:?}"),
    }
}

/// Returns a write for the branch that is not executed: an empty put to a key that the transaction puts, or else one of
/// its deletions.
fn first_write(txn: &TxnRequest) -> Option<RequestOp> {
    let put = txn_operations(txn).find_map(|request| match request {
        Request::RequestPut(put) => {
            Some(Request::RequestPut(PutRequest { key: put.key.clone(), ..Default::default() }))
        }
        _ => None,
    });
    let delete = || txn_operations(txn).find(|request| matches!(request, Request::RequestDeleteRange(_))).cloned();
    put.or_else(delete).map(|request| RequestOp { request: Some(request) })
}

#[cfg(test)]
mod tests {
    use forebay_keyspace::{Keyspace, eval};
    use forebay_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};

    use super::*;

    fn op(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    fn put(key: &'static str) -> RequestOp {
        op(Request::RequestPut(PutRequest { key: key.into(), value: "v".into(), ..Default::default() }))
    }

    fn range(revision: i64) -> RequestOp {
        op(Request::RequestRange(RangeRequest { key: "a".into(), revision, ..Default::default() }))
    }

    #[test]
    fn wrapping_a_txn_changes_neither_its_effect_nor_its_response() {
        let nested = TxnRequest { success: vec![put("b"), range(0)], ..Default::default() };
        let txn =
            TxnRequest { success: vec![put("a"), op(Request::RequestTxn(nested)), range(1)], ..Default::default() };
        let run = |txn: &TxnRequest| {
            let mut keyspace = Keyspace::new();
            let applied = eval::txn(&mut keyspace.write(), &|_| true, txn).unwrap();
            keyspace.publish();
            let hash = keyspace.reader().hash(0).unwrap().0;
            (applied.finish(), hash)
        };
        let ((alone, hash), (wrapped, wrapped_hash)) = (run(&txn), run(&wrap(txn.clone())));
        assert_eq!(format!("{:?}", unwrap(wrapped)), format!("{alone:?}"));
        assert_eq!(wrapped_hash.hash, hash.hash);
    }

    #[test]
    fn the_untaken_branch_names_a_written_key() {
        let delete = op(Request::RequestDeleteRange(DeleteRangeRequest { key: "d".into(), ..Default::default() }));
        let nested = op(Request::RequestTxn(TxnRequest { failure: vec![put("p")], ..Default::default() }));
        let of = |success: Vec<RequestOp>| wrap(TxnRequest { success, ..Default::default() }).failure;
        assert_eq!(of(vec![delete.clone(), range(9)]), std::slice::from_ref(&delete));
        let put = PutRequest { key: "p".into(), ..Default::default() };
        assert_eq!(of(vec![delete, nested]), [op(Request::RequestPut(put))]);
        assert_eq!(of(vec![range(9)]), []);
    }

    #[test]
    fn only_txns_that_may_diverge_are_wrapped() {
        let of = |success: Vec<RequestOp>| may_diverge(&TxnRequest { success, ..Default::default() });
        assert!(!of(vec![put("a"), range(0)]));
        assert!(of(vec![put("a"), range(7)]) && of(vec![op(Request::RequestTxn(TxnRequest::default()))]));
    }
}
