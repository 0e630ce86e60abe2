//! Ends a streamed response at an event in the gateway.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use forebay_edge::{Body, BoxError, Response};
use futures::future::BoxFuture;
use http_body::{Frame, SizeHint};

use crate::request::call::CallFailure;

/// Lets a response pass until `failure` resolves, and then ends it with that.
pub(crate) fn interrupt(response: Response, failure: BoxFuture<'static, CallFailure>) -> Box<Response> {
    response.map(|inner| Body::new(InterruptedBody { inner, failure })).into()
}

struct InterruptedBody {
    inner: Body,
    failure: BoxFuture<'static, CallFailure>,
}

impl http_body::Body for InterruptedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        // Check this first. Otherwise, a busy stream might never end.
        if let Poll::Ready(failure) = self.failure.as_mut().poll(cx) {
            return Poll::Ready(Some(Err(failure.into())));
        }
        Pin::new(&mut self.inner).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
