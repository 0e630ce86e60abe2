//! Observe of the Election service: a stream of each new leader and each new value.
//!
//! One put wakes all observers. So the watches and ranges that they make reserve memory before they copy a value, as if
//! the client had made them, and each response keeps the reservation of its source.

use std::time::Duration;

use bytes::Bytes;
use forebay_edge::{
    Body, Request, Response, grpc,
    listener::{RequestMemory, with_guard},
};
use forebay_proto::{
    Error,
    etcdserverpb::{WatchCreateRequest, WatchResponse},
    mvccpb::{Event, KeyValue, event::EventType},
    v3electionpb::{LeaderRequest, LeaderResponse},
};
use tonic::{Code, Status};

use super::{
    concurrency,
    local_client::{LocalClient, WatchEvents},
};
use crate::member::Member;

/// The pause before an observer reads the leader again, if there was no memory for its value.
const MEMORY_PAUSE: Duration = Duration::from_secs(1);

pub(super) async fn observe(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, request) = grpc::unary::<LeaderRequest>(request, member.config().max_message_bytes()).await?;
    let memory = RequestMemory::of(&parts.extensions);
    let caller = LocalClient::new(member, parts)?.using(memory);
    let observer = Observer { caller, prefix: concurrency::prefix(&request.name), leader: None, news: Vec::new() };
    let news = futures::stream::try_unfold(observer, |mut observer| async move {
        match observer.next().await {
            Ok(response) => Ok(Some((with_guard(grpc::encode(&response), response), observer))),
            Err(_) if observer.caller.member().is_draining() => Err(Error::Stopped.into()),
            // The client has lost a permission, and must not take the end for that of the election.
            Err(status) if status.code() == Code::Unavailable => Err(status),
            // etcd ends the stream without an error if one of its own requests fails.
            Err(_) => Ok(None),
        }
    });
    Ok(grpc::respond(Body::grpc_stream(news)))
}

/// A client that observes an election. It receives each new leader and each new value.
struct Observer {
    caller: LocalClient,
    prefix: Bytes,
    /// The events of the leader's key, while there is a leader.
    leader: Option<WatchEvents>,
    /// Responses that are not sent yet, the newest first.
    news: Vec<LeaderResponse>,
}

impl Observer {
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            if let Some(response) = self.news.pop() {
                return Ok(response);
            }
            let Some(watcher) = &mut self.leader else { return self.find().await };
            let WatchResponse { header, events, .. } = watcher.next().await?;
            let values = events.iter().take_while(|event| event.r#type() != EventType::Delete).count();
            if values < events.len() {
                self.leader = None;
            }
            let to_response = |event: Event| LeaderResponse { header, kv: event.kv };
            self.news = events.into_iter().take(values).map(to_response).rev().collect();
        }
    }

    /// Returns the current leader. If there is none, waits for the next one.
    async fn find(&mut self) -> Result<LeaderResponse, Status> {
        let found = loop {
            match self.caller.range(&concurrency::first(&self.prefix)).await {
                Err(status) if Error::TooManyRequests.matches(&status) && !self.caller.member().is_draining() => {
                    tokio::time::sleep(MEMORY_PAUSE).await;
                }
                found => break found?,
            }
        };
        let mut header = found.header.unwrap_or_default();
        let kv = match found.kvs.into_iter().next() {
            Some(kv) => kv,
            None => {
                let kv = self.first_put(header.revision).await?;
                header.revision = kv.mod_revision;
                kv
            }
        };
        let (key, start_revision) = (kv.key.clone(), header.revision + 1);
        self.leader = Some(self.caller.watch(WatchCreateRequest { key, start_revision, ..Default::default() }).await);
        Ok(LeaderResponse { header: Some(header), kv: Some(kv) })
    }

    /// Waits for the first put under the prefix at or after this revision.
    async fn first_put(&mut self, start_revision: i64) -> Result<KeyValue, Status> {
        let range_end = concurrency::end(&self.prefix);
        let create = WatchCreateRequest { key: self.prefix.clone(), range_end, start_revision, ..Default::default() };
        let mut watcher = self.caller.watch(create).await;
        loop {
            let events = watcher.next().await?.events;
            if let Some(put) = events.into_iter().find(|event| event.r#type() == EventType::Put) {
                return Ok(put.kv.expect("an event has a record"));
            }
        }
    }
}
