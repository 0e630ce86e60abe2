//! A watch response that is written only after memory was reserved for it, as one message or in fragments.
//!
//! One revision may have millions of events. So a message is measured and written in steps of limited length, and the
//! thread serves other clients in between.

use bytes::BytesMut;

use super::{
    encode::{FRAME_HEAD, HeaderBase, MessageFrame, ResponseHead},
    event_queue::EventQueue,
    values::OwnedEvent,
};

/// The unwritten rest of a long response. It holds its own references to the events, because its watcher may be
/// cancelled before it is written. The cancellation is sent after the response.
pub(super) struct LongResponse {
    pub(super) id: i64,
    revision: i64,
    /// The size at which a piece ends.
    piece_bytes: usize,
    /// The most events in a piece, if the watcher accepts fragments.
    piece_events: Option<usize>,
    events: EventQueue,
    /// The next message, as far as it is measured.
    piece: Piece,
    stage: PieceStage,
    /// True after the first piece.
    pub(super) has_begun: bool,
}

/// The events at the front of the queue that go into one message.
#[derive(Default)]
struct Piece {
    /// The position after the last one.
    end: usize,
    events: usize,
    events_len: usize,
    /// The length of the records that must be loaded.
    cold_len: usize,
}

enum PieceStage {
    Measuring,
    /// It waits for memory, and then for its cold values.
    Waiting,
    Allowed,
    /// The written events have left the queue and the piece's `end`.
    Writing(MessageFrame, BytesMut),
}

/// The result of [`LongResponse::step`].
pub(super) enum LongStep {
    /// The budget is used up.
    Unfinished,
    /// The caller must first reserve this number of bytes.
    NeedsMemory(usize),
    /// A message with this number of events was written.
    Wrote(usize),
}

impl LongResponse {
    /// Returns `None` if there are no events. With `fragment_bytes`, a response of at least that size is split.
    pub(super) fn new(
        head: &ResponseHead<'_>,
        events: EventQueue,
        fragment_bytes: Option<usize>,
        base: &HeaderBase,
    ) -> Option<LongResponse> {
        events.before(events.len()).next()?;
        let is_reached = |limit: &usize| {
            let mut len = head.len(base);
            events.before(events.len()).any(|event| {
                len += event.len();
                len >= *limit
            })
        };
        Some(LongResponse {
            id: head.watch_id,
            revision: head.revision,
            piece_bytes: fragment_bytes.filter(is_reached).unwrap_or(usize::MAX),
            piece_events: fragment_bytes.map(|_| usize::MAX),
            events,
            piece: Piece::default(),
            stage: PieceStage::Measuring,
            has_begun: false,
        })
    }

    /// Returns true if all events are written.
    pub(super) fn is_done(&self) -> bool {
        self.events.len() == 0
    }

    /// Works on the next piece. `budget` is the number of changes that may still be visited. Only a complete message is
    /// added to `out`.
    pub(super) fn step(&mut self, base: &HeaderBase, out: &mut BytesMut, budget: &mut usize) -> LongStep {
        match std::mem::replace(&mut self.stage, PieceStage::Measuring) {
            PieceStage::Measuring | PieceStage::Waiting => {
                if !self.measure(base, budget) {
                    return LongStep::Unfinished;
                }
                self.stage = PieceStage::Waiting;
                // Loaded values are in memory beside their message.
                LongStep::NeedsMemory(self.head(true).len(base) + self.piece.events_len + self.piece.cold_len)
            }
            PieceStage::Allowed => {
                let head = self.head(self.piece.end < self.events.len());
                let mut message = BytesMut::with_capacity(FRAME_HEAD + head.len(base) + self.piece.events_len);
                let frame = MessageFrame::begin(&head, base, &mut message);
                self.write(frame, message, out, budget)
            }
            PieceStage::Writing(frame, message) => self.write(frame, message, out, budget),
        }
    }

    fn head(&self, fragment: bool) -> ResponseHead<'static> {
        ResponseHead { watch_id: self.id, revision: self.revision, fragment, ..ResponseHead::default() }
    }

    /// Adds events to the piece. Returns true if it is complete.
    fn measure(&mut self, base: &HeaderBase, budget: &mut usize) -> bool {
        // Counted as in etcd: the head of a piece that is not the last one, plus events while the sum stays below the
        // limit.
        let (head_len, piece) = (self.head(true).len(base), &mut self.piece);
        while piece.end < self.events.len() {
            if *budget == 0 {
                return false;
            }
            if let Some(event) = self.events.get(piece.end) {
                let events_len = piece.events_len + event.len();
                let is_full = head_len + events_len >= self.piece_bytes || Some(piece.events) == self.piece_events;
                if piece.events > 0 && is_full {
                    break;
                }
                (piece.events, piece.events_len) = (piece.events + 1, events_len);
                piece.cold_len += event.cold_len();
            }
            piece.end += 1;
            *budget -= 1;
        }
        true
    }

    fn write(
        &mut self,
        frame: MessageFrame,
        mut message: BytesMut,
        out: &mut BytesMut,
        budget: &mut usize,
    ) -> LongStep {
        let end = self.piece.end.min(*budget);
        self.events.before(end).for_each(|event| event.write(&mut message));
        self.events.replace_front(end, Vec::new());
        self.piece.end -= end;
        *budget -= end;
        if self.piece.end > 0 {
            self.stage = PieceStage::Writing(frame, message);
            return LongStep::Unfinished;
        }
        frame.finish(&mut message);
        // An empty buffer takes the message without a copy.
        out.unsplit(message);
        self.has_begun = true;
        LongStep::Wrote(std::mem::take(&mut self.piece).events)
    }

    /// Records that memory is reserved for the piece. If it has cold values, returns its events, and the piece waits
    /// for [`LongResponse::set_loaded`].
    pub(super) fn allow(&mut self) -> Option<Vec<OwnedEvent>> {
        let PieceStage::Waiting = self.stage else { return None };
        if self.piece.cold_len > 0 {
            return Some(self.events.before(self.piece.end).map(|event| OwnedEvent::of(&event)).collect());
        }
        self.stage = PieceStage::Allowed;
        None
    }

    /// Takes back the events of [`LongResponse::allow`], with their values.
    pub(super) fn set_loaded(&mut self, loaded: Vec<OwnedEvent>) {
        let end = std::mem::replace(&mut self.piece.end, loaded.len());
        self.events.replace_front(end, loaded);
        self.stage = PieceStage::Allowed;
    }

    /// Halves the next pieces. Returns false if the piece cannot be divided.
    pub(super) fn halve_pieces(&mut self) -> bool {
        if self.piece.events <= 1 || self.piece_events.is_none() {
            return false;
        }
        self.piece_events = Some(self.piece.events / 2);
        (self.piece, self.stage) = (Piece::default(), PieceStage::Measuring);
        true
    }
}
