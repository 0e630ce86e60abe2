//! The private feeds of a watch stream; see [`forebay_keyspace::watch::FeedCommand`].

use std::{
    collections::HashMap,
    task::{Context, Poll},
};

use forebay_keyspace::watch::{FeedCommand, FeedId, FeedItem, FeedRequest};
use futures::{
    FutureExt as _, StreamExt as _,
    future::{AbortHandle, Abortable, BoxFuture},
    stream::{BoxStream, FuturesUnordered},
};

use forebay_edge::listener::MemoryPermit;

/// The items for one watcher, each with its memory permit.
type Feed = BoxStream<'static, (FeedItem, MemoryPermit)>;
/// A future that resolves with the next item of a feed, and returns the feed.
type Delivery = BoxFuture<'static, (FeedId, Option<(FeedItem, MemoryPermit)>, Feed)>;

/// Feeds with a pending request for the next item, and feeds whose last item is still being written.
///
/// A poll looks only at feeds that have an item ready, however many feeds there are.
#[derive(Default)]
pub(super) struct Feeds {
    pending: FuturesUnordered<Abortable<Delivery>>,
    /// Handles that cancel a pending request when its feed is closed.
    aborts: HashMap<FeedId, AbortHandle>,
    /// Feeds without a pending request, with the memory permit of their last item.
    idle: HashMap<FeedId, (Feed, MemoryPermit)>,
}

impl Feeds {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.idle.is_empty()
    }

    pub(super) fn execute(&mut self, command: FeedCommand, open: impl FnOnce(FeedRequest) -> Feed) {
        match command {
            FeedCommand::Open(catch_up) => self.request_next(catch_up.feed_id, open(catch_up)),
            FeedCommand::More(feed_id) => {
                if let Some((feed, _written)) = self.idle.remove(&feed_id) {
                    self.request_next(feed_id, feed);
                }
            }
            FeedCommand::Close(feed_id) => {
                self.idle.remove(&feed_id);
                if let Some(abort) = self.aborts.remove(&feed_id) {
                    abort.abort();
                }
            }
        }
    }

    fn request_next(&mut self, feed_id: FeedId, feed: Feed) {
        let (abort, registration) = AbortHandle::new_pair();
        let delivery = feed.into_future().map(move |(fed, feed)| (feed_id, fed, feed)).boxed();
        self.pending.push(Abortable::new(delivery, registration));
        self.aborts.insert(feed_id, abort);
    }

    /// The memory permit of a feed's last item. It also covers every message that is written from the item.
    pub(super) fn memory(&self, feed_id: FeedId) -> MemoryPermit {
        self.idle.get(&feed_id).map(|(_, permit)| permit.clone()).unwrap_or_default()
    }

    /// The next item of any feed; `None` in its place if the feed has given up. Also pending if there are no feeds.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<(FeedId, Option<FeedItem>)> {
        loop {
            match self.pending.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok((feed_id, fed, feed)))) => {
                    self.aborts.remove(&feed_id);
                    let (fed, permit) = fed.unzip();
                    self.idle.insert(feed_id, (feed, permit.unwrap_or_default()));
                    return Poll::Ready((feed_id, fed));
                }
                Poll::Ready(Some(Err(_aborted))) => {}
                Poll::Ready(None) | Poll::Pending => return Poll::Pending,
            }
        }
    }
}
