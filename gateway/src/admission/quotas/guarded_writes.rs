//! Sends writes to object budgets that are near their limits, inside a txn with a [`guard`].
//!
//! Writes that create one object in each budget run at the same time. Any other write waits for those, and then runs
//! alone. So does a count, which therefore includes all writes of this gateway. If it finds the budget full, the writes
//! that waited for it are refused together.
//!
//! If the upstream refuses the guard, mostly because the client lacks the permission for it, the write goes without.
//! Other gateways do not notice such writes, so those that run at the same time may use only a part of the room.

use std::sync::Arc;

use bytes::Bytes;
use forebay_edge::{Response, grpc};
use forebay_policies::quota::Resource;
use forebay_proto::{Error, methods::Method};
use futures::{FutureExt as _, future::join_all};
use http::HeaderMap;
use tokio::{
    sync::{MutexGuard, RwLockReadGuard},
    time::{self, Instant},
};

use super::{
    QuotaLayer,
    budget::{CountedBudget, GuardState},
    counting::{EarlyAnswer, QuotaCaller, ReadFailure, in_time, invalid_response, status_response},
    guard::{self, GuardUpdate, WrappedWrite},
    guarded_response::{self, GuardedOutcome},
    object_quotas::BudgetDemand,
    undecided,
};
use crate::{
    request::call::{Call, Handler},
    response,
};

/// How often a write is tried because writes of other gateways came first.
const ATTEMPTS: usize = 64;
/// The first attempts may run beside other writes. Later ones run alone, which saves a count after each conflict.
const CONCURRENT_ATTEMPTS: usize = 3;

/// The budgets of a write, each with the lock of its state.
type LockedBudgets<'a> = Vec<(&'a BudgetDemand<'a>, MutexGuard<'a, GuardState>)>;

/// The result of one guarded txn.
enum Attempt {
    Decided(GuardedOutcome),
    /// The upstream did nothing, and may accept the write alone.
    GuardRefused(Error),
}

impl<S: Handler> QuotaLayer<S> {
    /// Sends a write that may create objects in budgets that are near their limits.
    pub(super) async fn send_with_guards(
        &self,
        mut near: Vec<&BudgetDemand<'_>>,
        upstream: &QuotaCaller<'_, S>,
        call: Box<Call>,
        until: Instant,
    ) -> Result<Box<Response>, EarlyAnswer> {
        // All writes lock budgets in the same order, so that two writes cannot wait for each other.
        near.sort_by_key(|demand| Arc::as_ptr(&demand.budget).addr());
        let mut locked = self.lock_unless_full(&near, upstream, until).await?;
        let (token, mut outdated) = (upstream.admitted.token, None);
        for attempt in 0..ATTEMPTS {
            if near.iter().all(|demand| demand.budget.is_guard_denied(token)) {
                return self.send_without_guards(locked, upstream, call, until).await;
            }
            let updates = self.plan_updates(&mut locked, outdated, upstream, until).await?;
            let refusal = if attempt < CONCURRENT_ATTEMPTS && updates.iter().all(GuardUpdate::allows_concurrency) {
                let running = join_concurrent_writes(&locked).await;
                record_write(&mut locked, &updates);
                drop(locked);
                let sent_at = Instant::now();
                let refusal = match send(upstream, call.method, &updates).await? {
                    Attempt::Decided(GuardedOutcome::Written(answer)) => return Ok(answer),
                    Attempt::Decided(GuardedOutcome::Conflict(_)) => {
                        outdated = Some(sent_at);
                        None
                    }
                    Attempt::GuardRefused(error) => Some(error),
                };
                drop(running);
                locked = self.lock_unless_full(&near, upstream, until).await?;
                refusal
            } else {
                wait_for_concurrent_writes(&locked, until).await?;
                match send(upstream, call.method, &updates).await? {
                    Attempt::Decided(GuardedOutcome::Written(answer)) => {
                        record_write(&mut locked, &updates);
                        return Ok(answer);
                    }
                    Attempt::Decided(GuardedOutcome::Conflict(response)) => {
                        let counts =
                            guard::parse_conflict(response, locked.len()).ok_or_else(|| Err(invalid_response()))?;
                        let states = locked.iter_mut().zip(counts);
                        states.for_each(|((_, state), count)| **state = GuardState::counted(count));
                        None
                    }
                    Attempt::GuardRefused(error) => Some(error),
                }
            };
            if let Some(error) = refusal {
                let response = self.send_without_guards(locked, upstream, call, until).await?;
                if error == Error::PermissionDenied && grpc::code(response.headers()).is_none() {
                    near.iter().for_each(|demand| demand.budget.record_guard_denial(token));
                }
                return Ok(response);
            }
            if Instant::now() >= until {
                break;
            }
        }
        Err(contended(near[0]))
    }

    /// Sends a write as it came. If little room is left, it runs alone and right after a count.
    async fn send_without_guards(
        &self,
        mut locked: LockedBudgets<'_>,
        upstream: &QuotaCaller<'_, S>,
        call: Box<Call>,
        until: Instant,
    ) -> Result<Box<Response>, EarlyAnswer> {
        let has_room = |locked: &LockedBudgets<'_>| {
            locked.iter().all(|(demand, state)| state.has_room_without_guard(demand.keys.len(), demand.budget.limit))
        };
        let is_concurrent = has_room(&locked) || {
            self.recount(&mut locked, upstream, until).await?;
            has_room(&locked)
        };
        let _running = if is_concurrent {
            let running = join_concurrent_writes(&locked).await;
            for (demand, mut state) in locked.drain(..) {
                demand.budget.count(state.record_unguarded(demand.keys.len()));
            }
            running
        } else {
            locked.iter_mut().for_each(|(_, state)| **state = GuardState::default());
            Vec::new()
        };
        self.inner.handle(call).boxed().await.map_err(Err)
    }

    /// Locks the budgets. Refuses the write instead if another write has counted meanwhile, and this one would not have
    /// fitted then. Otherwise, a burst at a full budget would be counted one write at a time.
    async fn lock_unless_full<'a>(
        &self,
        near: &[&'a BudgetDemand<'a>],
        upstream: &QuotaCaller<'_, S>,
        until: Instant,
    ) -> Result<LockedBudgets<'a>, EarlyAnswer> {
        let waiting_since = Instant::now();
        let locked = lock(near, until).await?;
        let full = near.iter().find_map(|demand| {
            let count = demand.budget.exact_count_after(waiting_since)?;
            (count.objects + demand.keys.len() as u64 > demand.budget.limit).then_some((demand, count))
        });
        let Some((demand, count)) = full else { return Ok(locked) };
        drop(locked);
        // If this read fails, for example after a compaction, the write counts for itself.
        if let Ok(Ok(existing)) = time::timeout_at(until, upstream.count_existing(&demand.keys, count.revision)).await {
            self.check_room(demand, count.objects, existing.cast_unsigned())?;
        }
        lock(near, until).await
    }

    /// Refuses a write that does not fit if `existing` of its keys exist. Returns how many objects it creates.
    fn check_room(&self, demand: &BudgetDemand<'_>, used: u64, existing: u64) -> Result<u64, EarlyAnswer> {
        let (limit, created) = (demand.budget.limit, demand.keys.len() as u64 - existing);
        if created > 0 && used + created > limit {
            let exceeded = demand.quota.exceeded(Resource::Objects, demand.budget.prefix(), used, limit, created);
            self.exceeded(demand.quota, &exceeded).map_err(|refusal| Ok(refusal.response()))?;
        }
        Ok(created)
    }

    /// Returns the update of each guard, or refuses the write if it does not fit. A write whose keys exist is
    /// guarded too, because they may be deleted before it arrives.
    async fn plan_updates<'a>(
        &self,
        locked: &mut LockedBudgets<'a>,
        outdated: Option<Instant>,
        upstream: &QuotaCaller<'_, S>,
        until: Instant,
    ) -> Result<Vec<GuardUpdate<'a>>, EarlyAnswer> {
        let has_room =
            locked.iter().all(|(demand, state)| state.has_room(demand.keys.len(), demand.budget.limit, outdated));
        let created = match has_room {
            true => locked.iter().map(|(demand, _)| demand.keys.len() as u64).collect(),
            false => self.recount(locked, upstream, until).await?,
        };
        let updates = locked.iter().zip(created).map(|((demand, state), created)| {
            GuardUpdate::new(&demand.budget, state.count(), demand.keys.len(), created)
        });
        Ok(updates.collect())
    }

    /// Reads the state of each budget, and refuses a write that does not fit. Returns the new objects in each.
    async fn recount(
        &self,
        locked: &mut LockedBudgets<'_>,
        upstream: &QuotaCaller<'_, S>,
        until: Instant,
    ) -> Result<Vec<u64>, EarlyAnswer> {
        wait_for_concurrent_writes(locked, until).await?;
        let budgets: Vec<_> = locked.iter().map(|(demand, _)| (&*demand.budget, &demand.keys[..])).collect();
        let asked_at = Instant::now();
        let found = in_time(locked[0].0.quota, until, upstream.read_states(&budgets)).await?;
        let mut all_created = Vec::new();
        for ((demand, state), CountedBudget { guarded_count, existing }) in locked.iter_mut().zip(found) {
            **state = GuardState::counted(guarded_count);
            demand.budget.record_exact_count(guarded_count, asked_at);
            all_created.push(self.check_room(demand, guarded_count.objects, existing)?);
        }
        Ok(all_created)
    }
}

async fn lock<'a>(near: &[&'a BudgetDemand<'a>], until: Instant) -> Result<LockedBudgets<'a>, EarlyAnswer> {
    let mut locked = Vec::new();
    for demand in near {
        let state = time::timeout_at(until, demand.budget.guard_state.lock()).await;
        locked.push((*demand, state.map_err(|_| contended(demand))?));
    }
    Ok(locked)
}

/// Marks a write as under way beside others, until the result is dropped.
async fn join_concurrent_writes<'a>(locked: &LockedBudgets<'a>) -> Vec<RwLockReadGuard<'a, ()>> {
    join_all(locked.iter().map(|&(demand, _)| demand.budget.concurrent_writes.read())).await
}

/// Waits until no other write near the limit is under way. None can begin while the states are locked.
async fn wait_for_concurrent_writes(locked: &LockedBudgets<'_>, until: Instant) -> Result<(), EarlyAnswer> {
    for (demand, _) in locked {
        drop(time::timeout_at(until, demand.budget.concurrent_writes.write()).await.map_err(|_| contended(demand))?);
    }
    Ok(())
}

fn record_write(locked: &mut LockedBudgets<'_>, updates: &[GuardUpdate<'_>]) {
    for ((_, state), update) in locked.iter_mut().zip(updates) {
        update.budget.count(state.record_write(update.value, update.created));
    }
}

fn contended(demand: &BudgetDemand<'_>) -> EarlyAnswer {
    Ok(undecided(demand.quota, "timed out behind other writes near its limit").response())
}

async fn send(
    upstream: &QuotaCaller<'_, impl Handler>,
    method: &Method,
    updates: &[GuardUpdate<'_>],
) -> Result<Attempt, EarlyAnswer> {
    let admitted = &upstream.admitted;
    send_wrapped(upstream, guard::wrap(method, &admitted.message, admitted.summary.as_ref(), updates)).await
}

/// Sends a write on the condition that its keys exist. Returns `None` if nothing was written for that reason, or
/// because of the txn around it.
pub(super) async fn send_as_update(
    upstream: &QuotaCaller<'_, impl Handler>,
    method: &Method,
    keys: &[&Bytes],
) -> Result<Option<Box<Response>>, EarlyAnswer> {
    match send_wrapped(upstream, guard::wrap_update(method, &upstream.admitted.message, keys)).await? {
        Attempt::Decided(GuardedOutcome::Written(answer)) => Ok(Some(answer)),
        Attempt::Decided(GuardedOutcome::Conflict(_)) | Attempt::GuardRefused(_) => Ok(None),
    }
}

/// Sends the txn around a write.
async fn send_wrapped(upstream: &QuotaCaller<'_, impl Handler>, write: WrappedWrite) -> Result<Attempt, EarlyAnswer> {
    let sending = async {
        upstream.check_before_nesting().await?;
        guarded_response::read(upstream.write(write.txn.clone()).await?, &write).await
    };
    match sending.boxed().await {
        Ok(outcome) => Ok(Attempt::Decided(outcome)),
        Err(ReadFailure::Status(status)) => {
            error_due_to_guard(&status).map(Attempt::GuardRefused).ok_or_else(|| Ok(status_response(status)))
        }
        Err(ReadFailure::Call(failure)) => Err(Err(failure)),
        Err(ReadFailure::Uncountable) => Ok(Attempt::GuardRefused(Error::PermissionDenied)),
    }
}

/// Returns the error if the upstream refused a guarded write before it did anything, and may accept the write alone.
/// The guard makes it larger, may lie in a range that it deletes, and needs permissions of its own.
fn error_due_to_guard(status: &HeaderMap) -> Option<Error> {
    let status = response::status(status);
    let errors = [Error::RequestTooLarge, Error::TooManyOps, Error::DuplicateKey, Error::PermissionDenied];
    errors.into_iter().find(|error| error.matches(&status))
}
