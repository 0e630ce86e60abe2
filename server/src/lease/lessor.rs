//! The table of leases, ordered by expiry.

use std::{
    collections::{BTreeSet, HashMap},
    ops::Bound,
    time::{Duration, Instant},
};

use forebay_keyspace::Change;
use forebay_proto::{Error, etcdserverpb::LeaseCheckpoint, leasepb};
use forebay_storage::failpoint::{Point, reach};
use parking_lot::{Mutex, MutexGuard};

use super::{
    LEASE_CHECKPOINT_INTERVAL, LeaseRules, MAX_TTL_SECONDS,
    memory::{AttachedKeys, KeySet, LeaseMemory},
    spread,
};

/// The number of changes that are observed at once. They take less than a millisecond.
const CHANGES_PER_LOCK: usize = 1024;

/// A granted lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The lease ID.
    pub id: i64,
    /// The granted TTL in seconds. At least the minimum TTL.
    pub ttl: i64,
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed for its TTL, in seconds, from now on.
    ///
    /// `was_checkpointed` is set if the log may have a checkpoint of the lease, or may get one that is already
    /// proposed. The log must then record the renewal before the client gets a response. Otherwise the next leader
    /// would use the remaining TTL of the checkpoint.
    Renewed { ttl: i64, was_checkpointed: bool },
    /// The lease has expired, and its revoke is in progress. Ask again when the lease is gone.
    Expiring,
    /// There is no such lease.
    NotFound,
}

/// The remaining time of a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemainingTtl {
    /// Whole seconds until the lease expires.
    pub ttl: i64,
    /// The granted TTL in seconds.
    pub granted: i64,
}

#[derive(Debug)]
struct Lease {
    ttl: i64,
    /// The remaining TTL in seconds according to the last checkpoint in the log. A new leader starts the lease with
    /// this value; 0 stands for the full TTL.
    remaining_ttl: i64,
    /// Checkpoints that this primary lessor has proposed and not yet seen in the log. A dropped proposal stays counted
    /// until this lessor is no longer primary. Until then, each renewal is recorded in the log, which does no harm.
    checkpoints_awaited: u32,
    /// Set for a long lease that was read from the db file, until the log has a checkpoint of it. Most files do not
    /// store checkpoints, so other members may know one that this member has forgotten.
    may_lack_checkpoint: bool,
    /// The number of the stall during which its expiry was postponed, if that was after its last renewal.
    postponed_in: Option<u8>,
    /// The time at which the lease expires. Set only by a primary lessor.
    expiry: Option<Instant>,
    /// Set if a revoke was proposed: the time at which it counts as lost.
    revoke_retry: Option<Instant>,
    /// The time of the next checkpoint.
    checkpoint: Option<Instant>,
    keys: KeySet,
}

/// The leases of the cluster, as known to one member.
///
/// Invariant: `order` and `checkpoints` hold `(time, id)` of exactly the leases whose `expiry` or `checkpoint` is set.
#[derive(Debug)]
pub struct Lessor {
    /// The leases are boxed, because the table takes three times its size while it grows.
    leases: HashMap<i64, Box<Lease>>,
    order: BTreeSet<(Instant, i64)>,
    checkpoints: BTreeSet<(Instant, i64)>,
    rules: LeaseRules,
    /// The term in which this member leads, if it does.
    primary: Option<u64>,
    attached: AttachedKeys,
}

impl Lessor {
    /// Creates an empty table.
    pub fn new(rules: LeaseRules) -> Lessor {
        Lessor {
            leases: HashMap::new(),
            order: BTreeSet::new(),
            checkpoints: BTreeSet::new(),
            rules,
            primary: None,
            attached: AttachedKeys::default(),
        }
    }

    /// Returns true if the lease is in the table. An expired lease stays there until it is revoked.
    pub fn exists(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    /// Returns true if the caller must propose the revoke of this lease, because it has expired. Other callers get
    /// false until `retry_at`: a second revoke could remove a new lease with the same ID.
    pub fn claim_revoke(&mut self, id: i64, now: Instant, retry_at: Instant) -> bool {
        let is_due = |lease: &&mut Box<Lease>| {
            lease.expiry.is_some_and(|expiry| expiry <= now) && lease.revoke_retry.is_none_or(|retry| retry <= now)
        };
        self.leases.get_mut(&id).filter(is_due).map(|lease| lease.revoke_retry = Some(retry_at)).is_some()
    }

    /// The number of leases.
    pub fn count(&self) -> usize {
        self.leases.len()
    }

    /// The approximate memory for the leases and their keys.
    pub fn memory(&self) -> LeaseMemory {
        self.attached.memory(self.leases.len(), size_of::<Lease>())
    }

    /// Grants a lease of `ttl` seconds.
    pub fn grant(&mut self, id: i64, ttl: i64, now: Instant) -> Result<Grant, Error> {
        if ttl > MAX_TTL_SECONDS {
            return Err(Error::LeaseTtlTooLarge);
        }
        if self.exists(id) {
            return Err(Error::LeaseExist);
        }
        let ttl = ttl.max(self.rules.min_ttl);
        self.insert(id, Lease::new(ttl), now);
        Ok(Grant { id, ttl })
    }

    /// Restores a lease from the db file. The values are limited, because a damaged file could hold times that
    /// overflow.
    pub fn restore(&mut self, lease: &leasepb::Lease, now: Instant) {
        let ttl = lease.ttl.min(MAX_TTL_SECONDS).max(self.rules.min_ttl);
        let remaining_ttl = lease.remaining_ttl.clamp(0, ttl);
        // Other members may make checkpoints even if this one does not.
        let interval = self.rules.checkpoint_interval.unwrap_or(LEASE_CHECKPOINT_INTERVAL);
        let may_lack_checkpoint = gets_checkpoints(ttl, interval);
        self.insert(lease.id, Lease { remaining_ttl, may_lack_checkpoint, ..Lease::new(ttl) }, now);
    }

    fn insert(&mut self, id: i64, lease: Lease, now: Instant) {
        let left = lease.left();
        self.leases.insert(id, Box::new(lease));
        if self.primary.is_some() {
            self.extend(id, now, left);
        }
    }

    /// Removes a lease; returns its keys, ascending.
    pub fn revoke(&mut self, id: i64) -> Result<Vec<Box<[u8]>>, Error> {
        let lease = self.leases.remove(&id).ok_or(Error::LeaseNotFound)?;
        if let Some(expiry) = lease.expiry {
            self.order.remove(&(expiry, id));
        }
        if let Some(checkpoint) = lease.checkpoint {
            self.checkpoints.remove(&(checkpoint, id));
        }
        self.attached.forget(&lease.keys);
        Ok(lease.keys.into_iter().collect())
    }

    /// The keys of a lease, ascending.
    pub fn keys(&self, id: i64) -> impl Iterator<Item = &[u8]> {
        self.leases.get(&id).into_iter().flat_map(|lease| lease.keys.iter().map(|key| &key[..]))
    }

    /// The first key of a lease that is not below `from`.
    pub fn first_key_from(&self, id: i64, from: &[u8]) -> Option<&[u8]> {
        self.leases
            .get(&id)?
            .keys
            .range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
            .next()
            .map(|key| &key[..])
    }

    /// Updates a shared table after a txn. Others get the lock in between, because it may have millions of changes.
    pub fn observe_all(shared: &Mutex<Lessor>, changes: &[Change]) {
        for changes in changes.chunks(CHANGES_PER_LOCK) {
            if changes.iter().any(|change| leases_of(change) != (0, 0)) {
                let mut lessor = shared.lock();
                changes.iter().for_each(|change| lessor.observe(change));
                MutexGuard::unlock_fair(lessor);
            }
        }
    }

    /// Detaches a changed key from its old lease, and attaches it to the new one.
    fn observe(&mut self, change: &Change) {
        let ((old, new), key) = (leases_of(change), change.version.key());
        // A key can name a lease without being attached to it: old etcd releases lose leases, and the ID is used again.
        if old == new && (new == 0 || self.leases.get(&new).is_some_and(|lease| lease.keys.contains(key))) {
            return;
        }
        if let Some(lease) = self.leases.get_mut(&old) {
            self.attached.remove(&mut lease.keys, key);
        }
        self.attach(new, key);
    }

    /// Attaches a key to a lease. Also used for keys read from the db file at start.
    pub fn attach(&mut self, id: i64, key: &[u8]) {
        if let Some(lease) = self.leases.get_mut(&id) {
            self.attached.insert(&mut lease.keys, key);
        }
    }

    /// Renews a lease. Call this only on a primary lessor.
    pub fn renew(&mut self, id: i64, now: Instant) -> Renewal {
        let Some(lease) = self.leases.get_mut(&id) else { return Renewal::NotFound };
        if lease.expiry.is_some_and(|expiry| expiry <= now) {
            return Renewal::Expiring;
        }
        let was_checkpointed = lease.remaining_ttl > 0 || lease.checkpoints_awaited > 0 || lease.may_lack_checkpoint;
        let ttl = lease.ttl;
        lease.postponed_in = None;
        self.extend(id, now, from_seconds(ttl));
        Renewal::Renewed { ttl, was_checkpointed }
    }

    /// Returns the checkpoints that are due, at most `limit`.
    ///
    /// A lease is returned again only after its checkpoint was applied and another interval has passed. The caller must
    /// propose the checkpoints before it renews any of these leases, because the log entry of a renewal must come after
    /// them.
    pub fn checkpoints_due(&mut self, now: Instant, limit: usize) -> Vec<LeaseCheckpoint> {
        let mut due = Vec::new();
        while due.len() < limit
            && let Some((at, id)) = self.checkpoints.first().copied()
            && at <= now
        {
            self.checkpoints.pop_first();
            let lease = self.leases.get_mut(&id).expect("a checkpoint names a lease of the table");
            lease.checkpoint = None;
            let left = lease.expiry.map_or(Duration::ZERO, |expiry| expiry.saturating_duration_since(now));
            // Rounded up, so that the lease is not shortened.
            let remaining_ttl = left.as_secs() as i64 + i64::from(left.subsec_nanos() > 0);
            if 0 < remaining_ttl && remaining_ttl < lease.ttl {
                lease.checkpoints_awaited += 1;
                due.push(LeaseCheckpoint { id, remaining_ttl });
            }
        }
        due
    }

    /// Applies a checkpoint from the log; returns the lease with its new remaining TTL. Returns `None` if the lease no
    /// longer exists.
    pub fn checkpoint(&mut self, checkpoint: &LeaseCheckpoint, now: Instant) -> Option<leasepb::Lease> {
        let lease = self.leases.get_mut(&checkpoint.id)?;
        (lease.remaining_ttl, lease.may_lack_checkpoint) = (checkpoint.remaining_ttl.clamp(0, lease.ttl), false);
        // A value of 0 records a renewal, and is not one of the awaited checkpoints.
        if lease.remaining_ttl > 0 {
            lease.checkpoints_awaited = lease.checkpoints_awaited.saturating_sub(1);
        }
        let stored = leasepb::Lease { id: checkpoint.id, ttl: lease.ttl, remaining_ttl: lease.remaining_ttl };
        if self.primary.is_some() {
            self.schedule_checkpoint(checkpoint.id, now);
        }
        Some(stored)
    }

    /// Returns the remaining time of a lease.
    pub fn remaining(&self, id: i64, now: Instant) -> Option<RemainingTtl> {
        let lease = self.leases.get(&id)?;
        let ttl = match lease.expiry {
            Some(expiry) => expiry.saturating_duration_since(now).as_secs() as i64,
            None => lease.ttl,
        };
        Some(RemainingTtl { ttl, granted: lease.ttl })
    }

    /// Lists all leases by expiry, the next one to expire first. Leases without a known expiry follow, by ID.
    pub fn list(&self) -> Vec<i64> {
        let mut endless: Vec<i64> =
            self.leases.iter().filter(|(_, lease)| lease.expiry.is_none()).map(|(id, _)| *id).collect();
        endless.sort_unstable();
        self.order.iter().map(|(_, id)| *id).chain(endless).collect()
    }

    /// Returns expired leases to revoke, at most `limit`, those that expired first at the front. They are returned
    /// again until their revoke is applied.
    pub fn expired(&self, now: Instant, limit: usize) -> Vec<i64> {
        self.order.iter().take_while(|(expiry, _)| *expiry <= now).take(limit).map(|(_, id)| *id).collect()
    }

    /// Gives the leases that would expire within `time` twice that time. Leases that have expired stay so.
    ///
    /// `stall` is the number of the present stall. A lease survives only one without a renewal, or it would never
    /// expire on a disk that is always slow.
    pub fn postpone_expiries(&mut self, stall: u8, now: Instant, time: Duration) {
        let soon: Vec<i64> = self.order.range((now, i64::MAX)..(now + time, i64::MAX)).map(|(_, id)| *id).collect();
        for id in soon {
            if self.leases.get_mut(&id).is_some_and(|lease| *lease.postponed_in.get_or_insert(stall) == stall) {
                self.extend(id, now, 2 * time);
            }
        }
    }

    /// Makes this lessor primary in `term`.
    ///
    /// Each lease now runs for the remaining TTL of its last checkpoint, or else for its full TTL, and additionally for
    /// `extend`. This covers renewals by the old leader, which are not known here.
    pub fn promote(&mut self, term: u64, now: Instant, extend: Duration) {
        reach(Point::LeasePromote);
        self.primary = Some(term);
        let mut ends: Vec<_> = self.leases.iter_mut().map(|(id, lease)| (lease.left(), *id, lease)).collect();
        ends.sort_unstable_by_key(|(left, id, _)| (*left, *id));
        let delays = spread::delays(ends.iter().map(|(left, ..)| *left));
        // Both sets are built at once, because the new leader sends no heartbeats meanwhile.
        let (mut order, mut checkpoints) = (Vec::with_capacity(ends.len()), Vec::new());
        for ((left, id, lease), delay) in ends.into_iter().zip(delays) {
            let expiry = now + left + extend + delay;
            lease.expiry = Some(expiry);
            lease.checkpoint = lease.next_checkpoint(self.rules.checkpoint_interval, now);
            order.push((expiry, id));
            checkpoints.extend(lease.checkpoint.map(|at| (at, id)));
        }
        (self.order, self.checkpoints) = (BTreeSet::from_iter(order), BTreeSet::from_iter(checkpoints));
    }

    /// Ends the primary role. From now on another member decides which leases expire.
    pub fn demote(&mut self) {
        reach(Point::LeaseDemote);
        self.primary = None;
        self.order.clear();
        self.checkpoints.clear();
        for lease in self.leases.values_mut() {
            (lease.expiry, lease.revoke_retry, lease.checkpoint, lease.checkpoints_awaited) = (None, None, None, 0);
        }
    }

    /// Returns true if this lessor decides which leases expire.
    pub fn is_primary(&self) -> bool {
        self.primary.is_some()
    }

    /// The term in which this lessor is primary.
    pub fn primary_term(&self) -> Option<u64> {
        self.primary
    }

    /// Returns true if checkpoints are stored in the db file even at cluster versions in which no release reads them.
    pub fn persists_checkpoints(&self) -> bool {
        self.rules.persist_checkpoints
    }

    fn extend(&mut self, id: i64, now: Instant, left: Duration) {
        let lease = self.leases.get_mut(&id).expect("extend names a lease of the table");
        if let Some(expiry) = lease.expiry.take() {
            self.order.remove(&(expiry, id));
        }
        // This cannot overflow: the largest TTL is 285 years, which an `Instant` can hold on this platform.
        let expiry = now + left;
        lease.expiry = Some(expiry);
        self.order.insert((expiry, id));
        self.schedule_checkpoint(id, now);
    }

    fn schedule_checkpoint(&mut self, id: i64, now: Instant) {
        let interval @ Some(_) = self.rules.checkpoint_interval else { return };
        let lease = self.leases.get_mut(&id).expect("a checkpoint is scheduled for a lease of the table");
        if let Some(checkpoint) = lease.checkpoint.take() {
            self.checkpoints.remove(&(checkpoint, id));
        }
        lease.checkpoint = lease.next_checkpoint(interval, now);
        self.checkpoints.extend(lease.checkpoint.map(|at| (at, id)));
    }
}

impl Lease {
    fn new(ttl: i64) -> Lease {
        Lease {
            ttl,
            remaining_ttl: 0,
            checkpoints_awaited: 0,
            may_lack_checkpoint: false,
            postponed_in: None,
            expiry: None,
            revoke_retry: None,
            checkpoint: None,
            keys: BTreeSet::new(),
        }
    }

    /// The time of the next checkpoint. A lease that expires before that time needs none.
    fn next_checkpoint(&self, interval: Option<Duration>, now: Instant) -> Option<Instant> {
        let interval = interval.filter(|interval| gets_checkpoints(self.ttl, *interval))?;
        Some(now + interval).filter(|at| self.expiry.is_some_and(|expiry| expiry > *at))
    }

    /// The time for which the lease runs when a lessor becomes primary.
    fn left(&self) -> Duration {
        from_seconds(if self.remaining_ttl > 0 { self.remaining_ttl } else { self.ttl })
    }
}

/// Returns true if a lease of `ttl` seconds can have a checkpoint. As in etcd, it must be longer than the interval.
fn gets_checkpoints(ttl: i64, interval: Duration) -> bool {
    from_seconds(ttl) > interval
}

/// The leases of a key before and after a change; 0 stands for none.
fn leases_of(change: &Change) -> (i64, i64) {
    let new = if change.version.is_tombstone() { 0 } else { change.version.lease() };
    (change.prev.as_ref().map_or(0, |prev| prev.lease()), new)
}

fn from_seconds(count: i64) -> Duration {
    Duration::from_secs(u64::try_from(count).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn start() -> Instant {
        Instant::now()
    }

    fn seconds(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    fn rules() -> LeaseRules {
        LeaseRules { min_ttl: 2, ..LeaseRules::default() }
    }

    fn primary() -> (Lessor, Instant) {
        let mut lessor = Lessor::new(rules());
        let now = start();
        lessor.promote(1, now, Duration::ZERO);
        (lessor, now)
    }

    #[test]
    fn only_leases_that_are_about_to_expire_are_postponed() {
        let (mut lessor, start) = primary();
        for (id, ttl) in [(1, 2), (2, 4), (3, 9)] {
            lessor.grant(id, ttl, start).unwrap();
        }
        lessor.postpone_expiries(1, start + seconds(3), seconds(2));
        let expired = [6, 7, 9].map(|after| lessor.expired(start + seconds(after), 10));
        assert_eq!(expired, [vec![1], vec![1, 2], vec![1, 2, 3]]);
    }

    #[test]
    fn only_a_renewed_lease_survives_a_second_stall() {
        let (mut lessor, start) = primary();
        for id in [1, 2] {
            lessor.grant(id, 2, start).unwrap();
        }
        for after in 1..=5 {
            lessor.postpone_expiries(1, start + seconds(after), seconds(1));
        }
        assert_matches!(lessor.renew(2, start + seconds(5)), Renewal::Renewed { .. });
        lessor.postpone_expiries(2, start + seconds(6), seconds(1));
        assert_eq!(lessor.expired(start + seconds(7), 10), [1]);
    }

    #[test]
    fn a_large_txn_attaches_all_its_keys_and_waits_for_the_table_only_if_they_have_leases() {
        let (mut lessor, now) = primary();
        lessor.grant(7, 10, now).unwrap();
        let (shared, mut keyspace) = (&Mutex::new(lessor), forebay_keyspace::Keyspace::new());
        let mut put_all = |lease| {
            let mut txn = keyspace.write();
            (0..3000_u32).for_each(|key| drop(txn.put(&key.to_be_bytes(), b"", lease)));
            txn.changes().to_vec()
        };
        let (changes, (done, finished)) = (put_all(0), std::sync::mpsc::channel());
        std::thread::scope(|scope| {
            let _locked = shared.lock();
            scope.spawn(|| {
                Lessor::observe_all(shared, &changes);
                done.send(())
            });
            finished.recv_timeout(seconds(10)).expect("it needs no lock");
        });
        for (lease, attached) in [(7, 3000), (0, 0)] {
            Lessor::observe_all(shared, &put_all(lease));
            assert_eq!(shared.lock().keys(7).count(), attached);
        }
    }

    #[test]
    fn a_put_attaches_a_key_to_a_lease_that_was_lost_and_granted_again() {
        let (mut lessor, now) = primary();
        let mut keyspace = forebay_keyspace::Keyspace::new();
        let mut put = |lessor: &mut Lessor| {
            let mut txn = keyspace.write();
            drop(txn.put(b"key", b"value", 7));
            txn.changes().iter().for_each(|change| lessor.observe(change));
            txn.end();
        };
        put(&mut lessor);
        lessor.grant(7, 10, now).unwrap();
        put(&mut lessor);
        assert_eq!(lessor.keys(7).collect::<Vec<_>>(), [b"key"]);
    }

    #[test]
    fn a_short_ttl_is_raised_and_a_giant_one_refused() {
        let (mut lessor, now) = primary();
        assert_eq!(lessor.grant(1, 0, now), Ok(Grant { id: 1, ttl: 2 }));
        assert_eq!(lessor.grant(2, -5, now), Ok(Grant { id: 2, ttl: 2 }));
        assert_eq!(lessor.grant(-7, 60, now), Ok(Grant { id: -7, ttl: 60 }));
        assert_eq!(lessor.grant(3, MAX_TTL_SECONDS, now), Ok(Grant { id: 3, ttl: MAX_TTL_SECONDS }));
        assert_eq!(lessor.grant(4, MAX_TTL_SECONDS + 1, now), Err(Error::LeaseTtlTooLarge));
        assert_eq!(lessor.grant(1, 10, now), Err(Error::LeaseExist));
    }

    #[test]
    fn a_lease_expires_at_its_ttl_and_stays_until_revoked() {
        let (mut lessor, now) = primary();
        lessor.grant(1, 10, now).unwrap();
        lessor.grant(2, 5, now).unwrap();
        assert_eq!(lessor.expired(now + seconds(4), 10), [0i64; 0]);
        assert_eq!(lessor.expired(now + seconds(5), 10), [2]);
        assert_eq!(lessor.expired(now + seconds(11), 10), [2, 1]);
        assert_eq!(lessor.expired(now + seconds(11), 1), [2]);
        assert_eq!(lessor.renew(2, now + seconds(6)), Renewal::Expiring);
        assert!(lessor.exists(2));
        assert_eq!(lessor.revoke(2), Ok(vec![]));
        assert_eq!(lessor.renew(2, now + seconds(6)), Renewal::NotFound);
        assert_eq!(lessor.revoke(2), Err(Error::LeaseNotFound));
    }

    #[test]
    fn one_revoke_of_an_expired_lease_is_proposed_at_a_time() {
        let (mut lessor, now) = primary();
        lessor.grant(1, 10, now).unwrap();
        let claims = [9, 10, 10, 16, 17].map(|at| lessor.claim_revoke(1, now + seconds(at), now + seconds(at + 7)));
        assert_eq!(claims, [false, true, false, false, true]);
    }

    #[test]
    fn the_memory_of_leases_and_their_keys_is_counted_until_they_leave() {
        let ((mut lessor, now), mut keyspace) = (primary(), forebay_keyspace::Keyspace::new());
        lessor.grant(1, 10, now).unwrap();
        let mut put = |lessor: &mut Lessor, key: &[u8], lease| {
            let mut txn = keyspace.write();
            txn.put(key, b"", lease);
            lessor.observe(&txn.changes()[0]);
            (lessor.memory().table, lessor.memory().tombstones)
        };
        let puts = [(b"a", 0), (b"a", 1), (b"a", 1), (b"b", 1), (b"a", 0), (b"b", 0), (b"b", 1)];
        let (none, one, two) = ((216, 0), (449, 97), (490, 194));
        assert_eq!(puts.map(|(key, lease)| put(&mut lessor, key, lease)), [none, one, one, two, one, none, one]);
        lessor.revoke(1).unwrap();
        assert_eq!(lessor.memory(), LeaseMemory::default());
    }

    #[test]
    fn a_ttl_from_a_file_is_within_what_may_be_granted() {
        let (mut lessor, now) = primary();
        for (id, ttl) in [(1, i64::MAX), (2, i64::MIN)] {
            lessor.restore(&leasepb::Lease { id, ttl, remaining_ttl: 0 }, now);
        }
        assert_eq!(lessor.remaining(1, now).unwrap().granted, MAX_TTL_SECONDS);
        assert_eq!(lessor.remaining(2, now).unwrap().granted, 2);
    }

    #[test]
    fn a_renewal_counts_from_when_it_is_made() {
        let (mut lessor, now) = primary();
        lessor.grant(1, 10, now).unwrap();
        assert_eq!(lessor.renew(1, now + seconds(9)), Renewal::Renewed { ttl: 10, was_checkpointed: false });
        assert_eq!(lessor.expired(now + seconds(18), 10), [0i64; 0]);
        assert_eq!(lessor.remaining(1, now + seconds(12)), Some(RemainingTtl { ttl: 7, granted: 10 }));
        assert_eq!(lessor.remaining(1, now + seconds(30)).unwrap().ttl, 0);
        assert_eq!(lessor.remaining(9, now), None);
    }

    #[test]
    fn leases_are_listed_soonest_first() {
        let (mut lessor, now) = primary();
        for (id, ttl) in [(1, 30), (2, 10), (3, 20)] {
            lessor.grant(id, ttl, now).unwrap();
        }
        assert_eq!(lessor.list(), [2, 3, 1]);
    }

    #[test]
    fn only_a_primary_lessor_lets_leases_expire() {
        let mut lessor = Lessor::new(rules());
        let now = start();
        lessor.grant(1, 5, now).unwrap();
        assert_eq!(lessor.expired(now + seconds(100), 10), [0i64; 0]);
        lessor.promote(1, now + seconds(100), seconds(1));
        assert_eq!(lessor.expired(now + seconds(105), 10), [0i64; 0]);
        assert_eq!(lessor.expired(now + seconds(106), 10), [1]);
        lessor.demote();
        assert_eq!(lessor.expired(now + seconds(1000), 10), [0i64; 0]);
    }
    #[test]
    fn a_leader_change_never_extends_a_checkpointed_lease() {
        let rules = LeaseRules { min_ttl: 2, checkpoint_interval: Some(seconds(300)), ..LeaseRules::default() };
        let mut now = start();
        let mut lessor = Lessor::new(rules);
        lessor.promote(1, now, Duration::ZERO);
        lessor.grant(1, 1000, now).unwrap();
        lessor.grant(2, 200, now).unwrap();
        assert_eq!(lessor.checkpoints_due(now + seconds(299), 10), []);
        let mut left = 1000;
        for term in 2..5 {
            now += seconds(300);
            let due = lessor.checkpoints_due(now, 10);
            let [LeaseCheckpoint { id: 1, remaining_ttl }] = due[..] else { panic!("{due:?}") };
            assert!(remaining_ttl < left, "{remaining_ttl} of {left}");
            left = remaining_ttl;
            assert_eq!(lessor.checkpoint(&due[0], now).unwrap().remaining_ttl, left);
            lessor.demote();
            assert_eq!(lessor.checkpoints_due(now + seconds(1000), 10), []);
            lessor.promote(term, now, seconds(1));
            assert_eq!(lessor.remaining(1, now).unwrap().ttl, left + 1);
        }
        assert_eq!(lessor.checkpoints_due(now + seconds(1000), 10), [], "the rest is shorter than an interval");
        // A renewal lasts for the whole TTL, so the next leader must not use the old checkpoint.
        assert_eq!(lessor.renew(1, now), RENEWED_AFTER_CHECKPOINT);
        assert_eq!(lessor.remaining(1, now).unwrap().ttl, 1000);
        // The log still has the checkpoint, so a second renewal must be recorded there too.
        assert_eq!(lessor.renew(1, now), RENEWED_AFTER_CHECKPOINT);
        lessor.checkpoint(&LeaseCheckpoint { id: 1, remaining_ttl: 0 }, now);
        assert_eq!(lessor.renew(1, now), Renewal::Renewed { ttl: 1000, was_checkpointed: false });
    }

    const RENEWED_AFTER_CHECKPOINT: Renewal = Renewal::Renewed { ttl: 1000, was_checkpointed: true };

    #[test]
    fn a_renewal_that_a_checkpoint_may_follow_is_written_to_the_log() {
        let rules = LeaseRules { min_ttl: 2, checkpoint_interval: Some(seconds(300)), ..LeaseRules::default() };
        let (now, mut lessor) = (start(), Lessor::new(rules));
        lessor.promote(1, now, Duration::ZERO);
        lessor.grant(1, 1000, now).unwrap();
        let due = lessor.checkpoints_due(now + seconds(300), 10);
        // The checkpoint is proposed but not applied. The next leader will see it after the renewal.
        let renewed = now + seconds(301);
        assert_eq!(lessor.renew(1, renewed), RENEWED_AFTER_CHECKPOINT);
        assert_eq!(lessor.checkpoint(&due[0], renewed).unwrap().remaining_ttl, 700);
        let told = lessor.checkpoint(&LeaseCheckpoint { id: 1, remaining_ttl: 0 }, renewed).unwrap();
        assert_eq!(told.remaining_ttl, 0);
        assert_eq!(lessor.renew(1, renewed), Renewal::Renewed { ttl: 1000, was_checkpointed: false });
        lessor.demote();
        lessor.promote(2, renewed, Duration::ZERO);
        assert_eq!(lessor.remaining(1, renewed).unwrap().ttl, 1000);
    }

    #[test]
    fn a_renewal_of_a_restored_lease_is_written_to_the_log_once() {
        let (now, mut lessor) = (start(), Lessor::new(rules()));
        lessor.restore(&leasepb::Lease { id: 1, ttl: 1000, remaining_ttl: 0 }, now);
        lessor.promote(1, now, Duration::ZERO);
        // Other members may remember a checkpoint that this file does not have.
        assert_eq!(lessor.renew(1, now), RENEWED_AFTER_CHECKPOINT);
        assert_eq!(lessor.renew(1, now), RENEWED_AFTER_CHECKPOINT);
        lessor.checkpoint(&LeaseCheckpoint { id: 1, remaining_ttl: 0 }, now);
        assert_eq!(lessor.renew(1, now), Renewal::Renewed { ttl: 1000, was_checkpointed: false });
    }

    #[test]
    fn a_short_lease_has_no_checkpoints_so_its_renewals_are_never_written_to_the_log() {
        for checkpoint_interval in [None, Some(seconds(300))] {
            let (now, mut lessor) = (start(), Lessor::new(LeaseRules { checkpoint_interval, ..rules() }));
            for ttl in [5, 300, 301] {
                lessor.restore(&leasepb::Lease { id: ttl, ttl, remaining_ttl: 0 }, now);
            }
            lessor.promote(1, now, seconds(10));
            let later = now + seconds(300);
            assert_eq!(lessor.renew(5, now), Renewal::Renewed { ttl: 5, was_checkpointed: false });
            assert!(lessor.checkpoints_due(later, 10).iter().all(|checkpoint| checkpoint.id == 301));
            assert_eq!(lessor.renew(300, later), Renewal::Renewed { ttl: 300, was_checkpointed: false });
            assert_eq!(lessor.renew(301, later), Renewal::Renewed { ttl: 301, was_checkpointed: true });
        }
    }

    #[test]
    fn a_checkpoint_comes_back_from_the_file() {
        let (now, mut lessor) = (start(), Lessor::new(rules()));
        lessor.restore(&leasepb::Lease { id: 1, ttl: 100, remaining_ttl: 7 }, now);
        lessor.restore(&leasepb::Lease { id: 2, ttl: 100, remaining_ttl: 1_000_000 }, now);
        lessor.promote(1, now, Duration::ZERO);
        assert_eq!((lessor.remaining(1, now).unwrap().ttl, lessor.remaining(2, now).unwrap().ttl), (7, 100));
        assert_eq!(lessor.checkpoint(&LeaseCheckpoint { id: 3, remaining_ttl: 1 }, now), None);
    }
}
