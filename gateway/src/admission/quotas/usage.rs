//! Counts the usage of quotas while no client writes: in the background, and when the operator asks.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    ops::ControlFlow,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use forebay_keyspace::Snapshot;
use forebay_policies::{Mode, Policy, Quota, prefix};
use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{RangeRequest, RangeResponse},
    key_after,
    methods::RANGE,
};
use futures::future::{join, join_all};
use tokio::{
    sync::Semaphore,
    time::{self, Instant},
};
use tonic::Status;

use super::{BudgetUsage, byte_quotas::own_byte_quotas, guard};
use crate::{
    admission::{Admission, AdmissionState},
    own_calls::{gateway_client::GatewayClient, identity::denial},
};

/// The time between two updates from the mirror while no client writes. It keeps the ledgers from falling far behind.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How old the count of a well-filled budget may get while no client writes, and how many are renewed at each update.
const GAUGE_AGE_MAX: Duration = Duration::from_secs(15);
const RECOUNTS_MAX: usize = 2;
/// How long the upstream may take to count.
const COUNT_MAX: Duration = Duration::from_secs(2);
/// Budgets of one quota that are counted at most.
const BUDGETS_MAX: usize = 1_000;
/// With more budgets, or more quotas, folders are counted in the mirror. For each one, the upstream would count all
/// keys after it.
const UPSTREAM_BUDGETS_MAX: usize = 20;
/// Quotas that are counted in the mirror at once. Each takes a thread, and a policy may have a thousand.
const COUNTING_THREADS_MAX: usize = 8;
/// The longest pause between two attempts at a first count.
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// A quota that has not been counted since its policy was loaded.
struct FirstCount {
    quota: Quota,
    due: Instant,
    /// The pause after the next failure. It doubles, because the upstream may be too busy to count.
    pause: Duration,
}

impl FirstCount {
    fn new(quota: Quota) -> FirstCount {
        FirstCount { quota, due: Instant::now(), pause: REFRESH_INTERVAL }
    }

    fn postponed(self) -> FirstCount {
        // Folders only wait for the mirror, which costs the upstream nothing.
        let pause_max = if self.quota.per.is_some() { GAUGE_AGE_MAX } else { PAUSE_MAX };
        FirstCount { due: Instant::now() + self.pause, pause: pause_max.min(self.pause * 2), ..self }
    }
}

/// Asks the upstream for the number of keys in a range.
async fn count_upstream(gateway_client: &GatewayClient, range: &KeyRange) -> Result<u64, Status> {
    let response: RangeResponse = gateway_client.unary(RANGE, &guard::count_of(range), COUNT_MAX).await?;
    Ok(response.count.cast_unsigned())
}

impl Admission {
    /// Keeps the usage current for as long as the future is polled. Without that, it would change only with a put, and
    /// an alert would not end after deletes.
    pub(super) async fn keep_counting(self) {
        let (mut last_policy, mut uncounted) = (Weak::new(), Vec::new());
        loop {
            time::sleep(REFRESH_INTERVAL).await;
            self.0.count_bytes();
            let is_own = |quota: &Quota| quota.hard.objects.is_some() && !self.0.upstream_quotas.holds(quota);
            let active_policy = self.0.active_policy.load_full();
            let counts_objects = active_policy.policy.quotas.iter().any(is_own);
            let Some(gateway_client) = self.0.gateway_client.get().filter(|_| counts_objects) else { continue };
            if !last_policy.ptr_eq(&Arc::downgrade(&active_policy)) {
                last_policy = Arc::downgrade(&active_policy);
                uncounted = active_policy.policy.quotas.iter().cloned().map(FirstCount::new).collect();
            }
            let is_due = |count: &mut FirstCount| count.due <= Instant::now() && is_own(&count.quota);
            for count in uncounted.extract_if(.., is_due).take(RECOUNTS_MAX).collect::<Vec<_>>() {
                if !self.0.count_first(gateway_client, &count.quota).await {
                    uncounted.push(count.postponed());
                }
            }
            for budget in self.0.budgets.stale(GAUGE_AGE_MAX, RECOUNTS_MAX) {
                match count_upstream(gateway_client, &budget.range()).await {
                    Ok(objects) => drop(budget.count(objects)),
                    Err(status) => budget.record_failed_recount(denial(status.message()).is_some()),
                }
            }
        }
    }

    /// The usage of every budget in the active policy. A budget that could not be counted in time shows its last known
    /// count, if it has one. The second value then says why.
    pub(crate) async fn usage(&self) -> (Vec<BudgetUsage>, Option<Status>) {
        let shared = &self.0;
        let active_policy = shared.active_policy.load_full();
        let mut failure = None;
        if let Some(gateway_client) = shared.gateway_client.get() {
            let own = active_policy.policy.quotas.iter().filter(|quota| !shared.upstream_quotas.holds(quota));
            let counts = own.map(|quota| shared.count_objects(gateway_client, quota));
            let refresh = shared.upstream_quotas.refresh_usage(gateway_client, &active_policy.policy);
            failure = match time::timeout(COUNT_MAX, join(join_all(counts), refresh)).await {
                Ok((counts, refresh)) => counts.into_iter().chain([refresh]).find_map(Result::err),
                Err(_) => Some(Error::Timeout.into()),
            };
        }
        shared.count_bytes();
        (shared.known_usage(&active_policy.policy), failure)
    }
}

impl AdmissionState {
    /// The usage of all budgets, as last counted. If two versions of a quota apply, the fuller one stands for both.
    pub(crate) fn known_usage(&self, policy: &Policy) -> Vec<BudgetUsage> {
        // The gateway's own count is outdated once the upstream has taken a quota over.
        let own = policy.quotas.iter().filter(|quota| !self.upstream_quotas.holds(quota));
        let rows = self
            .budgets
            .usage(own)
            .into_iter()
            .chain(self.byte_counts.usage())
            .filter(|budget| !self.upstream_quotas.is_leftover(&budget.quota))
            .chain(self.upstream_quotas.usage());
        let fill = |row: &BudgetUsage| row.used as f64 / row.hard.max(1) as f64;
        let (mut distinct, mut positions) = (Vec::new(), HashMap::new());
        for row in rows {
            let position =
                *positions.entry((row.quota.clone(), row.prefix.clone(), row.resource)).or_insert(distinct.len());
            match distinct.get_mut(position) {
                None => distinct.push(row),
                Some(other) if fill(&row) > fill(other) => *other = row,
                Some(_) => {}
            }
        }
        distinct
    }

    /// Counts the changes that the mirror has seen by now, under the active policy.
    fn count_bytes(&self) {
        let Some(mirror) = self.byte_counts.mirror() else { return };
        let active_policy = self.active_policy.load_full();
        for (mode, usage) in [(Mode::Enforce, &self.byte_counts.enforced), (Mode::Shadow, &self.byte_counts.shadowed)] {
            usage.lock().refresh(&mirror, own_byte_quotas(self, &active_policy, mode));
        }
    }

    /// Returns the folders of a quota with their numbers of objects, if the mirror has them.
    fn mirrored_folders(&self, quota: &Quota) -> Option<Vec<(Bytes, u64)>> {
        let whole = prefix::range(&quota.prefix);
        let mirror = self.byte_counts.mirror().filter(|mirror| mirror.reader().ranges().covers(&whole));
        quota.per.and(mirror)?.reader().view().evaluate(|snapshot| Ok(folders(snapshot, quota))).ok()
    }

    fn record_fullest(&self, quota: &Quota, limit: u64, mut folders: Vec<(Bytes, u64)>) {
        folders.sort_by_key(|(_, objects)| Reverse(*objects));
        for (folder, objects) in folders.iter().take(BUDGETS_MAX) {
            self.budgets.of(quota, folder, limit).estimate(*objects);
        }
        self.budgets.empty_all_but(quota, &folders.into_iter().map(|(folder, _)| folder).collect());
    }

    /// Counts a quota of a new policy, so that its alerts need no write after a restart. Folders are counted only in
    /// the mirror, because they are much work for the upstream. Returns false if it should be tried again.
    async fn count_first(self: &Arc<Self>, gateway_client: &GatewayClient, quota: &Quota) -> bool {
        let Some(limit) = quota.hard.objects else { return true };
        if quota.per.is_some() {
            return self.count_in_mirror(quota, limit, 0).await;
        }
        let budget = self.budgets.of(quota, &quota.prefix, limit);
        if budget.known().is_some() {
            return true;
        }
        let counted = count_upstream(gateway_client, &budget.range()).await;
        // A write may have asked for a newer count meanwhile.
        if let (Ok(objects), None) = (counted, budget.known()) {
            budget.estimate(objects);
        }
        budget.known().is_some()
    }

    /// Counts the folders of a quota in the mirror. Returns false, and records nothing, if the mirror lacks them or has
    /// fewer than `folders_min`.
    async fn count_in_mirror(self: &Arc<Self>, quota: &Quota, limit: u64, folders_min: usize) -> bool {
        static THREADS: Semaphore = Semaphore::const_new(COUNTING_THREADS_MAX);
        let (shared, quota, permit) = (self.clone(), quota.clone(), THREADS.acquire().await);
        let count = move || {
            let _permit = permit;
            let folders = shared.mirrored_folders(&quota).filter(|folders| folders.len() >= folders_min);
            folders.map(|folders| shared.record_fullest(&quota, limit, folders)).is_some()
        };
        // There may be as many folders as keys, which takes too long for a thread that serves clients.
        tokio::task::spawn_blocking(count).await.unwrap_or(false)
    }

    /// Counts the objects in each budget of a quota.
    ///
    /// The count in a range response covers all keys from the start of the range. So the difference between the counts
    /// of two ranges is the number of keys between their starts. Each range returns only its first key.
    async fn count_objects(self: &Arc<Self>, gateway_client: &GatewayClient, quota: &Quota) -> Result<(), Status> {
        let Some(limit) = quota.hard.objects else { return Ok(()) };
        let has_few_quotas = self.active_policy.load().policy.quotas.len() <= UPSTREAM_BUDGETS_MAX;
        let folders_min = if has_few_quotas { UPSTREAM_BUDGETS_MAX + 1 } else { 0 };
        if quota.per.is_some() && self.count_in_mirror(quota, limit, folders_min).await {
            return Ok(());
        }
        let (mut key, range_end) = guard::key_and_range_end(&prefix::range(&quota.prefix));
        let (mut revision, mut budget) = (0, None);
        let mut counted = HashSet::new();
        for _ in 0..BUDGETS_MAX {
            let range_end = range_end.clone();
            let request =
                RangeRequest { key, range_end, revision, limit: 1, keys_only: true, ..RangeRequest::default() };
            let answer: RangeResponse = gateway_client.unary(RANGE, &request, COUNT_MAX).await?;
            revision = answer.header.map_or(0, |header| header.revision);
            let left = answer.count.cast_unsigned();
            if quota.per.is_none() {
                self.budgets.of(quota, &quota.prefix, limit).count(left);
                return Ok(());
            }
            if let Some((budget, from)) = budget.take() {
                let prefix: Bytes = budget;
                self.budgets.of(quota, &prefix, limit).count(u64::saturating_sub(from, left));
                counted.insert(prefix);
            }
            let Some(first) = answer.kvs.first() else {
                self.budgets.empty_all_but(quota, &counted);
                return Ok(());
            };
            key = match quota.budget(&first.key) {
                Some(folder) if folder.len() > quota.prefix.len() => {
                    budget = Some((Bytes::copy_from_slice(folder), left));
                    match prefix::range(folder) {
                        KeyRange::Range(_, end) => end,
                        _ => return Ok(()),
                    }
                }
                // The key lies directly under the quota's prefix, in no folder.
                _ => key_after(&first.key),
            };
        }
        Ok(())
    }
}

/// Counts the objects in each folder of a quota, with one search for each.
fn folders(snapshot: &Snapshot<'_>, quota: &Quota) -> Vec<(Bytes, u64)> {
    let (mut key, range_end) = guard::key_and_range_end(&prefix::range(&quota.prefix));
    let mut folders = Vec::new();
    loop {
        let mut next = None;
        snapshot.scan(&KeyRange::new(key, range_end.clone()), snapshot.revision(), &mut |version| {
            next = quota
                .budget(version.key())
                .filter(|folder| folder.len() > quota.prefix.len())
                .map(Bytes::copy_from_slice);
            if next.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let Some(folder) = next else { return folders };
        let range = prefix::range(&folder);
        folders.push((folder, snapshot.count(&range, snapshot.revision()) as u64));
        let KeyRange::Range(_, end) = range else { return folders };
        key = end;
    }
}
