//! Confines clients to a prefix, which they see as the whole key space.
//!
//! The gateway adds the prefix to the keys in requests and removes it from the keys in responses, as etcd's `grpc-proxy
//! --namespace` does. A policy's namespace also refuses methods that affect more than keys: a snapshot contains the
//! keys of all clients, and a compaction removes the history of all. The flag `--namespace` allows them. All clients
//! share the same leases and lease IDs, but a client does not see a lease's keys outside its prefix.

mod messages;
mod response;

use std::mem;

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_edge::{
    Body, Request as HttpRequest,
    grpc::{self, Messages},
    listener::RequestMemory,
};
use forebay_policies::{Namespace, Rpc, prefix};
use forebay_proto::{
    Error, KeyRange, decode_txn, each_part, encode_txn,
    etcdserverpb::{
        AlarmRequest, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, WatchRequest,
        alarm_request::AlarmAction, request_op::Request, watch_request::RequestUnion,
    },
    quotas::HOLD,
    v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest},
    v3lockpb::{LockRequest, UnlockRequest},
};
use futures::stream;
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tonic::Status;

use self::{messages::each_message, response::strip_prefix};

/// The part of the key space that a client sees.
#[derive(Clone)]
pub(super) struct ClientNamespace {
    prefix: Bytes,
    keys_only: bool,
    /// The memory for the responses of the client's call.
    memory: RequestMemory,
}

/// Rewrites the request of a confined client for the upstream. `message` is its only message, if that was read. Returns
/// the rewritten one.
pub(super) fn confine(
    namespace: &ClientNamespace,
    rpc: Rpc,
    message: Option<Bytes>,
    request: &mut HttpRequest,
    message_bytes_max: usize,
) -> Result<Option<Bytes>, Status> {
    // The upstream would apply a gateway's quotas to keys outside the prefix. That gateway now enforces them itself.
    if request.uri().path() == HOLD {
        return Err(Status::unimplemented("forebay: a client in a namespace cannot store quotas"));
    }
    if let Some(message) = message {
        let message = namespace.rewrite_request(rpc, message)?;
        *request.body_mut() = Body::full(grpc::framed(&message));
        return Ok(Some(message));
    }
    // This is a stream, or a message that cannot be read. No part of the latter is forwarded, because the upstream
    // might be able to read it. An empty message shows if the client may call this method at all.
    namespace.rewrite_request(rpc, Bytes::new())?;
    let body = mem::take(request.body_mut());
    let messages = Messages::<()>::new(request.headers(), body, message_bytes_max);
    let frames = stream::try_unfold((namespace.clone(), messages), move |(namespace, mut messages)| async move {
        let Some(message) = messages.next_bytes().await? else { return Ok::<_, Status>(None) };
        let frame = Frame::data(grpc::framed(&namespace.rewrite_request(rpc, message)?));
        Ok(Some((frame, (namespace, messages))))
    });
    *request.body_mut() = Body::new(StreamBody::new(frames));
    Ok(None)
}

/// Rewrites the body of a response if the client is confined.
pub(super) fn rewrite_response_body(namespace: Option<ClientNamespace>, rpc: Rpc, body: Body) -> Body {
    match namespace {
        Some(namespace) => {
            let (memory, may_refuse) = (namespace.memory.clone(), matches!(rpc, Rpc::Range | Rpc::RangeStream));
            each_message(body, memory, may_refuse, move |message, out| {
                strip_prefix(&namespace.prefix, rpc, message, out)
            })
        }
        None => body,
    }
}

impl ClientNamespace {
    /// With `keys_only`, methods that affect more than keys are refused.
    pub(super) fn new(prefix: &[u8], keys_only: bool, memory: RequestMemory) -> ClientNamespace {
        ClientNamespace { prefix: Bytes::copy_from_slice(prefix), keys_only, memory }
    }

    /// Rewrites a request for the upstream.
    fn rewrite_request(&self, rpc: Rpc, message: Bytes) -> Result<Bytes, Status> {
        match rpc {
            Rpc::Range | Rpc::RangeStream => self.request(message, |this, range: &mut RangeRequest| {
                this.required_pair_in(&mut range.key, &mut range.range_end);
            }),
            Rpc::Put => self.request(message, |this, put: &mut PutRequest| {
                this.required_pair_in(&mut put.key, &mut Bytes::new());
            }),
            Rpc::DeleteRange => self.request(message, |this, delete: &mut DeleteRangeRequest| {
                this.required_pair_in(&mut delete.key, &mut delete.range_end);
            }),
            Rpc::Txn => {
                let mut txn = decode_txn(message).map_err(grpc::malformed)?;
                self.txn_in(&mut txn);
                Ok(encode_txn(txn).into())
            }
            Rpc::Watch => self.request(message, |this, request: &mut WatchRequest| {
                if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
                    this.pair_in(&mut create.key, &mut create.range_end);
                }
            }),
            Rpc::Lock => self.request(message, |this, lock: &mut LockRequest| this.key_in(&mut lock.name)),
            Rpc::Unlock => self.request(message, |this, unlock: &mut UnlockRequest| this.key_in(&mut unlock.key)),
            Rpc::Campaign => {
                self.request(message, |this, campaign: &mut CampaignRequest| this.key_in(&mut campaign.name))
            }
            Rpc::Leader | Rpc::Observe => {
                self.request(message, |this, leader: &mut LeaderRequest| this.key_in(&mut leader.name))
            }
            Rpc::Proclaim => self.request(message, |this, proclaim: &mut ProclaimRequest| {
                proclaim.leader.iter_mut().for_each(|leader| this.leader_in(leader));
            }),
            Rpc::Resign => self.request(message, |this, resign: &mut ResignRequest| {
                resign.leader.iter_mut().for_each(|leader| this.leader_in(leader));
            }),
            Rpc::LeaseTimeToLive => Ok(message),
            // Health checks list the alarms.
            Rpc::Alarm if self.keys_only => match AlarmRequest::decode(message).map_err(grpc::malformed)? {
                list if list.action == AlarmAction::Get as i32 => Ok(list.encode_to_vec().into()),
                _ => Err(Error::PermissionDenied.into()),
            },
            _ if Namespace::is_shared(rpc) || !self.keys_only => Ok(message),
            _ => Err(Error::PermissionDenied.into()),
        }
    }

    fn request<M: Message + Default>(&self, message: Bytes, edit: fn(&Self, &mut M)) -> Result<Bytes, Status> {
        // A malformed request must not be forwarded. The upstream might be able to read it, and would then not confine
        // the client.
        let mut decoded = M::decode(message).map_err(grpc::malformed)?;
        edit(self, &mut decoded);
        Ok(decoded.encode_to_vec().into())
    }

    /// Adds the prefix, also to an empty key. etcd accepts one as the start of a watch and as the name of a lock or an
    /// election, which would then reach keys outside the prefix.
    fn key_in(&self, key: &mut Bytes) {
        let mut inner = BytesMut::with_capacity(self.prefix.len() + key.len());
        inner.put_slice(&self.prefix);
        inner.put_slice(key);
        *key = inner.freeze();
    }

    /// Adds the prefix to a key and a range end. A range without end becomes one that ends with the prefix.
    fn pair_in(&self, key: &mut Bytes, end: &mut Bytes) {
        match &end[..] {
            [] => {}
            [0] => {
                *end = match prefix::range(&self.prefix) {
                    KeyRange::Range(_, end) => end,
                    _ => Bytes::from_static(b"\0"),
                };
            }
            _ => self.key_in(end),
        }
        self.key_in(key);
    }

    /// Like [`Self::pair_in`], but an empty key stays so, and the upstream refuses the request. With the prefix, a
    /// delete from an unset variable would remove the whole namespace.
    fn required_pair_in(&self, key: &mut Bytes, end: &mut Bytes) {
        match key.is_empty() {
            true => end.clear(),
            false => self.pair_in(key, end),
        }
    }

    fn txn_in(&self, txn: &mut TxnRequest) {
        let mut operation_in = |operation: &mut Request| match operation {
            Request::RequestRange(range) => self.required_pair_in(&mut range.key, &mut range.range_end),
            Request::RequestPut(put) => self.required_pair_in(&mut put.key, &mut Bytes::new()),
            Request::RequestDeleteRange(delete) => self.required_pair_in(&mut delete.key, &mut delete.range_end),
            Request::RequestTxn(_) => unreachable!("only the parts of a nested txn are visited"),
        };
        each_part(txn, &mut operation_in, &mut |compare| self.pair_in(&mut compare.key, &mut compare.range_end));
    }

    fn leader_in(&self, leader: &mut LeaderKey) {
        self.key_in(&mut leader.name);
        self.key_in(&mut leader.key);
    }
}

#[cfg(test)]
mod tests {
    use forebay_proto::etcdserverpb::{Compare, RequestOp, WatchCreateRequest};

    use super::*;

    fn confined() -> ClientNamespace {
        ClientNamespace::new(b"/t1/", true, RequestMemory::default())
    }

    fn range_in(key: &'static [u8], end: &'static [u8]) -> (Bytes, Bytes) {
        let summary =
            RangeRequest { key: Bytes::from_static(key), range_end: Bytes::from_static(end), ..Default::default() };
        let rewritten = confined().rewrite_request(Rpc::Range, summary.encode_to_vec().into()).unwrap();
        let summary = RangeRequest::decode(rewritten).unwrap();
        (summary.key, summary.range_end)
    }

    #[test]
    fn the_methods_that_a_policy_calls_refused_are_refused() {
        let namespace = Namespace { name: String::new(), subjects: Vec::new(), prefix: Vec::new(), keys_only: true };
        for &rpc in Rpc::ALL {
            let rewritten = confined().rewrite_request(rpc, Bytes::new());
            let is_denied = rewritten.is_err_and(|status| status.code() == tonic::Code::PermissionDenied);
            assert_eq!(is_denied, namespace.refuses(rpc), "{rpc:?}");
        }
    }

    #[test]
    fn alarms_may_only_be_listed() {
        let passes = |action| {
            let request = AlarmRequest { action, member_id: 1, alarm: 1 };
            confined().rewrite_request(Rpc::Alarm, request.encode_to_vec().into()).is_ok()
        };
        assert_eq!([0, 1, 2, 3].map(passes), [true, false, false, false]);
    }

    #[test]
    fn no_range_reaches_beyond_the_prefix() {
        let pair = |key: &'static str, end: &'static str| (Bytes::from(key), Bytes::from(end));
        assert_eq!(range_in(b"a", b""), pair("/t1/a", ""));
        assert_eq!(range_in(b"a", b"b"), pair("/t1/a", "/t1/b"));
        assert_eq!(range_in(b"a", b"\0"), pair("/t1/a", "/t10"));
        assert_eq!(range_in(b"\0", b"\0"), pair("/t1/\0", "/t10"));
        for end in [&b""[..], b"z", b"\0"] {
            assert_eq!(range_in(b"", end), pair("", ""), "an empty key is the upstream's to refuse");
        }
    }

    #[test]
    fn empty_keys_and_names_get_the_prefix() {
        fn rewritten<M: Message + Default>(rpc: Rpc, request: &M) -> M {
            M::decode(confined().rewrite_request(rpc, request.encode_to_vec().into()).unwrap()).unwrap()
        }
        let watch = |key: &'static str, end: &'static str| {
            let create = WatchCreateRequest { key: key.into(), range_end: end.into(), ..Default::default() };
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
        };
        for (end, confined_end) in [("", ""), ("z", "/t1/z"), ("\0", "/t10")] {
            assert_eq!(rewritten(Rpc::Watch, &watch("", end)), watch("/t1/", confined_end));
        }
        let txn = TxnRequest { compare: vec![Compare::default()], ..Default::default() };
        assert_eq!(rewritten(Rpc::Txn, &txn).compare[0].key, "/t1/");
        assert_eq!(rewritten(Rpc::Lock, &LockRequest::default()).name, "/t1/");
        assert_eq!(rewritten(Rpc::Campaign, &CampaignRequest::default()).name, "/t1/");
        for rpc in [Rpc::Leader, Rpc::Observe] {
            assert_eq!(rewritten(rpc, &LeaderRequest::default()).name, "/t1/");
        }
    }

    #[test]
    fn a_delete_without_a_key_stays_invalid_in_a_txn() {
        let txn = |range_end: &'static str| {
            let delete = DeleteRangeRequest { range_end: range_end.into(), ..Default::default() };
            let success = vec![RequestOp { request: Some(Request::RequestDeleteRange(delete)) }];
            TxnRequest { success, ..Default::default() }.encode_to_vec()
        };
        assert_eq!(confined().rewrite_request(Rpc::Txn, txn("\0").into()).unwrap(), txn(""));
    }

    #[test]
    fn a_txn_is_confined_however_deep() {
        let op = |request| RequestOp { request: Some(request) };
        let put = PutRequest { key: "k".into(), ..Default::default() };
        let delete = DeleteRangeRequest { key: "a".into(), range_end: "\0".into(), ..Default::default() };
        let inner = TxnRequest { success: vec![op(Request::RequestDeleteRange(delete))], ..Default::default() };
        let txn = TxnRequest {
            compare: vec![Compare { key: "c".into(), range_end: "d".into(), ..Default::default() }],
            success: vec![op(Request::RequestPut(put))],
            failure: vec![op(Request::RequestTxn(inner))],
        };
        let rewritten =
            TxnRequest::decode(confined().rewrite_request(Rpc::Txn, txn.encode_to_vec().into()).unwrap()).unwrap();
        assert_eq!(
            (&rewritten.compare[0].key[..], &rewritten.compare[0].range_end[..]),
            (&b"/t1/c"[..], &b"/t1/d"[..])
        );
        let Some(Request::RequestPut(put)) = &rewritten.success[0].request else { panic!("{rewritten:?}") };
        assert_eq!(put.key, "/t1/k");
        let Some(Request::RequestTxn(inner)) = &rewritten.failure[0].request else { panic!("{rewritten:?}") };
        let Some(Request::RequestDeleteRange(delete)) = &inner.success[0].request else { panic!("{inner:?}") };
        assert_eq!((&delete.key[..], &delete.range_end[..]), (&b"/t1/a"[..], &b"/t10"[..]));
    }

    #[test]
    fn a_txn_may_be_as_deep_as_in_etcd() {
        let around = |request| TxnRequest { success: vec![RequestOp { request: Some(request) }], ..Default::default() };
        let nested = |key: &'static str| {
            let innermost = around(Request::RequestPut(PutRequest { key: key.into(), ..Default::default() }));
            (1..127).fold(innermost, |inner, _| around(Request::RequestTxn(inner))).encode_to_vec()
        };
        assert_eq!(confined().rewrite_request(Rpc::Txn, nested("k").into()).unwrap(), nested("/t1/k"));
    }

    #[test]
    fn cluster_wide_and_malformed_requests_are_refused() {
        for rpc in
            [Rpc::Snapshot, Rpc::Compact, Rpc::Defragment, Rpc::UserAdd, Rpc::MemberRemove, Rpc::HashKV, Rpc::Other]
        {
            let Err(status) = confined().rewrite_request(rpc, Bytes::new()) else { panic!("{rpc} passed") };
            assert_eq!(status.message(), Error::PermissionDenied.message());
        }
        assert!(confined().rewrite_request(Rpc::Put, Bytes::from_static(b"\x0a\x7f")).is_err());
    }
}
