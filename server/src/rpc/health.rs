//! The standard gRPC health service. It knows one service, the member as a whole, under the empty name.

use std::pin::Pin;

use forebay_edge::{Body, Request, Response, grpc};
use forebay_proto::health::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus};
use futures::{Stream, StreamExt as _, stream};
use tonic::Status;

use crate::member::Member;

pub(super) async fn check(member: &Member, request: Request) -> Result<Response, Status> {
    let (_, check) = grpc::unary::<HealthCheckRequest>(request, member.config().max_message_bytes()).await?;
    if !check.service.is_empty() {
        return Err(Status::not_found("unknown service"));
    }
    Ok(grpc::reply_message(&state(*member.serving().borrow())))
}

fn state(serves: bool) -> HealthCheckResponse {
    response(if serves { ServingStatus::Serving } else { ServingStatus::NotServing })
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

/// Streams the current state, and the new state at each change, until the member begins to stop.
pub(super) async fn watch(member: &Member, request: Request) -> Result<Response, Status> {
    let (_, check) = grpc::unary::<HealthCheckRequest>(request, member.config().max_message_bytes()).await?;
    let mut serving = member.serving();
    serving.mark_changed();
    let states = stream::unfold(Some((member.clone(), serving)), move |watched| {
        let is_known = check.service.is_empty();
        async move {
            let (member, mut serving) = watched?;
            let goes_on = tokio::select! {
                changed = serving.changed() => changed.is_ok(),
                () = member.draining() => false,
            };
            let serves = goes_on && *serving.borrow_and_update();
            let now = if is_known { state(serves) } else { response(ServingStatus::ServiceUnknown) };
            Some((now, goes_on.then_some((member, serving))))
        }
    });
    let states: Pin<Box<dyn Stream<Item = HealthCheckResponse> + Send>> = Box::pin(states);
    Ok(grpc::respond(Body::grpc_stream(states.map(|state| Ok(grpc::encode(&state))))))
}
