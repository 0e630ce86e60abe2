//! Identifies the user of a request, and logs users in.

use std::net::{IpAddr, Ipv4Addr};

use forebay_edge::{Request, listener::Peer};
use forebay_proto::{
    Error, VERIFY_ONLY_KEY,
    etcdserverpb::{AuthenticateRequest, InternalAuthenticateRequest, InternalRaftRequest},
};
use http::request::Parts;
use tonic::Status;

use crate::{
    apply::{Login, Outcome},
    auth::{Caller, CombineQueue, Credentials, IdentityLookup, Tokens, new_prefix},
    member::{Deadline, Member, queue_error_status},
    version::Version,
};

/// etcd's error text. etcd's client library has no named error for this text.
const NO_PASSWORD: &str = "auth: authentication failed, password was given for no password user";
/// The first etcd release whose tokens name the index before that of the entry that assigned the token.
const NAMES_ENTRY_BEFORE: Version = Version { major: 3, minor: 5, patch: 3 };

impl Member {
    /// Identifies the caller of a request.
    pub(crate) async fn caller(&self, parts: &Parts, deadline: Deadline) -> Result<Caller, Status> {
        if !self.auth().is_enabled() {
            return Ok(Caller::nobody());
        }
        self.identify(&Credentials::of(&parts.headers, &parts.extensions), deadline).await
    }

    /// The user of the token in this metadata, if the member knows the token by now.
    pub fn user_of_token(&self, metadata: &http::HeaderMap) -> Option<String> {
        self.auth().user_name(&Credentials::of(metadata, &http::Extensions::new()))
    }

    /// The credentials in a request. A stream keeps them to identify its caller repeatedly.
    pub(crate) fn credentials(request: &Request) -> Credentials {
        Credentials::of(request.headers(), request.extensions())
    }

    /// Identifies the caller by its credentials, and prepares the checks of its permissions.
    pub(crate) async fn identify(&self, credentials: &Credentials, deadline: Deadline) -> Result<Caller, Status> {
        self.identify_in(CombineQueue::Calls, credentials, deadline).await
    }

    async fn identify_in(
        &self,
        queue: CombineQueue,
        credentials: &Credentials,
        deadline: Deadline,
    ) -> Result<Caller, Status> {
        let caller = self.find_caller(credentials, deadline).await?;
        let Some(combining) = self.0.auth.combine_ahead(caller.user(), queue) else { return Ok(caller) };
        let _ = combining.await;
        // Roles may have changed meanwhile, and a caller of an old auth revision is refused.
        self.find_caller(credentials, deadline).await
    }

    /// Checks that the caller with these credentials may renew a lease.
    pub(crate) async fn authorize_renewal(
        &self,
        credentials: &Credentials,
        id: i64,
        deadline: Deadline,
    ) -> Result<(), Status> {
        let needs_permissions = self.auth().is_enabled() && self.lessor().keys(id).next().is_some();
        let caller = match needs_permissions {
            true => self.identify_in(CombineQueue::Renewals, credentials, deadline).await?,
            false => self.find_caller(credentials, deadline).await?,
        };
        Ok(self.auth().authorize(&caller, |rights| {
            rights.user()?;
            rights.write_lease(id, &self.0.lessor)
        })?)
    }

    /// If another member has just assigned the token, this member may first have to apply that entry.
    async fn find_caller(&self, credentials: &Credentials, deadline: Deadline) -> Result<Caller, Status> {
        let invalid = || Err(Error::InvalidAuthToken.into());
        // Read this first: the entry that assigns the token may be applied between the two calls.
        let applied = self.raft_status().applied;
        match self.auth().identify(credentials) {
            IdentityLookup::As(caller) => return Ok(caller),
            IdentityLookup::Invalid => return invalid(),
            // The token was assigned by the entry at this index or, since etcd 3.5.3, at the next one.
            IdentityLookup::Later(index) if index < applied => return invalid(),
            IdentityLookup::Later(_) => {}
        }
        // Afterwards everything that was committed before this request is applied here. A token that is still unknown
        // is invalid.
        let _ = self.linearize(deadline).await;
        match self.auth().identify(credentials) {
            IdentityLookup::As(caller) => Ok(caller),
            IdentityLookup::Invalid | IdentityLookup::Later(_) => invalid(),
        }
    }

    /// Checks a user's password and returns a new token.
    pub(crate) async fn log_in(&self, parts: &Parts, request: AuthenticateRequest) -> Result<String, Status> {
        let AuthenticateRequest { name, password } = request;
        let deadline = self.deadline(&parts.headers)?;
        let peer = parts.extensions.get::<Peer>();
        let address = peer.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |peer| peer.address.ip());
        self.auth().passwords().may_try(address, &name, &password).map_err(queue_error_status)?;
        self.linearize(deadline).await?;
        loop {
            let checked = self.check_password(address, &name, &password).await?;
            let simple_token = match self.auth().tokens() {
                Tokens::Simple(_) => new_prefix(),
                Tokens::Jwt(_) | Tokens::None => String::new(),
            };
            let authenticate = InternalAuthenticateRequest { name: name.clone(), simple_token, ..Default::default() };
            let request = InternalRaftRequest { authenticate: Some(authenticate), ..Default::default() };
            // The check may have waited long behind other logins.
            let answer = self.propose(&Caller::nobody(), request, self.deadline(&parts.headers)?).await?;
            let Outcome::Login(Login { prefix, index, revision }) = answer else {
                unreachable!("a login was proposed")
            };
            // The password may have changed since it was checked. That change revoked the tokens of the old password,
            // perhaps just before this token was assigned. So check the password again.
            if revision != checked {
                continue;
            }
            return match self.auth().tokens() {
                Tokens::Jwt(tokens) => tokens
                    .issue(&name, revision, std::time::SystemTime::now())
                    .ok_or_else(|| Status::unknown(VERIFY_ONLY_KEY)),
                Tokens::Simple(_) | Tokens::None => Ok(format!("{prefix}.{}", index - self.token_distance())),
            };
        }
    }

    /// The distance from the index in a new token to the index of the entry that assigns the token. An etcd member
    /// accepts only the distance that its own release uses: 0 before 3.5.3, 1 since then.
    fn token_distance(&self) -> u64 {
        // Forebay members accept both distances. They report the same release as this member.
        let etcds = self.0.peers.releases().into_iter().filter(|release| *release != Version::server());
        let (before, since): (Vec<_>, Vec<_>) = etcds.partition(|release| *release < NAMES_ENTRY_BEFORE);
        u64::from(before.is_empty() || !since.is_empty())
    }

    /// Checks a password; returns the auth revision at which it was valid.
    async fn check_password(&self, address: IpAddr, name: &str, password: &str) -> Result<u64, Status> {
        let (enabled, revision, user) =
            self.auth().read(|store| (store.is_enabled(), store.revision(), store.user(name).cloned()));
        if !enabled {
            return Err(Error::AuthNotEnabled.into());
        }
        if user.as_ref().and_then(|user| user.options).is_some_and(|options| options.no_password) {
            return Err(Status::unknown(NO_PASSWORD));
        }
        // Checking the password of an unknown user takes as long as for a known one, so the response time does not
        // reveal which users exist.
        match self.auth().passwords().verify(address, name, user, password.to_owned()).await {
            Ok(true) => Ok(revision),
            Ok(false) => {
                tracing::warn!(user = name, "invalid authentication was requested");
                Err(Error::AuthFailed.into())
            }
            Err(error) => Err(queue_error_status(error)),
        }
    }
}
