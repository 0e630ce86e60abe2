//! Tells the operator that a port has no room for more connections, or no memory for more messages.
//!
//! Clients see only closed connections, timeouts or `too many requests` then, and health checks still pass.

use std::time::Duration;

use prometheus::{IntGauge, IntGaugeVec, Opts, Registry};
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

/// The numbers of ports that have recently reached each limit. Clones share them.
#[derive(Clone, Debug)]
pub struct FullPortsGauges {
    connections: IntGaugeVec,
    memory: IntGauge,
}

impl Default for FullPortsGauges {
    fn default() -> FullPortsGauges {
        let help = "Ports that have reached a limit of connections in the last minute, by limit.";
        let connections = IntGaugeVec::new(Opts::new("forebay_ports_at_connection_limit", help), &["limit"]);
        let connections = connections.expect("invariant: the names are valid");
        for name in NAMES {
            connections.with_label_values(&[name]);
        }
        let help =
            "Ports that have refused a request in the last minute, because messages in transit fill their memory.";
        let memory = IntGauge::new("forebay_ports_at_memory_limit", help).expect("invariant: the name is valid");
        FullPortsGauges { connections, memory }
    }
}

impl FullPortsGauges {
    /// Adds the gauges to a metrics page.
    pub fn register(&self, registry: &Registry) -> prometheus::Result<()> {
        registry.register(Box::new(self.connections.clone()))?;
        registry.register(Box::new(self.memory.clone()))
    }
}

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
    connections: [Alarm; NAMES.len()],
    memory: Alarm,
}

impl LimitAlarm {
    pub(super) fn new(gauges: &FullPortsGauges) -> LimitAlarm {
        let alarm = |gauge| Alarm { gauge, last_reached: None };
        LimitAlarm {
            connections: NAMES.map(|name| alarm(gauges.connections.with_label_values(&[name]))),
            memory: alarm(gauges.memory.clone()),
        }
    }

    /// Records that a limit of connections was reached.
    pub(super) fn raise(&mut self, limit: ConnectionLimit) {
        if self.connections[limit as usize].raise() {
            let limit = NAMES[limit as usize];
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
        for (alarm, limit) in self.connections.iter_mut().zip(NAMES) {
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
        let gauges = FullPortsGauges::default();
        let mut alarm = LimitAlarm::new(&gauges);
        for (is_reached, active) in [(false, 0), (true, 1), (true, 1), (false, 0), (false, 0)] {
            if is_reached {
                alarm.raise(ConnectionLimit::OpenFiles);
                alarm.raise_for_memory();
            }
            tokio::time::advance(Duration::from_secs(40)).await;
            alarm.expire();
            assert_eq!(NAMES.map(|name| gauges.connections.with_label_values(&[name]).get()), [0, 0, active]);
            assert_eq!(gauges.memory.get(), active);
        }
    }
}
