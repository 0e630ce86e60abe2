//! Checks the traces that a collector receives: one tree for each call, through gateway, member, raft and apply.

use std::{sync::Arc, time::Duration};

use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    common::v1::any_value::Value,
};
use tokio::{net::TcpListener, sync::watch};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, transport::Server};

use crate::role::{ENVIRONMENT, Role, single_member_flags};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const CLIENT: &str = "b7ad6b7169203331";

/// The parts of a span that the tests compare.
#[derive(Clone, Debug, PartialEq)]
struct ExportedSpan {
    service: String,
    scope: String,
    name: String,
    trace: String,
    id: String,
    parent: String,
}

/// A collector that keeps all received spans.
#[derive(Clone)]
struct Collector(Arc<watch::Sender<Vec<ExportedSpan>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let mut seen = Vec::new();
        for of_resource in request.into_inner().resource_spans {
            let attributes = of_resource.resource.unwrap_or_default().attributes;
            let service = attributes.into_iter().find(|attribute| attribute.key == "service.name");
            let service = match service.and_then(|attribute| attribute.value?.value) {
                Some(Value::StringValue(name)) => name,
                other => return Err(Status::invalid_argument(format!("a service called {other:?}"))),
            };
            for of_scope in of_resource.scope_spans {
                let scope = of_scope.scope.unwrap_or_default().name;
                seen.extend(of_scope.spans.into_iter().map(|span| ExportedSpan {
                    service: service.clone(),
                    scope: scope.clone(),
                    name: span.name,
                    trace: hex(&span.trace_id),
                    id: hex(&span.span_id),
                    parent: hex(&span.parent_span_id),
                }));
            }
        }
        self.0.send_modify(|spans| spans.extend(seen));
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Starts a collector. Returns its address and the received spans.
async fn collector() -> (String, watch::Receiver<Vec<ExportedSpan>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (listener.local_addr().unwrap().to_string(), collect_at(listener))
}

fn collect_at(listener: TcpListener) -> watch::Receiver<Vec<ExportedSpan>> {
    let (sender, seen) = watch::channel(Vec::new());
    let service = TraceServiceServer::new(Collector(Arc::new(sender)));
    tokio::spawn(Server::builder().add_service(service).serve_with_incoming(TcpListenerStream::new(listener)));
    seen
}

fn tracing(collector: &str, name: &str) -> Vec<String> {
    vec![
        "--enable-distributed-tracing".to_owned(),
        format!("--distributed-tracing-address={collector}"),
        format!("--distributed-tracing-service-name={name}"),
    ]
}

/// Sends a request as part of the client's trace, sampled or not.
async fn call(role: &Role, path: &str, flags: &str) {
    let traceparent = format!("00-{TRACE}-{CLIENT}-{flags}");
    let body = r#"{"key":"a2V5"}"#;
    let answer = role.ask_with(path, &[("traceparent", &traceparent)], body).await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}\n{}", role.log_text());
}

/// Returns the path from the first span with this name up to the client: service, scope and name of each span.
async fn path_to_root(seen: &mut watch::Receiver<Vec<ExportedSpan>>, name: &str) -> Vec<(String, String, String)> {
    let whole = |spans: &Vec<ExportedSpan>| {
        let mut way = vec![spans.iter().find(|span| span.name == name)?.clone()];
        while way.last()?.parent != CLIENT {
            let parent = &way.last()?.parent;
            way.push(spans.iter().find(|span| span.id == *parent)?.clone());
        }
        Some(way)
    };
    let found = tokio::time::timeout(Duration::from_secs(60), seen.wait_for(|spans| whole(spans).is_some())).await;
    let spans = found.expect("the spans arrive").expect("the collector runs").clone();
    let way = whole(&spans).expect("they were there");
    assert!(way.iter().all(|span| span.trace == TRACE), "{way:?}");
    way.into_iter().map(|span| (span.service, span.scope, span.name)).collect()
}

fn expected(way: &[(&str, &str, &str)]) -> Vec<(String, String, String)> {
    way.iter().map(|(service, scope, name)| [service, scope, name].map(|part| (*part).to_owned()).into()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_is_one_trace_through_gateway_member_raft_and_apply() {
    let dir = tempfile::tempdir().unwrap();
    let (address, mut seen) = collector().await;
    let args = [single_member_flags(&dir.path().join("data")), tracing(&address, "member")].concat();
    let server = Role::start_plain(dir.path(), "server", &args);
    let upstream = vec![format!("--endpoints=127.0.0.1:{}", server.port)];
    let gateway = Role::start_plain(dir.path(), "gateway", &[upstream, tracing(&address, "front")].concat());

    call(&gateway, "/v3/kv/put", "00").await;
    call(&gateway, "/v3/kv/put", "01").await;
    let put = "etcdserverpb.KV/Put";
    let way = [
        ("member", "forebay.server", "apply"),
        ("member", "forebay.server", "raft"),
        ("member", "forebay.server", put),
        ("front", "forebay.gateway", "upstream"),
        ("front", "forebay.gateway", put),
    ];
    assert_eq!(path_to_root(&mut seen, "apply").await, expected(&way));
    let puts = seen.borrow().iter().filter(|span| span.name == put).count();
    assert_eq!(puts, 2, "who is not sampled, and who says nothing, has no spans: {:?}", seen.borrow());
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_and_member_have_separate_spans_in_one_process() {
    let dir = tempfile::tempdir().unwrap();
    let (address, mut seen) = collector().await;
    let args = [single_member_flags(&dir.path().join("data")), tracing(&address, "both")].concat();
    let up = Role::start_plain(dir.path(), "up", &args);
    call(&up, "/v3/kv/range", "01").await;
    let range = "etcdserverpb.KV/Range";
    let outside = [
        ("both", "forebay.server", range),
        ("both", "forebay.gateway", "upstream"),
        ("both", "forebay.gateway", range),
    ];
    for part in ["read index", "range"] {
        let mut way = vec![("both", "forebay.server", part)];
        way.extend(outside);
        assert_eq!(path_to_root(&mut seen, part).await, expected(&way));
    }
    assert_eq!(path_to_root(&mut seen, "wait for a seat").await[1..], expected(&outside)[2..]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_collector_is_left_after_the_timeout_from_the_environment() {
    let dir = tempfile::tempdir().unwrap();
    let environment = "OTEL_EXPORTER_OTLP_TIMEOUT=300\nOTEL_BSP_SCHEDULE_DELAY=50\n";
    std::fs::write(dir.path().join(ENVIRONMENT), environment).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let args = [single_member_flags(&dir.path().join("data")), tracing(&address, "member")].concat();
    let server = Role::start_plain(dir.path(), "server", &args);

    call(&server, "/v3/kv/put", "01").await;
    let _silent = tokio::time::timeout(Duration::from_secs(60), listener.accept()).await.expect("an export").unwrap();
    let seen = collect_at(listener);
    let until_exported = async {
        while seen.borrow().is_empty() {
            call(&server, "/v3/kv/put", "01").await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    // With the default timeout, the first export alone takes 10 s.
    let exported = tokio::time::timeout(Duration::from_secs(9), until_exported).await;
    assert!(exported.is_ok(), "{}", server.log_text());
    assert!(server.log_text().contains("cannot send spans to the collector"), "{}", server.log_text());
}
