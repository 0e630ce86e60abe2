//! Stores the quotas of a policy, and reports their usage and whether the cluster enforces them.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_edge::Body;
use forebay_policies::{
    Quota,
    file::{quotas_from_json, quotas_to_json},
};
use forebay_proto::{
    etcdserverpb::{DeleteRangeRequest, InternalRaftRequest, PutRequest},
    quotas::{BudgetLimits, BudgetUsage, PolicyQuotas},
};
use futures::future::join_all;
use http::{HeaderMap, Method, StatusCode};
use tonic::Status;

use super::RECORDS;
use crate::{
    auth::Caller,
    member::{Deadline, Member},
};

/// A path on the peer port that only Forebay members have. It distinguishes them from etcd members.
pub(crate) const QUOTAS_PATH: &str = "/forebay/quotas";
/// The time limit for requests to [`QUOTAS_PATH`].
const HOLDS_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of budgets in a response.
const USAGE_MAX: usize = 1_000;

impl Member {
    /// Replaces the quotas of a policy. Does nothing if they are the same.
    pub async fn store_quotas(&self, policy: &str, quotas: &[Quota]) -> Result<(), Status> {
        self.store_quotas_json(&self.auth().root(), policy, quotas_to_json(quotas).into(), self.internal_deadline())
            .await
    }

    /// Does the same as [`Member::store_quotas`], with the quotas as JSON.
    pub(crate) async fn store_quotas_json(
        &self,
        caller: &Caller,
        policy: &str,
        json: Bytes,
        deadline: Deadline,
    ) -> Result<(), Status> {
        let quotas = quotas_from_json(&json).map_err(|error| Status::invalid_argument(format!("forebay: {error}")))?;
        if policy.is_empty() || policy.len() > 253 {
            return Err(Status::invalid_argument("forebay: a policy with quotas needs a name of 1 to 253 bytes"));
        }
        self.linearize(deadline).await?;
        let stored = self.stored_quotas(policy);
        if stored == json || (stored.is_empty() && quotas.is_empty()) {
            return Ok(());
        }
        let key = record_key(policy);
        let mut request = InternalRaftRequest::default();
        if quotas.is_empty() {
            request.delete_range = Some(DeleteRangeRequest { key, ..DeleteRangeRequest::default() });
        } else {
            request.put = Some(PutRequest { key, value: json, ..PutRequest::default() });
        }
        self.propose(caller, request, deadline).await.map(drop)
    }

    /// The quotas of a policy as JSON. Empty if it has none.
    pub fn stored_quotas(&self, policy: &str) -> Bytes {
        let key = record_key(policy);
        let view = self.reader().view();
        let found = view.evaluate(|snapshot| Ok(snapshot.get(&key, snapshot.revision())));
        found.ok().flatten().map_or_else(Bytes::new, |version| Bytes::copy_from_slice(version.value()))
    }

    /// Returns true if quotas are enforced whichever member leads, because no reachable member is an etcd member. A
    /// member that cannot be reached cannot lead.
    pub(crate) async fn enforces_quotas(&self) -> bool {
        let cluster_state = self.0.cluster.current();
        let urls = cluster_state.members.iter().filter_map(|member| self.0.peers.url(member.id));
        let pending = urls.map(|url| async move {
            let client = self.0.peers.client();
            let pending = client.fetch(&url, Method::POST, QUOTAS_PATH, HeaderMap::new(), Body::empty(), HOLDS_TIMEOUT);
            pending.await.is_ok_and(|answer| answer.status == StatusCode::NOT_FOUND)
        });
        let is_etcd_by_peer = join_all(pending).await;
        !is_etcd_by_peer.contains(&true)
    }

    /// The enforced quotas of all policies except one.
    pub(crate) fn other_quotas(&self, policy: &str) -> Vec<PolicyQuotas> {
        let records = Arc::clone(&self.0.quotas.state.lock().records);
        let others = records.iter().filter(|record| record.policy != policy);
        others
            .map(|record| PolicyQuotas { policy: record.policy.clone(), quotas: quotas_to_json(&record.quotas).into() })
            .collect()
    }

    /// The usage of all budgets.
    pub(crate) fn quota_usage(&self) -> Vec<BudgetUsage> {
        self.0.quotas.fullest(USAGE_MAX, |quota, prefix, usage| BudgetUsage {
            quota: quota.name.clone(),
            prefix: Bytes::copy_from_slice(prefix),
            objects: usage.objects,
            bytes: usage.bytes,
            uncompacted_bytes: usage.uncompacted_bytes,
            hard: Some(BudgetLimits {
                objects: quota.hard.objects,
                bytes: quota.hard.bytes,
                uncompacted_bytes: quota.hard.uncompacted_bytes,
            }),
        })
    }
}

fn record_key(policy: &str) -> Bytes {
    [RECORDS, policy.as_bytes()].concat().into()
}
