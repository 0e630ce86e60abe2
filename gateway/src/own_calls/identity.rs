//! The identity of a call, as the upstream sees it.

use std::time::SystemTime;

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use forebay_proto::Error;
use http::{HeaderMap, HeaderName, HeaderValue, header::AUTHORIZATION};
use tonic::Status;

/// The metadata key of a token.
pub(crate) const TOKEN: HeaderName = HeaderName::from_static("token");

/// The metadata key by which etcd recognises a JSON call. It does not take such a call as that of a certificate's user.
pub(crate) const FROM_JSON: HeaderName = HeaderName::from_static("grpcgateway-accept");

/// Errors with which an upstream denies access.
const DENIALS: [Error; 5] =
    [Error::UserEmpty, Error::InvalidAuthToken, Error::AuthOldRevision, Error::PermissionDenied, Error::AuthFailed];

/// The text of [`Error::AuthOldRevision`] in etcd 3.5.1.
const OLD_REVISION_IN_3_5_1: &str = "auth: revision in header is old";

/// Returns the status for the text of an error or of a cancelled watch, if it is a denied permission.
pub(crate) fn denial(reason: &str) -> Option<Status> {
    let known = DENIALS.into_iter().find(|error| reason.ends_with(error.message()));
    known.or(reason.ends_with(OLD_REVISION_IN_3_5_1).then_some(Error::AuthOldRevision)).map(Status::from)
}

/// Returns true if the upstream has refused a call without a token because it needs a user. With a client certificate,
/// etcd takes such a call as that of the certificate's user, who may lack the permission or not exist.
pub(crate) fn needs_user(status: &Status) -> bool {
    [Error::UserEmpty, Error::PermissionDenied, Error::UserNotFound].iter().any(|error| error.matches(status))
}

/// Returns true if the upstream refused a JWT only because users or roles have changed since the login. That says
/// nothing about the user's permissions, and can happen any number of times in a row.
pub(crate) fn is_outdated_jwt(status: &Status) -> bool {
    denial(status.message()).is_some_and(|denial| Error::AuthOldRevision.matches(&denial))
}

/// Returns true if the upstream refused a token that another login may replace: it is outdated or expired, or comes
/// from a member with another key.
pub(crate) fn needs_login(status: &Status) -> bool {
    is_outdated_jwt(status) || Error::InvalidAuthToken.matches(status)
}

/// Returns the field from which etcd reads the token: the first `token`, otherwise the first `authorization`.
pub(crate) fn token_field(metadata: &HeaderMap) -> Option<(HeaderName, &HeaderValue)> {
    let named = |name: HeaderName| metadata.get(&name).map(|value| (name, value));
    named(TOKEN).or_else(|| named(AUTHORIZATION))
}

/// Returns the raft index at the end of a call's simple token. A JWT has none: its two dots make the rest no number.
pub(crate) fn simple_token_index(metadata: &HeaderMap) -> Option<u64> {
    index_in_token(token_field(metadata)?.1.as_bytes())
}

/// Returns the raft index in a simple token; `None` for a JWT.
pub(crate) fn index_in_token(token: &[u8]) -> Option<u64> {
    let dot_at = token.iter().position(|byte| *byte == b'.')?;
    str::from_utf8(&token[dot_at + 1..]).ok()?.parse().ok()
}

/// The auth token of a call with its metadata key, or none. For one exception, see
/// [`CallerIdentity::beside_common_name`].
///
/// The gateway never checks a token itself. It sends the token to the upstream, which then checks its signature, its
/// age, the user and the user's permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct CallerIdentity(Option<(HeaderName, HeaderValue)>);

impl CallerIdentity {
    /// Returns the identity that etcd reads from metadata.
    pub(crate) fn of(metadata: &HeaderMap) -> CallerIdentity {
        CallerIdentity(token_field(metadata).map(|(name, value)| (name, value.clone())))
    }

    /// Like [`CallerIdentity::of`], if the gateway's certificate has a common name. A JSON call without a token then
    /// differs from other calls without one, and [`FROM_JSON`] takes the place of its token.
    pub(crate) fn beside_common_name(metadata: &HeaderMap) -> CallerIdentity {
        let json = || metadata.contains_key(FROM_JSON).then(|| (FROM_JSON, HeaderValue::from_static("*/*")));
        CallerIdentity(CallerIdentity::of(metadata).0.or_else(json))
    }

    /// Creates the identity for a token that `Authenticate` returned.
    pub(crate) fn with_token(token: HeaderValue) -> CallerIdentity {
        CallerIdentity(Some((TOKEN, token)))
    }

    /// Returns whether the call has no token. This is normal while the upstream has auth disabled.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.0.is_none()
    }

    /// The revision of users and roles that the token claims, if it is a JWT. The upstream accepts such a token only
    /// while that revision is current. The signature is not checked here.
    pub(crate) fn auth_revision(&self) -> Option<u64> {
        self.claims()?["revision"].as_u64()
    }

    /// Returns true if the upstream has refused this identity only because users or roles changed during the call. Only
    /// a JWT carries its own revision; for all others, etcd takes the one at the start of the call.
    pub(crate) fn has_lost_race(&self, refusal: &Status) -> bool {
        is_outdated_jwt(refusal) && self.claims().is_none()
    }

    /// The user that the token claims, if it is a JWT. The signature is not checked here.
    pub(crate) fn claimed_user(&self) -> Option<String> {
        self.claims()?["username"].as_str().map(str::to_owned)
    }

    /// Returns true if the token is a JWT whose time has run out, so that no member accepts it.
    pub(crate) fn has_expired(&self) -> bool {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        self.claims().is_some_and(|claims| claims["exp"].as_u64().is_none_or(|end| end <= now))
    }

    fn claims(&self) -> Option<serde_json::Value> {
        let (claims, _signature) = self.0.as_ref()?.1.to_str().ok()?.split_once('.')?.1.split_once('.')?;
        serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(claims).ok()?).ok()
    }

    /// Adds the token to the metadata of a request.
    pub(crate) fn sign(&self, metadata: &mut HeaderMap) {
        if let Some((name, value)) = &self.0 {
            metadata.insert(name, value.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_jwt_shows_that_it_has_expired() {
        let has_expired = |token: String| CallerIdentity::with_token(token.try_into().unwrap()).has_expired();
        let jwt = |end: u64| format!("h.{}.s", BASE64_URL_SAFE_NO_PAD.encode(format!(r#"{{"exp":{end}}}"#)));
        assert_eq!([jwt(1), jwt(1 << 40), "abc.7".to_owned()].map(has_expired), [true, false, false]);
    }

    #[test]
    fn the_token_is_the_one_that_etcd_reads() {
        let mut metadata = HeaderMap::new();
        assert!(CallerIdentity::of(&metadata).is_anonymous());
        metadata.append("authorization", HeaderValue::from_static("Bearer b"));
        let bearer = CallerIdentity::of(&metadata);
        metadata.append("token", HeaderValue::from_static("first"));
        metadata.append("token", HeaderValue::from_static("second"));
        let token = CallerIdentity::of(&metadata);
        assert_eq!(token, CallerIdentity::with_token(HeaderValue::from_static("first")));
        assert_ne!(token, bearer);
        let mut signed = HeaderMap::new();
        bearer.sign(&mut signed);
        assert_eq!(signed["authorization"], "Bearer b");
    }
}
