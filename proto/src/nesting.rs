//! Decodes and encodes nested txns.
//!
//! Only txns can be nested in requests. Each level needs two messages: a txn contains operations, and an operation may
//! be a txn. prost stops at a hundred nested messages in any field. etcd allows as many nested txns as a txn may have
//! operations, 128 by default. If prost fails, this module first measures the depth without recursion, and then decodes
//! the txn itself.

use std::mem;

use bytes::Bytes;
use prost::{
    DecodeError, Message,
    encoding::{self, DecodeContext, WireType, decode_key, decode_varint, skip_field},
};

use crate::etcdserverpb::{Compare, InternalRaftRequest, RequestOp, TxnRequest, request_op::Request};

/// Maximum number of nested txns. All code that handles a txn recurses once for each level, so this limits the stack
/// size. etcd has no such limit, but a member accepts more levels only if `--max-txn-ops` was raised.
pub const TXN_DEPTH_MAX: usize = 256;

/// Maximum number of nested messages for Go's decoder.
const GO_DEPTH_MAX: usize = 10_000;

/// The reason why bytes could not be decoded as a txn.
#[derive(Debug, thiserror::Error)]
pub enum NestingError {
    /// The bytes are not a valid message.
    #[error("{0}")]
    Malformed(#[from] DecodeError),
    /// There are more than [`TXN_DEPTH_MAX`] nested txns.
    #[error("txns are nested {0} levels deep, and {TXN_DEPTH_MAX} are the most that are decoded")]
    TooDeep(usize),
    /// There are more nested messages than etcd's decoder accepts. The text is that of etcd.
    #[error("proto:\u{a0}exceeded maximum recursion depth")]
    Recursion,
}

/// Decodes a txn.
pub fn decode_txn(bytes: Bytes) -> Result<TxnRequest, NestingError> {
    decode_up_to(bytes, TXN_DEPTH_MAX)
}

fn decode_up_to(bytes: Bytes, depth_max: usize) -> Result<TxnRequest, NestingError> {
    TxnRequest::decode(bytes.clone()).or_else(|_| match txn_depth(&bytes)? {
        depth if depth <= depth_max => Ok(txn(bytes)?),
        depth => Err(NestingError::TooDeep(depth)),
    })
}

/// Encodes a txn. prost would measure the innermost fields again for each level, which takes seconds at the limits.
pub fn encode_txn(mut txn: TxnRequest) -> Vec<u8> {
    let branches =
        [(txn_field::SUCCESS, mem::take(&mut txn.success)), (txn_field::FAILURE, mem::take(&mut txn.failure))];
    let mut out = txn.encode_to_vec();
    for (field, ops) in branches {
        for op in ops {
            let Some(Request::RequestTxn(nested)) = op.request else {
                encoding::message::encode(field, &op, &mut out);
                continue;
            };
            let mut op = Vec::new();
            encoding::bytes::encode(op_field::TXN, &encode_txn(nested), &mut op);
            encoding::bytes::encode(field, &op, &mut out);
        }
    }
    out
}

/// Returns the ranges, puts and deletes of a txn, in both branches and in nested txns. Outer ones come first.
pub fn txn_operations<'t>(txn: &'t TxnRequest) -> impl Iterator<Item = &'t Request> {
    let requests = |txn: &'t TxnRequest| txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
    let (mut current, mut nested) = (requests(txn), Vec::new());
    std::iter::from_fn(move || {
        loop {
            match current.next() {
                Some(Request::RequestTxn(txn)) => nested.push(txn),
                Some(request) => return Some(request),
                None => current = requests(nested.pop()?),
            }
        }
    })
}

/// Visits all operations and compares of a txn, in both branches and in nested txns.
pub fn each_part(txn: &mut TxnRequest, op: &mut impl FnMut(&mut Request), compare: &mut impl FnMut(&mut Compare)) {
    txn.compare.iter_mut().for_each(&mut *compare);
    for request in txn.success.iter_mut().chain(&mut txn.failure).filter_map(|op| op.request.as_mut()) {
        match request {
            Request::RequestTxn(txn) => each_part(txn, op, compare),
            request => op(request),
        }
    }
}

/// Decodes the content of a raft entry. Its txn may have one more level, because a member wraps some txns in another.
pub fn decode_raft_request(bytes: Bytes) -> Result<InternalRaftRequest, NestingError> {
    InternalRaftRequest::decode(bytes.clone()).or_else(|_| {
        let mut request = InternalRaftRequest::default();
        for field in Fields(bytes) {
            match field? {
                Field { number: raft_field::TXN, value: Some(value), .. } => {
                    extend(request.txn.get_or_insert_default(), decode_up_to(value, TXN_DEPTH_MAX + 1)?);
                }
                field => request.merge(field.whole)?,
            }
        }
        Ok(request)
    })
}

mod raft_field {
    pub(super) const TXN: u32 = 6;
}

mod txn_field {
    pub(super) const SUCCESS: u32 = 2;
    pub(super) const FAILURE: u32 = 3;
}

mod op_field {
    pub(super) const TXN: u32 = 4;
}

/// The number of nested txns, including the outermost one.
fn txn_depth(bytes: &Bytes) -> Result<usize, NestingError> {
    // The unread fields of all open messages. Txns and operations alternate.
    let mut open = vec![Fields(bytes.clone())];
    let mut deepest = 1;
    while let Some(fields) = open.last_mut() {
        let Some(field) = fields.next().transpose()? else {
            open.pop();
            continue;
        };
        let is_txn = open.len() % 2 == 1;
        let nests = match is_txn {
            true => matches!(field.number, txn_field::SUCCESS | txn_field::FAILURE),
            false => field.number == op_field::TXN,
        };
        if let Some(value) = field.value.filter(|_| nests) {
            if open.len() == GO_DEPTH_MAX {
                return Err(NestingError::Recursion);
            }
            open.push(Fields(value));
            deepest = deepest.max(open.len());
        }
    }
    Ok(deepest.div_ceil(2))
}

fn txn(bytes: Bytes) -> Result<TxnRequest, DecodeError> {
    let mut txn = TxnRequest::default();
    for field in Fields(bytes) {
        match field? {
            Field { number: txn_field::SUCCESS, value: Some(value), .. } => txn.success.push(op(value)?),
            Field { number: txn_field::FAILURE, value: Some(value), .. } => txn.failure.push(op(value)?),
            field => txn.merge(field.whole)?,
        }
    }
    Ok(txn)
}

fn op(bytes: Bytes) -> Result<RequestOp, DecodeError> {
    let mut op = RequestOp::default();
    for field in Fields(bytes) {
        match field? {
            Field { number: op_field::TXN, value: Some(value), .. } => {
                let more = txn(value)?;
                match &mut op.request {
                    Some(Request::RequestTxn(txn)) => extend(txn, more),
                    // If the field occurs with different kinds of requests, the last one counts.
                    other => *other = Some(Request::RequestTxn(more)),
                }
            }
            field => op.merge(field.whole)?,
        }
    }
    Ok(op)
}

/// Merges two parts of a message. protobuf allows a message field to come in several parts.
fn extend(txn: &mut TxnRequest, more: TxnRequest) {
    txn.compare.extend(more.compare);
    txn.success.extend(more.success);
    txn.failure.extend(more.failure);
}

/// The fields of an encoded message, in order.
pub(crate) struct Fields(pub(crate) Bytes);

pub(crate) struct Field {
    pub(crate) number: u32,
    /// The tag and the value.
    pub(crate) whole: Bytes,
    /// The value of a length-delimited field.
    pub(crate) value: Option<Bytes>,
}

impl Fields {
    fn take(&mut self) -> Result<Field, DecodeError> {
        let mut whole = self.0.clone();
        let (number, wire_type) = decode_key(&mut self.0)?;
        let mut value = self.0.clone();
        skip_field(wire_type, number, &mut self.0, DecodeContext::default())?;
        whole.truncate(whole.len() - self.0.len());
        value.truncate(value.len() - self.0.len());
        let is_delimited = wire_type == WireType::LengthDelimited;
        if is_delimited {
            decode_varint(&mut value)?;
        }
        Ok(Field { number, whole, value: is_delimited.then_some(value) })
    }
}

impl Iterator for Fields {
    type Item = Result<Field, DecodeError>;

    /// Do not call it again after an error.
    fn next(&mut self) -> Option<Self::Item> {
        (!self.0.is_empty()).then(|| self.take())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestHeader};

    fn put(key: &str) -> RequestOp {
        let put = PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    }

    fn range(key: &str) -> RequestOp {
        let range = RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() };
        RequestOp { request: Some(Request::RequestRange(range)) }
    }

    /// Creates `depth` nested txns, with other operations on every level.
    fn nested(depth: usize) -> TxnRequest {
        let innermost = TxnRequest { success: vec![put("deep")], ..Default::default() };
        (1..depth).fold(innermost, |inner, level| {
            let key = level.to_string();
            let op = RequestOp { request: Some(Request::RequestTxn(inner)) };
            let compare = vec![Compare { key: key.clone().into(), ..Default::default() }];
            let (mut nest, rest) = (vec![put(&key), op, range(&key)], vec![range(&key)]);
            match level % 2 {
                0 => TxnRequest { compare, success: nest, failure: rest },
                _ => TxnRequest { compare, success: rest, failure: std::mem::take(&mut nest) },
            }
        })
    }

    /// Encodes `depth` nested txns from the inside out. prost's encoder would take quadratic time.
    fn encoded(depth: usize) -> Bytes {
        let wrap = |tag: u8, inner: &[u8]| {
            let mut out = vec![tag];
            prost::encoding::encode_varint(inner.len() as u64, &mut out);
            out.extend(inner);
            out
        };
        (1..depth).fold(Vec::new(), |inner, _| wrap(0x12, &wrap(0x22, &inner))).into()
    }

    #[test]
    fn a_txn_is_what_it_was_at_every_depth() {
        for depth in [1, 2, 49, 50, 51, 128, TXN_DEPTH_MAX] {
            let wanted = nested(depth);
            assert_eq!(decode_txn(wanted.encode_to_vec().into()).unwrap(), wanted, "{depth}");
            assert_eq!(encode_txn(wanted.clone()), wanted.encode_to_vec(), "{depth}");
            let header = Some(RequestHeader { id: 7, ..Default::default() });
            let request = InternalRaftRequest { header, txn: Some(wanted), ..Default::default() };
            assert_eq!(decode_raft_request(request.encode_to_vec().into()).unwrap(), request, "{depth}");
        }
    }

    #[test]
    fn an_entry_has_room_for_a_txn_around_the_deepest_one() {
        let entry = |depth| InternalRaftRequest { txn: Some(nested(depth)), ..Default::default() }.encode_to_vec();
        assert!(decode_raft_request(entry(TXN_DEPTH_MAX + 1).into()).is_ok());
        assert_matches!(decode_raft_request(entry(TXN_DEPTH_MAX + 2).into()), Err(NestingError::TooDeep(_)));
    }

    #[test]
    fn too_deep_is_said_as_etcd_says_it_from_where_its_decoder_gives_up() {
        let depth_of = |depth| match decode_txn(encoded(depth)) {
            Err(NestingError::TooDeep(depth)) => depth,
            other => panic!("{depth}: {other:?}"),
        };
        assert_eq!((depth_of(TXN_DEPTH_MAX + 1), depth_of(5_000)), (TXN_DEPTH_MAX + 1, 5_000));
        assert_matches!(decode_txn(encoded(5_001)), Err(NestingError::Recursion));
        assert_matches!(decode_txn(encoded(100_000)), Err(NestingError::Recursion));
    }

    #[test]
    fn our_own_reading_agrees_with_prosts_where_both_can_read() {
        let mut pieces = nested(20).encode_to_vec();
        // The same txn in two parts, with unknown fields of every wire type between them.
        pieces.extend([0x78, 1, 0x79, 1, 2, 3, 4, 5, 6, 7, 8, 0x7d, 1, 2, 3, 4, 0x7b, 0x08, 1, 0x7c, 0x7a, 1, 9]);
        pieces.extend(nested(3).encode_to_vec());
        let bytes = Bytes::from(pieces);
        assert_eq!(txn(bytes.clone()).unwrap(), TxnRequest::decode(bytes.clone()).unwrap());
        for end in 0..bytes.len() {
            let cut = bytes.slice(..end);
            assert_eq!(txn(cut.clone()).ok(), TxnRequest::decode(cut).ok(), "{end} bytes");
        }
        // If an operation contains a txn twice, both are merged. If another request follows, that one counts.
        let twice = [&nested_op()[..], &nested_op()].concat();
        let then_put = [&nested_op()[..], &put("k").encode_to_vec()].concat();
        for bytes in [twice, then_put] {
            let bytes = Bytes::from(bytes);
            assert_eq!(op(bytes.clone()).unwrap(), RequestOp::decode(bytes).unwrap());
        }
    }

    fn nested_op() -> Vec<u8> {
        RequestOp { request: Some(Request::RequestTxn(nested(2))) }.encode_to_vec()
    }
}
