//! Builds the stack of layers through which a request passes in the gateway. The first layer is the outermost one.
//!
//! To follow a request, read the `handle` of each layer. Skip a layer if the condition of its `only_if` does not hold.

use forebay_edge::{Api, Request, Response, Service, grpc};
use forebay_proto::methods::Rpc;
use futures::{FutureExt as _, future::BoxFuture};
use tower::{ServiceBuilder, layer::layer_fn};

use crate::{
    admission::{Admission, AdmitLayer, PagedListLayer, QuotaLayer, SeatLayer},
    config::Config,
    layers::{
        DeadlineLayer, DrainLayer, DrainSwitch, ErrorMappingLayer, HealthLayer, LeaseKeepAliveLayer, LoopGuardLayer,
        MemberListLayer, MetricsLayer, ReadBarrierLayer,
    },
    metrics::Metrics,
    mirror::{ActiveMirror, MirrorLayer},
    monotonic_reads::{MonotonicReadLayer, RevisionTracker},
    registration::ClientUrls,
    request::call::{Call, CallFailure, Handler, SkippableLayer, route},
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
        .map(|mirror| ActiveMirror::start(mirror, &upstream, config.max_message_bytes, &metrics.mirror));
    let mirror_view = mirror.as_ref().map(|mirror| mirror.mirror_view());
    let tracker = mirror.as_ref().map_or_else(RevisionTracker::without_mirror, |mirror| mirror.tracker.clone());
    let is_remote_upstream = matches!(upstream, Upstream::Remote(_));
    let (has_mirror, lists_in_pages) = (mirror.is_some(), config.admission.lists_in_pages);

    let is = |rpc: Rpc| move |call: &Call| call.method.rpc == rpc;
    let changes_local_state = |call: &Call| call.method.rpc.changes_local_state();
    let may_be_mirrored = move |call: &Call| {
        has_mirror
            && matches!(
                call.method.rpc,
                Rpc::Range | Rpc::RangeStream | Rpc::Watch | Rpc::LeaseKeepAlive | Rpc::Compact
            )
    };
    // The responses of a single member in this process are always in order.
    let may_be_stale = move |_: &Call| has_mirror || is_remote_upstream;
    let asks_for_health = |call: &Call| matches!(call.method.rpc, Rpc::HealthCheck | Rpc::HealthWatch);
    let may_be_paged = move |call: &Call| lists_in_pages && call.method.rpc == Rpc::Range;

    let stack = ServiceBuilder::new()
        // Counts each call with the status that the client gets, when the call really ends.
        .layer(layer_fn(|inner| MetricsLayer::new(inner, metrics.clone())))
        // Turns failures of the layers below into statuses that are safe for clients.
        .layer(layer_fn(|inner| ErrorMappingLayer::new(inner, metrics.clone())))
        // During a shutdown: ends watches, keep-alives and waits for locks, and lets other calls finish.
        .layer(layer_fn(|inner| DrainLayer::new(inner, draining.clone())))
        // Refuses calls that go in circles between gateways.
        .layer(layer_fn(|inner| LoopGuardLayer::new(inner, config.id, is_remote_upstream)))
        // Ends a call at its deadline, so that `ErrorMappingLayer` can choose the status of an interrupted write.
        .layer(layer_fn(DeadlineLayer::new))
        // Holds back the response to a login, or to a change of auth or members, until all members have applied it.
        .layer(layer_fn(|inner| only_if(changes_local_state, ReadBarrierLayer::new(inner, upstream.clone()))))
        // Finds out who asks for what, applies limits, and settles the cost when the response has passed.
        .layer(layer_fn(|inner| AdmitLayer::new(inner, admission.clone(), upstream.clone(), config.max_message_bytes)))
        // Keeps each prefix within its quota.
        .layer(layer_fn(|inner| {
            only_if(may_exceed_quota, QuotaLayer::new(inner, admission.clone(), upstream.clone(), mirror_view.clone()))
        }))
        // Keeps clients that follow the member list behind the gateways.
        .layer(layer_fn(|inner| {
            only_if(is(Rpc::MemberList), MemberListLayer::new(inner, client_urls.clone(), config.hides_member_urls))
        }))
        // Tells clients that check health about all endpoints together.
        .layer(layer_fn(|inner| only_if(asks_for_health, HealthLayer::new(inner, upstream.clone()))))
        // Keeps a client's keep-alive stream open when the upstream stream behind it breaks.
        .layer(layer_fn(|inner| only_if(is(Rpc::LeaseKeepAlive), LeaseKeepAliveLayer::new(inner, mirror_view.clone()))))
        // Answers ranges and watches from the mirror, if the upstream allows them to the caller. Shares lease renewals.
        .layer(layer_fn(|inner| only_if(may_be_mirrored, MirrorLayer::new(inner, mirror.clone()))))
        // Notes the revision of each forwarded response, so that no client sees an older state than before.
        .layer(layer_fn(|inner| only_if(may_be_stale, MonotonicReadLayer::new(inner, tracker.clone()))))
        // Reads large lists in pages, and shares one response between equal lists.
        .layer(layer_fn(|inner| only_if(may_be_paged, PagedListLayer::new(inner, admission, upstream.clone()))))
        // Gives requests that keep the upstream busy a seat, in fair order.
        .layer(layer_fn(|inner| SeatLayer::new(inner, admission.clone(), upstream.clone())))
        // Chooses an endpoint, and forwards bytes in both directions. Retries only if that cannot repeat a write.
        .service(upstream.clone());
    Api::new(Stack(stack))
}

/// Returns true if the call puts keys and the policy has quotas.
fn may_exceed_quota(call: &Call) -> bool {
    call.admitted.as_ref().is_some_and(|admitted| {
        let has_puts = admitted.summary.as_ref().is_some_and(|summary| !summary.puts.is_empty());
        has_puts && !admitted.policy.policy.quotas.is_empty()
    })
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

/// Gives `layer` the calls that meet the condition. All others go straight to the layer below it.
fn only_if<C, L>(condition: C, layer: L) -> ConditionalLayer<C, L> {
    ConditionalLayer { condition, layer }
}

struct ConditionalLayer<C, L> {
    condition: C,
    layer: L,
}

impl<C: Fn(&Call) -> bool + Send + Sync + 'static, L: SkippableLayer> Handler for ConditionalLayer<C, L> {
    fn handle(&self, call: Box<Call>) -> impl Future<Output = Result<Box<Response>, CallFailure>> + Send {
        if (self.condition)(&call) {
            self.layer.handle(call).left_future()
        } else {
            self.layer.inner().handle(call).right_future()
        }
    }
}
