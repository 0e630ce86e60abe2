//! Removes the ascending sort by key from ranges with a limit.
//!
//! Keys have this order anyway, so the response stays the same. But etcd before 3.7 reads the whole range for any sort,
//! whatever the limit is. Go's client removes such a sort itself; other clients do not.

use bytes::Bytes;
use forebay_policies::Rpc;
use forebay_proto::{
    decode_txn, each_part, encode_txn,
    etcdserverpb::{
        RangeRequest,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
    },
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
            let mut txn = decode_txn(message.clone()).ok()?;
            let mut remove_from_operation = |operation: &mut Request| {
                if let Request::RequestRange(range) = operation {
                    remove_from_range(range);
                }
            };
            each_part(&mut txn, &mut remove_from_operation, &mut |_| {});
            encode_txn(txn)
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
