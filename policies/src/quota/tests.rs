use std::{
    assert_matches,
    collections::{BTreeMap, VecDeque},
};

use bytes::Bytes;
use forebay_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;
use crate::{Mode, policy::HardLimits, units::Percent};

fn quota(prefix: &str, per: Option<u8>, hard: HardLimits) -> Quota {
    Quota {
        name: format!("q{prefix}{per:?}"),
        mode: Mode::Enforce,
        prefix: prefix.as_bytes().to_vec(),
        per,
        hard,
        warn_at: Percent(80),
        allow_updates: true,
    }
}

fn objects(most: u64) -> HardLimits {
    HardLimits { objects: Some(most), ..HardLimits::default() }
}

/// A key space that stores only the sizes of objects.
#[derive(Clone, Default)]
struct Objects(BTreeMap<Vec<u8>, u64>);

impl super::Objects for Objects {
    fn object(&self, key: &[u8]) -> Option<u64> {
        self.0.get(key).copied()
    }

    fn each(&self, range: &KeyRange, visit: &mut dyn FnMut(&[u8], u64) -> ControlFlow<()>) {
        let inside = self.0.iter().filter(|(key, _)| range.contains(key));
        let _ = inside.map(|(key, size)| visit(key, *size)).find(ControlFlow::is_break);
    }
}

/// Objects with the ledger of their changes.
struct Store {
    objects: Objects,
    ledger: Ledger,
    ids: u64,
}

impl Store {
    fn new(quotas: impl Into<Vec<Quota>>) -> Store {
        Store { objects: Objects::default(), ledger: Ledger::new(quotas.into()), ids: 0 }
    }

    fn put(&mut self, key: &[u8], size: u64) {
        let before = self.objects.0.insert(key.to_vec(), size);
        self.ledger.put(key, before, size);
    }

    fn delete(&mut self, range: &KeyRange) {
        let gone: Vec<Vec<u8>> = self.objects.0.keys().filter(|key| range.contains(key)).cloned().collect();
        for key in gone {
            let before = self.objects.0.remove(&key).expect("it was there");
            self.ledger.delete(&key, before);
        }
    }

    /// Lets the ledger decide about a txn. Returns the request's ID if it is admitted.
    fn begin(&mut self, txn: &TxnRequest) -> Result<u64, QuotaDenial> {
        let writes = Writes::of_txn(txn, &mut |txn| Branch::certain(txn, 100, &self.objects));
        self.ids += 1;
        self.ledger.admit(self.ids, &writes, &self.objects).map(|()| self.ids)
    }

    fn carry_out(&mut self, txn: &TxnRequest) {
        for op in &txn.success {
            match op.request.as_ref().expect("an op") {
                Request::RequestPut(put) => self.put(&put.key, (put.key.len() + put.value.len()) as u64),
                Request::RequestDeleteRange(delete) => {
                    self.delete(&KeyRange::new(delete.key.clone(), delete.range_end.clone()));
                }
                other => panic!("not written here: {other:?}"),
            }
        }
    }

    /// Decides and carries out a txn. Returns the exceeded resource if it is refused.
    fn write(&mut self, ops: Vec<RequestOp>) -> Option<Resource> {
        let txn = txn(ops);
        match self.begin(&txn) {
            Ok(id) => {
                self.carry_out(&txn);
                assert!(self.ledger.done(id));
                None
            }
            Err(QuotaDenial::Refused(exceeded)) => Some(exceeded.resource),
            Err(other) => panic!("nothing is on its way: {other:?}"),
        }
    }

    fn used(&self, quota: usize, prefix: &str) -> Usage {
        self.ledger.used(&BudgetId { quota, prefix: prefix.as_bytes().to_vec() })
    }
}

/// A put of an object with this size, key and value.
fn put(key: &str, size: usize) -> RequestOp {
    let value = Bytes::from(vec![b'v'; size - key.len()]);
    let put = PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), value, ..PutRequest::default() };
    RequestOp { request: Some(Request::RequestPut(put)) }
}

fn delete(key: &str, end: &str) -> RequestOp {
    let range = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    let delete = DeleteRangeRequest { key: range(key), range_end: range(end), ..DeleteRangeRequest::default() };
    RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
}

fn txn(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { success, ..TxnRequest::default() }
}

/// A write of a Kubernetes API server for this revision; 0 creates the object.
fn kubernetes(key: &'static str, mod_revision: i64) -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: Bytes::from_static(key.as_bytes()),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Compare::default()
    };
    TxnRequest { compare: vec![compare], ..txn(vec![put(key, 20)]) }
}

#[test]
fn an_object_that_kubernetes_deletes_may_grow_to_twice_the_limits() {
    let field = |number: u8, content: &[u8]| [&[number << 3 | 2, content.len() as u8], content].concat();
    let protobuf = |metadata: &[u8]| [b"k8s\0".to_vec(), field(2, &field(1, metadata))].concat();
    let (name, timestamp) = (field(1, b"web-0"), field(9, &[8, 1]));
    let of_kind = |kind: &[u8], status: &[u8]| {
        [b"k8s\0".to_vec(), field(1, &field(2, kind)), field(2, &[field(1, &name), field(3, status)].concat())].concat()
    };
    let pod_with_condition =
        |status: &[u8]| of_kind(b"Pod", &field(2, &[field(1, b"DisruptionTarget"), field(2, status)].concat()));
    let terminating = [
        protobuf(&[name.clone(), timestamp].concat()),
        br#"{"metadata":{"deletionTimestamp":"2026"}}"#.to_vec(),
        pod_with_condition(b"True"),
        of_kind(b"Job", b""),
    ];
    let others = [
        pod_with_condition(b"False"),
        of_kind(b"CronJob", b""),
        protobuf(&name),
        br#"{"metadata":{"labels":{"deletionTimestamp":"2026"}}}"#.to_vec(),
        b"k8s:enc:aescbc".to_vec(),
    ];
    let limits = [
        |hard| HardLimits { bytes: Some(hard), ..HardLimits::default() },
        |hard| HardLimits { object_bytes: Some(hard), ..HardLimits::default() },
        |hard| HardLimits { uncompacted_bytes: Some(hard + 3), ..HardLimits::default() },
    ];
    for limit in limits {
        let passes = |value: &[u8], mod_revision, hard| {
            let mut store = Store::new([quota("/q/", None, limit(hard))]);
            store.put(b"/q/a", 5);
            let put = PutRequest { key: "/q/a".into(), value: value.to_vec().into(), ..PutRequest::default() };
            let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
            store.begin(&TxnRequest { success, ..kubernetes("/q/a", mod_revision) }).is_ok()
        };
        let half = |value: &[u8]| (4 + value.len() as u64).div_ceil(2);
        for value in &terminating {
            assert!(passes(value, 7, half(value)) && !passes(value, 7, half(value) - 2), "{value:?}");
            assert!(!passes(value, 0, half(value)), "a create: {value:?}");
        }
        assert!(others.iter().all(|value| !passes(value, 7, half(value))));
    }
}

#[test]
fn only_growth_is_refused() {
    let mut store = Store::new([quota("/e/", None, HardLimits { bytes: Some(100), ..objects(2) })]);
    assert_eq!(store.write(vec![put("/e/a", 50), put("/e/b", 50)]), None);
    assert_eq!(store.write(vec![put("/e/c", 10)]), Some(Resource::Objects));
    assert_eq!(store.write(vec![put("/f/c", 1_000)]), None, "not under the prefix");
    assert_eq!(store.write(vec![put("/e/a", 51)]), Some(Resource::Bytes));
    assert_eq!(store.write(vec![put("/e/a", 50)]), None, "no larger");
    assert_eq!(store.write(vec![put("/e/a", 20)]), None, "smaller");
    assert_eq!(store.write(vec![delete("/e/b", ""), put("/e/c", 50)]), None, "one goes, one comes");
    assert_eq!(store.write(vec![delete("/e/", "/e0"), put("/f/x", 10)]), None);
    assert_eq!(store.write(vec![put("/e/x", 60), put("/e/y", 60)]), Some(Resource::Bytes));
}

#[test]
fn objects_over_a_lowered_quota_may_stay_and_shrink() {
    let mut store = Store::new([quota("/e/", None, objects(2))]);
    for key in ["/e/a", "/e/b", "/e/c", "/e/d"] {
        store.put(key.as_bytes(), 10);
    }
    assert_eq!(store.write(vec![put("/e/a", 50)]), None, "an update");
    assert_eq!(store.write(vec![delete("/e/b", ""), put("/e/x", 9)]), None, "as many come as go");
    assert_eq!(store.write(vec![delete("/e/c", ""), put("/e/y", 9), put("/e/z", 9)]), Some(Resource::Objects));
}

#[test]
fn a_delete_that_is_named_twice_makes_room_once() {
    let mut store = Store::new([quota("/e/", None, objects(3))]);
    assert_eq!(store.write(vec![put("/e/a", 9), put("/e/b", 9), put("/e/c", 9)]), None);
    let twice = vec![delete("/e/a", ""), delete("/e/a", "/e/b"), put("/e/x", 9), put("/e/y", 9)];
    assert_eq!(store.write(twice), Some(Resource::Objects), "two come and one goes");
}

/// etcd allows a txn to put a key that it has deleted before by a range with the end `\0`.
#[test]
fn a_key_that_a_txn_deletes_and_puts_again_makes_no_room() {
    let mut store = Store::new([quota("/e/", None, objects(1))]);
    store.put(b"/e/a", 10);
    assert_eq!(store.write(vec![delete("/e/a", "\0"), put("/e/a", 9), put("/e/b", 9)]), Some(Resource::Objects));
}

#[test]
fn budgets_are_divided_by_segments() {
    let mut store = Store::new([quota("/e/", Some(3), objects(1))]);
    assert_eq!(store.write(vec![put("/e/x/1", 9)]), None);
    assert_eq!(store.write(vec![put("/e/y/1", 9)]), None);
    assert_eq!(store.write(vec![put("/e/x/2", 9)]), Some(Resource::Objects));
    assert_eq!(store.write(vec![put("/e/top", 9)]), None, "less deep: it belongs to what it lies in");
    assert_eq!(store.used(0, "/e/").objects, 1);
}

#[test]
fn a_delete_makes_no_room_in_a_budget_whose_prefix_only_contains_its_own() {
    let mut store = Store::new([quota("/e/", Some(3), objects(1))]);
    assert_eq!(store.write(vec![put("/e/top", 9), put("/e/x/1", 9)]), None);
    assert_eq!(store.write(vec![delete("/e/x/1", ""), put("/e/other", 9)]), Some(Resource::Objects));
    assert_eq!(store.write(vec![delete("/e/top", ""), put("/e/other", 9)]), None);
}

#[test]
fn the_fullest_budgets_are_listed_in_order() {
    let mut ledger = Ledger::new(vec![quota("/e/", Some(3), objects(9))]);
    for key in ["/e/a/1", "/e/a/2", "/e/b/1", "/e/c/1", "/e/c/2", "/e/c/3"] {
        ledger.put(key.as_bytes(), None, 10);
    }
    let listed = |most| ledger.fullest(most).into_iter().map(|(id, _)| &id.prefix[..]).collect::<Vec<_>>();
    assert_eq!(listed(2), [b"/e/a/", b"/e/c/"]);
    assert_eq!(listed(3).len(), 3);
}

#[test]
fn the_full_budgets_of_one_quota_do_not_hide_another_quota() {
    let mut ledger = Ledger::new(vec![quota("/e/", Some(3), objects(1)), quota("/f/", None, objects(9))]);
    for key in ["/e/a/1", "/e/b/1", "/e/c/1", "/f/1"] {
        ledger.put(key.as_bytes(), None, 10);
    }
    assert_eq!(ledger.fullest(2).into_iter().map(|(id, _)| id.quota).collect::<Vec<_>>(), [0, 1]);
}

#[test]
fn all_revisions_count_until_they_are_compacted() {
    let hard = HardLimits { uncompacted_bytes: Some(30), ..HardLimits::default() };
    let mut store = Store::new([quota("/e/", None, hard)]);
    assert_eq!(store.write(vec![put("/e/a", 10)]), None);
    assert_eq!(store.write(vec![put("/e/a", 10)]), None);
    assert_eq!(store.write(vec![put("/e/a", 10)]), None);
    assert_eq!(store.write(vec![put("/e/a", 10)]), Some(Resource::UncompactedBytes));
    let same = PutRequest { key: "/e/a".into(), ignore_value: true, ..PutRequest::default() };
    let same = RequestOp { request: Some(Request::RequestPut(same)) };
    assert_eq!(store.write(vec![same]), Some(Resource::UncompactedBytes), "the value is stored again");
    assert_eq!(store.write(vec![put("/e/a", 5)]), None, "smaller ones are the way out");
    store.ledger.compact(b"/e/a", 10);
    store.ledger.compact(b"/e/a", 10);
    assert_eq!(store.used(0, "/e/").uncompacted_bytes, 15);
    assert_eq!(store.write(vec![put("/e/a", 10)]), None);
}

#[test]
fn objects_have_a_size() {
    let hard = HardLimits { object_bytes: Some(20), ..HardLimits::default() };
    let mut store = Store::new([quota("/e/", None, hard)]);
    assert_eq!(store.write(vec![put("/e/a", 21)]), Some(Resource::ObjectBytes));
    store.put(b"/e/old", 30);
    assert_eq!(store.write(vec![put("/e/old", 29)]), None, "it was too large before, and is smaller now");
}

#[test]
fn updates_may_be_forbidden_while_a_quota_is_exceeded() {
    let mut store = Store::new([Quota { allow_updates: false, ..quota("/e/", None, objects(1)) }]);
    store.put(b"/e/a", 20);
    assert_eq!(store.write(vec![put("/e/a", 20)]), None, "full, not exceeded");
    store.put(b"/e/b", 20);
    assert_eq!(store.write(vec![put("/e/a", 20)]), Some(Resource::Objects));
    assert_eq!(store.write(vec![delete("/e/a", "")]), None);
}

#[test]
fn while_the_branch_is_unknown_both_count_and_no_delete_does() {
    let mut store = Store::new([quota("/e/", None, objects(2))]);
    store.put(b"/e/a", 20);
    let compare = vec![Compare { key: Bytes::from_static(b"/e/a"), ..Compare::default() }];
    let either =
        TxnRequest { compare, failure: vec![put("/e/b", 20)], ..txn(vec![delete("/e/a", ""), put("/e/b", 9)]) };
    let id = store.begin(&either).expect("both branches put the same key");
    assert_matches!(store.begin(&txn(vec![put("/e/c", 9)])), Err(QuotaDenial::Wait), "what is on its way counts");
    store.ledger.done(id);
    assert_eq!(store.write(vec![put("/e/c", 9)]), None);
}

#[test]
fn creates_and_updates_of_an_api_server_are_told_apart_before_they_are_carried_out() {
    let mut store = Store::new([quota("/e/", None, objects(1))]);
    store.put(b"/e/a", 20);
    assert!(store.begin(&kubernetes("/e/b", 0)).is_err(), "a create");
    assert!(store.begin(&kubernetes("/e/a", 0)).is_ok(), "a create of what exists, which fails");
    assert!(store.begin(&kubernetes("/e/a", 7)).is_ok(), "an update");
    assert!(store.begin(&kubernetes("/e/b", 7)).is_ok(), "an update of what does not exist, which fails");
    assert!(store.begin(&kubernetes("/e/b", 700)).is_err(), "nobody knows what a later revision will be");
}

/// If two requests move the same object away, there is room for only one new object.
#[test]
fn the_room_that_a_delete_makes_is_used_once() {
    let mut store = Store::new([quota("/e/", None, objects(1))]);
    store.put(b"/e/a", 10);
    let (b, c) = (txn(vec![delete("/e/a", ""), put("/e/b", 10)]), txn(vec![delete("/e/a", ""), put("/e/c", 10)]));
    let first = store.begin(&b).expect("one goes, one comes");
    assert_matches!(store.begin(&c), Err(QuotaDenial::Wait));
    // Meanwhile another client deletes the object.
    store.delete(&KeyRange::Key(Bytes::from_static(b"/e/a")));
    assert_matches!(store.begin(&txn(vec![put("/e/x", 10)])), Err(QuotaDenial::Wait), "the room is for the first");
    store.carry_out(&b);
    store.ledger.done(first);
    assert_matches!(store.begin(&c), Err(QuotaDenial::Refused(_)));
}

#[test]
fn a_txn_that_cannot_fit_does_not_wait_for_other_writes() {
    let mut store = Store::new([quota("/a/", None, objects(1)), quota("/b/", None, objects(9))]);
    store.put(b"/a/old", 10);
    store.begin(&txn(vec![put("/b/x", 10)])).expect("there is room");
    for first in [put("/b/y", 10), delete("/a/absent", ""), delete("/a/old", "")] {
        let too_many = txn(vec![first, put("/a/x", 10), put("/a/y", 10)]);
        assert_matches!(store.begin(&too_many), Err(QuotaDenial::Refused(_)));
    }
}

#[test]
fn a_pending_update_counts_an_object_that_is_deleted_meanwhile() {
    let mut store = Store::new([quota("/e/", None, objects(1))]);
    store.put(b"/e/a", 10);
    let update = txn(vec![put("/e/a", 10)]);
    let id = store.begin(&update).expect("no growth");
    store.delete(&KeyRange::Key(Bytes::from_static(b"/e/a")));
    assert_matches!(store.begin(&txn(vec![put("/e/b", 10)])), Err(QuotaDenial::Wait));
    store.carry_out(&update);
    store.ledger.done(id);
    assert_eq!(store.used(0, "/e/").objects, 1);
}

#[test]
fn a_pending_id_is_refused_and_changes_nothing() {
    let mut store = Store::new([quota("/e/", None, objects(2))]);
    let first = store.begin(&txn(vec![put("/e/a", 10)])).expect("there is room");
    store.ids -= 1;
    assert_eq!(store.begin(&txn(vec![put("/e/b", 10)])), Err(QuotaDenial::Repeated));
    assert!(store.ledger.done(first));
    assert_eq!(store.ledger.pending_entries(), 0);
}

#[test]
fn without_quotas_nothing_is_kept() {
    let mut store = Store::new([]);
    let id = store.begin(&txn(vec![put("/e/a", 10)])).expect("nothing is asked");
    assert!(!store.ledger.done(id));
    assert_eq!(store.ledger.pending_entries(), 0);
}

#[test]
fn forgetting_pending_requests_keeps_stored_usage() {
    let mut store = Store::new([quota("/e/", None, HardLimits { bytes: Some(100), ..objects(3) })]);
    assert_eq!(store.write(vec![put("/e/a", 10)]), None);
    let id = store.begin(&txn(vec![put("/e/b", 10), put("/e/a", 20)])).expect("there is room");
    store.ledger.forget();
    assert!(!store.ledger.done(id));
    assert_eq!(store.ledger.pending_entries(), 0);
    assert_eq!(store.used(0, "/e/"), Usage { objects: 1, bytes: 10, uncompacted_bytes: 10 });
}

#[test]
fn pending_requests_carry_over_to_new_quotas() {
    let mut store = Store::new([quota("/e/", None, objects(5))]);
    let coming = store.begin(&txn(vec![put("/e/a", 10), put("/e/b", 10)])).expect("there is room");
    let before = std::mem::replace(&mut store.ledger, Ledger::new(vec![quota("/e/", None, objects(2))]));
    store.ledger.carry(before, &store.objects);
    let more = txn(vec![put("/e/c", 10)]);
    assert_eq!(store.begin(&more), Err(QuotaDenial::Wait));
    assert!(store.ledger.done(coming));
    assert_eq!(store.ledger.pending_entries(), 0);
    assert!(store.begin(&more).is_ok(), "nothing of it came true");
}

/// Random puts and deletes of a few keys. As etcd requires, no key is put twice, or put and deleted.
fn random_ops(random: &mut StdRng) -> Vec<RequestOp> {
    let (mut ops, mut puts, mut deletes): (Vec<RequestOp>, Vec<String>, Vec<KeyRange>) = Default::default();
    for _ in 0..random.random_range(1..4) {
        let root = ["e", "f"][random.random_range(0..2)];
        let key = format!("/{root}/{}/{}", random.random_range(0..4), random.random_range(0..6));
        if random.random_range(0..3) == 0 {
            let end = if random.random() { String::new() } else { format!("{key}~") };
            let range = KeyRange::new(Bytes::from(key.clone()), Bytes::from(end.clone()));
            if !puts.iter().any(|put| range.contains(put.as_bytes())) {
                ops.push(delete(&key, &end));
                deletes.push(range);
            }
        } else if !puts.contains(&key) && !deletes.iter().any(|range| range.contains(key.as_bytes())) {
            ops.push(put(&key, random.random_range(10..60)));
            puts.push(key);
        }
    }
    ops
}

fn count(objects: &Objects, prefix: &[u8]) -> (u64, u64) {
    let inside = objects.0.iter().filter(|(key, _)| key.starts_with(prefix));
    inside.fold((0, 0), |(count, bytes), (_, size)| (count + 1, bytes + size))
}

/// Txns are decided one after the other, and carried out in any order or not at all. Deletes without a decision happen
/// in between. No budget may ever exceed its quota, and the ledger must always equal a count of all objects. When no
/// request is pending, nothing that fits may be refused.
#[test]
fn quotas_are_exact_for_any_outcome_of_pending_requests() {
    for seed in 0..40u64 {
        let mut random = StdRng::seed_from_u64(seed);
        let quotas =
            [quota("/e/", None, HardLimits { bytes: Some(400), ..objects(12) }), quota("/e/", Some(3), objects(4))];
        let mut store = Store::new(quotas);
        let mut coming: VecDeque<(u64, TxnRequest)> = VecDeque::new();
        let most = random.random_range(0..12);
        for step in 0..600 {
            let request = txn(random_ops(&mut random));
            match store.begin(&request) {
                Ok(id) => coming.push_back((id, request)),
                Err(verdict) if coming.is_empty() => {
                    let QuotaDenial::Refused(exceeded) = verdict else {
                        panic!("seed {seed}, step {step}: {verdict:?}")
                    };
                    let mut forced = Store { objects: store.objects.clone(), ..Store::new([]) };
                    forced.carry_out(&request);
                    let (objects, bytes) = count(&forced.objects, &exceeded.prefix);
                    let over = if exceeded.resource == Resource::Objects { objects } else { bytes };
                    assert!(over > exceeded.hard, "seed {seed}, step {step}: refused though it fits: {exceeded}");
                }
                Err(_) => {}
            }
            if random.random_range(0..5) == 0 {
                store.delete(&KeyRange::Key(Bytes::from(format!("/e/{}/{}", step % 4, step % 6))));
            }
            while coming.len() > most || (!coming.is_empty() && random.random_range(0..3) == 0) {
                let (id, request) = coming.remove(random.random_range(0..coming.len())).expect("one of them");
                if random.random_range(0..8) > 0 {
                    store.carry_out(&request);
                }
                store.ledger.done(id);
            }
            let (objects, bytes) = count(&store.objects, b"/e/");
            assert!(objects <= 12 && bytes <= 400, "seed {seed}, step {step}: {objects} objects, {bytes} bytes");
            let usage = store.used(0, "/e/");
            assert_eq!((usage.objects, usage.bytes), (objects, bytes), "seed {seed}, step {step}");
            for folder in 0..4 {
                let prefix = format!("/e/{folder}/").into_bytes();
                assert!(count(&store.objects, &prefix).0 <= 4, "seed {seed}, step {step}");
            }
        }
        store.ledger.forget();
        assert!(store.ledger.pending_entries() == 0, "seed {seed}");
    }
}

#[test]
fn no_key_is_in_two_ranges_of_quotas() {
    let of =
        |prefixes: &[&str]| ranges(&prefixes.iter().map(|prefix| quota(prefix, None, objects(1))).collect::<Vec<_>>());
    let expected = ["/a/", "/ab/", "/b/c/"].map(|key| prefix::range(key.as_bytes()));
    assert_eq!(of(&["/b/c/", "/a/b/", "/ab/", "/a/", "/b/c/d/", "/a/", "/a/b/c/"]), expected);
    assert_eq!(of(&["/a/", "", "/b/"]), [prefix::range(b"")]);
}

#[test]
fn a_key_has_the_budgets_of_exactly_the_quotas_with_its_prefixes() {
    let mut random = StdRng::seed_from_u64(1);
    let mut text = || (0..random.random_range(0..6)).map(|_| ['a', 'b', '/'][random.random_range(0..3)]).collect();
    for count in 0..60 {
        let prefixes: Vec<String> = (0..count).map(|_| text()).collect();
        let ledger = Ledger::new(prefixes.iter().map(|prefix| quota(prefix, None, objects(1))).collect());
        for key in (0..50).map(|_| text()) {
            let expected: Vec<usize> = (0..count).filter(|at| key.starts_with(&prefixes[*at])).collect();
            let found: Vec<usize> = ledger.budgets_of(key.as_bytes()).map(|id| id.quota).collect();
            assert_eq!(ledger.is_about(key.as_bytes()), !expected.is_empty());
            assert_eq!(found, expected, "{key} in {prefixes:?}");
        }
    }
}

#[test]
fn copied_usage_equals_a_new_count() {
    let filled = |quotas: &[Quota]| {
        let mut store = Store::new(quotas);
        ["/a/x/1", "/a/x/1", "/a/y/1", "/b/1", "/c/1"].iter().for_each(|key| store.put(key.as_bytes(), 10));
        store.ledger
    };
    let before = filled(&[quota("/c/", None, objects(1)), quota("/a/", Some(3), objects(1))]);
    let quotas = [quota("/a/", None, objects(5)), quota("/a/", Some(3), objects(9)), quota("/b/", None, objects(1))];
    let added: Vec<Quota> = quotas.iter().filter(|quota| !before.counts(quota)).cloned().collect();
    assert_eq!(added, [quotas[0].clone(), quotas[2].clone()]);
    let mut copied = Ledger::new(quotas.to_vec());
    copied.copy_usage(&before);
    copied.copy_usage(&filled(&added));
    assert_eq!(copied.budgets().collect::<Vec<_>>(), filled(&quotas).budgets().collect::<Vec<_>>());
}
