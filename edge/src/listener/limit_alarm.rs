//! Tells the operator that a port has no room for more connections, or no memory for more messages.
//!
//! Clients see only closed connections, timeouts or `too many requests` then, and health checks still pass.

use std::time::Duration;

use prometheus::IntGauge;
use tokio::time::Instant;

use super::metrics::{ConnectionLimit, LIMIT_NAMES, PortMetrics};

/// An alarm ends once its limit was not reached for this long.
const QUIET_MIN: Duration = Duration::from_secs(60);

/// The alarm of one port for one limit.
struct Alarm {
    gauge: IntGauge,
    /// When the limit was last reached, while the alarm is active.
    last_reached: Option<Instant>,
}

impl Alarm {
    /// Records that the limit was reached. Returns true if the alarm begins.
    fn raise(&mut self) -> bool {
        let begins = self.last_reached.replace(Instant::now()).is_none();
        self.gauge.add(begins.into());
        begins
    }

    /// Ends the alarm if its time is over, and returns true then.
    fn expire(&mut self) -> bool {
        let ends = self.last_reached.take_if(|at| at.elapsed() >= QUIET_MIN).is_some();
        self.gauge.sub(ends.into());
        ends
    }
}

/// The alarms of one port.
pub(super) struct LimitAlarm {
    connections: [Alarm; LIMIT_NAMES.len()],
    memory: Alarm,
}

impl LimitAlarm {
    pub(super) fn new(metrics: &PortMetrics) -> LimitAlarm {
        let alarm = |gauge| Alarm { gauge, last_reached: None };
        LimitAlarm {
            connections: LIMIT_NAMES.map(|name| alarm(metrics.connections.with_label_values(&[name]))),
            memory: alarm(metrics.memory.clone()),
        }
    }

    /// Records that a limit of connections was reached.
    pub(super) fn raise(&mut self, limit: ConnectionLimit) {
        if self.connections[limit as usize].raise() {
            let limit = LIMIT_NAMES[limit as usize];
            tracing::warn!(limit, "too many connections; new ones replace idle ones, wait or are refused");
        }
    }

    /// Records that a request was refused for lack of memory.
    pub(super) fn raise_for_memory(&mut self) {
        if self.memory.raise() {
            tracing::warn!(
                "refused a request, because messages in transit fill the port's memory; look for clients that read \
                 large responses slowly"
            );
        }
    }

    /// Ends the alarms whose time is over.
    pub(super) fn expire(&mut self) {
        for (alarm, limit) in self.connections.iter_mut().zip(LIMIT_NAMES) {
            if alarm.expire() {
                tracing::info!(limit, "there is room for connections again");
            }
        }
        if self.memory.expire() {
            tracing::info!("there is memory for messages in transit again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_alarm_counts_once_and_ends_a_minute_after_its_last_cause() {
        let metrics = PortMetrics::default();
        let mut alarm = LimitAlarm::new(&metrics);
        for (is_reached, active) in [(false, 0), (true, 1), (true, 1), (false, 0), (false, 0)] {
            if is_reached {
                alarm.raise(ConnectionLimit::OpenFiles);
                alarm.raise_for_memory();
            }
            tokio::time::advance(Duration::from_secs(40)).await;
            alarm.expire();
            assert_eq!(LIMIT_NAMES.map(|name| metrics.connections.with_label_values(&[name]).get()), [0, 0, active]);
            assert_eq!(metrics.memory.get(), active);
        }
    }
}
