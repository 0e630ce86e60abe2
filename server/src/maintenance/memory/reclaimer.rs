//! The thread that frees memory: it evicts values near the limit, and returns what compactions have freed.

use std::{
    ops::Range,
    sync::{Arc, Weak, atomic::Ordering},
    thread,
    time::{Duration, Instant},
};

use forebay_edge::process_memory::resident;
use forebay_keyspace::{
    Keyspace, Reader,
    evacuate::{STRIPES, STRIPES_AT_ONCE_MAX},
    evict::Evictor,
};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::{
    AllocatorControl, EVICT_PERCENT, KEPT_VALUES, MemoryLimit, THROTTLE_PERCENT,
    pressure::{KEYS_HIGH_PERCENT, MemoryUsage, PressureTracker},
};
use crate::{backend::Backend, clock::timed, lease::Lessor};

/// An eviction aims at this part of the limit, in percent. With a higher value, evictions are more frequent, and each
/// visits all values in memory.
const TARGET_PERCENT: u64 = 70;
/// Values are packed without rounding if the keyspace takes at most this many bytes, and this part of the limit. In a
/// larger one, the fixed memory of the process hardly counts. Nearer to the limit, evictions would leave gaps between
/// packed values, which new values cannot fill.
const PACK_BYTES_MAX: u64 = 512 << 20;
const PACK_PERCENT: u64 = 25;
/// The longest time between two steps.
const INTERVAL: Duration = Duration::from_secs(1);
/// The shortest pause after an eviction that found little, so that more values reach the db file.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// Free memory is returned for this long after a compaction, because shrinking the db file needs buffers again.
const RELEASE_FOR: Duration = Duration::from_secs(10);
/// The part of the limit that keys must have given up before it is worth moving all others.
const EVACUATE_PERCENT: u64 = 3;
/// Evacuations also begin for this long after memory was short. An operator deletes keys in several steps, and the
/// first one may already end the shortage.
const EVACUATE_FOR: Duration = Duration::from_secs(60);
/// The part of the limit that a pass of an evacuation may copy while memory is short. Each pass walks all keys.
const PASS_PERCENT: u64 = 2;

/// The state of the thread.
pub(super) struct Reclaimer {
    limit: Arc<MemoryLimit>,
    keyspace: Weak<Mutex<Keyspace>>,
    lessor: Weak<Mutex<Lessor>>,
    backend: Weak<Backend>,
    reader: Reader,
    evictor: Evictor,
    allocator: AllocatorControl,
    runtime: Handle,
    /// The revision at the start. Everything up to it is in the db file.
    loaded: i64,
    /// The last compaction whose memory was returned, and when that was. `None` if one was unfinished at the start.
    compacted: (Option<i64>, Instant),
    /// The memory in use when the keys were last visited.
    used_then: u64,
    /// The most memory that keys have taken since the last evacuation.
    keys_peak: u64,
    /// The last time that memory was short even after an eviction.
    short_at: Option<Instant>,
    /// The stripes that an evacuation has still to visit, modulo [`STRIPES`].
    unmoved: Range<usize>,
    pressure: PressureTracker,
}

impl Reclaimer {
    pub(super) fn new(
        limit: Arc<MemoryLimit>,
        keyspace: &Arc<Mutex<Keyspace>>,
        lessor: &Arc<Mutex<Lessor>>,
        backend: &Arc<Backend>,
        allocator: AllocatorControl,
    ) -> Reclaimer {
        let reader = keyspace.lock().reader();
        let compacted = finished_compaction(&keyspace.lock());
        Reclaimer {
            limit,
            keyspace: Arc::downgrade(keyspace),
            lessor: Arc::downgrade(lessor),
            backend: Arc::downgrade(backend),
            allocator,
            runtime: Handle::current(),
            loaded: reader.revision(),
            compacted: (compacted, Instant::now()),
            evictor: Evictor::new(reader.clone(), KEPT_VALUES),
            reader,
            used_then: 0,
            keys_peak: 0,
            short_at: None,
            unmoved: 0..0,
            pressure: PressureTracker::default(),
        }
    }

    /// Works until the member has stopped. Unparking the thread begins the next step at once.
    pub(super) fn run(mut self) {
        while let Some(committed) = self.backend.upgrade().map(|backend| backend.committed_revision()) {
            let stored = committed.max(self.loaded);
            self.return_compacted(stored);
            let (_, took) = timed(|| resident().map(|used| self.step(used, stored)));
            match self.unmoved.is_empty() {
                true => thread::park_timeout(INTERVAL),
                false => self.evacuate(took.max(PAUSE_MIN)),
            }
        }
    }

    /// `stored` is the last revision that the db file has.
    fn step(&mut self, used: u64, stored: i64) {
        let is_short = used >= self.limit.part(THROTTLE_PERCENT);
        // An eviction may free only parts of pages. New values fill those gaps before the process grows again.
        self.used_then = self.used_then.min(used);
        let growth = used - self.used_then;
        let mut used_after = used;
        if is_short || used >= self.limit.part(EVICT_PERCENT) && growth >= self.limit.part(1) {
            self.evict(used - self.limit.part(TARGET_PERCENT), stored);
            used_after = resident().unwrap_or(used);
            self.used_then = used_after;
        } else if used >= self.limit.part(KEYS_HIGH_PERCENT) && growth >= self.limit.part(3) {
            self.evictor.measure();
            self.used_then = used;
        }
        // A member that stops has no lessor, and must not report that memory has become free.
        let Some(leases) = self.lessor.upgrade().map(|lessor| lessor.lock().memory()) else { return };
        self.plan_evacuation(is_short && self.used_then >= self.limit.part(THROTTLE_PERCENT));
        let keys = self.evictor.memory().keys + leases.table + leases.tombstones;
        // In a smaller process, the last measurement may be old.
        let values = if used >= self.limit.part(KEYS_HIGH_PERCENT) { self.evictor.memory().values } else { 0 };
        self.limit.values.store(values, Ordering::Relaxed);
        self.limit.leases.store(leases.table, Ordering::Relaxed);
        let usage = MemoryUsage { used, keys, unevictable: used_after.saturating_sub(values) };
        let pressure = self.pressure.update(&self.limit, &usage, Instant::now());
        self.limit.set_pressure(pressure, keys);
    }

    fn evict(&mut self, wanted: u64, stored: i64) {
        let (evicted, took) = timed(|| {
            let evicted = self.evictor.evict(wanted, stored);
            self.limit.evicted.fetch_add(evicted, Ordering::Relaxed);
            (self.allocator.release)();
            evicted
        });
        if evicted < wanted / 10 {
            thread::sleep(took.max(PAUSE_MIN));
        }
    }

    /// Returns the memory of a compaction to the system, once its last version is removed.
    fn return_compacted(&mut self, stored: i64) {
        if let Some(revision) = self.finished_compaction().filter(|revision| Some(*revision) != self.compacted.0) {
            self.evictor.forget_compacted(revision);
            (self.allocator.release)();
            let live = self.evictor.measure().total();
            if resident().is_some_and(|used| used > live + live / 4) {
                self.repack(live, stored);
            }
            self.compacted = (Some(revision), Instant::now());
        }
        if self.compacted.1.elapsed() < RELEASE_FOR {
            (self.allocator.release)();
            // Idle workers follow the release only when they are woken. A task for each wakes most of them.
            (0..self.runtime.metrics().num_workers()).for_each(|_| drop(self.runtime.spawn(async {})));
        }
    }

    /// Copies the versions that a compaction has left, so that the pages around them become free.
    fn repack(&self, live: u64, stored: i64) {
        // The copies take memory before the old pages are returned.
        let has_room = || resident().is_some_and(|used| used < self.limit.part(THROTTLE_PERCENT));
        match live <= PACK_BYTES_MAX.min(self.limit.part(PACK_PERCENT)) {
            true => self.evictor.pack(&has_room, stored, self.allocator.packed),
            false => self.evictor.repack(&has_room),
        }
    }

    /// Begins an evacuation if compactions have removed many keys, and memory is short or recently was.
    fn plan_evacuation(&mut self, stays_short: bool) {
        let keys = self.evictor.memory().keys;
        self.keys_peak = self.keys_peak.max(keys);
        self.short_at = stays_short.then(Instant::now).or(self.short_at).filter(|at| at.elapsed() < EVACUATE_FOR);
        if self.short_at.is_some() && self.keys_peak - keys >= self.limit.part(EVACUATE_PERCENT) {
            self.keys_peak = keys;
            self.unmoved.end = self.unmoved.start + STRIPES;
        }
    }

    /// Frees pages when there is no room for [`Reclaimer::repack`]. Each pass copies at least one stripe. Returns after
    /// about this time, so that evictions go on.
    fn evacuate(&mut self, time: Duration) {
        let (began, stripe_bytes) = (Instant::now(), self.evictor.memory().total() / STRIPES as u64);
        while !self.unmoved.is_empty() && began.elapsed() < time {
            let below = |percent| resident().map_or(0, |used| self.limit.part(percent).saturating_sub(used));
            let room = below(THROTTLE_PERCENT).max(below(100).min(self.limit.part(PASS_PERCENT)));
            let fitting = room / stripe_bytes.max(1);
            let fitting = (fitting as usize).clamp(1, STRIPES_AT_ONCE_MAX);
            let (first, count) = (self.unmoved.start % STRIPES, fitting.min(self.unmoved.len()));
            let stripes = first..STRIPES.min(first + count);
            self.reader.evacuate(&stripes);
            self.unmoved.start += stripes.len();
            (self.allocator.release)();
        }
    }

    /// Calls [`finished_compaction`]. It does not wait long, because a throttled apply holds the lock while it waits
    /// for this thread.
    fn finished_compaction(&self) -> Option<i64> {
        let keyspace = self.keyspace.upgrade()?;
        let keyspace = keyspace.try_lock_for(Duration::from_millis(2))?;
        finished_compaction(&keyspace)
    }
}

/// Returns the compacted revision, unless versions are being removed.
fn finished_compaction(keyspace: &Keyspace) -> Option<i64> {
    keyspace.compacting().next().is_none().then(|| keyspace.compacted_revision())
}
