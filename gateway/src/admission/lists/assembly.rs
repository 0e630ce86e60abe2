//! Joins pages to one response.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_edge::{
    Body, Response,
    grpc::{self, PREFIX},
};
use forebay_proto::Error;
use forebay_services::unread;
use http::HeaderMap;
use http_body::Frame;
use prost::encoding;
use tonic::Status;

use super::{
    claim::MemoryClaim,
    page::{Page, PageStart},
};
use crate::{admission::memory::MemoryReservation, request::call::CallFailure, response};

/// The pages that were read so far.
pub(super) struct ListAssembly {
    reserved: MemoryReservation,
    /// The revision that the client requested; 0 stands for the current one.
    revision: i64,
    /// The fields before and after the records, from the first page.
    around: Option<(Bytes, Bytes)>,
    records: Vec<Bytes>,
    objects: u64,
    bytes: u64,
    /// The number of objects in the whole range, from the first page.
    count: u64,
    more: bool,
    /// The start of the next page.
    next: Option<PageStart>,
}

impl ListAssembly {
    pub(super) fn new(reserved: MemoryReservation, revision: i64) -> ListAssembly {
        ListAssembly {
            reserved,
            revision,
            around: None,
            records: Vec::new(),
            objects: 0,
            bytes: 0,
            count: 0,
            more: false,
            next: None,
        }
    }

    pub(super) fn reserved(&mut self) -> &mut MemoryReservation {
        &mut self.reserved
    }

    /// The start of the next page. It is `None` for the first page, which begins where the client's list does.
    pub(super) fn next(&self) -> Option<&PageStart> {
        self.next.as_ref()
    }

    /// Returns true if a page failed because its revision was compacted after the first page.
    pub(super) fn was_compacted_meanwhile(&self, status: &HeaderMap) -> bool {
        self.revision == 0 && self.next.is_some() && Error::Compacted.matches(&response::status(status))
    }

    /// Returns true if a page failed because its member does not have the first page's revision yet.
    pub(super) fn was_too_early(&self, status: &HeaderMap) -> bool {
        self.next.is_some() && Error::FutureRev.matches(&response::status(status))
    }

    pub(super) fn objects(&self) -> u64 {
        self.objects
    }

    pub(super) fn has_more(&self) -> bool {
        self.more
    }

    /// Estimates the size of a list of at most `limit` objects from the pages so far.
    pub(super) fn expected_bytes(&self, limit: u64) -> usize {
        let bytes = (self.bytes / self.objects.max(1)).saturating_mul(self.count.min(limit));
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    pub(super) fn add(&mut self, page: Page) {
        let revision = match (&self.next, self.revision) {
            (Some(start), _) => start.revision,
            (None, 0) => page.revision,
            (None, requested) => requested,
        };
        let mut key = BytesMut::with_capacity(page.last_key.len() + 1);
        key.put_slice(&page.last_key);
        key.put_u8(0);
        self.next = Some(PageStart { key: key.freeze(), revision });
        self.objects += page.objects;
        self.bytes += page.bytes();
        self.count = self.count.max(page.count);
        // An empty page that announces more objects would be requested again without end.
        self.more = page.more && page.objects > 0;
        self.around.get_or_insert((page.before, page.after));
        self.records.push(page.records);
    }

    /// The response for the client.
    pub(super) fn finish(self) -> AssembledList {
        let (before, after) = self.around.unwrap_or_default();
        let mut tail = BytesMut::with_capacity(after.len() + 2);
        if self.more {
            encoding::bool::encode(3, &true, &mut tail);
        }
        tail.put_slice(&after);
        let len = before.len() + tail.len() + self.records.iter().map(Bytes::len).sum::<usize>();
        let Ok(prefixed) = u32::try_from(len) else { return AssembledList::too_large(len) };
        let mut first = BytesMut::with_capacity(PREFIX + before.len());
        first.put_u8(0);
        first.put_u32(prefixed);
        first.put_slice(&before);
        let mut pieces = Vec::with_capacity(self.records.len() + 2);
        pieces.push(first.freeze());
        pieces.extend(self.records);
        pieces.push(tail.freeze());
        pieces.retain(|piece| !piece.is_empty());
        AssembledList {
            pieces,
            trailers: grpc::trailers(&Status::ok("")),
            _reserved: Some(self.reserved),
            _claim: None,
        }
    }
}

/// How long a client may read nothing of its list. Meanwhile, other lists and large writes may find no memory.
const UNREAD_MAX: Duration = Duration::from_secs(30);
/// The most bytes in one frame. With whole pages, a slow client would look as if it read nothing.
const FRAME_BYTES: usize = 256 << 10;

/// A response that can be sent to any number of clients.
pub(super) struct AssembledList {
    pieces: Vec<Bytes>,
    trailers: HeaderMap,
    /// Kept until the last client has received the response.
    _reserved: Option<MemoryReservation>,
    _claim: Option<MemoryClaim>,
}

impl AssembledList {
    /// A status that the upstream returned instead of a page.
    pub(super) fn status(status: HeaderMap) -> AssembledList {
        AssembledList { pieces: Vec::new(), trailers: status, _reserved: None, _claim: None }
    }

    /// Keeps a claim of the real size for as long as the memory is in use.
    pub(super) fn with_claim(self, mut claim: MemoryClaim) -> AssembledList {
        claim.try_set(self.pieces.iter().map(Bytes::len).sum());
        AssembledList { _claim: Some(claim), ..self }
    }

    /// The response is too large for a gRPC message. etcd's server returns the same error.
    fn too_large(len: usize) -> AssembledList {
        let text = format!("trying to send message larger than max ({len} vs. {})", u32::MAX);
        AssembledList::status(grpc::trailers(&Status::resource_exhausted(text)))
    }

    /// Returns true if the upstream returned a status with this text.
    pub(super) fn has_status(&self, text: &str) -> bool {
        response::status_text(&self.trailers) == text
    }

    pub(super) fn response(self: &Arc<AssembledList>) -> Response {
        if self.pieces.is_empty() {
            let mut response = grpc::respond(Body::empty());
            response.headers_mut().extend(self.trailers.clone());
            return response;
        }
        let body = Body::new(ListBody { list: Some(Arc::clone(self)), taken: 0, piece: Bytes::new() });
        let end = |body: &mut Body| unread::fail(body, "forebay: the list was not read for 30 seconds");
        grpc::respond(unread::on_unread(body, UNREAD_MAX, end))
    }
}

/// Sends a list piece by piece, as fast as the client reads it.
struct ListBody {
    /// Dropped with the trailers, because the body itself may be kept for much longer.
    list: Option<Arc<AssembledList>>,
    /// The number of pieces that were begun, and the rest of the last one.
    taken: usize,
    piece: Bytes,
}

impl http_body::Body for ListBody {
    type Data = Bytes;
    type Error = CallFailure;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, CallFailure>>> {
        let this = &mut *self;
        let Some(list) = &this.list else { return Poll::Ready(None) };
        while this.piece.is_empty()
            && let Some(piece) = list.pieces.get(this.taken)
        {
            (this.piece, this.taken) = (piece.clone(), this.taken + 1);
        }
        if !this.piece.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(this.piece.split_to(this.piece.len().min(FRAME_BYTES))))));
        }
        let trailers = list.trailers.clone();
        this.list = None;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.list.is_none()
    }
}

#[cfg(test)]
mod tests {
    use forebay_proto::{
        etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader},
        mvccpb::KeyValue,
    };
    use http_body_util::BodyExt as _;
    use prost::Message as _;

    use super::*;
    use crate::admission::{
        lists::page::{request, split},
        memory::MemoryLimiter,
    };

    /// etcd's response to a range over `keys`, which all exist at revision 7.
    fn answer(keys: &[String], requested: &RangeRequest) -> RangeResponse {
        let matching: Vec<_> = keys.iter().filter(|key| key.as_bytes() >= &requested.key[..]).collect();
        let limit = usize::try_from(requested.limit).unwrap();
        let shown = if limit == 0 { matching.len() } else { limit.min(matching.len()) };
        let record = |key: &&String| KeyValue {
            key: (*key).clone().into(),
            value: key.repeat(3).into(),
            mod_revision: 5,
            ..Default::default()
        };
        RangeResponse {
            header: Some(ResponseHeader { cluster_id: 1, member_id: 2, revision: 7, raft_term: 3 }),
            kvs: matching[..shown].iter().map(record).collect(),
            more: shown < matching.len(),
            count: matching.len() as i64,
        }
    }

    async fn in_pages(keys: &[String], requested: &RangeRequest, page: u64) -> (RangeResponse, Vec<i64>) {
        let message = Bytes::from(requested.encode_to_vec());
        let mut assembly = ListAssembly::new(MemoryLimiter::new(1 << 30).empty_reservation(), requested.revision);
        let mut revisions = Vec::new();
        loop {
            let left = (requested.limit > 0).then(|| requested.limit as u64 - assembly.objects());
            let frame = request(&message, assembly.next(), left.map_or(page, |left| left.min(page)));
            let seen = RangeRequest::decode(frame.slice(PREFIX..)).unwrap();
            revisions.push(seen.revision);
            assembly.add(split(&answer(keys, &seen).encode_to_vec().into()).unwrap());
            if !assembly.has_more() || requested.limit > 0 && assembly.objects() >= requested.limit as u64 {
                break;
            }
        }
        let body = Arc::new(assembly.finish()).response().into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        (RangeResponse::decode(body.to_bytes().slice(PREFIX..)).unwrap(), revisions)
    }

    #[tokio::test]
    async fn pages_make_the_answer_that_the_upstream_would_have_given() {
        let keys: Vec<String> = (0..100).map(|number| format!("k{number:03}")).collect();
        for limit in [0, 1, 30, 99, 100, 101] {
            for page in [1, 7, 50, 99, 100, 1000] {
                let requested = RangeRequest { key: "k".into(), range_end: "l".into(), limit, ..Default::default() };
                let (got, revisions) = in_pages(&keys, &requested, page).await;
                assert_eq!(got, answer(&keys, &requested), "limit {limit}, pages of {page}");
                assert!(revisions[1..].iter().all(|revision| *revision == 7), "one revision for all pages");
            }
        }
        let nothing = RangeRequest { key: "x".into(), range_end: "y".into(), ..Default::default() };
        assert_eq!(in_pages(&keys, &nothing, 10).await.0, answer(&keys, &nothing));
    }

    #[tokio::test]
    async fn all_pages_use_the_requested_revision() {
        let keys: Vec<String> = (0..10).map(|number| format!("k{number}")).collect();
        let requested = RangeRequest { key: "k".into(), range_end: "l".into(), revision: 6, ..Default::default() };
        let (_, revisions) = in_pages(&keys, &requested, 3).await;
        assert_eq!(revisions, [6, 6, 6, 6]);
    }

    #[test]
    fn an_answer_with_fields_of_later_releases_keeps_them() {
        let mut message = RangeResponse { count: 3, more: true, ..Default::default() }.encode_to_vec();
        encoding::uint64::encode(99, &5, &mut message);
        let page = split(&message.into()).unwrap();
        assert!(page.more);
        assert_eq!(&page.after[..], b"\x20\x03\x98\x06\x05");
        assert!(split(&Bytes::from_static(b"\x12\x7f")).is_none());
    }
}
