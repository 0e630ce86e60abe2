//! Moves data directories between etcd and Forebay. The previous process is killed, so most data is only in the WAL.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use forebay_conformance::{
    content::{Content, Progress, content, identities, progress, write},
    faults,
    http::Call,
    mixed::history,
    peers::Release,
    session,
    target::{Target, TargetKind, require},
    tools::Tool,
};
use forebay_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthUserAddRequest, CompactionRequest, DowngradeRequest, HashRequest, MemberAddRequest,
    MemberListRequest, MemberUpdateRequest, PutRequest, StatusRequest, auth_client::AuthClient,
    cluster_client::ClusterClient, downgrade_request::DowngradeAction, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};

use crate::{
    assert_enough_activity,
    harness::tests,
    settings::{seed, setting},
    within,
};

tests! {
    Light the_server_goes_on_where_etcd_3_4_was_killed = within(move_directory(Release::V3_4, false));
    Light etcd_3_5_and_the_server_take_turns = within(move_directory(Release::V3_5, true));
    Light etcd_3_7_and_the_server_take_turns = within(move_directory(Release::V3_7, true));
    Light the_server_goes_on_from_a_snapshot_of_etcd_3_4;
    Light the_server_warns_of_v2_keys_in_the_log_and_in_a_snapshot;
    Light v2_keys_outlast_a_start_from_a_log_with_many_entries = within(start_with_v2_key(Release::V3_4, 100));
    Light v2_keys_outlast_a_start_from_a_log_with_an_upgrade = within(start_with_v2_key(Release::V3_5_33, 0));
    Light a_directory_that_four_releases_wrote_and_one_downgraded_moves_here_and_back;
    Light etcd_3_6_goes_on_after_the_server_has_downgraded;
    Light a_held_member_undoes_a_mistaken_migration;
    Light a_member_that_etcd_3_4_refused_to_add_gets_no_vote;
    Light a_member_that_moved_under_etcd_3_5_1_keeps_its_new_urls;
    Light a_learner_that_moved_under_etcd_3_4_gets_no_vote = within(moved_learner(Release::V3_4));
    Light a_learner_that_moved_under_etcd_3_5_1_gets_no_vote = within(moved_learner(Release::V3_5));
    Light random_histories_of_etcd_3_4_23 = histories(Release::V3_4, 121);
    Medium a_loaded_cluster_of_etcd_3_4_23_moves_here_and_back = moves_under_load(Release::V3_4);
    Light random_histories_of_etcd_3_5_1 = histories(Release::V3_5, 1);
    Medium a_loaded_cluster_of_etcd_3_5_1_moves_here_and_back = moves_under_load(Release::V3_5);
    Light random_histories_of_etcd_3_5_33 = histories(Release::V3_5_33, 1);
    Medium a_loaded_cluster_of_etcd_3_5_33_moves_here_and_back = moves_under_load(Release::V3_5_33);
    Light random_histories_of_etcd_3_6_14 = histories(Release::V3_6_14, 1);
    Medium a_loaded_cluster_of_etcd_3_6_14_moves_here_and_back = moves_under_load(Release::V3_6_14);
    Light random_histories_of_etcd_3_7_1 = histories(Release::V3_7, 1);
    Medium a_loaded_cluster_of_etcd_3_7_1_moves_here_and_back = moves_under_load(Release::V3_7);
    Light a_compaction_goes_on_after_a_restart_and_says_when_it_is_finished =
        within(compaction_goes_on(TargetKind::Server, TargetKind::Server));
    Light the_server_finishes_a_compaction_of_etcd =
        within(compaction_goes_on(TargetKind::REFERENCE, TargetKind::Server));
    Light etcd_finishes_a_compaction_of_the_server =
        within(compaction_goes_on(TargetKind::Server, TargetKind::REFERENCE));
}

/// Flags that delay backend commits, so that all changes are only in the WAL.
const WAL_ONLY: &[&str] = &["--backend-batch-interval=1h", "--backend-batch-limit=1000000"];

/// The same, and the cluster version is not raised. Otherwise an older etcd would refuse the directory afterwards.
const WAL_ONLY_AND_HELD_VERSION: &[&str] =
    &["--backend-batch-interval=1h", "--backend-batch-limit=1000000", "--hold-cluster-version"];

async fn read_state(target: &Target) -> anyhow::Result<(Content, Progress)> {
    Ok((content(target).await?, progress(target).await?))
}

/// Checks that the content is unchanged, and that raft's term and index did not go back.
async fn assert_state_kept(target: &Target, (had, was): (Content, Progress), who: &str) -> anyhow::Result<()> {
    assert_eq!(content(target).await?, had, "{who}");
    let is = progress(target).await?;
    assert!(is.term > was.term && is.index >= was.index, "{who}: {was:?}, then {is:?}");
    Ok(())
}

/// Adds a user and a role without enabling auth.
async fn add_identities(target: &Target) -> anyhow::Result<()> {
    let mut auth = AuthClient::new(session::connect(target).await?);
    let user = AuthUserAddRequest { name: "ann".into(), password: "secret".into(), ..Default::default() };
    auth.user_add(user).await?;
    auth.role_add(AuthRoleAddRequest { name: "reader".into() }).await?;
    Ok(())
}

async fn move_directory(release: Release, and_back: bool) -> anyhow::Result<()> {
    let etcd = TargetKind::Etcd(release);
    require(&[etcd, TargetKind::Server])?;
    let mut target = Target::start(etcd, WAL_ONLY).await?;
    add_identities(&target).await?;
    write(&target, "by etcd").await?;
    let (before, named) = (read_state(&target).await?, identities(&target).await?);
    target.restart_as(TargetKind::Server, WAL_ONLY_AND_HELD_VERSION).await?;
    assert_state_kept(&target, before, &format!("what etcd {release} left is what we found")).await?;
    write(&target, "by forebay").await?;
    let before = read_state(&target).await?;
    if let Some(found) = identities(&target).await? {
        assert_eq!(Some(found), named);
    }
    if and_back {
        target.restart_as(etcd, WAL_ONLY).await?;
        assert_state_kept(&target, before, &format!("what we left is what etcd {release} found")).await?;
        assert_eq!(identities(&target).await?, named, "users and roles went through our hands");
        write(&target, "by etcd again").await?;
        let before = read_state(&target).await?;
        target.restart_as(TargetKind::Server, &[]).await?;
        assert_state_kept(&target, before, "and once more").await?;
    }
    Ok(())
}

async fn the_server_goes_on_from_a_snapshot_of_etcd_3_4() -> anyhow::Result<()> {
    within(async {
        let etcd = TargetKind::Etcd(Release::V3_4);
        require(&[etcd, TargetKind::Server])?;
        let mut target = Target::start(etcd, &["--snapshot-count=20"]).await?;
        write(&target, "before the snapshot").await?;
        write(&target, "after it").await?;
        let before = read_state(&target).await?;
        target.restart_as(TargetKind::Server, &[]).await?;
        assert_state_kept(&target, before, "the log alone does not tell who votes").await
    })
    .await
}

async fn the_server_warns_of_v2_keys_in_the_log_and_in_a_snapshot() -> anyhow::Result<()> {
    within(async {
        let etcd = TargetKind::Etcd(Release::V3_4);
        require(&[etcd, TargetKind::Server])?;
        for (snapshots, has_v2_key) in [(100_000, true), (5, true), (5, false)] {
            let mut target = Target::start(etcd, &["--enable-v2", &format!("--snapshot-count={snapshots}")]).await?;
            if has_v2_key {
                let response = Call::post("/v2/keys/network?value=1", "").method("PUT").send(target.member).await?;
                assert!(response.body_text().contains(r#""action":"set""#), "{}", response.body_text());
            }
            write(&target, "by etcd").await?;
            target.stop().await?;
            let checked = Tool::ours(&["check", "v2store", "--data-dir"])?.run(&[target.data_dir()]);
            let expected = match (has_v2_key, snapshots) {
                (false, _) => "No custom content found",
                (true, 5) => "detected custom content in v2store",
                (true, _) => "detected custom v2 content in WAL records",
            };
            assert!(checked.is_err() == has_v2_key && format!("{checked:?}").contains(expected), "{checked:?}");
            target.restart_as(TargetKind::Server, &["--log-level=warn"]).await?;
            assert_eq!(target.logs().contains("keys of etcd's v2 API"), has_v2_key, "{}", target.logs());
            if has_v2_key {
                target.stop().await?;
                target.restart_as(etcd, &["--enable-v2"]).await?;
                let found = Call::get("/v2/keys/network").send(target.member).await?.body_text();
                assert!(found.contains(r#""value":"1""#), "the warning leaves time to act: {found}");
            }
        }
        Ok(())
    })
    .await
}

/// Starts the server on a log that etcd 3.4 began, and in which `release` wrote a v2 key and this many other keys. The
/// server would usually make a snapshot of it at once.
async fn start_with_v2_key(release: Release, puts: usize) -> anyhow::Result<()> {
    let (first, etcd) = (TargetKind::Etcd(Release::V3_4), TargetKind::Etcd(release));
    require(&[first, etcd, TargetKind::Server])?;
    let mut target = Target::start(first, &[]).await?;
    wait_for_own_cluster_version(&target).await?;
    target.restart_as(etcd, &["--enable-v2"]).await?;
    wait_for_own_cluster_version(&target).await?;
    Call::post("/v2/keys/network?value=1", "").method("PUT").send(target.member).await?;
    let mut kv = KvClient::new(session::connect(&target).await?);
    for _ in 0..puts {
        kv.put(PutRequest { key: "key".into(), ..Default::default() }).await?;
    }
    drop(kv);
    target.stop().await?;

    let bump = ["--force-new-cluster", "--force-new-cluster-bump-amount=1000"];
    target.restart_as(TargetKind::Server, &bump).await.expect_err("a bump needs a snapshot");
    assert!(target.logs().contains("would delete the keys of etcd's v2 API"), "{}", target.logs());
    target.restart_as(TargetKind::Server, &["--snapshot-count=50"]).await?;
    // A snapshot that is due takes a moment.
    tokio::time::sleep(Duration::from_secs(1)).await;
    target.stop().await?;
    target.restart_as(etcd, &["--enable-v2"]).await?;
    let found = Call::get("/v2/keys/network").send(target.member).await?.body_text();
    assert!(found.contains(r#""value":"1""#), "{found}");
    Ok(())
}

/// Waits until the cluster has the minor version of its only member.
async fn wait_for_own_cluster_version(target: &Target) -> anyhow::Result<()> {
    loop {
        let page = Call::get("/version").send(target.member).await?.body_text();
        let versions: serde_json::Value = serde_json::from_str(&page)?;
        let minor = |field: &str| Some(versions[field].as_str()?.rsplit_once('.')?.0);
        if minor("etcdcluster") == minor("etcdserver") {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until the db file has the format of a release from 3.6 on.
async fn storage_becomes(target: &Target, version: &str) -> anyhow::Result<()> {
    let mut maintenance = MaintenanceClient::new(session::connect(target).await?);
    while maintenance.status(StatusRequest {}).await?.into_inner().storage_version != version {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // etcd's status shows the version before it is committed. A hash commits first.
    maintenance.hash(HashRequest {}).await?;
    Ok(())
}

async fn a_directory_that_four_releases_wrote_and_one_downgraded_moves_here_and_back() -> anyhow::Result<()> {
    within(async {
        let etcds = [Release::V3_4, Release::V3_5_33, Release::V3_6_14, Release::V3_7].map(TargetKind::Etcd);
        require(&etcds)?;
        require(&[TargetKind::Server])?;
        // etcd 3.6 and 3.7 stop at v2 requests in the logs of older releases, unless a later snapshot covers them.
        let mut target = Target::start(etcds[0], &["--snapshot-count=20"]).await?;
        for (etcd, storage) in etcds[1..].iter().zip(["", "3.6.0", "3.7.0"]) {
            write(&target, &format!("before {etcd}")).await?;
            target.stop().await?;
            target.restart_as(*etcd, &["--snapshot-count=20"]).await?;
            storage_becomes(&target, storage).await?;
        }
        let downgrade = DowngradeRequest { action: DowngradeAction::Enable as i32, version: "3.6.0".into() };
        MaintenanceClient::new(session::connect(&target).await?).downgrade(downgrade).await?;
        storage_becomes(&target, "3.6.0").await?;
        for (kind, args) in [(etcds[2], &[][..]), (TargetKind::Server, WAL_ONLY_AND_HELD_VERSION), (etcds[2], &[])] {
            let before = read_state(&target).await?;
            target.restart_as(kind, args).await?;
            assert_state_kept(&target, before, &format!("{kind} after the downgrade")).await?;
            write(&target, &format!("by {kind} in term {}", progress(&target).await?.term)).await?;
        }
        Ok(())
    })
    .await
}

async fn etcd_3_6_goes_on_after_the_server_has_downgraded() -> anyhow::Result<()> {
    within(async {
        let etcd = TargetKind::Etcd(Release::V3_6_14);
        require(&[etcd, TargetKind::Server])?;
        let mut target = Target::start(TargetKind::Server, &[]).await?;
        write(&target, "with 3.7").await?;
        storage_becomes(&target, "3.7.0").await?;
        let downgrade = DowngradeRequest { action: DowngradeAction::Enable as i32, version: "3.6.0".into() };
        MaintenanceClient::new(session::connect(&target).await?).downgrade(downgrade).await?;
        storage_becomes(&target, "3.6.0").await?;
        let before = read_state(&target).await?;
        target.stop().await?;
        target.restart_as(etcd, &[]).await?;
        assert_state_kept(&target, before, "after the downgrade").await
    })
    .await
}

async fn a_held_member_undoes_a_mistaken_migration() -> anyhow::Result<()> {
    within(async {
        let etcd = TargetKind::Etcd(Release::V3_5_33);
        require(&[etcd, TargetKind::Server])?;
        let mut target = Target::start(etcd, &[]).await?;
        wait_for_own_cluster_version(&target).await?;
        write(&target, "with 3.5").await?;
        target.stop().await?;
        let data_dir = format!("--data-dir={}", target.data_dir().display());
        Tool::ours(&[])?.run(&["migrate", "--target-version=3.7", &data_dir])?;
        target.restart_as(TargetKind::Server, &["--hold-cluster-version"]).await?;
        storage_becomes(&target, "3.5.0").await?;
        target.stop().await?;
        let migrated = Tool::ours(&[])?.run(&["migrate", "--target-version=3.5", &data_dir])?;
        assert!(migrated.contains("up-to-date"), "{migrated}");
        Ok(())
    })
    .await
}

async fn a_member_that_etcd_3_4_refused_to_add_gets_no_vote() -> anyhow::Result<()> {
    within(async {
        let etcd = TargetKind::Etcd(Release::V3_4);
        require(&[etcd, TargetKind::Server])?;
        let mut target = Target::start(etcd, &[]).await?;
        let mut cluster = ClusterClient::new(session::connect(&target).await?);
        let own = cluster.member_list(MemberListRequest::default()).await?.into_inner().members.remove(0);
        let added = cluster.member_add(MemberAddRequest { peer_ur_ls: own.peer_ur_ls, is_learner: false }).await;
        anyhow::ensure!(added.is_err(), "the URL is taken");
        // No membership change may follow, because it would store the voters in the db file.
        let put = PutRequest { key: "after the mistake".into(), ..Default::default() };
        KvClient::new(session::connect(&target).await?).put(put.clone()).await?;
        target.stop().await?;
        for start in ["the first start", "the second start"] {
            target.restart_as(TargetKind::Server, &[]).await?;
            storage_becomes(&target, "3.7.0").await?;
            KvClient::new(session::connect(&target).await?).put(put.clone()).await.context(start)?;
        }
        Ok(())
    })
    .await
}

async fn a_member_that_moved_under_etcd_3_5_1_keeps_its_new_urls() -> anyhow::Result<()> {
    within(async {
        let etcd = TargetKind::Etcd(Release::V3_5);
        require(&[etcd, TargetKind::Server])?;
        let mut target = Target::start(etcd, &[]).await?;
        let mut cluster = ClusterClient::new(session::connect(&target).await?);
        let id = cluster.member_list(MemberListRequest::default()).await?.into_inner().members[0].id;
        let moved = vec!["http://127.0.0.1:1".to_owned()];
        cluster.member_update(MemberUpdateRequest { id, peer_ur_ls: moved.clone() }).await?;
        write(&target, "after the move").await?;
        target.stop().await?;
        target.restart_as(TargetKind::Server, &[]).await?;
        let mut cluster = ClusterClient::new(session::connect(&target).await?);
        let listed = cluster.member_list(MemberListRequest::default()).await?.into_inner().members;
        assert_eq!(listed[0].peer_ur_ls, moved);
        Ok(())
    })
    .await
}

/// The learner never starts, so the only voter could not write if it counted the learner's vote.
async fn moved_learner(release: Release) -> anyhow::Result<()> {
    let etcd = TargetKind::Etcd(release);
    require(&[etcd, TargetKind::Server])?;
    let mut target = Target::start(etcd, &["--snapshot-count=5"]).await?;
    let mut cluster = ClusterClient::new(session::connect(&target).await?);
    let learner = MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".into()], is_learner: true };
    let id = cluster.member_add(learner).await?.into_inner().member.context("the new member")?.id;
    let write_until_snapshot = async |target: &Target| {
        let mut kv = KvClient::new(session::connect(target).await?);
        for _ in 0..20 {
            kv.put(PutRequest { key: "key".into(), ..Default::default() }).await?;
        }
        anyhow::Ok(())
    };
    // etcd may drop a change of members that directly follows another one, and then never responds.
    write_until_snapshot(&target).await?;
    cluster.member_update(MemberUpdateRequest { id, peer_ur_ls: vec!["http://127.0.0.1:2".into()] }).await?;
    write_until_snapshot(&target).await?;
    for kind in [TargetKind::Server, etcd] {
        target.restart_as(kind, &["--snapshot-count=5"]).await?;
        write_until_snapshot(&target).await.with_context(|| kind.to_string())?;
    }
    Ok(())
}

/// Moves random clusters of one release to Forebay and back. `HISTORIES` sets a duration in seconds, and `SEED` another
/// first seed.
async fn histories(release: Release, seed: u64) -> anyhow::Result<()> {
    require(&[TargetKind::Server, TargetKind::Etcd(release)])?;
    let seed = setting("SEED").unwrap_or(seed);
    let length = Duration::from_secs(setting("HISTORIES").unwrap_or(0));
    history::check(release, seed, length).await.with_context(|| format!("with SEED={seed}"))
}

/// Moves a cluster under load to Forebay and back.
async fn moves_under_load(release: Release) -> anyhow::Result<()> {
    require(&[TargetKind::Server, TargetKind::Etcd(release)])?;
    let report = faults::swaps(release, seed()).await?;
    assert_enough_activity(&report);
    Ok(())
}

/// A compaction that takes a minute.
const SLOW_COMPACTION: &[&str] = &["--compaction-batch-limit=10", "--compaction-sleep-interval=3s"];

/// Kills a member during a compaction, and starts one that has to finish it.
async fn compaction_goes_on(from: TargetKind, to: TargetKind) -> anyhow::Result<()> {
    require(&[from, to])?;
    let mut target = Target::start(from, SLOW_COMPACTION).await?;
    let mut kv = KvClient::new(session::connect(&target).await?);
    for n in 0..200 {
        kv.put(PutRequest { key: "key".into(), value: format!("{n}").into(), ..Default::default() }).await?;
    }
    kv.compact(CompactionRequest { revision: 190, physical: false }).await?;
    let before = read_state(&target).await?;
    target.restart_as(to, &["--log-level=info"]).await?;
    let began = Instant::now();
    while !target.logs().lines().any(|line| line.contains("finished scheduled compaction") && line.contains("190")) {
        anyhow::ensure!(began.elapsed() < Duration::from_secs(30), "the compaction is not finished:\n{}", target.log());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_state_kept(&target, before, "what is compacted was so before").await
}
