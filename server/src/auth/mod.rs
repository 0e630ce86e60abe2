//! Users, roles and permissions.
//!
//! [`AuthStore`] has the data that all members agree on. Only apply changes it. [`Tokens`] identify clients, and each
//! member keeps its own. [`Rights`] checks the permissions for requests, in apply and for reads that a member serves
//! alone. [`Auth`] combines them.

mod combining;
mod go_sort;
mod keys;
pub(crate) mod login;
mod password;
mod password_workers;
mod permissions;
mod right_passwords;
mod rights;
mod shared_grants;
mod store;
#[cfg(test)]
mod test_numbers;
mod tokens;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use forebay_edge::tls::TlsPeer;
use forebay_proto::{Error, etcdserverpb::RequestHeader};
use forebay_storage::schema;
use http::{Extensions, HeaderMap, HeaderValue};
use parking_lot::RwLock;
use tokio::sync::watch;

pub(crate) use combining::CombineQueue;
pub use keys::KeySet;
pub use password::{Passwords, check_length, to_entry};
pub use permissions::TreeOrder;
pub use rights::{AuthNeed, Rights};
pub use store::{AuthStore, ROOT, check_permission};
pub use tokens::{JwtError, JwtOptions, TokenKind, TokenLookup, Tokens, new_prefix};

/// The user who makes a request, and the auth revision at which it was identified. An anonymous caller has neither.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// `None` for an anonymous caller. Never an empty name.
    user: Option<Arc<str>>,
    revision: u64,
}

impl Caller {
    /// Creates a caller with a user name. An empty name stands for an anonymous caller.
    pub fn new(user: impl Into<Arc<str>>, revision: u64) -> Caller {
        Caller { user: Some(user.into()).filter(|user| !user.is_empty()), revision }
    }

    /// An anonymous caller: a client without a token, or a member itself.
    pub fn nobody() -> Caller {
        Caller::default()
    }

    /// The caller who proposed an entry.
    pub fn of_entry(header: Option<&RequestHeader>) -> Caller {
        let Some(RequestHeader { username, auth_revision, .. }) = header else { return Caller::nobody() };
        let user = Some(&username[..]).filter(|user| !user.is_empty()).map(Arc::from);
        Caller { user, revision: *auth_revision }
    }

    /// The header of this caller's entries in the log.
    pub fn header(&self, id: u64) -> RequestHeader {
        RequestHeader { id, username: self.user().to_owned(), auth_revision: self.revision }
    }

    /// The user name, or an empty string for an anonymous caller.
    pub fn user(&self) -> &str {
        self.user.as_deref().unwrap_or_default()
    }
}

/// The credentials in a request. They are not checked yet.
#[derive(Clone, Default)]
pub struct Credentials {
    token: Option<HeaderValue>,
    /// The common name in a verified client certificate.
    common_name: Option<Box<str>>,
    is_in_process: bool,
}

/// Marks a request that this process makes in its own name, with the role root. No client can send an extension.
#[derive(Clone, Copy)]
pub(crate) struct InProcess;

/// The JSON API sets this header. The certificate of such a connection can be a proxy's, so it does not identify the
/// user.
const FROM_JSON: &str = "grpcgateway-accept";

impl Credentials {
    /// Reads the credentials from the headers and extensions of a request.
    pub fn of(headers: &HeaderMap, extensions: &Extensions) -> Credentials {
        let token = headers.get("token").or_else(|| headers.get("authorization"));
        let tls = extensions.get::<TlsPeer>().filter(|_| !headers.contains_key(FROM_JSON));
        Credentials {
            token: token.cloned(),
            common_name: tls.and_then(|tls| tls.common_name.as_deref()).map(Box::from),
            is_in_process: extensions.get::<InProcess>().is_some(),
        }
    }

    /// The token, if there is one.
    pub fn token(&self) -> Option<&HeaderValue> {
        self.token.as_ref()
    }

    /// The kind of credentials, for the log.
    pub fn kind(&self) -> &'static str {
        match (&self.token, &self.common_name) {
            (Some(_), _) => "token",
            (None, Some(_)) => "certificate",
            (None, None) => "nothing",
        }
    }
}

/// The result of looking up the user for some credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdentityLookup {
    /// The user was identified.
    As(Caller),
    /// The token is unknown. It may still be valid if the entry that assigns it is not applied here yet. That entry has
    /// this index or the next one.
    Later(u64),
    /// The credentials are invalid.
    Invalid,
}

/// All state about auth that a member has.
#[derive(Debug)]
pub struct Auth {
    store: RwLock<AuthStore>,
    /// A copy of the value in `store`. While auth is disabled, requests read it without a lock.
    enabled: AtomicBool,
    tokens: Tokens,
    passwords: Passwords,
    /// Uses the common name of a client's certificate as its user name.
    client_cert_auth: bool,
    /// The auth revision, for tasks that wait for changes.
    changed: watch::Sender<u64>,
    combine_queues: combining::CombineQueues,
}

impl Auth {
    /// Creates the state from the content of a db file.
    pub fn new(file: schema::Auth, tokens: Tokens, passwords: Passwords, client_cert_auth: bool) -> Auth {
        let store = AuthStore::new(file);
        Auth {
            enabled: AtomicBool::new(store.is_enabled()),
            changed: watch::Sender::new(store.revision()),
            store: RwLock::new(store),
            tokens,
            passwords,
            client_cert_auth,
            combine_queues: Default::default(),
        }
    }

    /// Returns true if auth is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }

    /// The auth revision. It counts the changes of users and roles.
    pub fn revision(&self) -> u64 {
        self.store.read().revision()
    }

    /// Reads the store.
    pub fn read<T>(&self, read: impl FnOnce(&AuthStore) -> T) -> T {
        read(&self.store.read())
    }

    /// Changes the store. Only apply may call this. Later requests are checked against the new state.
    pub fn change<T>(&self, change: impl FnOnce(&mut AuthStore) -> T) -> T {
        let mut store = self.store.write();
        let was_enabled = store.is_enabled();
        let changed = change(&mut store);
        let (is_enabled, revision) = (store.is_enabled(), store.revision());
        self.enabled.store(is_enabled, Ordering::Release);
        drop(store);
        if was_enabled && !is_enabled {
            self.tokens.clear();
        }
        // Notify even if the revision is the same: enabling auth does not change it.
        self.changed.send_replace(revision);
        changed
    }

    /// Decides permissions in the way that all members share at this cluster version.
    pub fn follow_cluster(&self, version: Option<&str>) {
        let order = TreeOrder::of_cluster(version);
        if self.store.read().tree_order() != order {
            self.change(|store| store.set_tree_order(order));
        }
    }

    /// Frees the combined permissions of users if they take more than this many bytes.
    pub fn limit_cache(&self, bytes_max: usize) {
        /// A waiting writer blocks readers, which may hold other locks. So only apply may wait without a limit.
        const WAIT_MAX: Duration = Duration::from_millis(10);
        let is_too_large = self.store.read().cache_bytes() > bytes_max;
        if is_too_large && let Some(mut store) = self.store.try_write_for(WAIT_MAX) {
            store.clear_cache();
        }
    }

    /// Replaces the state by the content of a received db file. The file has no tokens, so clients have to log in
    /// again.
    pub fn restore(&self, file: schema::Auth) {
        self.change(|store| {
            let order = store.tree_order();
            *store = AuthStore::new(file);
            store.set_tree_order(order);
        });
        self.tokens.clear();
    }

    /// Notifies of each change of users and roles, and when auth is enabled or disabled.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// The tokens of this member.
    pub fn tokens(&self) -> &Tokens {
        &self.tokens
    }

    /// The threads that check passwords.
    pub fn passwords(&self) -> &Passwords {
        &self.passwords
    }

    /// Checks a caller's permissions. While auth is disabled, everything is allowed.
    pub fn authorize(
        &self,
        caller: &Caller,
        authorize: impl FnOnce(&Rights<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if !self.is_enabled() {
            return Ok(());
        }
        let store = self.store.read();
        Rights::of(&store, caller).map_or(Ok(()), |rights| authorize(&rights))
    }

    /// Fails if users or roles have changed since the caller was identified, because the caller may no longer be
    /// allowed to see the result of its read.
    pub fn confirm(&self, caller: &Caller) -> Result<(), Error> {
        if caller.revision != 0 && caller.revision != self.revision() {
            return Err(Error::AuthOldRevision);
        }
        Ok(())
    }

    /// Identifies the user for some credentials. A token takes precedence over a certificate.
    pub fn identify(&self, credentials: &Credentials) -> IdentityLookup {
        if !self.is_enabled() {
            return IdentityLookup::As(Caller::nobody());
        }
        match (&credentials.token, &credentials.common_name) {
            (Some(token), _) => self.by_token(token),
            (None, Some(name)) if self.client_cert_auth => IdentityLookup::As(Caller::new(&**name, self.revision())),
            (None, _) if credentials.is_in_process => IdentityLookup::As(self.root()),
            (None, _) => IdentityLookup::As(Caller::nobody()),
        }
    }

    /// The name of the user with these credentials, if the member knows it by now.
    pub fn user_name(&self, credentials: &Credentials) -> Option<String> {
        match self.identify(credentials) {
            IdentityLookup::As(caller) if !caller.user().is_empty() => Some(caller.user().to_owned()),
            IdentityLookup::As(_) | IdentityLookup::Later(_) | IdentityLookup::Invalid => None,
        }
    }

    fn by_token(&self, token: &HeaderValue) -> IdentityLookup {
        // A token that is not valid text becomes an empty one, and is refused like any invalid token.
        let token = std::str::from_utf8(token.as_bytes()).unwrap_or_default();
        let token = token.trim_prefix("Bearer ");
        match &self.tokens {
            Tokens::Simple(tokens) => match tokens.find(token, Instant::now()) {
                TokenLookup::User(user) => IdentityLookup::As(Caller::new(user, self.revision())),
                TokenLookup::Nobody { index } => IdentityLookup::Later(index),
                TokenLookup::Malformed => IdentityLookup::Invalid,
            },
            Tokens::Jwt(tokens) => {
                tokens.read(token, SystemTime::now()).map_or(IdentityLookup::Invalid, IdentityLookup::As)
            }
            Tokens::None => IdentityLookup::Invalid,
        }
    }

    /// The caller for requests that the member makes itself and that need the role root.
    pub fn root(&self) -> Caller {
        match self.is_enabled() {
            true => Caller::new(ROOT, self.revision()),
            false => Caller::nobody(),
        }
    }
}
