//! Builds the head of a request to the upstream from the head that the client sent.

use std::time::Duration;

use forebay_edge::grpc;
use http::{
    HeaderValue, Uri,
    header::{CONTENT_LENGTH, HOST, TE},
    request,
};
use tokio::time::Instant;

use crate::{request::call::OwnStream, upstream::Address};

/// Builds the request head for the upstream, with the client's metadata, the endpoint's address and the remaining time.
pub(super) fn outbound(head: &request::Parts, address: &Address, deadline: Option<Instant>) -> http::Request<()> {
    let mut outbound = http::Request::new(());
    *outbound.method_mut() = http::Method::POST;
    *outbound.version_mut() = http::Version::HTTP_2;
    let mut uri = http::uri::Parts::default();
    uri.scheme = Some(address.scheme.clone());
    uri.authority = Some(address.authority.clone());
    uri.path_and_query = head.uri.path_and_query().cloned();
    *outbound.uri_mut() = Uri::from_parts(uri).expect("a routed path and an address make a URI");
    if let Some(own) = head.extensions.get::<OwnStream>() {
        outbound.extensions_mut().insert(*own);
    }
    let headers = outbound.headers_mut();
    *headers = head.headers.clone();
    // Without an encoding, the upstream refuses a message that is still compressed, which no layer could check.
    for name in [HOST, CONTENT_LENGTH, grpc::ENCODING] {
        // Few calls have these fields, and looking for one costs less than removing it.
        if grpc::field(headers, &name).is_some() {
            headers.remove(name);
        }
    }
    headers.insert(TE, HeaderValue::from_static("trailers"));
    if let Some(deadline) = deadline {
        let left = deadline.saturating_duration_since(Instant::now());
        headers.insert(grpc::TIMEOUT, timeout(left));
    }
    outbound
}

/// Formats a `grpc-timeout`: at most eight digits, in the finest unit in which the value fits.
fn timeout(left: Duration) -> HeaderValue {
    const DIGITS_MAX: u128 = 99_999_999;
    let (amount, unit) = [(left.as_nanos(), 'n'), (left.as_micros(), 'u'), (left.as_millis(), 'm')]
        .into_iter()
        .find(|(amount, _)| *amount <= DIGITS_MAX)
        .unwrap_or((u128::from(left.as_secs()).min(DIGITS_MAX), 'S'));
    HeaderValue::try_from(format!("{amount}{unit}")).expect("digits and a unit are a valid header value")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_fit_eight_digits() {
        let text = |left| timeout(left).to_str().unwrap().to_owned();
        assert_eq!(text(Duration::ZERO), "0n");
        assert_eq!(text(Duration::from_millis(99)), "99000000n");
        assert_eq!(text(Duration::from_millis(4_999)), "4999000u");
        assert_eq!(text(Duration::from_secs(3600)), "3600000m");
        assert_eq!(text(Duration::from_secs(1_000_000)), "1000000S");
        assert_eq!(text(Duration::from_secs(u64::MAX)), "99999999S");
    }

    #[test]
    fn metadata_passes_and_the_host_and_the_encoding_do_not() {
        let request = http::Request::post("/etcdserverpb.KV/Range")
            .header("host", "gateway:2379")
            .header("te", "gzip")
            .header("grpc-encoding", "identity")
            .header("grpc-encoding", "gzip")
            .header("user-agent", "grpc-go/1.79")
            .header("token", "abc")
            .header("trace-bin", "AAEC")
            .header("dup", "1")
            .header("dup", "2")
            .body(())
            .unwrap();
        let address: Address = "etcd:2379".parse().unwrap();
        let outbound = outbound(&request.into_parts().0, &address, None);
        assert_eq!(outbound.uri(), "http://etcd:2379/etcdserverpb.KV/Range");
        let headers = outbound.headers();
        assert!(!headers.contains_key("host") && !headers.contains_key("grpc-encoding"));
        assert_eq!(headers["te"], "trailers");
        assert_eq!(headers["user-agent"], "grpc-go/1.79");
        assert_eq!(headers["token"], "abc");
        assert_eq!(headers["trace-bin"], "AAEC");
        assert_eq!(headers.get_all("dup").iter().count(), 2);
    }
}
