//! Reads the query strings of the operator's API.

use axum::extract::{FromRequestParts, Query};
use http::{StatusCode, Uri, request::Parts};
use serde::de::DeserializeOwned;

/// Like axum's `Query`, but refuses broken escapes. A key with one would silently become another key.
pub(super) struct StrictQuery<T>(pub(super) T);

impl<T: DeserializeOwned> StrictQuery<T> {
    pub(super) fn parse(uri: &Uri) -> Result<T, String> {
        let query = uri.query().unwrap_or_default();
        let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
        if !query.split('%').skip(1).all(is_escape) {
            return Err("a % in the query is not followed by two hexadecimal digits".to_owned());
        }
        percent_encoding::percent_decode_str(query).decode_utf8().map_err(|_| "the query is not UTF-8")?;
        Query::try_from_uri(uri).map(|Query(query)| query).map_err(|rejection| rejection.body_text())
    }
}

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for StrictQuery<T> {
    type Rejection = (StatusCode, String);

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Self::Rejection> {
        Self::parse(&parts.uri).map(StrictQuery).map_err(|reason| (StatusCode::BAD_REQUEST, reason + "\n"))
    }
}
