//! One run of a command: its arguments, its connections to the cluster, and its printer.

use std::{
    cell::OnceCell,
    ffi::OsString,
    io,
    os::unix::ffi::OsStringExt as _,
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::LocalBoxFuture;

use crate::{
    arguments::ParsedArguments,
    client::{Client, ClientSettings, Error, Login, RECEIVE_MAX, SEND_MAX},
    host::{HostFunctions, TlsFiles, UtlFailure},
    outcome::{CommandResult, Failure, status},
    output_thread, password,
    print::{Printable, Printer},
    process,
    screen::{self, Style},
};

/// The function that runs a command.
pub type Run = fn(Rc<Call>) -> LocalBoxFuture<'static, CommandResult>;

/// One run of a command.
pub struct Call {
    pub given: ParsedArguments,
    pub host: HostFunctions,
    pub environment: Vec<(String, String)>,
    /// Kept for commands that connect to one endpoint after another, so that they ask for the password only once.
    login: OnceCell<Login>,
}

impl Call {
    pub fn new(given: ParsedArguments, host: HostFunctions, environment: Vec<(String, String)>) -> Call {
        Call { given, host, environment, login: OnceCell::new() }
    }

    pub fn printer(&self) -> Result<Printer, Failure> {
        Printer::new(&self.given)
    }

    /// Prints a response in the selected format.
    pub fn print(&self, answer: &impl Printable) -> CommandResult {
        self.printer()?.print(answer)
    }

    /// Like [`Call::print`], for a command that has started the [`output_thread`].
    /// It holds a lease, so it outlasts an output that fails.
    pub async fn print_async(&self, answer: &impl Printable) -> CommandResult {
        let page = self.printer()?.page(answer, Style::stdout())?;
        Ok(output_thread::run(move || page.print_or_warn()).await?)
    }

    /// Returns the deadline for a request, from `--command-timeout`.
    pub fn deadline(&self) -> Option<Instant> {
        Some(Instant::now() + self.given.duration("command-timeout"))
    }

    /// Waits for SIGINT or SIGTERM. From this call on, these signals no longer end the process.
    pub fn stop_signal(&self) -> io::Result<impl Future<Output = ()> + use<>> {
        self.stop_signal_with(false)
    }

    /// Like [`Call::stop_signal`]. With `hangup`, it also waits for SIGHUP, unless the process ignores that signal.
    pub fn stop_signal_with(&self, hangup: bool) -> io::Result<impl Future<Output = ()> + use<>> {
        let stop = process::stop_signal(hangup && (self.host.stops_at_hangup)())?;
        (self.host.take_over_signals)();
        Ok(stop)
    }

    /// Returns the endpoints from `--endpoints` or from DNS.
    pub async fn endpoints(&self) -> Result<Vec<String>, Failure> {
        let domain = self.given.text("discovery-srv");
        if domain.is_empty() {
            return Ok(self.given.list("endpoints"));
        }
        let found = (self.host.discover)(domain, self.given.text("discovery-srv-name")).await;
        let mut found = found.map_err(|why| Failure::new(status::ERROR, why))?;
        if !self.given.is("insecure-discovery") {
            found.retain(|endpoint| {
                let is_secure = !endpoint.starts_with("http://");
                if !is_secure {
                    screen::print_error(&format!("ignoring discovered insecure endpoint {endpoint:?}"));
                }
                is_secure
            });
        }
        if found.is_empty() { Ok(self.given.list("endpoints")) } else { Ok(found) }
    }

    /// Connects to all endpoints.
    pub async fn client(&self) -> Result<Rc<Client>, Failure> {
        // Check the output format first, before any request is sent.
        self.printer()?;
        connect(self.settings(self.endpoints().await?)?).await
    }

    /// Returns the settings for connections to these endpoints.
    pub fn settings(&self, endpoints: Vec<String>) -> Result<ClientSettings, Failure> {
        self.settings_for(endpoints, "h2")
    }

    /// Like [`Call::settings`], for another protocol.
    pub fn settings_for(&self, endpoints: Vec<String>, protocol: &'static str) -> Result<ClientSettings, Failure> {
        let given = &self.given;
        for name in ["cert", "key", "cacert"] {
            if given.has(name) && given.bytes(name).is_empty() {
                return Err(Failure::arguments(format!("empty string is passed to --{name} option")));
            }
        }
        let [cert, key, cacert] = ["cert", "key", "cacert"].map(|name| given.text(name));
        let discovery_domain = if given.is("insecure-discovery") { String::new() } else { given.text("discovery-srv") };
        let is_insecure = given.is("insecure-skip-tls-verify");
        let files = TlsFiles { cert, key, cacert, discovery_domain, is_insecure };
        self.settings_with(endpoints, &files, given.is("insecure-transport"), self.login()?, protocol)
    }

    fn login(&self) -> Result<Login, Failure> {
        if let Some(known) = self.login.get() {
            return Ok(known.clone());
        }
        let [user, password, token] = ["user", "password", "auth-jwt-token"].map(|name| self.given.text(name));
        let given = login(&user, &password, &token, "Password: ")?;
        Ok(self.login.get_or_init(|| given).clone())
    }

    /// Returns the settings for connections with these TLS files and this login, instead of those of the flags.
    pub fn settings_with(
        &self,
        endpoints: Vec<String>,
        files: &TlsFiles,
        is_plain: bool,
        login: Login,
        protocol: &'static str,
    ) -> Result<ClientSettings, Failure> {
        let limit = |name: &str, default: usize| match usize::try_from(self.given.int(name)) {
            Ok(0) | Err(_) => default,
            Ok(limit) => limit,
        };
        let (send_max, receive_max) = (limit("max-request-bytes", SEND_MAX), limit("max-recv-bytes", RECEIVE_MAX));
        if self.given.int("max-recv-bytes") > 0
            && self.given.int("max-request-bytes") > self.given.int("max-recv-bytes")
        {
            return Err(Failure::new(
                status::CONNECTION,
                format!(
                    "gRPC message recv limit ({receive_max} bytes) must be greater than send limit ({send_max} bytes)"
                ),
            ));
        }
        Ok(ClientSettings {
            login,
            dial_timeout: Some(self.given.duration("dial-timeout")).filter(|limit| !limit.is_zero()),
            keepalive_time: self.given.duration("keepalive-time"),
            keepalive_timeout: self.given.duration("keepalive-timeout"),
            send_max,
            receive_max,
            is_verbose: self.given.is("debug"),
            ..ClientSettings::new(&endpoints, files, is_plain, protocol, self.host.dial).map_err(Failure::arguments)?
        })
    }
}

/// Connects a client. A failure has etcdctl's exit status for connection errors.
pub async fn connect(settings: ClientSettings) -> Result<Rc<Client>, Failure> {
    Client::new(settings).await.map_err(|error| Failure::request(status::CONNECTION, &error))
}

/// Returns the login from the flags: a user with a password, or a token. Asks for the password if it is missing.
pub fn login(user: &str, password: &str, token: &str, prompt: &str) -> Result<Login, Failure> {
    let user_of = |name: &str, password: &str| Login::User { name: name.to_owned(), password: password.to_owned() };
    Ok(match (user.split_once(':'), password) {
        _ if !token.is_empty() => Login::Token(token.to_owned()),
        _ if user.is_empty() => Login::Anonymous,
        (Some((name, password)), "") => user_of(name, password),
        (None, "") => {
            user_of(user, &password::ask(prompt).map_err(|why| Failure::new(status::ERROR, why.to_string()))?)
        }
        (_, password) => user_of(user, password),
    })
}

/// Waits for `waiting`. After two seconds, a message on the terminal says what the command waits for.
pub async fn wait_with_notice<T>(waiting: impl Future<Output = T>, what: &str) -> T {
    let mut waiting = std::pin::pin!(waiting);
    match tokio::time::timeout(Duration::from_secs(2), &mut waiting).await {
        Ok(done) => done,
        Err(_) => {
            screen::print_hint(&format!("waiting for {what}; Ctrl-C gives up"));
            waiting.await
        }
    }
}

/// Waits for a request without a time limit. `--command-timeout` does not apply.
pub async fn without_timeout<T>(waiting: impl Future<Output = Result<T, Error>>) -> Result<T, Failure> {
    Ok(wait_with_notice(waiting, "an answer").await?)
}

/// Runs `utl` with these arguments, and with the output format of this call.
pub fn run_utl(call: &Call, words: &[String]) -> CommandResult {
    call.printer()?;
    let mut words = words.to_vec();
    if call.given.has("write-out") {
        words.extend(["-w".to_owned(), call.given.text("write-out")]);
    }
    screen::print_hint("This is `forebay utl` now, as it is etcdutl since etcd 3.6.");
    (call.host.utl)(&words).map_err(|failure| match failure {
        UtlFailure::Arguments => Failure::Exit(status::ARGUMENTS),
        UtlFailure::Flags | UtlFailure::Failed => Failure::already_printed(),
    })
}

/// Converts an argument to a string for the operating system.
pub fn os_string(word: &Bytes) -> OsString {
    OsString::from_vec(word.to_vec())
}
