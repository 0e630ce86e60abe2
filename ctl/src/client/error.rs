//! The errors of requests, with the texts of etcd's Go client.

use std::{error::Error as _, fmt};

use forebay_proto::http_error;
use tonic::{Code, ConnectError, Status};

/// The reason why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The deadline was reached.
    Deadline {
        /// The reason why there was no connection, if that caused the delay.
        because: Option<String>,
    },
    /// An error of etcd, which clients recognise by its text.
    Etcd { code: Code, text: String },
    /// Any other error that the server returned.
    Status { code: Code, text: String },
    /// The connection broke before the response arrived.
    Broken(String),
    /// An error of the client itself.
    Local(String),
}

/// The state of a request that has no successful response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LostRequest {
    /// The server has not begun to process the request. So it can be sent again, even if it is a write.
    Unsent(String),
    /// The server may or may not have executed the request.
    Broken(String),
    /// The server returned an error.
    Refused(Error),
}

/// Errors of the server that the Go client does not recognise. It prints them like any other status.
const FOREIGN: [&str; 6] = [
    "etcdserver: watch canceled",
    "etcdserver: invalid client api version",
    "etcdserver: permission not given",
    "etcdserver: request timed out, waiting for the applied index took too long",
    "etcdserver: request canceled",
    "etcdserver: context deadline exceeded",
];

/// The beginning of Go's text for an HTTP error.
const UNEXPECTED_HTTP: &str = "unexpected HTTP status code received from server: ";
/// The beginning of tonic's text for a stream that ends without a status, as after a load balancer's idle timeout.
const NO_TRAILERS: &str = "protocol error: missing grpc-status trailer";

impl Error {
    /// Converts a server's error.
    pub fn answered(code: Code, text: &str) -> Error {
        let known = forebay_proto::Error::ALL.iter().find(|error| error.message() == text);
        match known.filter(|_| !FOREIGN.contains(&text)) {
            Some(error) => Error::Etcd { code: error.code(), text: text.to_owned() },
            None => Error::Status { code, text: text.to_owned() },
        }
    }

    /// Returns true if this is the given error of etcd.
    pub fn is(&self, error: forebay_proto::Error) -> bool {
        matches!(self, Error::Etcd { text, .. } if text == error.message())
    }

    /// Returns true if another member may answer the request, or the same member a moment later.
    pub fn is_unavailable(&self) -> bool {
        match self {
            Error::Etcd { code, .. } | Error::Status { code, .. } => *code == Code::Unavailable,
            Error::Broken(_) => true,
            Error::Deadline { .. } | Error::Local(_) => false,
        }
    }

    /// Returns a hint for the next step, for common errors.
    pub fn hint(&self) -> Option<String> {
        use forebay_proto::Error as Known;
        let text = match self {
            Error::Deadline { because: Some(because) } => {
                let next = match because.to_lowercase().contains("certificate") {
                    true => "--cert and --key name your certificate, and --cacert names the CA of the server.",
                    false => "Is a member running there? --endpoints names others.",
                };
                return Some(format!("{because}\n{next}"));
            }
            Error::Broken(why) => {
                return Some(format!("{why}\nThe server may have done it nevertheless: look before you do it again."));
            }
            Error::Etcd { text, .. } | Error::Status { text, .. } => text.as_str(),
            Error::Deadline { because: None } | Error::Local(_) => return None,
        };
        if let Some(http_status) = text.strip_prefix(UNEXPECTED_HTTP) {
            let hint = match http_status.starts_with("404") {
                true => "That port does not serve etcd's API. Is it a peer port? --endpoints takes client ports.",
                false => "This response does not come from etcd. If there is a load balancer, its log says why.",
            };
            return Some(hint.to_owned());
        }
        let next = [
            (Known::UserEmpty, "Users are on in this cluster: say who you are with --user NAME."),
            (Known::InvalidAuthToken, "Users are on in this cluster: say who you are with --user NAME."),
            (Known::AuthFailed, "Name or password is wrong. `user list` as root shows the names."),
            (
                Known::PermissionDenied,
                "`user get NAME --detail` as root shows what a user may do. Through a gateway, use --user.",
            ),
            (Known::NoSpace, "Make room: compaction REVISION, defrag --cluster, then alarm disarm."),
            (Known::Compacted, "That revision is gone. Without --rev you get what there is now."),
            (Known::FutureRev, "`endpoint status -w json` shows the revision that the cluster is at."),
            (Known::LeaseNotFound, "It has expired or was revoked. `lease list` shows those that live, in hex."),
            (Known::DuplicateKey, "A txn may write each key only once."),
            (Known::RequestTooLarge, "The server's --max-request-bytes is the limit; large values belong elsewhere."),
            (Known::MemberNotFound, "`member list` shows the ids."),
            (Known::LearnerNotReady, "It still catches up. Try again in a moment."),
            (Known::NoLeader, "A majority of the members must run: `endpoint health --cluster` shows which do."),
            (Known::RootUserNotExist, "First: user add root"),
            (Known::UserNotFound, "`user list` shows the names."),
            (Known::RoleNotFound, "`role list` shows the names."),
        ];
        next.iter().find(|(known, _)| known.message() == text).map(|(_, next)| (*next).to_owned())
    }
}

impl std::error::Error for Error {}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Deadline { .. } => f.write_str("context deadline exceeded"),
            Error::Etcd { text, .. } | Error::Local(text) => f.write_str(text),
            Error::Status { code, text } => write!(f, "rpc error: code = {} desc = {text}", name(*code)),
            Error::Broken(_) => f.write_str("rpc error: code = Unavailable desc = error reading from server: EOF"),
        }
    }
}

/// Returns the name of a code, as Go prints it.
fn name(code: Code) -> String {
    match code {
        Code::Ok => "OK".to_owned(),
        Code::Cancelled => "Canceled".to_owned(),
        other => format!("{other:?}"),
    }
}

impl LostRequest {
    /// Distinguishes an error response from a failed connection.
    pub(super) fn new(status: &Status) -> LostRequest {
        if status.code() == Code::Unknown && status.message().starts_with(NO_TRAILERS) {
            return LostRequest::Broken("the stream ended without a status".to_owned());
        }
        let mut source = status.source();
        if source.is_none() {
            return LostRequest::Refused(refusal(status));
        }
        let mut innermost = String::new();
        while let Some(error) = source {
            innermost = error.to_string();
            let is_unsent = error.is::<ConnectError>()
                || error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled)
                || error.downcast_ref::<h2::Error>().is_some_and(was_not_begun);
            if is_unsent {
                return LostRequest::Unsent(error.source().map_or(innermost, deepest));
            }
            source = error.source();
        }
        LostRequest::Broken(innermost)
    }
}

/// Returns true if the server has not processed the stream. A server that shuts down refuses such streams, or leaves
/// them out of its GOAWAY frame. The library reports the latter only as a GOAWAY without an error.
fn was_not_begun(error: &h2::Error) -> bool {
    let reason = error.reason();
    error.is_remote()
        && (reason == Some(h2::Reason::REFUSED_STREAM) || error.is_go_away() && reason == Some(h2::Reason::NO_ERROR))
}

/// Returns the text of the innermost error, which is the most specific one.
fn deepest(mut error: &(dyn std::error::Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Converts an error status. If tonic has made it of an HTTP error or of a response that was too large, code and text
/// are Go's.
fn refusal(status: &Status) -> Error {
    if let Some(http_status) = http_error::status_in(status.message()) {
        let reason = http::StatusCode::from_u16(http_status).ok().and_then(|status| status.canonical_reason());
        let text = format!("{UNEXPECTED_HTTP}{http_status} ({})", reason.unwrap_or_default());
        return Error::Status { code: http_error::code(http_status), text };
    }
    let too_large = || {
        let rest = status.message().strip_prefix("Error, decoded message length too large: found ")?;
        let (found, limit) = rest.strip_suffix(" bytes")?.split_once(" bytes, the limit is: ")?;
        let text = format!("grpc: received message larger than max ({found} vs. {limit})");
        Some(Error::Status { code: Code::ResourceExhausted, text })
    };
    too_large().unwrap_or_else(|| Error::answered(status.code(), status.message()))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn the_hint_for_a_timeout_depends_on_its_cause() {
        let hint = |because: &str| Error::Deadline { because: Some(because.to_owned()) }.hint().unwrap();
        for cause in ["received fatal alert: CertificateRequired", "invalid peer certificate: UnknownIssuer"] {
            assert!(hint(cause).contains("--cacert"), "{cause}");
        }
        assert!(hint("Connection refused (os error 111)").contains("--endpoints"));
    }

    #[test]
    fn errors_have_the_texts_of_the_go_client() {
        for (code, text, shown) in [
            (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted", None),
            (Code::Unavailable, "etcdserver: no leader", None),
            (
                Code::InvalidArgument,
                "etcdserver: permission not given",
                Some("rpc error: code = InvalidArgument desc = etcdserver: permission not given"),
            ),
            (Code::Cancelled, "gone", Some("rpc error: code = Canceled desc = gone")),
        ] {
            assert_eq!(Error::answered(code, text).to_string(), shown.unwrap_or(text));
        }
        let large =
            Status::out_of_range("Error, decoded message length too large: found 34 bytes, the limit is: 10 bytes");
        assert_eq!(
            refusal(&large).to_string(),
            "rpc error: code = ResourceExhausted desc = grpc: received message larger than max (34 vs. 10)"
        );
    }

    #[test]
    fn a_status_without_a_source_is_an_answer() {
        let status = Status::unavailable("etcdserver: no leader");
        assert_matches!(LostRequest::new(&status), LostRequest::Refused(error) if error.is_unavailable());
    }
}
