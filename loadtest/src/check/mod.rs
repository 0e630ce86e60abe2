//! Checks recorded histories: linearizability of KV requests, and the guarantees of watches.
//!
//! A [`History`] contains requests and responses with their times, and nothing else. It may come from a network, from a
//! simulation, or from a test. etcd gives every write its own revision, and every response has the revision that it was
//! read at. So [`check`] does not have to search for an order. It checks:
//!
//! - The successful writes, replayed in the order of their revisions, give the recorded responses ([`timeline`]). This
//!   includes values, versions, previous values, branches of transactions, counts, and each read at the revision in its
//!   header.
//! - The order agrees with real time ([`realtime`]). A response is never older than a response that arrived before its
//!   request was sent, and no client sees a write before it was sent.
//! - Each watch received every event once, in order and in whole revisions, and never reported progress beyond its
//!   events ([`watches`]).
//!
//! A write without a response may have been executed once, at any time after it was sent. If no successful write has a
//! revision, one of these writes must have it. If several are possible, the check searches for one that agrees with the
//! rest of the history.

mod answers;
mod history;
mod model;
mod realtime;
mod revision_facts;
mod timeline;
mod watches;

#[cfg(test)]
mod tests;

use std::fmt;

use forebay_proto::etcdserverpb::response_op;

use self::timeline::Timeline;
pub use self::{
    history::{Answer, Base, History, Operation, Outcome, Refusal, Request, Time, Watch, WatchMessage},
    model::{Model, Uncomparable},
};

/// The result of a check.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Operations whose responses were compared with the expected ones.
    pub operations: usize,
    /// Writes without a response that were found to have been executed.
    pub placed: usize,
    /// Operations that cannot be compared, because they read revisions before the history, or sort by values that are
    /// not unique.
    pub uncompared: usize,
    /// Watch events that were received correctly.
    pub events: usize,
    /// The violations that were found.
    pub violations: Vec<Violation>,
}

/// An observation that a correct server cannot cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The broken guarantee.
    pub kind: ViolationKind,
    /// A description with the operations and watches involved, by their index in the history.
    pub text: String,
}

/// The guarantees that a server can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ViolationKind {
    /// Two writes have the same revision.
    SharedRevision,
    /// A revision that belongs to no write.
    Unwritten,
    /// A response differs from what the operation returns at its revision.
    WrongAnswer,
    /// A response is older than one that arrived before its request was sent.
    Stale,
    /// A client saw a write before it was sent.
    Premature,
    /// A request was refused without a reason.
    WrongRefusal,
    /// A response has no header, or a revision from before the history.
    NoHeader,
    /// A watch went back or repeated a revision.
    Disordered,
    /// A watch did not receive an event.
    Lost,
    /// A watch received an event that did not happen, or not in this form.
    WrongEvent,
    /// A watch received one revision in several parts.
    Torn,
    /// A watch reported progress up to a revision but had not received all events until then.
    FalseProgress,
    /// A watch was cancelled as compacted without a compaction.
    WrongCancel,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.text)
    }
}

/// The most reported violations. Most further ones are consequences of the first.
const VIOLATIONS: usize = 20;

impl Report {
    fn add(&mut self, kind: ViolationKind, text: String) {
        if self.violations.len() < VIOLATIONS {
            self.violations.push(Violation { kind, text });
        }
    }

    /// Returns one line, and one more for each violation.
    pub fn summary(&self) -> String {
        let Report { operations, placed, uncompared, events, violations } = self;
        let mut text = format!(
            "{operations} operations and {events} events checked, {placed} unanswered writes found, {uncompared} not comparable: "
        );
        match violations.len() {
            0 => text += "no violation",
            found => {
                text += &format!("{found} violations");
                for violation in violations {
                    text += &format!("\n  {violation}");
                }
            }
        }
        text
    }
}

/// Returns the revision in a response's header.
pub fn revision_of(response: &response_op::Response) -> Option<i64> {
    answers::header(response).map(|header| header.revision)
}

pub fn check(history: &History) -> Report {
    let mut report = Report::default();
    let timeline = Timeline::build(history, &mut report);
    realtime::check(history, &timeline, &mut report);
    watches::check(history, &timeline, &mut report);
    report
}
