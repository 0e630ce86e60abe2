//! Simulated clients. Some read and write keys. Others, called keepers, renew leases for a while and then stop.

use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use forebay_keyspace::eval::{self, Response as _};
use forebay_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest,
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestHeader, RequestOp, TxnRequest, compare,
    compare::TargetUnion, request_op::Request,
};
use prost::Message as _;
use rand::{RngExt as _, seq::IndexedRandom as _};
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::{
    REST,
    plan::Bug,
    watchers::Watcher,
    world::{Event, World, min_lease_ttl},
};
use crate::{
    apply::{ApplyResult, Outcome},
    lease::Renewal,
    raft::{Proposal, QueueError},
};

/// The time that a client waits for a response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

type Confirmation = Pin<Box<dyn Future<Output = Result<u64, QueueError>> + Send>>;

pub(super) struct Client {
    /// The member to which the client is connected.
    member: u64,
    /// The number of the current request.
    serial: u64,
    pending: Option<PendingCall>,
    lease: Option<RenewedLease>,
    is_keeper: bool,
}

/// A lease that a client renews.
struct RenewedLease {
    id: i64,
    ttl: i64,
    /// The number of renewals that are left.
    renewals: u32,
    has_key: bool,
}

struct PendingCall {
    floor: i64,
    invoked: Duration,
    call: Call,
}

enum Call {
    Write {
        request: u64,
        grants: Option<(i64, i64)>,
        attaches: bool,
        reply: oneshot::Receiver<ApplyResult>,
    },
    Read {
        request: RangeRequest,
        confirmation: Option<Confirmation>,
    },
    /// `term` is set if the member has renewed the lease as leader of that term, and now confirms its leadership.
    Renew {
        lease: i64,
        term: Option<u64>,
        confirmation: Confirmation,
    },
}

/// The result of a call.
enum CallOutcome {
    Answered,
    /// The request may have been executed or not.
    Unknown,
}

impl World {
    pub(super) fn add_clients(&mut self) {
        for client in 0..self.plan.clients + self.plan.keepers {
            let is_keeper = client >= self.plan.clients;
            self.clients.push(Client { member: 1, serial: 0, pending: None, lease: None, is_keeper });
            let think = self.random_duration(self.plan.think);
            self.after(think, Event::Client(client, 0));
        }
        for watcher in 0..self.plan.watchers {
            let (key, end) = match self.rng.random_range(0..3) {
                0 => (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
                1 => (self.key(), Bytes::new()),
                _ => (Bytes::from_static(b"k"), Bytes::from_static(b"k2")),
            };
            self.watchers.push(Watcher::new(key, end));
            self.after(Duration::from_millis(10), Event::Watcher(watcher));
        }
    }

    fn key(&mut self) -> Bytes {
        format!("k{}", self.rng.random_range(0..self.plan.keys)).into()
    }

    pub(super) fn client_acts(&mut self, client: usize, serial: u64) {
        if self.clients[client].serial != serial {
            return;
        }
        if self.clients[client].pending.take().is_some() {
            // The client has waited too long.
            return self.ended(client, &CallOutcome::Unknown);
        }
        if !self.open {
            return;
        }
        let member = self.clients[client].member;
        if self.machines.get(&member).is_none_or(|machine| machine.running.is_none()) {
            return self.ended(client, &CallOutcome::Unknown);
        }
        let call =
            if self.clients[client].is_keeper { self.next_lease_call(client) } else { self.next_kv_call(client) };
        let Some(call) = call else { return self.ended(client, &CallOutcome::Unknown) };
        let pending = PendingCall { floor: self.checker.floor(), invoked: self.now, call };
        self.clients[client].pending = Some(pending);
        self.after(REQUEST_TIMEOUT, Event::Client(client, serial));
        // The response may already be available.
        self.poll_client(client);
        self.wake(member);
    }

    /// The next request of a client that reads and writes.
    fn next_kv_call(&mut self, client: usize) -> Option<Call> {
        let key = self.key();
        let put = |key: Bytes, value: String| PutRequest { key, value: value.into(), ..PutRequest::default() };
        let value = format!("{client}.{}", self.clients[client].serial);
        let value = format!("{value:.<0$}", self.plan.value_bytes);
        let mut request = InternalRaftRequest::default();
        match self.rng.random_range(0..100) {
            0..30 => request.put = Some(put(key, value)),
            30..36 => {
                let range_end = if self.rng.random_bool(0.1) { Bytes::from_static(b"k2") } else { Bytes::new() };
                request.delete_range = Some(DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() });
            }
            36..50 => {
                let known = self.checker.model.at(&key, i64::MAX).map_or(0, |version| version.modified);
                let wanted = if self.rng.random_bool(0.7) { known } else { known - 1 };
                let op = |request| RequestOp { request: Some(request) };
                let condition = Compare {
                    key: key.clone(),
                    target: compare::CompareTarget::Mod as i32,
                    target_union: Some(TargetUnion::ModRevision(wanted)),
                    ..Compare::default()
                };
                let other = self.key();
                let mut success = vec![op(Request::RequestPut(put(key.clone(), value)))];
                if other != key {
                    success.push(op(Request::RequestDeleteRange(DeleteRangeRequest {
                        key: other,
                        ..DeleteRangeRequest::default()
                    })));
                }
                let failure = vec![op(Request::RequestRange(RangeRequest { key, ..RangeRequest::default() }))];
                request.txn = Some(TxnRequest { compare: vec![condition], success, failure });
            }
            50..52 if self.plan.compacts => {
                let revision = self.checker.model.revision - self.rng.random_range(-1..20);
                request.compaction = Some(CompactionRequest { revision, physical: self.rng.random_bool(0.5) });
            }
            52..60 => {
                let serializable = RangeRequest { key, serializable: true, ..RangeRequest::default() };
                return Some(Call::Read { request: serializable, confirmation: None });
            }
            60..64 => {
                let revision = self.checker.model.revision - self.rng.random_range(0..30);
                let past = RangeRequest { key, revision: revision.max(1), ..RangeRequest::default() };
                return self.read(client, past);
            }
            64..75 => {
                let range = (Bytes::from_static(b"k"), Bytes::from_static(b"l"));
                return self.read(client, RangeRequest { key: range.0, range_end: range.1, ..RangeRequest::default() });
            }
            _ => return self.read(client, RangeRequest { key, ..RangeRequest::default() }),
        }
        self.propose(client, request, None, false)
    }

    fn read(&mut self, client: usize, request: RangeRequest) -> Option<Call> {
        let running = self.machines[&self.clients[client].member].running.as_ref()?;
        let proves = self.plan.bug != Some(Bug::UnprovenRead);
        let confirmation = proves.then(|| -> Confirmation { Box::pin(running.raft.read_index()) });
        Some(Call::Read { request, confirmation })
    }

    /// The next request of a keeper. It grants a lease, attaches a key and renews the lease. Then it either revokes the
    /// lease or lets it expire.
    fn next_lease_call(&mut self, client: usize) -> Option<Call> {
        let shortest = min_lease_ttl(&self.plan);
        if let Some(keeper) = &mut self.clients[client].lease {
            let (id, has_key) = (keeper.id, keeper.has_key);
            if !has_key {
                let put = PutRequest {
                    key: format!("lease{id}").into(),
                    value: Bytes::from_static(b"held"),
                    lease: id,
                    ..PutRequest::default()
                };
                let request = InternalRaftRequest { put: Some(put), ..InternalRaftRequest::default() };
                return self.propose(client, request, None, true);
            }
            if keeper.renewals > 0 {
                keeper.renewals -= 1;
                return self.renew(client, id, false);
            }
            if self.rng.random_bool(0.3) {
                let revoke = Some(LeaseRevokeRequest { id });
                self.clients[client].lease = None;
                let request = InternalRaftRequest { lease_revoke: revoke, ..InternalRaftRequest::default() };
                return self.propose(client, request, None, false);
            }
            self.clients[client].lease = None;
            return None;
        }
        let id = (client as i64) << 32 | self.clients[client].serial as i64 | 1 << 60;
        let ttl = self.rng.random_range(shortest..shortest + 20);
        let grant = Some(LeaseGrantRequest { id, ttl });
        let request = InternalRaftRequest { lease_grant: grant, ..InternalRaftRequest::default() };
        self.propose(client, request, Some((id, ttl)), false)
    }

    fn propose(
        &mut self,
        client: usize,
        mut request: InternalRaftRequest,
        grants: Option<(i64, i64)>,
        attaches: bool,
    ) -> Option<Call> {
        let running = self.machines[&self.clients[client].member].running.as_ref()?;
        let id = running.ids.next();
        request.header = Some(RequestHeader { id, ..RequestHeader::default() });
        let reply = running.waiters.register(id, self.epoch + Duration::from_secs(1 << 30));
        let proposal = Proposal { id, data: request.encode_to_vec().into(), term: None };
        if running.raft.propose(proposal).is_err() {
            running.waiters.forget(id);
            return None;
        }
        if self.plan.bug == Some(Bug::EarlyAcknowledgement) && request.put.is_some() {
            let (made, early) = oneshot::channel();
            let revision = running.reader.revision() + 1;
            let _ = made.send(Ok(Outcome::Put(eval::PutResult { revision, prev: None, cold: None })));
            return Some(Call::Write { request: id, grants, attaches, reply: early });
        }
        Some(Call::Write { request: id, grants, attaches, reply })
    }

    pub(super) fn poll_clients(&mut self, member: u64) {
        for client in 0..self.clients.len() {
            if self.clients[client].member == member {
                self.poll_client(client);
            }
        }
    }

    fn poll_client(&mut self, client: usize) {
        let Some(mut pending) = self.clients[client].pending.take() else { return };
        match self.poll_call(client, &mut pending) {
            Some(ended) => self.ended(client, &ended),
            None => self.clients[client].pending = Some(pending),
        }
    }

    fn poll_call(&mut self, client: usize, pending: &mut PendingCall) -> Option<CallOutcome> {
        let member = self.clients[client].member;
        let machine = &self.machines[&member];
        let Some(running) = &machine.running else { return Some(CallOutcome::Unknown) };
        match &mut pending.call {
            Call::Write { request, grants, attaches, reply } => {
                let answer = match reply.try_recv() {
                    Ok(answer) => answer,
                    Err(TryRecvError::Empty) => return None,
                    Err(TryRecvError::Closed) => return Some(CallOutcome::Unknown),
                };
                self.checker.wrote(*request, &answer, pending.floor);
                if answer.is_ok() {
                    if let Some((id, ttl)) = *grants {
                        self.checker.renewed(id, pending.invoked);
                        let renewals = self.rng.random_range(0..12);
                        self.clients[client].lease = Some(RenewedLease { id, ttl, renewals, has_key: false });
                    } else if let Some(keeper) = self.clients[client].lease.as_mut().filter(|_| *attaches) {
                        keeper.has_key = true;
                    }
                } else if *attaches {
                    self.clients[client].lease = None;
                }
                let told = match &answer {
                    Ok(_) => "done",
                    Err(_) => "refused",
                };
                self.add_to_trace((client, *request, told));
                Some(CallOutcome::Answered)
            }
            Call::Read { request, confirmation } => {
                if let Some(confirmation) = confirmation
                    && poll(confirmation)?.is_err()
                {
                    return Some(CallOutcome::Unknown);
                }
                // The revision is compacted, or this member does not have it yet.
                let Ok(mut result) = running.reader.evaluate(|snapshot| eval::range(snapshot, request)) else {
                    return Some(CallOutcome::Answered);
                };
                result.load().expect("the db file has every value that is not in memory");
                self.checker.read(request, &result, pending.floor);
                self.add_to_trace((client, result.revision, result.kvs.len()));
                Some(CallOutcome::Answered)
            }
            Call::Renew { lease, term, confirmation } => {
                if poll(confirmation)?.is_err() {
                    return Some(CallOutcome::Unknown);
                }
                let (lease, term) = (*lease, *term);
                let Some(term) = term else {
                    // This member has now applied all earlier entries, so it knows for certain if the lease exists.
                    pending.call = match self.renew(client, lease, true) {
                        Some(call) => call,
                        None => return Some(CallOutcome::Unknown),
                    };
                    self.wake(member);
                    return None;
                };
                let lessor = running.lessor.lock();
                if lessor.primary_term() == Some(term) && lessor.exists(lease) {
                    drop(lessor);
                    self.checker.renewed(lease, pending.invoked);
                }
                Some(CallOutcome::Answered)
            }
        }
    }

    /// Renews a lease like `Member::renew_here`: the leader confirms its leadership afterwards.
    fn renew(&mut self, client: usize, lease: i64, is_proven: bool) -> Option<Call> {
        let machine = &self.machines[&self.clients[client].member];
        let running = machine.running.as_ref()?;
        let now = machine.update_clock(self.now);
        let mut lessor = running.lessor.lock();
        let term = lessor.primary_term()?;
        let renewal = lessor.renew(lease, now);
        drop(lessor);
        let proof: Confirmation = match renewal {
            Renewal::Renewed { was_checkpointed: false, .. } => Box::pin(running.raft.read_index()),
            Renewal::Renewed { was_checkpointed: true, .. } => {
                let checkpoint = LeaseCheckpoint { id: lease, remaining_ttl: 0 };
                let request = LeaseCheckpointRequest { checkpoints: vec![checkpoint] };
                let id = running.ids.next();
                let header = Some(RequestHeader { id, ..RequestHeader::default() });
                let request =
                    InternalRaftRequest { header, lease_checkpoint: Some(request), ..InternalRaftRequest::default() };
                let reply = running.waiters.register(id, self.epoch + Duration::from_secs(1 << 30));
                let data = request.encode_to_vec().into();
                running.raft.propose(Proposal { id, data, term: Some(term) }).ok()?;
                Box::pin(async move {
                    match reply.await {
                        Ok(Ok(_)) => Ok(0),
                        _ => Err(QueueError::Stopped),
                    }
                })
            }
            Renewal::Expiring | Renewal::NotFound if is_proven => {
                self.clients[client].lease = None;
                return None;
            }
            Renewal::Expiring | Renewal::NotFound => {
                return Some(Call::Renew { lease, term: None, confirmation: Box::pin(running.raft.read_index()) });
            }
        };
        Some(Call::Renew { lease, term: Some(term), confirmation: proof })
    }

    /// Ends a call, and schedules the client's next one.
    fn ended(&mut self, client: usize, ended: &CallOutcome) {
        if let CallOutcome::Unknown = ended {
            let leader = self.leader().filter(|_| self.clients[client].is_keeper);
            let members: Vec<_> = self.machines.keys().copied().collect();
            let any = members.choose(&mut self.rng).copied().expect("a cluster has members");
            self.clients[client].member = leader.unwrap_or(any);
        }
        self.clients[client].serial += 1;
        let think = match &self.clients[client].lease {
            Some(keeper) if keeper.has_key => Duration::from_secs(keeper.ttl as u64) / 3,
            _ => self.random_duration(self.plan.think),
        };
        let serial = self.clients[client].serial;
        self.after(think, Event::Client(client, serial));
    }

    /// Disconnects the clients of a member that has ended.
    pub(super) fn disconnect(&mut self, member: u64) {
        for client in 0..self.clients.len() {
            if self.clients[client].member == member && self.clients[client].pending.take().is_some() {
                self.ended(client, &CallOutcome::Unknown);
            }
        }
        for watcher in &mut self.watchers {
            if watcher.member() == Some(member) {
                watcher.disconnect();
            }
        }
    }

    pub(super) fn poll_watchers(&mut self, member: u64) {
        let loses = self.plan.bug == Some(Bug::LostEvent);
        for watcher in &mut self.watchers {
            if watcher.member() == Some(member) {
                let rng = &mut self.rng;
                watcher.poll(&self.checker.model, || loses && rng.random_bool(0.005));
            }
        }
    }

    /// A watcher connects to a member, requests a progress notification, or changes to another member.
    pub(super) fn watcher_acts(&mut self, watcher: usize) {
        let moves = !self.healed && self.rng.random_bool(0.2);
        let mut running = self.running();
        if self.healed
            && let Some(leader) = self.leader()
        {
            // Some machines get no new events: those that were never added to the cluster, and those that do not know
            // of their removal yet.
            let cluster_state = self.machines[&leader].running.as_ref().expect("it leads").cluster.current();
            running.retain(|id| cluster_state.members.iter().any(|member| member.id == *id));
            if self.watchers[watcher].member().is_some_and(|member| !running.contains(&member)) {
                self.watchers[watcher].disconnect();
            }
        }
        if (moves || self.watchers[watcher].member().is_none())
            && let Some(member) = running.choose(&mut self.rng)
        {
            let machine = self.machines[member].running.as_ref().expect("it was listed");
            self.watchers[watcher].connect(*member, machine);
        } else {
            self.watchers[watcher].ask_progress();
        }
        if let Some(member) = self.watchers[watcher].member() {
            self.poll_watchers(member);
        }
        // After a watcher has lost its member, it must connect to another one before the final check.
        let pause = self.random_duration(Duration::from_secs(10)).min(REST / 4);
        self.after(pause, Event::Watcher(watcher));
    }
}

fn poll(confirmation: &mut Confirmation) -> Option<Result<u64, QueueError>> {
    match confirmation.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}
