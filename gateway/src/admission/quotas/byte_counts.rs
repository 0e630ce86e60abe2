//! Counts the bytes in each budget, from the changes that the mirror sees and the writes that are under way.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, VecDeque},
    ops::ControlFlow,
    sync::OnceLock,
    time::Duration,
};

use forebay_keyspace::{Change, Snapshot, Version, View};
use forebay_policies::{
    Quota, prefix,
    quota::{self, BudgetId, Ledger, Objects, QuotaDenial, QuotaExceeded, Writes},
};
use forebay_proto::{Error, KeyRange};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::{budget::BudgetUsage, superseded::SupersededBytes};
use crate::mirror::{FilledMirror, FilledMirrorId, MirrorView};

/// How long a write without a response counts. If the upstream carries it out later, it is uncounted for a while. With
/// a larger value, a client without permission to write could block other writes by giving up its requests.
const UNANSWERED_MAX: Duration = Duration::from_secs(1);

/// The most budgets that the operator sees of the quotas in one mode.
const BUDGETS_SHOWN: usize = 10_000;

/// The bytes in each budget.
#[derive(Default)]
pub(in crate::admission) struct ByteCounts {
    pub(super) enforced: Mutex<MirroredUsage>,
    /// Usage of quotas in Shadow mode, which only count what they would refuse.
    pub(super) shadowed: Mutex<MirroredUsage>,
    /// The mirror whose bytes are counted, if there is one.
    mirror_view: OnceLock<MirrorView>,
}

/// The bytes under some quotas, as seen in the mirror.
#[derive(Default)]
pub(super) struct MirroredUsage {
    quotas: Vec<Quota>,
    /// The mirror that was counted. `revision` is the last revision that is included.
    mirror: FilledMirrorId,
    revision: i64,
    needs_recount: bool,
    ledger: Ledger,
    superseded: SupersededBytes,
    /// Writes with a response: the revision at which the mirror shows the write, and the write's ID.
    answered: BinaryHeap<Reverse<(i64, u64)>>,
    /// Writes without a response: the time at which the write stops counting, and the write's ID.
    unanswered: VecDeque<(Instant, u64)>,
    last_id: u64,
}

impl ByteCounts {
    /// Sets the mirror whose bytes are counted.
    pub(super) fn watch(&self, mirror_view: MirrorView) {
        let _ = self.mirror_view.set(mirror_view);
    }

    /// Returns the mirror if it is filled.
    pub(in crate::admission) fn mirror(&self) -> Option<FilledMirror> {
        self.mirror_view.get().and_then(MirrorView::filled)
    }

    /// Returns true if a mirror has the keys of this quota, or one is being filled.
    pub(super) fn can_count(&self, quota: &Quota) -> bool {
        match self.mirror() {
            Some(mirror) => mirror.reader().ranges().covers(&prefix::range(&quota.prefix)),
            None => self.expects_a_mirror(),
        }
    }

    fn expects_a_mirror(&self) -> bool {
        self.mirror_view.get().is_some_and(MirrorView::expects_a_mirror)
    }

    /// The usage of the fullest budgets, for the operator.
    pub(in crate::admission) fn usage(&self) -> Vec<BudgetUsage> {
        // The counts of a mirror that was given up are outdated.
        if self.mirror().is_none() && !self.expects_a_mirror() {
            return Vec::new();
        }
        [&self.enforced, &self.shadowed].into_iter().flat_map(|counted| counted.lock().usage()).collect()
    }
}

impl MirroredUsage {
    fn usage(&self) -> Vec<BudgetUsage> {
        // A quota with a single budget is always listed, even if the budget is empty.
        let whole = self.ledger.quotas().iter().enumerate().filter(|(_, quota)| quota.per.is_none());
        let whole = whole.map(|(at, quota)| BudgetId { quota: at, prefix: quota.prefix.to_vec() });
        let fullest = self.ledger.fullest(BUDGETS_SHOWN);
        let missing = whole.filter(|id| fullest.binary_search_by_key(&id, |(listed, _)| listed).is_err());
        let missing = missing.map(|id| (self.ledger.used(&id), id)).map(|(usage, id)| (id, usage));
        let budgets = fullest.iter().map(|&(id, usage)| (id.clone(), *usage)).chain(missing);
        let usage = budgets.flat_map(|(BudgetId { quota, prefix }, usage)| {
            let Quota { name, hard, .. } = &self.ledger.quotas()[quota];
            let row = |resource, used, hard: Option<u64>| {
                let prefix = prefix.escape_ascii().to_string();
                Some(BudgetUsage { quota: name.as_str().into(), prefix, resource, used, hard: hard? })
            };
            let uncompacted = row("uncompactedBytes", usage.uncompacted_bytes, hard.uncompacted_bytes);
            [row("bytes", usage.bytes, hard.bytes), uncompacted].into_iter().flatten()
        });
        usage.collect()
    }

    /// The reason why a write would be refused, if it would be.
    pub(super) fn would_exceed<'q>(
        &mut self,
        mirror: &FilledMirror,
        quotas: impl Iterator<Item = &'q Quota> + Clone,
        writes: &Writes<'_>,
    ) -> Option<QuotaExceeded> {
        match self.admit(mirror, quotas, writes) {
            Ok(id) => {
                self.ledger.done(id);
                None
            }
            Err(QuotaDenial::Refused(exceeded)) => Some(exceeded),
            Err(QuotaDenial::Wait | QuotaDenial::Repeated) => unreachable!("nothing is on its way"),
        }
    }

    /// Decides about a write. An admitted write gets an ID, under which it counts until it is done.
    pub(super) fn admit<'q>(
        &mut self,
        mirror: &FilledMirror,
        quotas: impl Iterator<Item = &'q Quota> + Clone,
        writes: &Writes<'_>,
    ) -> Result<u64, QuotaDenial> {
        self.last_id += 1;
        let id = self.last_id;
        loop {
            let view = mirror.reader().view();
            let verdict = self.follow(mirror, &view, quotas.clone()).and_then(|()| {
                view.evaluate(|snapshot| Ok(self.ledger.admit(id, writes, &MirroredObjects(snapshot)).map(|()| id)))
            });
            match verdict {
                Ok(verdict) => return verdict,
                // The mirror's window has moved on in the meantime, so everything is counted anew.
                Err(_) => {
                    self.ledger.done(id);
                    self.needs_recount = true;
                }
            }
        }
    }

    /// Lets a write count until the mirror reaches `revision`, or for [`UNANSWERED_MAX`] if its outcome is unknown.
    pub(super) fn end_write(&mut self, id: u64, revision: Option<i64>) {
        match revision {
            Some(revision) => self.answered.push(Reverse((revision, id))),
            None => self.unanswered.push_back((Instant::now() + UNANSWERED_MAX, id)),
        }
    }

    /// Counts the changes that the mirror has seen by now.
    pub(super) fn refresh<'q>(&mut self, mirror: &FilledMirror, quotas: impl Iterator<Item = &'q Quota> + Clone) {
        if !self.quotas.is_empty() || quotas.clone().next().is_some() {
            // An error means that the mirror's window has moved on. The next call counts the rest.
            let _ = self.follow(mirror, &mirror.reader().view(), quotas);
        }
    }

    /// Counts the changes up to the revision of `view`, and ends the writes that are done by then. Leaves out the
    /// quotas whose keys are not all mirrored.
    fn follow<'q>(
        &mut self,
        mirror: &FilledMirror,
        view: &View,
        quotas: impl Iterator<Item = &'q Quota> + Clone,
    ) -> Result<(), Error> {
        let ranges = mirror.reader().ranges();
        let quotas = quotas.filter(|quota| ranges.is_all() || ranges.covers(&prefix::range(&quota.prefix)));
        let is_same = mirror.is(&self.mirror) && self.quotas.iter().eq(quotas.clone());
        let changes = (is_same && !self.needs_recount)
            .then(|| mirror.reader().changes(self.revision + 1, view.revision()))
            .flatten();
        match changes {
            Some(changes) => changes.iter().for_each(|change| self.observe(change)),
            None => self.count(mirror, view, quotas.cloned().collect(), is_same)?,
        }
        self.revision = view.revision();
        self.superseded
            .compact(mirror.reader().compacted_revision(), |budget, bytes| self.ledger.compact(budget, bytes));
        while let Some(&Reverse((revision, id))) = self.answered.peek()
            && revision <= self.revision
        {
            self.answered.pop();
            self.ledger.done(id);
        }
        while let Some((_, id)) = self.unanswered.pop_front_if(|(until, _)| *until <= Instant::now()) {
            self.ledger.done(id);
        }
        Ok(())
    }

    fn observe(&mut self, Change { version, prev }: &Change) {
        let before = prev.as_ref().map(Version::size);
        match version.is_tombstone() {
            true => self.ledger.delete(version.key(), before.unwrap_or(0)),
            false => self.ledger.put(version.key(), before, version.size()),
        }
        self.supersede(version, before);
    }

    /// Records the bytes that the upstream frees when it compacts the revision of a change.
    fn supersede(&mut self, version: &Version, before: Option<u64>) {
        let tombstone = if version.is_tombstone() { version.size() } else { 0 };
        let bytes = before.unwrap_or(0) + tombstone;
        let budgets: SmallVec<BudgetId, 2> = self.ledger.budgets_of(version.key()).collect();
        let is_limited = budgets.iter().any(|id| self.ledger.quotas()[id.quota].hard.uncompacted_bytes.is_some());
        // The budgets that contain this budget's prefix are the budgets of the key, so the longest one is enough.
        match budgets.into_iter().map(|id| id.prefix).max_by_key(Vec::len) {
            Some(longest) if is_limited => self.superseded.add(version.mod_revision(), longest, bytes),
            // No limit needs the history, so it takes no memory.
            Some(_) => self.ledger.compact(version.key(), bytes),
            None => {}
        }
    }

    /// Counts everything anew. Versions that were superseded before the mirror's window began are unknown, unless the
    /// count before has seen them and `is_continued` is set.
    fn count(
        &mut self,
        mirror: &FilledMirror,
        view: &View,
        quotas: Vec<Quota>,
        is_continued: bool,
    ) -> Result<(), Error> {
        let bytes = quotas.iter().cloned().map(|mut quota| {
            // The upstream counts objects.
            (quota.hard.objects, quota.hard.object_bytes) = (None, None);
            quota
        });
        let mut ledger = Ledger::new(bytes.collect());
        view.evaluate(|snapshot| {
            for range in quota::ranges(ledger.quotas()) {
                snapshot.scan(&range, view.revision(), &mut |version| {
                    ledger.put(version.key(), None, version.size());
                    ControlFlow::Continue(())
                });
            }
            Ok(())
        })?;
        let before = std::mem::take(&mut self.ledger);
        // If the mirror's window moves on during this, writes that are already stored count twice until they are done.
        let _ = view.evaluate(|snapshot| {
            ledger.carry(before, &MirroredObjects(snapshot));
            Ok(())
        });
        // The upstream may have been restored to an older state, and take long to reach these revisions again. So the
        // writes stop counting after a fixed time.
        let until = Instant::now() + UNANSWERED_MAX;
        self.unanswered.extend(std::mem::take(&mut self.answered).into_iter().map(|Reverse((_, id))| (until, id)));
        if !is_continued {
            self.superseded = SupersededBytes::default();
        }
        self.superseded.budgets().for_each(|(budget, bytes)| ledger.keep(budget, bytes));
        let first = mirror.reader().floor().max(if is_continued { self.revision } else { 0 }) + 1;
        let past = mirror.reader().changes(first, view.revision()).unwrap_or_default();
        (self.quotas, self.ledger, self.mirror, self.needs_recount) = (quotas, ledger, mirror.id(), false);
        for Change { version, prev } in &past {
            let tombstone = Some(version).filter(|version| version.is_tombstone());
            prev.iter().chain(tombstone).for_each(|version| self.ledger.keep(version.key(), version.size()));
            self.supersede(version, prev.as_ref().map(Version::size));
        }
        Ok(())
    }
}

/// The objects in the mirror.
struct MirroredObjects<'s>(&'s Snapshot<'s>);

impl Objects for MirroredObjects<'_> {
    fn object(&self, key: &[u8]) -> Option<u64> {
        self.0.get(key, self.0.revision()).as_ref().map(Version::size)
    }

    fn each(&self, range: &KeyRange, visit: &mut dyn FnMut(&[u8], u64) -> ControlFlow<()>) {
        self.0.scan(range, self.0.revision(), &mut |version| visit(version.key(), version.size()));
    }
}
