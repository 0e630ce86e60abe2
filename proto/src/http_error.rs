//! HTTP errors in place of a gRPC response. They do not come from etcd's API, but from a load balancer or another port.

use tonic::Code;

/// The gRPC code that grpc-go gives an HTTP status.
pub fn code(http_status: u16) -> Code {
    match http_status {
        400 => Code::Internal,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::Unimplemented,
        429 | 502 | 503 | 504 => Code::Unavailable,
        _ => Code::Unknown,
    }
}

/// The HTTP status in the text of an error that tonic's client has made, for a response with or without a body.
pub fn status_in(text: &str) -> Option<u16> {
    let with_body = || text.strip_prefix("protocol error: ")?.rsplit_once(" while receiving response with status: ");
    let without_body = text.strip_prefix("grpc-status header missing, mapped from HTTP status code ");
    let status = without_body.or_else(|| Some(with_body()?.1))?.get(..3)?.parse().ok()?;
    Some(status).filter(|status| *status != 200)
}
