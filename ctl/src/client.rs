//! A client of a cluster. It finds a member that responds, like etcd's Go client.
//!
//! The client connects to all endpoints at once. Requests use the working connections in turn, and wait until there is
//! one. A read is sent again if another member may answer it. A write is sent again only if no server has begun to
//! process it, so that it is never executed twice.

mod error;
mod greeting;
mod keep_alive;
mod links;
pub mod stubs;
#[cfg(test)]
mod tests;
mod watch;

use std::{
    cell::{Cell, RefCell},
    fmt,
    future::Future,
    rc::Rc,
    time::{Duration, Instant},
};

use forebay_proto::{Error as Known, etcdserverpb::AuthenticateRequest};
use prost::Message;
use tonic::{
    Code, Request, Response, Status, Streaming,
    metadata::{Ascii, MetadataValue},
};

pub use self::{
    error::Error,
    keep_alive::KeepAlive,
    links::{Connection, Dial},
    watch::{WatchEvents, WatchMessage, WithoutLeader},
};
use self::{error::LostRequest, links::Links, stubs::LimitedChannel};
use crate::{
    go,
    host::{DialWith, TlsFiles},
};

/// Maximum number of attempts for a request.
const ATTEMPTS: usize = 100;
/// Pause after a majority of the endpoints has failed.
const PAUSE: Duration = Duration::from_millis(25);
/// A token of this age may have expired, because the shortest TTL of tokens is one second.
const TOKEN_AGE_MAX: Duration = Duration::from_millis(500);
/// The API version that the client reports to servers.
const API_VERSION: &str = "3.7";

/// Default size limits for requests and responses, in bytes.
pub(crate) const SEND_MAX: usize = 2 << 20;
pub(crate) const RECEIVE_MAX: usize = i32::MAX as usize;

/// The settings of a client.
#[derive(Clone)]
pub struct ClientSettings {
    /// The endpoints, as the user gave them. Requests use them in turn.
    pub endpoints: Vec<String>,
    pub dial: Dial,
    pub login: Login,
    /// Time limit for the first login.
    pub dial_timeout: Option<Duration>,
    /// A connection without data for this time is checked with a ping. Zero turns this off.
    pub keepalive_time: Duration,
    pub keepalive_timeout: Duration,
    /// Size limit for requests, in bytes.
    pub send_max: usize,
    /// Size limit for responses, in bytes.
    pub receive_max: usize,
    /// Prints each failed attempt to standard error.
    pub is_verbose: bool,
}

impl ClientSettings {
    /// Returns settings without a login, a dial timeout and pings. `is_plain` is etcdctl's `--insecure-transport`, and
    /// `protocol` the name for ALPN.
    pub fn new(
        endpoints: &[String],
        files: &TlsFiles,
        is_plain: bool,
        protocol: &'static str,
        dial_with: DialWith,
    ) -> Result<ClientSettings, String> {
        let endpoints: Vec<String> = endpoints.iter().map(|endpoint| go::endpoint(endpoint)).collect();
        let endpoints = go::with_first_scheme(&endpoints, !is_plain || *files != TlsFiles::default());
        let is_tls = endpoints.first().is_some_and(|first| go::uses_tls(first));
        Ok(ClientSettings {
            endpoints,
            dial: dial_with(files, is_tls, protocol)?,
            login: Login::Anonymous,
            dial_timeout: None,
            keepalive_time: Duration::ZERO,
            keepalive_timeout: Duration::ZERO,
            send_max: SEND_MAX,
            receive_max: RECEIVE_MAX,
            is_verbose: false,
        })
    }
}

/// The identity of the client.
#[derive(Clone, PartialEq, Eq)]
pub enum Login {
    Anonymous,
    User { name: String, password: String },
    Token(String),
}

/// Shows no password or token.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Login::Anonymous => "anonymous",
            Login::User { name, .. } => name,
            Login::Token(_) => "token",
        })
    }
}

/// Says if a request may be sent again when its result is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryPolicy {
    /// The request may be sent again, because it changes nothing, or has the same effect when it is executed twice.
    Safe,
    /// The request is a write, and must not be executed twice.
    Never,
}

/// A stream of responses.
pub struct ResponseStream<A> {
    link: usize,
    stream: Streaming<A>,
}

/// A client of a cluster.
pub struct Client {
    pub settings: ClientSettings,
    links: Links,
    token: RefCell<Option<MetadataValue<Ascii>>>,
    logged_in_at: Cell<Instant>,
}

impl Client {
    /// Starts to connect to all endpoints, and logs in if the settings have a user.
    pub async fn new(settings: ClientSettings) -> Result<Rc<Client>, Error> {
        if settings.endpoints.is_empty() {
            return Err(Error::Local("etcdclient: no available endpoints".to_owned()));
        }
        let links = Links::open(&settings);
        let logged_in_at = Cell::new(Instant::now());
        let client = Rc::new(Client { settings, links, token: RefCell::new(None), logged_in_at });
        client.log_in(client.settings.dial_timeout.map(|limit| Instant::now() + limit), false).await?;
        Ok(client)
    }

    /// Gets a token for the user of the settings.
    async fn log_in(&self, until: Option<Instant>, requires_leader: bool) -> Result<(), Error> {
        let token = match &self.settings.login {
            Login::Anonymous => return Ok(()),
            Login::User { name, password } if name.is_empty() || password.is_empty() => return Ok(()),
            Login::Token(token) => token.clone(),
            Login::User { name, password } => {
                let ask = AuthenticateRequest { name: name.clone(), password: password.clone() };
                let answered = Box::pin(self.attempts(RetryPolicy::Never, until, ask, async |channel, ask| {
                    stubs::auth(channel).authenticate(requiring_leader(ask, requires_leader)).await
                }));
                let answered = answered.await;
                // A login must not use up a turn. With two endpoints, every stream would otherwise go to the same one.
                if answered.as_ref().err().is_none_or(|error| error.is(Known::AuthNotEnabled)) {
                    self.links.repeat_turn();
                }
                match answered {
                    Ok(answer) => answer.token,
                    // Older releases of etcd refuse a token while auth is disabled.
                    Err(error) if error.is(Known::AuthNotEnabled) => {
                        *self.token.borrow_mut() = None;
                        return Ok(());
                    }
                    Err(error) => return Err(error),
                }
            }
        };
        let token = token.parse().map_err(|_| Error::Local("the token cannot stand in a header".to_owned()))?;
        *self.token.borrow_mut() = Some(token);
        self.logged_in_at.set(Instant::now());
        Ok(())
    }

    /// Opens a stream of responses on any connection. If this fails, it is not tried again.
    ///
    /// Like etcd's Go client, it first gets a new token. A server reports an expired one only inside the stream.
    /// With `requires_leader`, a member that has no leader refuses that login at once, and ends the stream.
    pub async fn open<Q, A, S>(
        &self,
        until: Option<Instant>,
        requires_leader: bool,
        ask: Q,
        send: S,
    ) -> Result<ResponseStream<A>, Error>
    where
        S: AsyncFnOnce(LimitedChannel, Request<Q>) -> Result<Response<Streaming<A>>, Status>,
    {
        if self.logged_in_at.get().elapsed() > TOKEN_AGE_MAX {
            self.log_in(until, requires_leader).await?;
        }
        let (link, channel) = self.ready(until).await?;
        match within(until, send(channel, requiring_leader(self.request(ask), requires_leader))).await? {
            Ok(answer) => Ok(ResponseStream { link, stream: answer.into_inner() }),
            Err(status) => Err(self.failed(link, &status)),
        }
    }

    /// Waits for a working connection. Returns it with its number.
    async fn ready(&self, until: Option<Instant>) -> Result<(usize, LimitedChannel), Error> {
        let (link, channel) = self.links.ready(until).await?;
        Ok((link, LimitedChannel { channel, receive_max: self.settings.receive_max }))
    }

    /// Returns the next message of a stream, or `None` at its end.
    pub async fn next<A>(&self, answers: &mut ResponseStream<A>) -> Result<Option<A>, Error> {
        answers.stream.message().await.map_err(|status| self.failed(answers.link, &status))
    }

    /// Returns the reason why a stream ended. A broken connection is opened again.
    fn failed(&self, link: usize, status: &Status) -> Error {
        let error = match LostRequest::new(status) {
            LostRequest::Refused(error) => return error,
            LostRequest::Unsent(why) | LostRequest::Broken(why) => Error::Broken(why),
        };
        self.links.lost(link);
        error
    }

    /// Makes a request with the client's token and API version.
    pub(super) fn request<Q>(&self, message: Q) -> Request<Q> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert("client-api-version", MetadataValue::from_static(API_VERSION));
        if let Some(token) = &*self.token.borrow() {
            metadata.insert("token", token.clone());
        }
        request
    }

    /// Sends a request. Repeats it until there is a response, the deadline is reached, or it must not be sent again.
    pub async fn call<Q, A, S>(&self, repeat: RetryPolicy, until: Option<Instant>, ask: Q, send: S) -> Result<A, Error>
    where
        Q: Message + Clone,
        S: AsyncFn(LimitedChannel, Request<Q>) -> Result<Response<A>, Status>,
    {
        let mut logins = 0;
        loop {
            match self.attempts(repeat, until, ask.clone(), &send).await {
                Err(error) if logins < self.logins_allowed_after(&error) => {
                    logins += 1;
                    self.log_in(until, false).await?;
                }
                answered => return answered,
            }
        }
    }

    /// Returns how often a request that got this error may be sent again with a new login.
    fn logins_allowed_after(&self, error: &Error) -> usize {
        match self.settings.login {
            // Users or roles have changed meanwhile, and may do so again. This also happens to a certificate's user.
            Login::Anonymous | Login::User { .. } if error.is(Known::AuthOldRevision) => ATTEMPTS,
            Login::User { .. } if error.is(Known::UserEmpty) || error.is(Known::InvalidAuthToken) => 1,
            _ => 0,
        }
    }

    async fn attempts<Q, A, S>(&self, repeat: RetryPolicy, until: Option<Instant>, ask: Q, send: S) -> Result<A, Error>
    where
        Q: Message + Clone,
        S: AsyncFn(LimitedChannel, Request<Q>) -> Result<Response<A>, Status>,
    {
        let size = ask.encoded_len();
        if size > self.settings.send_max {
            let text = format!("trying to send message larger than max ({size} vs. {})", self.settings.send_max);
            return Err(Error::Status { code: Code::ResourceExhausted, text });
        }
        let majority = self.settings.endpoints.len() / 2 + 1;
        let mut attempt = 0;
        loop {
            let (link, channel) = self.ready(until).await?;
            let answered = within(until, send(channel, self.request(ask.clone()))).await?;
            let error = match answered {
                Ok(answer) => return Ok(answer.into_inner()),
                Err(status) => match LostRequest::new(&status) {
                    LostRequest::Unsent(why) => {
                        self.log_retry(attempt, &why);
                        self.links.lost(link);
                        continue;
                    }
                    LostRequest::Broken(why) => {
                        self.links.lost(link);
                        Error::Broken(why)
                    }
                    LostRequest::Refused(error) => error,
                },
            };
            self.log_retry(attempt, &error.to_string());
            attempt += 1;
            let is_learner = self.may_avoid_learner(&error);
            if attempt == ATTEMPTS || !(is_learner || repeat == RetryPolicy::Safe && error.is_unavailable()) {
                return Err(error);
            }
            if attempt % majority == 0 {
                within(until, tokio::time::sleep(PAUSE)).await?;
            }
        }
    }

    /// Returns true if a learner has refused a request, and another endpoint may serve it.
    pub(super) fn may_avoid_learner(&self, error: &Error) -> bool {
        error.is(Known::NotSupportedForLearner) && self.settings.endpoints.len() > 1
    }

    fn log_retry(&self, attempt: usize, why: &str) {
        if self.settings.is_verbose {
            crate::screen::print_error(&format!("attempt {attempt} failed: {why}"));
        }
    }
}

/// Marks a request as one that a member without a leader refuses.
pub(crate) fn requiring_leader<Q>(mut request: Request<Q>, requires_leader: bool) -> Request<Q> {
    if requires_leader {
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    }
    request
}

/// Waits for a future until the deadline.
pub(crate) async fn within<F: Future>(until: Option<Instant>, doing: F) -> Result<F::Output, Error> {
    match until {
        None => Ok(doing.await),
        Some(until) => {
            tokio::time::timeout_at(until.into(), doing).await.map_err(|_| Error::Deadline { because: None })
        }
    }
}
