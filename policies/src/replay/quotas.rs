//! Replays writes under the quotas of a policy.
//!
//! The recording does not say what was stored when it began. That follows from what is stored now: a key with as many
//! versions as it has recorded puts was created within the recording.

use std::{
    collections::{BTreeMap, HashMap},
    ops::ControlFlow,
};

use forebay_proto::KeyRange;

use super::PredictedRefusal;
use crate::{
    Mode, Quota, Recording,
    quota::{Ledger, Objects, QuotaDenial, Writes},
    recording::{RecordedOutcome, RecordedRequest, RequestShape},
};

/// The budgets of a policy at the beginning of a recording.
#[derive(Debug, Default)]
pub struct ReplayedQuotas {
    enforced: QuotaLedger,
    shadowed: QuotaLedger,
    /// The recorded writes of each key under a quota.
    written: HashMap<Vec<u8>, WrittenKey>,
    objects: StoredKeys,
}

/// The quotas of one mode, with their indices in the policy.
#[derive(Debug, Default)]
struct QuotaLedger {
    ledger: Ledger,
    policy_indices: Vec<usize>,
}

#[derive(Debug)]
struct WrittenKey {
    puts: u64,
    is_deleted_first: bool,
}

/// The stored objects that the recording writes, with their sizes.
#[derive(Debug, Default)]
struct StoredKeys(BTreeMap<Vec<u8>, u64>);

impl Objects for StoredKeys {
    fn object(&self, key: &[u8]) -> Option<u64> {
        self.0.get(key).copied()
    }

    fn each(&self, range: &KeyRange, visit: &mut dyn FnMut(&[u8], u64) -> ControlFlow<()>) {
        let within = self.0.range(range.start().to_vec()..).take_while(|(key, _)| range.contains(key));
        for (key, size) in within {
            if visit(key, *size).is_break() {
                break;
            }
        }
    }
}

impl QuotaLedger {
    fn new(quotas: &[Quota], mode: Mode) -> QuotaLedger {
        let own = quotas.iter().enumerate().filter(|(_, quota)| quota.mode == mode);
        let (policy_indices, quotas) = own
            .map(|(place, quota)| {
                let mut quota = quota.clone();
                // Versions that were compacted meanwhile are unknown.
                quota.hard.uncompacted_bytes = None;
                (place, quota)
            })
            .unzip();
        QuotaLedger { ledger: Ledger::new(quotas), policy_indices }
    }

    /// The quota that refuses these writes, if one does.
    fn refusal(&mut self, writes: &Writes<'_>, objects: &StoredKeys) -> Option<PredictedRefusal> {
        // The replay carries out every write at once, so the same ID is free again.
        match self.ledger.admit(0, writes, objects) {
            Ok(()) => {
                self.ledger.done(0);
                None
            }
            Err(QuotaDenial::Refused(exceeded)) => {
                let at = self.ledger.quotas().iter().position(|quota| quota.name == exceeded.quota)?;
                Some(PredictedRefusal::Quota { quota: self.policy_indices[at], resource: exceeded.resource })
            }
            Err(QuotaDenial::Wait | QuotaDenial::Repeated) => unreachable!("invariant: no other write is pending"),
        }
    }
}

impl ReplayedQuotas {
    /// Prepares a replay. All budgets are empty until [`ReplayedQuotas::add`] was called.
    pub fn new(quotas: &[Quota], recording: &Recording) -> ReplayedQuotas {
        let (enforced, shadowed) = (QuotaLedger::new(quotas, Mode::Enforce), QuotaLedger::new(quotas, Mode::Shadow));
        let mut replayed = ReplayedQuotas { enforced, shadowed, ..ReplayedQuotas::default() };
        if quotas.is_empty() {
            return replayed;
        }
        for request in &recording.requests {
            let RecordedOutcome::Answered { succeeded: true, .. } = request.outcome else { continue };
            let shape = recording.shape(request);
            for (key, _) in shape.puts(request) {
                replayed.note(key, false);
            }
            for deleted in shape.deletes() {
                if let KeyRange::Key(key) = deleted {
                    replayed.note(key, true);
                }
            }
        }
        replayed
    }

    fn note(&mut self, key: &[u8], is_delete: bool) {
        if !self.concerns(key) {
            return;
        }
        match self.written.get_mut(key) {
            Some(written) => written.puts += u64::from(!is_delete),
            None => {
                let written = WrittenKey { puts: u64::from(!is_delete), is_deleted_first: is_delete };
                self.written.insert(key.to_vec(), written);
            }
        }
    }

    fn concerns(&self, key: &[u8]) -> bool {
        self.enforced.ledger.is_about(key) || self.shadowed.ledger.is_about(key)
    }

    /// Adds an object that is stored now, after the recording. `size` is that of key and value, and `version` the
    /// number of puts since the object was created.
    pub fn add(&mut self, key: &[u8], size: u64, version: u64) {
        if let Some(written) = self.written.get(key) {
            if version <= written.puts && !written.is_deleted_first {
                return;
            }
            self.objects.0.insert(key.to_vec(), size);
        }
        self.enforced.ledger.put(key, None, size);
        self.shadowed.ledger.put(key, None, size);
    }

    /// Adds the objects that were stored when the recording began and are not stored now. Their sizes are unknown.
    pub(super) fn begin(&mut self) {
        for (key, written) in &self.written {
            if written.is_deleted_first && !self.objects.0.contains_key(key) {
                let size = key.len() as u64;
                self.objects.0.insert(key.clone(), size);
                self.enforced.ledger.put(key, None, size);
                self.shadowed.ledger.put(key, None, size);
            }
        }
    }

    /// Decides about the writes of a request and carries them out unless a quota refuses them or they have failed. The
    /// second result is the refusal by a quota in Shadow mode, if it were enforced.
    pub(super) fn write(
        &mut self,
        shape: &RequestShape,
        request: &RecordedRequest,
    ) -> (Option<PredictedRefusal>, Option<PredictedRefusal>) {
        if self.enforced.policy_indices.is_empty() && self.shadowed.policy_indices.is_empty() {
            return (None, None);
        }
        let has_failed = matches!(request.outcome, RecordedOutcome::Answered { succeeded: false, .. });
        let puts = || shape.puts(request).filter(|(key, _)| self.concerns(key));
        if puts().next().is_some() {
            let writes = Writes::of_puts(puts());
            if let Some(refusal) = self.enforced.refusal(&writes, &self.objects) {
                return (Some(refusal), None);
            }
            let shadow = self.shadowed.refusal(&writes, &self.objects);
            for (key, size) in writes.puts().filter(|_| !has_failed) {
                let before = self.objects.0.insert(key.to_vec(), size);
                self.enforced.ledger.put(key, before, size);
                self.shadowed.ledger.put(key, before, size);
            }
            return (None, shadow);
        }
        for range in shape.deletes().iter().filter(|_| !has_failed) {
            let mut deleted = Vec::new();
            self.objects.each(range, &mut |key, _| {
                deleted.push(key.to_vec());
                ControlFlow::Continue(())
            });
            for key in deleted {
                let before = self.objects.0.remove(&key).unwrap_or(0);
                self.enforced.ledger.delete(&key, before);
                self.shadowed.ledger.delete(&key, before);
            }
        }
        (None, None)
    }
}
