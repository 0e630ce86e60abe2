//! Quotas that the upstream enforces itself. A cluster of our own members can do so and needs no guard keys.
//!
//! The gateway sends the quotas when the policy changes. Every few seconds, and after each new connection, it asks if
//! the upstream still enforces them, because an etcd may have replaced a member, or another gateway may have sent other
//! quotas. The gateway enforces the quotas that the upstream does not.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Once},
    time::Duration,
};

use arc_swap::ArcSwap;
use bytes::Bytes;
use forebay_policies::{
    HardLimits, Mode, Policy, Quota,
    file::{json_has_quotas, quotas_from_json, quotas_to_json},
};
use forebay_proto::{
    Error,
    own_keys::QUOTA_RECORDS,
    quotas::{BudgetLimits, HOLD, HoldRequest, HoldResponse},
};
use tokio::time::{self, Instant};
use tonic::{Code, Status};

use super::BudgetUsage;
use crate::{
    admission::Admission,
    own_calls::{gateway_client::GatewayClient, identity::denial},
    upstream::Upstream,
};

/// The time between two requests to the upstream.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The time until a search for leftover quotas is repeated after a refusal. The member logs each denied call.
const REFUSED_SEARCH_PAUSE: Duration = Duration::from_secs(60);
/// How long the upstream may take to respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the operator waits for the present usage, plus two round trips. A member takes longer while one of its
/// peers hangs.
const REFRESH_MAX: Duration = Duration::from_millis(300);

/// The quotas that the upstream has confirmed.
#[derive(Default)]
pub(crate) struct UpstreamQuotas {
    report: ArcSwap<QuotaReport>,
}

#[derive(Clone, Default)]
struct QuotaReport {
    /// The confirmed quotas by name, because each write looks up all of the policy's.
    quotas: HashMap<String, Quota>,
    /// The stored quotas that do not come from the policy, each with the key that holds it.
    leftover: Vec<(Quota, String)>,
    /// The names of those, unless the policy enforces a quota of the same name.
    leftover_names: HashSet<String>,
    usage: Vec<BudgetUsage>,
    /// True if the upstream has responded that it takes no quotas from this gateway.
    is_declined: bool,
    /// True if the reason is a missing permission. The upstream may then enforce quotas that the gateway cannot see.
    is_denied: bool,
}

impl QuotaReport {
    /// Beside an etcd member, no quota is confirmed. But the stored ones are reported, because a leader of ours
    /// enforces them.
    fn new(policy: &Policy, response: &HoldResponse) -> QuotaReport {
        let stored = quotas_from_json(&response.quotas).unwrap_or_default();
        let own: HashMap<String, Quota> =
            policy.enforced_quotas().into_iter().map(|quota| (quota.name.clone(), quota)).collect();
        let mut leftover: Vec<(Quota, String)> = Vec::new();
        let unknown = stored.iter().filter(|quota| !own.contains_key(&quota.name));
        leftover.extend(unknown.map(|quota| (quota.clone(), stored_key(policy.stored_name()))));
        let shadowed = policy.quotas.iter().filter(|quota| quota.mode == Mode::Shadow);
        let trials: HashMap<&str, &Quota> = shadowed.map(|quota| (quota.name.as_str(), quota)).collect();
        // Reports tell quotas apart only by name.
        let would_hide_trial = |other: &Quota| trials.get(&*other.name).is_some_and(|own| own.prefix != other.prefix);
        for other in &response.others {
            let quotas = quotas_from_json(&other.quotas).unwrap_or_default().into_iter();
            let shown = quotas.filter(|quota| policy.lets_clients_reach(&quota.prefix) && !would_hide_trial(quota));
            leftover.extend(shown.map(|quota| (quota, stored_key(&other.policy))));
        }
        let names = leftover.iter().map(|(quota, _)| quota.name.clone());
        let confirmed = stored.iter().filter(|quota| response.held && own.get(&quota.name) == Some(quota));
        QuotaReport {
            quotas: confirmed.map(|quota| (quota.name.clone(), quota.clone())).collect(),
            usage: usage_of(leftover.iter().map(|(quota, _)| quota).chain(&stored), response),
            leftover_names: names.filter(|name| !own.contains_key(name)).collect(),
            leftover,
            is_declined: !response.held,
            is_denied: false,
        }
    }

    fn confirms(&self, quota: &Quota) -> bool {
        self.quotas.get(&quota.name) == Some(quota)
    }
}

impl UpstreamQuotas {
    /// Returns true if the upstream enforces this quota.
    pub(in crate::admission) fn holds(&self, quota: &Quota) -> bool {
        let report = self.report.load();
        !report.is_declined && report.confirms(quota)
    }

    /// Returns true if the upstream enforced this quota when the gateway was last allowed to ask.
    pub(super) fn held_last(&self, quota: &Quota) -> bool {
        self.report.load().confirms(quota)
    }

    /// Returns true if the upstream enforces a quota of this name, although the policy does not.
    pub(crate) fn is_leftover(&self, name: &str) -> bool {
        self.report.load().leftover_names.contains(name)
    }

    /// Returns the quotas for the operator: those of the policy, and the leftover ones with their keys. A leftover
    /// quota replaces one of the same name in Shadow mode.
    pub(crate) fn in_effect(&self, policy: &Policy) -> Vec<(Quota, Option<String>)> {
        let report = self.report.load();
        let own = policy.quotas.iter().filter(|quota| !report.leftover_names.contains(&quota.name));
        let leftover = report.leftover.iter().map(|(quota, key)| (quota.clone(), Some(key.clone())));
        own.map(|quota| (quota.clone(), None)).chain(leftover).collect()
    }

    /// The usage that the upstream reported last, for the operator.
    pub(in crate::admission) fn usage(&self) -> Vec<BudgetUsage> {
        self.report.load().usage.clone()
    }

    /// Returns true if the upstream is known to leave the quotas to the gateway.
    pub(crate) fn is_declined(&self) -> bool {
        self.report.load().is_declined
    }

    /// Returns true if the gateway may neither store quotas in the upstream nor see those that are stored.
    pub(crate) fn is_denied(&self) -> bool {
        self.report.load().is_denied
    }

    fn record_response(&self, policy: &Policy, response: &HoldResponse) {
        self.report.store(Arc::new(QuotaReport::new(policy, response)));
    }

    /// After a denial, the confirmed quotas are kept: the cluster enforces them whether or not the gateway may ask.
    fn record_failure(&self, status: &Status) {
        // A JWT stays valid after its user is deleted.
        if denial(status.message()).is_none() && !Error::UserNotFound.matches(status) {
            let is_declined = status.code() == Code::Unimplemented;
            return self.report.store(Arc::new(QuotaReport { is_declined, ..QuotaReport::default() }));
        }
        let quotas = self.report.load().quotas.clone();
        self.report.store(Arc::new(QuotaReport {
            quotas,
            is_declined: true,
            is_denied: true,
            ..QuotaReport::default()
        }));
    }

    /// Asks for the usage now, because an operator who has just seen a refusal must not get the last poll's.
    pub(super) async fn refresh_usage(&self, gateway_client: &GatewayClient, policy: &Policy) -> Result<(), Status> {
        let asked = self.report.load_full();
        if asked.is_denied || asked.quotas.is_empty() && asked.leftover.is_empty() && asked.usage.is_empty() {
            return Ok(());
        }
        let limit = REFRESH_MAX + 2 * gateway_client.upstream().round_trip();
        let answered = time::timeout(limit, send_quotas(gateway_client, policy, Bytes::new())).await;
        let QuotaReport { usage, .. } = match answered.map_err(|_| Error::Timeout)? {
            // An etcd member of a mixed cluster has answered.
            Err(status) if asked.is_declined && status.code() == Code::Unimplemented => return Ok(()),
            response => QuotaReport::new(policy, &response?),
        };
        // A poll that has ended meanwhile may have confirmed other quotas, so its report stays.
        self.report.compare_and_swap(&asked, Arc::new(QuotaReport { usage, ..QuotaReport::clone(&asked) }));
        Ok(())
    }
}

/// Returns the usage of these quotas, with one row for each limit of a budget.
fn usage_of<'q>(quotas: impl Iterator<Item = &'q Quota>, response: &HoldResponse) -> Vec<BudgetUsage> {
    let limits: HashMap<&str, HardLimits> = quotas.map(|quota| (quota.name.as_str(), quota.hard)).collect();
    let usage = response.usage.iter().filter_map(|usage| {
        let HardLimits { objects, bytes, uncompacted_bytes, .. } = limits.get(usage.quota.as_str()).copied()?;
        let hard = usage.hard.unwrap_or(BudgetLimits { objects, bytes, uncompacted_bytes });
        let (quota, prefix): (Arc<str>, _) = (usage.quota.as_str().into(), usage.prefix.escape_ascii().to_string());
        let row = |resource: &'static str, used: u64, hard: Option<u64>| {
            Some(BudgetUsage { quota: Arc::clone(&quota), prefix: prefix.clone(), resource, used, hard: hard? })
        };
        Some([
            row("objects", usage.objects, hard.objects),
            row("bytes", usage.bytes, hard.bytes),
            row("uncompactedBytes", usage.uncompacted_bytes, hard.uncompacted_bytes),
        ])
    });
    usage.flatten().flatten().collect()
}

impl Admission {
    /// Sends the quotas to the upstream for as long as the future is polled. Without quotas, only a gateway with a
    /// policy file or a member in its process looks for leftover ones.
    pub(crate) async fn announce_quotas(&self, gateway_client: &GatewayClient, upstream: &Upstream, has_file: bool) {
        let mut new_connections = upstream.new_connections();
        let mut last_sent: Option<String> = None;
        let seeks_leftover = has_file || matches!(upstream, Upstream::Local(_));
        let first_search = || seeks_leftover.then(Instant::now);
        let (mut next_search, leftover_warning, mut has_warned) = (first_search(), Once::new(), false);
        loop {
            let active_policy = self.0.active_policy.load_full();
            let quotas = active_policy.policy.enforced_quotas();
            let (json, has_any) = (quotas_to_json(&quotas), !quotas.is_empty());
            if has_any || last_sent.is_some() {
                let is_new = last_sent.as_ref() != Some(&json);
                match send_quotas(
                    gateway_client,
                    &active_policy.policy,
                    if is_new { json.clone().into() } else { Bytes::new() },
                )
                .await
                {
                    Ok(response) => {
                        self.0.upstream_quotas.record_response(&active_policy.policy, &response);
                        let is_stored = json_has_quotas(&response.quotas, &quotas);
                        if has_any && !is_new && !is_stored {
                            warn_of_changed_record(&response);
                            last_sent = None;
                            // Nothing limits writes meanwhile. Gateways with different quotas take turns more slowly.
                            if response.quotas.is_empty() {
                                continue;
                            }
                        } else if response.held || is_stored || !has_any {
                            // Beside an etcd member, a record is updated or deleted, but no new one is stored.
                            last_sent = Some(json);
                        }
                    }
                    // An etcd does not know the method, and a cluster of ours may deny the gateway permission. The
                    // gateway enforces the quotas then, as far as it can.
                    Err(status) if status.code() != Code::Unavailable => {
                        self.0.upstream_quotas.record_failure(&status);
                        if status.code() != Code::Unimplemented && !std::mem::replace(&mut has_warned, true) {
                            tracing::warn!(
                                error = status.message(),
                                "cannot store the quotas in the cluster, so any older ones there stay in force"
                            );
                        }
                    }
                    Err(_) => {}
                }
            } else if next_search.is_some_and(|next| next <= Instant::now()) {
                let pause = self.poll_leftover_quotas(gateway_client, &active_policy.policy, &leftover_warning).await;
                next_search = pause.map(|pause| Instant::now() + pause);
            }
            tokio::select! {
                () = self.0.policy_changed.notified() => {}
                // A member of ours may have replaced an etcd.
                Ok(()) = new_connections.changed() => next_search = first_search(),
                () = time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Looks for stored quotas while the policy enforces none. Returns the least time until the next search, or `None`
    /// if the upstream is an etcd.
    async fn poll_leftover_quotas(
        &self,
        gateway_client: &GatewayClient,
        policy: &Policy,
        warning: &Once,
    ) -> Option<Duration> {
        let response = match send_quotas(gateway_client, policy, Bytes::new()).await {
            Ok(response) => response,
            Err(status) if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) => {
                return Some(Duration::ZERO);
            }
            Err(status) => {
                self.0.upstream_quotas.record_failure(&status);
                return (status.code() != Code::Unimplemented).then_some(REFUSED_SEARCH_PAUSE);
            }
        };
        self.0.upstream_quotas.record_response(policy, &response);
        if quotas_from_json(&response.quotas).is_ok_and(|stored| !stored.is_empty()) {
            warning.call_once(|| {
                tracing::warn!(
                    key = stored_key(policy.stored_name()),
                    "this gateway's policy enforces no quota, but the cluster still enforces stored ones; to lift \
                     them, delete the key"
                );
            });
        }
        Some(Duration::ZERO)
    }
}

fn warn_of_changed_record(response: &HoldResponse) {
    let next = match response.held || !response.quotas.is_empty() {
        true => "storing this gateway's again",
        false => "while an etcd is a member, only gateways enforce them",
    };
    tracing::warn!(
        "the cluster's copy of the quotas was changed, by a restore, a delete or a gateway with another policy of this \
         name; {next}"
    );
}

/// Warns if a policy with enforced quotas gets another name. Other gateways may still use the old one, so its quotas
/// stay.
pub fn warn_if_renamed(old: &Policy, new: &Policy) {
    if old.stored_name() != new.stored_name() && !old.enforced_quotas().is_empty() {
        tracing::warn!(
            key = stored_key(old.stored_name()),
            "the policy has a new name. A cluster of Forebay members still enforces the quotas of the old one; to lift \
             them, delete the key"
        );
    }
}

/// Returns the key under which a cluster stores the quotas of a policy.
fn stored_key(policy: &str) -> String {
    format!("{QUOTA_RECORDS}{policy}")
}

async fn send_quotas(gateway_client: &GatewayClient, policy: &Policy, quotas: Bytes) -> Result<HoldResponse, Status> {
    gateway_client.unary(HOLD, &HoldRequest { policy: policy.stored_name().to_owned(), quotas }, REQUEST_TIMEOUT).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmed_quotas_outlast_a_denial_and_a_deleted_user_but_not_an_etcd() {
        let json = r#"{"quotas":[{"name":"small","prefix":"/q/","hard":{"objects":3}}]}"#;
        let quotas = quotas_from_json(json.as_bytes()).unwrap();
        let upstream = UpstreamQuotas::default();
        let by_name = quotas.iter().map(|quota| (quota.name.clone(), quota.clone())).collect();
        upstream.report.store(Arc::new(QuotaReport { quotas: by_name, ..QuotaReport::default() }));
        for denial in [Error::PermissionDenied, Error::UserNotFound] {
            upstream.record_failure(&denial.into());
            assert!(upstream.held_last(&quotas[0]) && upstream.is_denied(), "{denial}");
        }
        upstream.record_failure(&Status::unimplemented("unknown service"));
        assert!(!upstream.held_last(&quotas[0]));
    }
}
