//! State machine for the messages of the upstream's watch.
//!
//! It takes each message, and returns the changes for the mirror: whole revisions, each exactly once, in ascending
//! order. It does not trust the upstream. If the upstream skips or repeats a revision, goes back, or answers for
//! another cluster, the machine reports an error, and the mirror is listed again.

use std::collections::BTreeMap;

use forebay_proto::{etcdserverpb::WatchResponse, mvccpb::Event};

/// A change to apply to the mirror.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum MirrorChange {
    /// All changes of one revision in the mirrored ranges, in order.
    Apply(i64, Vec<Event>),
    /// No other changes happened in the mirrored ranges up to this revision.
    Advance(i64),
}

/// Reason why a watch cannot continue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum WatchError {
    /// The upstream has compacted a revision that is needed to continue. The mirror must be listed again.
    #[error("compacted at {0}")]
    Compacted(i64),
    /// The upstream cancelled the watch. Another watch may continue.
    #[error("cancelled: {0}")]
    Canceled(String),
    /// The upstream violated the protocol. The mirror must be listed again.
    #[error("{0}")]
    Fault(ProtocolViolation),
}

/// A message that a correct upstream never sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolViolation {
    #[error("the watch response has a different cluster ID")]
    Cluster,
    #[error("the watch of all keys skipped a revision; if the upstream has a namespace, use --mirror=off")]
    Gap,
    #[error("watch events are not in revision order")]
    Order,
    #[error("the changes of one revision came in two responses")]
    Split,
    #[error("an event has a higher revision than its response header")]
    Future,
    #[error("a watch response is malformed")]
    Malformed,
}

impl ProtocolViolation {
    /// Label for metrics.
    pub(super) fn reason(self) -> &'static str {
        match self {
            ProtocolViolation::Cluster => "cluster",
            ProtocolViolation::Gap => "gap",
            ProtocolViolation::Order => "order",
            ProtocolViolation::Split => "split",
            ProtocolViolation::Future => "future",
            ProtocolViolation::Malformed => "malformed",
        }
    }
}

/// One upstream watch stream, with a watcher for each mirrored range.
#[derive(Debug)]
pub(super) struct WatchProtocol {
    cluster_id: u64,
    /// Number of watchers on the stream. Their IDs are 0, 1, …
    watchers: usize,
    /// True if the only watcher watches all keys. Then no revision may be missing.
    whole: bool,
    /// The first revision that was not returned yet.
    next: i64,
    /// True if this stream has delivered revision `next - 1`; false if an earlier stream did.
    delivered: bool,
    /// Watcher ID and events of the last revision in a fragment. The next fragment may have more events of this
    /// revision.
    fragments: Option<(i64, Vec<Event>)>,
    /// With several watchers: events that wait until all watchers are known to have passed their revision.
    parked: BTreeMap<i64, Vec<Event>>,
    /// The memory of the parked events.
    parked_bytes: u64,
    /// With several watchers: the last revision of each one's events.
    passed: Vec<i64>,
}

impl WatchProtocol {
    /// Creates the machine for a stream whose watchers start at revision `next`.
    pub(super) fn new(cluster_id: u64, watchers: usize, whole: bool, next: i64) -> WatchProtocol {
        assert!(watchers > 0 && (!whole || watchers == 1), "all keys are watched by one watcher");
        let (fragments, parked, passed) = (None, BTreeMap::new(), vec![0; watchers]);
        WatchProtocol {
            cluster_id,
            watchers,
            whole,
            next,
            delivered: false,
            fragments,
            parked,
            parked_bytes: 0,
            passed,
        }
    }

    /// Returns whether events wait for a progress notification.
    pub(super) fn is_parking(&self) -> bool {
        !self.parked.is_empty()
    }

    /// Returns the memory of the events that wait.
    pub(super) fn parked_bytes(&self) -> u64 {
        self.parked_bytes
    }

    /// The most events that wait for the rest of their revision, or for other watchers.
    pub(super) fn waiting_events(&self) -> usize {
        let parked = usize::try_from(self.parked_bytes).unwrap_or(usize::MAX) / size_of::<Event>();
        parked + self.fragments.as_ref().map_or(0, |(_, events)| events.len())
    }

    /// Takes the next message of the stream.
    pub(super) fn receive(&mut self, response: WatchResponse) -> Result<Vec<MirrorChange>, WatchError> {
        let header = response.header.as_ref().ok_or(WatchError::Fault(ProtocolViolation::Malformed))?;
        // If a watch starts at a compacted revision, etcd cancels it with an incomplete header.
        if header.cluster_id != self.cluster_id && !(response.canceled && header.cluster_id == 0) {
            return Err(WatchError::Fault(ProtocolViolation::Cluster));
        }
        if response.canceled {
            return Err(match response.compact_revision {
                0 => WatchError::Canceled(response.cancel_reason),
                revision => WatchError::Compacted(revision),
            });
        }
        if response.created {
            return Ok(Vec::new());
        }
        let revision = header.revision;
        if response.events.is_empty() && !response.fragment && self.fragments.is_none() {
            return Ok(self.progress(response.watch_id, revision));
        }
        let (id, mut events) = self.fragments.take().unwrap_or((response.watch_id, Vec::new()));
        if id != response.watch_id {
            return Err(WatchError::Fault(ProtocolViolation::Malformed));
        }
        events.extend(response.events);
        if response.fragment {
            self.fragments = Some((id, split_unfinished(&mut events)));
        }
        let last = events.last().map_or(0, mod_revision);
        let steps = self.events(revision, events).map_err(WatchError::Fault)?;
        if self.watchers == 1 {
            return Ok(steps);
        }
        // etcd sends no progress notification while a watcher lags, which may be always if all of them are busy.
        let passed = usize::try_from(id).ok().and_then(|id| self.passed.get_mut(id));
        let passed = passed.ok_or(WatchError::Fault(ProtocolViolation::Malformed))?;
        *passed = last.max(*passed);
        Ok(self.progress(-1, self.passed.iter().copied().min().unwrap_or(0)))
    }

    fn progress(&mut self, watch_id: i64, revision: i64) -> Vec<MirrorChange> {
        // With several watchers, the progress of one says nothing about the others.
        let speaks_for_all = watch_id < 0 || self.watchers == 1;
        if !speaks_for_all || revision < self.next {
            return Vec::new();
        }
        // A watch of all keys must get every revision as events, so progress changes nothing.
        if self.whole {
            return Vec::new();
        }
        let later = self.parked.split_off(&(revision + 1));
        let due = std::mem::replace(&mut self.parked, later);
        self.parked_bytes -= due.values().flatten().map(memory_of).sum::<u64>();
        self.next = revision + 1;
        self.delivered = true;
        due.into_iter()
            .map(|(at, events)| MirrorChange::Apply(at, events))
            .chain([MirrorChange::Advance(revision)])
            .collect()
    }

    fn events(&mut self, header_revision: i64, events: Vec<Event>) -> Result<Vec<MirrorChange>, ProtocolViolation> {
        let mut steps = Vec::new();
        for (at, events) in by_revision(header_revision, events)? {
            if self.delivered && at == self.next - 1 && self.watchers == 1 {
                return Err(ProtocolViolation::Split);
            }
            // After a reconnect, the new stream may begin with revisions that the previous one has delivered.
            if at < self.next {
                if self.delivered {
                    return Err(ProtocolViolation::Order);
                }
                continue;
            }
            if self.watchers > 1 {
                self.parked_bytes += events.iter().map(memory_of).sum::<u64>();
                self.parked.entry(at).or_default().extend(events);
                continue;
            }
            if self.whole && at != self.next {
                return Err(ProtocolViolation::Gap);
            }
            self.next = at + 1;
            self.delivered = true;
            steps.push(MirrorChange::Apply(at, events));
        }
        Ok(steps)
    }
}

/// Checks the order of events, and groups them by their revision.
fn by_revision(header_revision: i64, mut events: Vec<Event>) -> Result<Vec<(i64, Vec<Event>)>, ProtocolViolation> {
    let mut starts: Vec<(i64, usize)> = Vec::new();
    for (index, at) in events.iter().map(mod_revision).enumerate() {
        match starts.last() {
            _ if at > header_revision => return Err(ProtocolViolation::Future),
            Some((last, _)) if at < *last => return Err(ProtocolViolation::Order),
            Some((last, _)) if at == *last => {}
            _ if at <= 0 => return Err(ProtocolViolation::Malformed),
            _ => starts.push((at, index)),
        }
    }
    // The first revision stays in place, because it may have millions of events from earlier fragments.
    let mut split = |start| if start == 0 { std::mem::take(&mut events) } else { events.split_off(start) };
    let mut revisions: Vec<_> = starts.into_iter().rev().map(|(at, start)| (at, split(start))).collect();
    revisions.reverse();
    Ok(revisions)
}

/// Removes the last revision from a fragment's events and returns it, because the next fragment may continue it. All
/// earlier revisions are complete.
pub(crate) fn split_unfinished(events: &mut Vec<Event>) -> Vec<Event> {
    let last = events.last().map_or(0, mod_revision);
    // A revision of many fragments must not be searched and copied for each of them.
    if events.first().map(mod_revision) == Some(last) {
        return std::mem::take(events);
    }
    let whole = events.iter().rposition(|event| mod_revision(event) != last).map_or(0, |before| before + 1);
    events.split_off(whole)
}

pub(super) fn mod_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

fn memory_of(event: &Event) -> u64 {
    (size_of::<Event>() + event.kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len())) as u64
}

/// Returns whether members of this version send progress notifications only after all events that they cover. Older
/// releases may send them too early.
pub(crate) fn has_reliable_progress(version: (u32, u32, u32)) -> bool {
    match version {
        (3, 4, patch) => patch >= 25,
        (3, 5, patch) => patch >= 8,
        version => version > (3, 5, 0),
    }
}

/// Returns whether members of this version answer progress requests once all watchers are synced. After a request that
/// came earlier than that, older releases answer none until the next event.
pub(crate) fn always_reports_progress(version: (u32, u32, u32)) -> bool {
    version >= (3, 5, 13) || ((3, 4, 31)..(3, 5, 0)).contains(&version)
}

/// Returns whether members of this version send the deletes of a compacted revision to a watch that starts there. A
/// mirror of prefixes needs that, because it cannot notice a missing revision.
pub(super) fn sends_every_delete(version: (u32, u32, u32)) -> bool {
    version >= (3, 5, 16) || ((3, 4, 34)..(3, 5, 0)).contains(&version)
}

#[cfg(test)]
mod tests {
    use forebay_proto::{etcdserverpb::ResponseHeader, mvccpb::KeyValue};

    use super::*;

    fn event(key: &'static str, mod_revision: i64) -> Event {
        let kv = KeyValue { key: key.into(), mod_revision, ..Default::default() };
        Event { kv: Some(kv), ..Default::default() }
    }

    fn response(watch_id: i64, revision: i64, events: &[Event]) -> WatchResponse {
        let header = ResponseHeader { cluster_id: 7, revision, ..Default::default() };
        WatchResponse { header: Some(header), watch_id, events: events.to_vec(), ..Default::default() }
    }

    fn whole(next: i64) -> WatchProtocol {
        WatchProtocol::new(7, 1, true, next)
    }

    #[test]
    fn whole_revisions_come_out_ascending_and_once() {
        let mut follower = whole(5);
        let events = [event("a", 5), event("b", 5), event("a", 6)];
        let steps = follower.receive(response(0, 8, &events)).unwrap();
        assert_eq!(steps, [MirrorChange::Apply(5, events[..2].to_vec()), MirrorChange::Apply(6, events[2..].to_vec())]);
        let steps = follower.receive(response(0, 7, &[event("c", 7)])).unwrap();
        assert_eq!(steps, [MirrorChange::Apply(7, vec![event("c", 7)])]);
    }

    #[test]
    fn b10_fragments_are_joined_before_anything_is_applied() {
        let mut follower = whole(5);
        for key in ["a", "b"] {
            let fragment = WatchResponse { fragment: true, ..response(0, 5, &[event(key, 5)]) };
            assert_eq!(follower.receive(fragment), Ok(vec![]));
        }
        let steps = follower.receive(response(0, 5, &[event("c", 5)])).unwrap();
        assert_eq!(steps, [MirrorChange::Apply(5, vec![event("a", 5), event("b", 5), event("c", 5)])]);
        let fragment = WatchResponse { fragment: true, ..response(0, 6, &[event("a", 6)]) };
        follower.receive(fragment).unwrap();
        assert_eq!(
            follower.receive(response(1, 6, &[event("a", 6)])),
            Err(WatchError::Fault(ProtocolViolation::Malformed))
        );
    }

    #[test]
    fn the_events_of_a_long_revision_are_not_copied() {
        let mut events = vec![event("a", 5), event("b", 5)];
        let buffer = events.as_ptr();
        let mut unfinished = split_unfinished(&mut events);
        assert_eq!((unfinished.as_ptr(), events.capacity()), (buffer, 0));
        unfinished.push(event("a", 6));
        let buffer = unfinished.as_ptr();
        assert_eq!(by_revision(6, unfinished).unwrap()[0].1.as_ptr(), buffer);
    }

    #[test]
    fn b10_complete_revisions_are_applied_before_the_last_fragment() {
        let mut follower = whole(5);
        let fragment = |events: &[Event]| WatchResponse { fragment: true, ..response(0, 9, events) };
        let [a5, b5, a6, b6, a7] = [event("a", 5), event("b", 5), event("a", 6), event("b", 6), event("a", 7)];
        assert_eq!(follower.receive(fragment(std::slice::from_ref(&a5))), Ok(vec![]));
        let whole = MirrorChange::Apply(5, vec![a5, b5.clone()]);
        assert_eq!(follower.receive(fragment(&[b5, a6.clone()])), Ok(vec![whole]));
        let rest = [MirrorChange::Apply(6, vec![a6, b6.clone()]), MirrorChange::Apply(7, vec![a7.clone()])];
        assert_eq!(follower.receive(response(0, 9, &[b6, a7])).unwrap(), rest);
    }

    #[test]
    fn b32_a_skipped_revision_is_a_fault_only_if_all_keys_are_watched() {
        assert_eq!(whole(5).receive(response(0, 6, &[event("a", 6)])), Err(WatchError::Fault(ProtocolViolation::Gap)));
        let mut part = WatchProtocol::new(7, 1, false, 5);
        assert_eq!(
            part.receive(response(0, 9, &[event("a", 9)])),
            Ok(vec![MirrorChange::Apply(9, vec![event("a", 9)])])
        );
    }

    #[test]
    fn b39_revisions_repeated_after_a_reconnect_are_dropped() {
        let mut follower = whole(5);
        let steps = follower.receive(response(0, 6, &[event("a", 3), event("b", 4), event("a", 5)])).unwrap();
        assert_eq!(steps, [MirrorChange::Apply(5, vec![event("a", 5)])]);
        assert_eq!(
            follower.receive(response(0, 9, &[event("a", 4)])),
            Err(WatchError::Fault(ProtocolViolation::Order))
        );
    }

    #[test]
    fn b09_a_revision_in_two_responses_is_a_fault() {
        let mut follower = whole(5);
        follower.receive(response(0, 5, &[event("a", 5)])).unwrap();
        assert_eq!(
            follower.receive(response(0, 5, &[event("b", 5)])),
            Err(WatchError::Fault(ProtocolViolation::Split))
        );
    }

    #[test]
    fn protocol_violations_are_detected() {
        let fault = |response| whole(5).receive(response).unwrap_err();
        assert_eq!(fault(response(0, 6, &[event("a", 6), event("a", 5)])), WatchError::Fault(ProtocolViolation::Order));
        assert_eq!(fault(response(0, 4, &[event("a", 5)])), WatchError::Fault(ProtocolViolation::Future));
        assert_eq!(fault(response(0, 5, &[event("a", 0)])), WatchError::Fault(ProtocolViolation::Malformed));
        assert_eq!(fault(WatchResponse::default()), WatchError::Fault(ProtocolViolation::Malformed));
        let mut other = response(0, 5, &[event("a", 5)]);
        other.header.as_mut().unwrap().cluster_id = 8;
        assert_eq!(fault(other), WatchError::Fault(ProtocolViolation::Cluster));
    }

    #[test]
    fn b16_a_compacted_start_ends_the_watch_with_the_compactions_revision() {
        let header = Some(ResponseHeader { cluster_id: 7, ..Default::default() });
        let canceled = WatchResponse { header, canceled: true, compact_revision: 40, ..Default::default() };
        assert_eq!(whole(5).receive(canceled), Err(WatchError::Compacted(40)));
        let canceled = WatchResponse { canceled: true, cancel_reason: "why".into(), ..response(0, 5, &[]) };
        assert_eq!(whole(5).receive(canceled), Err(WatchError::Canceled("why".into())));
    }

    #[test]
    fn b12_progress_counts_for_a_part_of_the_keyspace_and_never_goes_back() {
        let mut part = WatchProtocol::new(7, 1, false, 5);
        assert_eq!(part.receive(response(-1, 9, &[])), Ok(vec![MirrorChange::Advance(9)]));
        assert_eq!(part.receive(response(0, 7, &[])), Ok(vec![]));
        assert_eq!(
            part.receive(response(0, 12, &[event("a", 12)])),
            Ok(vec![MirrorChange::Apply(12, vec![event("a", 12)])])
        );
        assert_eq!(whole(5).receive(response(-1, 9, &[])), Ok(vec![]), "the events themselves tell");
    }

    #[test]
    fn events_of_several_watchers_wait_until_all_have_passed_their_revision() {
        let mut several = WatchProtocol::new(7, 3, false, 5);
        assert_eq!(several.receive(response(0, 6, &[event("a", 6)])), Ok(vec![]));
        assert_eq!(several.receive(response(1, 5, &[event("n", 5)])), Ok(vec![]));
        assert_eq!(several.receive(response(1, 6, &[event("m", 6)])), Ok(vec![]));
        assert_eq!(several.receive(response(0, 8, &[event("a", 8)])), Ok(vec![]));
        assert_eq!(several.receive(response(0, 9, &[])), Ok(vec![]), "it speaks for one of them");
        assert!(several.is_parking());
        let steps = several.receive(response(-1, 7, &[])).unwrap();
        let expected = [
            MirrorChange::Apply(5, vec![event("n", 5)]),
            MirrorChange::Apply(6, vec![event("a", 6), event("m", 6)]),
            MirrorChange::Advance(7),
        ];
        assert_eq!(steps, expected);
        assert!(several.is_parking(), "what is at 8 waits on");
        assert_eq!(several.parked_bytes(), memory_of(&event("a", 8)));
    }

    #[test]
    fn events_need_no_progress_notification_once_every_watcher_has_later_ones() {
        let mut busy = WatchProtocol::new(7, 2, false, 5);
        assert_eq!(busy.receive(response(0, 7, &[event("a", 5), event("a", 7)])), Ok(vec![]));
        let fragment = WatchResponse { fragment: true, ..response(1, 7, &[event("m", 6), event("m", 7)]) };
        let (five, six) = (vec![event("a", 5)], vec![event("m", 6)]);
        let expected = vec![MirrorChange::Apply(5, five), MirrorChange::Apply(6, six), MirrorChange::Advance(6)];
        assert_eq!(busy.receive(fragment), Ok(expected), "the next fragment may continue revision 7");
        let seven = vec![event("a", 7), event("m", 7), event("n", 7)];
        let expected = vec![MirrorChange::Apply(7, seven), MirrorChange::Advance(7)];
        assert_eq!(busy.receive(response(1, 7, &[event("n", 7)])), Ok(expected));
    }
}
