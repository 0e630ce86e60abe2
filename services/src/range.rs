//! Writes range responses, from a member's keyspace and from a gateway's mirror.
//!
//! A range response is one gRPC message, whatever its size, and a list of all keys can have hundreds of megabytes. Its
//! length is known before any of it is written. So it is written piece by piece as the client reads. What waits in
//! memory is a pointer for each key; the records belong to the keyspace.

mod evaluation;

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_keyspace::{
    Reader, RecordForm, Version,
    cold::{ColdValues, ReadError, ValueError},
    eval::{RangeChunk, RangeResult, Response as _},
};
use forebay_proto::{
    Error,
    etcdserverpb::{RangeResponse, ResponseHeader},
};
use futures::{FutureExt as _, ready, stream};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use prost::Message as _;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use forebay_edge::{
    Body, BoxError, Response, grpc,
    listener::{MemoryExhausted, MemoryPermit, RequestMemory},
};

pub use self::evaluation::{
    TxnResultPermit, blocking_keys, evaluate_blocking, finish_txn, sort_blocking, txn_blocking_keys,
};
use crate::{
    disk_threads::{self, DiskWork},
    unread::end_if_unread,
};

/// The field of `RangeResponse` that holds the keys.
const KVS: u8 = 2;
/// The largest message that is sent, as in etcd.
const MESSAGE_MAX: usize = i32::MAX as usize;
/// The size of a piece, without its last record. A large value saves system calls. A small value limits the memory that
/// a slow client occupies.
const PIECE_BYTES: usize = 128 << 10;
/// A result of at most this size is loaded as a whole, and its values stay in memory for the next reader. A larger one
/// is loaded piece by piece while it is sent.
const LOADED_BYTES_MAX: usize = 64 << 10;

/// Loads the values of a cold result if it is small or sorted by value.
///
/// `check_memory` gets their size when the read has its turn at the disk. If the listener has no memory for a small
/// result then, it stays cold, and [`respond`] waits for the memory.
pub async fn load_at_once(
    reader: &Reader,
    mut result: RangeResult,
    memory: &RequestMemory,
    check_memory: impl FnOnce(usize) -> Result<(), Error> + Send + 'static,
) -> Result<RangeResult, Status> {
    let len = result.encoded_len(&ResponseHeader::default());
    if !result.is_unsorted() && len > LOADED_BYTES_MAX {
        return Ok(result);
    }
    let (reader, memory, is_unsorted) = (reader.clone(), memory.of_request(), result.is_unsorted());
    let load = move |is_wanted: &dyn Fn() -> bool| {
        check_memory(len)?;
        let Ok(permit) = memory.try_hold(if is_unsorted { 0 } else { len }) else { return Ok((result, None)) };
        result.sort(is_wanted).and_then(|()| result.load()).map_err(value_error_status)?;
        if !is_unsorted {
            reader.keep(&result.kvs);
        }
        Ok((result, Some(permit)))
    };
    let loaded: Result<_, Status> = match is_unsorted {
        true => sort_blocking(load).await.map_err(|_| Error::Stopped)?,
        false => disk_threads::spawn(|| load(&|| true)).await.map_err(|_| Error::Stopped)?,
    };
    loaded.map(|(result, _until_now)| result)
}

/// Returns an error if a message is larger than etcd sends.
pub fn check_len(len: usize) -> Result<(), Status> {
    if len <= MESSAGE_MAX {
        return Ok(());
    }
    let text = format!("grpc: trying to send message larger than max ({len} vs. {MESSAGE_MAX})");
    Err(Status::resource_exhausted(text))
}

/// The response to a Range, or an error if there is no memory for it in time. The header has the revision of the
/// result, and its other fields are those of `base`.
pub fn respond(result: RangeResult, base: &ResponseHeader, memory: &RequestMemory) -> Response {
    let (len, longest) = result.encoded_lens(base);
    if let Err(status) = check_len(len) {
        return grpc::refuse(status);
    }
    // A client that reads slowly can keep one piece in the connection's buffers while the next one waits behind it.
    let at_once = if memory.is_collecting() { len } else { (2 * (PIECE_BYTES + longest)).min(len) };
    let pointers = result.kvs.capacity() * size_of::<Version>();
    match memory.try_hold(pointers + at_once) {
        Ok(permit) => respond_with(result, base, len, permit),
        Err(MemoryExhausted) => {
            // The values of a small result may have been loaded for it alone.
            let (kept, base) = (pointers + if len <= LOADED_BYTES_MAX && !result.is_cold() { len } else { 0 }, *base);
            respond_later(memory, pointers + at_once, kept, move |permit| respond_with(result, &base, len, permit))
        }
    }
}

/// A response that waits for its memory, and keeps `kept_bytes` meanwhile. Its head is sent at once, because a gateway
/// keeps the call's seat until then.
fn respond_later(
    memory: &RequestMemory,
    bytes: usize,
    kept_bytes: usize,
    respond: impl FnOnce(MemoryPermit) -> Response + Send + 'static,
) -> Response {
    let reserving = match memory.queue_for_read(bytes, kept_bytes) {
        Ok(reserving) => reserving,
        Err(too_many) => return grpc::refuse(too_many.into()),
    };
    let refusal = |status: Status| Body::grpc_stream(stream::iter([Err(status)]));
    // The wait runs in a task, because the body is not polled while its client does not read.
    let task = AbortOnDropHandle::new(tokio::spawn(reserving.map(move |reserved| match reserved {
        Ok(permit) => respond(permit).into_body(),
        Err(too_many) => refusal(too_many.into()),
    })));
    let body = task.map(move |body| body.unwrap_or_else(|_| refusal(Error::Stopped.into())));
    grpc::respond(Body::new(StreamBody::new(body.map(BodyStream::new).flatten_stream())))
}

/// The response to a Range whose message has `len` bytes.
fn respond_with(result: RangeResult, base: &ResponseHeader, len: usize, permit: MemoryPermit) -> Response {
    if len <= PIECE_BYTES && !result.is_cold() {
        let mut out = grpc::frame(len);
        result.encode(base, &mut out);
        return grpc::reply(out.freeze()).map(|body| body.holding(permit));
    }
    let header = Some(result.header(base));
    let RangeResult { kvs, form, more, count, cold, .. } = result;
    let mut head = BytesMut::from(&grpc::prefix(len)[..]);
    RangeResponse { header, ..Default::default() }.encode_raw(&mut head);
    let tail = RangeResponse { more, count, ..Default::default() }.encode_to_vec();
    let trailers = Some(grpc::trailers(&Status::ok("")));
    let _unpinning = cold.as_ref().map(unpin_regularly);
    let kvs = kvs.into_iter();
    let body = Body::new(RangeBody { head, kvs, form, cold, _unpinning, loading: None, tail, trailers, permit });
    // The permit of a shorter response covers its records.
    grpc::respond(if len > 2 * PIECE_BYTES { end_if_unread(body) } else { body })
}

/// A message that is written while the client reads it. It holds no buffer between two pieces.
struct RangeBody {
    /// The bytes before the keys; empty after they were sent.
    head: BytesMut,
    kvs: std::vec::IntoIter<Version>,
    form: RecordForm,
    /// Loads the values of `kvs`, if some are cold.
    cold: Option<ColdValues>,
    /// The task of [`unpin_regularly`]. It ends with the response.
    _unpinning: Option<AbortOnDropHandle<()>>,
    /// Loads the values of the next piece on a thread that may wait for the disk.
    loading: Option<DiskWork<Result<Vec<Version>, ValueError>>>,
    /// The bytes after the keys; empty after they were sent.
    tail: Vec<u8>,
    trailers: Option<HeaderMap>,
    /// The memory permit of the response. Each piece holds a clone.
    permit: MemoryPermit,
}

impl RangeBody {
    /// The length of the next piece without the tail, and the number of its records.
    fn measure(&self) -> (usize, usize) {
        let (mut len, mut count) = (self.head.len(), 0);
        for version in self.kvs.as_slice() {
            if len >= PIECE_BYTES {
                break;
            }
            len += version.field_len(self.form);
            count += 1;
        }
        (len, count)
    }

    /// The next piece, in a buffer of its exact length; empty at the end.
    fn next(&mut self) -> Bytes {
        let (len, count) = self.measure();
        let is_last = count == self.kvs.len();
        let mut out = self.begin(len, is_last);
        self.kvs.by_ref().take(count).for_each(|version| version.write_field(KVS, self.form, &mut out));
        self.end(out, is_last)
    }

    /// Does the same as [`RangeBody::next`] if some values may be cold.
    fn poll_cold(&mut self, cold: &ColdValues, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        if self.loading.is_none() {
            let (_, count) = self.measure();
            let (mut piece, cold): (Vec<Version>, _) = (self.kvs.by_ref().take(count).collect(), cold.clone());
            self.loading = Some(disk_threads::spawn_for(&self.permit, move || cold.load(&mut piece).map(|()| piece)));
        }
        let loading = self.loading.as_mut().expect("it was set above");
        let loaded = ready!(loading.poll_unpin(cx));
        self.loading = None;
        if matches!(loaded, Ok(Err(ValueError::Compacted(_)))) {
            // The client only sees a message that is cut off.
            tracing::warn!("ended a slow list, because a compaction has removed a value of it; list in pages");
        }
        let piece = loaded.map_err(|_| Error::Stopped)?.map_err(value_error_status)?;
        let is_last = self.kvs.len() == 0;
        let len = self.head.len() + piece.iter().map(|version| version.field_len(self.form)).sum::<usize>();
        let mut out = self.begin(len, is_last);
        piece.iter().for_each(|version| version.write_field(KVS, self.form, &mut out));
        Poll::Ready(Ok(self.end(out, is_last)))
    }

    fn begin(&mut self, len: usize, is_last: bool) -> BytesMut {
        let mut out = BytesMut::with_capacity(len + if is_last { self.tail.len() } else { 0 });
        out.put(std::mem::take(&mut self.head));
        out
    }

    fn end(&mut self, mut out: BytesMut, is_last: bool) -> Bytes {
        if is_last {
            out.put_slice(&std::mem::take(&mut self.tail));
        }
        self.permit.clone().with(out.freeze())
    }
}

/// The status for a request whose values cannot be loaded.
pub fn value_error_status(error: ValueError) -> Status {
    let text = error.to_string();
    match error {
        ValueError::Unreadable(_) => Status::data_loss(text),
        // The client's next request gets a newer state.
        ValueError::Compacted(_) | ValueError::Unavailable(_) => Status::unavailable(text),
        ValueError::Cancelled => Status::cancelled(text),
        ValueError::TooLarge(_) | ValueError::NoMemory { .. } => Status::resource_exhausted(text),
    }
}

/// The status for a read that has failed.
pub fn read_error_status(error: ReadError) -> Status {
    match error {
        ReadError::Refused(error) => error.into(),
        ReadError::Value(error) => value_error_status(error),
    }
}

/// How long a client that reads slowly may keep the db file from reusing space.
const PINNED_MAX: Duration = Duration::from_secs(60);

/// Releases the pinned state of the db file from time to time, until the returned task is dropped.
pub fn unpin_regularly(cold: &ColdValues) -> AbortOnDropHandle<()> {
    let cold = cold.clone();
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            tokio::time::sleep(PINNED_MAX).await;
            cold.unpin();
        }
    }))
}

impl http_body::Body for RangeBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let piece = match self.cold.clone().filter(|_| self.loading.is_some() || self.kvs.len() > 0) {
            None => self.next(),
            Some(cold) => match ready!(self.poll_cold(&cold, cx)) {
                Ok(piece) => piece,
                Err(status) => {
                    self.trailers = None;
                    return Poll::Ready(Some(Ok(Frame::trailers(grpc::trailers(&status)))));
                }
            },
        };
        let frame = match piece.is_empty() {
            true => self.trailers.take().map(Frame::trailers),
            false => Some(Frame::data(piece)),
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.trailers.is_none()
    }
}

/// The response to a RangeStream.
///
/// `header` is called for each chunk, but only the last chunk contains the header. `at_once` is the memory that the
/// whole stream needs at any time, if it is known. It is reserved at the start, so that no stream waits for memory
/// while it holds some. Without `at_once`, each chunk waits for its own memory.
pub fn respond_stream(
    chunks: impl Iterator<Item = Result<RangeChunk, ReadError>> + Send + 'static,
    header: impl Fn() -> ResponseHeader + Send + 'static,
    at_once: Option<usize>,
    memory: RequestMemory,
) -> Response {
    let room = match at_once.map(|bytes| memory.try_hold_with_reserve(bytes)).transpose() {
        Ok(room) => room,
        Err(too_many) => return grpc::refuse(too_many.into()),
    };
    let frames = stream::unfold(Some((chunks, header, memory, room)), |state| async {
        let (mut chunks, header, memory, room) = state?;
        // A chunk has a few megabytes at most. After each one, the task yields to others.
        let (chunk, base) = (chunks.next()?, header());
        let frame = async {
            let mut chunk = chunk.map_err(read_error_status)?;
            if matches!(&chunk, RangeChunk::Last(result) if result.is_unsorted()) {
                // Its length is known only when it is sorted. It has few keys.
                chunk = load(chunk, &room.clone().unwrap_or_default()).await?;
            }
            let len = chunk.encoded_len(&base);
            // The memory is reserved first, so that waiting streams hold no loaded values.
            let permit = match &room {
                Some(room) => room.clone(),
                None => memory.hold(if chunk.is_cold() { 2 * len } else { len }).await,
            };
            if chunk.is_cold() {
                chunk = load(chunk, &permit).await?;
            }
            let mut out = grpc::frame(len);
            chunk.encode(&base, &mut out);
            Ok::<_, Status>(permit.with(out.freeze()))
        };
        let frame = frame.await;
        tokio::task::yield_now().await;
        let state = frame.is_ok().then_some((chunks, header, memory, room));
        Some((frame, state))
    });
    grpc::respond(Body::grpc_stream(frames))
}

async fn load(mut chunk: RangeChunk, permit: &MemoryPermit) -> Result<RangeChunk, Status> {
    let loaded = disk_threads::spawn_for(permit, move || chunk.load().map(|()| chunk)).await;
    loaded.map_err(|_| Error::Stopped)?.map_err(value_error_status)
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
        mpsc,
    };

    use forebay_keyspace::{
        Keyspace, Revision,
        cold::{OnRecord, PinnedRecords, ValueStore},
        eval::{self, RangeChunks},
        evict::{Evictor, KeptValues},
        mirror::{Mirror, MirrorLoader, Ranges, WindowLimits},
    };
    use forebay_proto::etcdserverpb::RangeStreamResponse;
    use http_body_util::BodyExt as _;

    use forebay_proto::etcdserverpb::{Compare, RangeRequest, TxnRequest};

    use super::*;

    const BASE: ResponseHeader = ResponseHeader { cluster_id: 1, member_id: 2, raft_term: 3, revision: 0 };

    fn keyspace(keys: usize, value_bytes: usize) -> Keyspace {
        let mut keyspace = Keyspace::new();
        let mut txn = keyspace.write();
        for key in 0..keys {
            txn.put(format!("key{key:05}").as_bytes(), &vec![b'v'; value_bytes], 7);
        }
        txn.end();
        keyspace.publish();
        keyspace
    }

    fn mirror_of(keyspace: &Keyspace) -> Mirror {
        let mut load = MirrorLoader::new(Ranges::all(), 2);
        let all = keyspace.reader().evaluate(|snapshot| eval::range(snapshot, &everything())).unwrap();
        let mut whole = BytesMut::new();
        all.encode(&BASE, &mut whole);
        RangeResponse::decode(whole).unwrap().kvs.iter().for_each(|kv| load.add(kv).unwrap());
        Mirror::new(load, WindowLimits { bytes: 0, revisions: 0 }, 0).unwrap()
    }

    /// A db file in which each read waits for a message, or until the sender is gone.
    #[derive(Clone, Debug)]
    struct SlowFile(Arc<(Vec<Version>, AtomicUsize, Mutex<mpsc::Receiver<()>>)>);

    impl ValueStore for SlowFile {
        fn pin(&self) -> Arc<dyn PinnedRecords> {
            Arc::new(self.clone())
        }
    }

    impl PinnedRecords for SlowFile {
        fn read(&self, revisions: &[Revision], found: &mut OnRecord<'_>) -> Result<(), ValueError> {
            let (versions, reads, gate) = &*self.0;
            reads.fetch_add(1, SeqCst);
            let _ = gate.lock().unwrap().recv();
            for (index, revision) in revisions.iter().enumerate() {
                found(index, versions[revision.sub as usize].record()).unwrap();
            }
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_sort_compare_or_hash_of_cold_values_ends_when_its_client_has_gone() {
        let keyspace = keyspace(80, 100_000);
        let reader = keyspace.reader();
        let range = |request| reader.evaluate(|snapshot| eval::range(snapshot, &request)).unwrap();
        let (open, gate) = mpsc::channel();
        let file = SlowFile(Arc::new((range(everything()).kvs, AtomicUsize::new(0), Mutex::new(gate))));
        keyspace.set_store(Arc::new(file.clone()));
        let mut evictor = Evictor::new(reader.clone(), KeptValues { shorter_than: 1, of_keys: |_| false });
        evictor.measure();
        assert!(evictor.evict(u64::MAX, 2) > 7_000_000);
        let by_value = RangeRequest { sort_order: 1, sort_target: 4, limit: 1, ..everything() };
        let memory = RequestMemory::default();
        let sort = || load_at_once(&reader, range(by_value.clone()), &memory, |_| Ok(()));
        let reads = || file.0.1.load(SeqCst);
        let first_read = async {
            while reads() == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            _ = sort() => panic!("the disk has not answered"),
            () = first_read => drop(open),
        }
        assert_eq!(sort().await.unwrap().kvs.len(), 1);
        assert_eq!(reads(), 1 + 8, "a whole sort reads 8 times");

        let (key, range_end) = ("\0".into(), "\0".into());
        let compare = vec![Compare { key, range_end, target: 3, result: 1, ..Compare::default() }];
        let txn = TxnRequest { compare, ..TxnRequest::default() };
        let compared = reader.evaluate_loading(&|| reads() < 12, |snapshot| eval::dry_run(snapshot, &txn));
        assert_eq!((compared, reads()), (Err(ValueError::Cancelled.into()), 12));
        assert_eq!((reader.hash_while(0, &|| reads() < 14), reads()), (Err(ValueError::Cancelled.into()), 14));
    }

    fn everything() -> RangeRequest {
        RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_response_ends_when_its_client_has_stopped_reading() {
        let result = keyspace(1000, 1000).reader().evaluate(|snapshot| eval::range(snapshot, &everything())).unwrap();
        let mut body = respond(result, &BASE, &RequestMemory::default()).into_body();
        assert!(body.frame().await.unwrap().unwrap().is_data());
        tokio::time::sleep(Duration::from_secs(301)).await;
        assert_eq!(body.frame().await.unwrap().unwrap().into_trailers().unwrap()["grpc-status"], "14");
    }

    #[tokio::test]
    async fn a_response_in_pieces_is_the_one_that_etcd_would_encode() {
        for (keys, value_bytes) in [(0, 0), (3, 10), (1000, 1000), (2, 3 << 20)] {
            let request = RangeRequest { limit: 900, ..everything() };
            let reader = keyspace(keys, value_bytes).reader();
            let result = reader.evaluate(|snapshot| eval::range(snapshot, &request)).unwrap();
            let mut whole = BytesMut::new();
            result.encode(&BASE, &mut whole);
            let mut body = respond(result, &BASE, &RequestMemory::default()).into_body();
            let (mut sent, mut trailers) = (BytesMut::new(), None);
            while let Some(frame) = body.frame().await {
                match frame.unwrap().into_data() {
                    Ok(data) => {
                        assert!(data.len() <= PIECE_BYTES + value_bytes + 100, "a piece goes beyond by one record");
                        sent.put_slice(&data);
                    }
                    Err(frame) => trailers = frame.into_trailers().ok(),
                }
            }
            assert_eq!(trailers.unwrap()["grpc-status"], "0");
            assert_eq!(sent[..grpc::PREFIX], grpc::prefix(whole.len()));
            assert!(sent[grpc::PREFIX..] == whole[..], "{keys} keys of {value_bytes} bytes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_waits_for_the_memory_of_another_and_is_then_refused() {
        let (reader, memory) = (keyspace(1, 200 << 10).reader(), RequestMemory::with_budget(2 << 20));
        let result = || reader.evaluate(|snapshot| eval::range(snapshot, &everything())).unwrap();
        let mut unread: Vec<Response> = (0..10).map(|_| respond(result(), &BASE, &memory)).collect();
        let status = async || {
            let response = respond(result(), &BASE, &memory);
            assert_eq!(grpc::code(response.headers()), None, "the head does not wait");
            grpc::code(response.into_body().collect().await.unwrap().trailers().unwrap())
        };
        assert_eq!(status().await, Some(tonic::Code::ResourceExhausted));
        let read_one = tokio::time::sleep(Duration::from_secs(1)).map(|()| drop(unread.pop()));
        assert_eq!(tokio::join!(status(), read_one).0, Some(tonic::Code::Ok));
        // A response that nobody polls counts as well, so that its connection is closed if it stays unread.
        unread.extend([(); 2].map(|()| respond(result(), &BASE, &memory)));
        let full = memory.taken();
        tokio::task::yield_now().await;
        drop(unread.remove(0));
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(memory.taken(), full);
    }

    #[tokio::test]
    async fn an_unread_response_reserves_the_memory_that_it_holds() {
        for (keys, value_bytes) in [(1, 300 << 10), (20, 1 << 20), (4000, 1000)] {
            let reader = keyspace(keys, value_bytes).reader();
            let result = reader.evaluate(|snapshot| eval::range(snapshot, &everything())).unwrap();
            let memory = RequestMemory::with_budget(1 << 30);
            let mut body = respond(result, &BASE, &memory).into_body();
            let weight = memory.taken();
            // One piece in the connection's buffers, and the next one.
            let mut permit = Vec::new();
            for _ in 0..2 {
                let Some(Ok(Ok(piece))) = body.frame().await.map(|frame| frame.map(Frame::into_data)) else { break };
                permit.push(piece);
            }
            let len: usize = permit.iter().map(Bytes::len).sum();
            assert!(len <= weight && weight < len * 2 + 100_000, "{keys} of {value_bytes}: {len} of {weight}");
            // The connection's buffers still hold one byte after the body was read completely.
            let last = permit.pop().unwrap().split_off(1);
            drop((body, permit));
            assert_eq!(memory.taken(), weight);
            drop(last);
            assert_eq!(memory.taken(), 0);
        }
    }

    #[tokio::test]
    async fn a_chunk_of_a_stream_is_made_once_there_is_memory_for_it() {
        let reader = keyspace(30, 100 << 10).reader();
        let memory = RequestMemory::with_budget(2 << 20);
        let chunks = |reader| RangeChunks::new(reader, everything(), 1 << 20);
        let stream = || respond_stream(chunks(reader.clone()), || BASE, None, memory.clone()).into_body();
        let (mut first, mut second) = (stream(), stream());
        let chunk = first.frame().await.unwrap().unwrap().into_data().unwrap();
        assert!(chunk.len() > 900 << 10 && memory.taken() >= chunk.len() - 10);
        let mut waits = Box::pin(second.frame());
        assert!(futures::poll!(&mut waits).is_pending());
        // The client may have read all but one byte of the first chunk. This byte keeps the whole chunk in memory.
        let last = chunk.slice(chunk.len() - 1..);
        drop(chunk);
        assert!(futures::poll!(Box::pin(first.frame())).is_pending());
        drop(first);
        assert!(futures::poll!(&mut waits).is_pending());
        drop(last);
        assert!(waits.await.is_some());
        drop(second);
        assert_eq!(memory.taken(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_that_reserves_its_memory_at_the_start_never_waits_for_more() {
        const CHUNK: usize = 100 << 10;
        let keyspace = keyspace(3000, 1000);
        let mirror = mirror_of(&keyspace);
        let memory = RequestMemory::with_budget(4 << 20);
        let mut bodies = Vec::new();
        loop {
            let chunks = mirror.reader().range_chunks(&everything(), CHUNK).unwrap();
            let at_once = Some(chunks.memory());
            let response = respond_stream(chunks.map(Ok), || BASE, at_once, memory.clone());
            if response.headers().contains_key("grpc-status") {
                break;
            }
            bodies.push(response.into_body());
        }
        assert!(bodies.len() > 1 && memory.taken() > 3 << 20, "{} streams", bodies.len());
        // Each body is read to its end while all the others hold their memory.
        for body in &mut bodies {
            let mut last_two = [Bytes::new(), Bytes::new()];
            let patience = std::time::Duration::from_secs(1);
            while let Some(frame) = tokio::time::timeout(patience, body.frame()).await.expect("it does not wait") {
                let Ok(chunk) = frame.unwrap().into_data() else { break };
                last_two = [std::mem::take(&mut last_two[1]), chunk];
                let len: usize = last_two.iter().map(Bytes::len).sum();
                assert!(len <= 3000 * size_of::<Version>() + 4 * CHUNK, "{len}");
            }
        }
        drop(bodies);
        assert_eq!(memory.taken(), 0);
    }

    async fn streamed(response: Response) -> Vec<RangeResponse> {
        let mut messages =
            grpc::Messages::<RangeStreamResponse>::new(&HeaderMap::new(), response.into_body(), usize::MAX);
        let mut chunks = Vec::new();
        while let Some(message) = messages.next().await.unwrap() {
            chunks.push(message.range_response.unwrap());
        }
        chunks
    }

    #[tokio::test]
    async fn a_mirror_streams_a_range_in_the_chunks_of_a_member() {
        let keyspace = keyspace(700, 100);
        let mirror = mirror_of(&keyspace);
        for request in [
            everything(),
            RangeRequest { limit: 250, ..everything() },
            RangeRequest { limit: -1, ..everything() },
            RangeRequest { limit: 700, keys_only: true, sort_target: 4, ..everything() },
            RangeRequest { limit: 30, sort_target: 1, ..everything() },
            RangeRequest { limit: 3, sort_target: 3, ..everything() },
            RangeRequest { sort_target: 4, ..everything() },
            RangeRequest { count_only: true, ..everything() },
            RangeRequest { key: "none".into(), range_end: "none0".into(), ..everything() },
        ] {
            let chunks = RangeChunks::new(keyspace.reader(), request.clone(), 2000);
            let member = streamed(respond_stream(chunks, || BASE, None, RequestMemory::default())).await;
            let chunks = mirror.reader().range_chunks(&request, 2000).unwrap().map(Ok);
            assert_eq!(
                streamed(respond_stream(chunks, || BASE, None, RequestMemory::default())).await,
                member,
                "{request:?}"
            );
        }
    }
}
