//! Announces this member's attributes and the cluster version through the log.

use std::time::Duration;

use forebay_proto::{
    etcdserverpb::InternalRaftRequest,
    membershippb::{Attributes, ClusterMemberAttrSetRequest},
};
use tonic::{Code, Status};

use super::cluster_version;
use crate::{
    apply::{self, Outcome},
    auth::Caller,
    member::Member,
    raft::{Proposal, Role},
};

/// The pause between two attempts to publish the member's attributes.
const PUBLISH_PAUSE: Duration = Duration::from_millis(100);

/// Publishes the member's name and client URLs through the log, as every etcd member does at start. Retries until this
/// succeeds, which may take long without a leader.
pub(crate) async fn publish(member: &Member) -> Result<(), Status> {
    let attributes =
        Attributes { name: member.config().name.clone(), client_urls: member.config().advertise_client_urls.clone() };
    let set = ClusterMemberAttrSetRequest { member_id: member.id(), member_attributes: Some(attributes) };
    let request = InternalRaftRequest { cluster_member_attr_set: Some(set), ..Default::default() };
    loop {
        let restored = member.0.raft.next_restore();
        let status = tokio::select! {
            announced = member.announce(request.clone()) => match announced {
                Ok(_) => break,
                Err(status) => status,
            },
            // The snapshot may contain the entry, which then gets no outcome. The member serves no client meanwhile, so
            // propose again instead of waiting for the timeout.
            () = restored => continue,
        };
        // An invalid request would be refused again.
        if status.code() == Code::InvalidArgument {
            return Err(status);
        }
        tracing::warn!(error = status.message(), "failed to publish local member to cluster through raft");
        tokio::time::sleep(PUBLISH_PAUSE).await;
    }
    // A new cluster usually has its version before it serves clients. A silent member must not delay them.
    if member.cluster_version().is_none() && member.raft_status().role == Role::Leader {
        let _ = tokio::time::timeout(cluster_version::FIRST_LOOK, cluster_version::update(member)).await;
    }
    Ok(())
}

impl Member {
    /// Proposes an announcement about this member or the cluster, in a format that all members understand.
    pub(crate) async fn announce(&self, request: InternalRaftRequest) -> Result<Outcome, Status> {
        // A member that joins knows neither the other members nor the cluster version until it has applied the log.
        if !self.0.cluster.current().members.iter().any(|member| member.id == self.id()) {
            self.linearize(self.internal_deadline()).await?;
        }
        // In this order, because the member may learn the version while it asks the others.
        let needs_old_format = cluster_version::begins_before_3_5(self).await || self.has_members_before_3_5();
        let (id, deadline) = (self.next_request_id(), self.internal_deadline());
        let old = needs_old_format.then(|| apply::old_announcement(id, &request)).flatten();
        let Some(data) = old else { return self.propose(&Caller::nobody(), request, deadline).await };
        let applied = self.wait_for(id, deadline, |raft| raft.propose(Proposal { id, data, term: None })).await?;
        self.outcome(applied, deadline)
    }
}
