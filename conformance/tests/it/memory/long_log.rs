//! A log that has more bytes since its last snapshot than the member may keep in memory.

use super::*;

tests! {
    OwnCore a_member_starts_within_its_limit_from_a_long_log_of_etcd = within(check_start_after(TargetKind::REFERENCE));
}

const LIMIT_MIB: u64 = 128;
const PUTS: usize = 200;
const PUT_BYTES: usize = 1 << 20;

async fn check_start_after(writer: TargetKind) -> anyhow::Result<()> {
    require(&[writer, TargetKind::Server])?;
    let mut target = Target::start(writer, &[]).await?;
    let channel = session::connect(&target).await?;
    for n in 0..PUTS {
        put_all(&KvClient::new(channel.clone()), [key(n)].into_iter(), PUT_BYTES).await?;
    }
    let written = hash(&channel).await?;

    target.restart_as(TargetKind::Server, &[&format!("--memory-limit={LIMIT_MIB}MiB")]).await?;
    let peak_mib = target.peak_anonymous_memory()? >> 20;
    assert!(peak_mib <= LIMIT_MIB, "the start has used {peak_mib} MiB");
    let channel = session::connect(&target).await?;
    // The read waits until the entries that the db file lacked are applied.
    KvClient::new(channel.clone()).range(RangeRequest { key: key(0).into(), ..Default::default() }).await?;
    assert_eq!(hash(&channel).await?, written);
    Ok(())
}
