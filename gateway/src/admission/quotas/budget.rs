//! A budget: a prefix, and the number of objects that may exist under it.

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{BufMut as _, Bytes, BytesMut};
use forebay_policies::{Quota, prefix};
use forebay_proto::{KeyRange, own_keys::QUOTA_GUARDS};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::guard_value::GuardValue;
use crate::admission::identity::TokenId;

/// The usage of a budget.
#[derive(Clone, Debug)]
pub(crate) struct BudgetUsage {
    pub(crate) quota: Arc<str>,
    pub(crate) prefix: String,
    /// The resource, by its name in policy files.
    pub(crate) resource: &'static str,
    pub(crate) used: u64,
    pub(crate) hard: u64,
}

/// How long a count is used. Writes that bypass the gateway are missing in it.
pub(super) const COUNT_AGE_MAX: Duration = Duration::from_millis(100);

/// How long a count is kept that the gateway may not renew. The usage stays visible while a client tries to write now
/// and then.
const DENIED_MAX: Duration = Duration::from_secs(600);

/// The number of gateways that may send writes without a guard to one budget at the same time.
pub(super) const GATEWAYS_MAX: u64 = 8;

/// The most keys that a gateway sends without the guard between two counts near the limit. Other gateways may have
/// used up the room meanwhile, so this bounds the excess.
const UNGUARDED_MAX: u64 = 64;

/// How long a budget remembers that a token may not write its guard, and how many such tokens it remembers.
const GUARD_DENIED_FOR: Duration = Duration::from_secs(5);
const GUARD_DENIALS_MAX: usize = 64;

/// The state of one budget.
pub(super) struct ObjectBudget {
    prefix: Bytes,
    /// The key that guards the budget.
    pub(super) guard: Bytes,
    pub(super) limit: u64,
    count: Mutex<Option<LastCount>>,
    /// The last count that a guarded write has asked for, and when it asked.
    exact_count: Mutex<Option<(GuardedCount, Instant)>>,
    /// Objects of writes that were sent without a guard and have no response yet.
    pending: AtomicU64,
    /// Objects of such writes that the last count may lack.
    uncounted: AtomicU64,
    /// Locked while the upstream counts, so that writes which arrive together share one count.
    pub(super) anonymous_count: tokio::sync::Mutex<()>,
    pub(super) count_with_token: tokio::sync::Mutex<()>,
    /// Locked while a task counts for a quota in Shadow mode.
    pub(super) shadow_count: Arc<tokio::sync::Mutex<()>>,
    /// The guard's state. A guarded write that must run alone locks it while it is under way.
    pub(super) guard_state: tokio::sync::Mutex<GuardState>,
    /// Locked for reading by each write near the limit that is under way beside others.
    pub(super) concurrent_writes: tokio::sync::RwLock<()>,
    /// The tokens that may write objects, but not the guard, with the time of the denial. The latest is first.
    guard_denials: Mutex<VecDeque<(Option<TokenId>, Instant)>>,
}

/// The number of objects at the last count, with those that were sent since then.
#[derive(Clone, Copy)]
struct LastCount {
    objects: u64,
    /// The time of the count, or of the last attempt to renew it.
    at: Instant,
    /// The first denied recount after the count.
    denied_since: Option<Instant>,
}

/// The latest time of a count that is good enough to show, but too old to decide about a write.
fn just_outdated() -> Option<Instant> {
    Instant::now().checked_sub(COUNT_AGE_MAX)
}

/// What the writes near the limit know of their budget.
#[derive(Debug, Default)]
pub(super) struct GuardState {
    /// The last known state of the guard, and when the upstream counted the objects; `None` at first.
    count: Option<(GuardedCount, Instant)>,
    /// The keys that were sent without the guard since that count.
    unguarded: u64,
}

/// The state of a budget. The guard is read with the count, or before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct GuardedCount {
    /// The revision of the count.
    pub(super) revision: i64,
    /// The mod revision of the guard; 0 if it was never written.
    pub(super) mod_revision: i64,
    /// The version of the guard.
    pub(super) version: i64,
    pub(super) value: Option<GuardValue>,
    /// The highest possible number of objects at that version and value.
    pub(super) objects: u64,
}

/// The state of one budget, as read from the upstream.
pub(super) struct CountedBudget {
    pub(super) guarded_count: GuardedCount,
    /// How many of the write's keys exist.
    pub(super) existing: u64,
}

impl GuardState {
    /// The state that the upstream has just reported.
    pub(super) fn counted(count: GuardedCount) -> GuardState {
        GuardState { count: Some((count, Instant::now())), unguarded: 0 }
    }

    pub(super) fn count(&self) -> GuardedCount {
        self.count.expect("invariant: a guarded write follows a count").0
    }

    /// Returns true if this number of keys fits, by a fresh count that is later than `outdated`.
    pub(super) fn has_room(&self, keys: usize, limit: u64, outdated: Option<Instant>) -> bool {
        self.count.is_some_and(|(count, at)| {
            count.objects + keys as u64 <= limit && at.elapsed() < COUNT_AGE_MAX && Some(at) > outdated
        })
    }

    /// Returns true if this number of keys fits without the guard, even if other gateways send as many at this time.
    pub(super) fn has_room_without_guard(&self, keys: usize, limit: u64) -> bool {
        let unguarded = self.unguarded + keys as u64;
        unguarded <= UNGUARDED_MAX && self.has_room(keys, limit.saturating_sub((GATEWAYS_MAX - 1) * unguarded), None)
    }

    /// Records keys that are sent without the guard. Returns the highest possible number of objects.
    pub(super) fn record_unguarded(&mut self, keys: usize) -> u64 {
        let (count, _) = self.count.as_mut().expect("invariant: room is known only from a count");
        self.unguarded += keys as u64;
        count.objects += keys as u64;
        count.objects
    }

    /// Records a guarded write that creates at most this many objects. Returns the highest possible number of objects.
    ///
    /// A write that creates one object and keeps the value may be recorded before it is sent: it adds as much to the
    /// version as to the objects, so later comparisons are right even if it fails.
    pub(super) fn record_write(&mut self, value: GuardValue, created: u64) -> u64 {
        let (count, _) = self.count.as_mut().expect("invariant: a guarded write follows a count");
        *count =
            GuardedCount { version: count.version + 1, value: Some(value), objects: count.objects + created, ..*count };
        count.objects
    }
}

/// Objects of a write that is under way. Dropping it ends the count.
pub(super) struct PendingObjects {
    budget: Arc<ObjectBudget>,
    keys: u64,
}

impl Drop for PendingObjects {
    fn drop(&mut self) {
        self.budget.pending.fetch_sub(self.keys, Ordering::Relaxed);
    }
}

impl ObjectBudget {
    pub(super) fn new(quota: &str, prefix: &[u8], limit: u64) -> ObjectBudget {
        let mut guard = BytesMut::new();
        for part in [QUOTA_GUARDS.as_bytes(), quota.as_bytes(), b":", prefix] {
            guard.put_slice(part);
        }
        ObjectBudget {
            prefix: Bytes::copy_from_slice(prefix),
            guard: guard.freeze(),
            limit,
            count: Mutex::default(),
            exact_count: Mutex::default(),
            pending: AtomicU64::new(0),
            uncounted: AtomicU64::new(0),
            anonymous_count: tokio::sync::Mutex::default(),
            count_with_token: tokio::sync::Mutex::default(),
            shadow_count: Arc::default(),
            guard_state: tokio::sync::Mutex::default(),
            concurrent_writes: tokio::sync::RwLock::default(),
            guard_denials: Mutex::default(),
        }
    }

    /// The keys that count.
    pub(super) fn range(&self) -> KeyRange {
        prefix::range(&self.prefix)
    }

    /// The prefix of these keys.
    pub(super) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Returns true if a guarded write is under way, or is being prepared.
    pub(super) fn has_guarded_writes(&self) -> bool {
        self.guard_state.try_lock().is_err() || self.concurrent_writes.try_write().is_err()
    }

    /// Returns true if the upstream has recently denied the guard to this token.
    pub(super) fn is_guard_denied(&self, token: Option<TokenId>) -> bool {
        let denials = self.guard_denials.lock();
        denials.iter().take_while(|(_, at)| at.elapsed() < GUARD_DENIED_FOR).any(|(denied, _)| *denied == token)
    }

    /// Records that a write was denied with the guard, and allowed without it.
    pub(super) fn record_guard_denial(&self, token: Option<TokenId>) {
        let mut denials = self.guard_denials.lock();
        denials.retain(|(denied, _)| *denied != token);
        denials.truncate(GUARD_DENIALS_MAX - 1);
        denials.push_front((token, Instant::now()));
    }

    /// The last count.
    pub(super) fn known(&self) -> Option<u64> {
        self.count.lock().map(|count| count.objects)
    }

    /// The last count if it is fresh, with the objects that were sent since then.
    pub(super) fn counted(&self, fresh: Duration) -> Option<u64> {
        let count = self.count.lock().filter(|count| count.at.elapsed() < fresh)?;
        Some(count.objects + self.pending.load(Ordering::Relaxed))
    }

    /// Records a count, and returns it with the objects that are under way.
    pub(super) fn count(&self, objects: u64) -> u64 {
        *self.count.lock() = Some(LastCount { objects, at: Instant::now(), denied_since: None });
        let pending = self.pending.load(Ordering::Relaxed);
        self.uncounted.store(pending, Ordering::Relaxed);
        objects + pending
    }

    /// Records the count that a guarded write has asked for at this time.
    pub(super) fn record_exact_count(&self, count: GuardedCount, asked_at: Instant) {
        *self.exact_count.lock() = Some((count, asked_at));
        self.count(count.objects);
    }

    /// Returns a count that was asked for after this time. It includes all writes that had ended by then.
    pub(super) fn exact_count_after(&self, time: Instant) -> Option<GuardedCount> {
        self.exact_count.lock().filter(|(_, asked_at)| *asked_at > time).map(|(count, _)| count)
    }

    /// Records a count that is good enough to show, but not to decide about a write.
    pub(super) fn estimate(&self, objects: u64) {
        *self.count.lock() = just_outdated().map(|at| LastCount { objects, at, denied_since: None });
    }

    /// Records a recount that has failed. The last count stays until the next attempt. A gateway that may not count
    /// forgets it in the end, because its alert would never end.
    pub(super) fn record_failed_recount(&self, is_denied: bool) {
        let mut last = self.count.lock();
        let Some(count) = &mut *last else { return };
        count.at = count.at.max(just_outdated().unwrap_or(count.at));
        if is_denied && count.denied_since.get_or_insert_with(Instant::now).elapsed() >= DENIED_MAX {
            *last = None;
        }
    }

    /// The objects that this gateway has sent without a guard, and that others may not have counted yet.
    pub(super) fn uncounted(&self) -> u64 {
        self.uncounted.load(Ordering::Relaxed)
    }

    /// Adds objects to the last count, and returns the number before them.
    pub(super) fn add_created(&self, created: u64) -> u64 {
        self.count.lock().as_mut().map_or(0, |LastCount { objects, .. }| std::mem::replace(objects, *objects + created))
    }

    /// Records keys that are being sent. Until the next count, they are considered to be created.
    pub(super) fn add_pending(self: &Arc<ObjectBudget>, keys: usize) -> PendingObjects {
        let keys = keys as u64;
        self.pending.fetch_add(keys, Ordering::Relaxed);
        self.uncounted.fetch_add(keys, Ordering::Relaxed);
        self.add_created(keys);
        PendingObjects { budget: Arc::clone(self), keys }
    }
}

/// The budgets that are in use, by quota and prefix. A budget can be counted again at any time, so unused ones are
/// dropped.
#[derive(Default)]
pub(in crate::admission) struct ObjectBudgets(Mutex<BTreeMap<BudgetName, Arc<ObjectBudget>>>);

/// The name of a quota, and the prefix of one of its budgets.
type BudgetName = (Arc<str>, Bytes);

/// From this number of budgets on, unused ones are dropped.
const BUDGETS_MAX: usize = 10_000;

/// Drops the emptier half of the unused budgets. The operator needs to see the full ones.
fn drop_emptiest(budgets: &mut BTreeMap<BudgetName, Arc<ObjectBudget>>) {
    let share = |budget: &ObjectBudget| budget.known().unwrap_or(0) as f64 / budget.limit.max(1) as f64;
    let unused = budgets.extract_if(.., |_, budget| Arc::strong_count(budget) == 1);
    let mut unused: Vec<_> = unused.map(|(name, budget)| (share(&budget), name, budget)).collect();
    unused.sort_unstable_by(|a, b| b.0.total_cmp(&a.0));
    unused.truncate(unused.len() / 2);
    budgets.extend(unused.into_iter().map(|(_, name, budget)| (name, budget)));
}

impl ObjectBudgets {
    pub(super) fn of(&self, quota: &Quota, key: &[u8], limit: u64) -> Arc<ObjectBudget> {
        let prefix = quota.budget(key).unwrap_or(&quota.prefix);
        let name = (Arc::from(quota.name.as_str()), Bytes::copy_from_slice(prefix));
        let mut budgets = self.0.lock();
        if budgets.len() >= BUDGETS_MAX && !budgets.contains_key(&name) {
            drop_emptiest(&mut budgets);
        }
        let budget = budgets.entry(name).or_insert_with(|| Arc::new(ObjectBudget::new(&quota.name, prefix, limit)));
        if budget.limit != limit {
            // The policy has changed the limit, so the budget is counted again.
            *budget = Arc::new(ObjectBudget::new(&quota.name, prefix, limit));
        }
        Arc::clone(budget)
    }

    /// Some budgets that are more than half full by a count that is older than `age`, the oldest first.
    pub(super) fn stale(&self, age: Duration, at_most: usize) -> Vec<Arc<ObjectBudget>> {
        let is_stale = |budget: &Arc<ObjectBudget>| {
            let LastCount { objects, at, .. } = (*budget.count.lock())?;
            (2 * objects > budget.limit && at.elapsed() > age).then(|| (at, Arc::clone(budget)))
        };
        let mut stale: Vec<_> = self.0.lock().values().filter_map(is_stale).collect();
        stale.sort_by_key(|(at, _)| *at);
        stale.into_iter().take(at_most).map(|(_, budget)| budget).collect()
    }

    /// Sets the budgets of a quota to 0, except those in `counted`.
    pub(super) fn empty_all_but(&self, quota: &Quota, counted: &HashSet<Bytes>) {
        let (budgets, first) = (self.0.lock(), (Arc::from(quota.name.as_str()), Bytes::new()));
        for ((_, prefix), budget) in budgets.range(first..).take_while(|((name, _), _)| **name == quota.name) {
            if !counted.contains(prefix) {
                budget.estimate(0);
            }
        }
    }

    /// The last counts of the budgets of these quotas.
    pub(super) fn usage<'q>(&self, quotas: impl Iterator<Item = &'q Quota>) -> Vec<BudgetUsage> {
        let quotas: HashMap<&str, &Quota> = quotas.map(|quota| (quota.name.as_str(), quota)).collect();
        let budgets = self.0.lock();
        let usage = budgets.iter().filter_map(|((quota, prefix), budget)| {
            let is_current =
                |own: &&&Quota| own.budget(prefix) == Some(prefix) && own.hard.objects == Some(budget.limit);
            let own = quotas.get(&**quota).filter(is_current)?;
            // A quota for each folder can have any number of budgets, and most become empty over time. Empty ones are
            // left out.
            let used = budget.known().filter(|used| *used > 0 || own.per.is_none())?;
            let prefix = prefix.escape_ascii().to_string();
            Some(BudgetUsage { quota: Arc::clone(quota), prefix, resource: "objects", used, hard: budget.limit })
        });
        usage.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fuller_budgets_and_those_in_use_are_kept() {
        let budget = |objects: u8| {
            let budget = Arc::new(ObjectBudget::new("q", &[objects], 10));
            budget.count(objects.into());
            (("q".into(), vec![objects].into()), budget)
        };
        let (name, in_use) = budget(0);
        let mut budgets = (1..=6).map(budget).chain([(name, Arc::clone(&in_use))]).collect();
        drop_emptiest(&mut budgets);
        let mut kept: Vec<_> = budgets.values().filter_map(|budget| budget.known()).collect();
        kept.sort_unstable();
        assert_eq!(kept, [0, 4, 5, 6]);
    }
}
