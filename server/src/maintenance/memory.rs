//! Keeps the member below its memory limit.
//!
//! The keyspace takes most of the memory. The member measures the whole process, and reacts in steps:
//!
//! | Part of the limit | Reaction |
//! |---|---|
//! | 80 % | values that are in the db file leave memory, see [`reclaimer`] |
//! | 88 % | values that clients read are not kept, and apply slows down until the eviction has caught up |
//! | 90 % | long messages of streams wait for the eviction |
//! | 96 % | new calls and new data are refused with "too many requests", and new watchers wait |
//! | 98 % | new streams that keep leases alive are refused too |
//!
//! Keys and leases always stay in memory. When they alone take too much of it, new data is refused like NOSPACE.

mod allocator;
mod compaction_claim;
mod deletes;
mod forwarded_writes;
mod pressure;
mod reclaimer;
mod system;

use std::{
    fs,
    path::Path,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
    },
    thread::{self, Thread},
    time::{Duration, Instant},
};

use forebay_edge::process_memory::resident;
use forebay_keyspace::{
    Keyspace, Reader,
    cold::ValueError,
    evict::{COLD_LEN_MIN, KeptValues},
};
use forebay_proto::Error;
use parking_lot::Mutex;

pub use self::allocator::AllocatorControl;
use self::{
    deletes::DeleteBudget,
    forwarded_writes::ForwardedAllowance,
    pressure::{KEYS_FULL_PERCENT, KEYS_HIGH_PERCENT, MemoryPressure},
    reclaimer::Reclaimer,
};
use crate::{
    backend::{Backend, load::LoadedValues},
    lease::Lessor,
    quotas,
};

const EVICT_PERCENT: u64 = 80;
const THROTTLE_PERCENT: u64 = 88;
/// The part of the memory limit above which long messages wait, in percent.
pub const DELAY_MESSAGES_PERCENT: u64 = 90;
const REFUSE_PERCENT: u64 = 96;
const REFUSE_KEEP_ALIVES_PERCENT: u64 = 98;
/// The part of the limit that one response may take even if all other memory is in use. Evictions make up for it.
const RESPONSE_PERCENT: u64 = 8;
/// The part of the limit that the current keys and those of a snapshot may take together for a moment. With the default
/// limit, that still fits into the container.
const SNAPSHOT_PERCENT: u64 = 110;
/// The fastest growth that is expected, in bytes per millisecond. It decides how soon the next measurement is due.
const GROWTH_MAX: u64 = 1 << 20;
/// The bytes that reads may load between two measurements.
const LOADED_UNMEASURED_MAX: u64 = 1 << 20;
/// The bounds of the interval between two measurements, in milliseconds.
const INTERVAL_MS_MIN: u64 = 5;
const INTERVAL_MS_MAX: u64 = 100;
/// See [`MemoryLimit::share`].
const BUFFER_BYTES_MAX: u64 = 256 << 20;

/// Values that stay in memory, whatever the limit is.
pub(crate) const KEPT_VALUES: KeptValues = KeptValues { shorter_than: COLD_LEN_MIN, of_keys: quotas::is_record };

/// The memory limit in bytes: the configured one, or else 80 % of what the container or machine has. 0 is no limit.
pub fn effective_limit(configured: Option<u64>) -> u64 {
    configured.unwrap_or_else(|| system::available() / 10 * 8)
}

/// Returns true, and records the turn, if the last one is at least `interval` ago.
fn take_turn(last: &mut Option<Instant>, now: Instant, interval: Duration) -> bool {
    let is_due = last.is_none_or(|at| now >= at + interval);
    if is_due {
        *last = Some(now);
    }
    is_due
}

/// The memory limit of a member, and its state.
#[derive(Debug, Default)]
pub(crate) struct MemoryLimit {
    /// In bytes; 0 for no limit.
    limit: u64,
    evicted: AtomicU64,
    /// A [`MemoryPressure`].
    pressure: AtomicU8,
    /// The resident memory at the last measurement.
    used: AtomicU64,
    /// See [`LOADED_UNMEASURED_MAX`].
    loaded: AtomicU64,
    /// The memory that no eviction frees, as last measured. It is not measured while the process is small.
    keys: AtomicU64,
    /// The memory that an eviction can free, measured at the same times.
    values: AtomicU64,
    /// The part of `keys` that the lease table takes.
    leases: AtomicU64,
    has_caught_up: AtomicBool,
    delete_budget: Mutex<DeleteBudget>,
    compaction_claimed_at: Mutex<Option<Instant>>,
    forwarded_allowance: Mutex<ForwardedAllowance>,
}

impl MemoryLimit {
    pub(crate) fn new(configured: Option<u64>) -> MemoryLimit {
        MemoryLimit { limit: effective_limit(configured), ..MemoryLimit::default() }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.limit
    }

    /// This percentage of the limit, in bytes. Without a limit, it is never reached.
    fn part(&self, percent: u64) -> u64 {
        if self.limit == 0 { u64::MAX } else { self.limit / 100 * percent }
    }

    /// The memory for log entries that are kept for slow followers, or for changes that wait for the db file: this part
    /// of the limit, but no more than is useful.
    pub(crate) fn share(&self, part: u64) -> usize {
        usize::try_from(BUFFER_BYTES_MAX.min(self.part(100) / part)).unwrap_or(usize::MAX)
    }

    /// The memory for log entries that are kept while a follower receives a snapshot. It is not capped like a
    /// [`MemoryLimit::share`], because a larger member has a larger db, whose transfer takes longer.
    pub(crate) fn transfer_share(&self) -> usize {
        let bytes = if self.limit == 0 { 4 * BUFFER_BYTES_MAX } else { self.limit / 8 };
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// The number of bytes that were evicted since the start.
    pub(crate) fn evicted(&self) -> u64 {
        self.evicted.load(Ordering::Relaxed)
    }

    /// The number of a [`MemoryPressure`], for the metrics page.
    pub(crate) fn pressure(&self) -> u8 {
        self.pressure.load(Ordering::Relaxed)
    }

    /// Fails if there is no memory for new data.
    pub(crate) fn check_room(&self) -> Result<(), Error> {
        if self.pressure() == MemoryPressure::Full as u8 { Err(Error::NoSpace) } else { Ok(()) }
    }

    /// Returns true while the process is so close to its limit that it must begin no new work.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.used.load(Ordering::Relaxed) >= self.part(REFUSE_PERCENT)
    }

    /// Fails with "too many requests" while memory is exhausted.
    pub(crate) fn check_not_exhausted(&self) -> Result<(), Error> {
        if self.is_exhausted() { Err(Error::TooManyRequests) } else { Ok(()) }
    }

    /// Fails if there is no memory to load this many bytes for a read. The threads that load can be faster than
    /// [`GROWTH_MAX`], so they measure too.
    pub(crate) fn check_load(&self, bytes: usize) -> Result<(), Error> {
        if self.loaded.fetch_add(bytes as u64, Ordering::Relaxed) >= LOADED_UNMEASURED_MAX {
            self.loaded.store(0, Ordering::Relaxed);
            resident().inspect(|used| self.used.store(*used, Ordering::Relaxed));
        }
        self.check_not_exhausted()
    }

    /// Returns true while evictions alone can keep the process from slowing down.
    pub(crate) fn has_spare(&self) -> bool {
        self.unevictable() < self.part(THROTTLE_PERCENT)
    }

    /// Returns true while new data is refused, and evictions cannot bring the process back to its normal speed.
    pub(crate) fn is_full(&self) -> bool {
        self.check_room().is_err() && !self.has_spare()
    }

    /// Returns true while the member needs the memory that unfinished compactions will free.
    pub(crate) fn needs_compaction(&self) -> bool {
        self.unevictable() >= self.part(KEYS_FULL_PERCENT)
    }

    /// The memory that a cache may keep. There is no limit while evictions can make room.
    pub(crate) fn cache_bytes_max(&self) -> Option<usize> {
        usize::try_from(self.part(RESPONSE_PERCENT)).ok().filter(|_| !self.has_spare())
    }

    fn unevictable(&self) -> u64 {
        self.used.load(Ordering::Relaxed).saturating_sub(self.values.load(Ordering::Relaxed))
    }

    /// Returns true while there is not even memory for new streams that keep leases alive.
    pub(crate) fn refuses_keep_alives(&self) -> bool {
        self.used.load(Ordering::Relaxed) >= self.part(REFUSE_KEEP_ALIVES_PERCENT)
    }

    /// Fails if a response that needs this many bytes at once would exceed the limit.
    pub(crate) fn check_response(&self, needed: usize) -> Result<(), ValueError> {
        // Only for a very large response is it worth asking the system.
        if needed as u64 <= self.part(RESPONSE_PERCENT) {
            return Ok(());
        }
        let limit = self.response_max(resident().unwrap_or(0));
        if needed <= limit { Ok(()) } else { Err(ValueError::NoMemory { needed, limit }) }
    }

    /// Returns true if entries must wait for unfinished compactions before they are applied. That stops raft, so it is
    /// only for a member that still catches up after its start.
    pub(crate) fn delays_apply(&self) -> bool {
        !self.has_caught_up.load(Ordering::Relaxed) && self.needs_compaction()
    }

    /// Records that the member has applied what the cluster wrote before its start.
    pub(crate) fn set_caught_up(&self) {
        self.has_caught_up.store(true, Ordering::Relaxed);
    }

    /// The memory that one response may take while the process uses this much.
    fn response_max(&self, used: u64) -> usize {
        let bytes = self.part(RESPONSE_PERCENT).max(self.part(THROTTLE_PERCENT).saturating_sub(used));
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// The values to load from a db file. A file that might not fit into memory keeps its large values.
    pub(crate) fn loaded_values(&self, file: &Path) -> LoadedValues {
        let left = self.part(100).saturating_sub(resident().unwrap_or(0));
        match fs::metadata(file).map_or(0, |file| file.len()) < left / 3 {
            true => LoadedValues::All,
            false => LoadedValues::Small { limit: self.limit },
        }
    }

    /// Does the same for a snapshot from the leader, which is loaded while the current keys are still in memory.
    pub(crate) fn snapshot_values(&self, file: &Path) -> LoadedValues {
        match self.loaded_values(file) {
            LoadedValues::All => LoadedValues::All,
            LoadedValues::Small { limit } => {
                let staying = resident().unwrap_or(0).saturating_sub(self.values.load(Ordering::Relaxed));
                // The snapshot's lease table is built after the check, and is probably as large as the current one.
                let taken = staying + self.leases.load(Ordering::Relaxed);
                LoadedValues::Small { limit: limit.min(self.part(SNAPSHOT_PERCENT).saturating_sub(taken)) }
            }
        }
    }

    /// Starts the threads that measure and reclaim memory. They end when the backend is dropped. Measuring has a thread
    /// of its own, because an eviction may take a second.
    pub(crate) fn watch(
        self: &Arc<Self>,
        keyspace: &Arc<Mutex<Keyspace>>,
        lessor: &Arc<Mutex<Lessor>>,
        backend: &Arc<Backend>,
        allocator: AllocatorControl,
    ) {
        let named = |name: &str| thread::Builder::new().name(name.into());
        let reclaimer = Reclaimer::new(self.clone(), keyspace, lessor, backend, allocator);
        let reclaiming = named("reclaimer").spawn(|| reclaimer.run()).expect("a thread can be started");
        if self.limit > 0 {
            let (limit, reader, backend) = (self.clone(), keyspace.lock().reader(), Arc::downgrade(backend));
            let measure = move || limit.measure(&reader, &backend, reclaiming.thread());
            named("memory").spawn(measure).expect("a thread can be started");
        }
    }

    fn measure(&self, reader: &Reader, backend: &Weak<Backend>, reclaimer: &Thread) {
        let mut used = 0;
        while let Some(backend) = backend.upgrade() {
            // It may be unknown for a moment, for example while no more files can be opened.
            used = resident().unwrap_or(used);
            let room = self.part(THROTTLE_PERCENT).saturating_sub(used);
            reader.allow_keeping(room / 4);
            // Allow only half, because loaded values are in memory twice: as values, and in their message.
            reader.limit_loads(self.response_max(used) / 2);
            backend.throttle(room == 0);
            drop(backend);
            self.used.store(used, Ordering::Relaxed);
            // Before anything is evicted, the keys must be measured often enough for a warning to come in time.
            if used >= self.part(KEYS_HIGH_PERCENT) {
                reclaimer.unpark();
            }
            thread::sleep(Duration::from_millis((room / GROWTH_MAX).clamp(INTERVAL_MS_MIN, INTERVAL_MS_MAX)));
        }
    }

    /// Stores the pressure, and logs a change. `keys` is the memory that no eviction frees.
    fn set_pressure(&self, pressure: MemoryPressure, keys: u64) {
        self.keys.store(keys, Ordering::Relaxed);
        if self.pressure.swap(pressure as u8, Ordering::Relaxed) == pressure as u8 {
            return;
        }
        let limit = self.limit;
        match pressure {
            MemoryPressure::Low => tracing::info!(keys, limit, "enough memory is free again; new data is accepted"),
            MemoryPressure::High => tracing::warn!(
                keys,
                limit,
                "keys, leases and watchers use most of the memory; delete and compact keys, revoke unused leases, \
                 close watchers, or raise --memory-limit, before new data is refused"
            ),
            MemoryPressure::Full if keys < self.part(KEYS_FULL_PERCENT) => tracing::error!(
                keys,
                limit,
                "the process stays near its memory limit; new data is refused until keys, leases, watchers or \
                 connections are fewer, or --memory-limit is raised"
            ),
            MemoryPressure::Full => tracing::error!(
                keys,
                limit,
                "keys use all of the memory; new data is refused until keys are deleted and compacted, leases are \
                 revoked, or --memory-limit is raised"
            ),
        }
    }
}
