//! Frames responses as grpc-go does, for clients that depend on it.
//!
//! Erlang's eetcd decodes one message for each DATA frame, so it would fall behind on a watch whose messages share
//! frames. It also expects a status text in all trailers, and no response head from Observe before there is a leader.
//! This framing takes more CPU time. So only calls with eetcd's content type get it, which few other clients send.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, header::CONTENT_TYPE};
use http_body::Frame;
use http_body_util::BodyExt as _;

use super::{MESSAGE, MessageScanner, delayed_head, field};
use crate::{Api, Body, BoxError, Request, Response};

const OBSERVE: &str = "/v3electionpb.Election/Observe";

/// Calls `api`, and frames the response as grpc-go does if the client may need that.
pub fn call_with_go_framing(api: &Api, request: Request) -> BoxFuture<'_, Response> {
    if field(request.headers(), &CONTENT_TYPE).is_none_or(|given| given != "application/grpc+proto") {
        return delayed_head::call(api, request);
    }
    let delays_head = request.uri().path() == OBSERVE;
    Box::pin(async move {
        let (head, mut body) = delayed_head::call(api, request).await.into_parts();
        // A body that is ready has one message. It stays as it is, so that the listener still counts its memory.
        if body.edit_trailers_if_ready(add_status_text) {
            return Response::from_parts(head, body);
        }
        let first = if delays_head { body.frame().await } else { None };
        let body =
            MessagePerFrame { body: body.put_back(first), rest: Bytes::new(), scanner: MessageScanner::default() };
        Response::from_parts(head, Body::new(body))
    })
}

fn add_status_text(trailers: &mut HeaderMap) {
    trailers.entry(MESSAGE).or_insert(HeaderValue::from_static(""));
}

struct MessagePerFrame {
    body: Body,
    /// Data of `body` that is not sent yet.
    rest: Bytes,
    scanner: MessageScanner,
}

impl http_body::Body for MessagePerFrame {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let MessagePerFrame { body, rest, scanner } = &mut *self;
        if rest.is_empty() {
            let Some(mut frame) = ready!(Pin::new(body).poll_frame(cx)).transpose()? else { return Poll::Ready(None) };
            frame.trailers_mut().into_iter().for_each(add_status_text);
            match frame.into_data() {
                Ok(data) => *rest = data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        let len = scanner.read_to_end_of_message(rest);
        // An idle stream must not keep the buffer and its memory permit, as an empty slice of it would.
        let data = if len == rest.len() { std::mem::take(rest) } else { rest.split_to(len) };
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, stream};

    use super::*;
    use crate::{
        Service,
        grpc::{framed, reply, respond},
    };

    struct Answering(fn() -> Response);

    impl Service for Answering {
        fn call(&self, _: Request) -> BoxFuture<'_, Response> {
            Box::pin(async { self.0() })
        }
    }

    /// Returns the length of each piece of data and the fields of the trailers; `None` if the response does not begin.
    fn frames(content_type: &str, path: &str, answer: fn() -> Response) -> Option<String> {
        let api = Api::new(Answering(answer));
        let request = http::Request::post(path).header(CONTENT_TYPE, content_type).body(Body::empty()).unwrap();
        let mut body = call_with_go_framing(&api, request).now_or_never()?.into_body();
        let frames =
            std::iter::from_fn(|| body.frame().now_or_never()?).map(|frame| match frame.unwrap().into_data() {
                Ok(data) => data.len().to_string(),
                Err(trailers) => format!("{:?}", trailers.into_trailers().unwrap()),
            });
        Some(frames.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn only_eetcds_calls_get_one_message_in_each_frame_and_a_status_text() {
        const OK: &str = r#"{"grpc-status": "0", "grpc-message": ""}"#;
        let streamed = || {
            let mut all = Bytes::from([framed(b"abc"), framed(b""), framed(b"de"), framed(b"f")].concat());
            // The first piece ends within a prefix.
            respond(Body::grpc_stream(stream::iter([Ok(all.split_to(15)), Ok(all)])))
        };
        for path in ["/watch", OBSERVE] {
            assert_eq!(frames("application/grpc+proto", path, streamed), Some(format!("8 5 2 5 6 {OK}")));
            assert_eq!(frames("application/grpc", path, streamed).unwrap(), r#"15 11 {"grpc-status": "0"}"#);
        }
        assert_eq!(frames("application/grpc+proto", "/put", || reply(framed(b"a"))), Some(format!("6 {OK}")));
    }

    #[test]
    fn observe_has_no_response_head_before_its_first_message() {
        let silent = || respond(Body::grpc_stream(stream::pending()));
        let begun = ["/watch", OBSERVE].map(|path| frames("application/grpc+proto", path, silent).is_some());
        assert_eq!(begun, [true, false]);
    }
}
