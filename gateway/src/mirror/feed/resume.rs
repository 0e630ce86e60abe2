//! Decides if a mirror may continue with the upstream, after one of the two was down.
//!
//! Meanwhile, the upstream may have been restored from a backup, and then written beyond the mirror's revision. Its
//! cluster ID and revision do not show that. So the upstream is read at the mirror's revision. If the two histories
//! have parted, they differ in the last writes before it. A mirror of prefixes may have none of those, because they were
//! to other keys. Then only the upstream has later writes in the prefixes, and is asked for them.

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
/// The number of last changes that [`compare_last_writes`] compares.
const LAST_WRITES: usize = 4;
/// The search for later writes makes etcd read every value. So it asks for pages of this many keys or bytes. After
/// this many full pages, it leaves the rest to the audit.
const SEARCH_KEYS: usize = 5_000;
const SEARCH_BYTES: u64 = 4 << 20;
const SEARCH_PAGES: usize = 25;
/// The pause after a read that the upstream has refused for a limit, and how often one read may be refused.
const REFUSAL_PAUSE: Duration = Duration::from_millis(250);
const REFUSALS_MAX: u32 = 20;
/// The `min_mod_revision` that excludes no key.
const ANY_REVISION: i64 = 0;

/// Compares the mirror with the upstream's content at the mirror's revision, by counts and a sample. The comparison is
/// skipped if the mirror's file cannot be read.
pub(super) async fn compare_history(
    caller: &UpstreamCaller,
    user: &mut GatewayUser,
    reader: &MirrorReader,
) -> Result<AuditResult, Status> {
    // Sampling visits every key, so it waits until the upstream has answered.
    let mut result =
        compare(caller, user, reader, reader.ranges().iter().collect(), ANY_REVISION, REFUSALS_MAX).await?;
    if result == AuditResult::Same {
        let keys = sample(reader).into_iter().map(KeyRange::Key).collect();
        result = compare(caller, user, reader, keys, ANY_REVISION, REFUSALS_MAX).await?;
    }
    if result == AuditResult::Same
        && let Some((pages, newest)) = search_for_later_writes(reader)
    {
        result = compare(caller, user, reader, pages, newest + 1, REFUSALS_MAX).await?;
    }
    Ok(result)
}

/// Compares only the counts and the last writes, with a few reads that are not repeated if a limit refuses them.
pub(super) async fn compare_last_writes(
    caller: &UpstreamCaller,
    user: &mut GatewayUser,
    reader: &MirrorReader,
) -> Result<AuditResult, Status> {
    let keys = last_changed_keys(reader, LAST_WRITES).into_iter().map(KeyRange::Key);
    let (ranges, refusals_max) = (keys.chain(reader.ranges().iter()).collect(), 0);
    compare(caller, user, reader, ranges, ANY_REVISION, refusals_max).await
}

/// Returns the pages to search, and the revision of the mirror's newest key. Returns `None` if the sample is enough.
fn search_for_later_writes(reader: &MirrorReader) -> Option<(Vec<KeyRange>, i64)> {
    if reader.ranges().is_all() {
        return None;
    }
    let scanned = reader.evaluate(0, |snapshot| {
        let (mut pages, mut full_pages, mut newest) = (Vec::new(), 0, 0);
        for range in reader.ranges().iter() {
            let ((mut start, end), mut keys, mut bytes) = (range.key_and_range_end(), 0, 0);
            snapshot.scan(&range, snapshot.revision(), &mut |version| {
                if full_pages < SEARCH_PAGES && (keys >= SEARCH_KEYS || bytes >= SEARCH_BYTES) {
                    let next = Bytes::copy_from_slice(version.key());
                    pages.push(KeyRange::Range(std::mem::replace(&mut start, next.clone()), next));
                    (full_pages, keys, bytes) = (full_pages + 1, 0, 0);
                }
                (keys, bytes, newest) = (keys + 1, bytes + version.size(), newest.max(version.mod_revision()));
                ControlFlow::Continue(())
            });
            pages.extend((full_pages < SEARCH_PAGES).then(|| KeyRange::new(start, end)));
        }
        Ok((pages, newest))
    });
    let (pages, newest) = scanned.expect("the current revision can be read");
    // Without keys, the counts have decided.
    (0 < newest && newest < reader.revision()).then_some((pages, newest))
}

/// Compares the count of each range, and its first key from `min_mod_revision` on.
async fn compare(
    caller: &UpstreamCaller,
    user: &mut GatewayUser,
    reader: &MirrorReader,
    ranges: Vec<KeyRange>,
    min_mod_revision: i64,
    refusals_max: u32,
) -> Result<AuditResult, Status> {
    for range in ranges {
        let (key, range_end) = range.key_and_range_end();
        let revision = reader.revision();
        let request = RangeRequest { key, range_end, limit: 1, revision, min_mod_revision, ..Default::default() };
        let (mut logins, mut refusals) = (0, 0);
        loop {
            match audit::compare(caller, user.identity(), reader, &request).await {
                Ok((AuditResult::Same, _)) => break,
                // The upstream has answered for a revision that it had compacted before.
                Ok(_) if reader.range(&request).is_err() => return Ok(AuditResult::Different),
                Ok((other, _)) => return Ok(other),
                // Under a rate limit, a comparison that begins anew would never reach its end.
                Err(status) if is_limited(&status) && refusals < refusals_max => {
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
    keys.extend(last_changed_keys(reader, SAMPLE_KEYS));
    keys
}

/// Returns the keys of the last changes that the mirror still has.
fn last_changed_keys(reader: &MirrorReader, count: usize) -> BTreeSet<Bytes> {
    reader.last_changes(count).iter().map(|change| Bytes::copy_from_slice(change.version.key())).collect()
}
