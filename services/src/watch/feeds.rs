//! The private feeds of a watch stream; see [`forebay_keyspace::watch::FeedCommand`].

use std::{
    collections::HashMap,
    task::{Context, Poll},
};

use forebay_keyspace::watch::{FeedCommand, FeedItem, FeedRequest, Ticket};
use futures::{
    FutureExt as _, StreamExt as _,
    future::{AbortHandle, Abortable, BoxFuture},
    stream::{BoxStream, FuturesUnordered},
};

use forebay_edge::listener::MemoryPermit;

/// The items for one watcher, each with its memory permit.
type Feed = BoxStream<'static, (FeedItem, MemoryPermit)>;
/// A future that resolves with the next item of a feed, and returns the feed.
type Delivery = BoxFuture<'static, (Ticket, Option<(FeedItem, MemoryPermit)>, Feed)>;

/// Feeds with a pending request for the next item, and feeds whose last item is still being written.
///
/// A poll looks only at feeds that have an item ready, however many feeds there are.
#[derive(Default)]
pub(super) struct Feeds {
    pending: FuturesUnordered<Abortable<Delivery>>,
    /// Handles that cancel a pending request when its feed is closed.
    aborts: HashMap<Ticket, AbortHandle>,
    /// Feeds without a pending request, with the memory permit of their last item.
    idle: HashMap<Ticket, (Feed, MemoryPermit)>,
}

impl Feeds {
    pub(super) fn execute(&mut self, command: FeedCommand, open: impl FnOnce(FeedRequest) -> Feed) {
        match command {
            FeedCommand::Open(catch_up) => self.request_next(catch_up.ticket, open(catch_up)),
            FeedCommand::More(ticket) => {
                if let Some((feed, _written)) = self.idle.remove(&ticket) {
                    self.request_next(ticket, feed);
                }
            }
            FeedCommand::Close(ticket) => {
                self.idle.remove(&ticket);
                if let Some(abort) = self.aborts.remove(&ticket) {
                    abort.abort();
                }
            }
        }
    }

    fn request_next(&mut self, ticket: Ticket, feed: Feed) {
        let (abort, registration) = AbortHandle::new_pair();
        let delivery = feed.into_future().map(move |(fed, feed)| (ticket, fed, feed)).boxed();
        self.pending.push(Abortable::new(delivery, registration));
        self.aborts.insert(ticket, abort);
    }

    /// The memory permit of a feed's last item. It also covers every message that is written from the item.
    pub(super) fn memory(&self, ticket: Ticket) -> MemoryPermit {
        self.idle.get(&ticket).map(|(_, permit)| permit.clone()).unwrap_or_default()
    }

    /// The next item of any feed; `None` in its place if the feed has given up. Also pending if there are no feeds.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<(Ticket, Option<FeedItem>)> {
        loop {
            match self.pending.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok((ticket, fed, feed)))) => {
                    self.aborts.remove(&ticket);
                    let (fed, permit) = fed.unzip();
                    self.idle.insert(ticket, (feed, permit.unwrap_or_default()));
                    return Poll::Ready((ticket, fed));
                }
                Poll::Ready(Some(Err(_aborted))) => {}
                Poll::Ready(None) | Poll::Pending => return Poll::Pending,
            }
        }
    }
}
