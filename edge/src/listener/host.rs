//! Checks the host of a request: there must be one host, and every HTTP parser must find the same.
//!
//! Without TLS, the host decides if a request is allowed (`--host-whitelist`), and a proxy may already have decided by
//! it. So an ambiguous request is refused, as RFC 9112 3.2 and RFC 9113 8.3.1 require. In HTTP/1.1, a host in the URI
//! takes precedence over the header field (RFC 9112 3.2.2). gRPC calls are not checked, because nothing depends on
//! their host.

use http::{Method, Request, Version, header::HOST};

/// Removes the port from a host if it is the default port of the scheme.
pub(crate) fn without_default_port<'h>(scheme: &str, host: &'h str) -> &'h str {
    let port = if scheme.eq_ignore_ascii_case("https") { ":443" } else { ":80" };
    host.trim_suffix(port)
}

/// The reason why the host of a request is not valid; `None` if it is.
pub(super) fn fault<B>(request: &Request<B>) -> Option<&'static str> {
    let mut fields = request.headers().get_all(HOST).iter();
    let Some(host) = fields.next() else {
        let needs_one = request.version() == Version::HTTP_11 && request.method() != Method::CONNECT;
        return needs_one.then_some("missing required Host header");
    };
    if fields.next().is_some() {
        return Some("too many Host headers");
    }
    if !host.as_bytes().iter().all(|byte| is_host_byte(*byte)) {
        return Some("malformed Host header");
    }
    let authority = request.uri().authority().filter(|_| request.version() == Version::HTTP_2)?;
    let scheme = request.uri().scheme_str().unwrap_or_default();
    let is_authority = |host| {
        without_default_port(scheme, host).eq_ignore_ascii_case(without_default_port(scheme, authority.as_str()))
    };
    (!host.to_str().is_ok_and(is_authority)).then_some("Host differs from :authority")
}

/// Returns true if Go's HTTP server accepts a byte in a host.
fn is_host_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!$%&'()*+,-.:;=[]_~".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_names_one_host_and_no_other() {
        let of = |version, uri: &str, hosts: &[&str]| {
            let request = hosts
                .iter()
                .fold(Request::get(uri).version(version), |request, host| request.header(HOST, host.as_bytes()));
            fault(&request.body(()).unwrap())
        };
        let plain = |hosts: &[&str]| of(Version::HTTP_11, "/version", hosts);
        for host in ["here", "here:2379", "[::1]:2379", ""] {
            assert_eq!(plain(&[host]), None, "{host}");
        }
        assert_eq!(plain(&[]), Some("missing required Host header"));
        assert_eq!(of(Version::HTTP_10, "/version", &[]), None);
        for hosts in [["here", "there"], ["here", "here"]] {
            assert_eq!(plain(&hosts), Some("too many Host headers"));
        }
        for host in ["he re", "here/x", "user@here", "h\u{e9}re"] {
            assert_eq!(plain(&[host]), Some("malformed Host header"), "{host}");
        }
        // The host in the URI counts, as in `http::access::host`.
        assert_eq!(of(Version::HTTP_11, "http://here/version", &["there"]), None);
        assert_eq!(of(Version::HTTP_11, "http://here/version", &[]), Some("missing required Host header"));
        let second = |hosts: &[&str]| of(Version::HTTP_2, "http://here:1/version", hosts);
        assert_eq!((second(&[]), second(&["HERE:1"])), (None, None));
        assert_eq!(second(&["there"]), Some("Host differs from :authority"));
        for (uri, host, fault) in [
            ("http://here/", "here:80", None),
            ("https://here:443/", "here", None),
            ("https://here:80/", "here", Some("Host differs from :authority")),
        ] {
            assert_eq!(of(Version::HTTP_2, uri, &[host]), fault, "{uri} {host}");
        }
        assert_eq!(second(&["here:1", "there"]), Some("too many Host headers"));
    }
}
