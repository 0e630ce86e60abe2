//! Estimates how many objects a request covers, and how large they are.

use forebay_policies::{ExpectedObjects, Request, ScannedObjects};

use super::AdmissionState;
use crate::{mirror::FilledMirror, request::summary::RequestSummary};

impl AdmissionState {
    /// Takes the number of objects from the mirror if it can, and all else from earlier responses. Returns `None` if
    /// the number is unknown.
    pub(crate) fn expected(&self, request: &Request<'_>, summary: Option<&RequestSummary>) -> Option<ExpectedObjects> {
        let learned = self.sizes.lock().expected(request);
        let is_past = summary.and_then(|summary| summary.range).is_some_and(|range| range.revision > 0);
        if is_past || request.has_only_single_keys() {
            return learned;
        }
        self.mirrored_count(request).map(|objects| ExpectedObjects::counted(objects, learned)).or(learned)
    }

    /// Estimates the ranges that etcd reads completely. Unlike a list, a range of unknown size counts as empty: each
    /// lock is such a range.
    pub(crate) fn scanned(&self, request: &Request<'_>, summary: &RequestSummary) -> ScannedObjects {
        let mut scanned = ScannedObjects::default();
        for &index in &summary.scanned {
            let range = Request { keys: &summary.keys[index..=index], ..request.clone() };
            let learned = self.sizes.lock().expected(&range);
            let objects = self.mirrored_count(&range).or(learned.map(|learned| learned.objects));
            scanned.add_range(objects.unwrap_or(0), learned);
        }
        scanned
    }

    /// The mirror, if its counts may decide about requests. With auth, a refusal would tell a client how many keys
    /// there are in a range that it may not read.
    pub(crate) fn mirror_for_estimates(&self) -> Option<FilledMirror> {
        self.gateway_client.get().filter(|own| !own.has_user())?;
        self.byte_counts.mirror()
    }

    fn mirrored_count(&self, request: &Request<'_>) -> Option<u64> {
        let mirror = self.mirror_for_estimates()?;
        if !request.keys.iter().all(|range| mirror.reader().ranges().covers(range)) {
            return None;
        }
        let counted = mirror.reader().view().evaluate(|snapshot| {
            Ok(request.keys.iter().map(|range| snapshot.count(range, snapshot.revision()) as u64).sum())
        });
        counted.ok()
    }
}
