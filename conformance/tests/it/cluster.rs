//! Clusters of real processes: members are killed, replaced, moved between etcd and Forebay, and lose nothing.

use std::time::Duration;

use anyhow::Context as _;
use forebay_conformance::{
    cluster::{Cluster, SLOW_ELECTIONS},
    peers::{self, Release},
    target::{TargetKind, require},
    tools::Tool,
};
use forebay_loadtest::{
    client::Target,
    process::{Process, free_address},
};
use forebay_proto::etcdserverpb::{
    DowngradeRequest, PutRequest, RangeRequest, downgrade_request::DowngradeAction, kv_client::KvClient,
};

use crate::harness::tests;

tests! {
    Light three_members_go_on_when_their_leader_is_killed;
    Light a_member_joins_an_etcd_3_4_cluster_leads_it_and_follows_again = joins(Release::V3_4);
    Light etcd_3_4_takes_back_a_cluster_whose_version_a_member_has_held;
    Light a_member_joins_an_etcd_3_7_cluster_leads_it_and_follows_again = joins(Release::V3_7);
    Light a_member_joins_an_etcd_3_5_cluster_leads_it_and_follows_again = joins(Release::V3_5);
    Light a_cluster_moves_from_etcd_to_forebay_and_back_member_by_member;
    Light members_and_an_etcd_start_a_cluster_through_a_discovery_service;
    Light a_member_that_lags_far_behind_gets_a_snapshot;
    Light a_follower_lists_a_learner_that_it_has_promoted_as_a_voter;
    Light a_learner_is_promoted_and_a_removed_member_ends_by_itself;
    Light etcd_3_6_joins_after_a_downgrade;
    Light clients_of_each_release_avoid_a_learner_among_their_endpoints;
    Light a_member_with_too_low_a_limit_of_learners_does_not_start;
    Light after_a_restore_into_a_larger_cluster_all_members_vote = restore_into_a_larger_cluster("3.7/etcdutl");
    Light etcdctl_3_4_restores_a_backup_of_3_7_for_our_members = restore_into_a_larger_cluster("3.4/etcdctl");
    Light a_gateway_follows_while_all_members_are_replaced_and_no_call_fails;
}

const ETCD_3_4: TargetKind = TargetKind::Etcd(Release::V3_4);
const ETCD_3_7: TargetKind = TargetKind::Etcd(Release::V3_7);

async fn members_and_an_etcd_start_a_cluster_through_a_discovery_service() -> anyhow::Result<()> {
    require(&[TargetKind::Server, ETCD_3_7])?;
    let service = Cluster::start(&[ETCD_3_7], &[]).await?;
    service.put(0, "/_etcd/registry/blue/_config/size", "3").await?;
    let endpoints = format!("--discovery-endpoints={}", service.members[0].url());
    let flags = ["--initial-cluster=", "--discovery-token=blue", &endpoints];
    let cluster = Cluster::start(&[TargetKind::Server, ETCD_3_7, TargetKind::Server], &flags).await?;
    cluster.put(1, "key", "value").await?;
    cluster.agree().await?;
    for member in &cluster.members {
        let key = format!("/_etcd/registry/blue/members/{:x}", member.id().await?);
        assert_eq!(service.members[0].get(&key, false).await?.count, 1, "{key}");
    }
    Ok(())
}

async fn three_members_go_on_when_their_leader_is_killed() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut cluster = Cluster::start(&[TargetKind::Server; 3], &[]).await?;
    let leader = cluster.leader().await?;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.put(follower, "a", "by a follower").await?;
    let read = cluster.members[other].get("a", false).await?;
    assert_eq!(read.kvs[0].value, "by a follower", "a linearizable read of another follower sees it");
    cluster.kill(leader);
    cluster.put(follower, "b", "without the leader").await?;
    cluster.restart_as(leader, TargetKind::Server).await?;
    let read = cluster.members[leader].get("b", false).await?;
    assert_eq!(read.kvs[0].value, "without the leader");
    cluster.agree().await?;
    Ok(())
}

async fn joins(release: Release) -> anyhow::Result<()> {
    let etcd = TargetKind::Etcd(release);
    require(&[TargetKind::Server, etcd])?;
    let mut cluster = Cluster::start(&[etcd; 3], &[]).await?;
    for n in 0..50 {
        cluster.put(n % 3, &format!("before/{n}"), "etcd").await?;
    }
    let ours = cluster.join(0, TargetKind::Server, false).await?;
    cluster.agree().await?;
    cluster.put(ours, "by us", "1").await?;
    cluster.move_leader(ours).await?;
    for n in 0..50 {
        cluster.put(n % 4, &format!("led by us/{n}"), "forebay").await?;
    }
    cluster.agree().await?;
    cluster.move_leader(0).await?;
    for n in 0..50 {
        cluster.put(n % 4, &format!("led by etcd again/{n}"), "etcd").await?;
    }
    cluster.agree().await?;
    Ok(())
}

async fn etcd_3_4_takes_back_a_cluster_whose_version_a_member_has_held() -> anyhow::Result<()> {
    require(&[TargetKind::Server, ETCD_3_4])?;
    // Nothing reaches the db files, so etcd applies every entry that Forebay wrote.
    let mut cluster = Cluster::start(&[ETCD_3_4; 3], &["--backend-batch-interval=1h"]).await?;
    cluster.set_server_args(&["--hold-cluster-version"]);
    cluster.put(0, "before", "etcd").await?;
    cluster.start_all_as(TargetKind::Server).await?;
    let joined = cluster.join(0, TargetKind::Server, false).await?;
    cluster.put(joined, "joined", "forebay").await?;
    cluster.start_all_as(ETCD_3_4).await?;
    cluster.put(joined, "after", "etcd").await?;
    assert_eq!(cluster.agree().await?, 4);
    Ok(())
}

async fn a_cluster_moves_from_etcd_to_forebay_and_back_member_by_member() -> anyhow::Result<()> {
    require(&[TargetKind::Server, ETCD_3_7])?;
    let mut cluster = Cluster::start(&[ETCD_3_7; 3], &[]).await?;
    for kind in [TargetKind::Server, ETCD_3_7] {
        for member in 0..3 {
            cluster.stop(member).await?;
            cluster.put((member + 1) % 3, &format!("{kind}/{member}/while it is away"), "1").await?;
            cluster.restart_as(member, kind).await?;
            cluster.put(member, &format!("{kind}/{member}/when it is back"), "2").await?;
            cluster.agree().await?;
        }
    }
    Ok(())
}

async fn a_member_that_lags_far_behind_gets_a_snapshot() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let args = ["--snapshot-count=20", "--snapshot-catchup-entries=5"];
    let mut cluster = Cluster::start(&[TargetKind::Server; 3], &args).await?;
    let follower = (cluster.leader().await? + 1) % 3;
    for round in 0..3 {
        cluster.kill(follower);
        for n in 0..200 {
            cluster.put((follower + 1) % 3, &format!("{round}/{n}"), "value").await?;
        }
        cluster.restart_as(follower, TargetKind::Server).await?;
        cluster.agree().await?;
    }
    Ok(())
}

/// `promote` checks the list in the response. A follower often applies the change only after the leader has answered.
async fn a_follower_lists_a_learner_that_it_has_promoted_as_a_voter() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut cluster = Cluster::start(&[TargetKind::Server; 2], &[]).await?;
    for _ in 0..3 {
        let leader = cluster.leader().await?;
        let learner = cluster.join(leader, TargetKind::Server, true).await?;
        cluster.promote(usize::from(leader == 0), cluster.members[learner].id().await?).await?;
        cluster.wait_until_serving().await?;
    }
    Ok(())
}

async fn a_learner_is_promoted_and_a_removed_member_ends_by_itself() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut cluster = Cluster::start(&[TargetKind::Server], &[]).await?;
    let second = cluster.join(0, TargetKind::Server, true).await?;
    let id = cluster.members[second].id().await?;
    let refused = cluster.members[second].put("a", "1").await.unwrap_err();
    assert!(refused.message().contains("rpc not supported for learner"), "{refused}");
    cluster.promote(0, id).await?;
    cluster.wait_until_serving().await?;
    let third = cluster.join(second, TargetKind::Server, false).await?;
    cluster.put(third, "a", "1").await?;
    cluster.agree().await?;

    cluster.remove(0, id).await?;
    assert!(cluster.wait_for_exit(second).await?, "a removed member ends well");
    cluster.put(third, "b", "2").await?;
    cluster.agree().await?;
    cluster.spawn(second)?;
    let log = cluster.wait_for_refusal(second).await?;
    // Bitnami's start script waits for this text of etcd. The last line is that of the second start.
    let last = log.lines().last().unwrap_or_default();
    assert!(last.contains("the member has been permanently removed from the cluster"), "{log}");
    Ok(())
}

async fn etcd_3_6_joins_after_a_downgrade() -> anyhow::Result<()> {
    let etcd = TargetKind::Etcd(Release::V3_6_14);
    require(&[TargetKind::Server, etcd])?;
    let mut cluster = Cluster::unstarted(&[TargetKind::Server])?;
    cluster.set_server_args(&["--hold-cluster-version"]);
    cluster.spawn(0)?;
    cluster.wait_until_serving().await?;
    for (storage, action) in [("3.7.0", DowngradeAction::Enable), ("3.6.0", DowngradeAction::Cancel)] {
        while cluster.members[0].status().await?.storage_version != storage {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let request = DowngradeRequest { action: action as i32, version: "3.6.0".into() };
        cluster.members[0].maintenance().downgrade(request).await?;
    }
    let joined = cluster.join(0, etcd, false).await?;
    cluster.put(joined, "a", "1").await?;
    cluster.agree().await.map(drop)
}

async fn clients_of_each_release_avoid_a_learner_among_their_endpoints() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let clients = [Tool::etcd("3.4/etcdctl")?, Tool::etcd("3.5.33/etcdctl")?, Tool::etcd("3.7/etcdctl")?];
    let mut cluster = Cluster::start(&[TargetKind::Server], &[]).await?;
    let learner = cluster.join(0, TargetKind::Server, true).await?;
    let endpoints = format!("--endpoints={},{}", cluster.members[learner].url(), cluster.members[0].url());
    // etcdctl begins with any endpoint, so one run would often miss the learner. Up to 3.4 it repeats only reads.
    for _ in 0..8 {
        clients.iter().try_for_each(|etcdctl| etcdctl.run(&[&endpoints, "get", "a"]).map(drop))?;
        clients[1..].iter().try_for_each(|etcdctl| etcdctl.run(&[&endpoints, "put", "a", "1"]).map(drop))?;
    }

    let ctl = |words: &str| Tool::ctl()?.run(&Vec::from_iter([endpoints.as_str()].into_iter().chain(words.split(' '))));
    let granted = ctl("lease grant 600")?;
    let lease = granted.split(' ').nth(1).context("a lease ID")?;
    for _ in 0..8 {
        ctl(&format!("lease keep-alive --once {lease}"))?;
    }
    ["user add root:secret", "user grant-role root root", "auth enable"]
        .into_iter()
        .try_for_each(|words| ctl(words).map(drop))?;
    for _ in 0..4 {
        ctl(&format!("--user=root:secret lease keep-alive --once {lease}"))?;
    }
    Ok(())
}

async fn a_member_with_too_low_a_limit_of_learners_does_not_start() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut cluster = Cluster::start(&[TargetKind::Server], &["--max-learners=2"]).await?;
    for _ in 0..2 {
        cluster.join(0, TargetKind::Server, true).await?;
    }
    cluster.stop(0).await?;
    cluster.set_server_args(&["--max-learners=1"]);
    cluster.spawn(0)?;
    let log = cluster.wait_for_refusal(0).await?;
    assert!(log.contains("the cluster has 2 learners, more than --max-learners allows"), "{log}");
    Ok(())
}

/// etcdutl leaves the voters of the old cluster in the db file, and the first member keeps its ID.
async fn restore_into_a_larger_cluster(restorer: &str) -> anyhow::Result<()> {
    require(&[TargetKind::Server, ETCD_3_7])?;
    let etcdctl = Tool::etcd("3.7/etcdctl").context("it comes with etcd")?;
    let restorer = Tool::etcd(restorer)?;
    let mut cluster = Cluster::start(&[ETCD_3_7], &[]).await?;
    cluster.put(0, "before", "alone").await?;
    let snapshot = cluster.scratch().join("snapshot");
    etcdctl.run(&["snapshot", "save", &snapshot.to_string_lossy(), "--endpoints", &cluster.members[0].url()])?;
    for _ in 0..2 {
        cluster.add_unstarted(TargetKind::Server)?;
    }
    cluster.restore(&snapshot, &restorer)?;
    cluster.start_all_as(TargetKind::Server).await?;
    cluster.kill(0);
    cluster.put(1, "after", "without the first").await?;
    cluster.restart_as(0, TargetKind::Server).await?;
    assert_eq!(cluster.agree().await?, 3);
    Ok(())
}

async fn a_gateway_follows_while_all_members_are_replaced_and_no_call_fails() -> anyhow::Result<()> {
    require(&[TargetKind::Server, ETCD_3_7])?;
    let mut cluster =
        Cluster::start(&[ETCD_3_7; 3], &[SLOW_ELECTIONS, &["--strict-reconfig-check=false"]].concat()).await?;
    let (at, endpoints) = (free_address()?, cluster.running().map(|node| node.url()).collect::<Vec<_>>().join(","));
    let args = ["gateway".into(), format!("--endpoints={endpoints}"), format!("--listen-client-urls=http://{at}")];
    let log = cluster.scratch().join("gateway.log");
    let _gateway = Process::start(&peers::forebay()?, &args, at, log.clone())?;
    let mut kv = KvClient::new(Target::at(at).connect(1).await?.remove(0));
    // Even with etcd, a write may fail during a leader change. So the load pauses while the leader changes.
    let pause = tokio::sync::Mutex::new(());
    let mut call = async || {
        let _running = pause.lock().await;
        kv.put(PutRequest { key: "k".into(), ..Default::default() }).await?;
        kv.range(RangeRequest { key: "k".into(), ..Default::default() }).await
    };
    call().await?;
    let replace = async {
        for old in 0..3 {
            let new = cluster.join(old, ETCD_3_7, true).await?;
            cluster.promote(old, cluster.members[new].id().await?).await?;
            let url = cluster.members[new].url();
            cluster.wait("the new endpoint", async |_| Ok(std::fs::read_to_string(&log)?.contains(&url))).await?;
            let (id, paused) = (cluster.members[old].id().await?, pause.lock().await);
            cluster.move_leader(new).await?;
            drop(paused);
            cluster.stop(old).await?;
            cluster.remove_stopped(new, old, id).await?;
        }
        anyhow::Ok(())
    };
    let load = async {
        loop {
            if let Err(status) = call().await {
                break status;
            }
        }
    };
    tokio::select! {
        replaced = replace => replaced?,
        failed = load => anyhow::bail!("a call failed: {failed}"),
    }
    Ok(call().await.map(drop)?)
}
