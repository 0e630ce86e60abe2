//! The usage of all budgets, including pending requests.
//!
//! A write is decided before it is carried out. Other writes may be carried out in between, in any order or not at all.
//! So a budget is charged with the maximum that it could reach: every stored object, and every object that a pending
//! request may write. A key that is in both groups counts once. So the quota is never exceeded, whatever happens to the
//! requests. When no request is pending, the charge is equal to the stored objects.
//!
//! | Key | Charge |
//! |---|---|
//! | stored | its object |
//! | put by pending requests | the largest of its object and theirs |
//! | stored, and deleted or made smaller by a pending request to make room | its object without that room |
//!
//! Only the request that makes such room may use it. Other requests can use free room only after the request was
//! carried out.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use super::{BudgetId, Objects, QuotaExceeded, Resource, Writes, prefix_index::PrefixIndex};
use crate::{Quota, policy::HardLimits, prefix};

/// The usage of a budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub objects: u64,
    /// The size of all keys and values, in their newest revisions.
    pub bytes: u64,
    /// The size of all keys and values, in all revisions that are not compacted.
    pub uncompacted_bytes: u64,
}

/// The reason why a write is not admitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuotaDenial {
    /// The write fits into the stored usage, but not if all pending requests are carried out. Ask again when one of
    /// them is done.
    Wait,
    /// The write does not fit.
    Refused(QuotaExceeded),
    /// A request with the same ID is pending.
    Repeated,
}

/// The usage of all budgets. It is updated with every change and every pending request.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    quotas: Vec<Quota>,
    index: PrefixIndex,
    budgets: BTreeMap<BudgetId, BudgetUsage>,
    /// The keys that pending requests write.
    keys: BTreeMap<Vec<u8>, PendingKey>,
    requests: BTreeMap<u64, PendingRequest>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct BudgetUsage {
    stored: Usage,
    /// The maximum that pending requests add.
    pending: UsageDelta,
}

/// A change of the usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct UsageDelta {
    objects: i64,
    bytes: i64,
    uncompacted_bytes: i64,
}

/// A key that pending requests write.
#[derive(Clone, Debug, Default)]
struct PendingKey {
    /// The size of the stored object, if there is one.
    stored: Option<u64>,
    /// The sizes of the objects that pending requests put.
    puts: Vec<u64>,
    /// The room that one request makes by deleting the object or making it smaller.
    room: Room,
    /// True if the put uses room that its request makes with other keys. No other request may put this key meanwhile,
    /// because the room exists only if that request is carried out.
    owned: bool,
}

/// Objects and bytes that a request frees with a key and uses for its other puts, by quota.
type Room = BTreeMap<usize, (i64, i64)>;

#[derive(Clone, Debug, Default)]
struct PendingRequest {
    puts: Vec<(Vec<u8>, u64)>,
    /// Keys that the request deletes or makes smaller to make room.
    rooms: Vec<Vec<u8>>,
}

impl PendingKey {
    /// The maximum that the key adds to the stored usage of its budget in a quota.
    fn pending(&self, quota: usize) -> UsageDelta {
        let stored = self.stored.map_or(0, signed);
        let (objects, bytes) = self.room.get(&quota).copied().unwrap_or_default();
        let (objects, bytes) = match &self.puts[..] {
            [] => (-objects.min(i64::from(self.stored.is_some())), -bytes.min(stored)),
            [put] => {
                let grown = signed(*put) - stored;
                (i64::from(self.stored.is_none()), grown.max(-bytes))
            }
            puts => {
                let largest = puts.iter().copied().map(signed).max().unwrap_or(0);
                (i64::from(self.stored.is_none()), (largest - stored).max(0))
            }
        };
        UsageDelta { objects, bytes, uncompacted_bytes: 0 }
    }
}

impl Ledger {
    /// Creates a ledger with empty budgets.
    pub fn new(quotas: Vec<Quota>) -> Ledger {
        Ledger { index: PrefixIndex::new(&quotas), quotas, ..Ledger::default() }
    }

    /// Returns true if this ledger counts the budgets of a quota, whatever its name and its limits.
    pub fn counts(&self, quota: &Quota) -> bool {
        self.quotas.iter().any(|own| own.has_budgets_of(quota))
    }

    /// Takes the stored usage of each quota that another ledger [counts](Ledger::counts).
    pub fn copy_usage(&mut self, from: &Ledger) {
        for (quota, spec) in self.quotas.iter().enumerate() {
            let Some(source) = from.quotas.iter().position(|other| other.has_budgets_of(spec)) else { continue };
            let first = |quota| BudgetId { quota, prefix: Vec::new() };
            for (id, budget) in from.budgets.range(first(source)..first(source + 1)) {
                if budget.stored != Usage::default() {
                    self.budgets.entry(BudgetId { quota, prefix: id.prefix.clone() }).or_default().stored =
                        budget.stored;
                }
            }
        }
    }

    /// The quotas of this ledger.
    pub fn quotas(&self) -> &[Quota] {
        &self.quotas
    }

    /// Records a put. `before` is the size of the replaced object, key and value.
    pub fn put(&mut self, key: &[u8], before: Option<u64>, size: u64) {
        self.change(key, Some(size), |stored| {
            stored.objects += u64::from(before.is_none());
            stored.bytes = (stored.bytes + size).saturating_sub(before.unwrap_or(0));
            stored.uncompacted_bytes += size;
        });
    }

    /// Records a deletion. `before` is the size of the object. The tombstone is also a revision, with the size of the
    /// key.
    pub fn delete(&mut self, key: &[u8], before: u64) {
        self.change(key, None, |stored| {
            stored.objects = stored.objects.saturating_sub(1);
            stored.bytes = stored.bytes.saturating_sub(before);
            stored.uncompacted_bytes += key.len() as u64;
        });
    }

    /// Records an existing revision that is not the newest of its key. `size` is the size of its object, or of the key
    /// for a tombstone.
    pub fn keep(&mut self, key: &[u8], size: u64) {
        self.each_budget(key, |budget| budget.stored.uncompacted_bytes += size);
    }

    /// Records that a revision was compacted.
    pub fn compact(&mut self, key: &[u8], size: u64) {
        self.each_budget(key, |budget| {
            budget.stored.uncompacted_bytes = budget.stored.uncompacted_bytes.saturating_sub(size);
        });
    }

    /// Decides if the writes of a request fit into the quotas. If so, they count until [`Ledger::done`] is called with
    /// the same ID.
    pub fn admit(&mut self, id: u64, writes: &Writes<'_>, objects: &impl Objects) -> Result<(), QuotaDenial> {
        if self.requests.contains_key(&id) {
            return Err(QuotaDenial::Repeated);
        }
        let mut puts = writes.revisions(objects);
        puts.retain(|(key, _)| self.is_about(key));
        let mut requested: BTreeMap<BudgetId, UsageDelta> = BTreeMap::new();
        let mut least = requested.clone();
        for (key, size) in &puts {
            let stored = objects.object(key);
            self.check_object(key, *size, stored, writes.is_termination)?;
            let before = self.keys.get(*key).cloned().unwrap_or(PendingKey { stored, ..PendingKey::default() });
            if before.owned {
                return Err(QuotaDenial::Wait);
            }
            let mut after = before.clone();
            after.puts.push(*size);
            // A revision that makes its object smaller is not counted, because a full budget is emptied by such
            // updates.
            let revision = if stored.is_none_or(|stored| *size >= stored) { signed(*size) } else { 0 };
            for id in self.budgets_of(key) {
                let (before, after) = (before.pending(id.quota), after.pending(id.quota));
                let requested = requested.entry(id.clone()).or_default();
                requested.objects += after.objects - before.objects;
                requested.bytes += after.bytes - before.bytes;
                requested.uncompacted_bytes += revision;
                let least = least.entry(id).or_default();
                least.objects += i64::from(stored.is_none());
                least.bytes += (signed(*size) - stored.map_or(0, signed)).max(0);
                least.uncompacted_bytes += revision;
            }
        }
        let mut room: BTreeMap<Vec<u8>, Room> = BTreeMap::new();
        for (id, requested) in &requested {
            let budget = self.budgets.get(id).copied().unwrap_or_default();
            let hard = self.quotas[id.quota].hard.for_write(writes.is_termination);
            let mut lacks = Shortfall::of(hard, budget.stored, budget.pending, *requested);
            if !lacks.is_none() && !lacks.uncompacted {
                // The objects of keys that pending requests write may change before this request is carried out.
                self.make_room(id, writes, objects, &|key| !self.keys.contains_key(key), &mut lacks, &mut room);
            }
            if lacks.is_none() {
                continue;
            }
            let quota = &self.quotas[id.quota];
            let mut alone = Shortfall::of(hard, budget.stored, UsageDelta::default(), least[id]);
            let waiting = !self.requests.is_empty();
            if waiting && !alone.is_none() && !alone.uncompacted {
                // If other requests no longer write the same keys, the room that this request makes may be enough.
                self.make_room(id, writes, objects, &|_| true, &mut alone, &mut BTreeMap::new());
            }
            let exceeded = |lacks: &Shortfall| lacks.exceeded(quota, id, budget.stored, *requested);
            return Err(match waiting && alone.is_none() {
                true => QuotaDenial::Wait,
                false => QuotaDenial::Refused(exceeded(if waiting { &alone } else { &lacks })),
            });
        }
        self.begin(id, &puts, room, objects);
        Ok(())
    }

    /// Ends an admitted request: it was carried out and its changes are recorded, or it will never be carried out.
    pub fn done(&mut self, id: u64) -> bool {
        let Some(request) = self.requests.remove(&id) else { return false };
        for (key, size) in request.puts {
            self.each_budget(&key, |budget| budget.pending.uncompacted_bytes -= signed(size));
            self.change_key(&key, |state| {
                let at =
                    state.puts.iter().position(|put| *put == size).expect("invariant: a put counts until it is done");
                state.puts.swap_remove(at);
                state.owned = false;
            });
        }
        for key in request.rooms {
            self.change_key(&key, |state| state.room.clear());
        }
        true
    }

    /// Drops all pending requests, because another process decides from now on, or because they can no longer be
    /// carried out.
    pub fn forget(&mut self) {
        self.requests.clear();
        self.keys.clear();
        self.budgets.retain(|_, budget| {
            budget.pending = UsageDelta::default();
            *budget != BudgetUsage::default()
        });
    }

    /// Takes over the pending requests of the previous ledger, as far as the quotas apply to their keys.
    ///
    /// The room that these requests make is not taken over. It becomes free when they are carried out.
    pub fn carry(&mut self, before: Ledger, objects: &impl Objects) {
        for (id, request) in before.requests {
            let puts = request.puts.iter().map(|(key, size)| (&key[..], *size));
            let puts: Vec<(&[u8], u64)> = puts.filter(|(key, _)| self.is_about(key)).collect();
            self.begin(id, &puts, BTreeMap::new(), objects);
        }
    }

    /// Returns true if a quota applies to the key.
    pub fn is_about(&self, key: &[u8]) -> bool {
        self.index.covers(key)
    }

    /// The stored usage of a budget.
    pub fn used(&self, id: &BudgetId) -> Usage {
        self.budgets.get(id).map_or_else(Usage::default, |budget| budget.stored)
    }

    /// All budgets with stored objects, in order.
    pub fn budgets(&self) -> impl Iterator<Item = (&BudgetId, &Usage)> {
        self.budgets.iter().map(|(id, budget)| (id, &budget.stored)).filter(|(_, stored)| **stored != Usage::default())
    }

    /// The `most` budgets that are closest to their limits, in the order of [`Ledger::budgets`]. Clients choose their
    /// prefixes, so there may be very many. The fullest budget of each quota is preferred, so that no quota is hidden.
    pub fn fullest(&self, most: usize) -> Vec<(&BudgetId, &Usage)> {
        let share = |(id, usage): &(&BudgetId, &Usage)| self.quotas()[id.quota].share_used(usage);
        let mut budgets: Vec<_> = self.budgets().collect();
        if budgets.len() > most {
            let by_quota = budgets.chunk_by(|(a, _), (b, _)| a.quota == b.quota);
            let tops = by_quota.filter_map(|budgets| budgets.iter().max_by(|a, b| share(a).total_cmp(&share(b))));
            let tops: BTreeSet<&BudgetId> = tops.map(|(id, _)| *id).collect();
            let rank = |budget: &(&BudgetId, &Usage)| if tops.contains(budget.0) { f64::MAX } else { share(budget) };
            budgets.select_nth_unstable_by(most, |a, b| rank(b).total_cmp(&rank(a)));
            budgets.truncate(most);
            budgets.sort_unstable_by_key(|(id, _)| *id);
        }
        budgets
    }

    /// Refuses an object above the limit for its size, and updates that a quota does not allow while it is exceeded.
    fn check_object(
        &self,
        key: &[u8],
        size: u64,
        stored: Option<u64>,
        is_termination: bool,
    ) -> Result<(), QuotaDenial> {
        let grown = stored.is_none_or(|stored| size > stored);
        for id in self.budgets_of(key) {
            let (quota, prefix) = (&self.quotas[id.quota], &id.prefix);
            if !grown && (quota.allow_updates || is_termination) {
                continue;
            }
            let is_too_large = quota.hard.for_write(is_termination).object_bytes.is_some_and(|hard| size > hard);
            if let Some(hard) = quota.hard.object_bytes.filter(|_| is_too_large) {
                let used = stored.unwrap_or(0);
                return Err(QuotaDenial::Refused(quota.exceeded(Resource::ObjectBytes, prefix, used, hard, size)));
            }
            let used = self.used(&id);
            if let Some((resource, used, hard)) = quota.first_exceeded(&used).filter(|_| !grown) {
                return Err(QuotaDenial::Refused(quota.exceeded(resource, prefix, used, hard, 0)));
            }
        }
        Ok(())
    }

    /// Searches for objects that the request itself deletes or makes smaller for certain, until they free enough room
    /// or there are no more. It uses only keys for which `is_free` is true.
    fn make_room(
        &self,
        id: &BudgetId,
        writes: &Writes<'_>,
        objects: &impl Objects,
        is_free: &dyn Fn(&[u8]) -> bool,
        lacks: &mut Shortfall,
        room: &mut BTreeMap<Vec<u8>, Room>,
    ) {
        if !writes.puts().all(|(key, _)| is_free(key)) {
            return;
        }
        // The prefix of a budget for keys with few segments also contains other budgets.
        let is_here = |key: &[u8]| self.quotas[id.quota].budget(key) == Some(&id.prefix[..]);
        for (key, size) in writes.puts().filter(|_| writes.is_certain()) {
            let shrunk = objects.object(key).map_or(0, |stored| signed(stored) - signed(size));
            if is_here(key) && shrunk.min(lacks.bytes) > 0 {
                let made = shrunk.min(lacks.bytes);
                room.entry(key.to_vec()).or_default().insert(id.quota, (0, made));
                lacks.bytes -= made;
            }
        }
        for range in writes.deletes() {
            objects.each(&prefix::within(&id.prefix, range), &mut |key, size| {
                // An object that the request itself puts remains.
                if is_here(key) && is_free(key) && !writes.puts_key(key) {
                    let made = (lacks.objects.clamp(0, 1), lacks.bytes.clamp(0, signed(size)));
                    room.entry(key.to_vec()).or_default().insert(id.quota, made);
                    lacks.objects -= made.0;
                    lacks.bytes -= made.1;
                }
                if lacks.is_none() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
        }
    }

    fn begin(&mut self, id: u64, puts: &[(&[u8], u64)], room: BTreeMap<Vec<u8>, Room>, objects: &impl Objects) {
        // Without quotas there is nothing to count, and no caller reports when requests are done.
        if self.quotas.is_empty() {
            return;
        }
        let mut request = PendingRequest::default();
        for (key, size) in puts {
            self.track(key, objects);
            self.each_budget(key, |budget| budget.pending.uncompacted_bytes += signed(*size));
            self.change_key(key, |state| {
                state.puts.push(*size);
                state.owned = !room.is_empty();
            });
            request.puts.push((key.to_vec(), *size));
        }
        for (key, room) in room {
            self.track(&key, objects);
            self.change_key(&key, |state| state.room = room);
            request.rooms.push(key);
        }
        self.requests.insert(id, request);
    }

    fn track(&mut self, key: &[u8], objects: &impl Objects) {
        if !self.keys.contains_key(key) {
            self.keys.insert(key.to_vec(), PendingKey { stored: objects.object(key), ..PendingKey::default() });
        }
    }

    /// Records a change of a stored object.
    fn change(&mut self, key: &[u8], now: Option<u64>, change: impl Fn(&mut Usage)) {
        self.each_budget(key, |budget| change(&mut budget.stored));
        if self.keys.contains_key(key) {
            self.change_key(key, |state| state.stored = now);
        }
    }

    /// Changes the state of a key with pending requests, and updates its budgets.
    fn change_key(&mut self, key: &[u8], change: impl FnOnce(&mut PendingKey)) {
        let state = self.keys.get_mut(key).expect("invariant: the keys of pending requests are known");
        let before = state.clone();
        change(state);
        let after = state.clone();
        if after.puts.is_empty() && after.room.is_empty() {
            self.keys.remove(key);
        }
        for id in self.budgets_of(key) {
            let (before, after) = (before.pending(id.quota), after.pending(id.quota));
            self.change_budget(id, |budget| {
                budget.pending.objects += after.objects - before.objects;
                budget.pending.bytes += after.bytes - before.bytes;
            });
        }
    }

    fn each_budget(&mut self, key: &[u8], change: impl Fn(&mut BudgetUsage)) {
        for id in self.budgets_of(key) {
            self.change_budget(id, &change);
        }
    }

    fn change_budget(&mut self, id: BudgetId, change: impl FnOnce(&mut BudgetUsage)) {
        let budget = self.budgets.entry(id.clone()).or_default();
        change(budget);
        if *budget == BudgetUsage::default() {
            self.budgets.remove(&id);
        }
    }

    /// The budgets that a key belongs to, in the order of their quotas.
    pub fn budgets_of(&self, key: &[u8]) -> impl Iterator<Item = BudgetId> + use<> {
        let ids = self.index.quotas_of(key).into_iter().filter_map(|quota| {
            let prefix = self.quotas[quota].budget(key)?.to_vec();
            Some(BudgetId { quota, prefix })
        });
        ids.collect::<smallvec::SmallVec<BudgetId, 2>>().into_iter()
    }
}

/// The missing room in a budget for a request. A value that is not positive means that nothing is missing.
struct Shortfall {
    objects: i64,
    bytes: i64,
    uncompacted: bool,
}

impl Shortfall {
    fn of(hard: HardLimits, stored: Usage, pending: UsageDelta, requested: UsageDelta) -> Shortfall {
        let over = |hard: Option<u64>, used: u64, pending: i64, requested: i64| match hard {
            // Only growth is refused. An existing excess is not the fault of this request.
            Some(hard) if requested > 0 => {
                (signed(used).saturating_add(pending).saturating_add(requested) - signed(hard)).min(requested)
            }
            _ => 0,
        };
        let uncompacted = over(
            hard.uncompacted_bytes,
            stored.uncompacted_bytes,
            pending.uncompacted_bytes,
            requested.uncompacted_bytes,
        );
        Shortfall {
            objects: over(hard.objects, stored.objects, pending.objects, requested.objects),
            bytes: over(hard.bytes, stored.bytes, pending.bytes, requested.bytes),
            uncompacted: uncompacted > 0,
        }
    }

    fn is_none(&self) -> bool {
        self.objects <= 0 && self.bytes <= 0 && !self.uncompacted
    }

    fn exceeded(&self, quota: &Quota, id: &BudgetId, stored: Usage, requested: UsageDelta) -> QuotaExceeded {
        let (resource, used, hard, requested) = if self.objects > 0 {
            (Resource::Objects, stored.objects, quota.hard.objects, requested.objects)
        } else if self.bytes > 0 {
            (Resource::Bytes, stored.bytes, quota.hard.bytes, requested.bytes)
        } else {
            (
                Resource::UncompactedBytes,
                stored.uncompacted_bytes,
                quota.hard.uncompacted_bytes,
                requested.uncompacted_bytes,
            )
        };
        quota.exceeded(resource, &id.prefix, used, hard.unwrap_or(0), requested.cast_unsigned())
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX / 4)
}

#[cfg(test)]
impl Ledger {
    pub(super) fn pending_entries(&self) -> usize {
        let pending = self.budgets.values().filter(|budget| budget.pending != UsageDelta::default()).count();
        self.keys.len() + self.requests.len() + pending
    }
}
