//! The writes of a request.

use std::collections::BTreeMap;

use forebay_proto::{
    KeyRange,
    etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request},
};

use super::{Objects, is_termination, kubernetes_write::KubernetesWrite};

/// The branch that a txn takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Branch {
    Success,
    Failure,
    /// The result of the compares is not known yet.
    Unknown,
}

/// The puts and deletes of a request.
#[derive(Clone, Debug, Default)]
pub struct Writes<'r> {
    /// The keys with the sizes of their new objects.
    puts: BTreeMap<&'r [u8], u64>,
    /// The keys of puts with `ignore_value`. They do not change the size, but they store the object once more.
    kept_values: Vec<&'r [u8]>,
    /// The deleted ranges, in order and without overlaps, so that no object counts as deleted twice.
    deletes: Vec<KeyRange>,
    /// True if the branches of all txns are known. Then either all of these writes happen or none.
    certain: bool,
    /// True if the request updates an object that Kubernetes is deleting.
    pub is_termination: bool,
}

impl Branch {
    /// The branch that a txn will take for certain, whatever is carried out before it. A txn without compares succeeds.
    /// A Kubernetes update fails if its object does not exist, because the object can never have that revision again.
    pub fn certain(txn: &TxnRequest, revision: i64, objects: &impl Objects) -> Branch {
        match KubernetesWrite::of(txn) {
            _ if txn.compare.is_empty() => Branch::Success,
            Some(KubernetesWrite::Update { key, mod_revision })
                if mod_revision <= revision && objects.object(key).is_none() =>
            {
                Branch::Failure
            }
            _ => Branch::Unknown,
        }
    }
}

impl<'r> Writes<'r> {
    /// The writes of a put.
    pub fn of_put(request: &'r PutRequest) -> Writes<'r> {
        let mut writes = Writes { certain: true, ..Writes::default() };
        writes.put(request);
        writes
    }

    /// Keys that a request may put, with the sizes of their objects, if nothing more is known about the request. If a
    /// key occurs twice, the larger object counts.
    pub fn of_puts(puts: impl Iterator<Item = (&'r [u8], u64)>) -> Writes<'r> {
        let mut writes = Writes::default();
        puts.for_each(|(key, size)| writes.add(key, size));
        writes
    }

    /// The writes of a txn. `taken` returns the branch of this txn and of each nested one. If a branch is unknown, the
    /// puts of both branches count, and deletes are ignored.
    pub fn of_txn(txn: &'r TxnRequest, taken: &mut impl FnMut(&TxnRequest) -> Branch) -> Writes<'r> {
        let mut writes = Writes { is_termination: is_termination(txn), ..Writes::default() };
        writes.certain = writes.txn(txn, taken);
        if writes.certain {
            writes.deletes = disjoint(writes.deletes);
        } else {
            writes.deletes.clear();
        }
        writes
    }

    /// Returns true if there are no puts, so that nothing can grow.
    pub fn is_empty(&self) -> bool {
        self.puts.is_empty() && self.kept_values.is_empty()
    }

    /// The keys that are put, with the sizes of their objects.
    pub fn puts(&self) -> impl Iterator<Item = (&'r [u8], u64)> {
        self.puts.iter().map(|(key, size)| (*key, *size))
    }

    /// Like [`Writes::puts`], including the stored objects that are put with `ignore_value`.
    pub(super) fn revisions(&self, objects: &impl Objects) -> Vec<(&'r [u8], u64)> {
        if self.kept_values.is_empty() {
            return self.puts().collect();
        }
        let kept = self.kept_values.iter().filter_map(|key| Some((*key, objects.object(key)?)));
        Writes::of_puts(self.puts().chain(kept)).puts().collect()
    }

    /// Adds a put with `ignore_value`.
    pub fn keep_value(&mut self, key: &'r [u8]) {
        self.kept_values.push(key);
    }

    /// Returns true if these writes are certain.
    pub(super) fn is_certain(&self) -> bool {
        self.certain
    }

    pub(super) fn puts_key(&self, key: &[u8]) -> bool {
        self.puts.contains_key(key)
    }

    pub(super) fn deletes(&self) -> &[KeyRange] {
        &self.deletes
    }

    fn txn(&mut self, txn: &'r TxnRequest, taken: &mut impl FnMut(&TxnRequest) -> Branch) -> bool {
        match taken(txn) {
            Branch::Success => self.ops(&txn.success, taken),
            Branch::Failure => self.ops(&txn.failure, taken),
            Branch::Unknown => {
                self.ops(&txn.success, taken);
                self.ops(&txn.failure, taken);
                false
            }
        }
    }

    /// Returns true if the branches of all nested txns are known.
    fn ops(&mut self, ops: &'r [RequestOp], taken: &mut impl FnMut(&TxnRequest) -> Branch) -> bool {
        let mut certain = true;
        for op in ops {
            match &op.request {
                Some(Request::RequestPut(put)) => self.put(put),
                Some(Request::RequestDeleteRange(delete)) => {
                    self.deletes.push(KeyRange::new(delete.key.clone(), delete.range_end.clone()));
                }
                Some(Request::RequestTxn(txn)) => certain &= self.txn(txn, taken),
                Some(Request::RequestRange(_)) | None => {}
            }
        }
        certain
    }

    fn put(&mut self, put: &'r PutRequest) {
        match put.ignore_value {
            true => self.keep_value(&put.key),
            false => self.add(&put.key, (put.key.len() + put.value.len()) as u64),
        }
    }

    /// Adds a put. Two branches may write the same key. Then the larger object counts.
    fn add(&mut self, key: &'r [u8], size: u64) {
        let entry = self.puts.entry(key).or_insert(size);
        *entry = (*entry).max(size);
    }
}

/// The same keys in ordered ranges without overlaps.
fn disjoint(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_by(|a, b| a.start().cmp(b.start()));
    let mut merged: Vec<KeyRange> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if last.overlaps(&range) => *last = union(last, &range),
            _ => merged.push(range),
        }
    }
    merged
}

/// The union of two overlapping ranges. `a` must not begin after `b`.
fn union(a: &KeyRange, b: &KeyRange) -> KeyRange {
    match (a, b) {
        (KeyRange::From(_), _) | (_, KeyRange::Key(_)) => a.clone(),
        (KeyRange::Key(_), b) => b.clone(),
        (KeyRange::Range(start, _), KeyRange::From(_)) => KeyRange::From(start.clone()),
        (KeyRange::Range(start, end), KeyRange::Range(_, other)) => {
            KeyRange::Range(start.clone(), end.clone().max(other.clone()))
        }
    }
}
