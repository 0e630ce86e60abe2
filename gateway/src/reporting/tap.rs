//! The events of the tap, which shows the operator each request that has ended.
//!
//! An event has the client, the outcome and the request itself in the form of the JSON API. Each value is replaced by
//! its length. So `forebay bench replay` can send a similar request, but no stored data is shown.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use forebay_policies::{Rpc, accounting::RequestSums};
use forebay_proto::{
    decode_txn, each_part,
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, compare::TargetUnion,
        request_op::Request as Op,
    },
    tap::hide_value,
    v3lockpb::LockRequest,
};
use prost::Message as _;
use serde_json::{Value, json};
use tonic::Code;

use crate::{admission::refusal::RefusalReport, request::admitted::AdmittedRequest};

/// The largest request that is shown, without its values. A larger one is counted but cannot be replayed. A
/// longer key is cut.
const SHOWN_MAX: usize = 16 << 10;

/// The deepest nesting of txns that is shown. Each takes three levels of JSON, and readers stop at 128.
const DEPTH_MAX: usize = 40;

/// The event for one request.
pub(crate) fn event(
    admitted: &AdmittedRequest,
    sums: RequestSums,
    duration: Duration,
    code: Code,
    is_unserved: bool,
    refused: Option<&RefusalReport>,
    count: Option<u64>,
) -> Value {
    let policy = &admitted.policy.policy;
    let micros = |duration: Duration| duration.as_micros() as u64;
    let began = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(duration);
    let key = admitted.key();
    json!({
        "atMicros": micros(began),
        "client": admitted.client.name(&policy.identity).to_string(),
        "attributes": admitted.client.attributes(),
        "rpc": admitted.rpc.name(),
        "key": key[..key.len().min(SHOWN_MAX)].escape_ascii().to_string(),
        "rule": policy.rule(admitted.class.rule).name,
        "level": policy.level(admitted.class.level).name,
        "bytes": sums.bytes,
        "objects": sums.objects,
        "count": count,
        "tookMicros": micros(duration),
        "rateWaitMicros": micros(admitted.waits.rate_waited()),
        "patienceMicros": micros(admitted.wait_max),
        "seatWaitMicros": micros(admitted.waits.seat_waited()),
        "code": format!("{code:?}"),
        "unserved": is_unserved,
        "refused": refused.map(|report| json!({
            "by": report.rule,
            "reason": report.reason,
            "retryAfterMillis": report.retry_after.map(|after| after.as_millis() as u64),
            "error": report.text,
        })),
        "request": request(admitted.rpc, &admitted.message),
    })
}

/// The request as JSON; `None` for methods that do not name keys.
fn request(rpc: Rpc, message: &Bytes) -> Option<Value> {
    match rpc {
        Rpc::Range | Rpc::RangeStream => shown(&RangeRequest::decode(message.clone()).ok()?),
        Rpc::DeleteRange => shown(&DeleteRangeRequest::decode(message.clone()).ok()?),
        Rpc::Put => {
            let mut put = PutRequest::decode(message.clone()).ok()?;
            hide_value(&mut put);
            shown(&put)
        }
        Rpc::Txn => {
            let mut txn = decode_txn(message.clone()).ok().filter(|txn| depth(txn) <= DEPTH_MAX)?;
            let measured = &mut |op: &mut Op| {
                if let Op::RequestPut(put) = op {
                    hide_value(put);
                }
            };
            // The value in a compare is a stored value too, so it is removed.
            let bare = &mut |compare: &mut Compare| {
                if let Some(TargetUnion::Value(value)) = &mut compare.target_union {
                    value.clear();
                }
            };
            each_part(&mut txn, measured, bare);
            shown(&txn)
        }
        // A campaign has the fields of a lock, and a value, which is dropped here.
        Rpc::Lock | Rpc::Campaign => shown(&LockRequest::decode(message.clone()).ok()?),
        _ => None,
    }
}

fn depth(txn: &TxnRequest) -> usize {
    let nested = txn.success.iter().chain(&txn.failure).filter_map(|op| match &op.request {
        Some(Op::RequestTxn(txn)) => Some(depth(txn)),
        _ => None,
    });
    1 + nested.max().unwrap_or(0)
}

fn shown(request: &(impl prost::Message + serde::Serialize)) -> Option<Value> {
    let fits = request.encoded_len() <= SHOWN_MAX;
    fits.then(|| serde_json::to_value(request).ok()).flatten()
}

#[cfg(test)]
mod tests {
    use forebay_proto::{etcdserverpb::RequestOp, v3electionpb::CampaignRequest};

    use super::*;

    #[test]
    fn a_request_is_shown_as_json_with_value_lengths() {
        let range = RangeRequest { key: "a".into(), range_end: "b".into(), limit: 7, ..Default::default() };
        let shown = request(Rpc::Range, &range.encode_to_vec().into());
        assert_eq!(shown, Some(json!({"key": "YQ==", "range_end": "Yg==", "limit": "7"})));
        let put = PutRequest { key: "a".into(), value: "secret".into(), ..Default::default() };
        let shown = request(Rpc::Put, &put.encode_to_vec().into());
        assert_eq!(shown, Some(json!({"key": "YQ==", "value": "Ng=="})));
        let campaign = CampaignRequest { name: "a".into(), lease: 7, value: "secret".into() };
        let shown = request(Rpc::Campaign, &campaign.encode_to_vec().into());
        assert_eq!(shown, Some(json!({"name": "YQ==", "lease": "7"})));
        assert_eq!(request(Rpc::LeaseGrant, &Bytes::new()), None);
    }

    #[test]
    fn no_value_in_a_txn_is_shown() {
        let put = PutRequest { key: "a".into(), value: "secret".into(), ..Default::default() };
        let compare = Compare { target_union: Some(TargetUnion::Value("secret".into())), ..Default::default() };
        let op = RequestOp { request: Some(Op::RequestPut(put)) };
        let inner = TxnRequest { compare: vec![compare], success: vec![op.clone()], failure: vec![op] };
        let nested = RequestOp { request: Some(Op::RequestTxn(inner)) };
        let txn = TxnRequest { success: vec![nested], ..Default::default() };
        let shown = request(Rpc::Txn, &txn.encode_to_vec().into()).expect("a txn is shown").to_string();
        let secret = serde_json::to_string(&PutRequest { value: "secret".into(), ..Default::default() }).unwrap();
        let secret = secret.split('"').find(|part| part.starts_with("c2Vj")).expect("it is there, in base64");
        assert!(!shown.contains(secret), "{shown}");
    }

    #[test]
    fn a_nested_txn_is_shown_only_if_readers_can_parse_it() {
        let mut op = Op::RequestPut(PutRequest { key: "a".into(), ..Default::default() });
        for depth in 1..=60 {
            let txn = TxnRequest { success: vec![RequestOp { request: Some(op) }], ..Default::default() };
            let line = json!({"request": request(Rpc::Txn, &txn.encode_to_vec().into())}).to_string();
            let read: Value = serde_json::from_str(&line).expect("a line that can be read");
            assert_eq!(read["request"].is_object(), depth <= DEPTH_MAX);
            op = Op::RequestTxn(txn);
        }
    }

    #[test]
    fn a_request_that_is_large_without_its_values_is_omitted() {
        let put = PutRequest { key: vec![b'k'; SHOWN_MAX].into(), ..Default::default() };
        assert_eq!(request(Rpc::Put, &put.encode_to_vec().into()), None);
        let put = PutRequest { key: "k".into(), value: vec![b'v'; SHOWN_MAX].into(), ..Default::default() };
        assert!(request(Rpc::Put, &put.encode_to_vec().into()).is_some());
    }
}
