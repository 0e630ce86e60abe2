//! Counts the usage of quotas while no client writes: in the background, and when the operator asks.

use std::{collections::HashSet, time::Duration};

use bytes::Bytes;
use forebay_policies::{Mode, Policy, Quota, prefix};
use forebay_proto::{
    KeyRange,
    etcdserverpb::{RangeRequest, RangeResponse},
    methods::RANGE,
};
use tokio::time;
use tonic::Status;

use super::{BudgetUsage, byte_quotas::own_byte_quotas, guard};
use crate::{
    admission::{Admission, AdmissionState},
    own_calls::gateway_client::GatewayClient,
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

impl Admission {
    /// Keeps the usage current for as long as the future is polled. Without that, it would change only with a put, and
    /// an alert would not end after deletes.
    pub(super) async fn keep_counting(self) {
        loop {
            time::sleep(REFRESH_INTERVAL).await;
            self.0.count_bytes();
            let is_own = |quota: &Quota| quota.hard.objects.is_some() && !self.0.upstream_quotas.holds(quota);
            let counts_objects = self.0.active_policy.load().policy.quotas.iter().any(is_own);
            let Some(gateway_client) = self.0.gateway_client.get().filter(|_| counts_objects) else { continue };
            for budget in self.0.budgets.stale(GAUGE_AGE_MAX, RECOUNTS_MAX) {
                let request = guard::count_of(&budget.range());
                // If the gateway may not count, the last count stays, and is tried again later.
                let counted = gateway_client.unary::<RangeResponse>(RANGE, &request, COUNT_MAX).await;
                budget
                    .count(counted.map_or_else(|_| budget.known().unwrap_or(0), |answer| answer.count.cast_unsigned()));
            }
        }
    }

    /// The usage of every budget in the active policy. A budget that could not be counted in time shows its last known
    /// count.
    pub(crate) async fn usage(&self) -> Vec<BudgetUsage> {
        let shared = &*self.0;
        let active_policy = shared.active_policy.load_full();
        if let Some(gateway_client) = shared.gateway_client.get() {
            let counting = async {
                for quota in active_policy.policy.quotas.iter().filter(|quota| !shared.upstream_quotas.holds(quota)) {
                    // If the gateway may not read the quota's keys, the last known count is shown.
                    let _ = shared.count_objects(gateway_client, quota).await;
                }
            };
            let _ = time::timeout(COUNT_MAX, counting).await;
        }
        shared.count_bytes();
        shared.known_usage(&active_policy.policy)
    }
}

impl AdmissionState {
    /// The usage of all budgets, as last counted.
    pub(crate) fn known_usage(&self, policy: &Policy) -> Vec<BudgetUsage> {
        self.budgets
            .usage(policy)
            .into_iter()
            .chain(self.byte_counts.usage())
            .chain(self.upstream_quotas.usage())
            .collect()
    }

    /// Counts the changes that the mirror has seen by now, under the active policy.
    fn count_bytes(&self) {
        let Some(mirror) = self.byte_counts.mirror() else { return };
        let active_policy = self.active_policy.load_full();
        for (mode, usage) in [(Mode::Enforce, &self.byte_counts.enforced), (Mode::Shadow, &self.byte_counts.shadowed)] {
            usage.lock().refresh(&mirror, own_byte_quotas(self, &active_policy, mode));
        }
    }

    /// Counts the objects in each budget of a quota.
    ///
    /// The count in a range response covers all keys from the start of the range. So the difference between the counts
    /// of two ranges is the number of keys between their starts. Each range returns only its first key.
    async fn count_objects(&self, gateway_client: &GatewayClient, quota: &Quota) -> Result<(), Status> {
        let Some(limit) = quota.hard.objects else { return Ok(()) };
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
                _ => [&first.key[..], b"\0"].concat().into(),
            };
        }
        Ok(())
    }
}
