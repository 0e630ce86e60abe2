//! Removes a `range_end` that is present but empty from ranges and txns.
//!
//! Such a request names one key, and some clients send it, such as grpc-js for an empty buffer. etcd before 3.5.37 and
//! 3.6.18 checks the permission for that key, and then reads all keys from there on. That would also evade a policy.
//!
//! The request is encoded again, which leaves out empty fields. Cutting the field out would be wrong: if it occurs
//! twice, the earlier value would count.

use bytes::Bytes;
use forebay_proto::{TXN_DEPTH_MAX, decode_txn, encode_txn, etcdserverpb::RangeRequest};
use prost::Message as _;

use crate::protobuf::{FieldValue, fields};

/// Returns the new message; `None` if the range needs no change, or cannot be decoded.
pub(super) fn remove_from_range(message: Bytes) -> Option<Vec<u8>> {
    let range = may_contain(MessageKind::Range, &message).then(|| RangeRequest::decode(message))?;
    Some(range.ok()?.encode_to_vec())
}

/// Like [`remove_from_range`], for the ranges and compares of a txn.
pub(super) fn remove_from_txn(message: Bytes) -> Option<Vec<u8>> {
    let txn = may_contain(MessageKind::Txn { depth: 1 }, &message).then(|| decode_txn(message))?;
    Some(encode_txn(txn.ok()?))
}

/// The messages that can contain a `range_end`. Deletes are missing, because etcd encodes them again for its log.
#[derive(Clone, Copy)]
enum MessageKind {
    Range,
    Compare,
    Txn { depth: usize },
    Operation { depth: usize },
}

fn may_contain(kind: MessageKind, message: &[u8]) -> bool {
    use MessageKind::{Compare, Operation, Range, Txn};
    let visit = |tag, value| {
        let FieldValue::Bytes(value) = value else { return Some(()) };
        let is_found = match (kind, tag) {
            (Range, 2) | (Compare, 64) => value.is_empty(),
            (Txn { .. }, 1) => may_contain(Compare, value),
            (Txn { depth }, 2 | 3) => may_contain(Operation { depth }, value),
            (Operation { .. }, 1) => may_contain(Range, value),
            (Operation { depth }, 4) => depth == TXN_DEPTH_MAX || may_contain(Txn { depth: depth + 1 }, value),
            _ => false,
        };
        (!is_found).then_some(())
    };
    fields(message, visit).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(tag: u32, value: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        prost::encoding::bytes::encode(tag, &value.to_vec(), &mut out);
        out
    }

    #[test]
    fn only_a_range_with_an_empty_end_is_changed() {
        let (key, end, empty) = (field(1, b"a"), field(2, b"z"), field(2, b""));
        let removed = |parts: &[&[u8]]| remove_from_range(parts.concat().into());
        assert_eq!([removed(&[&key]), removed(&[&key, &end]), removed(&[&key, &empty, &[0x0f]])], [None, None, None]);
        assert_eq!(removed(&[&key, &empty]), Some(key.clone()));
        assert_eq!(removed(&[&key, &end, &empty]), Some(key.clone()), "the last value counts");
        assert_eq!(removed(&[&key, &empty, &end]), Some([key, end].concat()));
    }

    #[test]
    fn an_empty_end_is_found_in_every_part_of_a_txn() {
        let nested = |depth, txn| (1..depth).fold(txn, |txn: Vec<u8>, _| field(3, &field(4, &txn)));
        let range = |end: &[u8]| field(2, &field(1, &[&field(1, b"a"), end].concat()));
        let compare = |end: &[u8]| field(1, &[&field(3, b"a"), end].concat());
        for depth in [1, 2, TXN_DEPTH_MAX] {
            for (sent, clean) in [(range(&field(2, b"")), range(b"")), (compare(&field(64, b"")), compare(b""))] {
                assert_eq!(remove_from_txn(nested(depth, clean.clone()).into()), None);
                assert_eq!(remove_from_txn(nested(depth, sent).into()), Some(nested(depth, clean)));
            }
        }
        assert_eq!(remove_from_txn(nested(20_000, range(&field(2, b""))).into()), None, "the stack must suffice");
    }
}
