//! Compares random ranges and watches, sent to a store directly and through a gateway.
//!
//! Unlike in [`programs`](crate::programs) and [`watches`](crate::watches), there are no writes during the comparison.
//! So many requests can use the same history, and all responses must be equal, including their headers. Before the
//! comparison, the store has a fault that the gateway must survive.

mod store;

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use forebay_proto::{
    etcdserverpb::{
        RangeRequest, RangeResponse, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
        kv_client::KvClient, watch_client::WatchClient, watch_request::RequestUnion,
    },
    mvccpb::Event,
};
use futures::{StreamExt as _, stream};
use tonic::{Status, Streaming, transport::Channel};

pub use self::store::Store;
use crate::programs::Generator;

/// Number of writes that a restore loses. There are as many before and after them.
const WRITES: usize = 100;

/// Number of watchers on a stream.
const PER_STREAM: usize = 200;

/// Number of ranges that are sent at once.
const CONCURRENT_RANGES: usize = 32;

/// Numbers of compared ranges, watches and events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ComparisonCounts {
    /// Ranges.
    pub ranges: usize,
    /// Watches.
    pub watches: usize,
    /// Events of the watches.
    pub events: usize,
}

/// Writes the history of a seed, with a fault in the middle. Then compares this many ranges and watches.
pub async fn check(store: &mut Store, seed: u64, ranges: usize, watches: usize) -> anyhow::Result<ComparisonCounts> {
    // Add the members' log. If a member ends by itself, it looks like a fault of the gateway.
    let compared = compare(store, seed, ranges, watches).await;
    compared.with_context(|| format!("seed {seed}; the members' log: {}", store.log()))
}

async fn compare(store: &mut Store, seed: u64, ranges: usize, watches: usize) -> anyhow::Result<ComparisonCounts> {
    let mut generator = Generator::new(seed);
    store.write(&mut generator, WRITES).await?;
    let fault = store.next_fault(seed).await?;
    store.write(&mut generator, WRITES).await?;
    store.inject(&fault).await?;
    store.write(&mut generator, WRITES).await?;
    let (compacted, last) = store.compact().await?;
    let (direct, through) = store.connect()?;

    let requests: Vec<RangeRequest> = (0..ranges).map(|_| generator.range_at(compacted - 5, last + 3)).collect();
    let compared = stream::iter(requests).map(|request| {
        let (mut direct, mut through) = (KvClient::new(direct.clone()), KvClient::new(through.clone()));
        async move {
            let (one, other) = tokio::join!(direct.range(request.clone()), through.range(request.clone()));
            let (one, other) = (normalize(&request, one), normalize(&request, other));
            ensure!(one == other, "{request:?}\n  directly: {one:?}\n  through:  {other:?}");
            Ok(())
        }
    });
    let mut compared = compared.buffer_unordered(CONCURRENT_RANGES);
    while let Some(same) = compared.next().await {
        same?;
    }

    let mut found = ComparisonCounts { ranges, watches, events: 0 };
    // No watch has a future start, because etcd sends no progress on a stream with such a watcher.
    let creates: Vec<WatchCreateRequest> = (0..watches).map(|_| generator.watch_from(compacted - 3, last)).collect();
    for creates in creates.chunks(PER_STREAM) {
        let (one, other) =
            tokio::join!(collect_watches(&direct, creates, last), collect_watches(&through, creates, last));
        let (one, other) = (one.context("directly")?, other.context("through the gateway")?);
        for (id, (create, (one, other))) in creates.iter().zip(one.iter().zip(&other)).enumerate() {
            ensure!(one == other, "watch {id} {create:?}\n  directly: {one:?}\n  through:  {other:?}");
            found.events += one.events.len();
        }
    }
    store.wait_for_mirror().await?;
    Ok(found)
}

/// Removes the fields that depend on which member responded.
fn clear_member_fields(response: &mut RangeResponse) {
    if let Some(header) = &mut response.header {
        (header.member_id, header.raft_term) = (0, 0);
    }
}

/// Removes everything from a response that etcd does not guarantee.
fn normalize(
    request: &RangeRequest,
    answer: Result<tonic::Response<RangeResponse>, Status>,
) -> Result<RangeResponse, String> {
    let mut response = match answer {
        Ok(response) => crate::programs::normalize_ties(request, response.into_inner()),
        Err(status) => return Err(format!("{:?}: {}", status.code(), status.message())),
    };
    clear_member_fields(&mut response);
    Ok(response)
}

/// The events of one watch, and how it ended.
#[derive(Clone, Debug, Default, PartialEq)]
struct WatchTranscript {
    events: Vec<Event>,
    /// The compact revision and the reason, if the watch was cancelled.
    ended: Option<(i64, String)>,
}

/// Creates watches on one stream. Returns what each received up to revision `last`.
async fn collect_watches(
    channel: &Channel,
    creates: &[WatchCreateRequest],
    last: i64,
) -> anyhow::Result<Vec<WatchTranscript>> {
    let (requests, receiver) = tokio::sync::mpsc::channel(creates.len() + 64);
    for (id, create) in creates.iter().enumerate() {
        let watch_id = i64::try_from(id).expect("an id fits");
        let create = WatchCreateRequest { watch_id, ..create.clone() };
        requests.send(request(RequestUnion::CreateRequest(create))).await?;
    }
    let receiver = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let mut messages: Streaming<_> =
        WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX).watch(receiver).await?.into_inner();
    let mut transcripts: BTreeMap<i64, WatchTranscript> = BTreeMap::new();
    let mut progress_requests = 0;
    loop {
        let wait = tokio::time::timeout(std::time::Duration::from_millis(200), messages.message());
        let Ok(message) = wait.await else {
            // Nothing arrived for a while, so all events may be there. etcd sends no progress while a watcher is
            // unsynced.
            progress_requests += 1;
            ensure!(progress_requests < 150, "no progress in 30 s");
            requests.send(request(RequestUnion::ProgressRequest(WatchProgressRequest {}))).await?;
            continue;
        };
        let message = message?.context("the stream goes on")?;
        let transcript = transcripts.entry(message.watch_id).or_default();
        let is_progress = message.events.is_empty() && !message.created && !message.canceled;
        if message.canceled {
            // After a compaction has cancelled a watcher, etcd sends no progress until the client cancels it too. Then
            // etcd sends another cancellation.
            transcript.ended.get_or_insert((message.compact_revision, message.cancel_reason));
            let cancel = WatchCancelRequest { watch_id: message.watch_id };
            requests.send(request(RequestUnion::CancelRequest(cancel))).await?;
        }
        transcript.events.extend(message.events);
        if is_progress && message.header.is_some_and(|header| header.revision >= last) {
            break;
        }
    }
    Ok((0..creates.len() as i64).map(|id| transcripts.remove(&id).unwrap_or_default()).collect())
}

fn request(union: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(union) }
}
