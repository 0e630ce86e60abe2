//! Reads the responses of a Watch stream without decoding events.
//!
//! The scanner finds responses to create requests, cancelled watchers, and the places where the gateway may insert a
//! response of its own.

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_edge::grpc::{self, PREFIX};
use forebay_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use prost::Message as _;
use tonic::Status;

use crate::protobuf::{FieldValue, next_field};

/// Bytes at the start of a message that are read. The header, the IDs and the flags stand there, before the events.
pub(crate) const HEAD_BYTES: usize = 160;
/// The field `events`. Nothing after it is read.
const EVENTS: u32 = 11;

/// The fields of one message that has passed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScannedMessage {
    pub(crate) watch_id: i64,
    pub(crate) created: bool,
    pub(crate) canceled: bool,
    /// True if the next message continues the same revision. No other message may come between them.
    pub(crate) fragment: bool,
    /// The encoded header of the response.
    pub(crate) header: Bytes,
}

/// Finds the end of each message in a body.
#[derive(Debug, Default)]
pub(crate) struct WatchResponseScanner {
    prefix: Vec<u8>,
    head: BytesMut,
    /// Bytes of the current message that have not arrived yet.
    left: usize,
}

impl WatchResponseScanner {
    /// Reads up to the end of the message or of the piece. Returns the number of bytes read, and the message if it
    /// ended.
    pub(crate) fn read(&mut self, piece: &[u8]) -> (usize, Option<ScannedMessage>) {
        let mut read = 0;
        if self.prefix.len() < PREFIX {
            read = (PREFIX - self.prefix.len()).min(piece.len());
            self.prefix.extend_from_slice(&piece[..read]);
            let Some(&[_, a, b, c, d]) = self.prefix.first_chunk::<PREFIX>() else { return (read, None) };
            self.left = u32::from_be_bytes([a, b, c, d]) as usize;
        }
        let here = self.left.min(piece.len() - read);
        let kept = here.min(HEAD_BYTES.saturating_sub(self.head.len()));
        self.head.put_slice(&piece[read..read + kept]);
        self.left -= here;
        if self.left > 0 {
            return (read + here, None);
        }
        self.prefix.clear();
        let head = self.head.split().freeze();
        (read + here, Some(scan_head(&head)))
    }

    /// Returns true if no message is incomplete.
    pub(crate) fn is_at_message_boundary(&self) -> bool {
        self.prefix.is_empty()
    }
}

/// Reads the fields that lie in the first [`HEAD_BYTES`] of a message.
pub(crate) fn scan_head(head: &Bytes) -> ScannedMessage {
    let mut scanned = ScannedMessage::default();
    let mut rest = &head[..];
    // The bytes may end inside an event. The fields before it are complete.
    while !rest.is_empty()
        && let Some((tag, value)) = next_field(&mut rest)
    {
        match (tag, value) {
            (1, FieldValue::Bytes(header)) => scanned.header = head.slice_ref(header),
            (2, FieldValue::Varint(id)) => scanned.watch_id = id.cast_signed(),
            (3, FieldValue::Varint(flag)) => scanned.created = flag != 0,
            (4, FieldValue::Varint(flag)) => scanned.canceled = flag != 0,
            (7, FieldValue::Varint(flag)) => scanned.fragment = flag != 0,
            (EVENTS.., _) => break,
            _ => {}
        }
    }
    scanned
}

/// The response to a create request that is refused for good. It has the form that etcd's server uses.
pub(crate) fn refused(header: &Bytes, reason: String) -> Bytes {
    grpc::encode(&WatchResponse {
        header: Some(ResponseHeader::decode(header.clone()).unwrap_or_default()),
        watch_id: -1,
        created: true,
        canceled: true,
        cancel_reason: reason,
        ..WatchResponse::default()
    })
}

/// Returns a status as etcd prints it in the reason of a refused watcher.
pub(crate) fn cancel_reason(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

#[cfg(test)]
mod tests {
    use forebay_proto::mvccpb::{Event, KeyValue};

    use super::*;

    fn follow(body: &[u8], size: usize) -> Vec<ScannedMessage> {
        let mut follower = WatchResponseScanner::default();
        let mut all = Vec::new();
        for mut piece in body.chunks(size) {
            while !piece.is_empty() {
                let (read, scanned) = follower.read(piece);
                piece = &piece[read..];
                all.extend(scanned);
            }
        }
        assert!(follower.is_at_message_boundary());
        all
    }

    #[test]
    fn message_boundaries_are_found_however_the_body_is_split() {
        let header =
            ResponseHeader { cluster_id: u64::MAX, member_id: u64::MAX, revision: i64::MAX, raft_term: u64::MAX };
        let event =
            Event { kv: Some(KeyValue { value: vec![0x18; 5000].into(), ..Default::default() }), ..Default::default() };
        let responses = [
            WatchResponse { header: Some(header), watch_id: i64::MAX, created: true, ..Default::default() },
            WatchResponse {
                header: Some(header),
                fragment: true,
                events: vec![event.clone(); 3],
                ..Default::default()
            },
            WatchResponse { header: Some(header), events: vec![event], ..Default::default() },
            WatchResponse {
                header: Some(header),
                canceled: true,
                cancel_reason: "x".repeat(300),
                ..Default::default()
            },
            WatchResponse::default(),
        ];
        let body: Vec<u8> = responses.iter().flat_map(|response| grpc::encode(response).to_vec()).collect();
        for size in [1, 4, 5, 6, 100, 1000, 100_000] {
            let seen = follow(&body, size);
            let flags: Vec<_> = seen.iter().map(|seen| (seen.created, seen.canceled, seen.fragment)).collect();
            let want: Vec<_> = responses.iter().map(|r| (r.created, r.canceled, r.fragment)).collect();
            assert_eq!(flags, want, "pieces of {size}");
            assert_eq!(ResponseHeader::decode(seen[0].header.clone()).unwrap(), header);
        }
    }

    #[test]
    fn a_refused_create_is_answered_as_etcd_answers_one() {
        let header = ResponseHeader { cluster_id: 5, revision: 9, ..Default::default() };
        let refused = refused(&header.encode_to_vec().into(), "etcdserver: too many requests".to_owned());
        let refused = WatchResponse::decode(refused.slice(PREFIX..)).unwrap();
        assert_eq!((refused.watch_id, refused.created, refused.canceled), (-1, true, true));
        assert_eq!(refused.cancel_reason, "etcdserver: too many requests");
        assert_eq!(refused.header, Some(header));
    }
}
