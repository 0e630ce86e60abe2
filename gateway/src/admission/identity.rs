//! Finds the client of a call: from its certificate, its token, or the metadata that a trusted peer sends.
//!
//! This module only collects the names. The policy decides which of them identifies the client
//! ([`forebay_policies::IdentitySource`]). Only a trusted peer may send a client name in metadata. From all other
//! calls, the metadata keys with names are removed before the call is forwarded. Otherwise the next gateway, which
//! trusts this one, would accept a false name.

use std::{
    hash::{BuildHasher, RandomState},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_edge::{
    http::FORWARDED_FOR,
    listener::Peer,
    log_limiter::LogLimiter,
    tls::{JsonTlsPeer, TlsPeer},
};
use forebay_policies::{ADMIN_LISTENER, Client, IdentitySource, Network, Policy};
use forebay_proto::methods::WATCH;
use http::{
    HeaderMap, HeaderName, HeaderValue, Request,
    header::{AUTHORIZATION, USER_AGENT},
};
use moka::{policy::EvictionPolicy, sync::Cache};
use parking_lot::Mutex;

use crate::{
    operator::admin_token::AdminToken,
    own_calls::identity::{TOKEN, token_field},
    request::call::OwnCall,
};

/// The metadata key in which a gateway sends the client's name to the next gateway, which must trust it.
pub(crate) const CLIENT: HeaderName = HeaderName::from_static("forebay-client");

/// The metadata key of the admin token. It is not forwarded.
const ADMIN_TOKEN: HeaderName = HeaderName::from_static("forebay-admin-token");
/// The part of a `user-agent` that is used. A client can send any text, and a longer one does not identify it better.
const AGENT_BYTES_MAX: usize = 128;

/// Finds the clients of calls. Remembers the users of the tokens that the upstream issued through this gateway.
///
/// Only a keyed hash of each token is kept, so the gateway's memory does not contain usable tokens. A token that was
/// issued elsewhere has no user here, until `token_users` has found it.
pub(crate) struct Identities {
    hasher: RandomState,
    users: Cache<TokenId, Arc<TokenUser>>,
    /// See [`AdmissionConfig::has_certificate_users`](super::AdmissionConfig::has_certificate_users).
    has_certificate_users: bool,
    /// The limit for log lines about names from untrusted peers.
    untrusted_lines: LogLimiter,
}

/// The reason why the upstream has refused a token.
#[derive(Clone, Copy)]
pub(crate) enum TokenRefusal {
    /// It is unknown or expired, or has another signature.
    Invalid,
    /// It is a JWT from before a change of users or roles.
    Outdated,
}

struct TokenUser {
    /// `None` for an outdated JWT whose client does not log in again.
    name: Option<Arc<str>>,
    /// When the upstream began to refuse the token, and how often it has since. Accepting it once clears this.
    refusals: Mutex<Option<(Instant, u32)>>,
}

/// The parts of a policy that are about client names.
#[derive(Clone, Debug, Default)]
pub(crate) struct IdentityRules {
    /// The metadata key in which trusted peers send the client's name.
    pub(crate) metadata: Option<HeaderName>,
    /// The networks of the trusted peers.
    pub(crate) trusted: Vec<Network>,
    /// True if a rule or an identity source uses the `user-agent`.
    pub(crate) agents: bool,
}

impl IdentityRules {
    /// Reads the rules from a policy.
    pub(crate) fn new(policy: &Policy) -> IdentityRules {
        let trusted = policy.trusted_peers.clone();
        let metadata = policy.identity.iter().find_map(|source| match source {
            IdentitySource::Metadata(key) => HeaderName::try_from(key.as_str()).ok(),
            _ => None,
        });
        IdentityRules { metadata, trusted, agents: policy.uses_agents() }
    }

    /// The metadata key that is read.
    pub(crate) fn metadata_key(&self) -> HeaderName {
        self.metadata.clone().unwrap_or(CLIENT)
    }

    /// The client's address, if a trusted proxy has passed it on in `X-Forwarded-For`.
    pub(crate) fn forwarded_address(&self, client: &Client) -> Option<IpAddr> {
        client.metadata.as_deref().filter(|_| self.metadata_key() == FORWARDED_FOR)?.parse().ok()
    }

    fn trusts(&self, peer: Option<IpAddr>) -> bool {
        peer.is_some_and(|peer| self.trusted.iter().any(|network| network.contains(peer)))
    }

    /// The client's name in the metadata of a trusted peer.
    fn name_in(&self, headers: &HeaderMap) -> Option<Arc<str>> {
        let key = self.metadata_key();
        if key != FORWARDED_FOR {
            return headers.get(key)?.to_str().ok().map(Arc::from);
        }
        // The client is the last address that is not a trusted peer. It may have written all earlier ones itself.
        let fields = headers.get_all(key).into_iter().rev();
        let mut client = None;
        for entry in fields.flat_map(|field| field.as_bytes().rsplit(|byte| *byte == b',')) {
            let entry = str::from_utf8(entry.trim_ascii()).ok().filter(|entry| !entry.is_empty())?;
            // Some proxies add the port, which differs for each connection.
            let with_port = |_| entry.parse().map(|socket: SocketAddr| socket.ip());
            client = entry.trim_matches(['[', ']']).parse().or_else(with_port).ok();
            match client {
                None => return Some(entry.into()),
                Some(_) if self.trusts(client) => {}
                Some(_) => break,
            }
        }
        client.map(|address| address.to_string().into())
    }
}

impl Identities {
    pub(crate) fn new(has_certificate_users: bool) -> Identities {
        let users = Cache::builder()
            .max_capacity(TOKENS_MAX)
            .weigher(|_, user: &Arc<TokenUser>| {
                u32::try_from(1 + user.name.as_deref().map_or(0, str::len) / NAME_BYTES_PER_TOKEN).unwrap_or(u32::MAX)
            })
            // By default, a full cache would not admit a token before it was used several times.
            .eviction_policy(EvictionPolicy::lru())
            .build();
        Identities {
            hasher: RandomState::new(),
            users,
            has_certificate_users,
            untrusted_lines: LogLimiter::once_a_minute(),
        }
    }

    fn token_id(&self, token: &[u8]) -> TokenId {
        TokenId(self.hasher.hash_one(token))
    }

    /// The client of a request, and its token. Removes metadata that only a trusted peer may send.
    pub(crate) fn identify<B>(
        &self,
        request: &mut Request<B>,
        identity_rules: &IdentityRules,
        admin: Option<&AdminToken>,
    ) -> (Client, Option<TokenId>) {
        let peer = request.extensions().get::<Peer>().map(|peer| peer.address.ip());
        // Reads the header fields once, because most calls have none of these.
        let (mut is_named, mut has_token) = (false, false);
        for name in request.headers().keys() {
            is_named |= name == CLIENT || name == ADMIN_TOKEN || identity_rules.metadata.as_ref() == Some(name);
            has_token |= name == TOKEN || name == AUTHORIZATION;
        }
        let metadata = if !is_named {
            None
        } else if identity_rules.trusts(peer) {
            // A proxy that names clients in another key passes on what they wrote into this one.
            if identity_rules.metadata_key() != CLIENT {
                request.headers_mut().remove(CLIENT);
            }
            identity_rules.name_in(request.headers())
        } else {
            if let Some(key) = &identity_rules.metadata
                && let Some(name) = request.headers_mut().remove(key)
                && let Some(peer) = peer
            {
                self.log_untrusted(key, &name, peer);
            }
            request.headers_mut().remove(CLIENT);
            None
        };
        let presented = is_named.then(|| request.headers_mut().remove(ADMIN_TOKEN)).flatten();
        let has_admin_token = admin.zip(presented).is_some_and(|(token, presented)| token.is(presented.as_bytes()));
        let is_admin = has_admin_token || request.extensions().get::<OwnCall>().is_some();
        let token = has_token.then(|| token(request.headers())).flatten().map(|token| self.token_id(token));
        let extensions = request.extensions();
        let tls = extensions.get::<TlsPeer>().or_else(|| extensions.get::<JsonTlsPeer>().map(|json| &json.0));
        let common_name = tls.and_then(|tls| tls.common_name.as_deref()).map(Arc::from);
        let user = match token {
            Some(token) => self.users.get(&token).and_then(|user| user.name.clone()),
            // The member gives a JSON client no rights for its certificate. But while auth is off, it needs none, and
            // must not escape its user's namespace and limits.
            None => common_name.clone().filter(|_| self.has_certificate_users),
        };
        // A later policy applies to the new watchers of an open stream, and may use the agent.
        let needs_agent = identity_rules.agents || request.uri().path() == WATCH;
        let client = Client {
            common_name,
            user,
            metadata,
            agent: needs_agent.then(|| agent(request.headers())).flatten(),
            listener: is_admin.then(|| Arc::from(ADMIN_LISTENER)),
            peer,
        };
        (client, token)
    }

    /// Logs that a peer has sent a name in vain. If it is a proxy, all its clients now share one limit.
    fn log_untrusted(&self, key: &HeaderName, name: &HeaderValue, peer: IpAddr) {
        // The JSON API adds the address of every client.
        let is_own_address = name.to_str().is_ok_and(|name| name.parse() == Ok(peer));
        if !is_own_address && self.untrusted_lines.admit().is_some() {
            tracing::warn!(%key, %peer, "ignored a client's name from a peer that is not in the policy's trustedPeers");
        }
    }

    /// Remembers that the upstream issued this token to `user`.
    pub(crate) fn logged_in(&self, user: &str, token: &str) {
        self.remember(self.token_id(token.as_bytes()), Arc::from(user));
    }

    /// Remembers the user of a token.
    pub(crate) fn remember(&self, token: TokenId, user: Arc<str>) {
        self.users.insert(token, Arc::new(TokenUser { name: Some(user), refusals: Mutex::default() }));
    }

    /// Returns true if the token is a JWT that has lost its user, although its signature is right.
    pub(crate) fn is_outdated(&self, token: TokenId) -> bool {
        self.users.get(&token).is_some_and(|user| user.name.is_none())
    }

    /// Records that the upstream has accepted a token.
    pub(crate) fn accepted(&self, token: TokenId) {
        match self.users.get(&token) {
            Some(user) if user.name.is_some() => *user.refusals.lock() = None,
            // The cluster was restored to a time when the JWT was current.
            Some(_) => self.users.invalidate(&token),
            None => {}
        }
    }

    /// Forgets a token that the upstream keeps refusing, so that a revoked one no longer counts as its user. Single
    /// refusals prove nothing: a member that has restarted or has another key refuses what the others accept.
    pub(crate) fn refused(&self, token: TokenId, refusal: TokenRefusal, now: Instant) {
        let Some(user) = self.users.get(&token).filter(|user| user.name.is_some()) else { return };
        let mut refusals = user.refusals.lock();
        let (since, count) = refusals.get_or_insert((now, 0));
        *count = count.saturating_add(1);
        if *count >= REFUSALS_MIN && now.saturating_duration_since(*since) >= REFUSED_FOR_MIN {
            match refusal {
                TokenRefusal::Invalid => self.users.invalidate(&token),
                // Without an entry, the next call would find the user again.
                TokenRefusal::Outdated => {
                    self.users.insert(token, Arc::new(TokenUser { name: None, refusals: Mutex::default() }));
                }
            }
        }
    }
}

/// The token in this metadata, as the upstream issued it.
fn token(headers: &HeaderMap) -> Option<&[u8]> {
    let sent = token_field(headers)?.1.as_bytes();
    Some(sent.trim_prefix(b"Bearer "))
}

fn agent(headers: &HeaderMap) -> Option<Arc<str>> {
    // The JSON API renames the field.
    let text = headers.get(USER_AGENT).or_else(|| headers.get("grpcgateway-user-agent"))?.to_str().ok()?;
    Some(Arc::from(&text[..text.len().min(AGENT_BYTES_MAX)]))
}

/// The keyed hash of a token. It reveals nothing about the token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct TokenId(u64);

/// The number of tokens that are remembered. The most recently used ones stay.
const TOKENS_MAX: u64 = 40_000;
/// A token counts once more for every so many bytes in the name of its user.
const NAME_BYTES_PER_TOKEN: usize = 256;
/// A token is forgotten after this many refusals in a row, if they have lasted for [`REFUSED_FOR_MIN`]. In a burst,
/// all refusals arrive before the first write has succeeded.
const REFUSALS_MIN: u32 = 32;
const REFUSED_FOR_MIN: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    fn head(address: &str, headers: &[(&str, &str)]) -> Request<()> {
        let mut request = Request::new(());
        request.extensions_mut().insert(Peer { address: address.parse().unwrap() });
        for (name, value) in headers {
            request.headers_mut().append(HeaderName::try_from(*name).unwrap(), value.as_bytes().try_into().unwrap());
        }
        request
    }

    #[test]
    fn a_certificate_is_a_user_only_where_the_upstream_takes_it_as_one() {
        let user = |has_certificate_users, headers: &[(&str, &str)], is_json| {
            let (mut request, tls) = (head("10.1.2.3:1", headers), TlsPeer { common_name: Some("alice".into()) });
            match is_json {
                true => drop(request.extensions_mut().insert(JsonTlsPeer(tls))),
                false => drop(request.extensions_mut().insert(tls)),
            }
            Identities::new(has_certificate_users).identify(&mut request, &IdentityRules::default(), None).0.user
        };
        for is_json in [false, true] {
            assert_eq!(user(true, &[], is_json).as_deref(), Some("alice"));
            assert_eq!([user(false, &[], is_json), user(true, &[("token", "t")], is_json)], [None, None]);
        }
    }

    #[test]
    fn only_a_trusted_peer_names_the_client() {
        let policy = Policy {
            identity: vec![IdentitySource::Metadata("x-client".into())],
            trusted_peers: vec!["10.0.0.0/8".parse().unwrap()],
            ..Policy::builtin()
        };
        let identity_rules = IdentityRules::new(&policy);
        let identities = Identities::new(false);
        let presented = [("x-client", "alice"), ("x-client", "bob"), ("forebay-client", "carol"), ("token", "t")];
        let mut trusted = head("10.1.2.3:1", &presented);
        assert_eq!(identities.identify(&mut trusted, &identity_rules, None).0.metadata.as_deref(), Some("alice"));
        assert!(!trusted.headers().contains_key(CLIENT), "the proxy has not checked this key");
        let mut stranger = head("192.0.2.1:1", &presented);
        assert_eq!(identities.identify(&mut stranger, &identity_rules, None).0.metadata, None);
        let left: Vec<_> = stranger.headers().keys().map(HeaderName::as_str).collect();
        assert_eq!(left, ["token"], "names from an untrusted peer are not forwarded");
    }

    #[test]
    fn a_client_cannot_choose_its_address_in_x_forwarded_for() {
        let identity_rules = IdentityRules::new(&Policy {
            identity: vec![IdentitySource::Metadata("x-forwarded-for".into())],
            trusted_peers: vec!["10.0.0.0/8".parse().unwrap()],
            ..Policy::builtin()
        });
        for (fields, client) in [
            (&["192.0.2.1"][..], "192.0.2.1"),
            // A second proxy, or the JSON API, has added the first proxy.
            (&["192.0.2.1, 10.1.2.3"], "192.0.2.1"),
            (&["invented, 10.0.0.9,192.0.2.1"], "192.0.2.1"),
            (&["inventé", "2001:db8::1, 10.1.2.3"], "2001:db8::1"),
            (&["192.0.2.1:51234, 10.1.2.3:443"], "192.0.2.1"),
            (&["[2001:db8::1], [::ffff:10.1.2.3]:443"], "2001:db8::1"),
            (&["10.0.0.7, 10.1.2.3"], "10.0.0.7"),
        ] {
            let fields: Vec<_> = fields.iter().map(|field| ("x-forwarded-for", *field)).collect();
            let (found, _) = Identities::new(false).identify(&mut head("10.1.2.3:1", &fields), &identity_rules, None);
            assert_eq!(found.metadata.as_deref(), Some(client), "{fields:?}");
        }
    }

    #[test]
    fn the_admin_token_identifies_the_operator_and_is_not_forwarded() {
        let (identities, identity_rules, token) =
            (Identities::new(false), IdentityRules::default(), AdminToken::new("s3cret").unwrap());
        let listener = |presented: &str, token: Option<&AdminToken>| {
            let mut head = head("192.0.2.1:1", &[("forebay-admin-token", presented)]);
            let listener = identities.identify(&mut head, &identity_rules, token).0.listener;
            assert!(head.headers().is_empty());
            listener
        };
        assert_eq!(listener("s3cret", Some(&token)).as_deref(), Some("admin"));
        assert_eq!((listener("guess", Some(&token)), listener("s3cret", None)), (None, None));
    }

    #[test]
    fn tokens_with_a_long_user_name_take_limited_memory() {
        let (identities, name) = (Identities::new(false), "n".repeat(30_000));
        (0..2000).for_each(|index| identities.logged_in(&name, &format!("abc.{index}")));
        identities.users.run_pending_tasks();
        let bytes: usize = identities.users.iter().map(|(_, user)| user.name.as_deref().unwrap().len()).sum();
        assert!((1 << 20..12 << 20).contains(&bytes), "{bytes}");
    }

    #[test]
    fn a_token_has_the_user_that_the_upstream_gave_it_to() {
        let (identities, identity_rules) = (Identities::new(false), IdentityRules::default());
        let identify = || identities.identify(&mut head("1.2.3.4:1", &[("token", "abc.7")]), &identity_rules, None);
        assert_eq!(identify().0.user, None);
        identities.logged_in("alice", "abc.7");
        assert_eq!(identify().0.user.as_deref(), Some("alice"));
        let (token, began) = (identify().1.unwrap(), Instant::now());
        let refuse = |times, seconds| {
            (0..times)
                .for_each(|_| identities.refused(token, TokenRefusal::Invalid, began + Duration::from_secs(seconds)));
        };
        refuse(1000, 0);
        identities.accepted(token);
        refuse(1, 10);
        refuse(REFUSALS_MIN - 2, 60);
        assert_eq!(identify().0.user.as_deref(), Some("alice"), "other members may accept it");
        refuse(1, 60);
        assert_eq!(identify().0.user, None, "a token that the upstream refuses is nobody's");
    }
}
