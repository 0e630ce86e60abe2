//! No Forebay command changes the data directory of a running member, whether that is etcd or Forebay. Likewise, a
//! Forebay member locks out etcd and its tools.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, ensure};
use forebay_conformance::{
    content::{content, write},
    peers::{self, Missing, Release},
    target::{NAME, Target, TargetKind, require},
};
use forebay_loadtest::process::{KillOnDrop, free_address};
use rustix::process::Signal;

use crate::{for_each_installed, harness::tests, within};

tests! {
    Light the_directory_of_a_running_etcd_3_4_is_left_alone =
        within(commands_change_nothing(TargetKind::Etcd(Release::V3_4)));
    Light the_directory_of_a_running_etcd_3_5_is_left_alone =
        within(commands_change_nothing(TargetKind::Etcd(Release::V3_5)));
    Light the_directory_of_a_running_etcd_3_7_is_left_alone =
        within(commands_change_nothing(TargetKind::Etcd(Release::V3_7)));
    Light the_directory_of_a_running_member_of_ours_is_left_alone = within(commands_change_nothing(TargetKind::Server));
    Light a_running_member_of_ours_keeps_etcd_and_its_tools_out = within(keeps_etcd_out());
}

/// Returns the modification time and content of everything below a path.
fn state(path: &Path) -> anyhow::Result<BTreeMap<PathBuf, (SystemTime, Vec<u8>)>> {
    let metadata = fs::metadata(path)?;
    let mut found = BTreeMap::new();
    let content = if metadata.is_dir() { Vec::new() } else { fs::read(path)? };
    found.insert(path.to_owned(), (metadata.modified()?, content));
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            found.extend(state(&entry?.path())?);
        }
    }
    Ok(found)
}

/// The flags of a member that is started on a directory by mistake.
fn member_flags(target: &Target, dir: &str) -> anyhow::Result<Vec<String>> {
    let (client, peer) = (format!("http://{}", free_address()?), format!("http://{}", free_address()?));
    let own = format!("http://{}", target.peer);
    let flags = [
        ("name", NAME),
        ("data-dir", dir),
        ("listen-client-urls", &client),
        ("advertise-client-urls", &client),
        ("listen-peer-urls", &peer),
        ("initial-advertise-peer-urls", &own),
        ("initial-cluster", &format!("{NAME}={own}")),
    ];
    Ok(flags.iter().map(|(name, value)| format!("--{name}={value}")).collect())
}

/// Returns every Forebay command that takes a data directory, each with true if it changes the directory.
fn commands(target: &Target) -> anyhow::Result<Vec<(Vec<String>, bool)>> {
    let dir = target.data_dir().to_str().context("UTF-8")?.to_owned();
    let (db, log) = (format!("{dir}/member/snap/db"), format!("{dir}/member/wal"));
    let snapshot = target.scratch().join("snapshot").to_str().context("UTF-8")?.to_owned();
    let endpoints = format!("--endpoints={}", target.client);
    let split = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
    let member = member_flags(target, &dir)?;
    let elsewhere = target.scratch().join("elsewhere").to_str().context("UTF-8")?.to_owned();
    let mut other_dir = member_flags(target, &elsewhere)?;
    other_dir.push(format!("--wal-dir={log}"));
    let tls = member.iter().map(|flag| flag.replace("listen-client-urls=http:", "listen-client-urls=https:")).collect();
    let changing = [
        [split("server"), member.clone()].concat(),
        [split("server --auto-tls"), tls].concat(),
        [split("server --force-new-cluster"), member.clone()].concat(),
        [split("server"), other_dir].concat(),
        [split("up"), member].concat(),
        split(&format!("utl defrag --timeout=100ms --data-dir={dir}")),
        split(&format!("utl defrag --timeout=100ms --data-dir={db}")),
        split(&format!("utl migrate --timeout=100ms --target-version=3.5 --force --data-dir={dir}")),
        split(&format!("utl heal --timeout=100ms --force --data-dir={dir} {endpoints}")),
        split(&format!("utl snapshot restore {snapshot} --data-dir={dir}")),
        split(&format!("utl snapshot restore {snapshot} --data-dir={elsewhere}.etcd --wal-dir={log}")),
    ];
    let reading = [
        split(&format!("utl check --timeout=100ms {dir}")),
        split(&format!("utl hashkv --timeout=100ms {db}")),
        split(&format!("utl space {db}")),
        split(&format!("utl snapshot status {db}")),
        split(&format!("utl dump-logs {dir}")),
        split(&format!("utl dump-db list-bucket {db} --timeout=100ms")),
        split(&format!("doctor --data-dir={dir}")),
    ];
    let changing = changing.into_iter().map(|args| (args, true));
    Ok(changing.chain(reading.into_iter().map(|args| (args, false))).collect())
}

/// Runs a program, which may wait for a lock for ever. Returns whether it succeeded, or `None` if it was killed after
/// `limit`.
async fn succeeds_within(program: &Path, args: &[String], log: &Path, limit: Duration) -> anyhow::Result<Option<bool>> {
    let log = fs::File::create(log)?;
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    let mut child = KillOnDrop(command.spawn().with_context(|| format!("cannot run {command:?}"))?);
    Ok(crate::exit_within(&mut child, limit).await?.map(|status| status.success()))
}

/// Starts a member, and then runs every Forebay command on the member's data directory.
async fn commands_change_nothing(kind: TargetKind) -> anyhow::Result<()> {
    require(&[kind, TargetKind::Server])?;
    let forebay = peers::forebay()?;
    let target = Target::start(kind, &["--snapshot-count=20"]).await?;
    write(&target, "before").await?;
    let expected = content(&target).await?;
    target.save(&target.scratch().join("snapshot")).await?;
    // Temporary files that a starting member would remove from an unlocked directory.
    for leftover in ["snap/db.tmp.7", "snap/tmp7.snap", "snap/0000000000000007.snap.db", "wal/7.tmp"] {
        fs::write(target.data_dir().join("member").join(leftover), "half a file")?;
    }
    // A paused member keeps its locks, and changes no files.
    target.signal(Signal::STOP)?;
    let before = state(&target.data_dir())?;
    let log = target.scratch().join("command.log");
    for (args, changes) in commands(&target)? {
        let succeeded = succeeds_within(&forebay, &args, &log, Duration::from_secs(30)).await?;
        let output = fs::read_to_string(&log)?;
        ensure!(state(&target.data_dir())? == before, "{args:?} changed the directory of a running {kind}:\n{output}");
        ensure!(!changes || succeeded == Some(false), "{args:?} was not refused ({succeeded:?}):\n{output}");
        let is_restore = args.contains(&"restore".to_owned());
        ensure!(!changes || is_restore || output.contains("locked by another process"), "{args:?}:\n{output}");
    }
    target.signal(Signal::CONT)?;
    assert_eq!(content(&target).await?, expected);
    write(&target, "after").await?;
    Ok(())
}

/// Starts our member, and then an etcd and etcd's tools on its directory.
async fn keeps_etcd_out() -> anyhow::Result<()> {
    require(&[TargetKind::Server])?;
    let mut target = Target::start(TargetKind::Server, &["--snapshot-count=20"]).await?;
    write(&target, "before").await?;
    let expected = content(&target).await?;
    let dir = target.data_dir().to_str().context("UTF-8")?.to_owned();
    let db = format!("{dir}/member/snap/db");
    let mut others = vec![
        ("3.7/etcdutl", vec!["defrag".to_owned(), format!("--data-dir={dir}")]),
        ("3.5/etcdutl", vec!["defrag".to_owned(), format!("--data-dir={dir}")]),
        ("3.7/etcdutl", vec!["migrate".to_owned(), "--target-version=3.5".to_owned(), format!("--data-dir={dir}")]),
        ("tools/bbolt", vec!["compact".to_owned(), "-o".to_owned(), format!("{db}.compacted"), db.clone()]),
    ];
    for program in ["3.4/etcd", "3.5/etcd", "3.7/etcd"] {
        others.push((program, member_flags(&target, &dir)?));
    }
    let inode = |path: &str| anyhow::Ok(std::os::unix::fs::MetadataExt::ino(&fs::metadata(path)?));
    let was = inode(&db)?;
    let log = target.scratch().join("command.log");
    let attempts = for_each_installed(others, async |(program, args)| {
        let path = peers::require_tool(program)?;
        let succeeded = succeeds_within(&path, &args, &log, Duration::from_secs(2)).await?;
        ensure!(succeeded != Some(true), "{program} {args:?} had its way:\n{}", fs::read_to_string(&log)?);
        ensure!(inode(&db)? == was, "{program} {args:?} put another db file there");
        Ok(())
    })
    .await;
    // If the only error is a program that is not installed, still check the member's data.
    if attempts.as_ref().is_err_and(|error| !error.is::<Missing>()) {
        return attempts;
    }
    assert_eq!(content(&target).await?, expected);
    write(&target, "after").await?;
    let expected = content(&target).await?;
    target.restart().await?;
    assert_eq!(content(&target).await?, expected);
    attempts
}
