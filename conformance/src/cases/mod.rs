//! The test cases: one small function for each fact of the protocol, which runs on every target.
//!
//! A case has no assertions. Its requests and responses are recorded, and the target's record is compared with the
//! reference's. Every case has a new process, so revisions can be compared exactly, and a failing case does not affect
//! others.

use std::time::Duration;

mod auth;
mod case;
mod cluster;
mod compact;
mod concurrency;
mod header;
mod kv;
mod lease;
mod limits;
mod maintenance;
mod range;
mod range_stream;
pub mod requests;
mod rights;
mod txn;
mod txn_rules;
mod watch_create;
mod watch_events;

pub use self::case::Case;
use self::case::cases;

/// Time limit for a case.
pub const LIMIT: Duration = Duration::from_secs(60);

/// The error of a case that a timer of the server has interfered with. The case is recorded again on a new server.
#[derive(Debug, thiserror::Error)]
#[error("a timer of the server interfered with the case")]
pub struct Disturbed;

/// Returns all cases.
pub fn all() -> Vec<&'static Case> {
    let modules = [
        header::CASES,
        range::CASES,
        range_stream::CASES,
        kv::CASES,
        txn::CASES,
        txn_rules::CASES,
        watch_create::CASES,
        watch_events::CASES,
        lease::CASES,
        compact::CASES,
        maintenance::CASES,
        cluster::CASES,
        limits::CASES,
        auth::CASES,
        rights::CASES,
        concurrency::CASES,
    ];
    modules.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn case_names_are_unique() {
        let names: BTreeSet<&str> = all().iter().map(|case| case.name).collect();
        assert_eq!(names.len(), all().len());
    }
}
