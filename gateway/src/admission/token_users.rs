//! Finds the user of a token that was not issued through this gateway: before a restart, or through another gateway.
//!
//! A JWT names its user, but anybody can write such a token, and the gateway has no key to check it. So it believes
//! the name only after the upstream has checked the signature. A simple token names no user, and only a member in
//! this process can tell it.

use std::{num::NonZeroU32, sync::Arc, time::Duration};

use forebay_proto::{
    Error,
    etcdserverpb::{RangeRequest, RangeResponse},
    methods::RANGE,
};
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use http::{HeaderMap, HeaderValue};
use moka::{policy::EvictionPolicy, sync::Cache};
use tokio::{sync::OnceCell, time};
use tonic::Status;

use super::{LocalMember, identity::TokenId};
use crate::{
    own_calls::{
        caller::UpstreamCaller,
        identity::{CallerIdentity, denial},
    },
    upstream::Upstream,
};

/// The limit for checks. They come before the limits of the policy, and a client can make up any number of tokens.
const CHECKS: Quota = Quota::per_second(NonZeroU32::new(200).unwrap()).allow_burst(NonZeroU32::new(5000).unwrap());
/// How long the result of a check is used for further calls with the same token.
const RESULT_AGE_MAX: Duration = Duration::from_secs(10);
const RESULTS_MAX: u64 = 10_000;

pub(super) struct TokenUsers {
    local: Option<Arc<dyn LocalMember>>,
    caller: UpstreamCaller,
    /// The result for each token: true if it is genuine. Calls that arrive together share one check.
    results: Cache<TokenId, Arc<OnceCell<bool>>>,
    checks: DefaultDirectRateLimiter,
}

impl TokenUsers {
    pub(super) fn new(upstream: Upstream, local: Option<Arc<dyn LocalMember>>) -> TokenUsers {
        let results = Cache::builder().max_capacity(RESULTS_MAX).eviction_policy(EvictionPolicy::lru());
        TokenUsers {
            local,
            caller: UpstreamCaller::new(upstream),
            results: results.time_to_live(RESULT_AGE_MAX).build(),
            checks: RateLimiter::direct(CHECKS),
        }
    }

    /// Returns the user of a token, or `None` if it is invalid or unknown. Fails if that cannot be found out in time.
    pub(super) async fn user(
        &self,
        id: TokenId,
        token: &CallerIdentity,
        wait_max: Duration,
    ) -> Result<Option<String>, Status> {
        let claimed = token.claimed_user();
        if claimed.is_none() {
            let known = self.local_user(token);
            if known.is_some() || self.local.is_none() {
                return Ok(known);
            }
        }
        let result = self.results.get_with(id, Arc::default);
        let checked = time::timeout(wait_max, result.get_or_try_init(|| self.is_genuine(token, wait_max))).await;
        match checked {
            // For the check, the member has waited until it knows a token that another member has just issued.
            Ok(Ok(true)) => Ok(claimed.or_else(|| self.local_user(token))),
            Ok(Ok(false)) => Ok(None),
            // During a flood of tokens, clients get further by logging in again.
            Ok(Err(status)) if Error::TooManyRequests.matches(&status) => Ok(None),
            _ => Err(Status::unavailable("forebay: the upstream has not confirmed the token's user yet")),
        }
    }

    fn local_user(&self, token: &CallerIdentity) -> Option<String> {
        let member = self.local.as_ref()?;
        let mut metadata = HeaderMap::new();
        token.sign(&mut metadata);
        member.user_of_token(&metadata)
    }

    async fn is_genuine(&self, token: &CallerIdentity, timeout: Duration) -> Result<bool, Status> {
        self.checks.check().map_err(|_| Error::TooManyRequests)?;
        match self.read(token, timeout).await? {
            TokenVerdict::Invalid => Ok(false),
            TokenVerdict::Denied => Ok(true),
            // An upstream without auth ignores all tokens.
            TokenVerdict::Allowed => {
                let invalid = CallerIdentity::with_token(HeaderValue::from_static("forebay-checks-that-auth-is-on"));
                Ok(self.read(&invalid, timeout).await? == TokenVerdict::Invalid)
            }
        }
    }

    /// Sends the smallest read for which the upstream checks a token.
    async fn read(&self, token: &CallerIdentity, timeout: Duration) -> Result<TokenVerdict, Status> {
        let read = RangeRequest { key: "\0".into(), serializable: true, count_only: true, ..RangeRequest::default() };
        let Err(status) = self.caller.unary::<RangeResponse>(RANGE, &read, token, timeout).await else {
            return Ok(TokenVerdict::Allowed);
        };
        let denial = denial(status.message());
        let is = |error: Error| denial.as_ref().is_some_and(|denial| error.matches(denial));
        if is(Error::InvalidAuthToken) {
            Ok(TokenVerdict::Invalid)
        } else if is(Error::PermissionDenied) || is(Error::AuthOldRevision) {
            Ok(TokenVerdict::Denied)
        } else {
            Err(status)
        }
    }
}

/// The upstream's response to a read with a token.
#[derive(PartialEq, Eq)]
enum TokenVerdict {
    Allowed,
    /// The signature is right, but the user may not read.
    Denied,
    Invalid,
}
