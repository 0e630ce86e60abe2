//! Observe of the Election service: a stream of each new leader and each new value.

use std::{pin::pin, task::Poll};

use bytes::Bytes;
use forebay_edge::{Body, Request, Response, grpc, listener::RequestMemory};
use forebay_proto::{
    Error,
    etcdserverpb::{WatchCreateRequest, WatchResponse},
    mvccpb::{Event, KeyValue, event::EventType},
    v3electionpb::{LeaderRequest, LeaderResponse},
};
use prost::Message as _;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::{
    concurrency,
    local_client::{LocalClient, WatchEvents},
};
use crate::member::{Member, task_failed};

/// Limits the observers that have copied a value, but have no memory for it yet. The size is known only from the copy,
/// and one put wakes all observers.
static COPY_TURNS: Semaphore = Semaphore::const_new(8);

pub(super) async fn observe(member: &Member, request: Request) -> Result<Response, Status> {
    let (parts, request) = grpc::unary::<LeaderRequest>(request, member.config().max_message_bytes()).await?;
    let memory = RequestMemory::of(&parts.extensions);
    let caller = LocalClient::new(member, parts)?;
    let observer = Observer { caller, memory, prefix: concurrency::prefix(&request.name), leader: None };
    let messages = futures::stream::try_unfold(observer, |mut observer| async move {
        // A task gives its turn back even if the client does not read, and this stream is therefore not polled.
        let next = async move { Ok(observer.next_messages().await?.map(|messages| (messages, observer))) };
        AbortOnDropHandle::new(tokio::spawn(next)).await.map_err(task_failed)?
    });
    Ok(grpc::respond(Body::grpc_stream(messages)))
}

/// Polls `work` only during one of the [`COPY_TURNS`]. Returns the turn in which it has finished.
async fn in_turns<T>(work: impl Future<Output = T>) -> (T, SemaphorePermit<'static>) {
    let mut work = pin!(work);
    loop {
        let turn = COPY_TURNS.acquire().await.expect("the semaphore is never closed");
        if let Poll::Ready(result) = futures::poll!(&mut work) {
            return (result, turn);
        }
        drop(turn);
        futures::pending!();
    }
}

/// A client that observes an election.
struct Observer {
    caller: LocalClient,
    memory: RequestMemory,
    prefix: Bytes,
    /// The events of the leader's key, while there is a leader.
    leader: Option<WatchEvents>,
}

impl Observer {
    /// The next messages of the stream, or `None` at its end.
    async fn next_messages(&mut self) -> Result<Option<Bytes>, Status> {
        let caller = self.caller.clone();
        let (news, _turn) = in_turns(caller.with_deadline(self.news())).await;
        let news = match news {
            Ok(news) => news,
            Err(status) if status.code() == Code::DeadlineExceeded => return Err(status),
            Err(_) if caller.member().is_draining() => return Err(Error::Stopped.into()),
            // etcd ends the stream without an error if one of its own requests fails.
            Err(_) => return Ok(None),
        };
        let permit = self.memory.hold(news.iter().map(LeaderResponse::encoded_len).sum()).await;
        let messages: Vec<Bytes> = news.into_iter().map(|response| grpc::encode(&response)).collect();
        Ok(Some(permit.with(messages.concat().into())))
    }

    /// Waits for at least one response.
    async fn news(&mut self) -> Result<Vec<LeaderResponse>, Status> {
        loop {
            let Some(watcher) = &mut self.leader else { return Ok(vec![self.find().await?]) };
            let WatchResponse { header, events, .. } = watcher.next().await?;
            let values = events.iter().take_while(|event| event.r#type() != EventType::Delete).count();
            if values < events.len() {
                self.leader = None;
            }
            if values > 0 {
                let to_response = |event: Event| LeaderResponse { header, kv: event.kv };
                return Ok(events.into_iter().take(values).map(to_response).collect());
            }
        }
    }

    /// Returns the current leader. If there is none, waits for the next one.
    async fn find(&mut self) -> Result<LeaderResponse, Status> {
        let found = self.caller.range(&concurrency::first(&self.prefix)).await?;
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
