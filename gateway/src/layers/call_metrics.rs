//! Counts calls when they really end. For a stream, this is long after the response head.

use std::{
    ops::Deref,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use forebay_edge::{Body, BoxError, Response, grpc};
use http_body::{Frame, SizeHint};
use tokio::time::Instant;
use tonic::Code;

use crate::{
    metrics::{MetricHandles, Metrics},
    request::call::{Call, CallFailure, Handler},
};
use forebay_proto::methods::{Method, Shape};

/// Layer that counts calls. It is above `error_mapping`, so it counts the statuses that clients get.
#[derive(Debug)]
pub(crate) struct MetricsLayer<S> {
    inner: S,
    metrics: Metrics,
}

impl<S> MetricsLayer<S> {
    /// Counts the calls of `inner`.
    pub(crate) fn new(inner: S, metrics: Metrics) -> MetricsLayer<S> {
        MetricsLayer { inner, metrics }
    }
}

impl<S: Handler> Handler for MetricsLayer<S> {
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let mut record = CallRecord::begin(&call, &*self.metrics);
        let response = self.inner.handle(call).await?;
        if let Some((_, trailers)) = response.body().whole() {
            record.code = grpc::code(trailers).unwrap_or(Code::Unknown);
            return Ok(response);
        }
        if let Some(code) = grpc::code(response.headers()) {
            record.code = code;
            return Ok(response);
        }
        let record = Some(record.into_owned(self.metrics.clone()));
        Ok(response.map(|inner| Body::new(ObservedBody { inner, record })).into())
    }
}

/// One call. It is counted when this value is dropped, however the call ends.
struct CallRecord<M: Deref<Target = MetricHandles>> {
    method: &'static Method,
    /// `None` if another record counts the call.
    metrics: Option<M>,
    began: Instant,
    /// CANCELLED until a status is seen, because without one the client has disconnected.
    code: Code,
}

impl<M: Deref<Target = MetricHandles>> CallRecord<M> {
    fn begin(call: &Call, metrics: M) -> CallRecord<M> {
        metrics.began();
        CallRecord { method: call.method, metrics: Some(metrics), began: call.arrived_at, code: Code::Cancelled }
    }
}

impl CallRecord<&MetricHandles> {
    /// Moves the record to a response body, which outlives the layer's future.
    fn into_owned(mut self, metrics: Metrics) -> CallRecord<Metrics> {
        self.metrics = None;
        CallRecord { method: self.method, metrics: Some(metrics), began: self.began, code: self.code }
    }
}

impl<M: Deref<Target = MetricHandles>> Drop for CallRecord<M> {
    fn drop(&mut self) {
        let Some(metrics) = &self.metrics else { return };
        let unary = (self.method.shape == Shape::Unary).then(|| self.began.elapsed());
        metrics.ended(self.method, self.code, unary);
    }
}

struct ObservedBody {
    inner: Body,
    /// Taken when the trailers pass, because the body may be dropped much later.
    record: Option<CallRecord<Metrics>>,
}

impl http_body::Body for ObservedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(code) = frame.trailers_ref().and_then(grpc::code)
            && let Some(mut record) = self.record.take()
        {
            record.code = code;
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
