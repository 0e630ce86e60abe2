//! Sends writes to object budgets that are near their limits, inside a txn with a [`guard`].
//!
//! Writes that create one object in each budget run at the same time. Any other write waits for those, and then runs
//! alone. So does a count, which therefore includes all writes of this gateway. If it finds the budget full, the writes
//! that waited for it are refused together.

use std::sync::Arc;

use bytes::Bytes;
use forebay_edge::Response;
use forebay_policies::quota::Resource;
use forebay_proto::{Error, methods::Method};
use futures::{FutureExt as _, future::join_all};
use http::HeaderMap;
use tokio::{
    sync::MutexGuard,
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
    GuardRefused,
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
        let (mut outdated, mut is_guard_refused) = (None, false);
        for attempt in 0..ATTEMPTS {
            let updates = self.plan_updates(&mut locked, outdated, upstream, until).await?;
            if attempt < CONCURRENT_ATTEMPTS && !is_guard_refused && updates.iter().all(GuardUpdate::allows_concurrency)
            {
                let running = join_all(near.iter().map(|demand| demand.budget.concurrent_writes.read())).await;
                record_write(&mut locked, &updates);
                drop(locked);
                let sent_at = Instant::now();
                match send(upstream, call.method, &updates).await? {
                    Attempt::Decided(GuardedOutcome::Written(answer)) => return Ok(answer),
                    Attempt::Decided(GuardedOutcome::Conflict(_)) => outdated = Some(sent_at),
                    Attempt::GuardRefused => is_guard_refused = true,
                }
                drop(running);
                locked = self.lock_unless_full(&near, upstream, until).await?;
            } else {
                wait_for_concurrent_writes(&locked, until).await?;
                let result = if is_guard_refused {
                    Attempt::GuardRefused
                } else {
                    send(upstream, call.method, &updates).await?
                };
                match result {
                    Attempt::Decided(GuardedOutcome::Written(answer)) => {
                        record_write(&mut locked, &updates);
                        return Ok(answer);
                    }
                    Attempt::Decided(GuardedOutcome::Conflict(response)) => {
                        let counts =
                            guard::parse_conflict(response, locked.len()).ok_or_else(|| Err(invalid_response()))?;
                        let states = locked.iter_mut().zip(counts);
                        states.for_each(|((_, state), count)| **state = GuardState::counted(count));
                    }
                    Attempt::GuardRefused => {
                        // The write is sent without the guard, so another gateway's write may exceed the limit.
                        locked.iter_mut().for_each(|(_, state)| **state = GuardState::default());
                        return self.inner.handle(call).boxed().await.map_err(Err);
                    }
                }
            }
            if Instant::now() >= until {
                break;
            }
        }
        Err(contended(near[0]))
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

/// Waits until no other guarded write is under way. None can begin while the states are locked.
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
        Attempt::Decided(GuardedOutcome::Conflict(_)) | Attempt::GuardRefused => Ok(None),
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
        Err(ReadFailure::Status(status)) if !may_be_due_to_the_guard(&status) => Err(Ok(status_response(status))),
        Err(ReadFailure::Call(failure)) => Err(Err(failure)),
        Err(ReadFailure::Status(_) | ReadFailure::Uncountable) => Ok(Attempt::GuardRefused),
    }
}

/// Returns true if the upstream refused a guarded write before it did anything, and may accept the write alone. The
/// guard makes it larger, may lie in a range that it deletes, and needs permissions of its own.
fn may_be_due_to_the_guard(status: &HeaderMap) -> bool {
    let status = response::status(status);
    let errors = [Error::RequestTooLarge, Error::TooManyOps, Error::DuplicateKey, Error::PermissionDenied];
    errors.iter().any(|error| error.matches(&status))
}
