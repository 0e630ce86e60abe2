//! Responses with a fixed body: plain texts, and errors in the formats of the JSON API.

use ::http::{
    HeaderName, HeaderValue, StatusCode,
    header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS},
};
use forebay_proto::NEVER_SENT;
use tonic::{Code, Status};

use super::details;
use crate::{Body, Response};

/// The format of errors in the JSON API, and of `/version`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JsonDialect {
    /// `{"code":3,"message":"..."}`, as in etcd 3.6 and newer.
    #[default]
    Current,
    /// `{"error":"...","code":3,"message":"..."}`, as in etcd 3.5.
    Legacy,
}

/// The response for a path that neither this server nor etcd has.
pub(super) fn not_found() -> Response {
    plain_error(StatusCode::NOT_FOUND, "404 page not found")
}

/// The response to other requests on a port that serves only gRPC.
pub fn only_grpc() -> Response {
    plain_error(StatusCode::UNSUPPORTED_MEDIA_TYPE, "this port serves only gRPC; use one of --listen-client-http-urls")
}

/// An error in the format of Go's HTTP library: one line of text.
pub(super) fn plain_error(status: StatusCode, text: &str) -> Response {
    with_nosniff(with_type(status, "text/plain; charset=utf-8", format!("{text}\n")))
}

/// Tells browsers not to guess another content type.
pub(super) fn with_nosniff(mut response: Response) -> Response {
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub(super) fn with_type(status: StatusCode, content_type: &'static str, body: impl Into<bytes::Bytes>) -> Response {
    let mut response = Response::new(Body::full(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(super) fn empty(status: StatusCode) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

impl JsonDialect {
    /// The response of a call that failed before it sent any data.
    pub(super) fn unary_error(self, status: &Status) -> Response {
        let (code, message) = (status.code() as i32, quoted(status.message()));
        let details = details::field(status.details());
        // Without a gateway, this failure is a refused connection. APISIX ignores the HTTP status when it starts, and
        // would take a body without the word `error` for a working etcd.
        let body = match self == JsonDialect::Legacy || status.message() == NEVER_SENT {
            true => format!(r#"{{"error":{message},"code":{code},"message":{message}{details}}}"#),
            false => format!(r#"{{"code":{code},"message":{message}{details}}}"#),
        };
        let mut response = with_type(http_status(status.code()), "application/json", body);
        set_retry_after(&mut response, status);
        if self == JsonDialect::Current && status.code() == Code::Unauthenticated {
            set(&mut response, WWW_AUTHENTICATE, status.message());
        }
        response
    }

    /// The last line of a stream that failed.
    pub(super) fn error_line(self, status: &Status) -> Vec<u8> {
        let (code, message) = (status.code() as i32, quoted(status.message()));
        let details = details::field(status.details());
        let error = match self {
            JsonDialect::Current => format!(r#"{{"code":{code},"message":{message}{details}}}"#),
            JsonDialect::Legacy => {
                let http = http_status(status.code());
                let reason = quoted(http.canonical_reason().unwrap_or_default());
                let number = http.as_u16();
                // etcd 3.5 has no `code` here, but our earlier releases had.
                format!(
                    r#"{{"code":{code},"grpc_code":{code},"http_code":{number},"message":{message},"http_status":{reason}{details}}}"#
                )
            }
        };
        format!("{{\"error\":{error}}}\n").into_bytes()
    }

    /// The response of a stream that failed before its first message.
    pub(super) fn stream_error(self, status: &Status) -> Response {
        let mut response = with_type(http_status(status.code()), "application/json", self.error_line(status));
        set_retry_after(&mut response, status);
        response
    }
}

/// Sets `Retry-After` if the gRPC status says when to retry.
fn set_retry_after(response: &mut Response, status: &Status) {
    let pushback = status.metadata().get("grpc-retry-pushback-ms").and_then(|value| value.to_str().ok());
    if let Some(milliseconds) = pushback.and_then(|value| value.parse::<u64>().ok()) {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(milliseconds.div_ceil(1000)));
    }
}

fn set(response: &mut Response, name: HeaderName, value: &str) {
    // Some characters are not allowed in a header field. The body has the text anyway.
    if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
        response.headers_mut().insert(name, value);
    }
}

/// A text as a JSON string.
pub(super) fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// The HTTP status for a gRPC code.
fn http_status(code: Code) -> StatusCode {
    let number = match code {
        Code::Ok => 200,
        Code::Cancelled => 499,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::DeadlineExceeded => 504,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::PermissionDenied => 403,
        Code::Unauthenticated => 401,
        Code::ResourceExhausted => 429,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
    };
    StatusCode::from_u16(number).expect("the table holds HTTP statuses")
}

/// The response to a request that was refused before it reached the API.
pub(crate) fn refused(status: &tonic::Status) -> Response {
    JsonDialect::default().unary_error(status)
}

/// The response to an invalid HTTP request, with the text of Go's HTTP server.
pub(crate) fn refused_request(status: StatusCode, fault: &str) -> Response {
    plain_error(status, &format!("{status}: {fault}"))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test]
    async fn only_a_write_that_reached_no_member_has_the_field_error_in_the_current_format() {
        for (text, has_field) in [(NEVER_SENT, true), ("etcdserver: no leader", false)] {
            let body = JsonDialect::Current.unary_error(&Status::unavailable(text)).into_body().collect().await;
            let json: serde_json::Value = serde_json::from_slice(&body.unwrap().to_bytes()).unwrap();
            assert_eq!((json["message"].as_str(), json["error"].as_str()), (Some(text), has_field.then_some(text)));
        }
    }

    #[test]
    fn a_refusal_says_when_to_try_again_in_whole_seconds() {
        let mut status = Status::resource_exhausted("etcdserver: too many requests");
        assert!(!JsonDialect::Current.unary_error(&status).headers().contains_key(RETRY_AFTER));
        status.metadata_mut().insert("grpc-retry-pushback-ms", "1201".parse().expect("metadata"));
        for response in [JsonDialect::Current.unary_error(&status), JsonDialect::Legacy.stream_error(&status)] {
            assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
            assert_eq!(response.headers()[RETRY_AFTER], "2");
        }
    }
}
