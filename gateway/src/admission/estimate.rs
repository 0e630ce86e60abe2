//! Estimates how many objects a request covers, and how large they are.

use std::slice;

use forebay_keyspace::mirror::MirrorReader;
use forebay_policies::{ActualCost, ExpectedObjects, Request, Rpc, ScannedObjects};
use forebay_proto::KeyRange;

use super::AdmissionState;
use crate::request::{admitted::AdmittedRequest, summary::RequestSummary};

/// The most keys that are read for a count at a past revision. It runs before any limit applies to the request.
const COUNTED_KEYS_MAX: u64 = 10_000;

impl AdmissionState {
    /// Counts the objects if it can, and takes all else from earlier responses. Returns `None` if the number is
    /// unknown.
    pub(crate) fn expected(&self, request: &Request<'_>, summary: Option<&RequestSummary>) -> Option<ExpectedObjects> {
        let learned = self.sizes.lock().expected(request);
        let count = match (summary.and_then(|summary| summary.range), request.keys) {
            _ if request.has_only_single_keys() => return learned,
            (Some(range), [keys]) if range.revision > 0 => self.past_count(keys, range.revision),
            _ => self.current_count(request.keys),
        };
        let counted = count.map(|objects| ExpectedObjects::counted(objects, learned));
        let only_deletes_ranges = request.rpc == Rpc::Txn && summary.is_some_and(|txn| txn.txn_ranges.is_empty());
        if only_deletes_ranges { Some(ExpectedObjects::deleted(counted.or(learned))) } else { counted.or(learned) }
    }

    /// Estimates what a txn reads in its ranges. Only current counts are used. Those from earlier responses may
    /// be outdated, and the response to a txn would not correct them.
    pub(crate) fn scanned_by_txn(&self, request: &Request<'_>, summary: &RequestSummary) -> ScannedObjects {
        let mut scanned = ScannedObjects::default();
        for &(index, options) in &summary.txn_ranges {
            let objects_max = options.objects_max(self.may_front_etcd());
            let range = Request { keys: &summary.keys[index..=index], ..request.clone() };
            if let Some(objects) = self.current_count(range.keys) {
                scanned.add_range(objects.min(objects_max), self.sizes.lock().expected(&range), ActualCost::default());
            }
        }
        scanned
    }

    /// Estimates how many bytes the upstream loads at once for a txn, or for a range that it sorts or filters. Returns
    /// 0 if that is unknown, and for all other requests.
    pub(crate) fn scanned_bytes(&self, admitted: &AdmittedRequest) -> u64 {
        if !admitted.is_scanned_range() {
            return admitted.scanned.bytes;
        }
        let learned = self.sizes.lock().expected(&admitted.request());
        let learned = learned.filter(|learned| learned.has_known_size());
        learned.map_or(0, |learned| learned.objects.saturating_mul(learned.object_bytes))
    }

    /// Returns false if the upstream is known to be a Forebay member.
    pub(crate) fn may_front_etcd(&self) -> bool {
        self.local_member.is_none()
    }

    /// Returns true if predictions use current counts.
    pub(crate) fn knows_counts(&self) -> bool {
        self.current_count(&[]).is_some()
    }

    /// Counts the keys in these ranges, at the member in this process or in the mirror.
    fn current_count(&self, ranges: &[KeyRange]) -> Option<u64> {
        if let Some(member) = &self.local_member {
            return member.count_keys(ranges);
        }
        self.counting_mirror(ranges)?.view().evaluate(|snapshot| Ok(snapshot.count_now(ranges))).ok()
    }

    /// Counts the keys that a range had at a revision, if the mirror has that. Returns `None` after many creates and
    /// deletes, because the count would take long.
    fn past_count(&self, range: &KeyRange, revision: i64) -> Option<u64> {
        let mirror = self.counting_mirror(slice::from_ref(range)).filter(|mirror| revision >= mirror.floor())?;
        if mirror.keyspace().range_size(range, revision).changed > COUNTED_KEYS_MAX {
            return None;
        }
        mirror.view().evaluate(|snapshot| Ok(snapshot.count(range, revision.min(snapshot.revision())) as u64)).ok()
    }

    /// Returns the mirror, if predictions may use its counts of these ranges.
    fn counting_mirror(&self, ranges: &[KeyRange]) -> Option<MirrorReader> {
        // With auth, a refusal would tell a client how many keys there are in a range that it may not read.
        self.gateway_client.get().filter(|own| !own.has_user())?;
        let mirror = self.byte_counts.mirror()?;
        ranges.iter().all(|range| mirror.reader().ranges().covers(range)).then(|| mirror.reader().clone())
    }
}
