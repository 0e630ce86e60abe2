//! The served methods, and the errors for unknown ones.

use forebay_edge::grpc;
use forebay_proto::{etcdserverpb::WatchCreateRequest, methods::etcd_paths};
use http::HeaderMap;
use tonic::Code;
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, ServerReflectionResponse, server_reflection_request::MessageRequest,
    server_reflection_response::MessageResponse,
};

use crate::support::{Node, metadata, refusal, watch_create};

const WATCH: &str = "/etcdserverpb.Watch/Watch";

#[tokio::test]
async fn every_method_of_the_protocol_is_served() {
    let node = Node::start().await;
    for path in etcd_paths() {
        // Some methods would wait forever without a timeout.
        let mut call = node.open_with(path, metadata("grpc-timeout", b"200m")).await;
        match path {
            // A watch stream sends nothing until a watcher is created.
            WATCH => call.send(&watch_create(WatchCreateRequest::default())),
            _ => call.send_bytes(grpc::encode(&())),
        }
        call.half_close();
        let is_unimplemented = call.next_bytes().await.is_err_and(|status| status.code() == Code::Unimplemented);
        assert!(!is_unimplemented, "{path} is to be served");
    }
}

#[tokio::test]
async fn unknown_methods_are_refused_with_the_messages_of_grpc_go() {
    let node = Node::start().await;
    for (path, text) in [
        ("/etcdserverpb.KV/Get", "unknown method Get for service etcdserverpb.KV"),
        ("/etcdserverpb.KV/range", "unknown method range for service etcdserverpb.KV"),
        ("/etcdserverpb.KV/", "unknown method  for service etcdserverpb.KV"),
        ("/etcdserverpb.Auth/Login", "unknown method Login for service etcdserverpb.Auth"),
        ("/v3lockpb.Lock/TryLock", "unknown method TryLock for service v3lockpb.Lock"),
        ("/grpc.health.v1.Health/List", "unknown method List for service grpc.health.v1.Health"),
        ("/etcdserverpb.Nothing/Range", "unknown service etcdserverpb.Nothing"),
        ("/etcdserverpb.kv/Range", "unknown service etcdserverpb.kv"),
        ("/a/b/c", "unknown service a/b"),
        ("/nothing", "malformed method name: \"/nothing\""),
        ("/", "malformed method name: \"/\""),
    ] {
        let answer = node.call::<()>(path, &()).await;
        assert_eq!(refusal(answer), (Code::Unimplemented, text.to_owned()), "{path}");
    }
}

#[tokio::test]
async fn the_standard_health_service_says_that_the_member_serves() {
    let node = Node::start().await;
    let check = |service: &[u8]| {
        let message = if service.is_empty() { Vec::new() } else { [&[0x0a, service.len() as u8], service].concat() };
        node.send_bytes("/grpc.health.v1.Health/Check", HeaderMap::new(), grpc::framed(&message))
    };
    assert_eq!(&check(b"").await.unwrap()[..], b"\x08\x01");
    assert_eq!(refusal(check(b"etcdserverpb.KV").await), (Code::NotFound, "unknown service".to_owned()));
}

#[tokio::test]
async fn reflection_lists_the_services_in_both_versions() {
    let node = Node::start().await;
    for version in ["v1", "v1alpha"] {
        // Both versions have the same messages.
        let mut call = node.open(&format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo")).await;
        let message_request = Some(MessageRequest::ListServices(String::new()));
        call.send(&ServerReflectionRequest { host: String::new(), message_request });
        let response: ServerReflectionResponse = call.next().await.unwrap();
        let Some(MessageResponse::ListServicesResponse(list)) = response.message_response else {
            panic!("{version} lists nothing");
        };
        for name in ["etcdserverpb.KV", "grpc.health.v1.Health"] {
            assert!(list.service.iter().any(|service| service.name == name), "{list:?}");
        }
    }
}
