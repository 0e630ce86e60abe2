//! Private feeds: they deliver revisions to a watcher that the shared history does not have.
//!
//! A mirror has only the recent past of its upstream. If a watcher begins before that, or falls behind it, an upstream
//! watch of its own feeds it. The stream's owner opens this watch when [`super::WatchStream::take_feed_command`] asks
//! for it. When the watcher has reached the history, at a revision boundary, it continues with the history, and later
//! with the hub:
//!
//! ```text
//! fed       ... 17 18 | 21 25        next = 26
//! history             ... 23 ... 40  begins at 23, so it goes on reading there at 26
//! ```
//!
//! A feed holds one response at a time. The next one is requested when the current one is written. So a feed needs
//! memory for one response, and a slow client slows down only its own upstream watch.

use std::collections::{BTreeMap, VecDeque};

use forebay_proto::{
    etcdserverpb::WatchCreateRequest,
    mvccpb::{self, event::EventType},
};

use super::held_progress::HeldProgress;
use crate::{record::Version, revision::Revision};

/// The number of feeds that a stream may have open at first, not counting lasting and quiet ones. If a client returns
/// after a long time, its watchers are fed one after the other, so that other clients need not wait for all of them.
const OPEN_MIN: usize = 16;
/// That limit grows with each feed that has delivered little, because etcd serves many such watchers in one pass.
const OPEN_MAX: usize = 512;
/// The amount that all open feeds together should deliver, judging by the last one that has ended.
const OPEN_BYTES: usize = 1 << 20;

/// Identifies a feed of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FeedId {
    watcher: u32,
    /// Distinguishes this feed from earlier ones of the same watcher handle.
    serial: u32,
}

impl FeedId {
    pub(super) fn watcher(self) -> u32 {
        self.watcher
    }
}

/// A command about feeds for the owner of the stream.
#[derive(Clone, Debug, PartialEq)]
pub enum FeedCommand {
    /// Open a feed.
    Open(FeedRequest),
    /// The last item is written. Request the next one.
    More(FeedId),
    /// Close the feed, because it is no longer needed.
    Close(FeedId),
}

/// A feed that the owner must open.
#[derive(Clone, Debug, PartialEq)]
pub struct FeedRequest {
    /// The identifier of the feed.
    pub feed_id: FeedId,
    /// The watch to create at the upstream, with range, start, filters and `prev_kv`. The owner chooses all other
    /// fields.
    pub request: WatchCreateRequest,
    /// True if the feed is needed for as long as the watcher exists, because the history never contains its range.
    pub lasting: bool,
}

/// An item that a feed delivers.
#[derive(Clone, Debug)]
pub enum FeedItem {
    /// The events of one or more complete revisions.
    Events(Events),
    /// All events up to this revision were delivered before this item.
    Progress(i64),
    /// The next revision is compacted. Contains the compacted revision.
    Compacted(i64),
    /// Nothing has come for a while, and the upstream reports no progress. So the feed lasts until its next event.
    Quiet,
}

/// Events from an upstream.
#[derive(Clone, Debug)]
pub struct Events {
    /// In ascending order, each with the previous version if there is one.
    events: Vec<(Version, Option<Version>)>,
}

/// An event that no store can send, or that is not in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the event at revision {revision} is malformed")]
pub struct BadEvent {
    /// The revision of the event.
    pub revision: i64,
}

impl Events {
    /// Checks and takes the events of a watch response. Join fragments first.
    pub fn new(events: &[mvccpb::Event]) -> Result<Events, BadEvent> {
        let (mut taken, mut scratch) = (Vec::with_capacity(events.len()), Vec::new());
        let mut last = Revision::default();
        for event in events {
            let kv = event.kv.as_ref().ok_or(BadEvent { revision: last.main })?;
            let bad = BadEvent { revision: kv.mod_revision };
            let sub = if kv.mod_revision == last.main { last.sub + 1 } else { 0 };
            let revision = Revision { main: kv.mod_revision, sub };
            let version = match EventType::try_from(event.r#type) {
                Ok(EventType::Put) => Version::of(kv, revision, &mut scratch).ok_or(bad)?,
                Ok(EventType::Delete) if !kv.key.is_empty() => Version::tombstone(revision, &kv.key, &mut scratch),
                _ => return Err(bad),
            };
            if revision <= last || revision.main == i64::MAX {
                return Err(bad);
            }
            let prev = event.prev_kv.as_ref().map(|prev| {
                let at = Revision { main: prev.mod_revision, sub: 0 };
                Version::of(prev, at, &mut scratch).ok_or(bad)
            });
            taken.push((version, prev.transpose()?));
            last = revision;
        }
        Ok(Events { events: taken })
    }

    /// The last revision; 0 if there are no events.
    pub fn last(&self) -> i64 {
        self.events.last().map_or(0, |(version, _)| version.mod_revision())
    }

    /// The length of all records.
    fn bytes(&self) -> usize {
        self.events
            .iter()
            .map(|(version, prev)| version.record_len() + prev.as_ref().map_or(0, Version::record_len))
            .sum()
    }

    /// The events at revisions `>= from` and `<= upto`.
    pub(super) fn between(&self, from: i64, upto: i64) -> &[(Version, Option<Version>)] {
        let events = &self.events[..self.events.partition_point(|(version, _)| version.mod_revision() <= upto)];
        &events[events.partition_point(|(version, _)| version.mod_revision() < from)..]
    }
}

/// The feeds of one stream.
#[derive(Default)]
pub(super) struct Feeds {
    /// The feeds by watcher handle, including those that are not open yet.
    of: BTreeMap<u32, Feed>,
    serials: u32,
    /// Feeds that wait to be opened, in order.
    waiting: VecDeque<FeedRequest>,
    /// Number of open feeds that count towards the limit.
    open: usize,
    /// How far that limit is above [`OPEN_MIN`].
    extra: usize,
    commands: VecDeque<FeedCommand>,
    fed: VecDeque<(FeedId, FeedItem)>,
    pub(super) progress: HeldProgress,
}

struct Feed {
    serial: u32,
    /// True if the feed counts towards the limit of open feeds while it is open.
    is_counted: bool,
    is_open: bool,
    /// The size of the events that it has delivered.
    bytes: usize,
    /// An item that must wait until the history reaches its revision.
    deferred: Option<FeedItem>,
}

impl Feeds {
    /// Starts a feed for a watcher.
    pub(super) fn begin(&mut self, watcher: u32, request: WatchCreateRequest, lasting: bool) {
        self.serials = self.serials.wrapping_add(1);
        let feed_id = FeedId { watcher, serial: self.serials };
        let feed = Feed { serial: self.serials, is_counted: !lasting, is_open: false, bytes: 0, deferred: None };
        let before = self.of.insert(watcher, feed);
        assert!(before.is_none(), "a watcher has one feed at a time");
        let request = FeedRequest { feed_id, request, lasting };
        if lasting {
            return self.open(request);
        }
        self.waiting.push_back(request);
        self.open_next();
    }

    /// Ends the feed of a watcher, if there is one.
    pub(super) fn end(&mut self, watcher: u32) {
        let Some(Feed { serial, is_counted, is_open, bytes, .. }) = self.of.remove(&watcher) else { return };
        let feed_id = FeedId { watcher, serial };
        self.commands.retain(|order| *order != FeedCommand::More(feed_id));
        self.fed.retain(|(of, _)| *of != feed_id);
        self.progress.forget(watcher);
        if !is_open {
            // The request stays in the queue until many are outdated, so that not every call scans the queue.
            if self.waiting.len() > 2 * self.of.len() {
                let waiting = std::mem::take(&mut self.waiting);
                self.waiting = waiting.into_iter().filter(|waiting| self.is_current(waiting.feed_id)).collect();
            }
            return;
        }
        let unopened =
            self.commands.iter().position(|order| matches!(order, FeedCommand::Open(of) if of.feed_id == feed_id));
        match unopened {
            Some(unopened) => drop(self.commands.remove(unopened)),
            None => self.commands.push_back(FeedCommand::Close(feed_id)),
        }
        self.open -= usize::from(is_counted);
        let fitting = (OPEN_BYTES / bytes.max(1)).clamp(OPEN_MIN, OPEN_MAX);
        self.extra = (self.extra + usize::from(is_counted)).min(fitting - OPEN_MIN);
        self.open_next();
    }

    /// Lets another feed be opened beside the open feed of this watcher.
    pub(super) fn stop_counting(&mut self, watcher: u32) {
        let feed = self.of.get_mut(&watcher).expect("what was fed came through a feed");
        self.open -= usize::from(std::mem::take(&mut feed.is_counted));
        self.open_next();
    }

    fn open_next(&mut self) {
        while self.open < OPEN_MIN + self.extra
            && let Some(next) = self.waiting.pop_front()
        {
            self.open(next);
        }
    }

    /// Opens a feed, unless it has ended meanwhile.
    fn open(&mut self, request: FeedRequest) {
        let FeedId { watcher, serial } = request.feed_id;
        let Some(feed) = self.of.get_mut(&watcher).filter(|feed| feed.serial == serial) else { return };
        feed.is_open = true;
        self.open += usize::from(feed.is_counted);
        self.commands.push_back(FeedCommand::Open(request));
    }

    fn is_current(&self, feed_id: FeedId) -> bool {
        self.of.get(&feed_id.watcher).is_some_and(|feed| feed.serial == feed_id.serial)
    }

    pub(super) fn feed(&mut self, feed_id: FeedId, fed: FeedItem) {
        // The feed may have been closed while this item was on its way.
        let Some(feed) = self.of.get_mut(&feed_id.watcher).filter(|feed| feed.serial == feed_id.serial) else { return };
        if let FeedItem::Events(events) = &fed {
            feed.bytes += events.bytes();
        }
        self.fed.push_back((feed_id, fed));
    }

    pub(super) fn next_fed(&mut self) -> Option<(FeedId, FeedItem)> {
        self.fed.pop_front()
    }

    /// Holds an item back until [`Feeds::release`].
    pub(super) fn hold(&mut self, feed_id: FeedId, fed: FeedItem) {
        let feed = self.of.get_mut(&feed_id.watcher).expect("what was fed came through a feed");
        feed.deferred = Some(fed);
    }

    /// Delivers the item that was held back for a watcher, if there is one.
    pub(super) fn release(&mut self, watcher: u32) {
        let Some(feed) = self.of.get_mut(&watcher) else { return };
        let feed_id = FeedId { watcher, serial: feed.serial };
        self.fed.extend(feed.deferred.take().map(|fed| (feed_id, fed)));
    }

    pub(super) fn request_more(&mut self, feed_id: FeedId) {
        self.commands.push_back(FeedCommand::More(feed_id));
    }

    pub(super) fn has_feed_commands(&self) -> bool {
        !self.commands.is_empty()
    }

    pub(super) fn take_feed_command(&mut self) -> Option<FeedCommand> {
        self.commands.pop_front()
    }
}
