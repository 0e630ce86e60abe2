//! Passes the events of the tap to its subscribers. One that reads too slowly misses the oldest, and gets their number.

use std::{
    collections::VecDeque,
    mem,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The most bytes that wait for a subscriber. All subscribers share the memory of their lines.
const BACKLOG_BYTES_MAX: usize = 2 << 20;

/// The subscribers of the tap.
#[derive(Default)]
pub(crate) struct TapSubscribers {
    all: Mutex<Vec<Weak<TapSubscriber>>>,
    /// Lets a request find out without a lock that there are no subscribers.
    is_open: AtomicBool,
    /// Cancelled when the gateway stops, which would otherwise wait for the subscribers.
    pub(crate) stopped: CancellationToken,
}

/// The lines that one subscriber has not read yet.
#[derive(Default)]
pub(crate) struct TapSubscriber {
    backlog: Mutex<Backlog>,
    added: Notify,
}

#[derive(Default)]
struct Backlog {
    /// The number of lines that were dropped before `lines`.
    missed: u64,
    lines: VecDeque<Bytes>,
    bytes: usize,
}

impl TapSubscribers {
    /// Subscribes to all events from now on, until the subscriber is dropped.
    pub(crate) fn subscribe(&self) -> Arc<TapSubscriber> {
        let (subscriber, mut all) = (Arc::default(), self.all.lock());
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&subscriber));
        self.is_open.store(true, Ordering::Release);
        subscriber
    }

    /// Sends an event. `event` is called only if there may be a subscriber.
    pub(crate) fn publish(&self, event: impl FnOnce() -> Value) {
        if self.is_open.load(Ordering::Acquire) {
            let line = line(&event());
            let mut all = self.all.lock();
            all.retain(|subscriber| subscriber.upgrade().inspect(|subscriber| subscriber.add(line.clone())).is_some());
            self.is_open.store(!all.is_empty(), Ordering::Release);
        }
    }
}

impl TapSubscriber {
    fn add(&self, line: Bytes) {
        let mut backlog = self.backlog.lock();
        backlog.bytes += line.len();
        backlog.lines.push_back(line);
        while backlog.bytes > BACKLOG_BYTES_MAX && backlog.pop().is_some() {
            backlog.missed += 1;
        }
        self.added.notify_one();
    }

    /// Waits for the next line.
    pub(crate) async fn next_line(&self) -> Bytes {
        loop {
            if let Some(line) = self.backlog.lock().next_line() {
                return line;
            }
            self.added.notified().await;
        }
    }
}

impl Backlog {
    fn next_line(&mut self) -> Option<Bytes> {
        match mem::take(&mut self.missed) {
            0 => self.pop(),
            missed => Some(line(&json!({"missed": missed}))),
        }
    }

    fn pop(&mut self) -> Option<Bytes> {
        self.lines.pop_front().inspect(|line| self.bytes -= line.len())
    }
}

/// An event as one line of JSON, without spare capacity.
fn line(event: &Value) -> Bytes {
    let mut line = serde_json::to_vec(event).expect("a JSON value can be written");
    line.push(b'\n');
    line.into_boxed_slice().into()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn next(subscriber: &TapSubscriber) -> Option<Value> {
        subscriber.next_line().now_or_never().map(|line| serde_json::from_slice(&line).unwrap())
    }

    #[test]
    fn a_stopped_subscriber_holds_few_bytes_and_hinders_no_other() {
        let subscribers = TapSubscribers::default();
        let (stopped, reading) = (subscribers.subscribe(), subscribers.subscribe());
        let event = |number: usize| json!({"number": number, "key": "k".repeat(100_000)});
        for number in 0..100 {
            subscribers.publish(|| event(number));
            assert_eq!(next(&reading), Some(event(number)));
        }
        let kept = BACKLOG_BYTES_MAX / 100_000;
        assert_eq!(next(&stopped), Some(json!({"missed": 100 - kept})));
        (100 - kept..100).for_each(|number| assert_eq!(next(&stopped), Some(event(number))));
        assert_eq!(next(&stopped), None);
        drop((stopped, reading));
        subscribers.publish(|| event(0));
        subscribers.publish(|| unreachable!("nobody subscribes"));
    }
}
