//! Parses the head of a request (RFC 9112), as leniently as Go's HTTP server: lines may end without a carriage return,
//! fields may be folded, and characters in the path need not be escaped.
//!
//! If the end of a request is ambiguous, the request is refused, or the connection is closed after it.

use std::borrow::Cow;

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, Version,
    header::{CONNECTION, CONTENT_LENGTH, EXPECT, TRANSFER_ENCODING},
    uri::{Authority, Parts, PathAndQuery, Scheme},
};

/// The reason why a request is refused before a handler sees it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InvalidRequestHead(pub(super) StatusCode, pub(super) &'static str);

const fn bad(reason: &'static str) -> InvalidRequestHead {
    InvalidRequestHead(StatusCode::BAD_REQUEST, reason)
}

/// The head has too many bytes or too many fields.
pub(super) const TOO_LONG: InvalidRequestHead = InvalidRequestHead(
    StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
    "the header fields are too long; send fewer or shorter ones",
);
const NO_HTTP: InvalidRequestHead =
    bad("malformed HTTP request; expected a request line such as \"GET /health HTTP/1.1\"");
const TLS: InvalidRequestHead =
    bad("this port speaks plain HTTP, not TLS; use http://, or enable TLS with --cert-file");
/// The longest path and query that fit in a URI.
const TARGET_MAX: usize = u16::MAX as usize - 1;
/// A limit that is longer than every method.
const METHOD_MAX: usize = 64;

/// Finds the end of a head while its bytes arrive.
#[derive(Debug, Default)]
pub(super) struct HeadFinder {
    /// The start of the current line.
    line: usize,
    /// Bytes that were already searched.
    scanned: usize,
}

impl HeadFinder {
    /// The length of the head at the start of `bytes`, or `None` if it is incomplete. Call this again with more bytes.
    pub(super) fn find(&mut self, bytes: &[u8]) -> Option<usize> {
        while let Some(len) = bytes[self.scanned..].iter().position(|byte| *byte == b'\n') {
            let end = self.scanned + len;
            let is_blank = matches!(&bytes[self.line..end], [] | [b'\r']);
            (self.line, self.scanned) = (end + 1, end + 1);
            if is_blank {
                return Some(end + 1);
            }
        }
        self.scanned = bytes.len();
        None
    }
}

/// Returns an error if these bytes cannot become a request, whatever follows.
pub(super) fn check_beginning(bytes: &[u8]) -> Result<(), InvalidRequestHead> {
    let is_of_method = |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
    let len = bytes.iter().position(|byte| !is_of_method(byte)).unwrap_or(bytes.len());
    match bytes.get(len) {
        _ if len > METHOD_MAX => Err(NO_HTTP),
        None | Some(b' ') => Ok(()),
        Some(0x16) if len == 0 => Err(TLS),
        Some(_) => Err(NO_HTTP),
    }
}

/// The length of a request's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BodyLength {
    Exactly(u64),
    Chunked,
}

/// The head of a request, and what it says about the connection.
#[derive(Debug)]
pub(super) struct Head {
    pub(super) request: Request<()>,
    pub(super) length: BodyLength,
    /// True if another request may follow.
    pub(super) is_lasting: bool,
    /// True if the client waits for `100 Continue` before it sends the body.
    pub(super) is_expecting: bool,
}

impl Head {
    /// Parses a complete head.
    pub(super) fn parse(bytes: &[u8]) -> Result<Head, InvalidRequestHead> {
        let mut lines = bytes.split(|byte| *byte == b'\n').map(|line| line.trim_suffix(b"\r"));
        let (method, uri, version) = request_line(lines.next().unwrap_or_default())?;
        let headers = fields(lines)?;
        let (length, is_clear) = length(version, &headers)?;
        let says = |token: &str| {
            let values = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
            values.flat_map(|value| value.split(',')).any(|part| part.trim().eq_ignore_ascii_case(token))
        };
        let is_lasting = is_clear && !says("close") && (version == Version::HTTP_11 || says("keep-alive"));
        let expects = headers.get(EXPECT).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
        let is_expecting = expects && version == Version::HTTP_11 && length != BodyLength::Exactly(0);
        let mut request = Request::new(());
        (*request.method_mut(), *request.uri_mut(), *request.version_mut()) = (method, uri, version);
        *request.headers_mut() = headers;
        Ok(Head { request, length, is_lasting, is_expecting })
    }
}

fn request_line(line: &[u8]) -> Result<(Method, Uri, Version), InvalidRequestHead> {
    let mut words = line.split(|byte| *byte == b' ');
    let (Some(method), Some(target), Some(version), None) = (words.next(), words.next(), words.next(), words.next())
    else {
        return Err(NO_HTTP);
    };
    let version = match version {
        b"HTTP/1.0" => Version::HTTP_10,
        [b'H', b'T', b'T', b'P', b'/', b'1', b'.', b'1'..=b'9'] => Version::HTTP_11,
        [b'H', b'T', b'T', b'P', b'/', ..] => {
            return Err(InvalidRequestHead(
                StatusCode::HTTP_VERSION_NOT_SUPPORTED,
                "unsupported HTTP version; use HTTP/1.1, or HTTP/2 with prior knowledge",
            ));
        }
        _ => return Err(NO_HTTP),
    };
    let method = Method::from_bytes(method).map_err(|_| NO_HTTP)?;
    if target.len() > TARGET_MAX {
        return Err(InvalidRequestHead(
            StatusCode::URI_TOO_LONG,
            "the path and query are too long; send the parameters in the body",
        ));
    }
    let uri = uri(&method, target).ok_or(bad("malformed request target"))?;
    Ok((method, uri, version))
}

fn uri(method: &Method, target: &[u8]) -> Option<Uri> {
    let path = |path: &[u8]| forebay_http2::path_and_query(Bytes::copy_from_slice(path));
    let mut parts = Parts::default();
    if *method == Method::CONNECT && !target.starts_with(b"/") {
        parts.authority = Some(Authority::try_from(target).ok()?);
    } else if target.starts_with(b"/") || target == b"*" {
        parts.path_and_query = Some(path(target)?);
    } else {
        let end_of_scheme = target.windows(3).position(|bytes| bytes == b"://")?;
        let (scheme, rest) = (&target[..end_of_scheme], &target[end_of_scheme + 3..]);
        let end = rest.iter().position(|byte| b"/?#".contains(byte)).unwrap_or(rest.len());
        parts.scheme = Some(Scheme::try_from(&*scheme.to_ascii_lowercase()).ok()?);
        parts.authority = Some(Authority::try_from(&rest[..end]).ok()?);
        parts.path_and_query = match &rest[end..] {
            [] => Some(PathAndQuery::from_static("/")),
            [b'/', ..] => Some(path(&rest[end..])?),
            query => Some(path(&[b"/", query].concat())?),
        };
    }
    Uri::from_parts(parts).ok()
}

fn fields<'l>(lines: impl Iterator<Item = &'l [u8]>) -> Result<HeaderMap, InvalidRequestHead> {
    const MALFORMED: InvalidRequestHead = bad("malformed header field");
    /// A field takes some hundred bytes of memory, however short it is.
    const FIELDS_MAX: usize = 1_000;
    let mut headers = HeaderMap::new();
    let mut add = |(name, value): (HeaderName, Cow<'_, [u8]>)| {
        let value = HeaderValue::from_bytes(&value).map_err(|_| bad("invalid header value"))?;
        if headers.len() == FIELDS_MAX {
            return Err(TOO_LONG);
        }
        headers.try_append(name, value).map_err(|_| TOO_LONG).map(drop)
    };
    let mut last: Option<(HeaderName, Cow<'l, [u8]>)> = None;
    for line in lines.take_while(|line| !line.is_empty()) {
        if line.starts_with(b" ") || line.starts_with(b"\t") {
            let (_, value) = last.as_mut().ok_or(MALFORMED)?;
            value.to_mut().extend([b" ", trimmed(line)].concat());
            continue;
        }
        let colon = line.iter().position(|byte| *byte == b':').ok_or(MALFORMED)?;
        let name = HeaderName::from_bytes(&line[..colon]).map_err(|_| bad("invalid header name"))?;
        let next = (name, Cow::Borrowed(trimmed(&line[colon + 1..])));
        last.replace(next).map_or(Ok(()), &mut add)?;
    }
    last.map_or(Ok(()), add)?;
    Ok(headers)
}

/// Removes the spaces and tabs around a text.
fn trimmed(text: &[u8]) -> &[u8] {
    let is_text = |byte: &u8| !matches!(byte, b' ' | b'\t');
    let start = text.iter().position(is_text).unwrap_or(text.len());
    let end = text.iter().rposition(is_text).map_or(start, |last| last + 1);
    &text[start..end]
}

/// The length of the body, and true if it is unambiguous.
fn length(version: Version, headers: &HeaderMap) -> Result<(BodyLength, bool), InvalidRequestHead> {
    let mut lengths = headers.get_all(CONTENT_LENGTH).iter();
    let stated = lengths.next();
    if lengths.any(|other| Some(other) != stated) {
        return Err(bad("more than one Content-Length"));
    }
    let is_number = |text: &&str| text.bytes().all(|byte| byte.is_ascii_digit());
    let stated = match stated {
        None => None,
        Some(text) => {
            let number = text.to_str().ok().filter(is_number).and_then(|text| text.parse().ok());
            Some(number.ok_or(bad("malformed Content-Length"))?)
        }
    };
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter();
    match codings.next() {
        None => Ok((BodyLength::Exactly(stated.unwrap_or(0)), true)),
        // HTTP/1.0 does not have this field.
        Some(_) if version == Version::HTTP_10 => Ok((BodyLength::Exactly(stated.unwrap_or(0)), false)),
        Some(coding) if coding.as_bytes().eq_ignore_ascii_case(b"chunked") && codings.next().is_none() => {
            Ok((BodyLength::Chunked, stated.is_none()))
        }
        Some(_) => Err(InvalidRequestHead(
            StatusCode::NOT_IMPLEMENTED,
            "unsupported Transfer-Encoding; only chunked is supported",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Head, InvalidRequestHead> {
        Head::parse(text.as_bytes())
    }

    #[test]
    fn a_head_ends_with_an_empty_line_however_it_comes() {
        let head = b"GET / HTTP/1.1\r\nHost: a\nX: 1\r\n 2\r\n\r\nrest";
        for step in [1, 2, 7, 100] {
            let mut finder = HeadFinder::default();
            let ends = (0..=head.len()).step_by(step).chain([head.len()]);
            let found = ends.filter_map(|end| finder.find(&head[..end])).next();
            assert_eq!(found, Some(head.len() - 4), "in steps of {step}");
        }
        assert_eq!(HeadFinder::default().find(b"GET / HTTP/1.1\n\n"), Some(16));
    }

    #[test]
    fn requests_that_go_accepts_are_parsed() {
        for (line, uri) in [
            ("GET /version HTTP/1.1", "/version"),
            ("GET /version HTTP/1.2", "/version"),
            ("GET /health?exclude=\"NOSPACE\" HTTP/1.1", "/health?exclude=%22NOSPACE%22"),
            ("GET /caf\u{e9}` HTTP/1.0", "/caf%C3%A9%60"),
            ("GET HTTP://Here:80/version HTTP/1.1", "http://Here:80/version"),
            ("GET http://here HTTP/1.1", "http://here/"),
            ("GET http://here?a=b HTTP/1.1", "http://here/?a=b"),
            ("OPTIONS * HTTP/1.1", "*"),
            ("CONNECT here:80 HTTP/1.1", "here:80"),
        ] {
            let head = parse(&format!("{line}\r\nHost: here\r\n\r\n")).unwrap();
            assert_eq!(head.request.uri().to_string(), uri, "{line}");
        }
        let head = parse("GET / HTTP/1.1\nX-Folded: a\n\tb\r\n  c \nX-Text: \u{e9}\nEmpty:\n\n").unwrap();
        let headers = head.request.headers();
        assert_eq!(
            (&headers["x-folded"], headers["x-text"].as_bytes()),
            (&HeaderValue::from_static("a b c"), "\u{e9}".as_bytes())
        );
        assert!(headers["empty"].is_empty());
    }

    #[test]
    fn input_that_is_not_http_is_detected_at_once() {
        for bytes in [&b""[..], b"GE", b"GET ", b"m-search * "] {
            assert_eq!(check_beginning(bytes), Ok(()));
        }
        for bytes in [&b"\x16\x03\x01\0"[..], b"\0", b"EHLO\r", b"{", &[b'a'; 100]] {
            assert!(check_beginning(bytes).is_err(), "{}", bytes.escape_ascii());
        }
    }

    #[test]
    fn a_malformed_request_is_refused_with_a_reason() {
        let (bad_request, unsupported) = (StatusCode::BAD_REQUEST, StatusCode::HTTP_VERSION_NOT_SUPPORTED);
        for (text, status) in [
            ("hello", bad_request),
            ("", bad_request),
            ("GET / HTTP/1.1 x", bad_request),
            ("GET  / HTTP/1.1", bad_request),
            ("GET /", bad_request),
            ("G\u{e9}T / HTTP/1.1", bad_request),
            ("GET version HTTP/1.1", bad_request),
            ("GET http://a|b/ HTTP/1.1", bad_request),
            (&format!("GET /{} HTTP/1.1", "x".repeat(70_000)), StatusCode::URI_TOO_LONG),
            ("GET / HTTP/2.0", unsupported),
            ("GET / HTTP/1.1\r\n folded: 1", bad_request),
            ("GET / HTTP/1.1\r\nno colon", bad_request),
            ("GET / HTTP/1.1\r\nspace : 1", bad_request),
            ("GET / HTTP/1.1\r\na: \u{1}", bad_request),
            ("POST / HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2", bad_request),
            ("POST / HTTP/1.1\r\nContent-Length: +1", bad_request),
            ("POST / HTTP/1.1\r\nContent-Length: 1, 1", bad_request),
            ("POST / HTTP/1.1\r\nContent-Length:", bad_request),
            ("POST / HTTP/1.1\r\nContent-Length: 99999999999999999999", bad_request),
            ("POST / HTTP/1.1\r\nTransfer-Encoding: gzip, chunked", StatusCode::NOT_IMPLEMENTED),
            (
                "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked",
                StatusCode::NOT_IMPLEMENTED,
            ),
        ] {
            let InvalidRequestHead(refused, reason) = parse(&format!("{text}\r\n\r\n")).unwrap_err();
            assert!(refused == status && !reason.is_empty(), "{text}: {refused} {reason}");
        }
    }

    #[test]
    fn an_ambiguous_body_length_makes_the_request_the_last_one() {
        for (head, length, is_lasting) in [
            ("GET / HTTP/1.1\r\n", BodyLength::Exactly(0), true),
            ("GET / HTTP/1.1\r\nConnection: x, Close\r\n", BodyLength::Exactly(0), false),
            ("GET / HTTP/1.0\r\n", BodyLength::Exactly(0), false),
            ("GET / HTTP/1.0\r\nConnection: Keep-Alive\r\n", BodyLength::Exactly(0), true),
            ("POST / HTTP/1.1\r\nContent-Length: 007\r\nContent-Length: 007\r\n", BodyLength::Exactly(7), true),
            ("POST / HTTP/1.1\r\nTransfer-Encoding: Chunked\r\n", BodyLength::Chunked, true),
            ("POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nContent-Length: 7\r\n", BodyLength::Chunked, false),
            (
                "POST / HTTP/1.0\r\nConnection: keep-alive\r\nTransfer-Encoding: chunked\r\n",
                BodyLength::Exactly(0),
                false,
            ),
        ] {
            let parsed = parse(&format!("{head}\r\n")).unwrap();
            assert_eq!((parsed.length, parsed.is_lasting), (length, is_lasting), "{head}");
        }
    }
}
