//! Reads the objects that are stored now, so that a dry run knows how full the budgets of other quotas are.

use std::{ops::ControlFlow, time::Duration};

use forebay_keyspace::Version;
use forebay_proto::{
    Error, KeyRange,
    etcdserverpb::{RangeRequest, RangeResponse},
    key_after,
    methods::RANGE,
};
use tonic::Status;

use super::guard;
use crate::admission::Admission;

/// How long the upstream may take for a page of keys.
const PAGE_MAX: Duration = Duration::from_secs(2);
/// Keys in a page.
const PAGE_KEYS: i64 = 5_000;
/// Keys that are read from the upstream at most. A mirror has no such limit.
const KEYS_MAX: usize = 500_000;

/// An object with its size, which is unknown without a mirror, and the number of puts since it was created.
pub(crate) struct StoredObject<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) bytes: u64,
    pub(crate) version: u64,
}

impl Admission {
    /// Returns whether the mirror has every key of the range. Only then the sizes of its objects are known.
    pub(crate) fn mirrors(&self, range: &KeyRange) -> bool {
        self.0.byte_counts.mirror().is_some_and(|mirror| mirror.reader().ranges().covers(range))
    }

    /// Calls `visit` for each object in a range, if the mirror has the range. Returns `None` if not. A large range
    /// takes a while, so do not call this in a task. The error means that the mirror has dropped this revision
    /// meanwhile.
    pub(crate) fn mirrored_objects(
        &self,
        range: &KeyRange,
        mut visit: impl FnMut(StoredObject<'_>),
    ) -> Option<Result<(), Error>> {
        let mirror = self.0.byte_counts.mirror().filter(|mirror| mirror.reader().ranges().covers(range))?;
        let view = mirror.reader().view();
        Some(view.evaluate(|snapshot| {
            snapshot.scan(range, view.revision(), &mut |version: &Version| {
                let puts = version.version().cast_unsigned();
                visit(StoredObject { key: version.key(), bytes: version.size(), version: puts });
                ControlFlow::Continue(())
            });
            Ok(())
        }))
    }

    /// Calls `visit` for each object in a range, as the upstream lists them.
    pub(crate) async fn listed_objects(
        &self,
        range: &KeyRange,
        mut visit: impl FnMut(StoredObject<'_>),
    ) -> Result<(), Status> {
        let Some(client) = self.0.operator_client.get() else {
            return Err(Status::unavailable("the gateway has no upstream yet"));
        };
        let (mut key, range_end) = guard::key_and_range_end(range);
        let (mut revision, mut keys_read) = (0, 0);
        loop {
            let range_end = range_end.clone();
            let request =
                RangeRequest { key, range_end, revision, limit: PAGE_KEYS, keys_only: true, ..RangeRequest::default() };
            let page: RangeResponse = client.unary(RANGE, &request, PAGE_MAX).await?;
            revision = page.header.map_or(0, |header| header.revision);
            for kv in &page.kvs {
                let (bytes, version) = (kv.key.len() as u64, kv.version.cast_unsigned());
                visit(StoredObject { key: &kv.key, bytes, version });
            }
            keys_read += page.kvs.len();
            match page.kvs.last() {
                Some(_) if keys_read >= KEYS_MAX => {
                    return Err(Status::resource_exhausted(format!("there are more than {KEYS_MAX} keys")));
                }
                Some(last) if page.more => key = key_after(&last.key),
                _ => return Ok(()),
            }
        }
    }
}
