//! Passes the upstream's responses of a Watch stream on, and inserts the gateway's refusals between them.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use forebay_edge::{Body, BoxError, Response, grpc};
use futures::future::BoxFuture;
use http_body::Frame;

use super::WatchSession;
use crate::{
    admission::settle::AdmittedCall, request::call::CallFailure, response::watch_scanner::WatchResponseScanner,
};

impl WatchSession {
    /// Returns the body of the response to the client.
    pub(super) fn responses(
        self: &Arc<WatchSession>,
        upstream: UpstreamResponses,
        admitted_call: Box<AdmittedCall>,
    ) -> Body {
        let session = Arc::clone(self);
        let (scanner, piece) = (WatchResponseScanner::default(), Bytes::new());
        Body::new(WatchResponseBody { session, upstream, scanner, piece, fragmented: false, admitted_call })
    }
}

/// The source of the upstream's responses.
pub(super) enum UpstreamResponses {
    /// The upstream has not responded yet, but the gateway had to send a response of its own.
    Opening(BoxFuture<'static, Result<Box<Response>, CallFailure>>),
    Open(Body),
    Ended,
}

struct WatchResponseBody {
    session: Arc<WatchSession>,
    upstream: UpstreamResponses,
    scanner: WatchResponseScanner,
    /// Data that was received and not passed on yet.
    piece: Bytes,
    /// True if the next message continues the same revision.
    fragmented: bool,
    admitted_call: Box<AdmittedCall>,
}

impl WatchResponseBody {
    /// Waits for the next frame of the upstream's response.
    fn poll_upstream(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        loop {
            match &mut self.upstream {
                UpstreamResponses::Opening(opening) => match ready!(opening.as_mut().poll(cx)) {
                    Ok(response) => {
                        let (head, body) = response.into_parts();
                        self.upstream = UpstreamResponses::Open(body);
                        if grpc::code(&head.headers).is_some() {
                            self.upstream = UpstreamResponses::Ended;
                            return Poll::Ready(Some(Ok(Frame::trailers(head.headers))));
                        }
                    }
                    Err(failure) => {
                        self.upstream = UpstreamResponses::Ended;
                        return Poll::Ready(Some(Err(failure.into())));
                    }
                },
                UpstreamResponses::Open(body) => return http_body::Body::poll_frame(Pin::new(body), cx),
                UpstreamResponses::Ended => return Poll::Ready(None),
            }
        }
    }

    /// Takes the data that must be passed on before the gateway's own response.
    fn take(&mut self) -> Bytes {
        let mut taken = 0;
        while taken < self.piece.len() {
            let (read, message) = self.scanner.read(&self.piece[taken..]);
            taken += read;
            if let Some(message) = message {
                self.fragmented = message.fragment;
                self.session.on_upstream_message(message);
                if !self.fragmented && self.session.has_own_response() {
                    break;
                }
            }
        }
        self.piece.split_to(taken)
    }
}

impl http_body::Body for WatchResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        this.session.reader.register(cx.waker());
        if this.scanner.is_at_message_boundary()
            && !this.fragmented
            && let Some(answer) = this.session.take_own_response()
        {
            return Poll::Ready(Some(Ok(Frame::data(answer))));
        }
        if this.piece.is_empty() {
            match ready!(this.poll_upstream(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => this.piece = data,
                    Err(frame) => {
                        if let Some(trailers) = frame.trailers_ref() {
                            this.admitted_call.trailers(trailers);
                        }
                        return Poll::Ready(Some(Ok(frame)));
                    }
                },
                Some(Err(error)) => {
                    this.admitted_call.record_body_error(&error);
                    return Poll::Ready(Some(Err(error)));
                }
                None => return Poll::Ready(None),
            }
        }
        let data = this.take();
        this.admitted_call.count_data(&data);
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        matches!(&self.upstream, UpstreamResponses::Ended)
    }
}
