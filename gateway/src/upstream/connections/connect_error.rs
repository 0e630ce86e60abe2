//! Explains why an endpoint cannot be used, and what to do about it.

use std::{io, time::Duration};

use forebay_edge::tls::HandshakeFailure;
use http::uri::Scheme;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time,
};

use super::lifecycle::ConnectionPhase;
use crate::upstream::{Address, Connector};

/// Time limit for finding out which protocol an endpoint speaks.
const DIAGNOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// An empty TLS handshake. A TLS server responds with an alert, an HTTP/1.1 server with a status line.
const EMPTY_HANDSHAKE: [u8; 9] = [22, 3, 1, 0, 4, 1, 0, 0, 0];
/// A request that etcd answers on a port without TLS. It closes the connection after a TLS handshake there.
const HTTP_REQUEST: &[u8] = b"GET /version HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";

/// Reason why the gateway cannot connect to an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// The host name cannot be resolved.
    #[error("its host name cannot be resolved: {0}")]
    Unresolved(String),
    /// The host can be reached, but the port is closed. Or the Unix socket does not exist.
    #[error("it refuses connections: nothing listens there")]
    Refused,
    /// The network reported an error.
    #[error("it cannot be reached: {0}")]
    Unreachable(String),
    /// Connecting took too long.
    #[error("connecting takes longer than --dial-timeout")]
    TimedOut,
    /// The address has `http`, but the port speaks TLS.
    #[error("the endpoint speaks TLS: use https://, or unixs:// for a socket")]
    SpeaksTls,
    /// The address has `https`, but the port does not speak TLS.
    #[error("the endpoint does not speak TLS: use http://, or no TLS flags for a socket")]
    SpeaksPlaintext,
    /// The endpoint closed the connection because it requires a client certificate.
    #[error(
        "the endpoint requires a client certificate that it trusts: name one with --cert and --key, or check its dates, CA and revocation"
    )]
    WantsCertificate,
    /// The endpoint's certificate is not valid.
    #[error("the endpoint's certificate cannot be verified ({0}): see --cacert and --tls-server-name")]
    UntrustedCertificate(String),
    /// Both sides have no TLS version or no cipher suite in common.
    #[error("the endpoint and the gateway have no TLS version or cipher suite in common")]
    NothingInCommon,
    /// The endpoint is an HTTP/1.1 server.
    #[error("the endpoint speaks HTTP/1.1 and not gRPC: name a client URL of etcd")]
    SpeaksHttp1,
    /// The endpoint accepts connections and closes them.
    #[error(
        "it closes connections before it answers: is it a proxy without a member behind it, or has it revoked --cert?"
    )]
    Closes,
    /// The endpoint accepts connections and never responds.
    #[error("it accepts connections and does not answer")]
    Silent,
    /// The endpoint allows no streams.
    #[error("it accepts connections and allows no calls on them (SETTINGS_MAX_CONCURRENT_STREAMS is 0)")]
    NoStreams,
    /// The name has several addresses, and the one that has accepted the connection is that of a learner.
    #[error("of its addresses, only that of a learner has answered so far")]
    Learner,
}

impl ConnectError {
    /// Returns whether the error lasts until the operator changes the configuration.
    pub(crate) fn is_permanent(&self) -> bool {
        matches!(
            self,
            ConnectError::SpeaksTls
                | ConnectError::SpeaksPlaintext
                | ConnectError::WantsCertificate
                | ConnectError::UntrustedCertificate(_)
                | ConnectError::NothingInCommon
                | ConnectError::SpeaksHttp1
        )
    }

    /// Returns the error for an attempt that took too long.
    pub(crate) fn timed_out(phase: ConnectionPhase, streams_max: Option<usize>) -> ConnectError {
        match (phase, streams_max) {
            (ConnectionPhase::Handshaking, Some(0)) => ConnectError::NoStreams,
            (ConnectionPhase::Handshaking, _) => ConnectError::Silent,
            _ => ConnectError::TimedOut,
        }
    }

    /// Returns the error for an attempt that failed in a phase.
    pub(crate) fn of(phase: ConnectionPhase, error: &io::Error) -> ConnectError {
        match HandshakeFailure::of(error) {
            Some(HandshakeFailure::NoTls) => return ConnectError::SpeaksPlaintext,
            Some(HandshakeFailure::WantsCertificate) => return ConnectError::WantsCertificate,
            Some(HandshakeFailure::UntrustedCertificate(reason)) => return ConnectError::UntrustedCertificate(reason),
            Some(HandshakeFailure::NothingInCommon) => return ConnectError::NothingInCommon,
            None => {}
        }
        use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound, TimedOut, UnexpectedEof};
        match (phase, error.kind()) {
            (ConnectionPhase::Resolving, _) => ConnectError::Unresolved(error.to_string()),
            (ConnectionPhase::Connecting, ConnectionRefused | NotFound) => ConnectError::Refused,
            (ConnectionPhase::Connecting, TimedOut) => ConnectError::TimedOut,
            (ConnectionPhase::Connecting, BrokenPipe | ConnectionReset | UnexpectedEof) => ConnectError::Closes,
            (ConnectionPhase::Connecting, _) => ConnectError::Unreachable(error.to_string()),
            _ => ConnectError::Closes,
        }
    }

    /// Examines an endpoint that closes connections, because it may speak another protocol.
    pub(crate) async fn diagnose(self, connector: &dyn Connector, address: &Address) -> ConnectError {
        if self != ConnectError::Closes {
            return self;
        }
        let expects_tls = address.scheme != Scheme::HTTP;
        let probing = async {
            let mut plain = address.clone();
            plain.scheme = Scheme::HTTP;
            let mut io = connector.open(&plain, connector.resolve(address).await?).await?.io;
            io.write_all(if expects_tls { HTTP_REQUEST } else { &EMPTY_HANDSHAKE }).await?;
            let mut answer = [0; 12];
            // A TLS alert is shorter than the beginning of a status line.
            io.read_exact(&mut answer[..if expects_tls { 12 } else { 5 }]).await.map(|_| answer)
        };
        match (expects_tls, time::timeout(DIAGNOSE_TIMEOUT, probing).await) {
            (true, Ok(Ok(answer))) if answer == *b"HTTP/1.1 200" => ConnectError::SpeaksPlaintext,
            (false, Ok(Ok([21 | 22, 3, ..]))) => ConnectError::SpeaksTls,
            (false, Ok(Ok(answer))) if answer.starts_with(b"HTTP/") => ConnectError::SpeaksHttp1,
            _ => self,
        }
    }
}
