//! Watchers during a load. They measure the time from a write to its event.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use forebay_proto::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_client::WatchClient, watch_request::RequestUnion,
};
use futures::{StreamExt as _, stream};
use tokio::task::JoinSet;
use tonic::Streaming;

use super::{
    k8s,
    meter::{EVENT, Failure, Meter},
    scenario::{LoadParameters, Scenario, written},
};
use crate::client::{Connection, MAX_ANSWER};

/// A clock that all processes of this machine share. It converts an [`Instant`] into the time since 1970.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    began: Instant,
    since_epoch: Duration,
}

impl Clock {
    /// Reads the system time once. Later corrections of the system time have no effect.
    pub fn new() -> Clock {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Clock { began: Instant::now(), since_epoch }
    }

    /// Converts a time after the clock's creation into the time since 1970.
    pub fn since_epoch(&self, at: Instant) -> Duration {
        self.since_epoch + at.saturating_duration_since(self.began)
    }
}

/// Open watch streams, until dropped.
#[derive(Debug)]
pub struct Watchers {
    /// Streams whose watchers are created, but whose events are not read yet.
    streams: Vec<Streaming<WatchResponse>>,
    // Aborted on drop.
    tasks: JoinSet<()>,
}

/// The number of parts of [`ExpectedEvents`]. With several parts, streams rarely wait for the same lock.
const STRIPES: usize = 16;

/// The events of successful puts that some watchers have not received yet. A put is identified by its scheduled time,
/// which its value contains. Puts of other processes are unknown here.
#[derive(Debug, Default)]
pub struct ExpectedEvents {
    stripes: [Mutex<HashMap<Duration, PendingEvents>>; STRIPES],
}

#[derive(Debug, Default)]
struct PendingEvents {
    /// The number of watchers that must receive the event. `None` until the put succeeds, and forever if it fails.
    due: Option<u64>,
    came: u64,
}

impl ExpectedEvents {
    /// Registers a put before it is sent, because its events may arrive before its response.
    pub fn sent(&self, at: Duration) {
        self.stripe(at, |awaited| {
            awaited.entry(at).or_default();
        });
    }

    /// Records that the put succeeded, and how many watchers its key has.
    pub fn answered(&self, at: Duration, watchers: u64) {
        self.change(at, |awaited| *awaited.due.get_or_insert(0) += watchers);
    }

    fn event_arrived(&self, at: Duration) {
        self.change(at, |awaited| awaited.came += 1);
    }

    fn change(&self, at: Duration, change: impl FnOnce(&mut PendingEvents)) {
        self.stripe(at, |all| {
            if let Some(awaited) = all.get_mut(&at) {
                change(awaited);
                if awaited.due.is_some_and(|due| due <= awaited.came) {
                    all.remove(&at);
                }
            }
        });
    }

    /// Returns the puts with missing events, and the number of missing events.
    pub fn missing(&self) -> Vec<(Duration, u64)> {
        let mut missing = Vec::new();
        for stripe in &self.stripes {
            let stripe = stripe.lock().expect("nothing panics under this lock");
            let due = stripe.iter().filter_map(|(at, awaited)| Some((*at, awaited.due?.saturating_sub(awaited.came))));
            missing.extend(due.filter(|(_, count)| *count > 0));
        }
        missing
    }

    fn stripe(&self, at: Duration, change: impl FnOnce(&mut HashMap<Duration, PendingEvents>)) {
        let stripe = (at.as_micros() % STRIPES as u128) as usize;
        change(&mut self.stripes[stripe].lock().expect("nothing panics under this lock"));
    }
}

/// Returns the number of watchers of a key. [`watched`] distributes the keys.
pub fn watchers_of(shape: &LoadParameters, key: u64) -> u64 {
    let (all, keys) = ((shape.streams * shape.watchers_per_stream) as u64, shape.watched_keys.max(1));
    all / keys + u64::from(key < all % keys)
}

/// The range of one watcher: key and range end.
type WatchedRange = (Bytes, Bytes);

fn watched(scenario: Scenario, shape: &LoadParameters, stream: usize, watcher: usize) -> WatchedRange {
    match scenario {
        Scenario::K8s => k8s::watched(stream),
        _ => {
            let number = (stream * shape.watchers_per_stream + watcher) as u64 % shape.watched_keys.max(1);
            (shape.key(number), Bytes::new())
        }
    }
}

impl Watchers {
    /// Creates all watchers, and waits until the server has confirmed each.
    pub async fn create(
        scenario: Scenario,
        shape: &LoadParameters,
        connections: &[Connection],
    ) -> anyhow::Result<Watchers> {
        let (count, each) = match scenario {
            Scenario::K8s => (k8s::WATCHES, 1),
            _ => (shape.streams, shape.watchers_per_stream),
        };
        let mut streams = Vec::with_capacity(count);
        for number in 0..count {
            let mut client =
                WatchClient::new(connections[number % connections.len()].clone()).max_decoding_message_size(MAX_ANSWER);
            let creates: Vec<WatchRequest> = (0..each)
                .map(|watcher| {
                    let (key, range_end) = watched(scenario, shape, number, watcher);
                    let create = WatchCreateRequest { key, range_end, prev_kv: shape.prev_kv, ..Default::default() };
                    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
                })
                .collect();
            // The request stream must stay open, or the server would end the watch.
            let requests = stream::iter(creates).chain(stream::pending());
            let mut messages = client.watch(requests).await.context("a watch stream cannot be opened")?.into_inner();
            for _ in 0..each {
                let created = messages.message().await?.context("the watch stream ended")?;
                ensure!(created.created && !created.canceled, "a watch is refused: {}", created.cancel_reason);
            }
            streams.push(messages);
        }
        Ok(Watchers { streams, tasks: JoinSet::new() })
    }

    /// Records the latency of events whose scheduled time is after `from`.
    pub fn listen(&mut self, meter: &Arc<Meter>, expected: &Arc<ExpectedEvents>, clock: Clock, from: Instant) {
        let from = clock.since_epoch(from);
        for (number, mut messages) in self.streams.drain(..).enumerate() {
            let (meter, expected) = (Arc::clone(meter), Arc::clone(expected));
            self.tasks.spawn(async move {
                let ended = loop {
                    match messages.message().await {
                        Ok(Some(message)) if message.canceled => {
                            break Failure { code: "Canceled".to_owned(), text: message.cancel_reason };
                        }
                        Ok(Some(message)) => {
                            let now = clock.since_epoch(Instant::now());
                            let values =
                                message.events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| &kv.value);
                            for at in values.filter_map(|value| written(value)).filter(|at| *at >= from) {
                                meter.record(number, EVENT, now.saturating_sub(at));
                                expected.event_arrived(at);
                            }
                        }
                        Ok(None) => break Failure { code: "Ok".to_owned(), text: "a watch stream ended".to_owned() },
                        Err(status) => break Failure::from(&status),
                    }
                };
                meter.fail(number, EVENT, ended);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undelivered_events_of_successful_puts_count_as_missing() {
        let (expected, at) = (ExpectedEvents::default(), Duration::from_nanos);
        for put in 1..=4 {
            expected.sent(at(put));
        }
        // Put 1 receives all events, some before its response. Put 2 receives one of two, and put 3 none. Put 4 never
        // gets a response, and put 5 belongs to another process.
        expected.event_arrived(at(1));
        for put in 1..=3 {
            expected.answered(at(put), 2);
        }
        for put in [1, 2, 4, 5] {
            expected.event_arrived(at(put));
        }
        let mut missing = expected.missing();
        missing.sort_unstable();
        assert_eq!(missing, [(at(2), 1), (at(3), 2)]);
    }
}
