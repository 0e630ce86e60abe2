use bytes::Bytes;
use forebay_proto::KeyRange;
use smallvec::SmallVec;

use super::*;
use crate::{ActualCost, Client, Mode, RangeContent, Rpc, file, prefix, recording::RequestShape, testing::start};

fn policy(spec: &str) -> Policy {
    let text = format!("apiVersion: forebay.dev/v1beta1\nkind: TrafficPolicy\nspec:\n  mode: Enforce\n{spec}");
    file::load(&text).unwrap_or_else(|problems| panic!("{problems:?}")).policy
}

/// Requests of clients named by their user, each answered after 10 ms.
#[derive(Default)]
struct Traffic(Recording);

impl Traffic {
    fn add(&mut self, millis: u64, user: &str, rpc: Rpc, keys: KeyRange, bytes: u64) -> &mut RecordedRequest {
        let is_put = rpc == Rpc::Put;
        let shape = RequestShape {
            client: Client { user: Some(user.into()), ..Client::default() },
            rpc,
            keys: vec![keys],
            ops: 1,
            writes: u32::from(is_put || rpc == Rpc::DeleteRange),
            limit: 0,
            answer: RangeContent::Objects,
            elects: false,
            reveals_sizes: rpc.lists(),
            puts: if is_put { [0].into() } else { SmallVec::new() },
        };
        let rule = self.0.name("forebay-catch-all");
        self.0.shapes.push(shape);
        self.0.duration = self.0.duration.max(Duration::from_millis(millis + 10_000));
        self.0.requests.push(RecordedRequest {
            shape: self.0.shapes.len() as u32 - 1,
            at: Duration::from_millis(millis),
            served: Some(Duration::from_millis(10)),
            wait_max: Duration::from_secs(1),
            bytes,
            value_bytes: if is_put { [bytes as u32].into() } else { SmallVec::new() },
            rule,
            outcome: RecordedOutcome::Answered { succeeded: true, actual: ActualCost::default(), count: None },
        });
        self.0.requests.last_mut().expect("one was just added")
    }

    fn put(&mut self, millis: u64, user: &str, key: &str, bytes: u64) {
        self.add(millis, user, Rpc::Put, KeyRange::Key(Bytes::copy_from_slice(key.as_bytes())), bytes);
    }

    /// The predicted refusals by client, name and mode.
    fn refusals(&mut self, policy: &Policy, stored: &[(&str, u64, u64)]) -> Vec<(String, String, Mode, u64)> {
        self.0.sort();
        let mut quotas = ReplayedQuotas::new(&policy.quotas, &self.0);
        stored.iter().for_each(|(key, bytes, version)| quotas.add(key.as_bytes(), *bytes, *version));
        let treatments = replay(start(), &self.0, policy, quotas, &AtomicBool::new(false)).expect("nothing stops it");
        let comparison = PolicyComparison::new(&self.0, policy, &treatments);
        let rows = comparison.refusals.into_iter();
        rows.map(|row| (row.client, format!("{} {}", row.by, row.reason), row.mode, row.refused_then)).collect()
    }
}

fn enforced(client: &str, by: &str, refused: u64) -> (String, String, Mode, u64) {
    (client.to_owned(), by.to_owned(), Mode::Enforce, refused)
}

#[test]
fn a_rate_refuses_what_exceeds_it_at_the_recorded_times() {
    let limited = policy(
        "  flowRules:\n    - {name: puts, matchingPrecedence: 9, match: {rpcs: [Put]}, limits: {requests: 10/s, burst: 5}, \
         onLimit: Reject}\n",
    );
    let mut traffic = Traffic::default();
    for number in 0..100 {
        // Alice sends 50 a second for two seconds, and Bob sends 5 a second.
        traffic.put(number * 20, "alice", "/a", 10);
        traffic.put(number * 200, "bob", "/a", 10);
    }
    let refusals = traffic.refusals(&limited, &[]);
    assert_eq!(refusals, [enforced("user=alice", "puts requests", 76)], "a burst of 5 and 19 more in 1.98 s pass");
}

#[test]
fn requests_during_an_outage_use_up_neither_rates_nor_quotas() {
    let limited = policy(
        "  flowRules:\n    - {name: puts, matchingPrecedence: 9, match: {rpcs: [Put]}, \
         limits: {requests: 1/m, burst: 3}}\n  quotas:\n    - {name: few, prefix: /, hard: {objects: 3}}\n",
    );
    let mut traffic = Traffic::default();
    (0..16).for_each(|number| traffic.put(number * 100, "alice", &format!("/{number}"), 10));
    traffic.0.requests[..12].iter_mut().for_each(|request| request.outcome = RecordedOutcome::Unserved);
    assert_eq!(traffic.refusals(&limited, &[]), [enforced("user=alice", "puts requests", 1)]);
}

#[test]
fn the_clients_of_a_proxy_that_is_no_longer_trusted_share_one_limit() {
    let trusting = |peer: &str| {
        policy(&format!(
            "  identity: ['metadata:x-forwarded-for', peerIP]\n  trustedPeers: [{peer}]\n  flowRules:\n    \
             - {{name: puts, matchingPrecedence: 9, match: {{rpcs: [Put]}}, limits: {{requests: 1/m}}}}\n"
        ))
    };
    let mut traffic = Traffic::default();
    for number in 0..3 {
        traffic.put(number, "alice", "/a", 10);
        let behind_proxy = Client::default().with("ip=10.0.0.5").unwrap();
        traffic.0.shapes[number as usize].client = behind_proxy.with(&format!("metadata=192.0.2.{number}")).unwrap();
    }
    assert_eq!(traffic.0.forget_untrusted_names(&trusting("10.0.0.5")), None);
    assert_eq!(traffic.refusals(&trusting("10.0.0.5"), &[]), []);
    assert!(traffic.0.forget_untrusted_names(&trusting("10.0.0.6")).is_some_and(|note| note.contains("10.0.0.5")));
    assert_eq!(traffic.refusals(&trusting("10.0.0.6"), &[]), [enforced("ip=10.0.0.5", "puts requests", 2)]);
}

#[test]
fn requests_wait_for_others_to_end_and_are_refused_after_their_time() {
    let limited = policy(
        "  flowRules:\n    - {name: one, matchingPrecedence: 9, match: {rpcs: [Put]}, limits: {concurrency: 1}}\n",
    );
    let mut traffic = Traffic::default();
    for number in 0..5 {
        traffic.put(number, "alice", "/a", 10);
    }
    assert_eq!(traffic.refusals(&limited, &[]), [], "each waits for 10 ms at most");
    let long = KeyRange::Key("/a".into());
    traffic.add(1000, "alice", Rpc::Put, long, 10).served = Some(Duration::from_secs(5));
    traffic.put(1001, "alice", "/a", 10);
    traffic.put(5500, "alice", "/a", 10);
    assert_eq!(traffic.refusals(&limited, &[]), [enforced("user=alice", "one concurrency", 1)]);
}

#[test]
fn watches_that_were_open_before_occupy_their_limit_and_no_rate() {
    let limited = policy(
        "  flowRules:\n    - {name: watches, matchingPrecedence: 9, match: {rpcs: [Watch]}, \
         limits: {requests: 10/s, watches: 1000}}\n",
    );
    let mut traffic = Traffic::default();
    for number in 0..1040 {
        let millis = if number < 990 { 0 } else { number * 1000 };
        traffic.add(millis, "alice", Rpc::Watch, KeyRange::Key("/a".into()), 10).served = None;
    }
    assert_eq!(traffic.refusals(&limited, &[]), [enforced("user=alice", "watches watches", 40)]);
}

#[test]
fn a_rule_in_shadow_mode_is_reported_as_such() {
    let rule = "{name: none, matchingPrecedence: 9, mode: Shadow, match: {touching: [/a/]}, limits: {requestBytes: 5}}";
    let mut traffic = Traffic::default();
    traffic.put(0, "alice", "/a/1", 10);
    traffic.add(1, "alice", Rpc::Range, prefix::range(b"/"), 3);
    let refusals = traffic.refusals(&policy(&format!("  flowRules:\n    - {rule}\n")), &[]);
    assert_eq!(refusals, [("user=alice".to_owned(), "none requestBytes".to_owned(), Mode::Shadow, 1)]);
}

#[test]
fn a_quota_is_as_full_as_it_was_when_the_recording_began() {
    let quota = policy("  quotas:\n    - {name: few, prefix: /q/, hard: {objects: 4}}\n");
    let mut traffic = Traffic::default();
    for (millis, key) in [(0, "/q/old"), (1, "/q/1"), (2, "/q/2"), (3, "/q/1"), (4, "/q/3"), (5, "/other")] {
        traffic.put(millis, "alice", key, 10);
    }
    // `/q/old` and `/q/older` were there before, so two more objects fit.
    let stored = [("/q/old", 20, 7), ("/q/older", 20, 1), ("/q/1", 20, 2), ("/q/2", 20, 1), ("/q/3", 20, 1)];
    assert_eq!(traffic.refusals(&quota, &stored), [enforced("user=alice", "few quota", 1)]);
    traffic.add(3, "bob", Rpc::DeleteRange, KeyRange::Key("/q/2".into()), 5);
    assert_eq!(traffic.refusals(&quota, &stored[..4]), [], "a delete made room");
}

#[test]
fn failed_writes_take_no_room_in_a_quota_and_free_none() {
    let quota = policy("  quotas:\n    - {name: few, prefix: /q/, hard: {objects: 1}}\n");
    let failed = RecordedOutcome::Answered { succeeded: false, actual: ActualCost::default(), count: None };
    let mut traffic = Traffic::default();
    traffic.add(0, "alice", Rpc::Put, KeyRange::Key("/q/failed".into()), 10).outcome = failed;
    traffic.put(1, "alice", "/q/1", 10);
    traffic.add(2, "alice", Rpc::DeleteRange, KeyRange::Key("/q/1".into()), 5).outcome = failed;
    traffic.put(3, "bob", "/q/2", 10);
    assert_eq!(traffic.refusals(&quota, &[]), [enforced("user=bob", "few quota", 1)]);
}

#[test]
fn refusals_for_overload_are_noted_and_not_counted() {
    let mut traffic = Traffic::default();
    let by = traffic.0.name("lists");
    for (millis, reason) in [(0, "queue-full"), (1, "memory"), (2, "queue-full"), (3, "load")] {
        let reason = traffic.0.name(reason);
        let list = traffic.add(millis, "alice", Rpc::Range, prefix::range(b"/a/"), 5);
        list.outcome = RecordedOutcome::Refused { by, reason };
    }
    let (open, never) = (Policy::builtin(), AtomicBool::new(false));
    let treatments = replay(start(), &traffic.0, &open, ReplayedQuotas::default(), &never).expect("nothing stops it");
    let comparison = PolicyComparison::new(&traffic.0, &open, &treatments);
    assert_eq!((comparison.refused_now, comparison.refused_then, comparison.refusals.len()), (1, 0, 1));
    let [memory, queue] = &comparison.notes[..] else { panic!("{comparison:?}") };
    assert!(memory.contains("reason memory") && memory.ends_with(": 1"), "{memory}");
    assert!(queue.contains("reason queue-full") && queue.ends_with(": 2"), "{queue}");
}

#[test]
fn parts_of_the_policy_that_are_predicted_roughly_are_noted() {
    let mut traffic = Traffic::default();
    let (by, reason) = (traffic.0.name("puts"), traffic.0.name("requests"));
    traffic.add(0, "alice", Rpc::Put, KeyRange::Key("/a".into()), 5).outcome = RecordedOutcome::Refused { by, reason };
    let notes = |spec: &str| notes::notes(&traffic.0, &policy(spec));
    let rule = "  flowRules:\n    - {name: a, matchingPrecedence: 9, match: {}, limits: {concurrency: 5}}\n";
    assert!(notes(rule)[0].ends_with("count as ended at once: 1"));
    assert_eq!(notes(&rule.replace("concurrency: 5", "requests: 5/s")), [""; 0]);
    assert_eq!(notes("  quotas:\n    - {name: few, prefix: /q/, hard: {objectBytes: 4}}\n"), [""; 0]);
    assert_eq!(notes("  quotas:\n    - {name: few, prefix: /q/, hard: {objects: 4}}\n").len(), 2);
}

#[test]
fn a_replay_without_a_caller_stops() {
    let mut traffic = Traffic::default();
    traffic.put(0, "alice", "/a", 10);
    let stop = AtomicBool::new(true);
    assert_eq!(replay(start(), &traffic.0, &Policy::builtin(), ReplayedQuotas::default(), &stop), None);
}

#[test]
fn both_policies_stand_side_by_side() {
    let mut traffic = Traffic::default();
    let by = traffic.0.name("lists");
    let reason = traffic.0.name("requests");
    for number in 0..10 {
        let list = traffic.add(number, "alice", Rpc::Range, prefix::range(b"/a/"), 5);
        list.outcome = RecordedOutcome::Refused { by, reason };
        list.rule = by;
    }
    traffic.0.sort();
    let open = Policy::builtin();
    let never = AtomicBool::new(false);
    let treatments = replay(start(), &traffic.0, &open, ReplayedQuotas::default(), &never).expect("nothing stops it");
    let comparison = PolicyComparison::new(&traffic.0, &open, &treatments);
    assert_eq!((comparison.requests, comparison.refused_now, comparison.refused_then), (10, 10, 0));
    let [refusal] = &comparison.refusals[..] else { panic!("{comparison:?}") };
    assert_eq!((&*refusal.by, refusal.refused_now, refusal.refused_then), ("lists", 10, 0));
    let [change] = &comparison.changes[..] else { panic!("{comparison:?}") };
    assert_eq!((&*change.rule_now, &*change.prefix, change.exceeds.as_deref()), ("lists", "/a/", None));
    assert_ne!(change.rule_then, "lists");
}

#[test]
fn refusals_are_grouped_by_method_and_prefix_and_the_rarest_are_summed() {
    let limited =
        policy("  flowRules:\n    - {name: small, matchingPrecedence: 9, match: {}, limits: {requestBytes: 5}}\n");
    let mut traffic = Traffic::default();
    for number in (0..30).chain([7, 7]) {
        traffic.put(0, "alice", &format!("/{number}/a"), 10);
    }
    for _ in 0..2 {
        traffic.add(0, "alice", Rpc::Range, prefix::range(b"/7/"), 10);
    }
    let never = AtomicBool::new(false);
    let treatments =
        replay(start(), &traffic.0, &limited, ReplayedQuotas::default(), &never).expect("nothing stops it");
    let comparison = PolicyComparison::new(&traffic.0, &limited, &treatments);
    let rows: Vec<_> = comparison.refusals.iter().map(|row| (&*row.rpc, &*row.prefix, row.refused_then)).collect();
    assert_eq!(rows[..3], [("", "(others)", 21), ("Put", "/7/", 3), ("Range", "/7/", 2)]);
    assert_eq!((rows.len(), rows.iter().map(|row| row.2).sum::<u64>()), (11, 34));
}

#[test]
fn a_storm_that_was_refused_is_predicted_within_two_percent() {
    let limited =
        policy("  flowRules:\n    - {name: lists, matchingPrecedence: 9, match: {}, limits: {concurrency: 2}}\n");
    let mut traffic = Traffic::default();
    for number in 0..1000 {
        let list = traffic.add(number * 10, "alice", Rpc::Range, prefix::range(b"/a/"), 5);
        list.served = Some(Duration::from_millis(80 + number * 37 % 41));
    }
    let refused = |recording: &Recording| -> Vec<usize> {
        let treatments = replay(start(), recording, &limited, ReplayedQuotas::default(), &AtomicBool::new(false));
        let treatments = treatments.expect("nothing stops it");
        (0..treatments.len()).filter(|index| treatments[*index].refusal.is_some()).collect()
    };
    let actual = refused(&traffic.0);
    let (by, reason) = (traffic.0.name("lists"), traffic.0.name("concurrency"));
    // A gateway records no time for a refusal, and a tap records its wait.
    for served in [Duration::ZERO, Duration::from_secs(1)] {
        let mut recording = traffic.0.clone();
        for index in &actual {
            let request = &mut recording.requests[*index];
            (request.outcome, request.served) = (RecordedOutcome::Refused { by, reason }, Some(served));
        }
        // The gateway's clock differs a little from that of the replay, so the replay admits other requests.
        recording.requests.iter_mut().for_each(|request| request.wait_max -= Duration::from_millis(15));
        let predicted = refused(&recording);
        assert_ne!(predicted, actual);
        assert!(
            predicted.len().abs_diff(actual.len()) * 50 <= actual.len(),
            "{} for {}",
            predicted.len(),
            actual.len()
        );
    }
}

fn changes(traffic: &Traffic, policy: &Policy) -> Vec<comparison::TrafficComparison> {
    let treatments = replay(start(), &traffic.0, policy, ReplayedQuotas::default(), &AtomicBool::new(false));
    PolicyComparison::new(&traffic.0, policy, &treatments.expect("nothing stops it")).changes
}

#[test]
fn requests_of_one_prefix_are_compared_rule_by_rule() {
    let mut traffic = Traffic::default();
    traffic.put(0, "alice", "/app/job-1", 5);
    traffic.put(1, "alice", "/app/config", 5);
    let jobs = policy("  flowRules:\n    - {name: jobs, matchingPrecedence: 9, match: {touching: [/app/job-]}}");
    let [change] = &changes(&traffic, &jobs)[..] else { panic!("the put of the job gets another rule") };
    assert_eq!((&*change.rule_now, &*change.rule_then), ("forebay-catch-all", "jobs"));
    traffic.0.requests[0].rule = traffic.0.name("jobs");
    assert_eq!(changes(&traffic, &jobs), [], "the active policy changes nothing");
}

#[test]
fn a_change_names_both_rates_of_a_rule() {
    let mut traffic = Traffic::default();
    (0..5).for_each(|millis| traffic.put(millis, "alice", "/a", 5));
    let rule = "{name: r, matchingPrecedence: 9, match: {}, limits: {requests: 500/s}, total: {requests: 1/h}}";
    let [change] = &changes(&traffic, &policy(&format!("  flowRules:\n    - {rule}")))[..] else { panic!("one row") };
    assert_eq!(change.exceeds.as_deref(), Some("requests 500/s, or 1/h in total"));
}
