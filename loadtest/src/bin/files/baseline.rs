//! Measures the machine's own disk and memory, which no server can outperform.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;
use rustix::fs::OFlags;

use crate::requests::PUT_EVERY;

/// The disk's own performance. No put is faster than a sync, and no snapshot is saved faster than the disk can write
/// it.
pub(crate) struct Disk {
    pub(crate) idle_p99: Duration,
    /// The latency of a sync while a large file is written with direct I/O, as fast as possible.
    pub(crate) busy_p99: Duration,
    pub(crate) bytes_per_second: f64,
}

impl Disk {
    pub(crate) fn measure(scratch: &Path) -> anyhow::Result<Disk> {
        const PIECE: usize = 128 << 10;
        const PIECES: usize = 4096;
        const ALIGNMENT: usize = 4096;
        let (small, large) = (scratch.join("small"), scratch.join("large"));
        let (idle_p99, ()) = syncs_during(&small, || {
            std::thread::sleep(Duration::from_secs(2));
            Ok(())
        })?;
        let flags = OFlags::DIRECT.bits().cast_signed();
        let mut file = File::options().write(true).create(true).truncate(true).custom_flags(flags).open(&large)?;
        let memory = vec![7; PIECE + ALIGNMENT];
        let piece = &memory[memory.as_ptr().align_offset(ALIGNMENT)..][..PIECE];
        let (busy_p99, took) = syncs_during(&small, || {
            let began = Instant::now();
            (0..PIECES).try_for_each(|_| file.write_all(piece))?;
            file.sync_all()?;
            Ok(began.elapsed())
        })?;
        fs::remove_file(small)?;
        fs::remove_file(large)?;
        Ok(Disk { idle_p99, busy_p99, bytes_per_second: (PIECE * PIECES) as f64 / took.as_secs_f64() })
    }
}

/// Appends a few bytes to a file and syncs it, again and again, while `work` runs. Returns the 99th percentile.
fn syncs_during<T: Send>(
    path: &Path,
    work: impl FnOnce() -> std::io::Result<T> + Send,
) -> anyhow::Result<(Duration, T)> {
    let mut file = File::create(path)?;
    let mut times = Histogram::<u64>::new_with_bounds(1, 600_000_000, 3)?;
    let done = std::thread::scope(|scope| {
        let working = scope.spawn(work);
        while !working.is_finished() {
            let began = Instant::now();
            file.write_all(&[7; 256])?;
            file.sync_data()?;
            times.saturating_record(began.elapsed().as_micros() as u64);
            std::thread::sleep(PUT_EVERY);
        }
        working.join().expect("it does not panic")
    })?;
    Ok((Duration::from_micros(times.value_at_quantile(0.99)), done))
}

pub(crate) fn copy_durably(from: &Path, to: &Path) -> std::io::Result<Duration> {
    let began = Instant::now();
    let mut copy = File::create(to)?;
    std::io::copy(&mut File::open(from)?, &mut copy)?;
    copy.sync_all()?;
    Ok(began.elapsed())
}

/// Measures how long the system takes to allocate and fill this much memory. A server that keeps all records in memory
/// cannot start faster.
pub(crate) fn fresh_memory(bytes: u64) -> Duration {
    const PIECE: usize = 1 << 20;
    let began = Instant::now();
    let pieces: Vec<Vec<u8>> = (0..bytes / PIECE as u64).map(|_| vec![1; PIECE]).collect();
    let took = began.elapsed();
    std::hint::black_box(pieces);
    took
}
