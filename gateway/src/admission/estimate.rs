//! Estimates how many objects a request covers, and how large they are.

use std::ops::ControlFlow;

use forebay_keyspace::Version;
use forebay_policies::{ExpectedObjects, Request};
use forebay_proto::KeyRange;

use super::AdmissionState;
use crate::request::summary::RequestSummary;

/// The objects of a range whose sizes stand for all.
const SAMPLE_OBJECTS: u64 = 16;

impl AdmissionState {
    /// Estimates from the mirror, or else from earlier responses. Returns `None` if neither knows.
    pub(super) fn expected(&self, request: &Request<'_>, summary: Option<&RequestSummary>) -> Option<ExpectedObjects> {
        let learned = self.sizes.lock().expected(request);
        let is_past = summary.and_then(|summary| summary.range).is_some_and(|range| range.revision > 0);
        if (is_past && learned.is_some()) || request.keys.iter().all(|keys| matches!(keys, KeyRange::Key(_))) {
            return learned;
        }
        let Some(mut mirrored) = self.mirrored(request.keys) else { return learned };
        if mirrored.objects > SAMPLE_OBJECTS {
            mirrored.object_bytes = mirrored.object_bytes.max(learned.map_or(0, |learned| learned.object_bytes));
        }
        Some(mirrored)
    }

    fn mirrored(&self, ranges: &[KeyRange]) -> Option<ExpectedObjects> {
        // With auth, a refusal would tell a client how many keys there are in a range that it may not read.
        self.gateway_client.get().filter(|own| !own.has_user())?;
        let mirror = self.byte_counts.mirror()?;
        if !ranges.iter().all(|range| mirror.reader().ranges().covers(range)) {
            return None;
        }
        let estimate = mirror.reader().view().evaluate(|snapshot| {
            let (mut objects, mut bytes) = (0, 0);
            for range in ranges {
                let (mut sampled, mut sampled_bytes) = (0, 0);
                snapshot.scan(range, snapshot.revision(), &mut |version: &Version| {
                    (sampled, sampled_bytes) = (sampled + 1, sampled_bytes + version.size());
                    if sampled < SAMPLE_OBJECTS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
                });
                let count = snapshot.count(range, snapshot.revision()) as u64;
                (objects, bytes) = (objects + count, bytes + count * sampled_bytes / sampled.max(1));
            }
            Ok(ExpectedObjects { objects, object_bytes: bytes / objects.max(1) })
        });
        estimate.ok()
    }
}
