//! Refuses requests that make an etcd member panic, and rewrites those that it misreads.
//!
//! A single request can end a member. Any client with the permission can send it, and any client at all while auth is
//! disabled. If the request was already proposed, it ends every member, again at every start. If a member of ours or a
//! later etcd release refuses it, the client gets that error. `conformance::malformed` finds such requests.

use bytes::Bytes;
use forebay_edge::{Body, grpc};
use forebay_keyspace::check;
use forebay_proto::{
    Error, decode_txn,
    etcdserverpb::{
        AlarmRequest, AlarmType, AuthRoleGrantPermissionRequest, RangeRequest, TxnRequest, alarm_request::AlarmAction,
        range_request::SortTarget, request_op,
    },
    methods::{Method, RANGE, TXN},
    txn_operations,
};
use forebay_storage::db::check_name_len;
use http::Uri;
use prost::Message as _;
use tonic::Status;

use super::empty_range_end;
use crate::{
    protobuf::{FieldValue, fields, is_whole},
    request::{
        buffered_request::{self, BufferedRequest},
        call::{Call, CallFailure},
    },
    response,
    upstream::Pool,
};

const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";
const GRANT: &str = "/etcdserverpb.Auth/RoleGrantPermission";
const ROLE_ADD: &str = "/etcdserverpb.Auth/RoleAdd";
const USER_ADD: &str = "/etcdserverpb.Auth/UserAdd";
const USER_LIST: &str = "/etcdserverpb.Auth/UserList";

/// Returns whether [`make_harmless`] has to check a call. Nearly all calls are completely buffered and harmless, so
/// they need no further check.
pub(super) fn may_be_harmful(call: &Call, message_bytes_max: usize) -> bool {
    let path = call.method.path;
    let is_harmless = |message| matches!(check_message(path, message), Ok(None));
    matches!(path, ALARM | GRANT | RANGE | ROLE_ADD | TXN | USER_ADD)
        && !call.request.body().message(message_bytes_max).is_some_and(is_harmless)
}

/// Returns the call in a harmless form, or else the error for the client.
pub(super) async fn make_harmless(pool: &Pool, call: Box<Call>) -> Result<Box<Call>, CallFailure> {
    match check_call(call, pool.0.message_bytes_max).await? {
        GuardVerdict::Harmless(call) => Ok(call),
        GuardVerdict::Refused(permission_check, status) => {
            let answered = response::unary(Box::pin(pool.forward(permission_check)).await?).await?;
            let status = answered.map_or_else(|trailers| response::status(&trailers), |_| status);
            Err(CallFailure::Refused(status))
        }
    }
}

/// Result of the check.
enum GuardVerdict {
    /// The call goes on.
    Harmless(Box<Call>),
    /// The call is refused. The contained call replaces it: it changes nothing, and only tests whether the caller has
    /// the permission. If it succeeds, the client gets this status; otherwise the client gets its error.
    Refused(Box<Call>, Status),
}

/// Reads and checks the request. A truncated, compressed or too long request goes on, because etcd refuses it.
async fn check_call(mut call: Box<Call>, message_bytes_max: usize) -> Result<GuardVerdict, CallFailure> {
    let (mut head, body) = std::mem::take(&mut call.request).into_parts();
    let BufferedRequest { message, body } =
        buffered_request::read(body, message_bytes_max, false, |_| Ok::<_, CallFailure>(())).await?;
    let verdict = message.map_or(Ok(None), |message| check_message(call.method.path, message));
    match verdict {
        // etcd first checks whether the caller is root, as it does for a list of users.
        Err(status) if call.method.path == GRANT => {
            head.uri = Uri::from_static(USER_LIST);
            call.method = Method::find(USER_LIST);
            call.request = http::Request::from_parts(head, Body::full(grpc::framed(b"")));
            Ok(GuardVerdict::Refused(call, status))
        }
        Err(status) => Err(status.into()),
        Ok(rewritten) => {
            let body = rewritten.map_or(body, |message| Body::full(grpc::framed(&message)));
            call.request = http::Request::from_parts(head, body);
            Ok(GuardVerdict::Harmless(call))
        }
    }
}

/// Returns the message to send instead, if etcd would misread this one.
fn check_message(path: &str, message: Bytes) -> Result<Option<Vec<u8>>, Status> {
    check_for_crash(path, &message)?;
    Ok(match path {
        RANGE => empty_range_end::remove_from_range(message),
        TXN => empty_range_end::remove_from_txn(message),
        _ => None,
    })
}

fn check_for_crash(path: &str, message: &Bytes) -> Result<(), Status> {
    let undecoded = |error: &dyn std::fmt::Display| match is_whole(message) {
        // etcd might still read the message: it may have names that are not UTF-8, deeper nesting, or fields of another
        // type.
        true => Err(grpc::malformed(error)),
        // No decoder can read the message. etcd refuses it with its own error text.
        false => Ok(()),
    };
    match path {
        ALARM => AlarmRequest::decode(&**message).map_or_else(|error| undecoded(&error), |request| alarm(&request)),
        GRANT => AuthRoleGrantPermissionRequest::decode(&**message)
            .map_or_else(|error| undecoded(&error), |request| grant(&request)),
        RANGE => {
            RangeRequest::decode(message.clone()).map_or_else(|error| undecoded(&error), |request| range(&request))
        }
        TXN => decode_txn(message.clone()).map_or_else(|error| undecoded(&error), |request| txn(&request)),
        ROLE_ADD => name("role", message).unwrap_or_else(|| undecoded(&"invalid protobuf")),
        USER_ADD => name("user", message).unwrap_or_else(|| undecoded(&"invalid protobuf")),
        _ => Ok(()),
    }
}

/// The name of a new user or role is a key in the db file. All releases crash if it is too long for that. The message
/// is not decoded, because etcd accepts passwords that are not UTF-8. Returns `None` if it cannot be read.
fn name(kind: &str, message: &[u8]) -> Option<Result<(), Status>> {
    let mut len = 0;
    fields(message, |tag, value| {
        if let (1, FieldValue::Bytes(name)) = (tag, value) {
            len = name.len();
        }
        Some(())
    })?;
    Some(check_name_len(kind, len).map_err(Status::invalid_argument))
}

/// An unknown action crashes etcd 3.4 to 3.7. Activating an unknown type of alarm crashes etcd 3.5, and activating one
/// without type and member etcd 3.4.
fn alarm(request: &AlarmRequest) -> Result<(), Status> {
    match AlarmAction::try_from(request.action) {
        Err(_) => Err(Status::invalid_argument(format!("unknown alarm action {}", request.action))),
        Ok(AlarmAction::Activate) if AlarmType::try_from(request.alarm).is_err() => {
            Err(Status::invalid_argument(format!("unknown alarm type {}", request.alarm)))
        }
        Ok(AlarmAction::Activate) if request.alarm() == AlarmType::None && request.member_id == 0 => {
            Err(Status::invalid_argument("forebay: an alarm needs a type or a member"))
        }
        Ok(_) => Ok(()),
    }
}

/// A request without a permission crashes etcd 3.4.
fn grant(request: &AuthRoleGrantPermissionRequest) -> Result<(), Status> {
    match request.perm {
        Some(_) => Ok(()),
        None => Err(Error::PermissionNotGiven.into()),
    }
}

/// An unknown sort target crashes etcd 3.4.
fn range(request: &RangeRequest) -> Result<(), Status> {
    match is_sortable(request) {
        true => Ok(()),
        false => Ok(check::range(request)?),
    }
}

/// Ranges with an unknown sort target crash etcd 3.4 within a txn as well. All releases crash on a put that keeps the
/// value or lease of a key that the txn has deleted.
fn txn(request: &TxnRequest) -> Result<(), Status> {
    match ranges_are_sortable(request) && check::no_ignore_after_delete(request).is_ok() {
        true => Ok(()),
        false => Ok(check::txn(request, usize::MAX)?),
    }
}

fn is_sortable(request: &RangeRequest) -> bool {
    SortTarget::try_from(request.sort_target).is_ok()
}

fn ranges_are_sortable(request: &TxnRequest) -> bool {
    txn_operations(request).all(|request| match request {
        request_op::Request::RequestRange(range) => is_sortable(range),
        _ => true,
    })
}

#[cfg(test)]
mod tests {
    use forebay_proto::{
        authpb::Permission,
        etcdserverpb::{AuthRoleAddRequest, DeleteRangeRequest, PutRequest, RequestOp},
    };
    use http_body_util::BodyExt as _;

    use super::*;

    /// Returns the message as it is forwarded, or the text of the refusal.
    async fn sent(path: &str, message: Vec<u8>) -> Result<Vec<u8>, String> {
        let request = http::Request::new(Body::full(grpc::framed(&message)));
        let call = Call::new(Method::find(path), None, None, request);
        let may_be_harmful = may_be_harmful(&call, 1 << 20);
        let check_call = check_call(call, 1 << 20).await;
        assert_eq!(may_be_harmful, !matches!(check_call, Ok(GuardVerdict::Harmless(_))), "{path}");
        match check_call {
            Ok(GuardVerdict::Refused(in_its_place, status)) => {
                assert_eq!((in_its_place.method.path, in_its_place.request.uri().path()), (USER_LIST, USER_LIST));
                Err(status.message().to_owned())
            }
            Ok(GuardVerdict::Harmless(call)) => {
                Ok(call.request.into_body().collect().await.expect("a whole body").to_bytes()[5..].to_vec())
            }
            Err(CallFailure::Refused(status)) => Err(status.message().to_owned()),
            Err(failure) => panic!("{failure}"),
        }
    }

    #[tokio::test]
    async fn a_txn_may_not_keep_the_value_of_a_key_that_it_has_deleted() {
        let delete = DeleteRangeRequest { key: "a".into(), range_end: "\0".into(), ..Default::default() };
        let put = PutRequest { key: "b".into(), ignore_value: true, ..Default::default() };
        let ops = [request_op::Request::RequestPut(put), request_op::Request::RequestDeleteRange(delete)];
        let mut txn =
            TxnRequest { success: ops.map(|op| RequestOp { request: Some(op) }).into(), ..Default::default() };
        assert_eq!(sent(TXN, txn.encode_to_vec()).await, Ok(txn.encode_to_vec()));
        txn.success.reverse();
        assert_eq!(sent(TXN, txn.encode_to_vec()).await, Err("etcdserver: key not found".to_owned()));
    }

    #[tokio::test]
    async fn a_name_or_an_alarm_that_is_no_valid_key_of_the_db_file_is_refused() {
        let add = |len| AuthRoleAddRequest { name: "n".repeat(len) }.encode_to_vec();
        for (path, kind) in [(ROLE_ADD, "role"), (USER_ADD, "user")] {
            assert_eq!(sent(path, add(32_768)).await, Ok(add(32_768)));
            let refused = format!("forebay: a {kind} name has at most 32768 bytes, this one has 32769");
            assert_eq!(sent(path, [add(1), add(32_769)].concat()).await, Err(refused));
        }
        let binary_password = [add(1), vec![0x12, 1, 0xff]].concat();
        assert_eq!(sent(USER_ADD, binary_password.clone()).await, Ok(binary_password));
        let empty = AlarmRequest { action: AlarmAction::Activate.into(), ..Default::default() }.encode_to_vec();
        assert_eq!(sent(ALARM, empty).await, Err("forebay: an alarm needs a type or a member".to_owned()));
    }

    #[tokio::test]
    async fn requests_that_crash_etcd_are_refused_and_others_are_forwarded_unchanged() {
        let alarm = |action, alarm| AlarmRequest { action, member_id: 7, alarm }.encode_to_vec();
        for (action, kind) in [(0, 99), (1, 0), (1, 2), (2, 99)] {
            assert_eq!(sent(ALARM, alarm(action, kind)).await, Ok(alarm(action, kind)));
        }
        for odd in [3, -1, i32::MAX] {
            assert_eq!(sent(ALARM, alarm(odd, 1)).await, Err(format!("unknown alarm action {odd}")));
            assert_eq!(sent(ALARM, alarm(1, odd)).await, Err(format!("unknown alarm type {odd}")));
        }
        let grant = |perm| AuthRoleGrantPermissionRequest { name: "r".to_owned(), perm }.encode_to_vec();
        let some = grant(Some(Permission::default()));
        assert_eq!(sent(GRANT, some.clone()).await, Ok(some));
        assert_eq!(sent(GRANT, grant(None)).await, Err("etcdserver: permission not given".to_owned()));
        assert_eq!(sent(GRANT, Vec::new()).await, Err("etcdserver: permission not given".to_owned()));
        let range = |sort_target| RangeRequest { key: "k".into(), sort_target, ..Default::default() };
        let op = |request| vec![RequestOp { request: Some(request) }];
        let inner = |sort_target| TxnRequest {
            failure: op(request_op::Request::RequestRange(range(sort_target))),
            ..Default::default()
        };
        let outer = |sort_target| TxnRequest {
            success: op(request_op::Request::RequestTxn(inner(sort_target))),
            ..Default::default()
        };
        // prost cannot decode these messages. etcd can, and finds the unknown action and the missing permission.
        let groups = [[0x9b, 0x06].repeat(101), [0x9c, 0x06].repeat(101)].concat();
        let refused = sent(ALARM, [alarm(99, 1), groups].concat()).await.unwrap_err();
        assert!(refused.starts_with("grpc: error unmarshalling request"), "{refused}");
        let refused = sent(GRANT, vec![0x0a, 1, 0xff]).await.unwrap_err();
        assert!(refused.starts_with("grpc: error unmarshalling request"), "{refused}");
        for cut in [&[0x0a, 5, 1][..], &[0x18, 0x80], &[0x19, 0, 0], &[0x0d, 0, 0, 0], &[0x0f], &[0xff; 11]] {
            assert_eq!(sent(RANGE, cut.to_vec()).await, Ok(cut.to_vec()), "nobody reads that");
        }
        let invalid = Err("etcdserver: invalid sort option".to_owned());
        for sort_target in [0, 4] {
            let (range, txn) = (range(sort_target).encode_to_vec(), outer(sort_target).encode_to_vec());
            assert_eq!(sent(RANGE, range.clone()).await, Ok(range));
            assert_eq!(sent(TXN, txn.clone()).await, Ok(txn));
        }
        for sort_target in [5, -1, i32::MAX] {
            assert_eq!(sent(RANGE, range(sort_target).encode_to_vec()).await, invalid);
            assert_eq!(sent(TXN, outer(sort_target).encode_to_vec()).await, invalid);
        }
    }
}
