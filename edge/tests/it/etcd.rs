//! A real etcd, and an [`edge::Api`](forebay_edge::Api) that forwards to it.

use std::time::Duration;

use forebay_edge::{Body, Request, Response, Service, grpc};
use forebay_loadtest::process::{Process, etcd_binary, etcd_flags, free_address};
use futures::{FutureExt as _, future::BoxFuture};
use http::{Uri, uri::Authority};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use tonic::Status;

/// A member on ports of its own, ended when dropped.
pub struct Etcd {
    _process: Process,
    pub client: Authority,
    _data: tempfile::TempDir,
}

impl Etcd {
    /// Starts etcd 3.7; `None` if it is not installed.
    pub async fn start() -> Option<Etcd> {
        let binary = etcd_binary("3.7/etcd")?;
        let data = tempfile::tempdir().expect("a temporary directory");
        let [client, peer] = [(); 2].map(|()| free_address().expect("a free port"));
        let flags = etcd_flags(&data.path().join("data"), "http", client, peer);
        let log = data.path().join("log");
        let process = tokio::task::spawn_blocking(move || Process::start(&binary, &flags, client, log));
        let process = process.await.expect("it does not panic").expect("etcd starts");
        let client = Authority::try_from(client.to_string()).expect("an address");
        let etcd = Etcd { _process: process, client, _data: data };
        etcd.wait_until_healthy().await;
        Some(etcd)
    }

    async fn wait_until_healthy(&self) {
        let client: Client<HttpConnector, Body> = Client::builder(TokioExecutor::new()).build_http();
        for _ in 0..400 {
            let uri = Uri::builder().scheme("http").authority(self.client.clone()).path_and_query("/health");
            let answer = client.get(uri.build().expect("a URI")).await;
            if answer.is_ok_and(|answer| answer.status() == 200) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        panic!("etcd is not healthy after twenty seconds");
    }
}

/// Forwards every call to etcd without its deadline. The caller enforces the deadline, and a reset
/// by etcd must not race it.
pub struct ForwardingService {
    pub to: Authority,
    pub client: Client<HttpConnector, Body>,
}

impl ForwardingService {
    pub fn to(etcd: &Etcd) -> ForwardingService {
        let mut connector = HttpConnector::new();
        // With Nagle's algorithm, each body would wait 40 ms for the acknowledgement of its head.
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new()).http2_only(true).build(connector);
        ForwardingService { to: etcd.client.clone(), client }
    }
}

impl Service for ForwardingService {
    fn call(&self, mut request: Request) -> BoxFuture<'static, Response> {
        let path = request.uri().path_and_query().cloned().expect("calls have a path");
        let uri = Uri::builder().scheme("http").authority(self.to.clone()).path_and_query(path).build();
        *request.uri_mut() = uri.expect("a URI");
        request.headers_mut().remove("grpc-timeout");
        let answer = self.client.request(request);
        async move {
            match answer.await {
                Ok(response) => response.map(Body::new),
                Err(error) => grpc::refuse(Status::unavailable(error.to_string())),
            }
        }
        .boxed()
    }
}
