//! The errors of etcd's API: a table of gRPC codes and exact texts.
//!
//! Clients recognise an error by its text and not by its code, so the text is part of the protocol.

use tonic::{Code, Status};

macro_rules! errors {
    ($($(#[$doc:meta])* $name:ident = $code:ident, $text:literal;)*) => {
        /// An error of etcd's API.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
        pub enum Error {
            $($(#[$doc])* #[error($text)] $name,)*
        }

        impl Error {
            /// All errors of the table.
            pub const ALL: &[Error] = &[$(Error::$name),*];

            /// The gRPC code of the error.
            pub fn code(self) -> Code {
                match self { $(Error::$name => Code::$code,)* }
            }

            /// The exact text on the wire.
            pub fn message(self) -> &'static str {
                match self { $(Error::$name => $text,)* }
            }
        }
    };
}

/// The text with which a member refuses logins if it has only the public key for JWTs. etcd's client library has no
/// named error for it.
pub const VERIFY_ONLY_KEY: &str = "auth: token signing attempted with verify-only key";

/// The text with which a gateway refuses a write that it has sent to no member. After no other text does etcd's client
/// library send a write again.
pub const NEVER_SENT: &str = "there is no connection available";

errors! {
    /// A request, compare or operation without a key.
    EmptyKey = InvalidArgument, "etcdserver: key is not provided";
    /// `ignore_value` or `ignore_lease` was set for a missing key, or a `RequestOp` is empty.
    KeyNotFound = InvalidArgument, "etcdserver: key not found";
    /// A put has `ignore_value` and a value.
    ValueProvided = InvalidArgument, "etcdserver: value is provided";
    /// A put has `ignore_lease` and a lease.
    LeaseProvided = InvalidArgument, "etcdserver: lease is provided";
    /// A txn has more compares or operations than `--max-txn-ops` allows at its level.
    TooManyOps = InvalidArgument, "etcdserver: too many operations in txn request";
    /// A branch of a txn changes a key twice.
    DuplicateKey = InvalidArgument, "etcdserver: duplicate key given in txn request";
    /// The metadata key `client-api-version` is not UTF-8.
    InvalidClientApiVersion = InvalidArgument, "etcdserver: invalid client api version";
    /// The sort order or the sort target has an unknown number.
    InvalidSortOption = InvalidArgument, "etcdserver: invalid sort option";
    /// The revision is below the compacted one.
    Compacted = OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    /// The revision is above the current one.
    FutureRev = OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    /// The backend quota is used up, or the NOSPACE alarm is raised.
    NoSpace = ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    /// The lease does not exist, or has expired.
    LeaseNotFound = NotFound, "etcdserver: requested lease not found";
    /// A new lease has the ID of an existing one.
    LeaseExist = FailedPrecondition, "etcdserver: lease already exists";
    /// The TTL of a lease is above 9,000,000,000 s.
    LeaseTtlTooLarge = OutOfRange, "etcdserver: too large lease TTL";
    /// The client has ended its watch stream.
    WatchCanceled = Cancelled, "etcdserver: watch canceled";
    /// A new member has the ID of an existing one.
    MemberExist = FailedPrecondition, "etcdserver: member ID already exist";
    /// Another member already has this peer URL.
    PeerUrlExist = FailedPrecondition, "etcdserver: Peer URLs already exists";
    /// After this membership change, too few members would be started.
    MemberNotEnoughStarted = FailedPrecondition, "etcdserver: re-configuration failed due to not enough started members";
    /// The peer URLs cannot be parsed.
    MemberBadUrls = InvalidArgument, "etcdserver: given member URLs are invalid";
    /// No member has this ID.
    MemberNotFound = NotFound, "etcdserver: member not found";
    /// The member to promote is not a learner.
    MemberNotLearner = FailedPrecondition, "etcdserver: can only promote a learner member";
    /// The learner to promote is too far behind.
    LearnerNotReady = FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader";
    /// A new learner would exceed `--max-learners`.
    TooManyLearners = FailedPrecondition, "etcdserver: too many learner members in cluster";
    /// The message comes from another cluster.
    ClusterIdMismatch = FailedPrecondition, "etcdserver: cluster ID mismatch";
    /// The proposal exceeds `--max-request-bytes`.
    RequestTooLarge = InvalidArgument, "etcdserver: request is too large";
    /// The server is overloaded. The request was not forwarded, and can be retried later.
    TooManyRequests = ResourceExhausted, "etcdserver: too many requests";
    /// Auth cannot be enabled without a root user.
    RootUserNotExist = FailedPrecondition, "etcdserver: root user does not exist";
    /// Auth cannot be enabled while the root user does not have the root role.
    RootRoleNotExist = FailedPrecondition, "etcdserver: root user does not have root role";
    /// A new user has the name of an existing one.
    UserAlreadyExist = FailedPrecondition, "etcdserver: user name already exists";
    /// The user name is missing, or the token is missing while auth is enabled.
    UserEmpty = InvalidArgument, "etcdserver: user name is empty";
    /// No user has this name.
    UserNotFound = FailedPrecondition, "etcdserver: user name not found";
    /// A new role has the name of an existing one.
    RoleAlreadyExist = FailedPrecondition, "etcdserver: role name already exists";
    /// No role has this name.
    RoleNotFound = FailedPrecondition, "etcdserver: role name not found";
    /// The role name is missing.
    RoleEmpty = InvalidArgument, "etcdserver: role name is empty";
    /// The user name or the password is wrong.
    AuthFailed = InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    /// A grant contains no permission.
    PermissionNotGiven = InvalidArgument, "etcdserver: permission not given";
    /// The user does not have the necessary permission.
    PermissionDenied = PermissionDenied, "etcdserver: permission denied";
    /// The user does not have the role to revoke.
    RoleNotGranted = FailedPrecondition, "etcdserver: role is not granted to the user";
    /// The role does not have the permission to revoke.
    PermissionNotGranted = FailedPrecondition, "etcdserver: permission is not granted to the role";
    /// A client tried to log in while auth is disabled.
    AuthNotEnabled = FailedPrecondition, "etcdserver: authentication is not enabled";
    /// The token is unknown or has expired.
    InvalidAuthToken = Unauthenticated, "etcdserver: invalid auth token";
    /// The change would lock out all users, or a permission is malformed.
    InvalidAuthMgmt = InvalidArgument, "etcdserver: invalid auth management";
    /// The auth store has changed since the token was issued or the permission was checked. The client must log in
    /// again.
    AuthOldRevision = InvalidArgument, "etcdserver: revision of auth store is old";
    /// No leader is known.
    NoLeader = Unavailable, "etcdserver: no leader";
    /// Only the leader can serve this request.
    NotLeader = FailedPrecondition, "etcdserver: not leader";
    /// The leader has changed while a read was waiting.
    LeaderChanged = Unavailable, "etcdserver: leader changed";
    /// The cluster version does not allow this call.
    NotCapable = FailedPrecondition, "etcdserver: not capable";
    /// The member is shutting down.
    Stopped = Unavailable, "etcdserver: server stopped";
    /// There was no response from a quorum in time.
    Timeout = Unavailable, "etcdserver: request timed out";
    /// The same as [`Error::Timeout`], and the leader was lost meanwhile.
    TimeoutDueToLeaderFail = Unavailable, "etcdserver: request timed out, possibly due to previous leader failure";
    /// The same as [`Error::Timeout`], and the peers could not be reached.
    TimeoutDueToConnectionLost = Unavailable, "etcdserver: request timed out, possibly due to connection lost";
    /// The member did not apply its committed entries in time.
    TimeoutWaitAppliedIndex = Unavailable, "etcdserver: request timed out, waiting for the applied index took too long";
    /// Too few members are connected for a membership change.
    Unhealthy = Unavailable, "etcdserver: unhealthy cluster";
    /// The CORRUPT alarm is raised.
    Corrupt = DataLoss, "etcdserver: corrupt cluster";
    /// A learner cannot serve this request.
    NotSupportedForLearner = FailedPrecondition, "etcdserver: rpc not supported for learner";
    /// This member cannot become the leader.
    BadLeaderTransferee = FailedPrecondition, "etcdserver: bad leader transferee";
    /// The target version of a downgrade cannot be parsed.
    WrongDowngradeVersionFormat = InvalidArgument, "etcdserver: wrong downgrade target version format";
    /// The target version of a downgrade is not one minor version lower.
    InvalidDowngradeTargetVersion = InvalidArgument, "etcdserver: invalid downgrade target version";
    /// A downgrade was requested before the cluster version is known.
    ClusterVersionUnavailable = FailedPrecondition, "etcdserver: cluster version not found during downgrade";
    /// Another downgrade is already running.
    DowngradeInProcess = FailedPrecondition, "etcdserver: cluster has a downgrade job in progress";
    /// There is no downgrade to cancel.
    NoInflightDowngrade = FailedPrecondition, "etcdserver: no inflight downgrade job";
    /// The client has cancelled the request.
    Canceled = Cancelled, "etcdserver: request canceled";
    /// The client's deadline has passed.
    DeadlineExceeded = DeadlineExceeded, "etcdserver: context deadline exceeded";
}

impl Error {
    /// Returns whether a status is this error. Only the text counts, because codes differ between releases of etcd.
    pub fn matches(self, status: &Status) -> bool {
        status.message() == self.message()
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        Status::new(error.code(), error.message())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_etcds() {
        let table = include_str!("../testdata/errors.txt");
        let rows: Vec<_> = table.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(rows.len(), Error::ALL.len());
        for (row, error) in rows.iter().zip(Error::ALL) {
            let (code, message) = row.split_once(' ').expect("a row is a code number and a text");
            assert_eq!(code.parse::<i32>().unwrap(), error.code() as i32, "{message}");
            assert_eq!(message, error.message());
        }
    }
}
