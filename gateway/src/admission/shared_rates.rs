//! Divides the limits of cluster-wide rules between gateways, according to their demand.
//!
//! Every few seconds, each gateway writes its demand to its own key in the upstream, under a lease, and reads the keys
//! of the other gateways in the same txn. All gateways compute the same shares from the same numbers. A gateway that
//! cannot reach the upstream keeps its share until the other gateways consider it gone. Then it uses an equal part.

use std::{collections::BTreeMap, mem, time::Duration};

use foldhash::HashMap;
use forebay_policies::{Policy, RateDemand, Rule, Scope, Share, prefix, shares, units::Rate};
use forebay_proto::{
    KeyRange,
    etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse, PutRequest, RangeRequest,
        RequestOp, TxnRequest, TxnResponse, request_op::Request, response_op::Response,
    },
    methods::TXN,
    own_keys::SHARED_RATES,
};
use tokio::time::{self, Instant, MissedTickBehavior};
use tonic::{Code, Status};

use super::Admission;
use crate::{clock::now, gateway_id::GatewayId, own_calls::gateway_client::GatewayClient};

/// The time between two exchanges.
pub(super) const EXCHANGE_INTERVAL: Duration = Duration::from_secs(3);
/// How long a gateway counts after it last wrote its key.
const TTL: Duration = Duration::from_secs(15);
/// How long a gateway that stops tries to delete its key.
const LEAVE_MAX: Duration = Duration::from_secs(1);
const WHOLE: u64 = Share::WHOLE.0 as u64;

/// The demand on one gateway, by rule name, in millionths of the rule's rate.
type RuleDemands = BTreeMap<String, u64>;

impl Admission {
    /// Divides the limits of cluster-wide rules with other gateways, for as long as the future is polled.
    pub(crate) async fn share_limits(&self, gateway_client: &GatewayClient, id: GatewayId) {
        let (mut rounds, mut gateways, mut reached) = (time::interval(EXCHANGE_INTERVAL), 1, Instant::now());
        let (mut is_denied, mut is_new) = (false, true);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            rounds.tick().await;
            let active_policy = self.0.active_policy.load_full();
            let policy = &active_policy.policy;
            if !has_shares(policy) {
                self.0.metrics.rates_unshared.set(0);
                continue;
            }
            let demands = demands(policy, &self.0.accounts.lock().take_demand());
            let exchanged = time::timeout(EXCHANGE_INTERVAL, exchange(gateway_client, policy, id, &demands)).await;
            let denied = exchanged.as_ref().ok().and_then(|exchanged| exchanged.as_ref().err());
            let denied = denied.filter(|status| status.code() != Code::Unavailable);
            if let Some(status) = denied.filter(|_| !is_denied) {
                tracing::warn!(
                    %status,
                    "cannot share limits with other gateways: the upstream refused a write under {SHARED_RATES}"
                );
            }
            is_denied = denied.is_some();
            self.0.metrics.rates_unshared.set(i64::from(is_denied && reached.elapsed() > TTL));
            match exchanged {
                Ok(Ok(all)) => {
                    (gateways, reached) = (all.len() as u64, Instant::now());
                    // A new gateway has not seen its demand yet, but it gets its part of the calls at once.
                    let least = if mem::take(&mut is_new) { shares::alone(WHOLE, gateways) as u32 } else { 0 };
                    self.take_shares(policy, |rule| Share(share(&all, &id.to_string(), &rule.name).0.max(least)));
                }
                _ if reached.elapsed() > TTL => {
                    let alone = Share(shares::alone(WHOLE, gateways) as u32);
                    self.take_shares(policy, |_| alone);
                }
                _ => {}
            }
        }
    }

    /// Deletes the gateway's key, so that the others divide its shares at their next exchange.
    pub(crate) async fn give_up_shares(&self, gateway_client: &GatewayClient, id: GatewayId) {
        let active_policy = self.0.active_policy.load_full();
        if !has_shares(&active_policy.policy) {
            return;
        }
        let key = format!("{}{id}", folder(&active_policy.policy)).into();
        let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        let deleted = gateway_client.unary::<DeleteRangeResponse>("/etcdserverpb.KV/DeleteRange", &delete, LEAVE_MAX);
        if !matches!(time::timeout(LEAVE_MAX, deleted).await, Ok(Ok(_))) {
            tracing::debug!("cannot give up this gateway's shares of limits; they end with its lease");
        }
    }

    fn take_shares(&self, policy: &Policy, share: impl Fn(&Rule) -> Share) {
        let mut accounts = self.0.accounts.lock();
        for rule in policy.rules.iter().filter(|rule| rule.scope == Scope::Cluster) {
            accounts.set_share(now(), rule, share(rule));
        }
    }
}

fn has_shares(policy: &Policy) -> bool {
    policy.rules.iter().any(|rule| rule.scope == Scope::Cluster)
}

/// The prefix of the keys of all gateways with this policy.
fn folder(policy: &Policy) -> String {
    format!("{SHARED_RATES}{}/", policy.name)
}

/// Returns for each rule the part of its rate that was asked for. Of two rates, the scarcer one counts.
fn demands(policy: &Policy, demand: &HashMap<u64, RateDemand>) -> RuleDemands {
    let cluster = policy.rules.iter().filter(|rule| rule.scope == Scope::Cluster);
    let demands = cluster.map(|rule| {
        let part = |amount: u64, rate: Option<Rate>| {
            let part = rate?.time_for(amount).as_nanos() * u128::from(WHOLE) / EXCHANGE_INTERVAL.as_nanos();
            Some(u64::try_from(part).unwrap_or(u64::MAX))
        };
        let demand = demand.get(&rule.key).copied().unwrap_or_default();
        // The demand is that of all flows, so it says little about a rate for each flow.
        let rates = if rule.total.requests.or(rule.total.load).is_some() { &rule.total } else { &rule.limits };
        let (requests, load) = (part(demand.requests, rates.requests), part(demand.load, rates.load));
        (rule.name.clone(), requests.max(load).unwrap_or(0))
    });
    demands.collect()
}

/// The share of one gateway in a rule, from the demands of all gateways.
fn share(all: &BTreeMap<String, RuleDemands>, own: &str, rule: &str) -> Share {
    let demands: Vec<u64> = all.values().map(|demands| demands.get(rule).copied().unwrap_or(0)).collect();
    let shares = shares::divide(WHOLE, &demands);
    let at = all.keys().position(|id| id == own);
    Share(at.map_or(WHOLE, |at| shares[at]) as u32)
}

/// Writes the demand of this gateway and reads those of all gateways.
async fn exchange(
    gateway_client: &GatewayClient,
    policy: &Policy,
    id: GatewayId,
    demands: &RuleDemands,
) -> Result<BTreeMap<String, RuleDemands>, Status> {
    // Each exchange uses a new lease. So the key of a gateway that no longer writes expires with its last lease.
    let grant = LeaseGrantRequest { ttl: TTL.as_secs().cast_signed(), id: 0 };
    let lease = gateway_client
        .unary::<LeaseGrantResponse>("/etcdserverpb.Lease/LeaseGrant", &grant, EXCHANGE_INTERVAL)
        .await?
        .id;
    let folder = folder(policy);
    let value = serde_json::to_vec(demands).expect("numbers can be written as JSON").into();
    let put = PutRequest { key: format!("{folder}{id}").into(), value, lease, ..PutRequest::default() };
    let KeyRange::Range(key, range_end) = prefix::range(folder.as_bytes()) else {
        unreachable!("a prefix that ends with a slash has a range end")
    };
    let range = RangeRequest { key, range_end, ..RangeRequest::default() };
    let success = [Request::RequestPut(put), Request::RequestRange(range)];
    let success = success.map(|request| RequestOp { request: Some(request) }).into();
    let txn = TxnRequest { success, ..TxnRequest::default() };
    let answer = gateway_client.unary::<TxnResponse>(TXN, &txn, EXCHANGE_INTERVAL).await?;
    let listed = answer.responses.into_iter().find_map(|response| match response.response? {
        Response::ResponseRange(range) => Some(range.kvs),
        _ => None,
    });
    // A key without a lease was copied from another cluster, and would keep its share for ever.
    let gateways = listed.unwrap_or_default().into_iter().filter(|kv| kv.lease != 0).filter_map(|kv| {
        // The folder of the policy `prod` also contains that of `prod/eu`.
        let name = kv.key.get(folder.len()..).filter(|name| !name.contains(&b'/'))?;
        // A gateway whose value cannot be read has no demand.
        Some((String::from_utf8_lossy(name).into_owned(), serde_json::from_slice(&kv.value).unwrap_or_default()))
    });
    Ok(gateways.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scarcer_rate_of_a_rule_decides_its_demand() {
        let text = "apiVersion: forebay.dev/v1alpha1\nkind: TrafficPolicy\nspec:\n  flowRules:\n    \
                    - {name: r, matchingPrecedence: 1, match: {}, priorityLevel: catch-all, scope: Cluster, \
                    total: {requests: 100/s, load: 1M/s}}\n";
        let part = |text: &str, requests, load| {
            let policy = forebay_policies::file::load(text).expect("a policy").policy;
            let key = policy.rules.iter().find(|rule| rule.name == "r").expect("it is there").key;
            demands(&policy, &HashMap::from_iter([(key, RateDemand { requests, load })]))["r"]
        };
        assert_eq!((part(text, 150, 300_000), part(text, 30, 1_500_000)), (WHOLE / 2, WHOLE / 2));
        let for_each_flow = text.replace(", load:", "}, limits: {load:");
        assert_eq!(part(&for_each_flow, 30, 1_500_000), WHOLE / 10);
        assert_eq!(part(&text.replace("100/s", "20/m"), 1, 0), WHOLE, "a rate may be below one a second");
    }

    #[test]
    fn all_gateways_compute_shares_that_sum_up() {
        let says = |demand: u64| RuleDemands::from([("r".to_owned(), demand)]);
        let all =
            BTreeMap::from([("a".to_owned(), says(3_000_000)), ("b".to_owned(), says(0)), ("c".to_owned(), says(9))]);
        let shares: Vec<u32> = ["a", "b", "c"].iter().map(|id| share(&all, id, "r").0).collect();
        assert_eq!(shares.iter().sum::<u32>(), Share::WHOLE.0);
        assert!(shares[0] > 900_000 && shares[1] > 30_000, "{shares:?}");
        assert_eq!(share(&BTreeMap::new(), "a", "r"), Share::WHOLE, "who reads nothing is alone");
    }
}
