//! Requests of the past, with everything that another policy needs to decide about them again.
//!
//! A recording has no values, only their sizes. Requests that a client repeats share one [`RequestShape`].

use std::{sync::Arc, time::Duration};

use forebay_proto::KeyRange;
use smallvec::SmallVec;

use crate::{ActualCost, Client, Policy, RangeContent, Request, Rpc};

/// The part of a request that stays the same when a client repeats it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RequestShape {
    pub client: Client,
    pub rpc: Rpc,
    pub keys: Vec<KeyRange>,
    pub ops: u32,
    pub writes: u32,
    pub limit: u64,
    pub answer: RangeContent,
    pub elects: bool,
    /// True if the response shows how many objects there are, so that [`SizeEstimates`](crate::SizeEstimates) learns
    /// from it.
    pub reveals_sizes: bool,
    /// The puts, as indices into `keys`.
    pub puts: SmallVec<u32, 1>,
}

/// One request of the past.
#[derive(Clone, Debug, PartialEq)]
pub struct RecordedRequest {
    /// An index into [`Recording::shapes`].
    pub shape: u32,
    /// The time of its admission, counted from [`Recording::began`]. Zero for a stream that was already open then.
    pub at: Duration,
    /// How long the request took after `at`, without waits for rates. `None` for a stream that is still open.
    pub served: Option<Duration>,
    /// How long the request could wait for its admission.
    pub wait_max: Duration,
    /// The size of the encoded request.
    pub bytes: u64,
    /// The size of each value that the request puts, in the order of [`RequestShape::puts`].
    pub value_bytes: SmallVec<u32, 1>,
    /// The rule of the active policy, as an index into [`Recording::names`].
    pub rule: u32,
    pub outcome: RecordedOutcome,
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordedOutcome {
    /// The gateway refused the request. Both are indices into [`Recording::names`].
    Refused {
        /// The rule or quota.
        by: u32,
        reason: u32,
    },
    /// The request failed for lack of a member or a leader, so it used up no rate.
    Unserved,
    /// The request was answered, successfully or not.
    Answered {
        succeeded: bool,
        actual: ActualCost,
        /// The count in the response to a range, which a limit does not reduce.
        count: Option<u64>,
    },
}

/// The requests of a period, in the order of their admission.
#[derive(Clone, Debug, Default)]
pub struct Recording {
    /// The time at which the recording begins, since the Unix epoch.
    pub began: Duration,
    /// The covered time.
    pub duration: Duration,
    pub shapes: Vec<RequestShape>,
    /// Invariant: sorted by [`RecordedRequest::at`], see [`Recording::sort`].
    pub requests: Vec<RecordedRequest>,
    /// The names of rules and quotas, and the reasons of refusals.
    pub names: Vec<Arc<str>>,
    /// Requests of this time that are not in the recording.
    pub left_out: u64,
    /// True if the gateway's mirror tells it how many objects a range has, before it is read.
    pub knows_counts: bool,
}

impl Recording {
    /// Sorts the requests by time. Call it after the last request was added.
    pub fn sort(&mut self) {
        self.requests.sort_by_key(|request| request.at);
    }

    /// Removes the names in metadata that `policy` would ignore, because it does not trust the peer that sent them.
    /// Returns a note for the operator if there were any.
    pub fn forget_untrusted_names(&mut self, policy: &Policy) -> Option<String> {
        let mut proxy = None;
        let is_untrusted = |peer| !policy.trusted_peers.iter().any(|network| network.contains(peer));
        for shape in self.shapes.iter_mut().filter(|shape| shape.client.peer.is_some_and(is_untrusted)) {
            proxy = shape.client.metadata.take().and(shape.client.peer).or(proxy);
        }
        proxy.map(|proxy| format!("trustedPeers lacks {proxy}, so the names that it passes on are ignored"))
    }

    /// The index of a name, which is added if it is new.
    pub fn name(&mut self, name: &str) -> u32 {
        let at = self.names.iter().position(|known| **known == *name).unwrap_or_else(|| {
            self.names.push(name.into());
            self.names.len() - 1
        });
        at as u32
    }

    /// The shape of a request of this recording.
    pub fn shape(&self, request: &RecordedRequest) -> &RequestShape {
        &self.shapes[request.shape as usize]
    }
}

impl RequestShape {
    /// The shape of a request that puts nothing and from which no sizes are learned.
    pub fn new(request: &Request<'_>) -> RequestShape {
        RequestShape {
            client: request.client.clone(),
            rpc: request.rpc,
            keys: request.keys.to_vec(),
            ops: request.ops,
            writes: request.writes,
            limit: request.limit,
            answer: request.answer,
            elects: request.elects,
            reveals_sizes: false,
            puts: SmallVec::new(),
        }
    }

    /// The attributes of a request with this shape.
    pub fn request(&self, bytes: u64) -> Request<'_> {
        Request {
            keys: &self.keys,
            bytes,
            ops: self.ops,
            writes: self.writes,
            limit: self.limit,
            answer: self.answer,
            elects: self.elects,
            ..Request::new(&self.client, self.rpc)
        }
    }

    /// The keys and object sizes that the request puts.
    pub(crate) fn puts<'r>(&'r self, request: &'r RecordedRequest) -> impl Iterator<Item = (&'r [u8], u64)> {
        let sizes = request.value_bytes.iter().copied().chain(std::iter::repeat(0));
        self.puts.iter().zip(sizes).filter_map(|(put, value_bytes)| match self.keys.get(*put as usize)? {
            KeyRange::Key(key) => Some((&key[..], key.len() as u64 + u64::from(value_bytes))),
            _ => None,
        })
    }

    /// The keys that the request deletes, as far as they are known. A txn without puts that writes deletes its first
    /// key, as API servers do.
    pub(crate) fn deletes(&self) -> &[KeyRange] {
        match self.rpc {
            Rpc::DeleteRange => &self.keys,
            Rpc::Txn if self.writes > 0 && self.puts.is_empty() => &self.keys[..self.keys.len().min(1)],
            _ => &[],
        }
    }
}
