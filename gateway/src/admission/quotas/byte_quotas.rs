//! Admits writes under byte quotas in front of an etcd. `byte_counts` does the counting.
//!
//! An etcd can count objects, but not bytes. So the gateway counts bytes from the changes that its mirror sees, in the
//! same `Ledger` that our own members use. A write counts from its admission until the mirror has seen its outcome,
//! so writes through one gateway never exceed a budget. There is one exception: if a client gives up a write and the
//! upstream carries it out more than a second later, the write is uncounted in between.
//!
//! Several gateways see each other's writes when these reach their mirrors, usually some milliseconds later. So a
//! budget can be exceeded by the writes of other gateways that the mirror has not seen yet. Without a mirror, byte
//! quotas are not enforced, and the log, a metric and the operator's API say so.

use std::time::Duration;

use bytes::Bytes;
use forebay_edge::{Meter, Response, grpc};
use forebay_policies::{
    Mode, Quota, prefix,
    quota::{QuotaDenial, QuotaExceeded, Writes, is_termination},
};
use http::HeaderMap;
use tokio::time::{self, Instant};
use tonic::Code;

use super::{QuotaLayer, WARNINGS, deadline::decision_deadline, undecided};
use crate::{
    admission::{Admission, AdmissionState, active_policy::ActivePolicy, refusal::Refusal},
    mirror::{FilledMirror, MirrorView},
    request::{admitted::AdmittedRequest, call::CallFailure},
    response,
};

/// The time between two checks if the writes under way have left enough room.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);
/// How long the mirror may take to catch up with a near member between two of these checks.
const CATCH_UP_MAX: Duration = Duration::from_millis(100);

/// An admitted write. It counts until the mirror has seen its outcome.
pub(super) struct PendingWrite {
    admission: Admission,
    id: u64,
    /// The revision in the response, or 0 if the write was refused. `None` while this is unknown.
    revision: Option<i64>,
}

/// The policy's byte quotas in this mode that the gateway enforces, not the upstream.
pub(super) fn own_byte_quotas<'p>(
    shared: &'p AdmissionState,
    active_policy: &'p ActivePolicy,
    mode: Mode,
) -> impl Iterator<Item = &'p Quota> + Clone {
    active_policy.policy.quotas.iter().filter(move |quota| is_own_byte_quota(shared, quota, mode))
}

fn is_own_byte_quota(shared: &AdmissionState, quota: &Quota, mode: Mode) -> bool {
    quota.mode == mode && counts_bytes(quota) && !shared.upstream_quotas.holds(quota)
}

fn counts_bytes(quota: &Quota) -> bool {
    quota.hard.bytes.is_some() || quota.hard.uncompacted_bytes.is_some()
}

impl AdmissionState {
    /// Returns true if a quota has a limit for bytes, but neither the upstream nor a mirror counts them.
    pub(crate) fn are_bytes_uncounted(&self, quota: &Quota) -> bool {
        // The upstream is offered only the quotas that are enforced.
        let is_own =
            quota.mode == Mode::Shadow || self.upstream_quotas.is_declined() && !self.upstream_quotas.held_last(quota);
        is_own && counts_bytes(quota) && !self.byte_counts.can_count(quota)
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
        let puts = summary.puts_by_key().map(|(key, put)| (&key[..], (key.len() + put.value_bytes) as u64));
        let concerns = |quota: &&Quota| puts.clone().any(|(key, _)| key.starts_with(&quota.prefix));
        let Admission(shared) = &self.admission;
        let active_policy = shared.active_policy.load_full();
        let mut concerned = active_policy.policy.quotas.iter().filter(|quota| counts_bytes(quota)).filter(concerns);
        if concerned.all(|quota| shared.upstream_quotas.holds(quota)) {
            return Ok(None);
        }
        let mut writes = Writes::of_puts(puts.clone());
        summary
            .puts
            .iter()
            .filter(|put| put.keeps_value)
            .for_each(|put| writes.keep_value(summary.keys[put.key].start()));
        writes.is_termination = admitted.txn().is_some_and(|txn| is_termination(&txn));
        let shadowed = own_byte_quotas(shared, &active_policy, Mode::Shadow);
        if let Some(mirror) = self.mirror_view.as_ref().and_then(MirrorView::filled)
            && shadowed.clone().any(|quota| concerns(&quota))
            && let Some(exceeded) = shared.byte_counts.shadowed.lock().would_exceed(&mirror, shadowed, &writes)
        {
            self.byte_quota_exceeded(&active_policy, &exceeded)?;
        }
        let round_trip = self.upstream.round_trip();
        let until = decision_deadline(Mode::Enforce, Instant::now(), deadline, round_trip);
        let mut is_fresh = false;
        loop {
            // Uses the policy that is active now. If writes used different policies, the ledger would have to be
            // counted anew for each.
            let active_policy = shared.active_policy.load_full();
            let quotas = own_byte_quotas(shared, &active_policy, Mode::Enforce);
            let mut counted = None;
            let concerned = active_policy.policy.quotas.iter().filter(concerns);
            for quota in concerned.filter(|quota| is_own_byte_quota(shared, quota, Mode::Enforce)) {
                let mirror = self.counting_mirror(quota, until).await?;
                counted = counted.or(mirror.map(|mirror| (quota, mirror)));
            }
            let Some((quota, (mirror_view, mirror))) = counted else { return Ok(None) };
            let verdict = shared.byte_counts.enforced.lock().admit(&mirror, quotas, &writes);
            let catch_up = |until| time::timeout_at(until, mirror_view.catch_up(&mirror, headers, admitted.key()));
            match verdict {
                Ok(id) => return Ok(Some(PendingWrite { admission: self.admission.clone(), id, revision: None })),
                // Deletes that the mirror has not seen yet may have made room, so the mirror catches up first.
                Err(QuotaDenial::Refused(_)) if !is_fresh => {
                    is_fresh = catch_up(until).await.unwrap_or(false);
                    if !is_fresh {
                        return Err(undecided(quota, "the mirror, which counts its bytes, is behind"));
                    }
                }
                Err(QuotaDenial::Refused(exceeded)) => self.byte_quota_exceeded(&active_policy, &exceeded)?,
                Err(QuotaDenial::Wait) if Instant::now() < until => {
                    time::sleep(RECHECK_INTERVAL).await;
                    // A txn that wrote nothing counts until the mirror reaches its revision. A mirror of prefixes
                    // learns of revisions outside them only by asking.
                    if !mirror.reader().ranges().is_all() {
                        let _ = catch_up(until.min(Instant::now() + CATCH_UP_MAX + 2 * round_trip)).await;
                    }
                }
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
        if !self.admission.0.upstream_quotas.held_last(quota) && WARNINGS.admit().is_some() {
            tracing::warn!(
                quota = quota.name,
                "the quota's bytes are not enforced, because neither a mirror nor the cluster counts them"
            );
        }
        Ok(None)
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
            Err(CallFailure::Refused(status)) => !may_have_happened(status.code()),
            Err(failure) => matches!(failure, CallFailure::Unreachable | CallFailure::Draining),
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
        self.revision = self.revision.or_else(|| response::header::header(data).map(|header| header.revision));
    }

    fn trailers(&mut self, _: &HeaderMap) {}
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        self.admission.0.byte_counts.enforced.lock().end_write(self.id, self.revision);
    }
}
