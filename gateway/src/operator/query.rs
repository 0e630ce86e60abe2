//! Reads the query strings of the operator's API.

use std::collections::BTreeMap;

use axum::extract::{FromRequestParts, Query};
use http::{StatusCode, Uri, request::Parts};
use serde::de::{DeserializeOwned, IntoDeserializer as _, value};

/// The names and values of a query, in their order. Unlike axum's `Query`, it refuses broken escapes: a key with one
/// would silently become another key.
pub(super) struct StrictQuery(pub(super) Vec<(String, String)>);

impl StrictQuery {
    pub(super) fn parse(uri: &Uri) -> Result<StrictQuery, String> {
        let query = uri.query().unwrap_or_default();
        let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
        if !query.split('%').skip(1).all(is_escape) {
            return Err("a % in the query is not followed by two hexadecimal digits".to_owned());
        }
        percent_encoding::percent_decode_str(query).decode_utf8().map_err(|_| "the query is not UTF-8")?;
        Query::try_from_uri(uri).map(|Query(pairs)| StrictQuery(pairs)).map_err(|rejection| rejection.body_text())
    }

    /// Fills a struct with the values. Of a repeated name, the last value counts.
    pub(super) fn fields<T: DeserializeOwned>(self) -> Result<T, String> {
        let last_values: BTreeMap<_, _> = self.0.into_iter().collect();
        T::deserialize(last_values.into_deserializer()).map_err(|error: value::Error| error.to_string())
    }
}

impl<S: Sync> FromRequestParts<S> for StrictQuery {
    type Rejection = (StatusCode, String);

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Self::Rejection> {
        Self::parse(&parts.uri).map_err(|reason| (StatusCode::BAD_REQUEST, reason + "\n"))
    }
}
