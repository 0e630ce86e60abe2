//! Prometheus' standard `process_…` metrics, read from `/proc` at each scrape.
//!
//! The collector of the `prometheus` crate counts CPU time in whole seconds, and needs four more crates.

use std::{fs, sync::LazyLock};

use parking_lot::Mutex;
use prometheus::{
    Counter, Gauge,
    core::{Collector, Desc},
    proto::MetricFamily,
};
use rustix::{
    param::{clock_ticks_per_second, page_size},
    process::{Resource, getrlimit},
};

/// Collects the metrics of this process. A metric that cannot be read keeps its last value.
pub struct ProcessCollector {
    cpu_seconds: Counter,
    gauges: Vec<(Gauge, ReadGauge)>,
    /// Keeps two scrapes from adding the same CPU time.
    scrape: Mutex<()>,
}

type ReadGauge = fn(&ProcStat) -> Option<u64>;

const GAUGES: [(&str, &str, ReadGauge); 6] = [
    ("process_open_fds", "Number of open file descriptors.", |_| open_fds()),
    ("process_max_fds", "Maximum number of open file descriptors.", |_| getrlimit(Resource::Nofile).current),
    ("process_virtual_memory_bytes", "Virtual memory size in bytes.", |stat| Some(stat.virtual_bytes)),
    ("process_resident_memory_bytes", "Resident memory size in bytes.", |stat| {
        Some(stat.resident_pages * page_size() as u64)
    }),
    ("process_start_time_seconds", "Start time of the process since unix epoch in seconds.", |stat| {
        Some((*BOOT_TIME)? + stat.start_ticks / clock_ticks_per_second())
    }),
    ("process_threads", "Number of OS threads in the process.", |stat| Some(stat.threads)),
];

/// Read once: it moves when the clock is set, and alerts take a new start time for a restart.
static BOOT_TIME: LazyLock<Option<u64>> = LazyLock::new(|| {
    fs::read_to_string("/proc/stat").ok()?.lines().find_map(|line| line.strip_prefix("btime ")?.parse().ok())
});

impl ProcessCollector {
    /// Creates the metrics, without registering them.
    pub fn new() -> prometheus::Result<ProcessCollector> {
        let gauges = GAUGES.into_iter().map(|(name, help, read)| Ok((Gauge::new(name, help)?, read)));
        Ok(ProcessCollector {
            cpu_seconds: Counter::new("process_cpu_seconds_total", "Total user and system CPU time spent in seconds.")?,
            gauges: gauges.collect::<prometheus::Result<_>>()?,
            scrape: Mutex::new(()),
        })
    }
}

impl Collector for ProcessCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.gauges.iter().flat_map(|(gauge, _)| gauge.desc()).chain(self.cpu_seconds.desc()).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let _scrape = self.scrape.lock();
        let text = fs::read("/proc/self/stat").unwrap_or_default();
        if let Some(stat) = ProcStat::parse(&String::from_utf8_lossy(&text)) {
            self.cpu_seconds.reset();
            self.cpu_seconds.inc_by(stat.cpu_ticks as f64 / clock_ticks_per_second() as f64);
            for (gauge, read) in &self.gauges {
                if let Some(value) = read(&stat) {
                    gauge.set(value as f64);
                }
            }
        }
        self.gauges.iter().flat_map(|(gauge, _)| gauge.collect()).chain(self.cpu_seconds.collect()).collect()
    }
}

/// The fields of `/proc/self/stat` that the metrics need.
#[derive(Debug, PartialEq)]
struct ProcStat {
    cpu_ticks: u64,
    threads: u64,
    start_ticks: u64,
    virtual_bytes: u64,
    resident_pages: u64,
}

impl ProcStat {
    fn parse(text: &str) -> Option<ProcStat> {
        // The numbers are those of proc(5). Field 2 is the program's name, which may contain spaces and parentheses.
        let (_, from_third) = text.rsplit_once(") ")?;
        let field = |number: usize| from_third.split(' ').nth(number - 3)?.parse::<u64>().ok();
        Some(ProcStat {
            cpu_ticks: field(14)? + field(15)?,
            threads: field(20)?,
            start_ticks: field(22)?,
            virtual_bytes: field(23)?,
            resident_pages: field(24)?,
        })
    }
}

fn open_fds() -> Option<u64> {
    // Since Linux 6.2, the size of the directory is the number of its entries.
    match fs::metadata("/proc/self/fd").ok()?.len() {
        0 => Some(fs::read_dir("/proc/self/fd").ok()?.count() as u64),
        count => Some(count),
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn an_odd_program_name_does_not_shift_the_fields() {
        let text = "7 (a) b (c) S 1 7 7 0 -1 4194304 90 0 0 0 130 20 0 0 20 0 5 0 8800 4096000 300 99\n";
        let expected =
            ProcStat { cpu_ticks: 150, threads: 5, start_ticks: 8800, virtual_bytes: 4_096_000, resident_pages: 300 };
        assert_eq!(ProcStat::parse(text), Some(expected));
        assert_eq!(ProcStat::parse("7 (a) S 1"), None);
    }

    #[test]
    fn every_gauge_describes_this_process() {
        let collector = ProcessCollector::new().unwrap();
        assert_eq!(collector.collect().len(), 7);
        let values: Vec<f64> = collector.gauges.iter().map(|(gauge, _)| gauge.get()).collect();
        let [open, max, virtual_bytes, resident, started, threads] = values[..] else { panic!("{values:?}") };
        assert!((1.0..=max).contains(&open) && (1e6..=virtual_bytes).contains(&resident), "{values:?}");
        let age = UNIX_EPOCH.elapsed().unwrap().as_secs_f64() - started;
        assert!(threads >= 1.0 && (0.0..3600.0).contains(&age), "{values:?}");
    }
}
