//! The streams that are open now.
//!
//! A stream occupies the limits of its rule until it ends. So it stays in the record for that long, however old it is.

use std::time::Duration;

use foldhash::HashMap;
use forebay_policies::{
    ActualCost, Client, Recording,
    recording::{RecordedOutcome, RecordedRequest, RequestShape},
};
use smallvec::SmallVec;

use super::{StreamId, TrafficEntry};

/// Open streams that are recorded. With more of them, less memory is left for requests.
const STREAMS_MAX: usize = 8_000;
/// The memory of an open stream. Its names and keys are shared with the stream itself.
const STREAM_BYTES: usize = 400;

/// All open streams, by ID.
#[derive(Default)]
pub(super) struct OpenStreams {
    streams: HashMap<u64, Box<OpenStream>>,
    next_id: u64,
    /// Open streams that are not recorded, because there are too many.
    left_out: u64,
}

/// The request that began a stream.
pub(super) struct OpenStream {
    /// The time of its admission, counted from the start of the recorder.
    pub(super) at: Duration,
    shape: RequestShape,
    rule: Box<str>,
    wait_max: Duration,
    bytes: u64,
}

impl OpenStreams {
    /// The memory of all recorded streams.
    pub(super) fn bytes(&self) -> usize {
        self.streams.len() * STREAM_BYTES
    }

    /// The client of each recorded stream.
    pub(super) fn clients(&self) -> impl Iterator<Item = &Client> {
        self.streams.values().map(|stream| &stream.shape.client)
    }

    pub(super) fn insert(&mut self, stream: Box<OpenStream>) -> StreamId {
        let id = self.next_id;
        self.next_id += 1;
        if self.streams.len() < STREAMS_MAX {
            self.streams.insert(id, stream);
        } else {
            self.left_out += 1;
        }
        StreamId(id)
    }

    /// Removes a stream that ends. Returns `None` if it was not recorded.
    pub(super) fn remove(&mut self, StreamId(id): StreamId) -> Option<Box<OpenStream>> {
        let stream = self.streams.remove(&id);
        if stream.is_none() {
            self.left_out = self.left_out.saturating_sub(1);
        }
        stream
    }

    /// Adds all open streams to a recording that begins at `since`.
    pub(super) fn read(&self, since: Duration, recording: &mut Recording) {
        recording.left_out += self.left_out;
        for stream in self.streams.values() {
            let rule = recording.name(&stream.rule);
            recording.shapes.push(stream.shape.clone());
            recording.requests.push(RecordedRequest {
                shape: recording.shapes.len() as u32 - 1,
                at: stream.at.saturating_sub(since),
                served: None,
                wait_max: stream.wait_max,
                bytes: stream.bytes,
                value_bytes: SmallVec::new(),
                rule,
                outcome: RecordedOutcome::Answered { succeeded: true, actual: ActualCost::default(), count: None },
            });
        }
    }
}

impl OpenStream {
    pub(super) fn new(entry: &TrafficEntry<'_>, at: Duration) -> Box<OpenStream> {
        let shape = RequestShape::new(entry.request);
        let rule = entry.rule.into();
        Box::new(OpenStream { at, shape, rule, wait_max: entry.wait_max, bytes: entry.request.bytes })
    }

    /// Calls `record` with the request of this stream.
    pub(super) fn describe(&self, record: impl FnOnce(&TrafficEntry<'_>)) {
        let request = self.shape.request(self.bytes);
        let (rule, wait_max) = (&*self.rule, self.wait_max);
        record(&TrafficEntry { request: &request, puts: &[], reveals_sizes: false, rule, wait_max });
    }
}
