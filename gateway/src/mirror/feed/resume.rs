//! Decides if a mirror may continue with the upstream, after one of the two was down.
//!
//! Meanwhile, the upstream may have been restored from a backup, and then written beyond the mirror's revision. Its
//! cluster ID and revision do not show that. So the upstream is read at the mirror's revision. If the two histories
//! have parted, they differ in the last writes before it.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, BinaryHeap},
    ops::ControlFlow,
    time::Duration,
};

use bytes::Bytes;
use forebay_keyspace::mirror::MirrorReader;
use forebay_proto::{Error, KeyRange, etcdserverpb::RangeRequest};
use tokio::time;
use tonic::Status;

use super::{
    audit::{self, AuditResult},
    error::is_limited,
};
use crate::own_calls::{caller::UpstreamCaller, credentials::GatewayUser};

/// The number of keys that are compared: this many that were written last, and as many from all over the keyspace.
const SAMPLE_KEYS: usize = 32;
/// The pause after a read that the upstream has refused for a limit, and how often one read may be refused.
const REFUSAL_PAUSE: Duration = Duration::from_millis(250);
const REFUSALS_MAX: u32 = 20;

/// Compares the mirror with the upstream's content at the mirror's revision, by counts and a sample. The comparison is
/// skipped if the mirror's file cannot be read.
pub(super) async fn compare_history(
    caller: &UpstreamCaller,
    user: &mut GatewayUser,
    reader: &MirrorReader,
) -> Result<AuditResult, Status> {
    // Sampling visits every key, so it waits until the upstream has answered.
    match compare(caller, user, reader, reader.ranges().iter().collect()).await? {
        AuditResult::Same => {
            compare(caller, user, reader, sample(reader).into_iter().map(KeyRange::Key).collect()).await
        }
        other => Ok(other),
    }
}

/// Compares the count and the first key of each range.
async fn compare(
    caller: &UpstreamCaller,
    user: &mut GatewayUser,
    reader: &MirrorReader,
    ranges: Vec<KeyRange>,
) -> Result<AuditResult, Status> {
    for range in ranges {
        let (key, range_end) = range.key_and_range_end();
        let request = RangeRequest { key, range_end, limit: 1, revision: reader.revision(), ..Default::default() };
        let (mut logins, mut refusals) = (0, 0);
        loop {
            match audit::compare(caller, user.identity(), reader, &request).await {
                Ok((AuditResult::Same, _)) => break,
                // The upstream has answered for a revision that it had compacted before.
                Ok(_) if reader.range(&request).is_err() => return Ok(AuditResult::Different),
                Ok((other, _)) => return Ok(other),
                // Under a rate limit, a comparison that begins anew would never reach its end.
                Err(status) if is_limited(&status) && refusals < REFUSALS_MAX => {
                    refusals += 1;
                    time::sleep(REFUSAL_PAUSE).await;
                }
                Err(status) if !Error::FutureRev.matches(&status) => {
                    user.log_in_after(caller, status, &mut logins).await?;
                }
                Err(_) => return Ok(AuditResult::Different),
            }
        }
    }
    Ok(AuditResult::Same)
}

fn sample(reader: &MirrorReader) -> BTreeSet<Bytes> {
    let sampled = reader.evaluate(0, |snapshot| {
        let (all, at) = (KeyRange::all(), snapshot.revision());
        let stride = snapshot.count(&all, at).div_ceil(SAMPLE_KEYS);
        let (mut spread, mut last_written, mut visited) = (BTreeSet::new(), BinaryHeap::new(), 0);
        snapshot.scan(&all, at, &mut |version| {
            if visited % stride == 0 {
                spread.insert(Bytes::copy_from_slice(version.key()));
            }
            visited += 1;
            last_written.push(Reverse((version.mod_revision(), Bytes::copy_from_slice(version.key()))));
            if last_written.len() > SAMPLE_KEYS {
                last_written.pop();
            }
            ControlFlow::Continue(())
        });
        spread.extend(last_written.into_iter().map(|Reverse((_, key))| key));
        Ok(spread)
    });
    let mut keys = sampled.expect("the current revision can be read");
    // The last writes may have been deletions.
    let changes = reader.changes(reader.floor() + 1, reader.revision()).unwrap_or_default();
    keys.extend(changes.iter().rev().take(SAMPLE_KEYS).map(|change| Bytes::copy_from_slice(change.version.key())));
    keys
}
