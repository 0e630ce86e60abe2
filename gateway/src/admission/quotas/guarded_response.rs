//! Takes the response to a client's write out of the response to the txn around it.
//!
//! Only the beginning is read. The rest passes as it arrives, because a client's txn may also list many objects.

use std::ops::Range;

use bytes::Bytes;
use forebay_edge::{Response, grpc};
use forebay_proto::etcdserverpb::{ResponseOp, TxnResponse, response_op};
use prost::{
    Message as _,
    encoding::{self, decode_key, decode_varint},
};

use super::{
    counting::{ReadFailure, invalid_response},
    guard::WrappedWrite,
};
use crate::{
    protobuf::{FieldValue, next_field},
    response::ResponseReader,
};

/// The field numbers of `TxnResponse`. All responses have their header in the same field.
const HEADER: u32 = 1;
const SUCCEEDED: u32 = 2;
const RESPONSES: u32 = 3;

/// The outcome of a write inside a txn.
pub(super) enum GuardedOutcome {
    /// The write was carried out. Contains the response for its client.
    Written(Box<Response>),
    /// A comparison of the gateway has failed. Contains the response of that txn.
    Conflict(TxnResponse),
}

/// Reads the upstream's response to a wrapped write.
pub(super) async fn read(response: Box<Response>, write: &WrappedWrite) -> Result<GuardedOutcome, ReadFailure> {
    let mut reader = ResponseReader::with_limit(*response, usize::MAX);
    if let Some((header, fields)) = reader.read_until(|message| find(message, write.op, write.depth)).await? {
        return Ok(GuardedOutcome::Written(grpc::respond(reader.into_excerpt(&header, fields)).into()));
    }
    let (message, _) = reader.into_unary().await?.map_err(ReadFailure::Status)?;
    Ok(GuardedOutcome::Conflict(failed_txn(message, write.depth).ok_or_else(invalid_response)?))
}

/// Finds the client's response in the beginning of a message: the first of kind `op`, inside `depth` txns that have
/// succeeded. Returns its header field and the position of its other fields. The header is the outermost one, because
/// the others are incomplete.
fn find(message: &[u8], op: u32, depth: usize) -> Option<(Vec<u8>, Range<usize>)> {
    let (mut rest, mut header, mut len) = (message, None, 0);
    for _ in 0..depth {
        let mut succeeded = false;
        (len, rest) = loop {
            if let Some(operation) = enter(rest, RESPONSES).and_then(|(_, response)| enter(response, op)) {
                break succeeded.then_some(operation)?;
            }
            match next_field(&mut rest)? {
                (HEADER, FieldValue::Bytes(bytes)) => _ = header.get_or_insert(bytes),
                (SUCCEEDED, FieldValue::Varint(flag)) => succeeded = flag != 0,
                _ => {}
            }
        };
    }
    let end = (message.len() - rest.len()).checked_add(len)?;
    if len > 0 && decode_key(&mut &rest[..]).ok()?.0 == HEADER {
        next_field(&mut rest)?;
    }
    let mut header_field = Vec::new();
    encoding::bytes::encode(HEADER, &header.unwrap_or_default().to_vec(), &mut header_field);
    let start = message.len() - rest.len();
    (start <= end).then_some((header_field, start..end))
}

/// Returns the length of the first field, and the bytes from its content on, if it has this number.
fn enter(mut message: &[u8], tag: u32) -> Option<(usize, &[u8])> {
    decode_key(&mut message).ok().filter(|(found, _)| *found == tag)?;
    Some((usize::try_from(decode_varint(&mut message).ok()?).ok()?, message))
}

/// Returns the response of the innermost of `depth` txns, if it has failed.
fn failed_txn(message: Bytes, depth: usize) -> Option<TxnResponse> {
    let mut txn = TxnResponse::decode(message).ok()?;
    for _ in 1..depth {
        let ResponseOp { response: Some(response_op::Response::ResponseTxn(inner)) } = txn.responses.pop()? else {
            return None;
        };
        txn = inner;
    }
    (!txn.succeeded).then_some(txn)
}

#[cfg(test)]
mod tests {
    use forebay_edge::{Body, BoxError};
    use forebay_proto::{
        etcdserverpb::{PutResponse, RangeResponse, ResponseHeader, response_op::Response as Op},
        mvccpb::KeyValue,
    };
    use futures::{StreamExt as _, stream};
    use http_body::Frame;
    use http_body_util::{BodyExt as _, StreamBody};
    use tonic::Status;

    use super::{
        super::guard::{PUT_OP, TXN_OP},
        *,
    };
    use crate::response;

    fn header(cluster_id: u64) -> Option<ResponseHeader> {
        Some(ResponseHeader { cluster_id, revision: 9, ..Default::default() })
    }

    fn txn(header: Option<ResponseHeader>, succeeded: bool, ops: &[Op]) -> TxnResponse {
        let responses = ops.iter().map(|op| ResponseOp { response: Some(op.clone()) }).collect();
        TxnResponse { header, succeeded, responses }
    }

    fn put() -> Op {
        Op::ResponsePut(PutResponse { header: header(0), prev_kv: None })
    }

    fn list(bytes: usize) -> Op {
        let kvs = vec![KeyValue { value: vec![7; bytes].into(), ..Default::default() }];
        Op::ResponseRange(RangeResponse { header: header(0), kvs, ..Default::default() })
    }

    fn pieces(outer: &TxnResponse, len: usize) -> Vec<Frame<Bytes>> {
        grpc::encode(outer).chunks(len).map(|piece| Frame::data(Bytes::copy_from_slice(piece))).collect()
    }

    /// Reads a response that arrives in these frames, and then stalls.
    async fn outcome(frames: Vec<Frame<Bytes>>, op: u32, depth: usize) -> Option<GuardedOutcome> {
        let frames = stream::iter(frames).chain(stream::pending()).map(Ok::<_, BoxError>);
        let response = grpc::respond(Body::new(StreamBody::new(frames)));
        read(response.into(), &WrappedWrite { txn: Bytes::new(), op, depth }).await.ok()
    }

    async fn complete(outer: &TxnResponse, piece_len: usize, op: u32, depth: usize) -> Option<GuardedOutcome> {
        let mut frames = pieces(outer, piece_len);
        frames.push(Frame::trailers(grpc::trailers(&Status::ok(""))));
        outcome(frames, op, depth).await
    }

    #[tokio::test]
    async fn the_client_gets_its_response_with_the_outer_header_however_it_is_cut() {
        let prev_kv = Some(KeyValue { key: "k".into(), ..Default::default() });
        let own_put = Op::ResponsePut(PutResponse { header: header(0), prev_kv: prev_kv.clone() });
        let mut cases =
            vec![(vec![own_put, put()], PUT_OP, 1, PutResponse { header: header(1), prev_kv }.encode_to_vec())];
        for own in [txn(header(0), true, &[list(200), put()]), txn(None, false, &[list(1)]), txn(None, false, &[])] {
            let expected = TxnResponse { header: header(1), ..own.clone() }.encode_to_vec();
            let own = Op::ResponseTxn(own);
            cases.push((vec![own.clone(), put(), put()], TXN_OP, 1, expected.clone()));
            cases.push((vec![put(), put(), own.clone()], TXN_OP, 1, expected.clone()));
            cases.push((vec![Op::ResponseTxn(txn(header(0), true, &[own]))], TXN_OP, 2, expected));
        }
        for (ops, op, depth, expected) in cases {
            for piece_len in [1, 7, 1000] {
                let outcome = complete(&txn(header(1), true, &ops), piece_len, op, depth).await;
                let Some(GuardedOutcome::Written(answer)) = outcome else { panic!("{ops:?}") };
                assert_eq!(response::unary(answer).await.unwrap().unwrap().0, expected, "{ops:?}");
            }
        }
    }

    #[tokio::test]
    async fn only_a_failed_comparison_of_the_gateway_is_a_conflict() {
        let failed = txn(header(0), false, &[list(1)]);
        for (outer, depth) in [(failed.clone(), 1), (txn(header(1), true, &[Op::ResponseTxn(failed.clone())]), 2)] {
            let outcome = complete(&outer, 7, TXN_OP, depth).await;
            assert!(matches!(outcome, Some(GuardedOutcome::Conflict(found)) if found == failed), "{outer:?}");
        }
        // After a conflict, the write would be sent again.
        assert!(complete(&txn(header(1), true, &[put()]), 7, TXN_OP, 1).await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_response_passes_before_it_is_complete() {
        let own = Op::ResponseTxn(txn(header(0), true, &[list(1 << 20)]));
        let mut frames = pieces(&txn(header(1), true, &[own, put()]), 1 << 14);
        frames.truncate(2);
        let passing = async {
            let Some(GuardedOutcome::Written(answer)) = outcome(frames, TXN_OP, 1).await else { panic!() };
            let mut body = answer.into_body();
            body.frame().await.unwrap().unwrap();
            body.frame().await.unwrap().unwrap().into_data().unwrap().len()
        };
        assert_eq!(tokio::time::timeout(std::time::Duration::from_secs(1), passing).await, Ok(1 << 14));
    }
}
