//! Watches: one notifier publishes batches, and many streams deliver them to their clients.
//!
//! [`Hub::publish`] finds the watchers of each change, and puts references to it into the mailboxes of their streams.
//! [`WatchStream::poll`] turns the references into gRPC messages when the client can take them. If a stream is too slow
//! for its mailbox, it reads the shared history from the revision where it stopped. This does not slow down other
//! streams.
//!
//! The hub has no threads or timers. Its caller is responsible for periodic progress, permissions and the end of a
//! stream. Member and gateway use the same hub over different [`History`]s.

mod catch_up;
mod encode;
mod event_queue;
mod feed;
mod held_progress;
mod history;
mod hub;
mod interval;
mod long_response;
mod mailbox;
mod outbox;
mod quiet_revisions;
mod slab;
mod stream;
#[cfg(test)]
pub(crate) mod tests;
mod values;

pub use encode::HeaderBase;
pub use feed::{BadEvent, Events, FeedCommand, FeedId, FeedItem, FeedRequest};
pub use history::History;
pub use hub::{Hub, HubStats};
pub use mailbox::Waker;
pub use stream::{HistoryAccess, StreamPoll, WatchStream};
pub use values::{FinishedLoad, PendingLoad};
