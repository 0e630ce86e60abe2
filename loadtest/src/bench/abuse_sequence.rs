//! Runs the kinds of abuse one after the other, while a bystander is measured.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use tokio::sync::watch;

use super::meter::{BESIDE, Meter};
use crate::{
    abuse::{self, Abuse, AbuserResponses},
    client::Target,
};

/// How long an abuse may take to stop. Its calls may never get a response.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The abuse of a run.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AbuseSequence {
    /// The kinds of abuse in their order. Each gets an equal part of the run.
    pub entries: Vec<Abuse>,
    /// The scale: 1 means 20,000 objects.
    pub size: f64,
}

impl AbuseSequence {
    /// Returns the abuse that runs at this time.
    fn at(&self, elapsed: Duration, run: Duration) -> Option<Abuse> {
        let place = elapsed.as_secs_f64() / run.as_secs_f64() * self.entries.len() as f64;
        self.entries.get(place as usize).copied()
    }

    /// Returns the series for operations that run beside the abuse at this time.
    pub(super) fn series_at(&self, elapsed: Duration, run: Duration) -> Option<String> {
        self.at(elapsed, run).map(|entry| format!("{BESIDE}{}", entry.name()))
    }

    /// Runs every abuse from `begin` for the duration `run`, and counts the results.
    pub(super) async fn run(
        self,
        target: Target,
        begin: Instant,
        run: Duration,
        meter: Arc<Meter>,
    ) -> anyhow::Result<()> {
        let each = run.div_f64(self.entries.len().max(1) as f64);
        for (place, entry) in (0u32..).zip(self.entries) {
            tokio::time::sleep_until((begin + each * place).into()).await;
            let (stop, stopped) = watch::channel(false);
            let abused = target.clone();
            let abusing = tokio::spawn(async move { abuse::abuse(entry, &abused, self.size, stopped).await });
            tokio::time::sleep_until((begin + each * (place + 1)).into()).await;
            stop.send_replace(true);
            let Ok(ended) = tokio::time::timeout(STOP_TIMEOUT, abusing).await else { continue };
            let AbuserResponses { done, refused, failed } = ended.context("the abuse panicked")??;
            for (what, count) in [("done", done), ("refused", refused), ("failed", failed)] {
                if count == 0 {
                    continue;
                }
                meter.count(&format!("{} {what}", entry.name()), count);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_entry_has_an_equal_part_of_the_run() {
        let abuses = AbuseSequence { entries: vec![Abuse::ListAll, Abuse::HugeTxn], size: 1.0 };
        let run = Duration::from_secs(10);
        let at = |seconds| abuses.series_at(Duration::from_secs(seconds), run);
        assert_eq!(at(0).as_deref(), Some("beside list-all"));
        assert_eq!(at(5).as_deref(), Some("beside huge-txn"));
        assert_eq!(at(10), None);
    }
}
