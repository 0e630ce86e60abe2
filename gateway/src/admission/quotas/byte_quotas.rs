//! Byte quotas in front of an etcd.
//!
//! An etcd can count objects, but not bytes. So the gateway counts bytes from the changes that its mirror sees, in the
//! same [`Ledger`] that our own members use. A write counts from its admission until the mirror has seen its outcome,
//! so writes through one gateway never exceed a budget. There is one exception: if a client gives up a write and the
//! upstream carries it out more than [`UNANSWERED_MAX`] later, the write is uncounted in between.
//!
//! Several gateways see each other's writes when these reach their mirrors, some milliseconds later. So a budget can be
//! exceeded by the writes that other gateways have under way at that moment, but not by more. Without a mirror, byte
//! quotas are not enforced, and the log says so.

use std::{
    collections::{BTreeSet, VecDeque},
    num::NonZeroU32,
    ops::ControlFlow,
    sync::{LazyLock, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use forebay_edge::{Meter, Response, grpc};
use forebay_keyspace::{Change, Snapshot, Version, View};
use forebay_policies::{
    Mode, Quota, prefix,
    quota::{self, BudgetId, Ledger, Objects, QuotaDenial, QuotaExceeded, Writes},
};
use forebay_proto::{Error, KeyRange};
use governor::{DefaultDirectRateLimiter, RateLimiter};
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::time::{self, Instant};
use tonic::Code;

use super::{BudgetUsage, QuotaLayer, superseded::SupersededBytes, undecided};
use crate::{
    admission::{Admission, AdmissionState, flowcontrol::active_policy::ActivePolicy, refusal::Refusal, wait_limit},
    mirror::{FilledMirror, FilledMirrorId, MirrorView},
    request::{admitted::AdmittedRequest, call::CallFailure, response_reader},
};

/// How long a write without a response counts. If the upstream carries it out later, it is uncounted for a while. With
/// a larger value, a client without permission to write could block other writes by giving up its requests.
const UNANSWERED_MAX: Duration = Duration::from_secs(1);
/// The time between two checks if the writes under way have left enough room.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The time between two updates from the mirror while no client writes. It keeps the ledgers from falling far behind.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Limits warnings about quotas that are not enforced.
static WARNINGS: LazyLock<DefaultDirectRateLimiter> =
    LazyLock::new(|| RateLimiter::direct(governor::Quota::per_minute(NonZeroU32::MIN)));

/// The bytes in each budget.
#[derive(Default)]
pub(in crate::admission) struct ByteQuotas {
    enforced: Mutex<MirroredUsage>,
    /// Usage of quotas in Shadow mode, which only count what they would refuse.
    shadowed: Mutex<MirroredUsage>,
    /// The mirror whose bytes are counted, if there is one.
    mirror_view: OnceLock<MirrorView>,
}

/// The bytes under some quotas, as seen in the mirror.
#[derive(Default)]
struct MirroredUsage {
    quotas: Vec<Quota>,
    /// The mirror that was counted. `revision` is the last revision that is included.
    mirror: FilledMirrorId,
    revision: i64,
    ledger: Ledger,
    superseded: SupersededBytes,
    /// Writes with a response: the revision at which the mirror shows the write, and the write's ID.
    answered: BTreeSet<(i64, u64)>,
    /// Writes without a response: the time at which the write stops counting, and the write's ID.
    unanswered: VecDeque<(Instant, u64)>,
    last_id: u64,
}

/// An admitted write. It counts until the mirror has seen its outcome.
pub(super) struct PendingWrite {
    admission: Admission,
    id: u64,
    /// The revision in the response, or 0 if the write was refused. `None` while this is unknown.
    revision: Option<i64>,
}

/// The policy's byte quotas in this mode that the gateway enforces, not the upstream.
fn own_byte_quotas<'p>(
    shared: &'p AdmissionState,
    active_policy: &'p ActivePolicy,
    mode: Mode,
) -> impl Iterator<Item = &'p Quota> + Clone {
    let quotas = active_policy.policy.quotas.iter().filter(move |quota| quota.mode == mode && counts_bytes(quota));
    quotas.filter(|quota| !shared.upstream_quotas.holds(quota))
}

fn counts_bytes(quota: &Quota) -> bool {
    quota.hard.bytes.is_some() || quota.hard.uncompacted_bytes.is_some()
}

/// Updates the byte counts from the mirror for as long as the future is polled.
pub(super) async fn follow(Admission(shared): Admission) {
    loop {
        time::sleep(REFRESH_INTERVAL).await;
        shared.byte_quotas.refresh(&shared);
    }
}

impl<S> QuotaLayer<S> {
    /// Admits a write if its bytes fit. Returns `None` if the gateway enforces no byte quota for its keys.
    pub(super) async fn reserve_bytes(
        &self,
        admitted: &AdmittedRequest,
        headers: &HeaderMap,
        deadline: Option<Instant>,
    ) -> Result<Option<PendingWrite>, Refusal> {
        let Some(summary) = &admitted.summary else { return Ok(None) };
        let puts = summary.puts.iter().filter_map(|put| match &summary.keys[put.key] {
            KeyRange::Key(key) => Some((&key[..], (key.len() + put.value_bytes) as u64)),
            _ => None,
        });
        let concerns = |quota: &&Quota| puts.clone().any(|(key, _)| key.starts_with(&quota.prefix));
        let Admission(shared) = &self.admission;
        let active_policy = shared.active_policy.load_full();
        let mut concerned = active_policy.policy.quotas.iter().filter(|quota| counts_bytes(quota)).filter(concerns);
        if concerned.all(|quota| shared.upstream_quotas.holds(quota)) {
            return Ok(None);
        }
        let writes = Writes::of_puts(puts.clone());
        let shadowed = own_byte_quotas(shared, &active_policy, Mode::Shadow);
        if let Some(mirror) = self.mirror_view.as_ref().and_then(MirrorView::filled)
            && shadowed.clone().any(|quota| concerns(&quota))
            && let Some(exceeded) = shared.byte_quotas.shadowed.lock().would_exceed(&mirror, shadowed, &writes)
        {
            self.byte_quota_exceeded(&active_policy, &exceeded)?;
        }
        let now = Instant::now();
        let until = now + wait_limit(now, deadline);
        let mut is_fresh = false;
        loop {
            // Uses the policy that is active now. If writes used different policies, the ledger would have to be
            // counted anew for each.
            let active_policy = shared.active_policy.load_full();
            let quotas = own_byte_quotas(shared, &active_policy, Mode::Enforce);
            let Some(quota) = quotas.clone().find(concerns) else { return Ok(None) };
            let Some((mirror_view, mirror)) = self.counting_mirror(quota, until).await? else { return Ok(None) };
            let verdict = shared.byte_quotas.enforced.lock().admit(&mirror, quotas, &writes);
            match verdict {
                Ok(id) => return Ok(Some(PendingWrite { admission: self.admission.clone(), id, revision: None })),
                // Deletes that the mirror has not seen yet may have made room, so the mirror catches up first.
                Err(QuotaDenial::Refused(_)) if !is_fresh => {
                    is_fresh = time::timeout_at(until, mirror_view.catch_up(&mirror, headers)).await.unwrap_or(false);
                    if !is_fresh {
                        return Err(undecided(quota, "the mirror, which counts its bytes, is behind"));
                    }
                }
                Err(QuotaDenial::Refused(exceeded)) => self.byte_quota_exceeded(&active_policy, &exceeded)?,
                Err(QuotaDenial::Wait) if Instant::now() < until => time::sleep(RECHECK_INTERVAL).await,
                Err(QuotaDenial::Wait) => {
                    return Err(undecided(quota, "writes that are on their way may use it up"));
                }
                Err(QuotaDenial::Repeated) => unreachable!("no id is given twice"),
            }
        }
    }

    fn byte_quota_exceeded(&self, active_policy: &ActivePolicy, exceeded: &QuotaExceeded) -> Result<(), Refusal> {
        let mut quotas = active_policy.policy.quotas.iter();
        let quota = quotas.find(|quota| quota.name == exceeded.quota).expect("invariant: it is of this policy");
        self.exceeded(quota, exceeded)
    }

    /// The mirror that counts the bytes of a quota. Waits while the mirror is being filled. Returns `None` if there is
    /// no mirror with the quota's keys; the quota is not enforced then.
    async fn counting_mirror(
        &self,
        quota: &Quota,
        until: Instant,
    ) -> Result<Option<(&MirrorView, FilledMirror)>, Refusal> {
        if let Some(mirror_view) = &self.mirror_view {
            match mirror_view.filled_within(until.saturating_duration_since(Instant::now())).await {
                Some(mirror) if mirror.reader().ranges().covers(&prefix::range(&quota.prefix)) => {
                    return Ok(Some((mirror_view, mirror)));
                }
                None if mirror_view.expects_a_mirror() => {
                    return Err(undecided(quota, "the mirror, which counts its bytes, is being filled"));
                }
                _ => {}
            }
        }
        if WARNINGS.check().is_ok() {
            tracing::warn!(quota = quota.name, "the quota's bytes are not enforced, because its keys are not mirrored");
        }
        Ok(None)
    }
}

impl ByteQuotas {
    /// Sets the mirror whose bytes are counted.
    pub(super) fn watch(&self, mirror_view: MirrorView) {
        let _ = self.mirror_view.set(mirror_view);
    }

    /// Returns the mirror if it is filled.
    pub(super) fn mirror(&self) -> Option<FilledMirror> {
        self.mirror_view.get().and_then(MirrorView::filled)
    }

    /// Counts the changes that the mirror has seen by now, under the active policy.
    pub(super) fn refresh(&self, shared: &AdmissionState) {
        let Some(mirror) = self.mirror_view.get().and_then(MirrorView::filled) else { return };
        let active_policy = shared.active_policy.load_full();
        for (mode, counted) in [(Mode::Enforce, &self.enforced), (Mode::Shadow, &self.shadowed)] {
            let (quotas, mut counted) = (own_byte_quotas(shared, &active_policy, mode), counted.lock());
            if !counted.quotas.is_empty() || quotas.clone().next().is_some() {
                // An error means that the mirror's window has moved on. The next call counts the rest.
                let _ = counted.follow(&mirror, &mirror.reader().view(), quotas);
            }
        }
    }

    /// The usage of each budget, for the operator.
    pub(in crate::admission) fn usage(&self) -> Vec<BudgetUsage> {
        [&self.enforced, &self.shadowed].into_iter().flat_map(|counted| counted.lock().usage()).collect()
    }
}

impl MirroredUsage {
    fn usage(&self) -> Vec<BudgetUsage> {
        // A quota with a single budget is listed even if the budget is empty.
        let whole = self.ledger.quotas().iter().enumerate().filter(|(_, quota)| quota.per.is_none());
        let whole = whole.map(|(at, quota)| BudgetId { quota: at, prefix: quota.prefix.to_vec() });
        let empty = whole.filter(|id| self.ledger.used(id) == quota::Usage::default());
        let empty = empty.map(|id| (id, quota::Usage::default()));
        let budgets = self.ledger.budgets().map(|(id, usage)| (id.clone(), *usage)).chain(empty);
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
    fn would_exceed<'q>(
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
    fn admit<'q>(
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
                    self.mirror = FilledMirrorId::default();
                }
            }
        }
    }

    /// Counts the changes up to the revision of `view`, and ends the writes that are done by then.
    fn follow<'q>(
        &mut self,
        mirror: &FilledMirror,
        view: &View,
        quotas: impl Iterator<Item = &'q Quota> + Clone,
    ) -> Result<(), Error> {
        let is_same = mirror.is(&self.mirror) && self.quotas.iter().eq(quotas.clone());
        let changes = is_same.then(|| mirror.reader().changes(self.revision + 1, view.revision())).flatten();
        match changes {
            Some(changes) => changes.iter().for_each(|change| self.observe(change)),
            None => self.count(mirror, view, quotas.cloned().collect())?,
        }
        self.revision = view.revision();
        for (budget, bytes) in self.superseded.compact(mirror.reader().compacted_revision()) {
            self.ledger.compact(&budget, bytes);
        }
        while self.answered.first().is_some_and(|(revision, _)| *revision <= self.revision) {
            let (_, id) = self.answered.pop_first().expect("one was just looked at");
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
        let budgets = self.quotas.iter().filter_map(|quota| quota.budget(version.key()));
        // The budgets that contain this budget's prefix are the budgets of the key, so the longest one is enough.
        if let Some(longest) = budgets.max_by_key(|budget| budget.len()) {
            let tombstone = if version.is_tombstone() { version.size() } else { 0 };
            self.superseded.add(version.mod_revision(), longest, before.unwrap_or(0) + tombstone);
        }
    }

    /// Counts everything anew. Versions that were superseded before the mirror's window began are unknown and not
    /// counted.
    fn count(&mut self, mirror: &FilledMirror, view: &View, quotas: Vec<Quota>) -> Result<(), Error> {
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
        self.unanswered.extend(std::mem::take(&mut self.answered).into_iter().map(|(_, id)| (until, id)));
        let past = mirror.reader().changes(mirror.reader().floor() + 1, view.revision()).unwrap_or_default();
        (self.quotas, self.ledger) = (quotas, ledger);
        (self.mirror, self.superseded) = (mirror.id(), SupersededBytes::default());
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

impl PendingWrite {
    /// Reads from the response when the write is done.
    pub(super) fn answered(mut self, answer: Result<Box<Response>, CallFailure>) -> Result<Box<Response>, CallFailure> {
        let was_refused = match &answer {
            Ok(response) => match grpc::code(response.headers()) {
                Some(code) => !may_have_happened(code),
                None => return answer.map(|response| response.map(|body| body.metered(self)).into()),
            },
            Err(failure) => {
                matches!(failure, CallFailure::Refused(_) | CallFailure::Unreachable | CallFailure::Draining)
            }
        };
        if was_refused {
            self.revision = Some(0);
        }
        answer
    }
}

/// Returns true if the upstream may have carried out a write, or may still do so, after it responded with this code.
fn may_have_happened(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown | Code::Internal)
}

impl Meter for PendingWrite {
    fn data(&mut self, data: &Bytes) {
        self.revision = self.revision.or_else(|| response_reader::header(data).map(|header| header.revision));
    }

    fn trailers(&mut self, _: &HeaderMap) {}
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        let mut counted = self.admission.0.byte_quotas.enforced.lock();
        match self.revision {
            Some(revision) => _ = counted.answered.insert((revision, self.id)),
            None => counted.unanswered.push_back((Instant::now() + UNANSWERED_MAX, self.id)),
        }
    }
}
