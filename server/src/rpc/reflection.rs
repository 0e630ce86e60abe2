//! Server reflection, with which tools such as grpcurl learn the API.

use std::sync::LazyLock;

use forebay_edge::{Body, Request, Response};
use tonic::service::Routes;
use tonic_reflection::server::Builder;
use tower_service::Service as _;

/// Built on first use, because the decoded descriptors are large and most members are never asked for them.
static SERVICES: LazyLock<Routes> = LazyLock::new(|| {
    let builder = || {
        Builder::configure()
            .register_encoded_file_descriptor_set(forebay_proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(forebay_proto::health::DESCRIPTORS)
    };
    let expected = "our own descriptors are valid";
    Routes::new(builder().build_v1().expect(expected)).add_service(builder().build_v1alpha().expect(expected))
});

pub(super) async fn reflect(request: Request) -> Response {
    let Ok(response) = SERVICES.clone().call(request.map(tonic::body::Body::new)).await;
    response.map(Body::new)
}
