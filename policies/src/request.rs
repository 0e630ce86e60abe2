//! The attributes of a request that admission knows before it forwards the request.

use forebay_proto::KeyRange;

use crate::{Client, Rpc};

/// The attributes of a request. To fill them, only the needed parts of the message are read.
#[derive(Clone, Debug)]
pub struct Request<'a> {
    pub client: &'a Client,
    pub rpc: Rpc,
    /// All keys of the request, including those of compares and of both branches of a txn. It is empty for methods
    /// without keys.
    pub keys: &'a [KeyRange],
    /// The size of the encoded request.
    pub bytes: u64,
    /// Number of operations in a txn, including nested ones; 1 for other requests.
    pub ops: u32,
    /// Number of writing operations. For a txn, the branch with more writes counts.
    pub writes: u32,
    /// The limit of a range; 0 for none.
    pub limit: u64,
    /// The kind of response to a range.
    pub answer: RangeContent,
    /// True if the request writes only the key of a lock or an election: a key with a lease, whose last segment is the
    /// lease's ID. The concurrency packages of etcd's clients use such names.
    pub elects: bool,
    /// Number of open watches that receive the written changes, see [`WatchCounts`](crate::WatchCounts).
    pub watchers: u32,
    /// The objects that etcd reads even if its response is short: those in the ranges of a txn, and in a range that it
    /// must sort or filter. Ranges are left out while their size is unknown.
    pub scanned: ScannedObjects,
}

/// The number and the total size of objects that a request reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScannedObjects {
    pub objects: u64,
    pub bytes: u64,
}

impl<'a> Request<'a> {
    /// Creates a request with only a method. Set the other fields afterwards.
    pub fn new(client: &'a Client, rpc: Rpc) -> Request<'a> {
        Request {
            client,
            rpc,
            keys: &[],
            bytes: 0,
            ops: 1,
            writes: 0,
            limit: 0,
            answer: RangeContent::Objects,
            elects: matches!(rpc, Rpc::Unlock | Rpc::Resign),
            watchers: 0,
            scanned: ScannedObjects::default(),
        }
    }

    /// The first key of the request. It decides where the request is accounted.
    pub fn key(&self) -> &'a [u8] {
        self.keys.first().map_or(&[], |range| range.start())
    }

    /// Returns true if the request names no range of keys.
    pub fn has_only_single_keys(&self) -> bool {
        self.keys.iter().all(|keys| matches!(keys, KeyRange::Key(_)))
    }

    /// Returns true if the request creates a watch. A request that opens a stream for watches has no keys.
    pub fn creates_watch(&self) -> bool {
        self.rpc == Rpc::Watch && !self.keys.is_empty()
    }
}

/// The content of a response to a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RangeContent {
    Objects,
    Keys,
    Count,
}
