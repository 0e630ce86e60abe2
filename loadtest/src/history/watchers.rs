//! The watchers of a recording.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_proto::{
    etcdserverpb::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest, watch_client::WatchClient, watch_request::RequestUnion,
    },
    prefix_end,
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::Recorder;
use crate::{
    check::{Watch, WatchMessage},
    client::{Connection, MAX_ANSWER},
};

/// The timeout for opening a stream and for its first message.
const OPEN: Duration = Duration::from_secs(3);

/// How long a stream may be silent before the watcher requests progress. After [`DEAD`] such requests without a
/// message, the stream counts as dead.
const QUIET: Duration = Duration::from_millis(300);
const DEAD: u32 = 20;

/// After this many messages, a watcher starts a new watch. So many watches begin in the past.
const MESSAGES: usize = 400;

/// Runs one watcher. It resumes broken watches, and sometimes starts a new one at another revision. Returns when the
/// recording has ended and all events have arrived.
pub async fn run(shared: Arc<Recorder>, connection: Connection, number: usize) {
    let mut rng = SmallRng::seed_from_u64(shared.setup.seed ^ 0x7761_7463_6800 ^ number as u64);
    // The request and revision to resume from; `None` starts a new watch.
    let mut resume: Option<(WatchCreateRequest, i64)> = None;
    loop {
        let request = match resume.take() {
            Some((request, next)) => WatchCreateRequest { start_revision: next, ..request },
            None => new_watch_request(&shared, &mut rng, number),
        };
        let called = shared.now();
        let mut watch = Watch { called, request: request.clone(), messages: Vec::new(), settled: 0 };
        let ended = follow(&shared, &connection, &mut watch).await;
        // If a message broke off between its fragments, its first fragments do not count.
        while watch.messages.last().is_some_and(|message| message.response.fragment) {
            watch.messages.pop();
        }
        let next = next_revision(&watch);
        let was_created = watch.messages.first().is_some_and(|message| message.response.created);
        if ended == WatchEnd::Settled {
            // Replaced by the last revision at the end of the recording.
            watch.settled = 1;
        }
        if was_created {
            shared.watches.lock().expect("nothing panics under this lock").push(watch);
        }
        match ended {
            WatchEnd::Settled => return,
            WatchEnd::Broken if was_created && next > 0 => resume = Some((request, next)),
            WatchEnd::Broken => resume = Some((request.clone(), request.start_revision)),
            WatchEnd::Enough | WatchEnd::Cancelled => {}
        }
        if ended != WatchEnd::Enough {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Why a watch ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WatchEnd {
    /// The stream ended or was silent for too long.
    Broken,
    /// The server cancelled the watch.
    Cancelled,
    /// The watch has received enough messages, and a new one begins.
    Enough,
    /// The recording has ended, and all events have arrived or count as lost.
    Settled,
}

/// Returns a request that begins now or a little in the past. The first watcher always watches all keys.
fn new_watch_request(shared: &Recorder, rng: &mut SmallRng, number: usize) -> WatchCreateRequest {
    let setup = &shared.setup;
    let key = match number {
        0 => setup.prefix.clone(),
        _ => format!("{}{:02}", setup.prefix, rng.random_range(0..setup.keys.max(1))),
    };
    let is_one = number > 0 && rng.random_range(0..3) == 0;
    let past = shared.revision() - rng.random_range(0..50);
    WatchCreateRequest {
        key: key.into(),
        range_end: if is_one { Bytes::new() } else { prefix_end(&setup.prefix) },
        start_revision: if rng.random() { 0 } else { past.max(1) },
        prev_kv: rng.random(),
        filters: if number > 0 && rng.random_range(0..4) == 0 { vec![rng.random_range(0..2)] } else { Vec::new() },
        fragment: rng.random_range(0..4) == 0,
        ..Default::default()
    }
}

/// Returns the revision after the last received event, computed as in etcd's client.
fn next_revision(watch: &Watch) -> i64 {
    let mut next = watch.request.start_revision;
    for WatchMessage { response, .. } in &watch.messages {
        let header = response.header.map_or(0, |header| header.revision);
        let last = response.events.last().and_then(|event| event.kv.as_ref()).map(|kv| kv.mod_revision);
        next = match last {
            Some(last) => next.max(last + 1),
            None if response.created && watch.request.start_revision > 0 => next,
            None => next.max(header + 1),
        };
    }
    next
}

async fn follow(shared: &Recorder, connection: &Connection, watch: &mut Watch) -> WatchEnd {
    let (requests, receiver) = mpsc::channel(4);
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch.request.clone())) };
    if requests.try_send(create).is_err() {
        return WatchEnd::Broken;
    }
    let mut client = WatchClient::new(connection.clone()).max_decoding_message_size(MAX_ANSWER);
    let Ok(Ok(opened)) = timeout(OPEN, client.watch(ReceiverStream::new(receiver))).await else {
        return WatchEnd::Broken;
    };
    let mut stream = opened.into_inner();
    let mut silent = 0;
    loop {
        let Ok(message) = timeout(QUIET, stream.message()).await else {
            silent += 1;
            let progress = WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) };
            let is_created = !watch.messages.is_empty();
            if is_created && shared.is_settled() {
                return WatchEnd::Settled;
            }
            if silent > DEAD || (is_created && requests.try_send(progress).is_err()) {
                return WatchEnd::Broken;
            }
            continue;
        };
        let Ok(Some(response)) = message else { return WatchEnd::Broken };
        let (at, is_cancelled) = (shared.now(), response.canceled);
        silent = 0;
        watch.messages.push(WatchMessage { at, response });
        if is_cancelled {
            return WatchEnd::Cancelled;
        }
        let is_whole = watch.messages.last().is_some_and(|message| !message.response.fragment);
        if shared.is_final() && is_whole && next_revision(watch) > shared.revision() {
            return WatchEnd::Settled;
        }
        if watch.messages.len() > MESSAGES && is_whole && !shared.is_over() {
            return WatchEnd::Enough;
        }
    }
}
