//! Downgrades of the cluster to the previous minor version.
//!
//! A client requests the downgrade. The leader then lowers the cluster version. The downgrade ends when every member
//! runs the target version.

use std::time::Duration;

use forebay_proto::{Error, etcdserverpb::InternalRaftRequest, membershippb::DowngradeInfoSetRequest};
use tonic::Status;

use super::cluster_version;
use crate::{
    auth::Caller,
    member::{Deadline, Member},
    raft::Role,
    version::Version,
};

impl Member {
    /// Checks if the cluster can be downgraded to `version`. Returns the current cluster version.
    pub(crate) async fn validate_downgrade(&self, version: &str, deadline: Deadline) -> Result<String, Status> {
        self.check_downgrade(version, deadline).await.map(|(current, _)| text(current))
    }

    /// Begins a downgrade to `version`.
    pub(crate) async fn enable_downgrade(&self, version: &str, deadline: Deadline) -> Result<String, Status> {
        let (current, target) = self.check_downgrade(version, deadline).await?;
        self.set_downgrade(Some(target), deadline).await?;
        Ok(text(current))
    }

    /// Cancels a downgrade. Succeeds also if there is none.
    pub(crate) async fn cancel_downgrade(&self, deadline: Deadline) -> Result<String, Status> {
        let current = self.current_version()?;
        self.linearize(deadline).await?;
        if self.downgrade_target().is_some() {
            self.set_downgrade(None, deadline).await?;
        }
        Ok(text(current))
    }

    fn current_version(&self) -> Result<Version, Error> {
        self.cluster_version().as_deref().and_then(Version::parse).ok_or(Error::ClusterVersionUnavailable)
    }

    async fn check_downgrade(&self, version: &str, deadline: Deadline) -> Result<(Version, Version), Status> {
        // A version may have only a major and a minor number.
        let dots = version.matches('.').count();
        let padded = if dots == 1 { format!("{version}.0") } else { version.to_owned() };
        let target = Version::parse(&padded).ok_or(Error::WrongDowngradeVersionFormat)?.minor();
        let current = self.current_version()?;
        if self.has_members_before_3_5() {
            return Err(Error::NotCapable.into());
        }
        // Wait for all earlier entries, because this member may not know the latest state.
        self.linearize(deadline).await?;
        if target != current.one_below() {
            return Err(Error::InvalidDowngradeTargetVersion.into());
        }
        if self.downgrade_target().is_some() {
            return Err(Error::DowngradeInProcess.into());
        }
        if current < Version::server().minor() && cluster_version::are_all_above(self, current).await {
            tracing::warn!(
                cluster_version = %current,
                "refused a downgrade, because every member runs a newer release; replace them with the cluster's \
                 version first"
            );
            return Err(Error::InvalidDowngradeTargetVersion.into());
        }
        Ok((current, target))
    }

    async fn set_downgrade(&self, target: Option<Version>, deadline: Deadline) -> Result<(), Status> {
        let ver = target.map_or_else(String::new, |target| target.to_string());
        let set = DowngradeInfoSetRequest { enabled: target.is_some(), ver };
        let request = InternalRaftRequest { downgrade_info_set: Some(set), ..Default::default() };
        self.propose(&Caller::nobody(), request, deadline).await.map(drop)
    }
}

/// Formats the major and minor version, as this service returns versions.
fn text(version: Version) -> String {
    format!("{}.{}", version.major, version.minor)
}

/// Ends a downgrade when every member runs the target version. Only the leader does this. Returns when the member
/// stops.
pub(crate) async fn watch(member: Member, interval: Duration) {
    let work = async {
        loop {
            tokio::time::sleep(interval).await;
            let Some(target) = member.downgrade_target().filter(|_| member.raft_status().role == Role::Leader) else {
                continue;
            };
            if cluster_version::all_are(&member, target).await {
                tracing::info!(cluster_version = %target, "the cluster has been downgraded");
                if let Err(status) = member.set_downgrade(None, member.internal_deadline()).await {
                    tracing::warn!(error = status.message(), "failed to cancel downgrade");
                }
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = member.draining() => {}
    }
}
