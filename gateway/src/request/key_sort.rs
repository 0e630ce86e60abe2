//! Removes the ascending sort by key from ranges with a limit.
//!
//! Keys have this order anyway, so the response stays the same. But etcd before 3.7 reads the whole range for any sort,
//! whatever the limit is. Go's client removes such a sort itself; other clients do not.

use bytes::Bytes;
use forebay_policies::Rpc;
use forebay_proto::etcdserverpb::{
    RangeRequest, TxnRequest,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
};
use prost::Message as _;

/// Returns the message of a range or a txn without such sorts. Returns `None` for other messages.
pub(crate) fn remove(rpc: Rpc, message: &Bytes) -> Option<Bytes> {
    let encoded = match rpc {
        Rpc::Range => {
            let mut range = RangeRequest::decode(message.clone()).ok()?;
            remove_from_range(&mut range);
            range.encode_to_vec()
        }
        Rpc::Txn => {
            let mut txn = TxnRequest::decode(message.clone()).ok()?;
            remove_from_txn(&mut txn);
            txn.encode_to_vec()
        }
        _ => return None,
    };
    Some(encoded.into())
}

fn remove_from_range(range: &mut RangeRequest) {
    if range.limit > 0 && (range.sort_order, range.sort_target) == (SortOrder::Ascend.into(), SortTarget::Key.into()) {
        range.set_sort_order(SortOrder::None);
    }
}

fn remove_from_txn(txn: &mut TxnRequest) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Request::RequestRange(range)) => remove_from_range(range),
            Some(Request::RequestTxn(txn)) => remove_from_txn(txn),
            _ => {}
        }
    }
}
