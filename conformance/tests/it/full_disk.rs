//! A member on a disk that fills up.

use std::time::Duration;

use forebay_conformance::{
    session,
    target::{Target, TargetKind, require},
};
use forebay_proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, StatusRequest,
    alarm_request::AlarmAction, kv_client::KvClient, maintenance_client::MaintenanceClient,
};

use crate::{harness::tests, within};

tests! {
    OwnCore k14_a_member_on_a_disk_that_fills_raises_the_alarm_and_goes_on_once_there_is_space;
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
