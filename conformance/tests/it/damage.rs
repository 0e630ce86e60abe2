//! Damaged files and full disks. A damaged member refuses to start, and is healed from the other members.

use std::{fs, path::Path, time::Duration};

use forebay_conformance::{
    cluster::Cluster,
    peers::Release,
    session,
    target::{Target, TargetKind, require},
    tools::Tool,
};
use forebay_proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, StatusRequest,
    alarm_request::AlarmAction, kv_client::KvClient, maintenance_client::MaintenanceClient,
};

use crate::{harness::tests, within};

tests! {
    Light k11_a_member_with_a_flipped_bit_in_its_log_is_refused_and_heals_from_the_others =
        within(heals(TargetKind::Server, true));
    Light k12_a_member_with_a_flipped_bit_in_its_db_is_refused_and_heals_from_the_others =
        within(heals(TargetKind::Server, false));
    Light k11_a_member_of_a_cluster_of_etcds_heals_from_them = within(heals(TargetKind::Etcd(Release::V3_7), true));
    OwnCore k14_a_member_on_a_disk_that_fills_raises_the_alarm_and_goes_on_once_there_is_space;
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
async fn heals(others: TargetKind, is_log: bool) -> anyhow::Result<()> {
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

/// About the size of a large Kubernetes object.
const LARGE_BYTES: usize = 100 << 10;
/// More puts than fit on the disk.
const PUTS_MAX: usize = 4000;

async fn k14_a_member_on_a_disk_that_fills_raises_the_alarm_and_goes_on_once_there_is_space() -> anyhow::Result<()> {
    within(async {
        require(&[TargetKind::Server])?;
        let target = Target::on_small_disk(TargetKind::Server, 200, &["--log-level=warn"]).await?;
        let channel = session::connect(&target).await?;
        let (mut kv, mut maintenance) = (KvClient::new(channel.clone()), MaintenanceClient::new(channel));
        let put = |n: usize| PutRequest {
            key: format!("large/{n:04}").into(),
            value: vec![b'v'; LARGE_BYTES].into(),
            ..Default::default()
        };
        let mut acknowledged = 0;
        let refusal = loop {
            match kv.put(put(acknowledged)).await {
                Ok(_) => acknowledged += 1,
                Err(status) => break status,
            }
            assert!(acknowledged < PUTS_MAX, "the disk is not full");
        };
        assert_eq!(refusal.message(), "etcdserver: mvcc: database space exceeded", "{}", target.log());
        assert!(acknowledged > 100, "{acknowledged} fit on the disk");
        let status = maintenance.status(StatusRequest {}).await?.into_inner();
        let member_id = status.header.unwrap_or_default().member_id;
        assert_eq!(status.errors, [format!("memberID:{member_id} alarm:NOSPACE ")]);

        // Reads still work, and so do requests that free space.
        let all = RangeRequest { key: "large/".into(), range_end: "large0".into(), ..Default::default() };
        let count = RangeRequest { count_only: true, ..all.clone() };
        assert_eq!(kv.range(count.clone()).await?.into_inner().count, acknowledged as i64);
        let half = DeleteRangeRequest {
            key: "large/".into(),
            range_end: format!("large/{:04}", acknowledged / 2).into(),
            ..Default::default()
        };
        let deleted = kv.delete_range(half).await?.into_inner();
        assert_eq!(deleted.deleted, acknowledged as i64 / 2);
        let revision = deleted.header.unwrap_or_default().revision;
        kv.compact(CompactionRequest { revision, physical: true }).await?;
        assert!(kv.put(put(0)).await.is_err(), "the alarm holds until it is turned off");

        target.enlarge_disk().await?;
        // Retry, because the member checks its free space only four times a second. If the alarm is cleared before the
        // next check, it is raised again.
        for attempt in 0.. {
            let (action, alarm) = (AlarmAction::Deactivate as i32, AlarmType::Nospace as i32);
            maintenance.alarm(AlarmRequest { action, member_id, alarm }).await?;
            let refill = async {
                for n in 0..acknowledged / 2 {
                    kv.put(put(n)).await?;
                }
                Ok::<_, tonic::Status>(())
            };
            match refill.await {
                Ok(()) => break,
                Err(status) if status.message() == refusal.message() && attempt < 100 => {}
                Err(status) => panic!("{status}: {}", target.log()),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(kv.range(count).await?.into_inner().count, acknowledged as i64);
        Ok(())
    })
    .await
}
