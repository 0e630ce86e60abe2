//! Removes the prefix from the keys in a response.
//!
//! The response is copied field by field. Decoding it would take ten times its size if its records are small.

use bytes::BufMut as _;
use forebay_policies::Rpc;
use forebay_proto::TXN_DEPTH_MAX;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use crate::protobuf::{FieldValue, next_field};

/// The most nested messages: two for each txn, then a range and its record.
const DEPTH_MAX: usize = 2 * TXN_DEPTH_MAX + 2;

/// The type of a field that is a key or may contain keys.
#[derive(Clone, Copy)]
enum FieldType {
    Key,
    /// A key of a lease. It is left out if it lacks the prefix.
    LeaseKey,
    KeyValue,
    RangeResponse,
    RangeStreamResponse,
    PutResponse,
    DeleteRangeResponse,
    TxnResponse,
    ResponseOp,
    WatchResponse,
    Event,
    TimeToLiveResponse,
    LockResponse,
    CampaignResponse,
    LeaderKey,
    LeaderResponse,
}

impl FieldType {
    /// The type of a method's response, if that contains keys.
    fn of_response(rpc: Rpc) -> Option<FieldType> {
        Some(match rpc {
            Rpc::Range => Self::RangeResponse,
            Rpc::RangeStream => Self::RangeStreamResponse,
            Rpc::Put => Self::PutResponse,
            Rpc::DeleteRange => Self::DeleteRangeResponse,
            Rpc::Txn => Self::TxnResponse,
            Rpc::Watch => Self::WatchResponse,
            Rpc::LeaseTimeToLive => Self::TimeToLiveResponse,
            Rpc::Lock => Self::LockResponse,
            Rpc::Campaign => Self::CampaignResponse,
            Rpc::Leader | Rpc::Observe => Self::LeaderResponse,
            _ => return None,
        })
    }

    /// The type of this message's field, by its number in the `.proto` file.
    fn of_field(self, number: u32) -> Option<FieldType> {
        Some(match (self, number) {
            (Self::KeyValue, 1) | (Self::LockResponse, 2) | (Self::LeaderKey, 1 | 2) => Self::Key,
            (Self::TimeToLiveResponse, 5) => Self::LeaseKey,
            (Self::RangeResponse | Self::PutResponse | Self::LeaderResponse, 2)
            | (Self::DeleteRangeResponse, 3)
            | (Self::Event, 2 | 3) => Self::KeyValue,
            (Self::RangeStreamResponse | Self::ResponseOp, 1) => Self::RangeResponse,
            (Self::ResponseOp, 2) => Self::PutResponse,
            (Self::ResponseOp, 3) => Self::DeleteRangeResponse,
            (Self::ResponseOp, 4) => Self::TxnResponse,
            (Self::TxnResponse, 3) => Self::ResponseOp,
            (Self::WatchResponse, 11) => Self::Event,
            (Self::CampaignResponse, 2) => Self::LeaderKey,
            _ => return None,
        })
    }
}

/// Appends a method's response to `out`, without the prefix in its keys. It does not become longer. Returns `None` if
/// it is malformed.
pub(super) fn strip_prefix(prefix: &[u8], rpc: Rpc, response: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let Some(response_type) = FieldType::of_response(rpc) else {
        out.put_slice(response);
        return Some(());
    };
    PrefixStripper { prefix, out }.copy_fields(response_type, response, DEPTH_MAX)
}

struct PrefixStripper<'a> {
    prefix: &'a [u8],
    out: &'a mut Vec<u8>,
}

impl PrefixStripper<'_> {
    fn copy_fields(&mut self, message_type: FieldType, mut message: &[u8], depth_left: usize) -> Option<()> {
        let depth_left = depth_left.checked_sub(1)?;
        while !message.is_empty() {
            let field = message;
            let (number, value) = next_field(&mut message)?;
            let Some(field_type) = message_type.of_field(number) else {
                self.out.put_slice(&field[..field.len() - message.len()]);
                continue;
            };
            let FieldValue::Bytes(value) = value else { return None };
            match (field_type, value.strip_prefix(self.prefix)) {
                // Protobuf leaves out an empty value, unless its field is repeated.
                (FieldType::Key, Some([])) | (FieldType::LeaseKey, None) => {}
                (FieldType::Key | FieldType::LeaseKey, stripped) => {
                    let key = stripped.unwrap_or(value);
                    self.begin_field(number, key.len());
                    self.out.put_slice(key);
                }
                _ => {
                    self.begin_field(number, value.len());
                    let start = self.out.len();
                    self.copy_fields(field_type, value, depth_left)?;
                    self.correct_len(start, value.len());
                }
            }
        }
        Some(())
    }

    fn begin_field(&mut self, number: u32, len: usize) {
        encode_key(number, WireType::LengthDelimited, self.out);
        encode_varint(len as u64, self.out);
    }

    /// Replaces the length in front of the last message, which begins at `start` and has become shorter.
    fn correct_len(&mut self, start: usize, old_len: usize) {
        let len = (self.out.len() - start) as u64;
        let len_at = start - encoded_len_varint(old_len as u64);
        encode_varint(len, &mut &mut self.out[len_at..start]);
        self.out.drain(len_at + encoded_len_varint(len)..start);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use forebay_proto::{
        etcdserverpb::{
            DeleteRangeResponse, LeaseTimeToLiveResponse, PutResponse, RangeResponse, RangeStreamResponse,
            ResponseHeader, ResponseOp, TxnResponse, WatchResponse, response_op::Response,
        },
        mvccpb::{Event, KeyValue},
        v3electionpb::{CampaignResponse, LeaderKey, LeaderResponse},
        v3lockpb::LockResponse,
    };
    use prost::Message;

    use super::*;

    fn stripped(rpc: Rpc, response: &[u8]) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        strip_prefix(b"/t1/", rpc, response, &mut out).map(|()| out)
    }

    fn txn(responses: impl IntoIterator<Item = Response>) -> TxnResponse {
        let responses = responses.into_iter().map(|response| ResponseOp { response: Some(response) }).collect();
        TxnResponse { responses, succeeded: true, header: None }
    }

    /// A response of each method, with this key wherever one can stand. The values begin with the prefix.
    fn responses(key: &str, value_len: usize) -> Vec<(Rpc, Vec<u8>)> {
        let (key, value) = (Bytes::from(key.to_owned()), Bytes::from(format!("/t1/{}", "v".repeat(value_len))));
        let header = Some(ResponseHeader { revision: 7, ..Default::default() });
        let record = KeyValue { key: key.clone(), value, mod_revision: 5, ..Default::default() };
        let (one, two) = (Some(record.clone()), vec![record; 2]);
        let range = RangeResponse { header, kvs: two.clone(), count: 3, more: true };
        let put = PutResponse { header, prev_kv: one.clone() };
        let delete = DeleteRangeResponse { header, deleted: 2, prev_kvs: two };
        let inner = txn([Response::ResponsePut(put.clone()), Response::ResponseDeleteRange(delete.clone())]);
        let events = vec![Event { r#type: 1, kv: one.clone(), prev_kv: one.clone() }; 2];
        let leader = Some(LeaderKey { name: key.clone(), key: key.clone(), rev: 3, lease: 4 });
        let lease = LeaseTimeToLiveResponse { header, keys: vec![key.clone(); 2], ..Default::default() };
        vec![
            (Rpc::Range, range.encode_to_vec()),
            (Rpc::RangeStream, RangeStreamResponse { range_response: Some(range.clone()) }.encode_to_vec()),
            (Rpc::Put, put.encode_to_vec()),
            (Rpc::DeleteRange, delete.encode_to_vec()),
            (Rpc::Txn, txn([Response::ResponseTxn(inner), Response::ResponseRange(range)]).encode_to_vec()),
            (Rpc::Watch, WatchResponse { header, events, ..Default::default() }.encode_to_vec()),
            (Rpc::LeaseTimeToLive, lease.encode_to_vec()),
            (Rpc::Lock, LockResponse { header, key }.encode_to_vec()),
            (Rpc::Campaign, CampaignResponse { header, leader }.encode_to_vec()),
            (Rpc::Leader, LeaderResponse { header, kv: one.clone() }.encode_to_vec()),
            (Rpc::Observe, LeaderResponse { header, kv: one }.encode_to_vec()),
        ]
    }

    #[test]
    fn a_response_equals_one_that_never_had_the_prefix() {
        // With some of these, the length of a message needs one byte less afterwards.
        for value_len in (0..140).chain(16_340..16_390) {
            for key in ["", "k", "/t1/k"] {
                let inner = responses(&format!("/t1/{key}"), value_len);
                for ((rpc, inner), (_, outer)) in inner.into_iter().zip(responses(key, value_len)) {
                    assert!(stripped(rpc, &inner) == Some(outer), "{rpc} with {key:?} and {value_len} bytes");
                }
            }
        }
    }

    #[test]
    fn lease_keys_outside_the_prefix_are_hidden() {
        let lease = |keys| LeaseTimeToLiveResponse { keys, ..Default::default() }.encode_to_vec();
        let inner = lease(vec!["/t1/a".into(), "/t2/b".into()]);
        assert_eq!(stripped(Rpc::LeaseTimeToLive, &inner), Some(lease(vec!["a".into()])));
    }

    #[test]
    fn malformed_responses_and_too_deep_ones_are_refused() {
        for malformed in [&b"\x12\x7f"[..], b"\x10\x01", b"\x12\x02\x0a\x05"] {
            assert_eq!(stripped(Rpc::Range, malformed), None, "{malformed:?}");
        }
        let nested = |depth| {
            let range = RangeResponse { kvs: vec![KeyValue::default()], ..Default::default() };
            let innermost = txn([Response::ResponseRange(range)]);
            (1..depth).fold(innermost, |inner, _| txn([Response::ResponseTxn(inner)])).encode_to_vec()
        };
        assert_eq!(stripped(Rpc::Txn, &nested(TXN_DEPTH_MAX)), Some(nested(TXN_DEPTH_MAX)));
        assert_eq!(stripped(Rpc::Txn, &nested(TXN_DEPTH_MAX + 1)), None);
    }
}
