//! The Watch service. It uses the shared implementation in `forebay-services`, with this member's watch hub.
//!
//! As in etcd, permission is checked when a watcher is created. In etcd, a watcher then continues even if its user
//! loses the permission. Here, the stream ends as soon as the user may no longer read the keys of one of its watchers.
//! The client reconnects, and permission is checked again for each watcher.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use forebay_edge::{Request, Response};
use forebay_keyspace::{cold::ValueError, watch::HeaderBase};
use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{ResponseHeader, WatchCreateRequest},
};
use forebay_services::watch::{CreateDecision, WatchSource};
use futures::{
    FutureExt as _,
    future::{BoxFuture, OptionFuture},
};
use parking_lot::Mutex;
use tokio::sync::watch::Receiver;
use tonic::Status;

use crate::{
    auth::{Caller, CombineQueue, Credentials, IdentityLookup, KeySet},
    member::Member,
};

/// The pause before a member that could not catch up with its leader tries again.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(100);

/// Marks a watch with which a lock or an election waits for its turn. The client gets none of its events, and the next
/// read checks the permission. So it outlives a change of permissions, and the client keeps its place, as in etcd.
#[derive(Clone, Copy)]
pub(super) struct WaitsForTurn;

pub(super) fn watch(member: &Member, request: Request) -> Response {
    let is_rechecked = request.extensions().get::<WaitsForTurn>().is_none();
    let owner = Arc::new(StreamOwner { credentials: Member::credentials(&request), ..Default::default() });
    // Subscribe before the first watcher is created, so that no change is missed.
    let changes = member.auth().changes();
    let (stopping, revoked) = (member.clone(), revoked(member.clone(), owner.clone(), changes));
    // With a used-up budget of its task, the stream would not learn of a change before it sends events.
    let revoked = tokio::task::coop::unconstrained(revoked);
    let ended = async move {
        tokio::select! {
            () = stopping.draining() => Error::Stopped.into(),
            status = revoked, if is_rechecked => status,
        }
    };
    member.watches().serve(request, Arc::new(MemberWatches { member: member.clone(), owner }), ended.boxed())
}

/// The interval at which a watcher that waits for memory checks again.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The memory limit for the list of keys that a stream's watchers read.
const LISTED_BYTES_MAX: usize = 1 << 20;
/// Its code is UNAVAILABLE, because etcd's clients give up all watchers of a stream after most other codes.
const RIGHTS_CHANGED: &str =
    "forebay: users or roles changed; create this stream's watchers again to have their permissions checked";

/// The user of a stream.
#[derive(Default)]
struct StreamOwner {
    credentials: Credentials,
    granted_rights: Mutex<GrantedRights>,
    /// Set while the check after a change of users or roles waits. The stream gets no events meanwhile.
    is_check_pending: AtomicBool,
}

/// The permissions on which the watchers of a stream depend.
#[derive(Default)]
struct GrantedRights {
    /// Set if a watcher was allowed because auth was disabled.
    auth_was_disabled: bool,
    /// The user, and the keys of all watchers that the stream has ever had. When the list is full, it also takes the
    /// keys between them that the user may read.
    rights: Option<(String, KeySet)>,
    /// Set if the list stayed full. Contains the auth revision at which the list was given up. The stream ends at
    /// the next auth revision, because its permissions cannot be checked.
    unlisted: Option<u64>,
}

impl GrantedRights {
    /// Records that the user was allowed to watch a range at this auth revision.
    fn add(&mut self, caller: &str, revision: u64, range: &KeyRange, may_read: impl Fn(&KeyRange) -> bool) {
        let (_, keys) = self.rights.get_or_insert_with(|| (caller.to_owned(), KeySet::default()));
        if self.unlisted.is_some() || keys.cover(range) {
            return;
        }
        keys.add(range);
        if keys.memory() > LISTED_BYTES_MAX {
            keys.close_gaps(may_read);
            // With less room, the gaps would have to be checked again too soon.
            if keys.memory() > LISTED_BYTES_MAX / 2 {
                (*keys, self.unlisted) = (KeySet::default(), Some(revision));
            }
        }
    }

    /// Returns true if the stream may continue.
    fn is_still_allowed(&self, member: &Member) -> bool {
        // With an old revision, auth has changed again during the check.
        let mut checks = std::iter::repeat_with(|| self.authorize(member));
        self.unlisted.is_none_or(|revision| revision == member.auth().revision())
            && checks.find(|checked| *checked != Err(Error::AuthOldRevision)) == Some(Ok(()))
    }

    /// Checks that the user still has all listed permissions.
    fn authorize(&self, member: &Member) -> Result<(), Error> {
        let auth = member.auth();
        if self.auth_was_disabled {
            auth.authorize(&Caller::nobody(), |rights| rights.user())?;
        }
        let Some((user, keys)) = &self.rights else { return Ok(()) };
        // Use the current revision: the token was checked when the watcher was created, and may have expired since.
        let caller = Caller::new(user.as_str(), auth.revision());
        auth.authorize(&caller, |rights| keys.ranges().try_for_each(|range| rights.read(&range)))
    }
}

/// Resolves when the stream must end.
async fn revoked(member: Member, owner: Arc<StreamOwner>, mut changes: Receiver<u64>) -> Status {
    loop {
        if changes.changed().await.is_err() {
            // The sender lives as long as the member, and this future keeps the member alive.
            std::future::pending::<()>().await;
        }
        let user = owner.granted_rights.lock().rights.as_ref().map(|(user, _)| user.clone()).unwrap_or_default();
        if let Some(combining) = member.0.auth.combine_ahead(&user, CombineQueue::WatchStreams) {
            owner.is_check_pending.store(true, Ordering::Relaxed);
            let _ = combining.await;
            // The check also covers the changes since then. Waiting again could last as long as a role keeps changing.
            changes.mark_unchanged();
        }
        if !owner.granted_rights.lock().is_still_allowed(&member) {
            return Status::unavailable(RIGHTS_CHANGED);
        }
        owner.is_check_pending.store(false, Ordering::Relaxed);
    }
}

/// The source of events for watch streams. This member's hub has all events since the last compaction, and each new one
/// as soon as it is applied.
#[derive(Clone)]
struct MemberWatches {
    member: Member,
    owner: Arc<StreamOwner>,
}

impl WatchSource for MemberWatches {
    fn header(&self) -> HeaderBase {
        let ResponseHeader { cluster_id, member_id, raft_term, .. } = self.member.header();
        HeaderBase { cluster_id, member_id, raft_term }
    }

    fn admit(&self, request: &WatchCreateRequest) -> Option<BoxFuture<'static, CreateDecision>> {
        // The shared code refuses negative revisions anyway.
        if request.start_revision < 0 {
            return None;
        }
        if !self.member.memory().is_exhausted() {
            return self.authorize(request);
        }
        // Delay the watcher instead of refusing it, because clients do not create a refused watcher again.
        let (source, request) = (self.clone(), request.clone());
        let admitted = async move {
            while source.member.memory().is_exhausted() {
                tokio::time::sleep(MEMORY_POLL_INTERVAL).await;
            }
            OptionFuture::from(source.authorize(&request)).await.unwrap_or(CreateDecision::Serve)
        };
        Some(admitted.boxed())
    }

    fn lacks_memory(&self) -> bool {
        self.member.memory().is_exhausted()
    }

    fn is_paused(&self) -> bool {
        self.owner.is_check_pending.load(Ordering::Relaxed)
    }

    fn check_memory(&self, bytes: usize) -> Result<(), ValueError> {
        self.member.memory().check_response(bytes)
    }
}

impl MemberWatches {
    /// Checks the permission for a watcher. `None` means that it needs none.
    fn authorize(&self, request: &WatchCreateRequest) -> Option<BoxFuture<'static, CreateDecision>> {
        {
            // Check and record under the same lock. If auth is enabled afterwards, the check of this stream finds the
            // record.
            let mut granted_rights = self.owner.granted_rights.lock();
            if !self.member.auth().is_enabled() {
                granted_rights.auth_was_disabled = true;
                return None;
            }
        }
        let (member, owner, range) = (self.member.clone(), self.owner.clone(), KeyRange::watched(request));
        let admitted = async move {
            match grant(&member, &owner, range).await {
                Ok(()) => CreateDecision::Serve,
                // etcd's reason has the form of a printed status.
                Err(status) => {
                    let text = format!("rpc error: code = {:?} desc = {}", status.code(), status.message());
                    CreateDecision::Refuse(text)
                }
            }
        };
        Some(admitted.boxed())
    }
}

async fn grant(member: &Member, owner: &StreamOwner, range: KeyRange) -> Result<(), Status> {
    // Clients do not create a refused watcher again, so a member that lags behind the token must catch up first.
    let is_ahead = |lookup| matches!(lookup, IdentityLookup::Later(index) if index >= member.raft_status().applied);
    while is_ahead(member.auth().identify(&owner.credentials))
        && member.linearize(member.internal_deadline()).await.is_err()
    {
        tokio::time::sleep(CATCH_UP_PAUSE).await;
    }
    let caller = member.identify(&owner.credentials, member.internal_deadline()).await?;
    let mut granted_rights = owner.granted_rights.lock();
    let revision = member.auth().revision();
    let read = |range: &KeyRange| member.auth().authorize(&caller, |rights| rights.read(range));
    read(&range)?;
    granted_rights.add(caller.user(), revision, &range, |range| read(range).is_ok());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_granted_rights_of_a_stream_stay_within_their_memory_limit() {
        let mut granted_rights = GrantedRights::default();
        let mut add = |text: String, revision| {
            granted_rights.add("alice", revision, &KeyRange::Key(text.into()), |_| false);
            (granted_rights.rights.as_ref().map_or(0, |(_, keys)| keys.memory()), granted_rights.unlisted)
        };
        let (once, _) = add("k".into(), 7);
        assert_eq!((0..1_000).map(|_| add("k".into(), 7)).last(), Some((once, None)));
        let (most, _) = (0..50_000).map(|n| add(format!("key-{n}"), 8)).max().expect("there are some");
        assert!(most <= LISTED_BYTES_MAX && most > LISTED_BYTES_MAX / 2, "{most}");
        assert_eq!(granted_rights.unlisted, Some(8));
    }

    #[test]
    fn a_full_list_takes_the_readable_keys_between_its_watchers() {
        let mut granted_rights = GrantedRights::default();
        let is_in_one_folder = |range: &KeyRange| range.is_past(&[range.start()[0] + 1]);
        let key = |n: u32| KeyRange::Key(format!("{}/{n}", ["a", "c"][n as usize % 2]).into());
        (0..100_000).for_each(|n| granted_rights.add("alice", 7, &key(n), is_in_one_folder));
        let (_, keys) = granted_rights.rights.unwrap();
        assert_eq!(granted_rights.unlisted, None);
        assert!((0..100_000).all(|n| keys.cover(&key(n))) && keys.ranges().all(|range| is_in_one_folder(&range)));
    }
}
