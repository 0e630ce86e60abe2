//! Functions that the caller provides: TLS, DNS and the tools for files.

use futures::future::BoxFuture;

use crate::client::Dial;

/// Settings for TLS connections. A setting that was not given is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    pub cert: String,
    pub key: String,
    pub cacert: String,
    /// The domain of `--discovery-srv`, if the server's certificate must belong to it.
    pub discovery_domain: String,
    /// True if the server's certificate is not verified.
    pub is_insecure: bool,
}

/// Returns the function that opens connections. The arguments are the TLS files, whether there will be TLS, and the
/// ALPN name of the protocol.
pub type DialWith = fn(&TlsFiles, bool, &'static str) -> Result<Dial, String>;

/// Endpoints that are found through DNS.
pub type DiscoveryFuture = BoxFuture<'static, Result<Vec<String>, String>>;

/// The kind of a failure of `forebay utl`. It has printed the error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UtlFailure {
    /// A flag is unknown, or its value cannot be parsed.
    Flags,
    /// The arguments are invalid in another way.
    Arguments,
    /// The command has run and failed.
    Failed,
}

/// Runs `forebay utl` with these arguments.
pub type RunUtl = fn(&[String]) -> Result<(), UtlFailure>;

/// Functions and names that the caller provides.
#[derive(Clone)]
pub struct HostFunctions {
    /// The name of the program in help texts and errors: `etcdctl` or `forebay ctl`.
    pub program: String,
    /// The release of etcd, and the version of the API.
    pub versions: [&'static str; 2],
    pub dial: DialWith,
    /// Finds the endpoints of a domain. The second argument is the suffix of the service name.
    pub discover: fn(String, String) -> DiscoveryFuture,
    /// Checks if members can have these URLs, which are separated by commas. Returns the reason if not.
    pub check_urls: fn(&str) -> Result<(), String>,
    pub utl: RunUtl,
    /// Tells the host that the command handles SIGINT and SIGTERM from now on.
    pub take_over_signals: fn(),
    /// Returns true if SIGHUP should stop a command. It is false under `nohup`.
    pub stops_at_hangup: fn() -> bool,
}
