//! A part of the record, as compact bytes. A chunk needs no other chunk to be read.
//!
//! | Part | Content |
//! |---|---|
//! | `events` | for each event: its kind, its shape, its time after the previous event, durations and sizes |
//! | `shapes` | for each [`RequestShape`]: client, method, rule, options and keys. Requests that are repeated share one |
//! | `clients`, `names` | the clients, and the names of rules, quotas and reasons |
//!
//! All numbers are varints, and times are in microseconds.

use std::{
    hash::{BuildHasher as _, Hash as _, Hasher as _},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use foldhash::{HashMap, quality::RandomState};
use forebay_policies::{
    ActualCost, Client, RangeContent, Recording, Request, Rpc, Work,
    recording::{RecordedOutcome, RecordedRequest, RequestShape},
};
use forebay_proto::KeyRange;
use prost::encoding::{decode_varint, encode_varint};
use smallvec::SmallVec;

use crate::request::summary::PutSummary;

/// The longest shape that is recorded. Only txns with hundreds of keys are longer.
const SHAPE_BYTES_MAX: usize = 16 << 10;
/// The number of keys in the requests of usual clients. The txns of API servers name one key three times.
const KEYS_USUAL: usize = 4;
/// The memory of an entry in an index.
const INDEX_BYTES: usize = 16;

/// A request as admission saw it.
pub(crate) struct TrafficEntry<'a> {
    pub(crate) request: &'a Request<'a>,
    pub(crate) puts: &'a [PutSummary],
    /// See [`RequestShape::reveals_sizes`].
    pub(crate) reveals_sizes: bool,
    /// The name of the rule that the request belongs to.
    pub(crate) rule: &'a str,
    pub(crate) wait_max: Duration,
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TrafficOutcome<'a> {
    Refused { by: &'a str, reason: &'a str },
    Unserved,
    Answered { succeeded: bool, actual: ActualCost, count: Option<u64> },
}

#[derive(Default)]
pub(super) struct Chunk {
    events: Vec<u8>,
    shapes: Vec<u8>,
    clients: Vec<Client>,
    /// The memory of the clients with their names.
    client_bytes: usize,
    names: Vec<Arc<str>>,
    /// The memory that long lists of keys need when they are read. A repeated key takes only one byte in `shapes`, so a
    /// client could otherwise make a small record need much memory.
    key_list_bytes: usize,
    /// The numbers of shapes and clients by their hashes.
    shape_index: HashMap<u64, u64>,
    client_index: HashMap<u64, u64>,
    /// The time of the previous event.
    previous: u64,
    /// The latest time at which an event was added.
    pub(super) last: Duration,
    /// Requests that were not recorded.
    left_out: u64,
}

const REFUSED: u8 = 0;
const FAILED: u8 = 1;
const SUCCEEDED: u8 = 2;
const COUNTED: u8 = 3;
const UNSERVED: u8 = 4;

impl Chunk {
    /// The memory that the chunk uses, and the additional memory for reading long lists of keys.
    pub(super) fn bytes(&self) -> usize {
        let indices = (self.shape_index.len() + self.client_index.len()) * INDEX_BYTES;
        self.events.len() + self.shapes.len() + self.client_bytes + self.key_list_bytes + indices
    }

    /// The clients of the chunk's requests.
    pub(super) fn clients(&self) -> &[Client] {
        &self.clients
    }

    /// Frees what is needed only to add events.
    pub(super) fn seal(&mut self) {
        (self.shape_index, self.client_index) = Default::default();
        self.events.shrink_to_fit();
        self.shapes.shrink_to_fit();
    }

    /// Counts a request that is not recorded.
    pub(super) fn leave_out(&mut self) {
        self.left_out += 1;
    }

    /// Adds a request that has ended. A request that is too long is only counted.
    pub(super) fn add(
        &mut self,
        hasher: &RandomState,
        entry: &TrafficEntry<'_>,
        at: Duration,
        served: Duration,
        outcome: TrafficOutcome<'_>,
    ) {
        let kind = match outcome {
            TrafficOutcome::Refused { .. } => REFUSED,
            TrafficOutcome::Unserved => UNSERVED,
            TrafficOutcome::Answered { succeeded: false, .. } => FAILED,
            TrafficOutcome::Answered { count: None, .. } => SUCCEEDED,
            TrafficOutcome::Answered { count: Some(_), .. } => COUNTED,
        };
        let Some(shape) = self.shape(hasher, entry) else { return self.leave_out() };
        self.events.push(kind);
        self.time(at);
        self.number(shape);
        self.number(entry.wait_max.as_millis() as u64);
        self.number(entry.request.bytes);
        for put in entry.puts {
            self.number(put.value_bytes as u64);
        }
        self.number(micros(served));
        match outcome {
            TrafficOutcome::Refused { by, reason } => {
                let names = [by, reason].map(|name| self.name(name));
                names.into_iter().for_each(|name| self.number(name));
            }
            TrafficOutcome::Unserved => {}
            TrafficOutcome::Answered { succeeded, actual, count } => {
                self.number(actual.objects);
                self.number(actual.bytes);
                if let Some(count) = count.filter(|_| succeeded) {
                    self.number(count);
                }
            }
        }
        self.last = self.last.max(at + served);
    }

    /// The number of a shape, which is added if it is new.
    fn shape(&mut self, hasher: &RandomState, entry: &TrafficEntry<'_>) -> Option<u64> {
        let request = entry.request;
        let mut hash = hasher.build_hasher();
        (request.client, request.rpc, request.keys, entry.rule).hash(&mut hash);
        (request.ops, request.writes, request.limit, request.answer, request.elects, entry.reveals_sizes)
            .hash(&mut hash);
        entry.puts.iter().for_each(|put| put.key.hash(&mut hash));
        let hash = hash.finish();
        if let Some(number) = self.shape_index.get(&hash) {
            return Some(*number);
        }
        let key_bytes = |keys: &KeyRange| match keys {
            KeyRange::Key(key) | KeyRange::From(key) => key.len() + 2,
            KeyRange::Range(key, end) => key.len() + end.len() + 3,
        };
        if request.keys.iter().map(key_bytes).sum::<usize>() > SHAPE_BYTES_MAX {
            return None;
        }
        let client = self.client(hasher, request.client);
        let rule = self.name(entry.rule);
        let answer = [RangeContent::Objects, RangeContent::Keys, RangeContent::Count]
            .iter()
            .position(|answer| *answer == request.answer);
        let flags = answer.unwrap_or(0) as u64 | u64::from(request.elects) << 2 | u64::from(entry.reveals_sizes) << 3;
        let head = [client, request.rpc as u64, rule, request.ops.into(), request.writes.into(), request.limit, flags];
        let shapes = &mut self.shapes;
        head.into_iter().for_each(|number| encode_varint(number, shapes));
        self.key_list_bytes += request.keys.len().saturating_sub(KEYS_USUAL) * size_of::<KeyRange>();
        encode_varint(request.keys.len() as u64, shapes);
        let mut previous = None;
        for keys in request.keys {
            write_keys(shapes, keys, previous.replace(keys));
        }
        encode_varint(entry.puts.len() as u64, shapes);
        entry.puts.iter().for_each(|put| encode_varint(put.key as u64, shapes));
        let number = self.shape_index.len() as u64;
        self.shape_index.insert(hash, number);
        Some(number)
    }

    fn client(&mut self, hasher: &RandomState, client: &Client) -> u64 {
        let next = self.clients.len() as u64;
        let number = *self.client_index.entry(hasher.hash_one(client)).or_insert(next);
        if number == next {
            let Client { common_name, user, metadata, agent, listener, peer: _ } = client;
            let names = [common_name, user, metadata, agent, listener];
            let names: usize = names.into_iter().flatten().map(|name| name.len()).sum();
            self.client_bytes += size_of::<Client>() + names;
            self.clients.push(client.clone());
        }
        number
    }

    /// The number of a name. There are as many as the policy has rules and quotas.
    fn name(&mut self, name: &str) -> u64 {
        let found = self.names.iter().position(|known| **known == *name);
        found.unwrap_or_else(|| {
            self.names.push(name.into());
            self.names.len() - 1
        }) as u64
    }

    fn number(&mut self, number: u64) {
        encode_varint(number, &mut self.events);
    }

    /// Adds a time, as the difference to the previous one. Requests end in another order than they begin, so it may be
    /// negative.
    fn time(&mut self, at: Duration) {
        let at = micros(at);
        let difference = at.wrapping_sub(self.previous).cast_signed();
        self.previous = at;
        self.number((difference << 1 ^ difference >> 63).cast_unsigned());
    }

    /// Adds the chunk's requests from `since` on to a recording, and the streams that were open at that time.
    pub(super) fn read(&self, since: Duration, recording: &mut Recording) {
        let names: Vec<u32> = self.names.iter().map(|name| recording.name(name)).collect();
        let first_shape = recording.shapes.len() as u32;
        let mut rules = Vec::new();
        let mut shapes = ChunkReader(&self.shapes);
        while !shapes.0.is_empty() {
            let (shape, rule) = shapes.shape(&self.clients);
            recording.shapes.push(shape);
            rules.push(names[rule]);
        }
        recording.left_out += self.left_out;
        let mut events = ChunkReader(&self.events);
        let mut time = 0_u64;
        while let Some((&kind, rest)) = events.0.split_first() {
            events.0 = rest;
            let difference = events.number();
            time = time.wrapping_add(difference >> 1 ^ (difference & 1).wrapping_neg());
            let number = events.number() as usize;
            let shape = first_shape + number as u32;
            let wait_max = Duration::from_millis(events.number());
            let bytes = events.number();
            let RequestShape { rpc, puts, .. } = &recording.shapes[shape as usize];
            let value_bytes: SmallVec<u32, 1> = puts.iter().map(|_| events.number() as u32).collect();
            let (at, served) = (Duration::from_micros(time), Duration::from_micros(events.number()));
            let outcome = match kind {
                REFUSED => RecordedOutcome::Refused {
                    by: names[events.number() as usize],
                    reason: names[events.number() as usize],
                },
                UNSERVED => RecordedOutcome::Unserved,
                _ => RecordedOutcome::Answered {
                    succeeded: kind != FAILED,
                    actual: ActualCost { objects: events.number(), bytes: events.number() },
                    count: (kind == COUNTED).then(|| events.number()),
                },
            };
            let was_open = rpc.work() == Work::Stream && at + served > since;
            if at < since && !was_open {
                continue;
            }
            let served = Some(served.saturating_sub(since.saturating_sub(at)));
            let (at, rule) = (at.saturating_sub(since), rules[number]);
            let request = RecordedRequest { shape, at, served, wait_max, bytes, value_bytes, rule, outcome };
            recording.requests.push(request);
        }
    }
}

fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}

const SAME: u8 = 3;

/// Writes a range. The requests of API servers name the same key several times.
fn write_keys(to: &mut Vec<u8>, keys: &KeyRange, previous: Option<&KeyRange>) {
    let (kind, parts) = match keys {
        _ if previous == Some(keys) => (SAME, [None, None]),
        KeyRange::Key(key) => (0, [Some(key), None]),
        KeyRange::Range(key, end) => (1, [Some(key), Some(end)]),
        KeyRange::From(key) => (2, [Some(key), None]),
    };
    to.push(kind);
    for part in parts.into_iter().flatten() {
        encode_varint(part.len() as u64, to);
        to.extend_from_slice(part);
    }
}

/// Reads what a chunk has written.
struct ChunkReader<'a>(&'a [u8]);

impl ChunkReader<'_> {
    fn byte(&mut self) -> u8 {
        let (&first, rest) = self.0.split_first().expect("invariant: a chunk has whole entries");
        self.0 = rest;
        first
    }

    fn number(&mut self) -> u64 {
        decode_varint(&mut self.0).expect("invariant: a chunk has whole entries")
    }

    fn key(&mut self) -> Bytes {
        let length = self.number() as usize;
        let (key, rest) = self.0.split_at(length);
        self.0 = rest;
        Bytes::copy_from_slice(key)
    }

    fn keys(&mut self, previous: Option<&KeyRange>) -> KeyRange {
        match self.byte() {
            0 => KeyRange::Key(self.key()),
            1 => KeyRange::Range(self.key(), self.key()),
            2 => KeyRange::From(self.key()),
            _ => previous.expect("invariant: the first range is written").clone(),
        }
    }

    /// Reads a shape and the number of its rule's name.
    fn shape(&mut self, clients: &[Client]) -> (RequestShape, usize) {
        let client = clients[self.number() as usize].clone();
        let rpc = Rpc::ALL[self.number() as usize];
        let rule = self.number() as usize;
        let (ops, writes, limit, flags) = (self.number() as u32, self.number() as u32, self.number(), self.number());
        let mut keys: Vec<KeyRange> = Vec::new();
        for _ in 0..self.number() {
            let next = self.keys(keys.last());
            keys.push(next);
        }
        let puts = (0..self.number()).map(|_| self.number() as u32).collect();
        let answer = [RangeContent::Objects, RangeContent::Keys, RangeContent::Count][(flags & 3) as usize];
        let (elects, reveals_sizes) = (flags & 4 != 0, flags & 8 != 0);
        (RequestShape { client, rpc, keys, ops, writes, limit, answer, elects, reveals_sizes, puts }, rule)
    }
}
