//! Keeps the member below its memory limit.
//!
//! The keyspace takes most of the memory. When the process comes near the limit, values that are in the db file leave
//! memory, see [`forebay_keyspace::evict`]. Keys always stay. When they alone come near the limit, new data is refused.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use forebay_keyspace::{
    Keyspace,
    evict::{COLD_LEN_MIN, Evictor, KeptValues},
};

use crate::{
    backend::{Backend, load::LoadedValues},
    quotas,
};

/// The interval between two measurements.
const INTERVAL: Duration = Duration::from_millis(100);
/// Values are evicted when the process uses this part of its limit, in percent.
const HIGH_PERCENT: u64 = 85;
/// Eviction ends at this part of the limit. The distance to [`HIGH_PERCENT`] avoids evicting small amounts all the time.
const LOW_PERCENT: u64 = 75;
/// Writes are refused from this part of the limit on, if no more values can be evicted.
const FULL_PERCENT: u64 = 95;
/// The number of measurements in a row after which memory counts as short. A large response may take much memory for a
/// moment.
const SHORT_ROUNDS: u32 = 4;
/// See [`MemoryLimit::share`].
const BUFFER_BYTES_MAX: u64 = 256 << 20;
/// The allocator returns freed memory to the system with a delay. So the effect of an eviction is measured after it.
const SETTLING: Duration = Duration::from_millis(500);
/// The longest pause while there is little to evict, because each attempt visits all keys.
const SETTLING_MAX: Duration = Duration::from_secs(4);

/// Values that stay in memory, whatever the limit is.
pub(crate) const KEPT_VALUES: KeptValues = KeptValues { shorter_than: COLD_LEN_MIN, of_keys: quotas::is_record };

/// How much memory is left when all values that may be evicted are evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum MemoryPressure {
    /// Enough.
    Low = 0,
    /// Keys use most of the memory.
    High = 1,
    /// None: new data is refused.
    Full = 2,
}

/// The memory limit of a member, and its state.
#[derive(Debug)]
pub(crate) struct MemoryLimit {
    /// In bytes; 0 for no limit.
    limit: u64,
    evicted: AtomicU64,
    /// A [`MemoryPressure`].
    pressure: AtomicU8,
}

impl MemoryLimit {
    /// The limit from the configuration, or else one that the machine allows.
    pub(crate) fn new(configured: Option<u64>) -> MemoryLimit {
        let limit = configured.or_else(|| available().map(|bytes| bytes / 10 * 8)).unwrap_or(0);
        MemoryLimit { limit, evicted: AtomicU64::new(0), pressure: AtomicU8::new(MemoryPressure::Low as u8) }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.limit
    }

    /// The memory for log entries that are kept for slow followers, or for changes that wait for the db file: this part
    /// of the limit, but no more than is useful.
    pub(crate) fn share(&self, part: u64) -> usize {
        let bytes = if self.limit == 0 { BUFFER_BYTES_MAX } else { BUFFER_BYTES_MAX.min(self.limit / part) };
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

    /// Returns true if there is no memory for new data.
    pub(crate) fn is_full(&self) -> bool {
        self.pressure() == MemoryPressure::Full as u8
    }

    /// The values to load from a db file. A file that might not fit into memory keeps its large values.
    pub(crate) fn loaded_values(&self, file: &Path) -> LoadedValues {
        let left = self.limit.saturating_sub(resident().unwrap_or(0));
        let fits = || fs::metadata(file).map_or(0, |file| file.len()) < left / 2;
        if self.limit == 0 || fits() { LoadedValues::All } else { LoadedValues::Small }
    }

    /// Starts a thread that watches the memory of the process. It ends when the backend is dropped.
    pub(crate) fn watch(self: &Arc<Self>, keyspace: &Keyspace, backend: &Arc<Backend>) {
        if self.limit == 0 {
            return;
        }
        let (limit, backend) = (self.clone(), Arc::downgrade(backend));
        // Everything that was loaded is in the db file.
        let reader = keyspace.reader();
        let loaded = reader.revision();
        let evictor = Evictor::new(reader, KEPT_VALUES);
        let watch = move || limit.run(evictor, loaded, &backend);
        thread::Builder::new().name("memory".into()).spawn(watch).expect("a thread can be started");
    }

    fn run(&self, mut evictor: Evictor, loaded: i64, backend: &Weak<Backend>) {
        let part = |percent: u64| self.limit / 100 * percent;
        let (mut short_rounds, mut settling) = (0, SETTLING);
        loop {
            thread::sleep(INTERVAL);
            // Only what the file has on disk may leave memory.
            let Some(committed) = backend.upgrade().map(|backend| backend.committed_revision()) else { return };
            // It may be unknown for a moment, for example while no more files can be opened.
            let Some(used) = resident() else { continue };
            if used < part(HIGH_PERCENT) {
                (short_rounds, settling) = (0, SETTLING);
                self.set_pressure(MemoryPressure::Low, used);
                continue;
            }
            let wanted = used - part(LOW_PERCENT);
            let evicted = evictor.evict(wanted, committed.max(loaded));
            self.evicted.fetch_add(evicted, Ordering::Relaxed);
            thread::sleep(settling);
            let is_full = used >= part(FULL_PERCENT);
            short_rounds = if evicted < wanted { short_rounds + 1 } else { 0 };
            settling = if evicted < wanted && !is_full { (2 * settling).min(SETTLING_MAX) } else { SETTLING };
            let pressure = match short_rounds >= SHORT_ROUNDS {
                true if is_full => MemoryPressure::Full,
                true => MemoryPressure::High,
                false => MemoryPressure::Low,
            };
            self.set_pressure(pressure, used);
        }
    }

    /// Stores the pressure, and logs a change.
    fn set_pressure(&self, pressure: MemoryPressure, used: u64) {
        if self.pressure.swap(pressure as u8, Ordering::Relaxed) == pressure as u8 {
            return;
        }
        let limit = self.limit;
        match pressure {
            MemoryPressure::Low => tracing::info!(used, limit, "there is memory for new data again"),
            MemoryPressure::High => tracing::warn!(
                used,
                limit,
                "keys use most of the memory; delete and compact keys, or raise --memory-limit, before new data is refused"
            ),
            MemoryPressure::Full => tracing::error!(
                used,
                limit,
                "keys use all of the memory; new data is refused until keys are deleted and compacted, or --memory-limit \
                 is raised"
            ),
        }
    }
}

/// The memory that this process uses and that the system cannot take back, in bytes.
fn resident() -> Option<u64> {
    let statm = fs::read_to_string("/proc/self/statm").ok()?;
    let mut pages = statm.split(' ').skip(1).map(|pages| pages.parse::<u64>().ok());
    let (resident, shared) = (pages.next()??, pages.next()??);
    Some(resident.saturating_sub(shared) * rustix::param::page_size() as u64)
}

/// The memory that the control group, or else the machine, has for this process.
fn available() -> Option<u64> {
    let meminfo = fs::read_to_string("/proc/meminfo").ok()?;
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let total = total.trim().trim_end_matches(" kB").parse::<u64>().ok()? << 10;
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = groups.lines().flat_map(group_limits);
    limits.chain([total]).min()
}

/// The limits of a control group, given as a line of `/proc/self/cgroup`, and of all groups around it.
fn group_limits(line: &str) -> Vec<u64> {
    let mut parts = line.splitn(3, ':').skip(1);
    let (Some(controllers), Some(group)) = (parts.next(), parts.next()) else { return Vec::new() };
    let (root, file) = match controllers {
        "" => (PathBuf::from("/sys/fs/cgroup"), "memory.max"),
        "memory" => (PathBuf::from("/sys/fs/cgroup/memory"), "memory.limit_in_bytes"),
        _ => return Vec::new(),
    };
    let group = root.join(group.trim_start_matches('/'));
    let groups = group.ancestors().take_while(|group| group.starts_with(&root));
    let limit = |group: &Path| fs::read_to_string(group.join(file)).ok()?.trim().parse().ok();
    groups.filter_map(limit).collect()
}
