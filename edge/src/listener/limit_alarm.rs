//! Tells the operator that a port has no room for more connections.
//!
//! Clients see only closed connections or timeouts then, and health checks on another port still pass.

use std::time::Duration;

use prometheus::{IntGaugeVec, Opts, Registry};
use tokio::time::Instant;

/// An alarm ends once its limit was not reached for this long.
const QUIET_MIN: Duration = Duration::from_secs(60);

/// A limit of connections.
#[derive(Clone, Copy)]
pub(super) enum ConnectionLimit {
    Port,
    Address,
    OpenFiles,
}

/// The name of each [`ConnectionLimit`] in the log and in the gauge.
const NAMES: [&str; 3] = ["connections", "connections_per_address", "open_files"];

/// The number of ports that have recently reached each limit. Clones share it.
#[derive(Clone, Debug)]
pub struct FullPortsGauge(IntGaugeVec);

impl Default for FullPortsGauge {
    fn default() -> FullPortsGauge {
        let help = "Ports that have reached a limit of connections in the last minute, by limit.";
        let gauges = IntGaugeVec::new(Opts::new("forebay_ports_at_connection_limit", help), &["limit"]);
        let gauges = gauges.expect("invariant: the names are valid");
        for name in NAMES {
            gauges.with_label_values(&[name]);
        }
        FullPortsGauge(gauges)
    }
}

impl FullPortsGauge {
    /// Adds the gauge to a metrics page.
    pub fn register(&self, registry: &Registry) -> prometheus::Result<()> {
        registry.register(Box::new(self.0.clone()))
    }
}

/// The alarms of one port.
pub(super) struct LimitAlarm {
    gauge: FullPortsGauge,
    /// When each limit was last reached, while its alarm is active.
    last_reached: [Option<Instant>; NAMES.len()],
}

impl LimitAlarm {
    pub(super) fn new(gauge: FullPortsGauge) -> LimitAlarm {
        LimitAlarm { gauge, last_reached: Default::default() }
    }

    /// Records that a limit was reached.
    pub(super) fn raise(&mut self, limit: ConnectionLimit) {
        if self.last_reached[limit as usize].replace(Instant::now()).is_none() {
            let limit = NAMES[limit as usize];
            self.gauge.0.with_label_values(&[limit]).inc();
            tracing::warn!(limit, "too many connections; new ones replace idle ones, wait or are refused");
        }
    }

    /// Ends the alarms whose time is over.
    pub(super) fn expire(&mut self) {
        for (last_reached, limit) in self.last_reached.iter_mut().zip(NAMES) {
            if last_reached.take_if(|at| at.elapsed() >= QUIET_MIN).is_some() {
                self.gauge.0.with_label_values(&[limit]).dec();
                tracing::info!(limit, "there is room for connections again");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_alarm_counts_once_and_ends_a_minute_after_its_last_cause() {
        let gauge = FullPortsGauge::default();
        let mut alarm = LimitAlarm::new(gauge.clone());
        for (is_reached, active) in [(false, 0), (true, 1), (true, 1), (false, 0), (false, 0)] {
            if is_reached {
                alarm.raise(ConnectionLimit::OpenFiles);
            }
            tokio::time::advance(Duration::from_secs(40)).await;
            alarm.expire();
            assert_eq!(NAMES.map(|name| gauge.0.with_label_values(&[name]).get()), [0, 0, active]);
        }
    }
}
