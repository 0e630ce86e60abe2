//! A recorded history: requests, responses and watch events with their times.

use forebay_proto::{
    etcdserverpb::{WatchCreateRequest, WatchResponse, request_op, response_op},
    mvccpb::KeyValue,
};

/// Nanoseconds or ticks of one monotonic clock that all clients share.
pub type Time = u64;

#[derive(Clone, Debug, Default)]
pub struct History {
    /// The state before the first operation.
    pub base: Base,
    /// In any order.
    pub operations: Vec<Operation>,
    /// In any order.
    pub watches: Vec<Watch>,
    /// True if only these operations wrote to the cluster, including other keys. Each revision must then belong to one
    /// of them.
    pub exclusive: bool,
}

/// The state before the first operation.
#[derive(Clone, Debug, Default)]
pub struct Base {
    /// The revision of a read of all keys in the history. The read ended before the first operation was sent.
    pub revision: i64,
    /// All key-values at this revision.
    pub kvs: Vec<KeyValue>,
}

/// A request and its outcome.
#[derive(Clone, Debug)]
pub struct Operation {
    pub called: Time,
    pub request: Request,
    pub outcome: Outcome,
}

#[derive(Clone, Debug)]
pub enum Request {
    /// A KV request. All its keys are within the range that the base covers.
    Kv(request_op::Request),
    /// Compacts up to this revision.
    Compact(i64),
    /// Revokes a lease and deletes its keys. A lease that may expire is recorded as a revoke without a response.
    Revoke(i64),
}

#[derive(Clone, Debug)]
pub enum Outcome {
    /// The request was executed.
    Answered {
        /// The time at which the response arrived.
        at: Time,
        answer: Answer,
    },
    /// The request was not executed, and never will be.
    Refused {
        /// The time at which the response arrived.
        at: Time,
        refusal: Refusal,
    },
    /// The request may have been executed, or may still be: after a timeout or a broken connection.
    Unknown,
}

/// The response to an executed request.
#[derive(Clone, Debug)]
pub enum Answer {
    /// The complete KV response with its headers.
    Kv(response_op::Response),
    /// Other requests: only that they were executed.
    Done,
}

/// Why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A read at a compacted revision.
    Compacted,
    /// A read at a future revision.
    FutureRevision,
    /// Any other reason.
    Other,
}

/// A watcher from its creation to its end, or to the end of the recording. A resumed watch is a new watcher.
#[derive(Clone, Debug)]
pub struct Watch {
    /// The time at which its creation was requested.
    pub called: Time,
    pub request: WatchCreateRequest,
    /// All messages for this watcher, beginning with the response to its creation. Includes messages for all watchers
    /// of its stream (`watch_id` -1).
    pub messages: Vec<WatchMessage>,
    /// The revision up to which the watcher had enough time to receive all events. A missing event up to here is a
    /// violation. 0 if the watcher ended earlier.
    pub settled: i64,
}

#[derive(Clone, Debug)]
pub struct WatchMessage {
    /// The time at which the message arrived.
    pub at: Time,
    pub response: WatchResponse,
}
