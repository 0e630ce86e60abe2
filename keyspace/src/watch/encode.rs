//! Encodes a `WatchResponse`: a small head, then events that are copies of records.
//!
//! An event is a few bytes of tags and lengths, then the record that was encoded when it was applied. So writing an
//! event for a watcher is one `memcpy`, and no cache of encoded events is needed. Each message starts with the five
//! bytes of its gRPC frame, so that the caller can send the buffer without changes.

use std::mem;

use bytes::{BufMut, BytesMut};

use crate::{
    protobuf::{int_field_len, message_field_len, put_int_field, put_message_head},
    record::{RecordForm, Version},
};

/// The fields of a response header that describe the cluster and the member. The hub provides the revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeaderBase {
    /// The cluster's ID.
    pub cluster_id: u64,
    /// The ID of the responding member.
    pub member_id: u64,
    /// The member's raft term.
    pub raft_term: u64,
}

impl HeaderBase {
    fn len(&self, revision: i64) -> usize {
        let [cluster, member, term] = [self.cluster_id, self.member_id, self.raft_term].map(|id| id as i64);
        int_field_len(cluster) + int_field_len(member) + int_field_len(revision) + int_field_len(term)
    }

    fn write(&self, revision: i64, out: &mut impl BufMut) {
        put_int_field(1, self.cluster_id as i64, out);
        put_int_field(2, self.member_id as i64, out);
        put_int_field(3, revision, out);
        put_int_field(4, self.raft_term as i64, out);
    }
}

/// All fields of a `WatchResponse` except its events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ResponseHead<'a> {
    pub(super) revision: i64,
    pub(super) watch_id: i64,
    pub(super) created: bool,
    pub(super) canceled: bool,
    pub(super) compact_revision: i64,
    pub(super) cancel_reason: &'a str,
    pub(super) fragment: bool,
}

/// The length of a gRPC frame's head: one byte for the compression flag, four for the length.
pub(super) const FRAME_HEAD: usize = 5;

/// Room for the frame's head and all fixed fields: a header of 4 integers (2 + 44), the watch ID (11), the compact
/// revision (11) and two flags (4).
const FIXED_MAX: usize = FRAME_HEAD + 46 + 11 + 11 + 4;

impl ResponseHead<'_> {
    pub(super) fn len(&self, base: &HeaderBase) -> usize {
        message_field_len(base.len(self.revision))
            + int_field_len(self.watch_id)
            + int_field_len(self.created.into())
            + int_field_len(self.canceled.into())
            + int_field_len(self.compact_revision)
            + if self.cancel_reason.is_empty() { 0 } else { message_field_len(self.cancel_reason.len()) }
            + int_field_len(self.fragment.into())
    }

    fn write(&self, base: &HeaderBase, out: &mut BytesMut) {
        // Use a local array, because every write to a `BytesMut` checks the capacity again.
        let mut fixed = [0; FIXED_MAX];
        let mut rest = &mut fixed[FRAME_HEAD..];
        put_message_head(1, base.len(self.revision), &mut rest);
        base.write(self.revision, &mut rest);
        put_int_field(2, self.watch_id, &mut rest);
        put_int_field(3, self.created.into(), &mut rest);
        put_int_field(4, self.canceled.into(), &mut rest);
        put_int_field(5, self.compact_revision, &mut rest);
        let len = FIXED_MAX - rest.len();
        out.extend_from_slice(&fixed[..len]);
        if !self.cancel_reason.is_empty() {
            put_message_head(6, self.cancel_reason.len(), out);
            out.extend_from_slice(self.cancel_reason.as_bytes());
        }
        put_int_field(7, self.fragment.into(), out);
    }
}

/// A gRPC message that is being written. After adding the events, call `finish` or `take_back`.
pub(super) struct MessageFrame {
    start: usize,
}

impl MessageFrame {
    pub(super) fn begin(head: &ResponseHead<'_>, base: &HeaderBase, out: &mut BytesMut) -> MessageFrame {
        let start = out.len();
        head.write(base, out);
        MessageFrame { start }
    }

    /// The length of the message so far.
    fn message_len(&self, out: &BytesMut) -> usize {
        out.len() - self.start - FRAME_HEAD
    }

    pub(super) fn finish(self, out: &mut BytesMut) {
        let len = u32::try_from(self.message_len(out)).expect("a message is shorter than 4 GiB, gRPC's own limit");
        out[self.start + 1..self.start + FRAME_HEAD].copy_from_slice(&len.to_be_bytes());
    }

    pub(super) fn take_back(self, out: &mut BytesMut) {
        out.truncate(self.start);
    }
}

/// An event in the form that one watcher gets.
#[derive(Clone, Copy, Debug)]
pub(super) struct Event<'a> {
    /// The new version, which may be a tombstone.
    pub(super) version: &'a Version,
    /// The `prev_kv`, if the watcher asked for it and it exists.
    pub(super) prev: Option<&'a Version>,
}

/// `mvccpb.Event.EventType.DELETE`. PUT is 0, so it is left out.
const DELETE: i64 = 1;

/// Maximum length of the bytes before the record: two message heads of up to 6 bytes, and the type.
const PREFIX_MAX: usize = 6 + 2 + 6;

impl Event<'_> {
    fn body_len(&self) -> usize {
        let kind = if self.version.is_tombstone() { int_field_len(DELETE) } else { 0 };
        let prev = self.prev.map_or(0, |prev| prev.field_len(RecordForm::Full));
        kind + message_field_len(self.version.event_kv_len()) + prev
    }

    /// Returns true if a value must be loaded before the event can be written.
    pub(super) fn is_cold(&self) -> bool {
        self.version.is_cold() || self.prev.is_some_and(Version::is_cold)
    }

    /// The length of the records that must be loaded.
    pub(super) fn cold_len(&self) -> usize {
        [self.version].into_iter().chain(self.prev).filter(|version| version.is_cold()).map(Version::record_len).sum()
    }

    /// The length of [`Event::write`].
    pub(super) fn len(&self) -> usize {
        message_field_len(self.body_len())
    }

    /// Writes the event as an element of `WatchResponse.events`.
    pub(super) fn write(&self, out: &mut BytesMut) {
        let mut prefix = [0; PREFIX_MAX];
        let mut rest = &mut prefix[..];
        put_message_head(11, self.body_len(), &mut rest);
        if self.version.is_tombstone() {
            put_int_field(1, DELETE, &mut rest);
        }
        put_message_head(2, self.version.event_kv_len(), &mut rest);
        let len = PREFIX_MAX - mem::take(&mut rest).len();
        out.extend_from_slice(&prefix[..len]);
        self.version.write_event_kv(out);
        if let Some(prev) = self.prev {
            prev.write_field(3, RecordForm::Full, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_proto::etcdserverpb::{ResponseHeader, WatchResponse};
    use forebay_proto::mvccpb::{self, KeyValue};
    use prost::Message;

    use super::*;
    use crate::{record::Put, revision::Revision};

    fn put(main: i64, version: i64, value: &[u8]) -> Version {
        let revision = Revision { main, sub: 0 };
        Version::put(Put { revision, create_revision: 2, version, lease: 77, key: b"some/key", value }, &mut Vec::new())
    }

    fn decoded(version: &Version) -> Option<KeyValue> {
        let mut kv = KeyValue::decode(version.record()).unwrap();
        kv.mod_revision = version.mod_revision();
        Some(kv)
    }

    fn message(event: &Event<'_>) -> mvccpb::Event {
        mvccpb::Event {
            r#type: i32::from(event.version.is_tombstone()),
            kv: decoded(event.version),
            prev_kv: event.prev.and_then(decoded),
        }
    }

    #[test]
    fn a_response_equals_prost_and_has_the_predicted_length() {
        let revision = Revision { main: 300, sub: 1 };
        let tombstone = Version::tombstone(revision, b"some/key", &mut Vec::new());
        let (small, large) = (put(200, 1, b""), put(i64::MAX, i64::MAX, &[7; 70_000]));
        let all = [
            Event { version: &small, prev: None },
            Event { version: &large, prev: Some(&small) },
            Event { version: &tombstone, prev: Some(&large) },
            Event { version: &tombstone, prev: None },
        ];
        let bases = [
            HeaderBase::default(),
            HeaderBase { cluster_id: 1, member_id: 300, raft_term: 2 },
            HeaderBase { cluster_id: u64::MAX, member_id: u64::MAX, raft_term: u64::MAX },
        ];
        for base in bases {
            for watch_id in [0, -1, 1, i64::MAX, i64::MIN] {
                for bits in 0..16 {
                    let head = ResponseHead {
                        revision: [0, i64::MAX][bits & 1],
                        watch_id,
                        created: bits & 2 != 0,
                        canceled: bits & 4 != 0,
                        compact_revision: [0, i64::MAX][bits & 1],
                        cancel_reason: ["", "etcdserver: no"][bits >> 2 & 1],
                        fragment: bits & 8 != 0,
                    };
                    let events = &all[..bits % 5];
                    let mut out = BytesMut::from(&b"before"[..]);
                    let frame = MessageFrame::begin(&head, &base, &mut out);
                    assert_eq!(frame.message_len(&out), head.len(&base));
                    for event in events {
                        let before = out.len();
                        event.write(&mut out);
                        assert_eq!(out.len() - before, event.len());
                    }
                    let len = frame.message_len(&out);
                    frame.finish(&mut out);
                    let want = WatchResponse {
                        header: Some(ResponseHeader {
                            cluster_id: base.cluster_id,
                            member_id: base.member_id,
                            revision: head.revision,
                            raft_term: base.raft_term,
                        }),
                        watch_id,
                        created: head.created,
                        canceled: head.canceled,
                        compact_revision: head.compact_revision,
                        cancel_reason: head.cancel_reason.to_string(),
                        fragment: head.fragment,
                        events: events.iter().map(message).collect(),
                    };
                    assert_eq!(&out[..7], b"before\0");
                    assert_eq!(out[7..11], u32::try_from(len).unwrap().to_be_bytes());
                    assert_eq!(&out[11..], want.encode_to_vec(), "{head:?}");
                }
            }
        }
    }

    #[test]
    fn a_discarded_frame_leaves_no_bytes() {
        let mut out = BytesMut::from(&b"before"[..]);
        let frame = MessageFrame::begin(
            &ResponseHead { watch_id: 5, ..ResponseHead::default() },
            &HeaderBase::default(),
            &mut out,
        );
        frame.take_back(&mut out);
        assert_eq!(&out[..], b"before");
    }
}
