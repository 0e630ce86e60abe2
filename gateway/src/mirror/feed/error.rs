//! The reasons why the mirror cannot be filled or kept current.

use forebay_keyspace::mirror::Desync;
use forebay_proto::Error;
use tonic::{Code, Status};

use super::{file::FileError, watch_protocol::ProtocolViolation};
use crate::{
    monotonic_reads::rollback_detector::Rollback,
    own_calls::{
        caller::HAS_NAMESPACES,
        identity::{denial, needs_login},
    },
};

/// Reason why there is no mirror at the moment.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FeedError {
    /// The upstream is unreachable or returned an error.
    #[error("a request to the upstream failed: {0}")]
    Unreachable(Status),
    /// The upstream requires a user and the gateway has none, or its user may not read the mirrored keys.
    #[error("the upstream denies the gateway read access ({}); {}", .0.message(), step_after_denial(.0))]
    Unauthorised(Status),
    /// A limit of the upstream keeps refusing the mirror's watch.
    #[error("the upstream keeps refusing the mirror's watch: {0}")]
    Refused(String),
    /// A limit of the upstream keeps refusing the comparison after an outage, so it may have been restored.
    #[error("the upstream keeps refusing the reads that compare it with the mirror: {0}")]
    Unverified(String),
    /// A compaction prevents that comparison.
    #[error("the upstream was compacted during an outage, so it cannot be compared with the mirror")]
    UnverifiedCompacted,
    /// A value that cannot be read prevents that comparison.
    #[error("cannot read the mirror's file to compare it with the upstream; check the disk of --data-dir")]
    UnverifiedFile,
    /// The keys need more memory than the mirror may use.
    #[error("the keys do not fit into --mirror-max-bytes")]
    TooLarge,
    /// The mirror's file cannot be written or read.
    #[error("cannot use the mirror's file: {0}")]
    File(#[from] FileError),
    /// The upstream's watches are not reliable enough to mirror only some of its keys.
    #[error("the upstream is too old to mirror only some prefixes; upgrade it to at least 3.4.34 or 3.5.16")]
    TooOld,
    /// The upstream is a gateway that shows its clients different keys.
    #[error("the upstream is a gateway with namespaces; start this gateway with --mirror=off")]
    Namespaces,
    /// The upstream has compacted the next revision.
    #[error("the upstream has compacted the next revision that the mirror needs")]
    Compacted,
    /// The upstream has compacted at the next revision, and its release then omits the deletes of that revision.
    #[error("etcd may have omitted a delete from the watch after a compaction; 3.4.34 and 3.5.16 repair this")]
    OmittedDelete,
    /// The upstream violated the watch protocol.
    #[error("{0}")]
    Fault(ProtocolViolation),
    /// The upstream's data contradicts the mirror.
    #[error("{0}")]
    Desync(#[from] Desync),
    /// The audit found a difference between the mirror and the upstream.
    #[error("an audit found that the mirror differs from the upstream")]
    Audit,
    /// Loading the history for the window takes too long, or too much memory.
    #[error("loading the history from the upstream takes too long, or too much memory")]
    Late,
    /// The watch lags so far that a new list is faster, or needs less memory.
    #[error("the mirror lags too far behind the upstream")]
    Behind,
    /// The upstream was restored to an older state, or is another cluster.
    #[error("{0}")]
    Rollback(Rollback),
}

impl FeedError {
    /// Label for metrics.
    pub(super) fn reason(&self) -> &'static str {
        match self {
            FeedError::Unreachable(_) => "unreachable",
            FeedError::Unauthorised(_) => "unauthorised",
            FeedError::Refused(_) | FeedError::Unverified(_) => "refused",
            FeedError::TooLarge => "too_large",
            FeedError::File(_) | FeedError::UnverifiedFile => "file",
            FeedError::TooOld => "too_old",
            FeedError::Namespaces => "namespaces",
            FeedError::Compacted | FeedError::OmittedDelete | FeedError::UnverifiedCompacted => "compacted",
            FeedError::Fault(fault) => fault.reason(),
            FeedError::Desync(desync) => desync.reason(),
            FeedError::Audit => "audit",
            FeedError::Late => "late",
            FeedError::Behind => "behind",
            FeedError::Rollback(Rollback::Cluster) => "cluster",
            FeedError::Rollback(Rollback::Revision) => "revision",
        }
    }
}

impl From<Status> for FeedError {
    /// Classifies the status of a failed call. Only its text counts, because etcd's grpc-proxy loses the code.
    fn from(status: Status) -> FeedError {
        match status.message() {
            HAS_NAMESPACES => FeedError::Namespaces,
            text if text == Error::Compacted.message() => FeedError::Compacted,
            text if denial(text).is_some() => FeedError::Unauthorised(status),
            _ => FeedError::Unreachable(status),
        }
    }
}

/// Says what follows a denial. A token that has expired is no fault of the user's permissions.
fn step_after_denial(denial: &Status) -> &'static str {
    match needs_login(denial) {
        true => "the gateway logs in again",
        false => "--upstream-user must be able to read all mirrored keys",
    }
}

/// Returns true if a limit of the upstream has refused a call. etcd's grpc-proxy keeps only the text.
pub(super) fn is_limited(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted || Error::TooManyRequests.matches(status)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_compaction_is_recognized_without_its_code() {
        assert_matches!(Status::unknown(Error::Compacted.message()).into(), FeedError::Compacted);
    }

    #[test]
    fn a_refused_token_is_not_blamed_on_permissions() {
        let names_the_flag =
            |error: Error| FeedError::from(Status::from(error)).to_string().contains("--upstream-user");
        assert!(names_the_flag(Error::PermissionDenied) && names_the_flag(Error::UserEmpty));
        assert!(!names_the_flag(Error::InvalidAuthToken));
    }

    #[test]
    fn a_denial_is_recognized_in_a_call_and_in_a_cancelled_watch() {
        let texts = [
            (Error::PermissionDenied.message(), true),
            ("auth: revision in header is old", true),
            ("no leader", false),
        ];
        for (text, is_denial) in texts {
            assert_eq!(denial(&format!("rpc error: code = Unknown desc = {text}")).is_some(), is_denial, "{text}");
            assert_eq!(matches!(Status::unknown(text).into(), FeedError::Unauthorised(_)), is_denial, "{text}");
        }
    }
}
