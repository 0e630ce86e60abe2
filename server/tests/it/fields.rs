//! Every field of every request, at its limit and beyond. An accepted request is in the log of all members, so every
//! member must be able to apply it, and to apply it again after a restart.

use std::{collections::HashMap, time::Duration};

use forebay_edge::grpc;
use forebay_proto::{authpb::Permission, etcdserverpb::*, v3electionpb, v3lockpb};
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint},
};
use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};

use crate::{
    auth::user,
    support::{Node, all, grant, metadata, op, put},
};

/// Smaller than usual, so that requests beyond it are small too.
const REQUEST_BYTES_MAX: usize = 100_000;
/// Lengths around the limits for passwords, keys of the db file, and requests.
const LENGTHS: [usize; 8] = [0, 1, 72, 73, 32_768, 32_769, 99_000, 2 * REQUEST_BYTES_MAX];
const NUMBERS: [u64; 8] = [0, 1, 2, 9, i32::MAX as u64, i64::MAX as u64, i64::MIN as u64, u64::MAX];
/// The depth up to which nested messages are changed.
const DEPTH_MAX: usize = 4;

/// Messages by their full names, and the methods that take them.
struct Schema {
    messages: HashMap<String, DescriptorProto>,
    /// For each method: its path, the name of its request, and true if either direction is a stream.
    methods: Vec<(String, String, bool)>,
}

impl Schema {
    fn read() -> Schema {
        let set = FileDescriptorSet::decode(forebay_proto::DESCRIPTORS).unwrap();
        let (mut messages, mut methods) = (HashMap::new(), Vec::new());
        for file in set.file {
            let package = file.package().to_owned();
            for message in &file.message_type {
                messages.insert(format!(".{package}.{}", message.name()), message.clone());
            }
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{package}.{}/{}", service.name(), method.name());
                    let streams = method.client_streaming() || method.server_streaming();
                    methods.push((path, method.input_type().to_owned(), streams));
                }
            }
        }
        Schema { messages, methods }
    }

    /// Additions to a valid message that give one of its fields another value: a later value of a field replaces an
    /// earlier one, and a later message is merged into an earlier one.
    fn changes(&self, message: &str, depth: usize) -> Vec<(String, Vec<u8>)> {
        let Some(descriptor) = self.messages.get(message).filter(|_| depth < DEPTH_MAX) else { return Vec::new() };
        let mut changes = Vec::new();
        for field in &descriptor.field {
            if field.r#type() == Type::Message {
                for (name, change) in self.changes(field.type_name(), depth + 1) {
                    changes.push((format!("{}.{name}", field.name()), length_delimited(field, &change)));
                }
            } else {
                changes
                    .extend(values(field).into_iter().map(|(what, value)| (format!("{} {what}", field.name()), value)));
            }
        }
        changes
    }
}

fn length_delimited(field: &FieldDescriptorProto, value: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_key(field.number() as u32, WireType::LengthDelimited, &mut out);
    encode_varint(value.len() as u64, &mut out);
    out.extend_from_slice(value);
    out
}

/// The test values of a field: a description and the encoding of each.
fn values(field: &FieldDescriptorProto) -> Vec<(String, Vec<u8>)> {
    if matches!(field.r#type(), Type::String | Type::Bytes) {
        let text = |len: usize| match field.name() {
            "peerURLs" => format!("http://{}:1", "h".repeat(len)),
            _ => "x".repeat(len),
        };
        let texts = LENGTHS.map(|len| (format!("of {len} bytes"), length_delimited(field, text(len).as_bytes())));
        return texts.into();
    }
    let number = |number: u64| {
        let mut out = Vec::new();
        encode_key(field.number() as u32, WireType::Varint, &mut out);
        encode_varint(number, &mut out);
        (format!("= {number}"), out)
    };
    let mut numbers: Vec<_> = NUMBERS.map(number).into();
    if field.label() == Label::Repeated {
        numbers.truncate(2);
    }
    numbers
}

/// A valid request for this method, if there is one.
fn valid(path: &str, own_id: u64) -> Vec<u8> {
    let (name, key) = (|| "r".to_owned(), || "k".into());
    match path.rsplit('/').next().unwrap() {
        "Put" => put("k", "1").encode_to_vec(),
        "Txn" => all(vec![op(request_op::Request::RequestPut(put("k", "1")))]).encode_to_vec(),
        "LeaseGrant" => grant(0, 100).encode_to_vec(),
        "MemberUpdate" => {
            let peer_ur_ls = vec!["http://127.0.0.1:1".to_owned()];
            MemberUpdateRequest { id: own_id, peer_ur_ls }.encode_to_vec()
        }
        "Alarm" => AlarmRequest { action: 1, member_id: own_id, alarm: 1 }.encode_to_vec(),
        "Downgrade" => DowngradeRequest { action: 0, version: "3.6.0".into() }.encode_to_vec(),
        "UserAdd" => user("another", "password").encode_to_vec(),
        "UserChangePassword" => {
            AuthUserChangePasswordRequest { name: "u".into(), password: "new".into(), ..Default::default() }
                .encode_to_vec()
        }
        "UserGrantRole" => AuthUserGrantRoleRequest { user: "u".into(), role: name() }.encode_to_vec(),
        "UserRevokeRole" => AuthUserRevokeRoleRequest { name: "u".into(), role: name() }.encode_to_vec(),
        "RoleGrantPermission" => {
            let perm = Some(Permission { perm_type: 0, key: key(), ..Default::default() });
            AuthRoleGrantPermissionRequest { name: name(), perm }.encode_to_vec()
        }
        "RoleRevokePermission" => {
            AuthRoleRevokePermissionRequest { role: name(), key: key(), ..Default::default() }.encode_to_vec()
        }
        "Lock" => v3lockpb::LockRequest { name: key(), lease: 7 }.encode_to_vec(),
        "Campaign" => v3electionpb::CampaignRequest { name: key(), lease: 7, value: key() }.encode_to_vec(),
        _ => Vec::new(),
    }
}

/// Creates the user, role and lease that requests name. Some requests remove them.
async fn prepare(node: &Node) {
    // These calls fail if the object still exists, which is fine.
    let _ = node.role_add(AuthRoleAddRequest { name: "r".into() }).await;
    let _ = node.user_add(user("u", "password")).await;
    let _ = node.grant(grant(7, 1000)).await;
}

/// Undoes changes that would make later requests fail, such as alarms.
async fn clean_up(node: &Node) {
    for AlarmMember { member_id, alarm } in node.alarm(AlarmRequest::default()).await.unwrap().alarms {
        node.alarm(AlarmRequest { action: 2, member_id, alarm }).await.unwrap();
    }
    for member in node.member_list(MemberListRequest::default()).await.unwrap().members {
        if member.id != node.member.id() {
            let remove = MemberRemoveRequest { id: member.id };
            let _: MemberRemoveResponse = node.call("/etcdserverpb.Cluster/MemberRemove", &remove).await.unwrap();
        }
    }
}

#[tokio::test]
async fn no_accepted_field_value_crashes_a_member() {
    let node = Node::with(|config| config.max_request_bytes = REQUEST_BYTES_MAX).await;
    let schema = Schema::read();
    let mut sent = 0;
    for (path, request, streams) in &schema.methods {
        if path.starts_with("/grpc.") {
            continue;
        }
        prepare(&node).await;
        for (what, change) in schema.changes(request, 0) {
            let mut message = [valid(path, node.member.id()), change].concat();
            if path.ends_with("/MemberAdd") {
                // Add only learners. With a voter that never starts, the cluster would lose its quorum.
                message.extend(MemberAddRequest { is_learner: true, ..Default::default() }.encode_to_vec());
            }
            // If the process aborts, the last line of output names the request.
            println!("{path}: {what}");
            let mut call = node.open_with(path, metadata("grpc-timeout", b"200m")).await;
            call.send_bytes(grpc::framed(&message));
            call.half_close();
            if *streams {
                // Some streams send nothing until there is an event.
                let _ = tokio::time::timeout(Duration::from_millis(5), call.next_bytes()).await;
                call.abandon();
            } else {
                let _ = call.next_bytes().await;
            }
            if ["/Alarm", "/MemberAdd"].iter().any(|method| path.ends_with(method)) {
                clean_up(&node).await;
            }
            node.put(put("alive", "1")).await.unwrap_or_else(|status| panic!("after {path} with {what}: {status}"));
            sent += 1;
        }
    }
    assert!(sent > 500, "only {sent} requests were sent");
    let had = (node.everything().await, node.user_list(AuthUserListRequest {}).await.unwrap().users);
    let again = node.crashed().await;
    assert_eq!((again.everything().await, again.user_list(AuthUserListRequest {}).await.unwrap().users), had);
}
