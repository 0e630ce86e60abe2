//! Raises the revision of a member that forces a new cluster: `--force-new-cluster-bump-amount`.
//!
//! The lost members may have had later revisions. Clients that have seen those, such as Kubernetes API servers, would
//! keep stale caches if the revisions were used again. After the bump, their watches end as compacted instead.

use std::sync::Arc;

use forebay_edge::tls::Connector;
use forebay_storage::{disk::Disk, schema};
use prometheus::Registry;

use super::{PeerPorts, blocking, error::StartError, open_files, start_from_files};
use crate::{
    apply::warn_of_v2_keys, backend::state::StoredState, config::Config, maintenance::memory::MemoryLimit,
    raft::OpenedLog,
};

/// Refuses a bump that would fail or lose data, before the cluster is forced.
pub(super) fn check(amount: u64, state: &StoredState, log: &OpenedLog) -> Result<(), StartError> {
    if amount == 0 {
        return Ok(());
    }
    let (base, entries) = log.entries().ok().flatten().unwrap_or_default();
    if state.is_before_3_6() && warn_of_v2_keys(base.as_ref(), entries) {
        let reason = "--force-new-cluster-bump-amount would delete the keys of etcd's v2 API; start without it";
        return Err(StartError::Failed(reason.to_owned()));
    }
    bumped_revision(state, amount).map(drop)
}

fn bumped_revision(state: &StoredState, amount: u64) -> Result<i64, StartError> {
    schema::bumped_revision(state.keyspace.reader().revision(), amount)
        .ok_or_else(|| StartError::Failed("--force-new-cluster-bump-amount is too large; try 1000000000".to_owned()))
}

/// Forces the new cluster and raises its revision. Leaves the member stopped.
pub(super) async fn force_and_bump(
    disk: Arc<dyn Disk>,
    config: Config,
    connector: Option<Connector>,
) -> Result<(), StartError> {
    // The log must be applied first. Its txns compare revisions, and would have other outcomes after the bump.
    let no_ports = PeerPorts { connector, ..PeerPorts::default() };
    let member = start_from_files(disk.clone(), config.clone(), no_ports, &Registry::new()).await?;
    let replayed = tokio::select! {
        biased;
        ended = member.ended() => Err(StartError::Failed(ended.to_string())),
        () = member.0.raft.replayed() => Ok(()),
    };
    member.stop().await;
    drop(member);
    replayed?;
    blocking(move || bump(disk, &config)).await
}

fn bump(disk: Arc<dyn Disk>, config: &Config) -> Result<(), StartError> {
    let (_dir, db, state, log) = open_files(config, &MemoryLimit::new(config.memory_limit), disk)?;
    let Some(mut log) = log.filter(|log| !log.has_committed_after(state.applied.index)) else {
        return Err(StartError::Failed("cannot bump the revision, because the db file is behind the log".to_owned()));
    };
    let revision = state.keyspace.reader().revision();
    let bumped = bumped_revision(&state, config.force_new_cluster_bump_amount)?;
    // The log does not show the bump, so members that join must get the db file.
    log.begin_at_db(&state.applied, state.term, &state.membership)?;
    let mut txn = db.begin_write()?;
    schema::compacted_up_to(bumped).iter().try_for_each(|value| value.put(&mut txn))?;
    txn.commit()?;
    tracing::warn!("latest-revision" = revision, "new-latest-revision" = bumped, "bumped the latest revision");
    Ok(())
}
