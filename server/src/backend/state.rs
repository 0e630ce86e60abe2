//! The state in a db file, read into memory.

use std::{ops::ControlFlow, time::Instant};

use forebay_keyspace::{Keyspace, RecordError, Restore};
use forebay_proto::KeyRange;
use forebay_storage::{
    db::{self, ReadTxn},
    schema,
    snap::Membership,
};

use super::{BackendOp, load::LoadedKeys};
use crate::{
    lease::{LeaseRules, Lessor},
    maintenance::alarms::Alarms,
    raft,
    version::{self, Version},
};

/// The state that a db file contains.
pub(crate) struct StoredState {
    pub(crate) keyspace: Keyspace,
    pub(crate) lessor: Lessor,
    pub(crate) auth: schema::Auth,
    pub(crate) alarms: Alarms,
    pub(crate) membership: Membership,
    /// The target version of a running downgrade.
    pub(crate) downgrade: Option<String>,
    storage_version: Option<String>,
    pub(crate) applied: raft::AppliedPosition,
    pub(crate) term: u64,
    /// The revision of a compaction that was accepted but not finished.
    pub(crate) unfinished: Option<i64>,
}

impl StoredState {
    /// Returns true if the cluster's version is unknown or below 3.6, so that etcd may have used its v2 store.
    pub(crate) fn is_before_3_6(&self) -> bool {
        self.membership.cluster_version.as_deref().and_then(version::storage).is_none()
    }

    /// Returns the change that makes the file's storage version follow the cluster's, if it does not. After a mistaken
    /// `utl migrate`, it would lock out the etcd that the cluster's version allows.
    pub(crate) fn repair_storage_version(&self) -> Option<BackendOp> {
        let wanted = version::storage(self.membership.cluster_version.as_deref()?);
        (self.storage_version.as_deref() != wanted).then(|| BackendOp::storage_version(wanted))
    }
}

/// The reasons why the state in a db file cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StateError {
    #[error("{0}")]
    Schema(#[from] schema::Error),
    #[error("{0}")]
    Record(#[from] RecordError),
    #[error("{0} is not a valid revision")]
    Key(String),
    #[error("expected bucket {}, found none", .0.escape_ascii())]
    Lost(&'static [u8]),
    #[error("its keys need {needed_mib} MiB of memory, but --memory-limit is {limit_mib} MiB")]
    Memory { needed_mib: u64, limit_mib: u64 },
    /// A newer release wrote the file, so this release may misunderstand its data.
    #[error("expected a {what} of at most {}, found {found}", Version::server().minor())]
    Newer { what: &'static str, found: Version },
}

impl From<db::Error> for StateError {
    fn from(error: db::Error) -> StateError {
        StateError::Schema(error.into())
    }
}

/// Refuses a file that has lost a bucket. Must be called before missing buckets are created.
pub(crate) fn must_have_all_buckets(txn: &ReadTxn) -> Result<(), StateError> {
    schema::lost_bucket(txn)?.map_or(Ok(()), |bucket| Err(StateError::Lost(bucket)))
}

#[cfg(test)]
impl StoredState {
    /// The state in a new file.
    pub(crate) fn empty() -> StoredState {
        StoredState {
            keyspace: Keyspace::new(),
            lessor: Lessor::new(LeaseRules::default()),
            auth: schema::Auth::default(),
            alarms: Alarms::default(),
            membership: Membership::default(),
            downgrade: None,
            storage_version: None,
            applied: raft::AppliedPosition::default(),
            term: 0,
            unfinished: None,
        }
    }
}

impl StoredState {
    /// Reads everything except the keys, which were loaded when the file was opened.
    ///
    /// Leases do not expire yet, because a member that reads its file is not a leader.
    pub(crate) fn read(txn: &ReadTxn, keys: LoadedKeys, leases: LeaseRules) -> Result<StoredState, StateError> {
        must_have_all_buckets(txn)?;
        schema::check_last_written(txn)?;
        let (scheduled, finished) = schema::read_compactions(txn)?;
        let mut restore = Restore::new(finished);
        for piece in keys {
            restore.piece(piece)?;
        }
        let mut keyspace = restore.finish(scheduled.max(finished).unwrap_or(0));
        let unfinished = scheduled.filter(|revision| finished.is_none_or(|finished| finished < *revision));
        let unfinished = unfinished.filter(|revision| keyspace.compact(*revision).is_ok());
        keyspace.publish();

        let mut lessor = Lessor::new(leases);
        let now = Instant::now();
        for lease in schema::read_leases(txn)? {
            lessor.restore(&lease, now);
        }
        let snapshot = keyspace.snapshot();
        snapshot.scan(&KeyRange::all(), snapshot.revision(), &mut |version| {
            lessor.attach(version.lease(), version.key());
            ControlFlow::Continue(())
        });
        let mut alarms = Alarms::default();
        for alarm in schema::read_alarms(txn)? {
            alarms.raise(&alarm);
        }
        let (index, term) = schema::read_applied(txn)?;
        let (membership, downgrade) = (schema::read_membership(txn)?, schema::read_downgrade(txn)?);
        let applied = raft::AppliedPosition { index, conf_state: schema::read_conf_state(txn)? };
        let auth = schema::read_auth(txn)?;
        let storage_version = schema::read_storage_version(txn)?;
        let versions = [("storage version", &storage_version), ("cluster version", &membership.cluster_version)];
        for (what, version) in versions {
            let version = version.as_deref().and_then(Version::parse);
            if let Some(found) = version.filter(|found| found.minor() > Version::server().minor()) {
                return Err(StateError::Newer { what, found });
            }
        }
        Ok(StoredState {
            keyspace,
            lessor,
            auth,
            alarms,
            membership,
            downgrade,
            storage_version,
            applied,
            term,
            unfinished,
        })
    }
}
