//! The reasons for a failed TLS handshake.

use std::io;

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

use super::ExplainedError;

/// The reason why a handshake failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandshakeFailure {
    /// The other side does not speak TLS.
    NoTls,
    /// The other side requires a certificate, or does not trust the one that it got.
    WantsCertificate,
    /// The other side's certificate is not trusted here, for this reason.
    UntrustedCertificate(String),
    /// The two sides have no TLS version or cipher suite in common.
    NothingInCommon,
}

impl HandshakeFailure {
    /// Reads the reason from a connection's error; `None` if the error has another cause.
    pub fn of(error: &io::Error) -> Option<HandshakeFailure> {
        use AlertDescription as Alert;
        let error = error.get_ref()?.downcast_ref::<ExplainedError>().map_or(error, |with_advice| &with_advice.error);
        match error.get_ref()?.downcast_ref::<Error>()? {
            Error::InvalidMessage(InvalidMessage::InvalidContentType) => Some(HandshakeFailure::NoTls),
            Error::InvalidCertificate(CertificateError::Other(error)) => {
                Some(HandshakeFailure::UntrustedCertificate(error.to_string()))
            }
            Error::InvalidCertificate(error) => Some(HandshakeFailure::UntrustedCertificate(error.to_string())),
            Error::PeerIncompatible(_) => Some(HandshakeFailure::NothingInCommon),
            Error::AlertReceived(alert) => match alert {
                Alert::CertificateRequired
                | Alert::BadCertificate
                | Alert::UnsupportedCertificate
                | Alert::CertificateRevoked
                | Alert::CertificateExpired
                | Alert::CertificateUnknown
                | Alert::UnknownCA
                // The other side trusts a CA of the same name, with another key.
                | Alert::DecryptError
                | Alert::AccessDenied => Some(HandshakeFailure::WantsCertificate),
                Alert::HandshakeFailure | Alert::ProtocolVersion | Alert::InsufficientSecurity => {
                    Some(HandshakeFailure::NothingInCommon)
                }
                _ => None,
            },
            _ => None,
        }
    }
}
