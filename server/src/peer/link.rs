//! The connections to one other member.

use std::{
    io::Read as _,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use forebay_edge::Body;
use forebay_proto::raftpb::{Message, MessageType};
use futures::{StreamExt as _, stream};
use http::{HeaderValue, Method, StatusCode, header};
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::{
    sync::{mpsc, watch},
    task::{AbortHandle, JoinSet},
};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    client::{ClientError, IO_TIMEOUT, body_error},
    codec::{BodyReader, StreamKind, put_message},
    id_text,
    outgoing::{SendError, StreamSlot},
    peers::Network,
    probing::{self, probe},
    reader,
    snapshot_backoff::SnapshotBackoff,
};
use crate::raft::SnapshotData;

/// The maximum number of messages waiting for the pipeline.
const PIPELINE_WAITING_MAX: usize = 64;
/// The maximum number of pipeline requests in progress at the same time.
const PIPELINE_CONNECTIONS: usize = 4;
/// The size of the pieces in which a db is read, and the maximum number of pieces waiting to be sent.
const CHUNK: usize = 128 << 10;
const CHUNKS_AHEAD: usize = 8;
/// How long the receiver of a snapshot may read nothing. It reads no more while it syncs what it has.
const SNAPSHOT_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// One other member.
pub(super) struct Link {
    pub(super) id: u64,
    pub(super) network: Arc<Network>,
    urls: watch::Sender<Vec<String>>,
    /// The index of the URL in use. If a URL does not respond, the next one is used.
    picked: AtomicUsize,
    msgapp: StreamSlot,
    message: StreamSlot,
    pipeline: mpsc::Sender<Message>,
    /// The time since which the member has been reachable without interruption.
    active_since: Mutex<Option<Instant>>,
    tasks: Mutex<Vec<AbortHandle>>,
    /// Set if this member opens streams to the other one, as it does to all members of the cluster. A sender that is
    /// not in the membership yet only gets responses.
    is_member: Mutex<bool>,
    /// The wrong ID that the other member has last taken this one for; 0 once it has the right one.
    pub(super) mistaken_for: AtomicU64,
    snapshot_backoff: Mutex<SnapshotBackoff>,
}

impl Link {
    /// Creates a link, which can send messages at once. Call this in a tokio runtime.
    pub(super) fn new(network: &Arc<Network>, id: u64, urls: Vec<String>) -> Arc<Link> {
        let (pipeline, waiting) = mpsc::channel(PIPELINE_WAITING_MAX);
        let link = Arc::new(Link {
            id,
            network: network.clone(),
            urls: watch::Sender::new(urls),
            picked: AtomicUsize::new(0),
            msgapp: StreamSlot::default(),
            message: StreamSlot::default(),
            pipeline,
            active_since: Mutex::new(None),
            tasks: Mutex::new(Vec::new()),
            is_member: Mutex::new(false),
            mistaken_for: AtomicU64::new(0),
            snapshot_backoff: Mutex::default(),
        });
        link.spawn(pump(link.clone(), waiting));
        link
    }

    /// Opens streams to the member, and opens them again whenever they end.
    pub(super) fn dial(self: &Arc<Link>) {
        if std::mem::replace(&mut *self.is_member.lock(), true) {
            return;
        }
        self.spawn(reader::read(self.clone(), StreamKind::MsgApp));
        self.spawn(reader::read(self.clone(), StreamKind::Message));
        self.spawn(probe(self.clone()));
        // Prometheus does not see an increase from nothing.
        self.network.metrics.snapshots_sent_failures.with_label_values(&[&id_text(self.id)]);
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().push(self.network.runtime.spawn(futures::FutureExt::boxed(task)).abort_handle());
    }

    /// Returns true if the member may open streams.
    pub(super) fn is_member(&self) -> bool {
        *self.is_member.lock()
    }

    /// Closes all connections.
    pub(super) fn close(&self, reason: &str) {
        self.tasks.lock().drain(..).for_each(|task| task.abort());
        self.msgapp.detach();
        self.message.detach();
        self.deactivate(reason);
    }

    /// Replaces the URLs. The one in use stays so, because the member may not listen on a new one yet.
    pub(super) fn set_urls(&self, urls: &[String]) {
        self.urls.send_modify(|known| {
            let current = known.get(self.picked_index(known));
            self.picked.store(urls.iter().position(|url| Some(url) == current).unwrap_or(0), Ordering::Relaxed);
            *known = urls.to_vec();
        });
    }

    /// Waits until the member no longer has this URL.
    async fn url_removed(&self, url: &str) {
        // This cannot fail, because the link has the sender.
        let _ = self.urls.subscribe().wait_for(|urls| urls.iter().all(|known| known != url)).await;
    }

    /// The URL that worked last, or the next one to try.
    pub(super) fn url(&self) -> String {
        let urls = self.urls.borrow();
        urls.get(self.picked_index(&urls)).cloned().unwrap_or_default()
    }

    /// All URLs, beginning with [`Link::url`].
    pub(super) fn urls(&self) -> Vec<String> {
        let mut urls = self.urls.borrow().clone();
        let picked = self.picked_index(&urls);
        urls.rotate_left(picked);
        urls
    }

    fn picked_index(&self, urls: &[String]) -> usize {
        self.picked.load(Ordering::Relaxed) % urls.len().max(1)
    }

    /// Changes to the next URL, because `failed` does not respond. Several tasks may report the same failure.
    pub(super) fn try_next_url(&self, failed: &str) {
        let urls = self.urls.borrow();
        if urls.get(self.picked_index(&urls)).is_some_and(|url| url == failed) {
            self.picked.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn slot(&self, kind: StreamKind) -> &StreamSlot {
        match kind {
            StreamKind::MsgApp => &self.msgapp,
            StreamKind::Message => &self.message,
        }
    }

    /// Sends a message on the best available connection. Never waits.
    pub(super) fn send(&self, message: Message) {
        let mut message = message;
        for kind in [StreamKind::MsgApp, StreamKind::Message] {
            if kind == StreamKind::MsgApp && message.r#type() != MessageType::MsgApp {
                continue;
            }
            match self.slot(kind).send(message) {
                Ok(()) => return,
                Err(SendError::Full) => return self.lost(),
                Err(SendError::Detached(unsent)) => message = *unsent,
            }
        }
        if self.pipeline.try_send(message).is_err() {
            self.lost();
        }
    }

    /// Reports a lost message. Raft then probes the member before it sends more.
    pub(super) fn lost(&self) {
        self.network.metrics.sent_failures.with_label_values(&[&id_text(self.id)]).inc();
        self.network.raft.unreachable(self.id);
    }

    pub(super) fn sent(&self, bytes: usize) {
        self.network.metrics.sent_bytes.with_label_values(&[&id_text(self.id)]).inc_by(bytes as u64);
    }

    /// The time since which the member has been reachable without interruption.
    pub(super) fn active_since(&self) -> Option<Instant> {
        *self.active_since.lock()
    }

    pub(super) fn activate(&self) {
        let mut since = self.active_since.lock();
        if since.is_none() {
            *since = Some(Instant::now());
            self.show_active(1);
            tracing::info!(remote_peer_id = id_text(self.id), "peer became active");
        }
    }

    pub(super) fn deactivate(&self, reason: impl std::fmt::Display) {
        if self.active_since.lock().take().is_some() {
            self.show_active(0);
            self.network.metrics.disconnected.with_label_values(&self.labels()).inc();
            tracing::warn!(remote_peer_id = id_text(self.id), %reason, "peer became inactive (message send to peer failed)");
        }
    }

    /// Stops this member, because the other one knows it as removed.
    pub(super) fn report_removal(&self) {
        if !self.network.is_removed.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                remote_peer_id = id_text(self.id),
                "a peer reports that this member was removed; if that peer has --force-new-cluster by mistake, stop it, \
                 and start this member again with its data"
            );
        }
        self.network.raft.removed();
    }

    fn show_active(&self, active: i64) {
        self.network.metrics.active.with_label_values(&self.labels()).set(active);
    }

    fn labels(&self) -> [String; 2] {
        [id_text(self.network.identity.member_id), id_text(self.id)]
    }

    /// Sends a snapshot, and reports the result to raft.
    pub(super) fn send_snapshot(self: &Arc<Link>, message: Message, db: Box<dyn SnapshotData>) {
        let link = self.clone();
        let sending = async move {
            let label = id_text(link.id);
            let index = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref()).map(|m| m.index());
            tracing::info!(remote_peer_id = label, index, bytes = db.len(), "sending database snapshot");
            let (began, url) = (Instant::now(), link.url());
            let sent = tokio::select! {
                sent = post_snapshot(&link, &url, message, db) => sent,
                // The process at the former URL may never respond.
                () = link.url_removed(&url) => Err(ClientError::Connection("the member's URL has changed".into())),
            };
            let arrived = match sent {
                Ok(()) => {
                    tracing::info!(remote_peer_id = label, index, "sent database snapshot");
                    link.network.metrics.snapshots_sent.with_label_values(&[&label]).inc();
                    // Otherwise the pause of a member that restarts several times would grow to its limit.
                    *link.snapshot_backoff.lock() = SnapshotBackoff::default();
                    true
                }
                Err(error) => {
                    tracing::warn!(remote_peer_id = label, %url, %error, "failed to send database snapshot");
                    link.network.metrics.snapshots_sent_failures.with_label_values(&[&label]).inc();
                    link.try_next_url(&url);
                    let is_refused = matches!(error, ClientError::Status(..));
                    let pause = link.snapshot_backoff.lock().pause(began, Instant::now(), is_refused);
                    tokio::time::sleep(pause).await;
                    false
                }
            };
            link.network.raft.snapshot_sent(link.id, arrived);
        };
        // This is not one of the link's tasks, because raft must get the result even if the link is closed.
        self.network.runtime.spawn(sending);
    }
}

/// Sends the messages of the pipeline, each in a request of its own.
async fn pump(link: Arc<Link>, mut waiting: mpsc::Receiver<Message>) {
    let mut posting = JoinSet::new();
    while let Some(message) = waiting.recv().await {
        if posting.len() >= PIPELINE_CONNECTIONS {
            let _ = posting.join_next().await;
        }
        posting.spawn(post(link.clone(), message));
    }
}

async fn post(link: Arc<Link>, message: Message) {
    let body = message.encode_to_vec();
    let mut headers = link.network.identity.headers();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/protobuf"));
    let bytes = body.len();
    let url = link.url();
    let pending = link.network.client.fetch(&url, Method::POST, "/raft", headers, Body::full(body), IO_TIMEOUT);
    // A follower passes on proposals and reads under the ID of their first sender, which may have been removed since.
    let is_own = message.from() == link.network.identity.member_id;
    let answer = pending.await;
    if !is_own && answer.as_ref().is_ok_and(|answer| answer.status == StatusCode::FORBIDDEN) {
        return;
    }
    match answer.and_then(|answer| accepted(&link, answer.status, &answer.text())) {
        Ok(()) => {
            link.activate();
            link.sent(bytes);
        }
        Err(error) => {
            // Meanwhile, the streams may have reached the member at another URL.
            if url == link.url() {
                link.try_next_url(&url);
                // If a stream has opened meanwhile, nothing would activate the link again while it lasts.
                link.message.if_detached(|| link.deactivate(error));
            }
            link.lost();
        }
    }
}

/// Checks the response to such a request.
fn accepted(link: &Link, status: StatusCode, text: &str) -> Result<(), ClientError> {
    if status == StatusCode::NO_CONTENT {
        return Ok(());
    }
    if status == StatusCode::FORBIDDEN && text.contains("removed member") {
        link.report_removal();
    }
    Err(ClientError::Status(status, text.to_owned()))
}

async fn post_snapshot(
    link: &Arc<Link>,
    url: &str,
    message: Message,
    mut db: Box<dyn SnapshotData>,
) -> Result<(), ClientError> {
    // A URL that accepts connections and stays silent would keep the snapshot for ever, although another one works.
    if link.urls().len() > 1 {
        link.network.client.get(url, probing::PATH, IO_TIMEOUT).await?;
    }
    let mut head = BytesMut::new();
    put_message(&message, &mut head);
    let (sender, chunks) = mpsc::channel::<Result<Bytes, std::io::Error>>(CHUNKS_AHEAD);
    tokio::task::spawn_blocking(move || {
        loop {
            let mut chunk = vec![0; CHUNK];
            let chunk = db.read(&mut chunk).map(|len| {
                chunk.truncate(len);
                Bytes::from(chunk)
            });
            let is_last = chunk.as_ref().map_or(true, Bytes::is_empty);
            let ends_well = is_last && chunk.is_ok();
            // This fails if the connection is closed, which is fine.
            if ends_well || sender.blocking_send(chunk).is_err() || is_last {
                return;
            }
        }
    });
    let counting = link.clone();
    let frames = stream::once(async move { Ok(head.freeze()) })
        .chain(ReceiverStream::new(chunks))
        .inspect(move |chunk| counting.sent(chunk.as_ref().map_or(0, Bytes::len)));
    let body = Body::new(StreamBody::new(frames.map(|chunk| chunk.map(Frame::data))));
    let mut headers = link.network.identity.headers();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    // The member responds when it has processed the whole snapshot. There is no time limit for this: TCP's keepalive
    // detects a dead connection.
    let client = link.network.client.with_write_timeout(SNAPSHOT_WRITE_TIMEOUT);
    let answer = client.send(url, Method::POST, "/raft/snapshot", headers, body).await?;
    let (parts, body) = answer.into_parts();
    let text = BodyReader::new(body, IO_TIMEOUT).all(4 << 10).await.map_err(body_error)?;
    accepted(link, parts.status, String::from_utf8_lossy(&text).trim_end())
}
