//! One watcher of a stream: the events that it wants, where they come from, and how far it has got.

use forebay_proto::etcdserverpb::{WatchCreateRequest, watch_create_request::FilterType};

use crate::watch::{
    catch_up::{PartialResponse, ScanCount},
    event_queue::EventFilter,
    hub::kind,
    interval::Span,
    outbox::WatcherOptions,
};

pub(super) struct Watcher {
    pub(super) target: WatcherOptions,
    pub(super) span: Span,
    pub(super) wants: u8,
    pub(super) sync: SyncState,
    /// There is no progress notice below this revision. It is the start revision of the request, or 0.
    pub(super) start_revision: i64,
    /// The store's revision when the watcher was created. Revisions up to it count as the past.
    pub(super) created_at: i64,
    /// True once its past has not fitted into one response. As in etcd, its headers then have at least `created_at`.
    pub(super) has_long_past: bool,
    pub(super) periodic_progress: PeriodicProgress,
    /// The changes that it has scanned since it was last synced.
    pub(super) scanned: ScanCount,
    /// The events that it has read, but not written. `sync` stays at the first of them.
    pub(super) partial: Option<Box<PartialResponse>>,
}

/// The source of a watcher's events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncState {
    /// The hub delivers them. Contains the watcher's handle in the hub.
    Synced(u32),
    /// The stream reads them from the history, starting at `next`. `entry` is the handle in the hub.
    Unsynced { entry: u32, next: i64 },
    /// A feed delivers them, starting at `next`. If `lasting` is false, this ends when the history contains `next`.
    Fed { entry: u32, next: i64, lasting: bool },
    /// Compaction has ended the watcher. Its watch ID stays in use until the client cancels it.
    Ended,
}

/// The state of a watcher's periodic progress notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeriodicProgress {
    Off,
    /// The watcher got events since the last tick.
    Busy,
    Quiet,
    /// A notice is in the mailbox.
    Due,
}

impl SyncState {
    /// The watcher's handle in the hub; `None` after it has ended.
    pub(super) fn entry(self) -> Option<u32> {
        match self {
            SyncState::Synced(entry) | SyncState::Unsynced { entry, .. } | SyncState::Fed { entry, .. } => Some(entry),
            SyncState::Ended => None,
        }
    }
}

impl Watcher {
    /// The revision in the header of a response that completes the events up to `revision`.
    pub(super) fn header_revision(&self, revision: i64) -> i64 {
        if self.has_long_past { revision.max(self.created_at) } else { revision }
    }

    /// The filter for its events. `compacted` returns the compacted revision.
    pub(super) fn filter(&self, compacted: impl FnOnce() -> i64) -> EventFilter<'_> {
        EventFilter { span: &self.span, wants: self.wants, prev_since: self.target.prev_kv.then(compacted) }
    }

    /// The request for the upstream watch of a feed.
    pub(super) fn feed_request(&self, next: i64) -> WatchCreateRequest {
        let (key, range_end) = self.span.range().key_and_range_end();
        let filters = [(kind::PUT, FilterType::Noput), (kind::DELETE, FilterType::Nodelete)];
        let filters = filters.into_iter().filter(|(kind, _)| self.wants & kind == 0);
        WatchCreateRequest {
            key,
            range_end,
            start_revision: next,
            filters: filters.map(|(_, filter)| filter.into()).collect(),
            prev_kv: self.target.prev_kv,
            ..WatchCreateRequest::default()
        }
    }

    /// The lowest revision at which a progress notice may be requested; [`i64::MAX`] unless the watcher is synced. One
    /// with a lasting feed counts as synced, because `is_complete_to` checks the feed when the notice is written.
    pub(super) fn synced_from(&self) -> i64 {
        let synced = matches!(self.sync, SyncState::Synced(_) | SyncState::Fed { lasting: true, .. });
        if synced { self.start_revision } else { i64::MAX }
    }

    pub(super) fn got_events(&mut self) {
        if self.periodic_progress == PeriodicProgress::Quiet {
            self.periodic_progress = PeriodicProgress::Busy;
        }
    }

    /// Returns true if all events up to the published `revision` are written, provided that all items taken from the
    /// mailbox so far are written.
    pub(super) fn is_complete_to(&self, revision: i64) -> bool {
        let complete = match self.sync {
            SyncState::Synced(_) => true,
            SyncState::Unsynced { next, .. } | SyncState::Fed { next, .. } => next > revision,
            SyncState::Ended => false,
        };
        complete && self.start_revision <= revision
    }
}
