//! The connections to all other members.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Instant,
};

use arc_swap::ArcSwap;
use forebay_proto::raftpb::{Message, MessageType};
use forebay_storage::snap::{MemberRecord, Membership};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::runtime::Handle;

use super::{client::PeerClient, codec::StreamKind, id_text, identity::PeerIdentity, link::Link, metrics::PeerMetrics};
use crate::{
    maintenance::memory::MemoryLimit,
    membership::{
        cluster::ClusterView,
        releases::{faults, upgrade_of},
    },
    raft::{RaftHandle, SnapshotData, Transport},
    version::Version,
};

/// The maximum number of senders to which messages are sent although they are not in the membership. A member that lags
/// does not know the members that joined later.
const REMOTES_MAX: usize = 32;
/// The maximum number of snapshots that are sent at the same time.
const SNAPSHOTS_MAX: usize = 16;

/// The data that all links share.
pub(super) struct Network {
    pub(super) identity: PeerIdentity,
    pub(super) client: PeerClient,
    pub(super) raft: RaftHandle,
    pub(super) cluster: Arc<ClusterView>,
    pub(super) metrics: PeerMetrics,
    pub(super) runtime: Handle,
    memory: Arc<MemoryLimit>,
    /// The release that each other member reports.
    releases: Mutex<HashMap<u64, Version>>,
    /// Set if one of them is older than this member.
    has_older: AtomicBool,
    /// Set once a peer has reported that this member was removed.
    pub(super) is_removed: AtomicBool,
}

/// The reason why a message is not passed to raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RejectedMessage {
    /// The sender was removed from the cluster.
    #[error("cannot process message from removed member")]
    Removed,
    /// The message is for another member.
    #[error("cannot process message to mismatch member")]
    Mismatch,
    /// Too many messages are waiting, or there is no memory for the forwarded writes in this one.
    #[error("too many messages are queued")]
    Busy,
}

impl Network {
    /// Checks that a message may be passed to raft.
    pub(super) fn vet(&self, message: &Message) -> Result<(), RejectedMessage> {
        if self.cluster.is_removed(message.from()) {
            return Err(RejectedMessage::Removed);
        }
        if message.to() != self.identity.member_id {
            return Err(RejectedMessage::Mismatch);
        }
        self.metrics.received_bytes.with_label_values(&[&id_text(message.from())]).inc_by(message.encoded_len() as u64);
        Ok(())
    }

    /// Records the release of another member. Logs a warning if that release has known faults.
    pub(super) fn record_release(&self, id: u64, release: Version) {
        let mut releases = self.releases.lock();
        if releases.insert(id, release) == Some(release) {
            return;
        }
        self.has_older.store(releases.values().any(|release| *release < Version::server()), Ordering::Relaxed);
        drop(releases);
        let faults: Vec<&str> = faults(release).map(|fault| fault.what).collect();
        if !faults.is_empty() {
            tracing::warn!(
                remote_member_id = id_text(id),
                remote_member_version = %release,
                upgrade_to = upgrade_of(release).map(tracing::field::display),
                "this peer's release has known faults. It {}",
                faults.join("; ")
            );
        }
    }

    fn forget_releases(&self, removed: &[u64]) {
        let mut releases = self.releases.lock();
        releases.retain(|id, _| !removed.contains(id));
        self.has_older.store(releases.values().any(|release| *release < Version::server()), Ordering::Relaxed);
    }

    /// Passes a message to raft, without the forwarded writes for which there is no memory. Raft has no way to refuse
    /// them, so they time out at their member.
    pub(super) fn receive(&self, mut message: Message) -> Result<(), RejectedMessage> {
        self.vet(&message)?;
        if message.r#type() == MessageType::MsgProp && self.memory.is_exhausted() && !message.entries.is_empty() {
            let now = Instant::now();
            message.entries.retain(|entry| self.memory.check_forwarded_write(entry.data().len(), now).is_ok());
            if message.entries.is_empty() {
                return Err(RejectedMessage::Busy);
            }
        }
        if self.raft.step(message) { Ok(()) } else { Err(RejectedMessage::Busy) }
    }

    pub(super) fn count_dropped(&self, from: u64) {
        self.metrics.received_failures.with_label_values(&[&id_text(from)]).inc();
    }
}

/// The links to all other members. Clones share them.
#[derive(Clone)]
pub(crate) struct Peers(Arc<PeersInner>);

struct PeersInner {
    network: Arc<Network>,
    links: ArcSwap<HashMap<u64, Arc<Link>>>,
    /// Locked while the links are changed.
    changing: Mutex<()>,
    snapshots: Arc<AtomicUsize>,
}

impl Peers {
    /// Creates a value without links. Call this in a tokio runtime, which will run the tasks of the links.
    pub(crate) fn new(
        identity: PeerIdentity,
        client: PeerClient,
        raft: RaftHandle,
        cluster: Arc<ClusterView>,
        metrics: PeerMetrics,
        memory: Arc<MemoryLimit>,
    ) -> Peers {
        let network = Network {
            identity,
            client,
            raft,
            cluster,
            metrics,
            runtime: Handle::current(),
            memory,
            releases: Mutex::default(),
            has_older: AtomicBool::new(false),
            is_removed: AtomicBool::new(false),
        };
        Peers(Arc::new(PeersInner {
            network: Arc::new(network),
            links: ArcSwap::default(),
            changing: Mutex::new(()),
            snapshots: Arc::default(),
        }))
    }

    pub(super) fn network(&self) -> &Arc<Network> {
        &self.0.network
    }

    pub(crate) fn client(&self) -> &PeerClient {
        &self.0.network.client
    }

    pub(crate) fn identity(&self) -> &PeerIdentity {
        &self.0.network.identity
    }

    /// Creates links to these members, updates their URLs, and closes the links to removed members.
    ///
    /// Other links stay open. A new member reads the log from the beginning, so it learns only gradually about members
    /// with which it already communicates.
    pub(crate) fn set(&self, members: &[MemberRecord], removed: &[u64]) {
        let _changing = self.0.changing.lock();
        let mut links = HashMap::clone(&self.0.links.load());
        let Network { metrics, identity, .. } = &*self.0.network;
        let known = |id| metrics.known.with_label_values(&[id_text(identity.member_id), id_text(id)]);
        members.iter().for_each(|member| known(member.id).set(1));
        let others = members.iter().filter(|member| member.id != self.0.network.identity.member_id);
        for member in others {
            let link = links
                .entry(member.id)
                .or_insert_with(|| Link::new(&self.0.network, member.id, member.peer_urls.clone()));
            link.set_urls(&member.peer_urls);
            link.dial();
        }
        links.retain(|id, link| {
            let stays = !removed.contains(id);
            if !stays {
                link.close("the peer is no longer a member");
                known(*id).set(0);
            }
            stays
        });
        self.0.links.store(Arc::new(links));
        self.0.network.forget_releases(removed);
    }

    /// Returns true if another member is known to have an older release than this one.
    pub(crate) fn has_older(&self) -> bool {
        self.0.network.has_older.load(Ordering::Relaxed)
    }

    /// The releases that other members have reported.
    pub(crate) fn releases(&self) -> Vec<Version> {
        self.0.network.releases.lock().values().copied().collect()
    }

    /// Creates a link to a sender that is not in the membership, so that raft can respond.
    pub(super) fn add_remote(&self, id: u64, urls: Vec<String>) {
        let network = &self.0.network;
        if id == network.identity.member_id || network.cluster.is_removed(id) || self.link(id).is_some() {
            return;
        }
        let _changing = self.0.changing.lock();
        let mut links = HashMap::clone(&self.0.links.load());
        let remotes = links.values().filter(|link| !link.is_member()).count();
        if remotes < REMOTES_MAX && !links.contains_key(&id) {
            links.insert(id, Link::new(network, id, urls));
            self.0.links.store(Arc::new(links));
        }
    }

    pub(super) fn link(&self, id: u64) -> Option<Arc<Link>> {
        self.0.links.load().get(&id).cloned()
    }

    /// The peer URL of another member that raft's messages go to. It works if any is known to.
    pub(crate) fn url(&self, id: u64) -> Option<String> {
        self.link(id).map(|link| link.url()).filter(|url| !url.is_empty())
    }

    /// All peer URLs of another member, beginning with [`Peers::url`].
    pub(crate) fn urls(&self, id: u64) -> Vec<String> {
        self.link(id).map(|link| link.urls()).unwrap_or_default()
    }

    /// Changes to the next peer URL of a member, because `failed` takes no connection.
    pub(crate) fn try_next_url(&self, id: u64, failed: &str) {
        if let Some(link) = self.link(id) {
            link.try_next_url(failed);
        }
    }

    /// The time since which a member has been reachable without interruption.
    pub(crate) fn active_since(&self, id: u64) -> Option<Instant> {
        self.link(id)?.active_since()
    }

    /// The number of reachable members.
    pub(crate) fn active(&self) -> usize {
        self.0.links.load().values().filter(|link| link.active_since().is_some()).count()
    }

    /// Closes all links.
    pub(crate) fn close(&self) {
        let _changing = self.0.changing.lock();
        self.0.links.swap(Arc::default()).values().for_each(|link| link.close("this member stops"));
    }
}

impl Transport for Peers {
    fn send(&mut self, messages: Vec<Message>) {
        let links = self.0.links.load();
        for message in messages {
            // A member that was removed in the meantime needs no messages.
            if let Some(link) = links.get(&message.to()) {
                link.send(message);
            }
        }
    }

    fn unsent_proposal_bytes(&self, to: u64) -> usize {
        self.0.links.load().get(&to).map_or(0, |link| link.slot(StreamKind::Message).proposal_bytes())
    }

    fn send_snapshot(&mut self, message: Message, db: Box<dyn SnapshotData>) {
        let to = message.to();
        let under_way = self.0.snapshots.fetch_add(1, Ordering::Relaxed);
        let counted = CountedSnapshot { db, counter: self.0.snapshots.clone() };
        match self.link(to).filter(|_| under_way < SNAPSHOTS_MAX) {
            Some(link) => link.send_snapshot(message, Box::new(counted)),
            None => self.0.network.raft.snapshot_sent(to, false),
        }
    }

    fn set_members(&mut self, membership: &Membership) {
        self.set(&membership.members, &membership.removed);
    }
}

/// A db that is being sent. It counts towards [`SNAPSHOTS_MAX`] until it is dropped.
struct CountedSnapshot {
    db: Box<dyn SnapshotData>,
    counter: Arc<AtomicUsize>,
}

impl std::io::Read for CountedSnapshot {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.db.read(buffer)
    }
}

impl SnapshotData for CountedSnapshot {
    fn len(&self) -> u64 {
        self.db.len()
    }
}

impl Drop for CountedSnapshot {
    fn drop(&mut self) {
        self.counter.fetch_sub(1, Ordering::Relaxed);
    }
}
