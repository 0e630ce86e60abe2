//! Collects what a history says about each revision, before the check replays it.

use std::collections::{BTreeMap, HashMap};

use forebay_proto::{
    KeyRange,
    mvccpb::{Event, KeyValue, event::EventType},
};

use super::{
    Report, ViolationKind,
    answers::{header, keys_of, reports_change},
    history::{Answer, History, Outcome, Request, Time},
    watches::{covered_revisions, passes},
};

/// The facts about the revisions of a history.
pub struct RevisionFacts {
    /// The last revision that any client saw.
    pub last: i64,
    /// Successful writes by revision.
    pub written: BTreeMap<i64, usize>,
    /// Responses without changes, by the revision in their header.
    pub read: HashMap<i64, Vec<usize>>,
    /// Operations that may have been executed at any time, or never.
    pub unanswered: Vec<usize>,
    /// Key-values that a client saw at a revision for which there is no successful write.
    pub sightings: HashMap<i64, Vec<KeyValue>>,
    /// The observations of each watch, in the history's order.
    pub watched: Vec<WatchObservations>,
    /// For each revision after the base: when a client first saw this revision or a later one.
    pub seen: Vec<Observation>,
}

/// The time and the source of an observation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Observation {
    pub at: Time,
    /// The source; `Nobody` for a revision that no client saw.
    pub by: Observer,
}

/// The source of an observation, as an index into the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Observer {
    Operation(usize),
    Watch(usize),
    Nobody,
}

/// The observations of one watch.
pub struct WatchObservations {
    /// The watched keys.
    pub range: KeyRange,
    /// The first revision that the watch covers.
    pub first: i64,
    /// The last revision that the watch covers.
    pub last: i64,
    pub events: HashMap<i64, Vec<Event>>,
}

impl RevisionFacts {
    /// Collects the facts from a history.
    pub fn gather(history: &History, report: &mut Report) -> RevisionFacts {
        let base = history.base.revision;
        let mut known = RevisionFacts {
            last: base,
            written: BTreeMap::new(),
            read: HashMap::new(),
            unanswered: Vec::new(),
            sightings: HashMap::new(),
            watched: Vec::new(),
            seen: Vec::new(),
        };
        let mut first_seen: HashMap<i64, Observation> = HashMap::new();
        let mut observe_revision = |revision: i64, at: Time, by: Observer| {
            let seen = Observation { at, by };
            let first = first_seen.entry(revision).or_insert(seen);
            *first = seen.min(*first);
        };
        for (index, operation) in history.operations.iter().enumerate() {
            match (&operation.request, &operation.outcome) {
                (Request::Kv(_), Outcome::Answered { at, answer: Answer::Kv(response) }) => {
                    let Some(revision) = header(response).map(|header| header.revision).filter(|at| *at > 0) else {
                        report
                            .add(ViolationKind::NoHeader, format!("operation {index} was answered without a revision"));
                        continue;
                    };
                    observe_revision(revision, *at, Observer::Operation(index));
                    if revision < base {
                        report.uncompared += 1;
                    }
                    if !reports_change(response) {
                        known.read.entry(revision).or_default().push(index);
                    } else if let Some(other) = known.written.insert(revision, index) {
                        let text = format!("operations {other} and {index} are both told that they are {revision}");
                        report.add(ViolationKind::SharedRevision, text);
                    }
                }
                (Request::Kv(_) | Request::Revoke(_), Outcome::Unknown) => known.unanswered.push(index),
                // A revoke may delete no key, so its header need not name a revision of its own.
                (Request::Revoke(_), Outcome::Answered { .. }) => known.unanswered.push(index),
                _ => {}
            }
        }
        for (index, watch) in history.watches.iter().enumerate() {
            let mut events: HashMap<i64, Vec<Event>> = HashMap::new();
            for message in &watch.messages {
                let revision = message.response.header.map_or(0, |header| header.revision);
                if revision > 0 {
                    observe_revision(revision, message.at, Observer::Watch(index));
                }
                for event in &message.response.events {
                    let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
                    observe_revision(revision, message.at, Observer::Watch(index));
                    events.entry(revision).or_default().push(event.clone());
                }
            }
            let range = KeyRange::new(watch.request.key.clone(), watch.request.range_end.clone());
            let (first, last) = covered_revisions(watch).unwrap_or((1, 0));
            known.watched.push(WatchObservations { range, first, last, events });
        }
        known.last = first_seen.keys().copied().fold(base, i64::max);
        let mut earliest = Observation { at: Time::MAX, by: Observer::Nobody };
        known.seen = (base + 1..=known.last)
            .rev()
            .map(|revision| {
                earliest = first_seen.get(&revision).map_or(earliest, |seen| earliest.min(*seen));
                earliest
            })
            .collect();
        known.seen.reverse();
        known.gather_observations(history);
        known
    }

    fn gather_observations(&mut self, history: &History) {
        let mut kvs = Vec::new();
        for operation in &history.operations {
            if let (Request::Kv(request), Outcome::Answered { answer: Answer::Kv(response), .. }) =
                (&operation.request, &operation.outcome)
            {
                keys_of(request, response, &mut kvs);
            }
        }
        for event in self.watched.iter().flat_map(|watched| watched.events.values().flatten()) {
            kvs.extend(event.kv.clone().filter(|_| event.r#type == EventType::Put as i32));
            kvs.extend(event.prev_kv.clone());
        }
        for kv in kvs {
            let revision = kv.mod_revision;
            if revision > history.base.revision && !self.written.contains_key(&revision) {
                let sightings = self.sightings.entry(revision).or_default();
                if !sightings.contains(&kv) {
                    sightings.push(kv);
                }
            }
        }
    }

    /// Returns true if these events at a revision match what every watch that covers it has received.
    pub fn fits_watches(&self, history: &History, revision: i64, events: &[Event]) -> bool {
        history.watches.iter().zip(&self.watched).all(|(watch, watched)| {
            if !(watched.first..=watched.last).contains(&revision) {
                return true;
            }
            let mut expected = events.iter().filter(|event| passes(&watch.request, &watched.range, event));
            let got = watched.events.get(&revision).map_or(&[][..], Vec::as_slice);
            let fits = |expected: &Event, got: &Event| {
                expected.kv == got.kv && (got.prev_kv.is_none() || expected.prev_kv == got.prev_kv)
            };
            let mut got = got.iter();
            expected.all(|event| got.next().is_some_and(|got| fits(event, got))) && got.next().is_none()
        })
    }
}
