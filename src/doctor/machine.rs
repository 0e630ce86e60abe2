//! Reads the load and the memory of this machine.

use std::fs;

/// The load of this machine. Collected only if one of the endpoints runs on it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Machine {
    pub(super) cpus: usize,
    /// The load average of the last minute.
    pub(super) load: f64,
    pub(super) memory: u64,
    pub(super) memory_available: u64,
    pub(super) swap_used: u64,
}

/// Returns this machine's load.
pub(super) fn this_machine() -> Option<Machine> {
    let load = fs::read_to_string("/proc/loadavg").ok()?.split(' ').next()?.parse().ok()?;
    let memory = fs::read_to_string("/proc/meminfo").ok()?;
    let meminfo_value = |name: &str| -> Option<u64> {
        let line = memory.lines().find_map(|line| line.strip_prefix(name))?;
        let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
        Some(kib << 10)
    };
    let swap = |name| meminfo_value(name).unwrap_or(0);
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    Some(Machine {
        cpus,
        load,
        memory: meminfo_value("MemTotal:")?,
        memory_available: meminfo_value("MemAvailable:")?,
        swap_used: swap("SwapTotal:").saturating_sub(swap("SwapFree:")),
    })
}
