//! Reads the facts that admission needs from the bytes of a request: keys, number of operations, and size of writes.
//!
//! Messages are scanned, not decoded, and a key is a slice of the message. If the bytes are not a valid message of the
//! method, the result is `None`. The request is still forwarded, so that the upstream reports the error in its own
//! words.
//!
//! A message that the upstream's decoder might accept is either read here or refused ([`refuse_unreadable`]).
//! Otherwise, a client could write requests that admission does not see and the upstream carries out.

use std::ops::RangeInclusive;

use bytes::Bytes;
use forebay_edge::grpc;
use forebay_policies::{Rpc, WatchCounts};
use forebay_proto::{
    KeyRange,
    etcdserverpb::range_request::{SortOrder, SortTarget},
};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tonic::Status;

use crate::protobuf::{FieldValue, fields, is_whole};

/// Facts about one request.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RequestSummary {
    /// Length of the message in bytes.
    pub(crate) bytes: usize,
    /// All keys in the request, in the message's order. Compares and both branches of a txn are included.
    pub(crate) keys: SmallVec<KeyRange, 3>,
    /// The ranges that a txn compares or reads, each with its index into `keys`.
    pub(crate) txn_ranges: Vec<(usize, RangeSummary)>,
    /// True if a txn has a range that may return more than one object.
    pub(crate) has_list: bool,
    /// Number of operations, including those of nested txns.
    pub(crate) ops: u32,
    /// Number of writes: first if the outermost compares succeed, then if they fail.
    pub(crate) writes: [u32; 2],
    /// All puts in the request.
    pub(crate) puts: SmallVec<PutSummary, 1>,
    /// The lease that the request attaches to a key, or 0.
    pub(crate) lease: i64,
    /// True if the request is known to wait for a lock or a leadership, or to release it.
    pub(crate) follows_lock: bool,
    /// Details of a Range or RangeStream request.
    pub(crate) range: Option<RangeSummary>,
    /// User name of an Authenticate request.
    pub(crate) user: Option<Bytes>,
}

/// One put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PutSummary {
    /// Index into [`RequestSummary::keys`].
    pub(crate) key: usize,
    pub(crate) value_bytes: usize,
    /// True if the put has `ignore_value`.
    pub(crate) keeps_value: bool,
}

/// Options of a Range or RangeStream request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RangeSummary {
    pub(crate) limit: i64,
    pub(crate) revision: i64,
    pub(crate) serializable: bool,
    pub(crate) keys_only: bool,
    pub(crate) count_only: bool,
    /// The result is in key order and nothing is filtered out. Only such a range can be read in pages.
    pub(crate) plain: bool,
    /// Every object in the range must be read to sort or filter them, whatever the limit is.
    is_sorted_or_filtered: bool,
    /// The keys are in descending order. etcd sorts them, but a mirror or a Forebay member reads them backwards.
    pub(crate) is_reversed: bool,
    /// The range has a [needless sort](super::key_sort).
    has_key_sort: bool,
    /// The range asks for the newest key up to a create revision, as a client does that waits for a lock.
    pub(crate) seeks_predecessor: bool,
}

impl RangeSummary {
    /// Returns true if every object in the range is read, whatever the limit is.
    pub(crate) fn is_scanned(&self, by_etcd: bool) -> bool {
        !self.count_only && (self.is_sorted_or_filtered || (self.is_reversed && by_etcd))
    }

    /// Returns the most objects that are read for this range.
    pub(crate) fn objects_max(&self, by_etcd: bool) -> u64 {
        match self {
            RangeSummary { count_only: true, .. } => 0,
            RangeSummary { limit: limit @ 1.., .. } if !self.is_scanned(by_etcd) => limit.cast_unsigned(),
            _ => u64::MAX,
        }
    }
}

/// The branch of the outermost txn that contains an operation.
#[derive(Clone, Copy)]
enum Branch {
    Success,
    Failure,
}

/// Limits for requests of etcd's concurrency packages: operations, ranges and bytes. Real ones stay well below them.
const ELECTION_OPS_MAX: u32 = 8;
const ELECTION_RANGES_MAX: usize = 4;
const ELECTION_BYTES_MAX: usize = 16 << 10;

impl RequestSummary {
    /// Returns the number of writes in the branch that has more of them.
    pub(crate) fn writes_max(&self) -> u32 {
        self.writes[0].max(self.writes[1])
    }

    /// Returns true if a range has a [needless sort](super::key_sort).
    pub(crate) fn has_key_sort(&self) -> bool {
        self.range.iter().chain(self.txn_ranges.iter().map(|(_, range)| range)).any(|range| range.has_key_sort)
    }

    /// Returns each put with its key.
    pub(crate) fn puts_by_key(&self) -> impl Iterator<Item = (&Bytes, &PutSummary)> + Clone {
        self.puts.iter().filter_map(|put| match &self.keys[put.key] {
            KeyRange::Key(key) => Some((key, put)),
            _ => None,
        })
    }

    /// Returns true if a put or a delete may cover this key. A read of only this key counts too, because
    /// `txn_ranges` lacks single keys.
    pub(crate) fn may_write(&self, key: &[u8]) -> bool {
        let is_read = |index: usize| self.txn_ranges.binary_search_by_key(&index, |(at, _)| *at).is_ok();
        self.keys.iter().enumerate().any(|(index, keys)| keys.contains(key) && !is_read(index))
    }

    /// Returns the memory that the summary takes. For a txn of many short operations, it is more than the message's.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.keys.capacity() * size_of::<KeyRange>()
            + self.txn_ranges.capacity() * size_of::<(usize, RangeSummary)>()
            + self.puts.capacity() * size_of::<PutSummary>()
    }

    /// Returns whether a small request takes, awaits or releases a lock or leadership. Their keys end with a lease ID.
    pub(crate) fn elects(&self) -> bool {
        if self.ops > ELECTION_OPS_MAX || self.txn_ranges.len() > ELECTION_RANGES_MAX || self.bytes > ELECTION_BYTES_MAX
        {
            return false;
        }
        if self.lease == 0 || self.puts.is_empty() {
            return self.follows_lock;
        }
        // Locks are exempt from the policy's rules, so no list or delete may come along.
        if self.has_list || (self.writes[0] + self.writes[1]) as usize > self.puts.len() {
            return false;
        }
        let suffix = format!("/{:x}", self.lease);
        self.puts.iter().all(|put| self.keys[put.key].start().ends_with(suffix.as_bytes()))
    }

    /// If the request deletes one key and names no other, returns the number in hex with which that key ends.
    pub(crate) fn lease_in_deleted_key(&self) -> Option<i64> {
        let first = self.keys.first().filter(|_| self.puts.is_empty() && self.writes_max() == 1)?;
        let KeyRange::Key(key) = first else { return None };
        let digits = key.rsplit(|byte| *byte == b'/').next().filter(|_| self.keys.iter().all(|keys| keys == first))?;
        i64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    }

    /// Returns how many watches receive events from the request's writes.
    pub(crate) fn watcher_count(&self, watch_counts: &Mutex<WatchCounts>) -> u32 {
        match &self.puts[..] {
            _ if self.writes_max() == 0 => 0,
            // The request deletes keys or takes a lock. Its first key stands for all that it writes.
            [] => watch_counts.lock().receivers(self.keys.iter().take(1)),
            puts => watch_counts.lock().receivers(puts.iter().map(|put| &self.keys[put.key])),
        }
    }

    fn read_in_txn(&mut self, keys: KeyRange, range: RangeSummary) {
        if !matches!(keys, KeyRange::Key(_)) {
            self.txn_ranges.push((self.keys.len(), range));
        }
        self.keys.push(keys);
    }

    fn write(&mut self, keys: KeyRange, branch: Branch) {
        self.ops += 1;
        self.writes[branch as usize] += 1;
        self.keys.push(keys);
    }
}

/// Reads the message of a call. Returns `None` if the bytes are not a valid message.
pub(crate) fn scan(rpc: Rpc, message: &Bytes) -> Option<RequestSummary> {
    let mut summary = RequestSummary { bytes: message.len(), ..RequestSummary::default() };
    match rpc {
        Rpc::Range | Rpc::RangeStream => {
            let (keys, range) = scan_range(message, message)?;
            summary.range = Some(range);
            summary.ops = 1;
            summary.keys.push(keys);
        }
        Rpc::Put => scan_put(message, message, Branch::Success, &mut summary)?,
        Rpc::DeleteRange => scan_delete(message, message, Branch::Success, &mut summary)?,
        Rpc::Txn => scan_txn(message, &mut summary)?,
        Rpc::Lock | Rpc::Campaign => {
            let mut name = Bytes::new();
            let mut lease = 0;
            fields(message, |tag, value| {
                match (tag, value) {
                    (1, FieldValue::Bytes(bytes)) => name = message.slice_ref(bytes),
                    (2, FieldValue::Varint(id)) => lease = id.cast_signed(),
                    _ => {}
                }
                Some(())
            })?;
            summary.lease = lease;
            summary.write(KeyRange::Key(name), Branch::Success);
        }
        Rpc::Unlock | Rpc::Resign => summary.follows_lock = true,
        Rpc::Authenticate => {
            fields(message, |tag, value| {
                if let (1, FieldValue::Bytes(bytes)) = (tag, value) {
                    summary.user = Some(message.slice_ref(bytes));
                }
                Some(())
            })?;
        }
        // Other methods contain no keys. The upstream checks whether their messages are valid.
        _ => {}
    }
    Some(summary)
}

/// A request on a Watch stream.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum WatchRequestSummary {
    Create {
        keys: KeyRange,
        start_revision: i64,
    },
    /// A cancel request, a progress request, or an unknown one.
    Other,
}

/// Refuses a message that the gateway cannot read, if a more lenient decoder might. It would pass all limits. For other
/// messages, the upstream has its own error.
pub(crate) fn refuse_unreadable(message: &[u8]) -> Result<(), Status> {
    if is_whole(message) { Err(grpc::malformed("invalid protobuf")) } else { Ok(()) }
}

/// Reads a message of a Watch stream.
pub(crate) fn scan_watch(message: &[u8]) -> Option<WatchRequestSummary> {
    let Some((1, create)) = oneof(message, 1..=3)? else { return Some(WatchRequestSummary::Other) };
    let (mut key, mut end, mut start_revision): (&[u8], &[u8], _) = (&[], &[], 0);
    fields(create, |tag, value| {
        match (tag, value) {
            (1, FieldValue::Bytes(bytes)) => key = bytes,
            (2, FieldValue::Bytes(bytes)) => end = bytes,
            (3, FieldValue::Varint(number)) => start_revision = number.cast_signed(),
            _ => {}
        }
        Some(())
    })?;
    Some(WatchRequestSummary::Create { keys: KeyRange::copied(key, end), start_revision })
}

/// Returns the tag and the bytes of the field that is set in a oneof of messages, if any.
///
/// A message that sets it twice counts as invalid. etcd 3.7 would merge the two and older releases would use the last,
/// so the gateway cannot know which keys are meant. No encoder writes such a message.
fn oneof(message: &[u8], tags: RangeInclusive<u32>) -> Option<Option<(u32, &[u8])>> {
    let mut found = None;
    fields(message, |tag, value| match value {
        FieldValue::Bytes(bytes) if tags.contains(&tag) => found.replace((tag, bytes)).is_none().then_some(()),
        _ => Some(()),
    })?;
    Some(found)
}

fn scan_range(message: &Bytes, range: &[u8]) -> Option<(KeyRange, RangeSummary)> {
    let (mut key, mut end) = (Bytes::new(), Bytes::new());
    let mut summary = RangeSummary::default();
    let (mut order, mut target, mut filters, mut max_create) = (0, 0, 0, 0);
    fields(range, |tag, value| {
        match (tag, value) {
            (1, FieldValue::Bytes(bytes)) => key = message.slice_ref(bytes),
            (2, FieldValue::Bytes(bytes)) => end = message.slice_ref(bytes),
            (3, FieldValue::Varint(number)) => summary.limit = number.cast_signed(),
            (4, FieldValue::Varint(number)) => summary.revision = number.cast_signed(),
            (5, FieldValue::Varint(number)) => order = number,
            (6, FieldValue::Varint(number)) => target = number,
            (7, FieldValue::Varint(number)) => summary.serializable = number != 0,
            (8, FieldValue::Varint(number)) => summary.keys_only = number != 0,
            (9, FieldValue::Varint(number)) => summary.count_only = number != 0,
            (10..=12, FieldValue::Varint(number)) => filters |= number,
            (13, FieldValue::Varint(number)) => max_create = number,
            _ => {}
        }
        Some(())
    })?;
    filters |= max_create;
    summary.seeks_predecessor =
        (summary.limit, order, target) == (1, SortOrder::Descend as u64, SortTarget::Create as u64) && max_create != 0;
    // If a request names a sort target but no order, etcd sorts ascending. Sorted by key, this is the order of the
    // store.
    summary.plain = order == 0 && target == 0 && filters == 0;
    summary.is_sorted_or_filtered = filters != 0 || (order != 0 && target != 0);
    summary.is_reversed = order > SortOrder::Ascend as u64 && target == 0;
    summary.has_key_sort = order == SortOrder::Ascend as u64 && target == 0 && summary.limit > 0;
    Some((KeyRange::new(key, end), summary))
}

fn scan_put(message: &Bytes, put: &[u8], branch: Branch, summary: &mut RequestSummary) -> Option<()> {
    let mut key = Bytes::new();
    let (mut value_bytes, mut keeps_value) = (0, false);
    fields(put, |tag, value| {
        match (tag, value) {
            (1, FieldValue::Bytes(bytes)) => key = message.slice_ref(bytes),
            (2, FieldValue::Bytes(bytes)) => value_bytes = bytes.len(),
            (3, FieldValue::Varint(number)) => summary.lease = number.cast_signed(),
            (5, FieldValue::Varint(number)) => keeps_value = number != 0,
            _ => {}
        }
        Some(())
    })?;
    summary.puts.push(PutSummary { key: summary.keys.len(), value_bytes, keeps_value });
    summary.write(KeyRange::Key(key), branch);
    Some(())
}

fn scan_delete(message: &Bytes, delete: &[u8], branch: Branch, summary: &mut RequestSummary) -> Option<()> {
    summary.write(scan_keys(message, delete, (1, 2))?, branch);
    Some(())
}

fn scan_txn(message: &Bytes, summary: &mut RequestSummary) -> Option<()> {
    // An explicit stack instead of recursion, because the client decides how deep txns are nested.
    let mut pending: SmallVec<(&[u8], Option<Branch>), 1> = SmallVec::inline([(&message[..], None)]);
    while let Some((txn, outer)) = pending.pop() {
        fields(txn, |tag, value| {
            let FieldValue::Bytes(bytes) = value else { return Some(()) };
            match tag {
                1 => summary.read_in_txn(scan_keys(message, bytes, (3, 64))?, RangeSummary::default()),
                2 | 3 => {
                    let own = if tag == 2 { Branch::Success } else { Branch::Failure };
                    let branch = outer.unwrap_or(own);
                    match oneof(bytes, 1..=4)? {
                        Some((1, range)) => {
                            let (keys, range) = scan_range(message, range)?;
                            summary.ops += 1;
                            summary.has_list |=
                                !matches!(keys, KeyRange::Key(_)) && range.limit != 1 && !range.count_only;
                            summary.read_in_txn(keys, range);
                        }
                        Some((2, put)) => scan_put(message, put, branch, summary)?,
                        Some((3, delete)) => scan_delete(message, delete, branch, summary)?,
                        Some((_, txn)) => pending.push((txn, Some(branch))),
                        None => {}
                    }
                }
                _ => {}
            }
            Some(())
        })?;
    }
    Some(())
}

/// Reads the range of a part of `message` that has its key and its range end in the fields with these tags.
fn scan_keys(message: &Bytes, part: &[u8], (key_tag, end_tag): (u32, u32)) -> Option<KeyRange> {
    let (mut key, mut end) = (Bytes::new(), Bytes::new());
    fields(part, |tag, value| {
        match value {
            FieldValue::Bytes(bytes) if tag == key_tag => key = message.slice_ref(bytes),
            FieldValue::Bytes(bytes) if tag == end_tag => end = message.slice_ref(bytes),
            _ => {}
        }
        Some(())
    })?;
    Some(KeyRange::new(key, end))
}

#[cfg(test)]
mod tests {
    use forebay_proto::etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
        request_op::Request, watch_request::RequestUnion,
    };
    use prost::{Message as _, encoding};

    use super::*;

    fn scanned(path: &str, message: &impl prost::Message) -> Option<RequestSummary> {
        scan(forebay_proto::methods::Method::find(path).rpc, &message.encode_to_vec().into())
    }

    fn op(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    fn key(text: &'static str) -> KeyRange {
        KeyRange::Key(text.into())
    }

    #[test]
    fn a_range_summary_has_its_keys_and_whether_it_can_be_paged() {
        let mut range = RangeRequest { key: "a".into(), range_end: "b".into(), limit: 7, ..Default::default() };
        let summary = scanned("/etcdserverpb.KV/Range", &range).unwrap();
        assert_eq!(summary.keys.as_slice(), [KeyRange::Range("a".into(), "b".into())]);
        assert_eq!(summary.range, Some(RangeSummary { limit: 7, plain: true, ..Default::default() }));
        range.sort_target = 2;
        assert!(!scanned("/etcdserverpb.KV/Range", &range).unwrap().range.unwrap().plain);
        range.sort_target = 0;
        range.min_mod_revision = -1;
        assert!(!scanned("/etcdserverpb.KV/Range", &range).unwrap().range.unwrap().plain);
    }

    #[test]
    fn a_txn_shows_every_operation_however_deep() {
        let put = |name: &'static str, value: &'static str| {
            op(Request::RequestPut(PutRequest {
                key: name.into(),
                value: value.into(),
                lease: 5,
                ..Default::default()
            }))
        };
        let mut txn = TxnRequest { success: vec![put("deep", "1234")], ..Default::default() };
        for _ in 0..40 {
            txn = TxnRequest { failure: vec![op(Request::RequestTxn(txn))], ..Default::default() };
        }
        txn.compare = vec![Compare { key: "guard".into(), ..Default::default() }];
        txn.success = vec![
            put("flat", "12"),
            op(Request::RequestDeleteRange(DeleteRangeRequest { key: "gone".into(), ..Default::default() })),
        ];
        let summary = scanned("/etcdserverpb.KV/Txn", &txn).unwrap();
        let keys = ["guard", "flat", "gone", "deep"].map(key);
        assert_eq!(summary.keys.as_slice(), keys);
        assert_eq!((summary.ops, summary.writes, summary.lease), (3, [2, 1], 5));
        let puts: Vec<_> = summary.puts.iter().map(|put| (put.key, put.value_bytes)).collect();
        assert_eq!(puts, [(1, 2), (3, 4)]);
    }

    #[test]
    fn lock_writes_are_distinguished_from_other_writes() {
        let put = |key: &str, lease| PutRequest { key: key.to_owned().into(), lease, ..Default::default() };
        let lock = |put: PutRequest| TxnRequest {
            success: vec![op(Request::RequestPut(put)), op(Request::RequestRange(RangeRequest::default()))],
            failure: vec![op(Request::RequestRange(RangeRequest::default()))],
            ..Default::default()
        };
        let elects = |txn: &TxnRequest| scanned("/etcdserverpb.KV/Txn", txn).unwrap().elects();
        assert!(elects(&lock(put("/my-lock/694d5765fc71500b", 0x694d_5765_fc71_500b))));
        assert!(!elects(&lock(put("/my-lock/694d5765fc71500b", 0x694d))), "another lease");
        assert!(!elects(&lock(put("/my-lock/0", 0))), "no lease");
        let mut more = lock(put("/my-lock/7b", 0x7b));
        more.success.push(op(Request::RequestPut(put("/elsewhere", 0x7b))));
        assert!(!elects(&more), "something else beside it");
        let (key, range_end) = (Bytes::from("/my-lock/"), Bytes::from("/my-lock0"));
        let range =
            |limit| RangeRequest { key: key.clone(), range_end: range_end.clone(), limit, ..Default::default() };
        let delete = DeleteRangeRequest { key: key.clone(), range_end: range_end.clone(), prev_kv: false };
        for (beside, is_lock) in [
            (Request::RequestRange(range(1)), true),
            (Request::RequestRange(range(0)), false),
            (Request::RequestDeleteRange(delete), false),
        ] {
            let mut txn = lock(put("/my-lock/7b", 0x7b));
            txn.failure.push(op(beside));
            assert_eq!(elects(&txn), is_lock, "{txn:?}");
        }
    }

    #[test]
    fn keys_are_not_copied_and_unknown_fields_are_skipped() {
        let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        let mut message = put.encode_to_vec();
        encoding::fixed64::encode(99, &5, &mut message);
        message.extend_from_slice(b"\x9b\x06\x08\x01\x9c\x06"); // a group
        let message = Bytes::from(message);
        let summary = scan(Rpc::Put, &message).unwrap();
        let [KeyRange::Key(found)] = &summary.keys[..] else { panic!("{summary:?}") };
        assert_eq!(found.as_ptr(), message[2..].as_ptr());
    }

    #[test]
    fn the_last_of_a_field_given_twice_counts() {
        let first = PutRequest { key: "free".into(), ..Default::default() };
        let mut message = first.encode_to_vec();
        PutRequest { key: "limited".into(), ..Default::default() }.encode(&mut message).unwrap();
        let summary = scan(Rpc::Put, &message.into()).unwrap();
        assert_eq!(summary.keys.as_slice(), [key("limited")]);
    }

    #[test]
    fn an_operation_that_is_given_in_two_parts_is_refused() {
        let key = op(Request::RequestPut(PutRequest { key: "limited".into(), ..Default::default() }));
        let value = op(Request::RequestPut(PutRequest { value: "large".into(), ..Default::default() }));
        let mut txn = Vec::new();
        encoding::bytes::encode(2, &[key.encode_to_vec(), value.encode_to_vec()].concat(), &mut txn);
        assert!(refuse_unreadable(&txn).is_err());
        assert_eq!(scan(Rpc::Txn, &txn.into()), None);

        let create = |create| WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec();
        let key = create(WatchCreateRequest { key: "limited".into(), ..Default::default() });
        let watch = [key, create(WatchCreateRequest { start_revision: 1, ..Default::default() })].concat();
        assert!(refuse_unreadable(&watch).is_err());
        assert_eq!(scan_watch(&watch), None);
    }

    #[test]
    fn a_malformed_message_has_no_summary() {
        for bytes in [&b"\x0a"[..], b"\x0a\x05ab", b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01", b"\x00"] {
            assert_eq!(scan(Rpc::Range, &Bytes::copy_from_slice(bytes)), None, "{bytes:?}");
        }
    }

    #[test]
    fn only_create_requests_of_a_watch_are_summarized() {
        let create = WatchCreateRequest { key: "a".into(), start_revision: 9, ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let summary = scan_watch(&create.encode_to_vec());
        assert_eq!(summary, Some(WatchRequestSummary::Create { keys: key("a"), start_revision: 9 }));
        assert_eq!(scan_watch(&[create.encode_to_vec(), b"\x4a\0".to_vec()].concat()), summary, "an unknown field");
        let progress = WatchRequest { request_union: Some(RequestUnion::ProgressRequest(Default::default())) };
        assert_eq!(scan_watch(&progress.encode_to_vec()), Some(WatchRequestSummary::Other));
    }
}
