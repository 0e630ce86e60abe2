//! OpenTelemetry spans for calls. They show how long each part of a call took, and which call it belongs to in other
//! processes.
//!
//! The caller decides if a call is traced, with W3C Trace Context in its metadata. For calls without it, a sampler
//! decides. A [`TracedApi`] begins the span of each call. [`part`] begins the span of a part of the current call.
//! [`outbound`] begins the span of a call to another process, and adds the trace context to its metadata. Without
//! tracing there is no such layer, and [`part`] only checks a task-local variable.

use std::{
    future::Future,
    pin::Pin,
    task::{Context as TaskContext, Poll, ready},
    time::{Instant, SystemTime},
};

use ::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http_body::{Frame, SizeHint};
use opentelemetry::{
    Context, KeyValue,
    propagation::{Extractor, Injector, TextMapPropagator as _},
    trace::{SpanBuilder, SpanKind, Status, TraceContextExt as _, Tracer as _},
};
use opentelemetry_sdk::{propagation::TraceContextPropagator, trace::SdkTracer};
use tonic::Code;

use crate::{Api, Body, BoxError, Request, Response, Service, grpc};

/// The limits for what a client's call adds to its span. Thousands of spans may wait for the collector.
const NAME_LEN_MAX: usize = 256;
/// W3C Trace Context requires that this much of `tracestate` is passed on.
const TRACE_STATE_LEN_MAX: usize = 512;

tokio::task_local! {
    /// The position of the current call in its trace.
    static PRESENT: TraceContext;
}

/// A span, and the tracer that makes spans within it.
#[derive(Clone)]
struct TraceContext {
    tracer: SdkTracer,
    context: Context,
}

impl TraceContext {
    fn begin(&self, builder: SpanBuilder) -> Span {
        let span = self.tracer.build_with_context(builder, &self.context);
        Span(TraceContext { tracer: self.tracer.clone(), context: self.context.with_span(span) })
    }
}

/// A span that has begun. It ends when it is dropped.
pub struct Span(TraceContext);

impl Span {
    /// Writes the trace context to metadata, so that the called process continues this span.
    fn inject_context(&self, metadata: &mut HeaderMap) {
        TraceContextPropagator::new().inject_context(&self.0.context, &mut Metadata(metadata));
    }

    fn is_recorded(&self) -> bool {
        self.0.context.span().is_recording()
    }

    /// Records a part of this span that began at `began` and ends now.
    pub fn since(&self, name: &'static str, began: Instant) {
        // The start is computed from the measured duration, because the wall clock may have been changed since then.
        let start = SystemTime::now().checked_sub(began.elapsed()).unwrap_or(SystemTime::UNIX_EPOCH);
        drop(self.0.begin(SpanBuilder::from_name(name).with_start_time(start)));
    }

    /// Extends the span until the whole response was sent.
    pub fn until_end(self, response: Response) -> Response {
        CallEnd::of(self).after(response)
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        self.0.context.span().end();
    }
}

/// Begins the span of a part of the current call; `None` if the call is not traced.
pub fn part(name: &'static str) -> Option<Span> {
    PRESENT.try_with(|parent_context| parent_context.begin(SpanBuilder::from_name(name))).ok()
}

/// Begins the span of a call to another process, and adds the trace context to the call's metadata.
pub fn outbound(name: &'static str, metadata: &mut HeaderMap) -> Option<Span> {
    let builder = SpanBuilder::from_name(name).with_kind(SpanKind::Client);
    let span = PRESENT.try_with(|parent_context| parent_context.begin(builder)).ok()?;
    span.inject_context(metadata);
    Some(span)
}

/// An API that makes a span for each call.
pub struct TracedApi {
    api: Api,
    tracer: SdkTracer,
}

impl TracedApi {
    /// Traces the calls of `api` that the tracer's sampler selects.
    pub fn new(api: Api, tracer: SdkTracer) -> TracedApi {
        TracedApi { api, tracer }
    }

    /// Begins the span of a call.
    fn begin(&self, request: &mut Request) -> Span {
        let name = request.uri().path().trim_start_matches('/');
        let name = name[..name.floor_char_boundary(NAME_LEN_MAX)].to_owned();
        if request.headers().get("tracestate").is_some_and(|state| state.len() > TRACE_STATE_LEN_MAX) {
            request.headers_mut().remove("tracestate");
        }
        let mut attributes = vec![KeyValue::new("rpc.system", "grpc")];
        if let Some((service, method)) = name.split_once('/') {
            let [service, method] = [service, method].map(str::to_owned);
            attributes.extend([KeyValue::new("rpc.service", service), KeyValue::new("rpc.method", method)]);
        }
        let context =
            TraceContextPropagator::new().extract_with_context(&Context::new(), &Metadata(request.headers_mut()));
        let builder = SpanBuilder::from_name(name).with_kind(SpanKind::Server).with_attributes(attributes);
        let span = TraceContext { tracer: self.tracer.clone(), context }.begin(builder);
        // The trace context is also written if the call is not traced, so that the next process does not decide again.
        span.inject_context(request.headers_mut());
        span
    }
}

impl Service for TracedApi {
    fn call(&self, mut request: Request) -> BoxFuture<'_, Response> {
        let span = self.begin(&mut request);
        if !span.is_recorded() {
            return self.api.call(request);
        }
        let answer = within(span.0.clone(), async move { self.api.call(request).await });
        let ending = CallEnd::of(span);
        async move { ending.after(answer.await) }.boxed()
    }
}

fn within<F: Future>(parent_context: TraceContext, future: F) -> impl Future<Output = F::Output> {
    PRESENT.scope(parent_context, future)
}

/// The end of a call. It has the status, or `Cancelled` if the client went away.
struct CallEnd {
    span: Span,
    code: Code,
}

impl CallEnd {
    fn of(span: Span) -> CallEnd {
        CallEnd { span, code: Code::Cancelled }
    }

    /// Ends the call when the whole response was sent.
    fn after(mut self, response: Response) -> Response {
        if let Some(code) = grpc::code(response.headers()) {
            self.code = code;
            return response;
        }
        response.map(|inner| Body::new(TracedBody { inner, ending: Some(self) }))
    }
}

impl Drop for CallEnd {
    fn drop(&mut self) {
        let context = &self.span.0.context;
        context.span().set_attribute(KeyValue::new("rpc.grpc.status_code", self.code as i64));
        if is_servers_fault(self.code) {
            context.span().set_status(Status::error(self.code.description()));
        }
    }
}

/// The codes that OpenTelemetry's conventions treat as errors of the server. Other codes may be mistakes of the client.
fn is_servers_fault(code: Code) -> bool {
    use Code::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
    matches!(code, Unknown | DeadlineExceeded | Unimplemented | Internal | Unavailable | DataLoss)
}

/// The body of a traced response.
struct TracedBody {
    inner: Body,
    /// Dropped with the trailers, because the body itself may be kept for much longer.
    ending: Option<CallEnd>,
}

impl http_body::Body for TracedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut TaskContext<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(trailers) = frame.trailers_ref()
            && let Some(mut ending) = self.ending.take()
        {
            ending.code = grpc::code(trailers).unwrap_or(Code::Unknown);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Lets OpenTelemetry read and write metadata.
struct Metadata<'m>(&'m mut HeaderMap);

impl Extractor for Metadata<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}

impl Injector for Metadata<'_> {
    fn set(&mut self, key: &str, value: String) {
        let (Ok(name), Ok(value)) = (HeaderName::try_from(key), HeaderValue::try_from(value)) else { return };
        // A trace without state has no such field, so an empty one is removed.
        if value.is_empty() { drop(self.0.remove(name)) } else { drop(self.0.insert(name, value)) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http_body_util::BodyExt as _;
    use opentelemetry::trace::{SpanId, TracerProvider as _};
    use opentelemetry_sdk::{
        error::OTelSdkResult,
        trace::{Sampler, SdkTracerProvider, SpanData, SpanExporter},
    };
    use parking_lot::Mutex;

    use super::*;
    use crate::grpc;
    use forebay_proto::etcdserverpb::PutResponse;

    /// The spans that have ended, in order.
    #[derive(Clone, Debug, Default)]
    struct SpanRecorder(Arc<Mutex<Vec<SpanData>>>);

    impl SpanExporter for SpanRecorder {
        async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
            self.0.lock().extend(batch);
            Ok(())
        }
    }

    fn tracer(fraction: f64) -> (SdkTracer, SpanRecorder) {
        let ended = SpanRecorder::default();
        let sampler = Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(fraction)));
        let provider = SdkTracerProvider::builder().with_simple_exporter(ended.clone()).with_sampler(sampler).build();
        (provider.tracer("test"), ended)
    }

    /// An API with one part, which records the metadata that it gets.
    #[derive(Clone, Default)]
    struct ServiceWithChildSpans(Arc<Mutex<HeaderMap>>);

    impl Service for ServiceWithChildSpans {
        fn call(&self, request: Request) -> BoxFuture<'static, Response> {
            let seen = self.0.clone();
            async move {
                let began = Instant::now();
                let part = part("raft");
                if let Some(part) = &part {
                    part.since("apply", began);
                }
                drop(part);
                *seen.lock() = request.headers().clone();
                grpc::reply_message(&PutResponse::default())
            }
            .boxed()
        }
    }

    const GIVEN: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    /// Makes a call. Returns the spans that have ended, and the metadata that the API got.
    async fn call(fraction: f64, traceparent: Option<&str>) -> (Vec<SpanData>, HeaderMap) {
        let (tracer, ended) = tracer(fraction);
        let inner = ServiceWithChildSpans::default();
        let api = Api::new(TracedApi::new(Api::new(inner.clone()), tracer));
        let mut request = ::http::Request::post("/etcdserverpb.KV/Put");
        if let Some(value) = traceparent {
            request = request.header("traceparent", value);
        }
        let response = api.call(request.body(Body::empty()).unwrap()).await;
        response.into_body().collect().await.unwrap();
        let spans = ended.0.lock().clone();
        let seen = inner.0.lock().clone();
        (spans, seen)
    }

    #[tokio::test]
    async fn a_call_and_its_parts_are_spans_of_the_clients_trace() {
        let (spans, passed_on) = call(0.0, Some(GIVEN)).await;
        let [apply, raft, call] = &spans[..] else { panic!("{spans:?}") };
        assert_eq!([&apply.name, &raft.name, &call.name], ["apply", "raft", "etcdserverpb.KV/Put"]);
        assert_eq!(call.parent_span_id, SpanId::from_hex("b7ad6b7169203331").unwrap());
        assert_eq!(raft.parent_span_id, call.span_context.span_id());
        assert_eq!(apply.parent_span_id, raft.span_context.span_id());
        for span in &spans {
            assert_eq!(span.span_context.trace_id().to_string(), "0af7651916cd43dd8448eb211c80319c");
        }
        assert!(call.attributes.contains(&KeyValue::new("rpc.grpc.status_code", 0_i64)), "{:?}", call.attributes);
        let told = format!("00-0af7651916cd43dd8448eb211c80319c-{}-01", call.span_context.span_id());
        assert_eq!(passed_on["traceparent"], told);
        assert!(!passed_on.contains_key("tracestate"));
    }

    #[test]
    fn a_span_keeps_neither_a_long_path_nor_a_long_trace_state() {
        let (tracer, ended) = tracer(1.0);
        let api = TracedApi::new(Api::new(ServiceWithChildSpans::default()), tracer);
        let states = ["a=1".to_owned(), ["a", "b", "c"].map(|key| format!("{key}={}", "x".repeat(200))).join(",")];
        for state in &states {
            let request = ::http::Request::post("/x".repeat(8000)).header("traceparent", GIVEN);
            drop(api.begin(&mut request.header("tracestate", state).body(Body::empty()).unwrap()));
        }
        let kept = |span: &SpanData| (span.name.len(), span.span_context.trace_state().header());
        let kept: Vec<_> = ended.0.lock().iter().map(kept).collect();
        assert_eq!(kept, [(NAME_LEN_MAX, "a=1".to_owned()), (NAME_LEN_MAX, String::new())]);
    }

    #[tokio::test]
    async fn a_call_that_the_client_does_not_sample_is_not_traced_here_or_upstream() {
        let (spans, passed_on) = call(1.0, Some(&GIVEN.replace("-01", "-00"))).await;
        assert!(spans.is_empty(), "{spans:?}");
        let told = passed_on["traceparent"].to_str().unwrap();
        assert!(told.starts_with("00-0af7651916cd43dd8448eb211c80319c-") && told.ends_with("-00"), "{told}");
    }

    #[tokio::test]
    async fn a_malformed_trace_context_is_ignored() {
        for given in
            ["", "00-0af7651916cd43dd8448eb211c80319c", "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"]
        {
            let (spans, _) = call(1.0, Some(given)).await;
            assert_eq!(spans.last().map(|call| call.parent_span_id), Some(SpanId::INVALID), "{given}");
        }
    }

    #[tokio::test]
    async fn without_a_trace_context_the_sampler_decides() {
        assert_eq!(call(1.0, None).await.0.len(), 3);
        let (none, passed_on) = call(0.0, None).await;
        assert!(none.is_empty(), "{none:?}");
        assert!(passed_on["traceparent"].to_str().unwrap().ends_with("-00"), "{passed_on:?}");
    }

    #[tokio::test]
    async fn a_dropped_call_ends_its_span_as_cancelled() {
        for has_response in [false, true] {
            let (tracer, ended) = tracer(1.0);
            let api = TracedApi::new(Api::new(ServiceWithChildSpans::default()), tracer);
            let response = api.call(::http::Request::post("/etcdserverpb.KV/Put").body(Body::empty()).unwrap());
            match has_response {
                true => drop(response.await),
                false => drop(response),
            }
            let spans = ended.0.lock().clone();
            let call = spans.last().expect("it ended");
            assert!(
                call.attributes.contains(&KeyValue::new("rpc.grpc.status_code", Code::Cancelled as i64)),
                "{call:?}"
            );
        }
    }

    #[test]
    fn no_child_span_starts_outside_a_traced_call() {
        assert!(part("raft").is_none());
        let mut metadata = HeaderMap::new();
        assert!(outbound("upstream", &mut metadata).is_none());
        assert!(metadata.is_empty());
    }
}
