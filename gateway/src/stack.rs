//! Builds the stack of layers through which a request passes in the gateway. The first layer is the outermost one.

use forebay_edge::{Api, Request, Response, Service, grpc};
use futures::future::BoxFuture;
use tower::{ServiceBuilder, layer::layer_fn};

use crate::{
    admission::{Admission, AdmitLayer, PagedListLayer, QuotaLayer, SeatLayer},
    config::Config,
    layers::{
        DeadlineLayer, DrainLayer, DrainSwitch, ErrorMappingLayer, KeepAliveLayer, LoopGuardLayer, MemberListLayer,
        MetricsLayer,
    },
    metrics::Metrics,
    mirror::{self, MirrorLayer},
    registration::ClientUrls,
    request::call::{Handler, route},
    upstream::Upstream,
};

/// Builds the stack. Its last service is the upstream.
pub(crate) fn build(
    config: &Config,
    upstream: Upstream,
    admission: &Admission,
    metrics: Metrics,
    draining: DrainSwitch,
    client_urls: &ClientUrls,
) -> Api {
    let mirror = config
        .mirror
        .as_ref()
        .map(|mirror| mirror::ActiveMirror::new(mirror, &upstream, config.max_message_bytes, &metrics.mirror));
    let mirror_view = mirror.as_ref().map(|mirror| mirror.mirror_view());
    let is_remote_upstream = matches!(upstream, Upstream::Remote(_));
    let stack = ServiceBuilder::new()
        // Counts each call with the status that the client gets, when the call really ends.
        .layer(layer_fn(|inner| MetricsLayer::new(inner, metrics.clone())))
        // Turns failures of the layers below into statuses that are safe for clients.
        .layer(layer_fn(|inner| ErrorMappingLayer::new(inner, metrics.clone())))
        // During a shutdown: accepts no new calls, lets unary calls finish, and ends streams.
        .layer(layer_fn(|inner| DrainLayer::new(inner, draining.clone())))
        // Refuses calls that go in circles between gateways.
        .layer(layer_fn(|inner| LoopGuardLayer::new(inner, config.id, config.max_hops, is_remote_upstream)))
        // Ends a call at its deadline, so that `ErrorMappingLayer` can choose the status of an interrupted write.
        .layer(layer_fn(DeadlineLayer::new))
        // Finds out who asks for what, applies limits, and settles the cost when the response has passed.
        .layer(layer_fn(|inner| AdmitLayer::new(inner, admission.clone(), config.max_message_bytes)))
        // Keeps each prefix within its quota.
        .layer(layer_fn(|inner| QuotaLayer::new(inner, admission.clone(), mirror_view.clone())))
        // Keeps clients that follow the member list behind the gateways.
        .layer(layer_fn(|inner| MemberListLayer::new(inner, client_urls.clone())))
        // Keeps a client's keep-alive stream open when the upstream stream behind it breaks.
        .layer(layer_fn(|inner| KeepAliveLayer::new(inner, mirror_view.clone())))
        // Answers ranges and watches from the mirror, if the upstream allows them to the caller.
        .layer(layer_fn(|inner| MirrorLayer::new(inner, mirror.clone(), !is_remote_upstream)))
        // Reads large lists in pages, and shares one response between equal lists.
        .layer(layer_fn(|inner| PagedListLayer::new(inner, admission, config.admission.lists_in_pages)))
        // Gives requests that keep the upstream busy a seat, in fair order.
        .layer(layer_fn(|inner| SeatLayer::new(inner, admission.clone())))
        // Chooses an endpoint, and forwards bytes in both directions. Retries only if that cannot repeat a write.
        .service(upstream);
    Api::new(Stack(stack))
}

/// The stack as an API. A request is routed first, and only one with a valid path enters the stack.
struct Stack<H>(H);

impl<H: Handler> Service for Stack<H> {
    fn call(&self, request: Request) -> BoxFuture<'_, Response> {
        let call = match route(request) {
            Ok(call) => call,
            Err(status) => return Box::pin(std::future::ready(grpc::refuse(status))),
        };
        Box::pin(async move {
            match self.0.handle(call).await {
                Ok(response) => *response,
                Err(failure) => unreachable!("ErrorMappingLayer turns every failure into a response: {failure}"),
            }
        })
    }
}
