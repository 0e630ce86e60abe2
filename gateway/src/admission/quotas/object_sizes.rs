//! The limit for the size of one object, in front of an etcd.

use bytes::Bytes;
use forebay_policies::{
    Mode, Quota,
    quota::{Resource, is_termination},
};
use tokio::time::Instant;

use super::{
    QuotaLayer,
    counting::{EarlyAnswer, QuotaCaller, in_time},
    deadline::decision_deadline,
};
use crate::request::{admitted::AdmittedRequest, call::Handler};

/// An object that a write puts, although it is larger than a quota allows.
pub(super) struct OversizedPut<'a> {
    quota: &'a Quota,
    key: &'a Bytes,
    bytes: u64,
    bytes_max: u64,
}

impl<S: Handler> QuotaLayer<S> {
    pub(super) fn oversized_puts<'a>(&self, admitted: &'a AdmittedRequest) -> Vec<OversizedPut<'a>> {
        let Some(summary) = &admitted.summary else { return Vec::new() };
        let quotas = admitted.policy.policy.quotas.iter();
        let pairs = quotas.flat_map(|quota| summary.puts_by_key().map(move |(key, put)| (quota, key, put)));
        let oversized = pairs.filter_map(|(quota, key, put)| {
            let (bytes, bytes_max) = ((key.len() + put.value_bytes) as u64, quota.hard.object_bytes?);
            (bytes > bytes_max && key.starts_with(&quota.prefix) && !self.admission.0.upstream_quotas.holds(quota))
                .then_some(OversizedPut { quota, key, bytes, bytes_max })
        });
        oversized.collect()
    }

    /// Refuses the write, unless it makes none of these objects larger than it is. Otherwise nobody could update an
    /// object that is older than its quota.
    pub(super) async fn refuse_growth(
        &self,
        oversized: Vec<OversizedPut<'_>>,
        upstream: &QuotaCaller<'_, S>,
    ) -> Result<(), EarlyAnswer> {
        let now = Instant::now();
        let is_termination = !oversized.is_empty() && upstream.admitted.txn().is_some_and(|txn| is_termination(&txn));
        for OversizedPut { quota, key, bytes, bytes_max } in oversized {
            if quota.hard.for_write(is_termination).object_bytes >= Some(bytes) {
                continue;
            }
            let until = decision_deadline(quota.mode, now, upstream.deadline, self.upstream.round_trip());
            let is_allowed = (quota.allow_updates || is_termination)
                && match in_time(quota, until, upstream.stored_size(key)).await {
                    Ok(stored) => stored >= bytes,
                    Err(_) if quota.mode == Mode::Shadow => false,
                    Err(answer) => return Err(answer),
                };
            if !is_allowed {
                let budget = quota.budget(key).unwrap_or(&quota.prefix);
                self.exceeded(quota, &quota.exceeded(Resource::ObjectBytes, budget, 0, bytes_max, bytes))
                    .map_err(|refusal| Ok(refusal.response()))?;
            }
        }
        Ok(())
    }
}
