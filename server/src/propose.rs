//! Proposes requests: checks that they may get into the log, queues them for raft, and waits for their outcomes.

mod limits;
pub(crate) mod release_differences;
pub(crate) mod waiters;

use bytes::Bytes;
use forebay_proto::{
    Error,
    etcdserverpb::{AlarmType, InternalRaftRequest},
};
use futures::future::Either;
use prost::Message as _;
use tonic::{Code, Status};

use self::limits::check_limits;
use crate::{
    apply::{ApplyResult, Outcome},
    auth::Caller,
    maintenance::{alarms, disk_space::Shortage},
    member::{Deadline, Member, queue_error_status},
    metrics::RequestKind,
    raft::{Proposal, QueueError, RaftHandle},
};

impl Member {
    /// Fails if the backend quota, the disk or the memory has no room for a write of this size, or if memory is
    /// exhausted for the moment. For the quota and the disk, also raises the NOSPACE alarm and waits until it is
    /// raised. Memory raises no alarm, because it may be short on this member alone.
    pub(crate) async fn check_space(&self, cost: u64) -> Result<(), Error> {
        self.memory().check_room()?;
        // The check at the start of a call is not enough, because many calls may begin before their data arrives.
        self.memory().check_not_exhausted()?;
        self.check_db_space(cost).await
    }

    /// Does the same as [`Member::check_space`] for a write that is accepted even if memory is full.
    pub(crate) async fn check_db_space(&self, cost: u64) -> Result<(), Error> {
        let fits = |quota| self.0.backend.size() + cost < quota;
        match self.0.config.quota_backend_bytes.is_none_or(fits) {
            true => self.check_disk_space(cost).await,
            false => Err(self.refuse_for(Shortage::Quota).await),
        }
    }

    /// Does the same as [`Member::check_db_space`] for bytes that etcd does not count against the backend quota.
    pub(crate) async fn check_disk_space(&self, bytes: u64) -> Result<(), Error> {
        if self.0.backend.reserve.try_reserve(bytes) { Ok(()) } else { Err(self.refuse_for(Shortage::Disk).await) }
    }

    /// Raises the NOSPACE alarm, and returns the error for the write that has caused it.
    async fn refuse_for(&self, shortage: Shortage) -> Error {
        let member = self.clone();
        // Runs as a task of its own, because the client may cancel its request.
        let _ = tokio::spawn(async move { member.raise_nospace(shortage).await }).await;
        Error::NoSpace
    }

    /// Proposes a request and returns its outcome. Apply checks the permissions of `caller`.
    ///
    /// Dropping the future does not cancel the proposal.
    pub(crate) fn propose<'a>(
        &'a self,
        caller: &Caller,
        request: InternalRaftRequest,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Outcome, Status>> + Send + use<'a> {
        // This member may lag behind a change of permissions. That matters during an alarm, when older releases check
        // none.
        let is_surely_allowed =
            || self.check_proposal(caller, &request).is_ok() && !self.is_alarm_raised(AlarmType::Nospace);
        let is_forbidden = alarms::check(&request, |alarm| self.is_alarm_raised(alarm)).is_err();
        if !is_forbidden && (!self.has_older_members() || is_surely_allowed()) {
            return Either::Left(self.propose_with_term(caller, None, request, deadline));
        }
        // A request that must be refused must not get into the log. During an alarm, retries would fill the last disk
        // space. And members of older releases check fewer permissions, and forget an alarm when another one changes.
        let caller = caller.clone();
        Either::Right(Box::pin(async move {
            // etcd reports a request that is too large first.
            check_limits(self, &request, &caller).map_err(|status| *status)?;
            // This member may not have applied the entry that clears the alarm, or gives or takes the permission.
            self.linearize(deadline).await?;
            self.check_proposal(&caller, &request)?;
            self.propose_with_term(&caller, None, request, deadline).await
        }))
    }

    /// Proposes a request like [`Member::propose`]. If a term is given, the request is only proposed while this member
    /// leads in that term.
    ///
    /// The request has more than a kilobyte, so it is encoded before the future is created. If the future held it, and
    /// with it all futures that await this one, each open call would need many kilobytes. Requests that no quota
    /// applies to are queued before this function returns, in the order of the calls.
    pub(crate) fn propose_with_term<'a>(
        &'a self,
        caller: &Caller,
        term: Option<u64>,
        mut request: InternalRaftRequest,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Outcome, Status>> + Send + use<'a> {
        let timer = self.0.metrics.request_seconds.start_timer(RequestKind::of(&request));
        let id = self.0.ids.next();
        request.header = Some(caller.header(id));
        let data = check_limits(self, &request, caller).map(|()| Bytes::from(request.encode_to_vec()));
        let is_priority = self.0.config.priority_request && request.lease_revoke.is_some();
        // Quotas apply only to puts and transactions. The leader's own proposals, which have a `term`, are neither.
        let within_quotas = self.0.quotas.applies_to(&request).then(|| Box::new(request));
        let propose = move |raft: &RaftHandle, data| match is_priority {
            true => raft.propose_priority(Proposal { id, data, term }),
            false => raft.propose(Proposal { id, data, term }),
        };
        let proposed = data.map(|data| match within_quotas {
            None => Either::Left(self.wait_for(id, deadline, move |raft| propose(raft, data))),
            Some(request) => Either::Right((request, data)),
        });
        async move {
            let applied = match proposed.map_err(|status| *status)? {
                Either::Left(answer) => answer.await?,
                Either::Right((request, data)) => {
                    match Box::pin(self.propose_within_quotas(&request, id, data, deadline)).await {
                        Err(refusal) if refusal.code() == Code::ResourceExhausted => {
                            Box::pin(self.check_refused(&request, deadline)).await?;
                            return Err(refusal);
                        }
                        applied => applied?,
                    }
                }
            };
            timer.end(applied.is_some());
            self.outcome(applied, deadline)
        }
    }

    /// Proposes something with this ID. Resolves to its outcome, or to `None` if the outcome is not known in time.
    pub(crate) fn wait_for<P: FnOnce(&RaftHandle) -> Result<(), QueueError>>(
        &self,
        id: u64,
        deadline: Deadline,
        propose: P,
    ) -> impl Future<Output = Result<Option<ApplyResult>, Status>> + Send + use<P> {
        let receiver = self.0.waiters.register(id, deadline.at());
        let proposed = propose(&self.0.raft).map_err(|error| {
            self.0.waiters.forget(id);
            queue_error_status(error)
        });
        async move {
            proposed?;
            Ok(receiver.await.ok())
        }
    }

    /// Converts the result of [`Member::wait_for`].
    pub(crate) fn outcome(&self, applied: Option<ApplyResult>, deadline: Deadline) -> Result<Outcome, Status> {
        match applied {
            Some(outcome) => Ok(outcome?),
            None if self.0.stopping.has_started() || self.0.failed.borrow().is_some() => Err(Error::Stopped.into()),
            None => Err(deadline.passed()),
        }
    }

    /// Checks a request that a quota has refused, and that apply therefore never sees. The refusal would tell a caller
    /// without permission whether a key exists, and its size.
    async fn check_refused(&self, request: &InternalRaftRequest, deadline: Deadline) -> Result<(), Status> {
        if !self.auth().is_enabled() {
            return Ok(());
        }
        // This member may not have applied the entry that gives or takes the permission.
        self.linearize(deadline).await?;
        Ok(self.check_proposal(&Caller::of_entry(request.header.as_ref()), request)?)
    }

    /// Checks the raised alarms and the caller's permissions in the same way as apply.
    fn check_proposal(&self, caller: &Caller, request: &InternalRaftRequest) -> Result<(), Error> {
        alarms::check(request, |alarm| self.is_alarm_raised(alarm))?;
        if request.lease_revoke.is_some() {
            // etcd before 3.5.10 refuses an old token here even for root, and would keep the lease's keys.
            self.auth().confirm(caller)?;
        }
        self.auth().authorize(caller, |rights| rights.request(request, &self.0.lessor))
    }
}
