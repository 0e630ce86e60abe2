//! Runs etcd's offline tools on our files, and our tools on etcd's files. Both must print the same output. A snapshot
//! that one side restores must work with the other side's server.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
};

use forebay_conformance::{
    content::{self, Content},
    peers::{self, Missing, Release},
    session,
    target::{NAME, Target, TargetKind, require},
    tools::Tool,
};
use forebay_proto::etcdserverpb::{PutRequest, RangeRequest, kv_client::KvClient};
use tokio::task::JoinHandle;

use crate::{harness::tests, within};

tests! {
    Light etcds_tools_read_our_files_as_ours_do = within(compare_tools(TargetKind::Server));
    Light our_tools_read_files_of_etcd_3_7_as_etcds_do = within(compare_tools(TargetKind::Etcd(Release::V3_7)));
    Light our_tools_read_files_of_etcd_3_5_as_etcds_do = within(compare_tools(TargetKind::Etcd(Release::V3_5)));
    Light auger_extracts_from_our_files_what_space_prints = within(compare_with_auger(TargetKind::Server));
    Light space_prints_of_files_of_etcd_3_7_what_auger_does =
        within(compare_with_auger(TargetKind::Etcd(Release::V3_7)));
    Light space_prints_of_files_of_etcd_3_5_what_auger_does =
        within(compare_with_auger(TargetKind::Etcd(Release::V3_5)));
    Light our_snapshots_are_restored_by_either_side = within(restore_snapshots(TargetKind::Server, &RESTORE_CASES));
    Light etcds_snapshots_are_restored_by_either_side =
        within(restore_snapshots(TargetKind::Etcd(Release::V3_7), &RESTORE_CASES));
    Light snapshots_of_etcd_3_5_are_restored_by_either_side;
    Light the_db_file_of_one_restore_is_refused_with_the_log_of_another = within(mix_two_restores());
    Heavy a_snapshot_under_load_is_consistent = within(saved_while_written());
}

/// In each pair, etcd's tool comes first and ours second.
struct Tools {
    etcdutl: [Tool; 2],
    /// Prints fewer fields about a file than later releases, and counts the keys differently.
    etcdutl_3_5: Tool,
    dump_db: [Tool; 2],
    dump_logs: [Tool; 2],
    /// Prints pointers instead of numbers, so only its counts are compared. It must not crash.
    dump_logs_3_7: Tool,
    bbolt: Tool,
}

fn tools() -> Result<Tools, Missing> {
    Ok(Tools {
        etcdutl: [Tool::etcd("3.7/etcdutl")?, Tool::ours(&[])?],
        etcdutl_3_5: Tool::etcd("3.5/etcdutl")?,
        dump_db: [Tool::etcd("tools/etcd-dump-db")?, Tool::ours(&["dump-db"])?],
        dump_logs: [Tool::etcd("3.6/etcd-dump-logs")?, Tool::ours(&["dump-logs"])?],
        dump_logs_3_7: Tool::etcd("tools/etcd-dump-logs")?,
        bbolt: Tool::etcd("tools/bbolt")?,
    })
}

const ENTRY_TYPES: [&str; 12] = [
    "Normal,ConfigChange",
    "ConfigChange",
    "Request",
    "InternalRaftRequest",
    "IRRRange",
    "IRRPut",
    "IRRDeleteRange",
    "IRRTxn",
    "IRRCompaction",
    "IRRLeaseGrant",
    "IRRLeaseRevoke",
    "IRRLeaseCheckpoint",
];

/// Runs both tools, and checks that their simplified outputs are equal. Returns that output.
fn compare_output(tools: &[Tool; 2], args: &[&str], simplify: fn(&str) -> String) -> anyhow::Result<String> {
    let [theirs, ours] = [simplify(&tools[0].run(args)?), simplify(&tools[1].run(args)?)];
    anyhow::ensure!(theirs == ours, "{args:?}: etcd's prints\n{theirs}\nours prints\n{ours}");
    Ok(ours)
}

fn unchanged(text: &str) -> String {
    text.to_owned()
}

/// Removes the text of each entry, because it depends on the release of the protobuf library.
fn without_text(text: &str) -> String {
    let cut = |line: &str| line.split('\t').take(3).map(|cell| format!("{}\t", cell.trim())).collect::<String>();
    text.lines().map(|line| cut(line) + "\n").collect()
}

/// Keeps only the lines with the number of entries of each type.
fn count(text: &str) -> String {
    text.lines().filter(|line| line.starts_with("Entry types")).collect()
}

/// Keeps the fields on which etcdutl 3.5 agrees with later releases.
fn hash_and_revision(status: &str) -> String {
    let status: serde_json::Value = serde_json::from_str(status).unwrap_or_default();
    format!("{} {}", status["hash"], status["revision"])
}

/// Compares all commands that read the files of a stopped member.
fn compare_readers(tools: &Tools, data_dir: &Path, is_ours: bool) -> anyhow::Result<()> {
    let dir = data_dir.to_str().expect("a temporary directory is UTF-8");
    let db = format!("{dir}/member/snap/db");
    for shape in ["simple", "table", "json", "fields"] {
        compare_output(&tools.etcdutl, &["snapshot", "status", &db, "-w", shape], unchanged)?;
    }
    let of_3_5 = [tools.etcdutl_3_5.clone(), tools.etcdutl[1].clone()];
    compare_output(&of_3_5, &["snapshot", "status", &db, "-w", "json"], hash_and_revision)?;
    for bucket in compare_output(&tools.dump_db, &["list-bucket", &db], unchanged)?.lines() {
        compare_output(&tools.dump_db, &["iterate-bucket", &db, bucket], unchanged)?;
        compare_output(&tools.dump_db, &["iterate-bucket", &db, bucket, "--decode"], unchanged)?;
        compare_output(&tools.dump_db, &["iterate-bucket", &db, bucket, "--limit", "2"], unchanged)?;
    }
    compare_output(&tools.dump_db, &["hash", &db], unchanged)?;
    for types in ENTRY_TYPES {
        let flag = format!("-entry-type={types}");
        compare_output(&tools.dump_logs, &[&flag, dir], without_text)?;
        // The etcd-dump-logs of 3.7 crashes on logs that etcd 3.7 wrote, so it is run only on ours.
        if is_ours {
            let of_3_7 = [tools.dump_logs_3_7.clone(), tools.dump_logs[1].clone()];
            compare_output(&of_3_7, &[&flag, "-start-index=7", "-end-index=21", dir], count)?;
        }
    }
    let raw = tools.dump_logs[1].run(&["-raw", dir])?;
    anyhow::ensure!(raw.ends_with("EOF: All entries were processed.\n"), "{raw}");
    anyhow::ensure!(tools.bbolt.run(&["check", &db])?.trim() == "OK");
    tools.etcdutl[1].run(&["check", dir])?;
    // This comes last, because `etcdutl hashkv` changes the file: it finishes an interrupted compaction.
    compare_output(&tools.etcdutl, &["hashkv", &db, "-w", "json"], unchanged)?;
    Ok(())
}

async fn compare_tools(kind: TargetKind) -> anyhow::Result<()> {
    let tools = tools()?;
    require(&[kind])?;
    let is_ours = kind == TargetKind::Server;
    let mut target = Target::start(kind, &[]).await?;
    content::write(&target, "first").await?;
    content::write(&target, "second").await?;
    let before = content::content(&target).await?;
    target.stop().await?;
    compare_readers(&tools, &target.data_dir(), is_ours)?;
    // etcdutl defragments our file, and our tool defragments etcd's file. The member must then start with the result.
    let data_dir = target.data_dir();
    let dir = data_dir.to_str().expect("a temporary directory is UTF-8");
    let defragment = |tool: &Tool| {
        tool.run(&["defrag", "--data-dir", dir])?;
        tools.etcdutl[1].run(&["check", dir])
    };
    defragment(&tools.etcdutl[usize::from(!is_ours)])?;
    if is_ours {
        defragment(&tools.etcdutl_3_5)?;
    }
    target.restart().await?;
    assert_eq!(content::content(&target).await?, before, "a defragmented file holds what it held");
    Ok(())
}

/// Runs `auger extract` with several field lists, and compares the longest with `forebay utl space --auger`.
async fn compare_with_auger(kind: TargetKind) -> anyhow::Result<()> {
    let auger = Tool::etcd("tools/auger").map_err(|_| Missing::optional(peers::INSTALL_AUGER))?;
    let space = Tool::ours(&["space"])?;
    require(&[kind])?;
    let mut target = Target::start(kind, &[]).await?;
    content::write(&target, "first").await?;
    content::write(&target, "second").await?;
    target.stop().await?;
    let db = target.data_dir().join("member/snap/db");
    let db = db.to_str().expect("a temporary directory is UTF-8");
    let extract = |fields: &str| auger.run(&["extract", "--file", db, "--fields", fields]);
    let sorted = |text: &str| text.lines().map(str::to_owned).collect::<std::collections::BTreeSet<_>>();
    let theirs = sorted(&extract("all-versions-value-size,version-count,key")?);
    assert!(theirs.len() > 20 && theirs.iter().any(|line| line.ends_with("second/last")), "{theirs:?}");
    assert_eq!(sorted(&space.run(&[db, "--auger"])?), theirs);
    assert_eq!(sorted(&extract("key")?).len(), theirs.len());
    assert!(extract("key,value-size")?.contains(&format!("second/last {}\n", "value of second/last".len())));
    Ok(())
}

/// Returns the content that a restore keeps: everything except members and their alarms.
fn kept(content: Content) -> Content {
    Content { members: Vec::new(), alarms: Vec::new(), ..content }
}

/// The tool that restores a snapshot (0 for etcdutl, 1 for ours), the server that starts on the result, and the
/// `--bump-revision` flag (empty for none).
type RestoreCase = (usize, TargetKind, &'static str);

/// Saves a snapshot of `from`. For each case, restores the snapshot and checks the content that the server returns.
async fn restore_snapshots(from: TargetKind, cases: &[RestoreCase]) -> anyhow::Result<()> {
    let tools = tools()?;
    require(&[from, TargetKind::Server])?;
    let target = Target::start(from, &[]).await?;
    content::write(&target, "before").await?;
    let before = content::content(&target).await?;
    let file = target.scratch().join("snapshot.db");
    let file = file.to_str().expect("a temporary directory is UTF-8");
    tools.etcdutl[1].run(&["snapshot", "save", file, "--endpoints", &target.url()])?;
    compare_output(&tools.etcdutl, &["snapshot", "status", file, "-w", "json"], unchanged)?;
    tools.etcdutl[1].run(&["snapshot", "verify", file])?;
    let restorer = match from {
        TargetKind::Etcd(Release::V3_5) => {
            [Tool::etcd("3.5/etcdutl").expect("it comes with etcd"), tools.etcdutl[1].clone()]
        }
        _ => tools.etcdutl.clone(),
    };
    for (tool, to, bump) in cases.iter().copied() {
        let restored = Target::start_prepared(to, &[], &|data_dir, peer| {
            let data_dir = data_dir.to_str().expect("a temporary directory is UTF-8");
            let cluster = format!("{NAME}={peer}");
            let mut args = vec!["snapshot", "restore", file, "--data-dir", data_dir, "--name", NAME];
            args.extend(["--initial-cluster", &cluster, "--initial-advertise-peer-urls", peer]);
            if !bump.is_empty() {
                args.extend([bump, "--mark-compacted"]);
            }
            restorer[tool].run(&args).map(drop)
        })
        .await?;
        let after = content::content(&restored).await?;
        let case = format!("{from}, restored by {}, {bump}, served by {to}", ["etcdutl", "ours"][tool]);
        assert_eq!(after.members.len(), 1, "{case}");
        if bump.is_empty() {
            assert_eq!(kept(after), kept(before.clone()), "{case}");
        } else {
            assert_eq!((&after.keys, &after.leases), (&before.keys, &before.leases), "{case}");
            assert_eq!(after.revision, before.revision + 1000, "{case}");
            // A client that reads or watches a revision from before the restore must get the compaction error.
            let past = RangeRequest { key: "k".into(), revision: before.revision, ..Default::default() };
            let gone =
                KvClient::new(session::connect(&restored).await?).range(past).await.expect_err("it is compacted");
            assert_eq!(gone.message(), "etcdserver: mvcc: required revision has been compacted", "{case}");
        }
        content::write(&restored, "after").await?;
    }
    Ok(())
}

async fn mix_two_restores() -> anyhow::Result<()> {
    let [_, ours] = tools()?.etcdutl;
    let target = Target::start(TargetKind::Server, &[]).await?;
    let file = target.scratch().join("snapshot.db").display().to_string();
    ours.run(&["snapshot", "save", &file, "--endpoints", &target.url()])?;
    let restore = |dir: &Path, token: &str| {
        let dir = dir.display().to_string();
        ours.run(&["snapshot", "restore", &file, "--data-dir", &dir, "--initial-cluster-token", token])
    };
    let other = target.scratch().join("other");
    restore(&other, "other")?;
    let mix = |data_dir: &Path, _: &str| {
        restore(data_dir, "own")?;
        std::fs::copy(other.join("member/snap/db"), data_dir.join("member/snap/db"))?;
        Ok(())
    };
    let refusal = Target::start_prepared(TargetKind::Server, &[], &mix).await.map(drop).expect_err("it is refused");
    assert!(format!("{refusal:#}").contains("belong to different clusters"), "{refusal:#}");
    Ok(())
}

/// etcd 3.5 is not among the servers: it does not start on files of etcd 3.7, and Forebay writes the same format.
const RESTORE_CASES: [RestoreCase; 5] = [
    (0, TargetKind::Server, ""),
    (1, TargetKind::Etcd(Release::V3_7), ""),
    (1, TargetKind::Server, "--bump-revision=1000"),
    (0, TargetKind::Server, "--bump-revision=1000"),
    (1, TargetKind::Etcd(Release::V3_7), "--bump-revision=1000"),
];

async fn snapshots_of_etcd_3_5_are_restored_by_either_side() -> anyhow::Result<()> {
    // etcdutl 3.5 cannot bump a revision, so only our tool gets that flag.
    let cases = [
        (0, TargetKind::Server, ""),
        (1, TargetKind::Etcd(Release::V3_5), ""),
        (1, TargetKind::Server, ""),
        (1, TargetKind::Etcd(Release::V3_5), "--bump-revision=1000"),
    ];
    within(restore_snapshots(TargetKind::Etcd(Release::V3_5), &cases)).await
}

/// Saves snapshots during writes. Each must be consistent, at a revision between its start and its end.
async fn saved_while_written() -> anyhow::Result<()> {
    let tools = tools()?;
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    let written = Arc::new(AtomicI64::new(0));
    let channel = session::connect(&target).await?;
    let counter = Arc::clone(&written);
    let writer: JoinHandle<Result<(), tonic::Status>> = tokio::spawn(async move {
        let mut kv = KvClient::new(channel);
        loop {
            let put = PutRequest { key: "k".into(), value: vec![b'v'; 20_000].into(), ..Default::default() };
            let revision = kv.put(put).await?.into_inner().header.unwrap_or_default().revision;
            counter.store(revision, Ordering::SeqCst);
        }
    });
    let mut last = 0;
    for round in 0..3 {
        // Wait until the writer is well past the last snapshot.
        while written.load(Ordering::SeqCst) < last + 100 {
            assert!(!writer.is_finished(), "the writer failed: {:?}", writer.await);
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        let file = target.scratch().join(format!("{round}.db"));
        let file = file.to_str().expect("a temporary directory is UTF-8").to_owned();
        let before = written.load(Ordering::SeqCst);
        let (save, url, path) = (tools.etcdutl[1].clone(), target.url(), file.clone());
        tokio::task::spawn_blocking(move || save.run(&["snapshot", "save", &path, "--endpoints", &url])).await??;
        let after = written.load(Ordering::SeqCst) + 1;
        let status = compare_output(&tools.etcdutl, &["snapshot", "status", &file, "-w", "json"], unchanged)?;
        let status: serde_json::Value = serde_json::from_str(&status)?;
        last = status["revision"].as_i64().expect("a status has a revision");
        assert!((before..=after).contains(&last), "{last} is not between {before} and {after}");
        tools.etcdutl[1].run(&["snapshot", "verify", &file])?;
    }
    writer.abort();
    Ok(())
}
