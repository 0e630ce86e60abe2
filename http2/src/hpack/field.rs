//! Parsed header fields, and their use in the heads of requests and responses (RFC 9113, section 8).

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri,
    header::{CONNECTION, HOST, TE, TRANSFER_ENCODING, UPGRADE},
    uri::{self, Authority, PathAndQuery, Scheme},
};

use super::{FIELD_BYTES, MalformedHeaderBlock};

/// The name of a field.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Name {
    Method,
    Scheme,
    Authority,
    Path,
    Status,
    Other(HeaderName),
    /// An invalid name.
    Malformed,
}

impl Name {
    pub(super) fn parse(name: &[u8]) -> Name {
        match name {
            b":method" => Name::Method,
            b":scheme" => Name::Scheme,
            b":authority" => Name::Authority,
            b":path" => Name::Path,
            b":status" => Name::Status,
            _ => HeaderName::from_lowercase(name).map_or(Name::Malformed, Name::Other),
        }
    }

    pub(super) fn as_str(&self) -> &str {
        match self {
            Name::Method => ":method",
            Name::Scheme => ":scheme",
            Name::Authority => ":authority",
            Name::Path => ":path",
            Name::Status => ":status",
            Name::Other(name) => name.as_str(),
            Name::Malformed => "",
        }
    }
}

#[derive(Clone, Debug)]
enum Value {
    Method(Method),
    Scheme(Scheme),
    Authority(Authority),
    /// An authority that is not valid in a URI, such as the path of a unix socket.
    Host(HeaderValue),
    Path(PathAndQuery),
    Status(StatusCode),
    Other(HeaderName, HeaderValue),
    /// A field that RFC 9113 forbids, but that has no effect, such as one about an HTTP/1.1 connection.
    Irregular(Name),
    Malformed(Name),
}

/// A field in a table.
#[derive(Clone, Debug)]
pub(super) struct Field {
    value: Value,
    /// The size of the field in a table or a list.
    pub(super) size: usize,
}

impl Field {
    pub(super) fn new(name: Name, value: Bytes) -> Field {
        let size = name.as_str().len() + value.len() + FIELD_BYTES;
        let parsed = match &name {
            Name::Method => Method::from_bytes(&value).ok().map(Value::Method),
            Name::Scheme => Some(Scheme::try_from(&*value).map_or(Value::Irregular(Name::Scheme), Value::Scheme)),
            Name::Authority => match Authority::from_maybe_shared(value.clone()) {
                Ok(authority) => Some(Value::Authority(authority)),
                Err(_) => HeaderValue::from_maybe_shared(value).ok().map(Value::Host),
            },
            Name::Path => path_and_query(value).map(Value::Path),
            Name::Status => StatusCode::from_bytes(&value).ok().map(Value::Status),
            Name::Other(name) if is_connection_specific(name) || *name == TE && value != "trailers" => {
                Some(Value::Irregular(Name::Other(name.clone())))
            }
            Name::Other(name) => {
                HeaderValue::from_maybe_shared(value).ok().map(|value| Value::Other(name.clone(), value))
            }
            Name::Malformed => None,
        };
        Field { value: parsed.unwrap_or(Value::Malformed(name)), size }
    }

    pub(super) fn name(&self) -> Name {
        match &self.value {
            Value::Method(_) => Name::Method,
            Value::Scheme(_) => Name::Scheme,
            Value::Authority(_) | Value::Host(_) => Name::Authority,
            Value::Path(_) => Name::Path,
            Value::Status(_) => Name::Status,
            Value::Other(name, _) => Name::Other(name.clone()),
            Value::Irregular(name) | Value::Malformed(name) => name.clone(),
        }
    }
}

/// Parses the path and query of a request. Characters that must be escaped in a URI are escaped here if the client has
/// not done it. Go's servers accept them too.
pub fn path_and_query(text: Bytes) -> Option<PathAndQuery> {
    if text.is_empty() || text.iter().any(u8::is_ascii_control) {
        return None;
    }
    PathAndQuery::from_maybe_shared(text.clone()).ok().or_else(|| {
        let mut escaped = String::with_capacity(text.len() + 16);
        for byte in text {
            match byte {
                b' ' | b'"' | b'<' | b'>' | b'`' | 0x80.. => escaped.push_str(&format!("%{byte:02X}")),
                _ => escaped.push(byte.into()),
            }
        }
        PathAndQuery::try_from(escaped).ok()
    })
}

/// Returns true if a field describes an HTTP/1.1 connection. Such fields have no meaning in HTTP/2.
pub(super) fn is_connection_specific(name: &HeaderName) -> bool {
    [CONNECTION, TRANSFER_ENCODING, UPGRADE].contains(name)
        || ["keep-alive", "proxy-connection"].contains(&name.as_str())
}

/// A list of received fields.
#[derive(Debug)]
pub(crate) struct HeaderFields {
    method: Option<Method>,
    scheme: Option<Scheme>,
    authority: Option<Authority>,
    /// The authority, if it is not valid in a URI.
    host: Option<Box<HeaderValue>>,
    path: Option<PathAndQuery>,
    status: Option<StatusCode>,
    others: HeaderMap,
    is_malformed: bool,
    is_irregular: bool,
    size: usize,
    size_max: usize,
}

impl HeaderFields {
    /// Creates an empty list for fields with this total size.
    pub(crate) fn new(size_max: usize) -> HeaderFields {
        HeaderFields {
            method: None,
            scheme: None,
            authority: None,
            host: None,
            path: None,
            status: None,
            others: HeaderMap::new(),
            is_malformed: false,
            is_irregular: false,
            size: 0,
            size_max,
        }
    }

    /// Returns true if the fields exceeded the maximum size.
    pub(crate) fn is_too_long(&self) -> bool {
        self.size > self.size_max
    }

    pub(super) fn add(&mut self, field: &Field) {
        self.size = self.size.saturating_add(field.size);
        if self.is_too_long() {
            return;
        }
        let is_late = !self.others.is_empty();
        let is_right = match &field.value {
            Value::Method(method) => !is_late && self.method.replace(method.clone()).is_none(),
            Value::Scheme(scheme) => !is_late && self.scheme.replace(scheme.clone()).is_none(),
            Value::Authority(authority) => {
                !is_late && self.host.is_none() && self.authority.replace(authority.clone()).is_none()
            }
            Value::Host(host) => {
                !is_late && self.authority.is_none() && self.host.replace(host.clone().into()).is_none()
            }
            Value::Path(path) => !is_late && self.path.replace(path.clone()).is_none(),
            Value::Status(status) => !is_late && self.status.replace(*status).is_none(),
            Value::Other(name, value) => self.others.try_append(name.clone(), value.clone()).is_ok(),
            Value::Irregular(_) => {
                self.is_irregular = true;
                true
            }
            Value::Malformed(_) => false,
        };
        self.is_malformed |= !is_right;
    }

    /// The head of a request. An irregular request is refused, unless `is_tolerated` returns true for its header
    /// fields.
    pub(crate) fn request(
        self,
        is_tolerated: impl Fn(&HeaderMap) -> bool,
    ) -> Result<Request<()>, MalformedHeaderBlock> {
        let HeaderFields { method: Some(method), scheme, authority, host, path, status: None, mut others, .. } = self
        else {
            return Err(MalformedHeaderBlock);
        };
        let is_connect = method == Method::CONNECT;
        let has_target = match is_connect {
            true => path.is_none() && scheme.is_none() && (authority.is_some() || host.is_some()),
            false => path.is_some(),
        };
        let is_irregular = self.is_irregular || !is_connect && scheme.is_none();
        if self.is_malformed || !has_target || is_irregular && !is_tolerated(&others) {
            return Err(MalformedHeaderBlock);
        }
        if let Some(host) = host.filter(|host| !host.is_empty()) {
            // The authority replaces a `host` field.
            others.insert(HOST, *host);
        }
        let mut parts = uri::Parts::default();
        // In a URI, a scheme needs an authority, and an authority with a path needs a scheme.
        parts.authority = authority;
        parts.scheme = match parts.authority {
            Some(_) if !is_connect => Some(scheme.unwrap_or(Scheme::HTTP)),
            _ => None,
        };
        parts.path_and_query = path;
        let mut request = Request::new(());
        *request.method_mut() = method;
        *request.uri_mut() = Uri::from_parts(parts).map_err(|_| MalformedHeaderBlock)?;
        *request.version_mut() = http::Version::HTTP_2;
        *request.headers_mut() = others;
        Ok(request)
    }

    /// The head of a response.
    pub(crate) fn response(self) -> Result<(StatusCode, HeaderMap), MalformedHeaderBlock> {
        let (status, others) = self.status_and_headers()?;
        Ok((status.ok_or(MalformedHeaderBlock)?, others))
    }

    /// The trailers after a body.
    pub(crate) fn trailers(self) -> Result<HeaderMap, MalformedHeaderBlock> {
        let (status, others) = self.status_and_headers()?;
        if status.is_some() { Err(MalformedHeaderBlock) } else { Ok(others) }
    }

    /// The status and the other fields. Fails if there are fields of a request's head.
    fn status_and_headers(self) -> Result<(Option<StatusCode>, HeaderMap), MalformedHeaderBlock> {
        match self {
            HeaderFields {
                method: None,
                scheme: None,
                authority: None,
                host: None,
                path: None,
                status,
                others,
                is_malformed: false,
                is_irregular: false,
                ..
            } => Ok((status, others)),
            _ => Err(MalformedHeaderBlock),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(list: &[(&str, &'static str)]) -> HeaderFields {
        let mut fields = HeaderFields::new(1 << 10);
        for (name, value) in list {
            fields.add(&Field::new(Name::parse(name.as_bytes()), Bytes::from_static(value.as_bytes())));
        }
        fields
    }

    const GET: [(&str, &str); 3] = [(":method", "GET"), (":scheme", "http"), (":path", "/")];

    #[test]
    fn a_head_needs_its_required_fields_and_no_forbidden_ones() {
        let request = |list: &[(&str, &'static str)]| fields(list).request(|_| false);
        assert_eq!(request(&GET).unwrap().uri(), "/");
        assert!(request(&[(":method", "CONNECT"), (":authority", "a:1")]).is_ok());
        for wrong in [
            &GET[1..],
            &GET[..2],
            &[GET[0], GET[2]],
            &[GET[0], GET[1], (":path", "")],
            &[GET[0], GET[1], GET[2], GET[2]],
            &[GET[0], GET[1], GET[2], (":status", "200")],
            &[GET[0], GET[1], GET[2], (":unknown", "x")],
            &[GET[0], GET[1], ("x", "y"), GET[2]],
            &[GET[0], GET[1], GET[2], ("X", "y")],
            &[GET[0], GET[1], GET[2], ("x", "a\nb")],
            &[GET[0], GET[1], GET[2], ("connection", "close")],
            &[GET[0], GET[1], GET[2], ("te", "gzip")],
            &[GET[0], GET[1], GET[2], (":authority", "a|b"), (":authority", "a")],
            &[(":method", "CONNECT")],
        ] {
            assert!(request(wrong).is_err(), "{wrong:?}");
        }
        assert!(fields(&[("grpc-status", "0")]).trailers().is_ok());
        assert!(fields(&[(":status", "200")]).trailers().is_err());
        assert!(fields(&[("x", "y")]).response().is_err());
    }

    #[test]
    fn irregular_requests_are_taken_from_clients_that_may_send_them() {
        let has_token = |headers: &HeaderMap| headers.contains_key("token");
        for irregular in [
            &[GET[0], GET[2]][..],
            &[GET[0], GET[2], (":scheme", "a b")],
            &[GET[0], GET[1], GET[2], ("te", "Trailers")],
            &[GET[0], GET[1], GET[2], ("connection", "close"), ("transfer-encoding", "chunked")],
        ] {
            assert!(fields(irregular).request(has_token).is_err());
            let request = fields(&[irregular, &[("token", "x")]].concat()).request(has_token).unwrap();
            assert_eq!((request.uri().path(), request.headers().len()), ("/", 1), "{irregular:?}");
        }
    }

    #[test]
    fn an_invalid_authority_is_passed_on_as_the_host_header() {
        for authority in ["#initially=[127.0.0.1:2379]", "%2Frun%2Fetcd.sock", "/run/etcd.sock", "a b", "a:b:c"] {
            let request = fields(&[GET[0], GET[1], GET[2], (":authority", authority), ("host", "other")]);
            let request = request.request(|_| false).unwrap();
            assert_eq!(request.uri().authority(), None);
            assert_eq!(request.headers()["host"], authority);
        }
        let request = fields(&[GET[0], GET[1], GET[2], (":authority", ""), ("host", "here")]).request(|_| false);
        assert_eq!(request.unwrap().headers()["host"], "here");
    }

    #[test]
    fn a_path_is_escaped_where_its_client_did_not() {
        let path = |text: &'static str| path_and_query(text.into()).map(|path| path.to_string());
        for (text, escaped) in [
            ("/health?exclude=\"NOSPACE\"", "/health?exclude=%22NOSPACE%22"),
            ("/a b?<c>", "/a%20b?%3Cc%3E"),
            ("/caf\u{e9}`", "/caf%C3%A9%60"),
            ("/%41?b=%", "/%41?b=%"),
        ] {
            assert_eq!(path(text).as_deref(), Some(escaped));
        }
        assert_eq!((path(""), path("/a\nb"), path("/a\u{7f}")), (None, None, None));
    }
}
