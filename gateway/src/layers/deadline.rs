//! Ends a call at its caller's deadline.
//!
//! The upstream knows the deadline too. But if the gateway ends the call itself, `error_mapping` can choose a status
//! that is safe for an interrupted mutation.

use futures::FutureExt as _;
use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use forebay_edge::{Body, BoxError, Response};
use http_body::{Frame, SizeHint};
use tokio::time::{self, Instant, Sleep};

use crate::request::call::{Call, CallFailure, Handler};

/// Layer that ends calls at their deadline.
#[derive(Debug)]
pub(crate) struct DeadlineLayer<S> {
    inner: S,
}

impl<S> DeadlineLayer<S> {
    /// Bounds the calls of `inner`.
    pub(crate) fn new(inner: S) -> DeadlineLayer<S> {
        DeadlineLayer { inner }
    }
}

impl<S: Handler> Handler for DeadlineLayer<S> {
    async fn handle(&self, call: Box<Call>) -> Result<Box<Response>, CallFailure> {
        let Some(deadline) = call.deadline else { return self.inner.handle(call).boxed().await };
        let response = match time::timeout_at(deadline, self.inner.handle(call).boxed()).await {
            Ok(answered) => answered.map_err(|failure| failure.or_timeout(deadline))?,
            Err(_elapsed) => return Err(CallFailure::DeadlineExceeded),
        };
        if http_body::Body::is_end_stream(response.body()) || response.body().whole().is_some() {
            return Ok(response);
        }
        Ok(response.map(|inner| Body::new(TimedBody { inner, deadline, sleep: None })).into())
    }
}

/// Response body that fails at the deadline.
struct TimedBody {
    inner: Body,
    deadline: Instant,
    /// Created at the first wait. Most unary bodies never wait.
    sleep: Option<Pin<Box<Sleep>>>,
}

impl http_body::Body for TimedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        let deadline = this.deadline;
        let frame = Pin::new(&mut this.inner).poll_frame(cx);
        if frame.is_ready() {
            return frame.map_err(|error| CallFailure::from_body(error).or_timeout(deadline).into());
        }
        let sleep = this.sleep.get_or_insert_with(|| Box::pin(time::sleep_until(deadline)));
        sleep.as_mut().poll(cx).map(|()| Some(Err(CallFailure::DeadlineExceeded.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
