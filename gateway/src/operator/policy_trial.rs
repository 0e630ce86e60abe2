//! Tries a policy file on the recorded requests: `/forebay/v1/policy/try`.

use std::{
    mem::DropGuard,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use forebay_policies::{
    Policy, prefix,
    quota::ranges,
    replay::{self, PolicyComparison, ReplayedQuotas},
};
use forebay_proto::KeyRange;
use tokio::{
    task::{self, JoinError},
    time,
};

use crate::{
    admission::{Admission, identity::IdentityRules, quotas::StoredObject},
    clock::now,
};

/// How long a dry run may take, including the wait for an earlier one. `forebay policy try` gives up after a minute.
const TRIAL_MAX: Duration = Duration::from_secs(50);

/// The reasons why a dry run has no result.
#[derive(Debug, thiserror::Error)]
pub(super) enum PolicyTrialError {
    /// The replay was not complete in time.
    #[error("the dry run took longer than {} seconds; try again when the gateway is less busy", TRIAL_MAX.as_secs())]
    TooSlow,
    /// The thread of the replay ended early.
    #[error(transparent)]
    Failed(#[from] JoinError),
}

impl Admission {
    /// Predicts what a policy would have done with the recorded requests.
    pub(super) async fn try_policy(&self, policy: Policy) -> Result<PolicyComparison, PolicyTrialError> {
        time::timeout(TRIAL_MAX, self.replay(policy)).await.unwrap_or(Err(PolicyTrialError::TooSlow))
    }

    async fn replay(&self, policy: Policy) -> Result<PolicyComparison, PolicyTrialError> {
        // A replay needs some ten times the memory of the record, so there is one at a time. Its thread goes on when
        // this future is dropped, so the thread has the lock.
        let replay_lock = Arc::clone(&self.0.reporter.recorder.replaying).lock_owned().await;
        // Stop the replay when its caller has gone away.
        let stop = Arc::new(AtomicBool::new(false));
        let _caller = DropGuard::new(Arc::clone(&stop), |stop| stop.store(true, Ordering::Relaxed));
        let began = now();
        let admission = self.clone();
        let active_policy = self.0.active_policy.load_full();
        let mut notes = unrecorded_names(&active_policy.identity_rules, &policy);
        let has_flag = active_policy.policy.has_namespace_of_flag();
        let changes_namespaces = !has_flag && policy.namespaces != active_policy.policy.namespaces;
        if has_flag {
            let note = "namespaces: the gateway has --namespace, so it would refuse this file";
            notes.extend((!policy.namespaces.is_empty()).then(|| note.to_owned()));
        } else if changes_namespaces {
            notes.push("namespaces: the recorded keys have the prefixes of the active policy".to_owned());
        }
        let mut quotas = policy.quotas.clone();
        for quota in &mut quotas {
            if quota.hard.uncompacted_bytes.is_some() {
                notes.push(format!("quota {}: uncompactedBytes is not predicted", quota.name));
            }
            if quota.hard.bytes.is_some() && !self.mirrors(&prefix::range(&quota.prefix)) {
                notes.push(format!(
                    "quota {}: bytes is not predicted, because no mirror has these keys; THEN lacks those refusals",
                    quota.name
                ));
                quota.hard.bytes = None;
            }
        }
        let prepared = task::spawn_blocking(move || {
            let mut recording = admission.0.reporter.recorder.recording(began);
            recording.knows_counts = admission.0.knows_counts();
            let stored = ranges(&quotas);
            let mut quotas = ReplayedQuotas::new(&quotas, &recording);
            let mut unmirrored = Vec::new();
            for range in stored {
                let add = |object: StoredObject<'_>| quotas.add(object.key, object.bytes, object.version);
                match admission.mirrored_objects(&range, add) {
                    None => unmirrored.push(range),
                    Some(Ok(())) => {}
                    Some(Err(error)) => notes.push(uncounted(&range, error.message())),
                }
            }
            (recording, quotas, unmirrored, notes, replay_lock)
        });
        let (mut recording, mut quotas, unmirrored, mut notes, replay_lock) = prepared.await?;
        for range in unmirrored {
            let add = |object: StoredObject<'_>| quotas.add(object.key, object.bytes, object.version);
            if let Err(status) = self.listed_objects(&range, add).await {
                notes.push(uncounted(&range, status.message()));
            }
        }
        let replayed = task::spawn_blocking(move || {
            let _replay_lock = replay_lock;
            notes.extend(recording.forget_untrusted_names(&policy));
            let treatments = replay::replay(began, &recording, &policy, quotas, &stop)?;
            let mut comparison = PolicyComparison::new(&recording, &policy, &treatments);
            if changes_namespaces {
                comparison.add_namespace_changes(&recording, &active_policy.policy, &policy);
            }
            comparison.notes.splice(..0, notes);
            Some(comparison)
        });
        replayed.await?.ok_or(PolicyTrialError::TooSlow)
    }
}

fn uncounted(range: &KeyRange, error: &str) -> String {
    format!("quotas of {}: not all objects could be counted: {error}", range.start().escape_ascii())
}

/// The names that `policy` uses and that are not read under the active rules. Requests are recorded without them.
fn unrecorded_names(active: &IdentityRules, policy: &Policy) -> Vec<String> {
    let mut unrecorded = Vec::new();
    if policy.uses_agents() && !active.agents {
        unrecorded.push("user agents are not recorded, because the active policy does not use them".to_owned());
    }
    if policy.uses_metadata() {
        let wanted = IdentityRules::new(policy);
        let key = wanted.metadata_key();
        if key != active.metadata_key() {
            unrecorded.push(format!("the metadata key {key} is not recorded: the active policy does not use it"));
        } else if wanted.trusted != active.trusted {
            let note = "names in metadata are only recorded from peers that the active policy trusts";
            unrecorded.push(note.to_owned());
        }
    }
    unrecorded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_only_another_policy_uses_are_not_recorded() {
        let policy = |identity: &str| Policy { identity: vec![identity.parse().unwrap()], ..Policy::builtin() };
        let unrecorded = |active: &Policy, other: &Policy| unrecorded_names(&IdentityRules::new(active), other).len();
        let [agents, tenants, teams, addresses] =
            ["userAgent", "metadata:x-tenant", "metadata:x-team", "peerIP"].map(policy);
        for other in [&agents, &tenants, &teams] {
            assert_eq!((unrecorded(&addresses, other), unrecorded(other, other)), (1, 0), "{:?}", other.identity);
            assert_eq!(unrecorded(other, &addresses), 0);
        }
        assert_eq!(unrecorded(&tenants, &teams), 1);
        let trusting = Policy { trusted_peers: vec!["10.0.0.0/8".parse().unwrap()], ..tenants.clone() };
        assert_eq!(unrecorded(&tenants, &trusting), 1);
    }
}
