//! A metric with the time of the newest backup, for processes with `--backups`.

use std::{
    path::Path,
    sync::{Arc, Weak},
    thread,
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use prometheus::{
    GaugeVec, Opts, Registry,
    core::{Collector, Desc},
    proto::MetricFamily,
};

use super::facts::newest_backup;

/// The name of the metric. 0 means that the folder has no backup.
pub(super) const NEWEST: &str = "forebay_newest_backup_timestamp_seconds";

/// How often the folder is read.
const INTERVAL: Duration = Duration::from_secs(60);

struct NewestBackup {
    dir: String,
    /// Seconds since 1970; `None` until the folder was read.
    written: Arc<Mutex<Option<f64>>>,
    gauge: GaugeVec,
}

/// Adds the metric to a registry. A thread of its own reads the folder, because a network mount may not respond.
pub fn register(dir: &Path, registry: &Registry) -> anyhow::Result<()> {
    let opts =
        Opts::new(NEWEST, "Modification time of the newest backup in the --backups directory; 0 if there is none.");
    let written = Arc::new(Mutex::new(None));
    let (last, folder) = (Arc::downgrade(&written), dir.to_owned());
    thread::Builder::new().name("backups".into()).spawn(move || watch(&folder, &last))?;
    let dir = super::absolute(&dir.to_string_lossy());
    registry.register(Box::new(NewestBackup { dir, written, gauge: GaugeVec::new(opts, &["dir"])? }))?;
    Ok(())
}

fn watch(dir: &Path, last: &Weak<Mutex<Option<f64>>>) {
    while last.strong_count() > 0 {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let newest = newest_backup(dir).newest;
        let written = newest.map_or(0.0, |(_, age, _)| now.saturating_sub(age).as_secs_f64());
        if let Some(last) = last.upgrade() {
            *last.lock() = Some(written);
        }
        thread::sleep(INTERVAL);
    }
}

impl Collector for NewestBackup {
    fn desc(&self) -> Vec<&Desc> {
        self.gauge.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let Some(written) = *self.written.lock() else { return Vec::new() };
        self.gauge.with_label_values(&[&self.dir]).set(written);
        self.gauge.collect()
    }
}
