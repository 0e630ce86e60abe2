//! Applies the policy file of a member without a gateway. The cluster enforces its quotas; its rules need a gateway.

use std::time::Duration;

use forebay_gateway::{PolicyFile, warn_if_renamed};
use forebay_policies::{Mode, Policy, file::json_has_quotas};
use forebay_server::Member;
use prometheus::{IntGauge, Registry};
use tokio::time;

/// How often the file is read, and how soon a failure is retried.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Registers the gauge that says whether the policy file is in force. It has the name that it has in a gateway.
pub fn register_is_current(registry: &Registry) -> prometheus::Result<IntGauge> {
    let help = "1 if the member's quotas are those of its policy file, 0 if it is invalid or others are stored.";
    let is_current = IntGauge::new("forebay_admission_policy_is_current", help)?;
    is_current.set(1);
    registry.register(Box::new(is_current.clone()))?;
    Ok(is_current)
}

/// Writes the file's quotas to the cluster whenever the file changes, or their key is deleted. Runs until it is
/// dropped. An invalid file changes nothing.
///
/// Other content of the key is only reported, because members would overwrite each other during a rollout.
pub async fn keep_in_sync(member: Member, mut file: PolicyFile, mut policy: Policy, is_current: IntGauge) {
    let (mut has_stored, mut is_file_valid, mut was_replaced) = (false, true, false);
    let mut last_error = None;
    let mut ticks = time::interval(POLL_INTERVAL);
    loop {
        ticks.tick().await;
        match file.reload().await {
            None => {}
            Some(Ok(changed)) => {
                warn_if_renamed(&policy, &changed);
                (policy, has_stored, is_file_valid) = (changed, false, true);
            }
            Some(Err(error)) => {
                tracing::error!(%error, "the policy file cannot be used; the last good quotas stay in force");
                is_file_valid = false;
            }
        }
        let (name, enforced) = (policy.stored_name(), policy.enforced_quotas());
        let record = member.stored_quotas(name);
        let differs = !record.is_empty() && !json_has_quotas(&record, &enforced);
        let is_replaced = has_stored && differs;
        if !std::mem::replace(&mut was_replaced, is_replaced) && is_replaced {
            tracing::warn!(
                policy = name,
                "the cluster enforces other quotas than this file's: another member or a gateway has stored its own"
            );
        }
        let is_missing = record.is_empty() && !enforced.is_empty();
        let is_outdated = is_replaced || (differs || is_missing) && last_error.is_some();
        is_current.set(i64::from(is_file_valid && !is_outdated));
        if has_stored {
            if enforced.is_empty() || !record.is_empty() {
                continue;
            }
            tracing::warn!(policy = name, "the cluster's copy of the quotas was deleted; storing it again");
            has_stored = false;
        }
        match member.store_quotas(name, &enforced).await {
            Ok(()) => {
                tracing::info!(policy = name, quotas = enforced.len(), "quotas are enforced");
                warn_about_gateway_features(name, &policy);
                (has_stored, last_error) = (true, None);
            }
            Err(status) if last_error.as_deref() == Some(status.message()) => {}
            Err(status) => {
                tracing::warn!(policy = name, error = status.message(), "cannot store the quotas yet");
                last_error = Some(status.message().to_owned());
            }
        }
    }
}

/// Warns about the parts of a policy that a member does not apply.
fn warn_about_gateway_features(name: &str, policy: &Policy) {
    if !policy.namespaces.is_empty() {
        tracing::warn!(policy = name, "namespaces need a gateway; this member does not confine its clients");
    }
    if policy.rules.iter().any(|rule| !rule.is_ours()) {
        tracing::warn!(policy = name, "flow rules need a gateway; this member does not limit its clients");
    }
    if policy.quotas.iter().any(|quota| quota.mode == Mode::Shadow) {
        tracing::warn!(policy = name, "quotas in Shadow mode need a gateway; this member does not count for them");
    }
}
