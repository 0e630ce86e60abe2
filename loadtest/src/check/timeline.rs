//! Replays a history in the order of its revisions.

use std::collections::HashSet;

use forebay_proto::{
    etcdserverpb::{request_op, response_op},
    mvccpb::{Event, KeyValue, event::EventType},
};

use super::{
    Report, ViolationKind,
    answers::{header, is_same},
    history::{Answer, History, Outcome, Request},
    model::{Model, Uncomparable},
    revision_facts::{Observation, RevisionFacts},
};

/// The search for a matching order gives up after replaying this many revisions, plus four times the length of the
/// history.
const SEARCH: usize = 200_000;

/// The changes at each revision after the base.
pub struct Timeline {
    /// The revision of the base.
    pub base: i64,
    /// The index of the operation that wrote each revision, beginning after the base. `None` if no operation did.
    pub writers: Vec<Option<usize>>,
    /// The events of each revision, beginning after the base.
    events: Vec<Vec<Event>>,
    /// When a client first saw each revision or a later one, beginning after the base.
    pub seen: Vec<Observation>,
}

impl Timeline {
    /// Returns the last revision that any client saw.
    pub fn last(&self) -> i64 {
        self.base + i64::try_from(self.events.len()).expect("a count fits")
    }

    /// Returns the events of a revision. Empty for revisions outside the history.
    pub fn events(&self, revision: i64) -> &[Event] {
        usize::try_from(revision - self.base - 1).ok().and_then(|at| self.events.get(at)).map_or(&[], Vec::as_slice)
    }

    /// Replays a history and adds all mismatches to the report.
    pub fn build(history: &History, report: &mut Report) -> Timeline {
        let known = RevisionFacts::gather(history, report);
        let mut replay = Replay::new(history, &known, Trust::Watches);
        let mut ended = replay.search();
        if ended != Search::Fits && !history.watches.is_empty() {
            // A wrong event of a watch must not make correct responses look wrong.
            replay = Replay::new(history, &known, Trust::Answers);
            ended = replay.search();
        }
        if ended != Search::Fits {
            replay = Replay::new(history, &known, Trust::Nobody);
            replay.search();
            if ended == Search::GivenUp {
                report.add(
                    ViolationKind::WrongAnswer,
                    "no course of things was found that fits, and not all were tried".into(),
                );
            }
            for (kind, text) in replay.found.drain(..) {
                report.add(kind, text);
            }
        }
        report.operations += replay.compared;
        report.uncompared += replay.uncompared;
        report.placed += known.unanswered.iter().filter(|op| replay.placed.contains(op)).count();
        Timeline { base: history.base.revision, writers: replay.writers, events: replay.events, seen: known.seen }
    }
}

/// One attempt to explain a history.
struct Replay<'a> {
    history: &'a History,
    known: &'a RevisionFacts,
    model: Model,
    writers: Vec<Option<usize>>,
    /// The same operations as in `writers`, for fast lookup.
    placed: HashSet<usize>,
    events: Vec<Vec<Event>>,
    compared: usize,
    uncompared: usize,
    found: Vec<(ViolationKind, String)>,
    trust: Trust,
}

/// The observations that a replay must match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trust {
    /// All responses, and the events of every watch.
    Watches,
    /// All responses.
    Answers,
    /// None. The replay takes the most likely order, to report what is wrong with it.
    Nobody,
}

/// The result of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Search {
    Fits,
    NothingFits,
    GivenUp,
}

/// A revision that several operations could have written.
struct Choice {
    revision: i64,
    /// The remaining candidates. `None` stands for a write by a client outside the history.
    rest: Vec<Option<usize>>,
}

impl<'a> Replay<'a> {
    fn new(history: &'a History, known: &'a RevisionFacts, trust: Trust) -> Replay<'a> {
        Replay {
            history,
            known,
            model: Model::new(history.base.revision, &history.base.kvs),
            writers: Vec::new(),
            placed: HashSet::new(),
            events: Vec::new(),
            compared: 0,
            uncompared: 0,
            found: Vec::new(),
            trust,
        }
    }

    /// Replays the history. After a mismatch, it goes back to the last choice and tries the next candidate.
    fn search(&mut self) -> Search {
        let mut choices: Vec<Choice> = Vec::new();
        let mut left = SEARCH + 4 * self.known.seen.len();
        self.check_reads(self.history.base.revision);
        while self.model.revision() < self.known.last {
            let revision = self.model.revision() + 1;
            let writer = match self.known.written.get(&revision) {
                Some(writer) => Some(*writer),
                None => {
                    let mut rest = self.candidates(revision);
                    // The most likely candidate is last.
                    let first = rest.pop().unwrap_or_default();
                    if !rest.is_empty() {
                        choices.push(Choice { revision, rest });
                    }
                    first
                }
            };
            self.step(revision, writer);
            while !self.found.is_empty() && self.trust != Trust::Nobody {
                let Some(choice) = choices.last_mut() else { return Search::NothingFits };
                let (revision, next) = (choice.revision, choice.rest.pop().expect("a choice has something left"));
                if choice.rest.is_empty() {
                    choices.pop();
                }
                self.back_to(revision);
                self.step(revision, next);
            }
            left -= 1;
            if left == 0 {
                return Search::GivenUp;
            }
        }
        if self.found.is_empty() { Search::Fits } else { Search::NothingFits }
    }

    /// Returns the operations that may have written a revision without a successful write. The most likely one is last.
    fn candidates(&mut self, revision: i64) -> Vec<Option<usize>> {
        let known = self.known;
        let seen = known.seen[self.writers.len()].at;
        let mut candidates = Vec::new();
        for &index in &known.unanswered {
            if self.history.operations[index].called > seen || self.placed.contains(&index) {
                continue;
            }
            let Some(events) = self.try_out(index) else { continue };
            let was_seen = |kv: &KeyValue| events.iter().any(|event| event.kv.as_ref() == Some(kv));
            if !known.sightings.get(&revision).is_none_or(|kvs| kvs.iter().all(was_seen)) {
                continue;
            }
            if known.fits_watches(self.history, revision, &events) {
                candidates.push(Some(index));
            } else {
                candidates.insert(0, Some(index));
            }
        }
        if !self.history.exclusive
            && !known.sightings.contains_key(&revision)
            && known.fits_watches(self.history, revision, &[])
        {
            candidates.push(None);
        }
        candidates
    }

    /// Returns the events that an operation would cause now, or `None` if it would change nothing.
    fn try_out(&mut self, index: usize) -> Option<Vec<Event>> {
        let events = match &self.history.operations[index].request {
            Request::Kv(request) => self.model.execute(request).ok()?.1,
            Request::Revoke(lease) => self.model.revoke(*lease),
            Request::Compact(_) => return None,
        };
        if events.is_empty() {
            return None;
        }
        self.model.undo(&events);
        Some(events)
    }

    fn step(&mut self, revision: i64, writer: Option<usize>) {
        let events = match writer {
            None => self.step_unwritten(revision),
            Some(index) => match &self.history.operations[index].request {
                Request::Kv(request) => match self.model.execute(request) {
                    Ok((response, events)) => {
                        self.compare(index, request, &response);
                        events
                    }
                    Err(past) => {
                        let text = format!("operation {index} was done at revision {revision}, but is {past:?}");
                        self.found.push((ViolationKind::WrongAnswer, text));
                        Vec::new()
                    }
                },
                Request::Revoke(lease) => self.model.revoke(*lease),
                Request::Compact(_) => Vec::new(),
            },
        };
        if self.model.revision() < revision {
            // The revision exists even if the replayed operation changed nothing.
            self.model.follow(&[]);
        }
        if self.trust == Trust::Watches && !self.known.fits_watches(self.history, revision, &events) {
            // The text is never shown: the search continues, and watches are checked separately at the end.
            self.found.push((ViolationKind::WrongEvent, String::new()));
        }
        self.writers.push(writer);
        self.placed.extend(writer);
        self.events.push(events);
        self.check_reads(revision);
    }

    fn step_unwritten(&mut self, revision: i64) -> Vec<Event> {
        let known = self.known;
        let watched = known.watched.iter().filter_map(|watched| watched.events.get(&revision)).max_by_key(|e| e.len());
        let events = match (watched, known.sightings.get(&revision)) {
            (Some(events), _) => events.clone(),
            (None, Some(kvs)) => kvs
                .iter()
                .map(|kv| Event { r#type: EventType::Put as i32, kv: Some(kv.clone()), prev_kv: None })
                .collect(),
            (None, None) => Vec::new(),
        };
        if self.history.exclusive || !events.is_empty() {
            let Observation { at, by } = known.seen[self.writers.len()];
            let text =
                format!("revision {revision} is nobody's; first seen, or a later one, by {by:?} at {at}; {events:?}");
            self.found.push((ViolationKind::Unwritten, text));
        }
        self.model.follow(&events);
        events
    }

    fn back_to(&mut self, revision: i64) {
        while self.model.revision() >= revision {
            let events = self.events.pop().expect("every revision has its events");
            if let Some(Some(writer)) = self.writers.pop() {
                self.placed.remove(&writer);
            }
            self.model.undo(&events);
        }
        // These operations are counted again when the replay continues.
        self.found.clear();
    }

    /// Checks all responses at this revision that changed nothing.
    fn check_reads(&mut self, revision: i64) {
        for &index in self.known.read.get(&revision).map_or(&[][..], Vec::as_slice) {
            let Request::Kv(request) = &self.history.operations[index].request else { continue };
            match self.model.execute(request) {
                Ok((response, events)) => {
                    if !events.is_empty() {
                        self.model.undo(&events);
                    }
                    self.compare(index, request, &response);
                }
                Err(Uncomparable::Unknown) => self.uncompared += 1,
                Err(Uncomparable::Refused) => {
                    let text = format!("operation {index} was answered at revision {revision}, where it is refused");
                    self.found.push((ViolationKind::WrongAnswer, text));
                }
            }
        }
    }

    fn compare(&mut self, index: usize, request: &request_op::Request, expected: &response_op::Response) {
        let Outcome::Answered { answer: Answer::Kv(got), .. } = &self.history.operations[index].outcome else { return };
        self.compared += 1;
        if !is_same(request, got, expected) {
            let revision = header(got).map_or(0, |header| header.revision);
            let text = format!(
                "operation {index} at revision {revision}: {request:?}\n    was answered {got:?}\n    but gives    {expected:?}"
            );
            self.found.push((ViolationKind::WrongAnswer, text));
        }
    }
}
