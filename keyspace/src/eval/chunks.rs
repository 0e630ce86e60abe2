//! RangeStream: sends a range in chunks, so that the client can read one at a time.
//!
//! If a request has a sort target but no order, each chunk is sorted by the target, as in etcd. etcd starts the next
//! chunk after the last key in *sorted* order, so it skips some keys and repeats others. Here the next chunk starts
//! after the highest key.

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{RangeRequest, ResponseHeader, range_request::SortTarget},
};

use super::{
    range::{RangeResult, form, limit, page, range, sort_without_order},
    response::{RANGE_KVS, Response as _, kvs_len, write_kvs},
};
use crate::{
    cold::{ColdValues, ReadError, ValueError},
    protobuf::{message_field_len, put_message_head},
    reader::{Reader, View},
    record::{RecordForm, Version},
};

/// Maximum number of keys in the first chunk.
const FIRST_LIMIT: usize = 10;

/// A chunk with cold values ends at this size, however many keys etcd would put into it, so that it fits into memory.
const COLD_BYTES_MAX: usize = 2 << 20;

/// The field of `RangeStreamResponse` that holds the `RangeResponse`.
const RANGE_RESPONSE: u8 = 1;

/// The chunks of a range, all read at one revision. If a compaction removes this revision meanwhile, the stream ends
/// with an error.
#[derive(Debug)]
pub struct RangeChunks {
    reader: Reader,
    request: RangeRequest,
    form: RecordForm,
    pace: ChunkSize,
    state: ChunkState,
}

/// Returns true if the response is a single chunk, evaluated like a Range. This is the case for a count, and for a
/// sorted range with a small limit, where keys are sorted before the limit is applied.
fn is_one_chunk(request: &RangeRequest) -> bool {
    let is_sorted = request.sort_target() != SortTarget::Key;
    request.count_only || (is_sorted && request.limit > 0 && limit(request.limit) <= FIRST_LIMIT)
}

/// The Range request whose result [`ResultChunks`] splits into chunks.
pub(crate) fn as_range(request: &RangeRequest) -> RangeRequest {
    let sort_target = if is_one_chunk(request) { request.sort_target } else { SortTarget::Key.into() };
    RangeRequest { sort_target, ..request.clone() }
}

/// Adapts the number of keys in a chunk to the wanted size in bytes.
#[derive(Debug)]
struct ChunkSize {
    /// The approximate size of a chunk.
    target_bytes: usize,
    /// Maximum number of keys in the next chunk.
    limit: usize,
}

impl ChunkSize {
    fn new(request: &RangeRequest, target_bytes: usize) -> ChunkSize {
        // etcd uses the smaller of the request's limit and its own limit. So a negative limit puts all keys into one
        // chunk.
        let limit = if request.limit < 0 { usize::MAX } else { FIRST_LIMIT };
        ChunkSize { target_bytes, limit }
    }

    /// Returns how many of these keys the next chunk has. If cold values cut it short, that is the new limit.
    fn take(&mut self, kvs: &[Version], is_cold: bool) -> usize {
        let kvs = &kvs[..self.limit.min(kvs.len())];
        let mut bytes = 0;
        let is_full = |version: &Version| {
            bytes += version.record_len();
            bytes >= COLD_BYTES_MAX
        };
        match is_cold.then(|| kvs.iter().position(is_full)).flatten() {
            Some(last) if last + 1 < kvs.len() => {
                self.limit = last + 1;
                self.limit
            }
            _ => kvs.len(),
        }
    }

    /// Adapts the limit after a chunk of this size, if more chunks follow.
    fn sent(&mut self, bytes: usize) {
        self.limit = match bytes {
            _ if bytes < self.target_bytes / 2 => self.limit.saturating_mul(2),
            _ if bytes > self.target_bytes.saturating_mul(2) => (self.limit / 2).max(1),
            _ => self.limit,
        };
    }
}

#[derive(Debug)]
enum ChunkState {
    Begin,
    InProgress(Cursor),
    Ended,
}

/// The position of the stream in the range.
#[derive(Debug)]
struct Cursor {
    view: View,
    /// The revision of the read.
    at: i64,
    /// The part of the range that was not sent yet.
    rest: KeyRange,
    sent: usize,
}

/// One message of a RangeStream.
#[derive(Clone, Debug)]
pub enum RangeChunk {
    /// Some keys. More chunks follow.
    Some {
        /// The keys.
        kvs: Vec<Version>,
        /// The parts of each record that are sent.
        form: RecordForm,
        /// Loads the values of `kvs`, if some are cold.
        cold: Option<ColdValues>,
    },
    /// The last keys, with the header, `more` and the count.
    Last(RangeResult),
}

impl RangeChunks {
    /// Creates the chunks for a request. `target_bytes` is `--max-request-bytes`.
    pub fn new(reader: Reader, request: RangeRequest, target_bytes: usize) -> RangeChunks {
        let (form, pace) = (form(&request), ChunkSize::new(&request, target_bytes));
        RangeChunks { reader, request, form, pace, state: ChunkState::Begin }
    }

    fn begin(&mut self) -> Result<RangeChunk, ReadError> {
        if is_one_chunk(&self.request) {
            return Ok(RangeChunk::Last(self.reader.evaluate(|snapshot| range(snapshot, &self.request))?));
        }
        loop {
            let view = self.reader.view();
            let at = match self.request.revision {
                requested if requested > 0 => view.evaluate(|snapshot| snapshot.at(requested))?,
                _ => view.revision(),
            };
            let rest = KeyRange::new(self.request.key.clone(), self.request.range_end.clone());
            match self.chunk(Cursor { view, at, rest, sent: 0 }) {
                // A compaction overtook the view before the read. The client asked for the current revision, so try
                // again.
                Err(ReadError::Refused(Error::Compacted)) if self.request.revision <= 0 => {}
                result => return result,
            }
        }
    }

    fn chunk(&mut self, cursor: Cursor) -> Result<RangeChunk, ReadError> {
        let Cursor { view, at, rest, sent } = cursor;
        let left = limit(self.request.limit) - sent;
        let (mut selection, mut cold) = view.evaluate(|snapshot| {
            let selection = page(snapshot, &rest, at, self.pace.limit.min(left));
            let is_by_value = self.request.sort_target() == SortTarget::Value;
            let cold = snapshot.cold_values(&selection.kvs, if is_by_value { RecordForm::Full } else { self.form });
            Ok((selection, cold))
        })?;
        let count = self.pace.take(&selection.kvs, cold.is_some());
        selection.more |= count < selection.kvs.len();
        selection.kvs.truncate(count);
        if let Some(cold) = cold.take_if(|_| self.request.sort_target() == SortTarget::Value) {
            cold.load(&mut selection.kvs)?;
        }
        let sent = sent + selection.kvs.len();
        let rest = selection.kvs.last().filter(|_| selection.more).map(|last| range_after(last.key(), rest));
        sort_without_order(&self.request, &mut selection.kvs);
        let Some(rest) = rest else { return Ok(self.end(&view, selection.kvs, cold, false, sent)) };
        if selection.kvs.len() == left {
            let unsent = view.evaluate(|snapshot| Ok(snapshot.count(&rest, at)))?;
            return Ok(self.end(&view, selection.kvs, cold, true, sent + unsent));
        }
        self.pace.sent(kvs_len(&selection.kvs, self.form));
        self.state = ChunkState::InProgress(Cursor { view, at, rest, sent });
        Ok(RangeChunk::Some { kvs: selection.kvs, form: self.form, cold })
    }

    fn end(&self, view: &View, kvs: Vec<Version>, cold: Option<ColdValues>, more: bool, count: usize) -> RangeChunk {
        let (revision, form, count) = (view.revision(), self.form, count as i64);
        RangeChunk::Last(RangeResult { revision, kvs, form, more, count, cold, unsorted: None })
    }
}

/// The part of a range after a key.
fn range_after(key: &[u8], range: KeyRange) -> KeyRange {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    let next: Bytes = next.freeze();
    match range {
        KeyRange::Range(_, end) => KeyRange::Range(next, end),
        KeyRange::From(_) => KeyRange::From(next),
        KeyRange::Key(_) => unreachable!("one key fits one chunk"),
    }
}

impl Iterator for RangeChunks {
    type Item = Result<RangeChunk, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        match std::mem::replace(&mut self.state, ChunkState::Ended) {
            ChunkState::Begin => Some(self.begin()),
            ChunkState::InProgress(cursor) => Some(self.chunk(cursor)),
            ChunkState::Ended => None,
        }
    }
}

/// The chunks of a result that was evaluated at once. A mirror uses them, because the revision may leave its window
/// while the client reads. They cost one pointer for each key.
#[derive(Debug)]
pub struct ResultChunks {
    kvs: std::vec::IntoIter<Version>,
    /// The largest size in bytes of two successive chunks.
    largest_two: usize,
    /// The result without its keys. The last chunk takes it.
    rest: Option<RangeResult>,
    pace: ChunkSize,
    request: RangeRequest,
}

impl ResultChunks {
    /// Splits `result` into chunks. The result must come from the request that [`as_range`] returns for `request`.
    pub(crate) fn new(mut result: RangeResult, request: &RangeRequest, target_bytes: usize) -> ResultChunks {
        let kvs = std::mem::take(&mut result.kvs);
        let (form, is_cold) = (form(request), result.cold.is_some());
        let (mut rest, mut pace) = (&kvs[..], ChunkSize::new(request, target_bytes));
        let (mut before, mut largest_two) = (0, 0);
        while !rest.is_empty() {
            let (chunk, behind) = rest.split_at(pace.take(rest, is_cold));
            let bytes = kvs_len(chunk, form);
            largest_two = largest_two.max(before + bytes);
            pace.sent(bytes);
            (before, rest) = (bytes, behind);
        }
        // Loaded values are in memory twice: as values, and in their message.
        let largest_two = if is_cold { 2 * largest_two } else { largest_two };
        let rest = Some(RangeResult { form, ..result });
        let (pace, request) = (ChunkSize::new(request, target_bytes), request.clone());
        ResultChunks { kvs: kvs.into_iter(), largest_two, rest, pace, request }
    }

    /// The access to cold values that all chunks share.
    pub fn cold_values(&self) -> Option<&ColdValues> {
        self.rest.as_ref()?.cold.as_ref()
    }

    /// Memory use in bytes, without the records. The caller must not have more than two chunks written and unsent.
    pub fn memory(&self) -> usize {
        self.kvs.len() * size_of::<Version>() + self.largest_two
    }
}

impl Iterator for ResultChunks {
    type Item = RangeChunk;

    fn next(&mut self) -> Option<RangeChunk> {
        let (form, cold) = self.rest.as_ref().map(|rest| (rest.form, rest.cold.clone()))?;
        let count = self.pace.take(self.kvs.as_slice(), cold.is_some());
        let mut kvs: Vec<Version> = self.kvs.by_ref().take(count).collect();
        sort_without_order(&self.request, &mut kvs);
        if self.kvs.len() == 0 {
            return self.rest.take().map(|rest| RangeChunk::Last(RangeResult { kvs, ..rest }));
        }
        self.pace.sent(kvs_len(&kvs, form));
        Some(RangeChunk::Some { kvs, form, cold })
    }
}

impl RangeChunk {
    /// Returns true if [`RangeChunk::load`] must run before the chunk is written.
    pub fn is_cold(&self) -> bool {
        match self {
            RangeChunk::Some { cold, .. } => cold.is_some(),
            RangeChunk::Last(result) => result.is_cold(),
        }
    }

    /// Loads the values that are not in memory. Waits for the disk.
    pub fn load(&mut self) -> Result<(), ValueError> {
        match self {
            RangeChunk::Some { kvs, cold, .. } => cold.take().map_or(Ok(()), |cold| cold.load(kvs)),
            RangeChunk::Last(result) => result.load(),
        }
    }

    /// The length of the `RangeStreamResponse`, with a header like `base`.
    pub fn encoded_len(&self, base: &ResponseHeader) -> usize {
        message_field_len(self.response_len(base))
    }

    fn response_len(&self, base: &ResponseHeader) -> usize {
        match self {
            RangeChunk::Some { kvs, form, .. } => kvs_len(kvs, *form),
            RangeChunk::Last(result) => result.encoded_len(base),
        }
    }

    /// Writes the `RangeStreamResponse`. Only the last chunk has a header: `base` with the revision of the stream.
    pub fn encode(&self, base: &ResponseHeader, out: &mut BytesMut) {
        let len = self.response_len(base);
        out.reserve(message_field_len(len));
        put_message_head(RANGE_RESPONSE, len, out);
        match self {
            RangeChunk::Some { kvs, form, .. } => write_kvs(RANGE_KVS, kvs, *form, out),
            RangeChunk::Last(result) => result.encode(base, out),
        }
    }
}
