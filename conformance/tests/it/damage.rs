//! Damaged files. A damaged member refuses to start, and is healed from the other members.

use std::{fs, path::Path};

use forebay_conformance::{
    cluster::Cluster,
    peers::Release,
    target::{TargetKind, require},
    tools::Tool,
};
use forebay_proto::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};

use crate::{harness::tests, within};

tests! {
    Light k11_a_member_with_a_flipped_bit_in_its_log_is_refused_and_heals_from_the_others =
        within(damage_and_heal(TargetKind::Server, true));
    Light k12_a_member_with_a_flipped_bit_in_its_db_is_refused_and_heals_from_the_others =
        within(damage_and_heal(TargetKind::Server, false));
    Light k11_a_member_of_a_cluster_of_etcds_heals_from_them =
        within(damage_and_heal(TargetKind::Etcd(Release::V3_7), true));
}

/// Returns the path of a member's last WAL segment, or of its db file.
fn file(data_dir: &Path, is_log: bool) -> std::path::PathBuf {
    if !is_log {
        return data_dir.join("member/snap/db");
    }
    let segments = fs::read_dir(data_dir.join("member/wal")).expect("a log").flatten().map(|entry| entry.path());
    segments.filter(|path| path.extension().is_some_and(|kind| kind == "wal")).max().expect("a segment")
}

/// Flips one bit in a part of the file that is in use.
fn flip(path: &Path, is_log: bool) {
    let mut bytes = fs::read(path).expect("the file is read");
    let at = match is_log {
        // In the second record, which every member has synced.
        true => 60,
        // In the entry count of the root page, according to the newer meta page.
        false => {
            let word = |at: usize| u64::from_le_bytes(bytes[at..][..8].try_into().expect("eight bytes"));
            let meta = if word(16 + 48) > word(4096 + 16 + 48) { 0 } else { 4096 };
            word(meta + 16 + 16) as usize * 4096 + 10
        }
    };
    bytes[at] ^= 0x80;
    fs::write(path, bytes).expect("the file is written");
}

/// Damages a member's file. The member must refuse to start, and must start with its old flags after one `utl heal`.
/// The other members are of the kind `others`, which may be etcd.
async fn damage_and_heal(others: TargetKind, is_log: bool) -> anyhow::Result<()> {
    require(&[others])?;
    let heal = Tool::ours(&["heal"])?;
    let mut cluster = Cluster::start(&[others, others, TargetKind::Server], &[]).await?;
    for n in 0..50 {
        cluster.put(0, &format!("key {n}"), &"v".repeat(1000)).await?;
    }
    cluster.agree().await?;
    let id = cluster.members[2].id().await?;
    cluster.stop(2).await?;
    let path = file(&cluster.data_dir(2), is_log);
    let data_dir = cluster.data_dir(2).to_str().expect("UTF-8").to_owned();
    let endpoints = format!("{},{}", cluster.members[0].url(), cluster.members[1].url());
    let words = ["--data-dir", &data_dir, "--endpoints", &endpoints];
    let whole = heal.run(&words).expect_err("nothing is wrong").to_string();
    assert!(whole.contains("nothing is wrong with"), "{whole}");
    flip(&path, is_log);
    cluster.spawn(2)?;
    // The error must say what is wrong, where, and what to do. The failed start must not change the file.
    let damaged = fs::read(&path)?;
    let log = cluster.wait_for_refusal(2).await?;
    for part in [path.to_str().expect("UTF-8"), "expected", "found", "forebay utl check", "forebay utl heal"] {
        assert!(log.contains(part), "{part:?} is missing in {log}");
    }
    assert_eq!(fs::read(&path)?, damaged, "a refused file is left as it is");
    cluster.put(0, "meanwhile", "the others go on").await?;
    cluster.members[0].get("meanwhile", false).await?;
    // Without its alarm, the cluster accepts the writes below again.
    let (action, alarm) = (AlarmAction::Activate.into(), AlarmType::Corrupt.into());
    cluster.members[0].maintenance().alarm(AlarmRequest { action, member_id: id, alarm }).await?;
    let done = heal.run(&words)?;
    assert!(done.contains(&format!("which replaces {id:x}")), "{done}");
    cluster.restart_as(2, TargetKind::Server).await?;
    assert_ne!(cluster.members[2].id().await?, id, "what was promised under the old id is not known any more");
    cluster.put(2, "again", "there are three").await?;
    cluster.agree().await?;
    // The healed member votes again, so another one may stop.
    cluster.stop(0).await?;
    cluster.put(2, "once more", "two of three").await?;
    cluster.agree().await?;
    Ok(())
}
