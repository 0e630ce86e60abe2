//! Encodes blocks of header fields.

use std::{
    collections::{HashMap, VecDeque},
    sync::LazyLock,
};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Request, StatusCode,
    header::{AUTHORIZATION, CONTENT_LENGTH, COOKIE},
};

use super::{
    FIELD_BYTES, TABLE_BYTES,
    decoder::KNOWN,
    field::{Name, is_connection_specific},
};

/// For each name, the index of its first entry in the static table.
static KNOWN_NAMES: LazyLock<HashMap<&str, usize>> =
    LazyLock::new(|| KNOWN.iter().enumerate().rev().map(|(index, (name, _))| (*name, index + 1)).collect());

/// Number of pseudo-header fields in the static table. They come first.
const PSEUDO: usize = 14;
/// Maximum size of a field in the dynamic table. A longer one would replace too many others.
const KEPT_MAX: usize = 512;
/// Fields that are never added to a table, because an attacker could test guesses against the table.
const SECRETS: [&str; 2] = ["token", "grpc-tags-bin"];
/// Fields whose value is different nearly every time.
const CHANGING: [&str; 5] = ["grpc-timeout", "grpc-message", "grpc-status-details-bin", "traceparent", "retry-after"];

/// The encoder with its dynamic table.
#[derive(Debug)]
pub(crate) struct Encoder {
    /// The newest entry first.
    table: VecDeque<(Name, Bytes)>,
    size: usize,
    size_max: usize,
    /// True if the new size must be sent to the peer.
    is_resized: bool,
}

impl Default for Encoder {
    fn default() -> Encoder {
        Encoder { table: VecDeque::new(), size: 0, size_max: TABLE_BYTES, is_resized: false }
    }
}

impl Encoder {
    /// Sets the maximum table size of the peer.
    pub(crate) fn limit(&mut self, size_max: usize) {
        let size_max = size_max.min(TABLE_BYTES);
        self.is_resized |= size_max != self.size_max;
        self.size_max = size_max;
        // Drop the whole table. Then the smallest size in the meantime does not matter.
        if self.is_resized {
            (self.size, self.table) = (0, VecDeque::new());
        }
    }

    /// Encodes the head of a request.
    pub(crate) fn request(&mut self, request: &Request<()>, out: &mut Vec<u8>) {
        self.begin(out);
        self.pseudo(&Name::Method, request.method().as_str(), out);
        let uri = request.uri();
        self.pseudo(&Name::Scheme, uri.scheme_str().unwrap_or("http"), out);
        if let Some(authority) = uri.authority() {
            self.pseudo(&Name::Authority, authority.as_str(), out);
        }
        self.pseudo(&Name::Path, uri.path_and_query().map_or("/", |path| path.as_str()), out);
        self.others(request.headers(), out);
    }

    /// Encodes the head of a response.
    pub(crate) fn response(&mut self, status: StatusCode, headers: &HeaderMap, out: &mut Vec<u8>) {
        self.begin(out);
        match status {
            StatusCode::OK => out.push(0x88),
            status => self.pseudo(&Name::Status, status.as_str(), out),
        }
        self.others(headers, out);
    }

    /// Encodes the trailers after a body.
    pub(crate) fn trailers(&mut self, headers: &HeaderMap, out: &mut Vec<u8>) {
        self.begin(out);
        self.others(headers, out);
    }

    fn begin(&mut self, out: &mut Vec<u8>) {
        if std::mem::take(&mut self.is_resized) {
            // Set the size to 0 first, because the table was emptied.
            integer(0x20, 5, 0, out);
            integer(0x20, 5, self.size_max, out);
        }
    }

    fn others(&mut self, headers: &HeaderMap, out: &mut Vec<u8>) {
        for (name, value) in headers {
            if !is_connection_specific(name) {
                self.other(name, value, out);
            }
        }
    }

    fn other(&mut self, name: &HeaderName, value: &HeaderValue, out: &mut Vec<u8>) {
        let is_this = |(kept, other): &(Name, Bytes)| {
            matches!(kept, Name::Other(kept) if kept == name) && *other == value.as_bytes()
        };
        match self.table.iter().position(is_this) {
            Some(index) => integer(0x80, 7, KNOWN.len() + 1 + index, out),
            None => self.literal(&Name::Other(name.clone()), value.as_bytes(), value.is_sensitive(), out),
        }
    }

    /// Encodes a pseudo-header field.
    fn pseudo(&mut self, name: &Name, value: &str, out: &mut Vec<u8>) {
        // Compare the values first, because their lengths differ.
        let known = KNOWN[..PSEUDO].iter().position(|(known, text)| *text == value && *known == name.as_str());
        let kept = || self.table.iter().position(|(kept, other)| kept == name && other == value);
        match known.or_else(|| kept().map(|index| KNOWN.len() + index)) {
            Some(index) => integer(0x80, 7, index + 1, out),
            None => self.literal(name, value.as_bytes(), false, out),
        }
    }

    fn literal(&mut self, name: &Name, value: &[u8], is_sensitive: bool, out: &mut Vec<u8>) {
        let text = name.as_str();
        let is_secret = is_sensitive
            || SECRETS.contains(&text)
            || matches!(name, Name::Other(name) if [AUTHORIZATION, COOKIE].contains(name));
        let is_changing = CHANGING.contains(&text) || text == CONTENT_LENGTH.as_str();
        let size = text.len() + value.len() + FIELD_BYTES;
        let is_kept = !is_secret && !is_changing && size <= KEPT_MAX.min(self.size_max);
        let (mark, bits) = match (is_kept, is_secret) {
            (true, _) => (0x40, 6),
            (_, true) => (0x10, 4),
            _ => (0, 4),
        };
        match KNOWN_NAMES.get(text) {
            Some(index) => integer(mark, bits, *index, out),
            None => {
                out.push(mark);
                integer(0, 7, text.len(), out);
                out.extend_from_slice(text.as_bytes());
            }
        }
        integer(0, 7, value.len(), out);
        out.extend_from_slice(value);
        if is_kept {
            while self.size + size > self.size_max
                && let Some((name, value)) = self.table.pop_back()
            {
                self.size -= name.as_str().len() + value.len() + FIELD_BYTES;
            }
            self.size += size;
            self.table.push_front((name.clone(), Bytes::copy_from_slice(value)));
        }
    }
}

/// Writes an integer whose first bits share a byte with `mark`.
fn integer(mark: u8, bits: u32, mut value: usize, out: &mut Vec<u8>) {
    let most = (1 << bits) - 1;
    if value < most {
        out.push(mark | value as u8);
        return;
    }
    out.push(mark | most as u8);
    value -= most;
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}
