//! Both sides of `/raft/probing`, with which members measure the round-trip time and compare their clocks.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use serde::Deserialize;
use time::{Date, Month, OffsetDateTime, UtcOffset};

use super::{
    client::{ClientError, IO_TIMEOUT},
    id_text,
    link::Link,
};

pub(super) const PATH: &str = "/raft/probing";
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// The difference between two clocks above which a warning is logged, as in etcd. Members then disagree about when a
/// JWT or a certificate expires.
const DRIFT_MAX: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(300);
/// The number of failed probes in a row at which a warning is logged.
const FAILURES_LOGGED: i64 = 3;

/// Returns the body of the response to a probe.
pub(super) fn response() -> String {
    format!("{{\"OK\":true,\"Now\":\"{}\"}}\n", format_time(SystemTime::now()))
}

/// Counts failed probes of a member whose streams are open, or whose messages arrive. Raft goes on then, as after a
/// wrong certificate was installed or the member has moved, but snapshots and the renewals of leases need new
/// connections. Dropping this removes the metric.
struct ProbeFailures<'l> {
    link: &'l Link,
    in_a_row: i64,
    /// The bytes that had arrived from the member at the end of the last probe.
    received_bytes: u64,
}

impl ProbeFailures<'_> {
    fn record(&mut self, began: Instant, error: Option<&ClientError>) {
        let id = id_text(self.link.id);
        let received_bytes = self.link.network.metrics.received_bytes.with_label_values(&[&id]).get();
        let has_sent = std::mem::replace(&mut self.received_bytes, received_bytes) < received_bytes;
        let was_active = self.link.active_since().is_some_and(|since| since <= began);
        let error = error.filter(|_| was_active || has_sent);
        self.in_a_row = if error.is_some() { self.in_a_row + 1 } else { 0 };
        self.link.network.metrics.probes_failed.with_label_values(&[&id]).set(self.in_a_row);
        if let Some(error) = error.filter(|_| self.in_a_row == FAILURES_LOGGED) {
            tracing::warn!(remote_peer_id = id, %error, "new connections to a peer fail, although the open ones work");
        }
    }
}

impl Drop for ProbeFailures<'_> {
    fn drop(&mut self) {
        // This fails if no probe has ended yet.
        let _ = self.link.network.metrics.probes_failed.remove_label_values(&[&id_text(self.link.id)]);
    }
}

/// Probes a member until the future is dropped.
pub(super) async fn probe(link: Arc<Link>) {
    let mut ticks = tokio::time::interval(PROBE_INTERVAL);
    let mut next_warning = Instant::now();
    let (mut has_answered, mut failures) = (false, ProbeFailures { link: &link, in_a_row: 0, received_bytes: 0 });
    loop {
        ticks.tick().await;
        let (began, sent_at) = (Instant::now(), SystemTime::now());
        let url = link.url();
        let response = link.network.client.get(&url, PATH, IO_TIMEOUT).await;
        failures.record(began, response.as_ref().err());
        let had_answered = std::mem::replace(&mut has_answered, response.is_ok());
        let Ok(response) = response else {
            // Open streams do not notice that their URL takes no new requests.
            link.try_next_url(&url);
            continue;
        };
        if !had_answered {
            // A member listens while it starts, and answers only afterwards. That time is not the network's.
            ticks.reset_immediately();
            continue;
        }
        let (took, id) = (began.elapsed(), id_text(link.id));
        link.network.metrics.round_trip_seconds.with_label_values(&[&id]).observe(took.as_secs_f64());
        if let Some(drift) = drift(&response.body, sent_at, took).filter(|drift| *drift > DRIFT_MAX)
            && began >= next_warning
        {
            next_warning = began + WARNING_INTERVAL;
            tracing::warn!(remote_peer_id = id, "clock-drift" = ?drift, "prober found high clock drift");
        }
    }
}

/// Returns by how much the time in a response lies outside the time that the probe took.
fn drift(response: &[u8], sent_at: SystemTime, took: Duration) -> Option<Duration> {
    #[derive(Deserialize)]
    struct ProbeResponse<'a> {
        #[serde(rename = "Now")]
        now: &'a str,
    }
    let theirs = parse_time(serde_json::from_slice::<ProbeResponse<'_>>(response).ok()?.now)?;
    Some(theirs.duration_since(sent_at).map_or_else(|behind| behind.duration(), |ahead| ahead.saturating_sub(took)))
}

/// Formats a time by RFC 3339.
fn format_time(time: SystemTime) -> String {
    let time = OffsetDateTime::from(time);
    let ((year, month, day), (hour, minute, second, nanos)) = (time.to_calendar_date(), time.to_hms_nano());
    format!("{year:04}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{nanos:09}Z", u8::from(month))
}

/// Parses a time as Go writes it: by RFC 3339, in the member's time zone.
fn parse_time(text: &str) -> Option<SystemTime> {
    let number = |text: &str, at: usize| text.get(at..at + 2)?.parse::<u8>().ok();
    let month = Month::try_from(number(text, 5)?).ok()?;
    let date = Date::from_calendar_date(text.get(..4)?.parse().ok()?, month, number(text, 8)?).ok()?;
    let (seconds, zone) = text.get(17..).and_then(|rest| rest.split_at_checked(rest.find(['Z', '+', '-'])?))?;
    let offset = match zone {
        "Z" => UtcOffset::UTC,
        _ => UtcOffset::from_hms(number(zone, 1)?.cast_signed(), number(zone, 4)?.cast_signed(), 0).ok()?,
    };
    let minute = date.with_hms(number(text, 11)?, number(text, 14)?, 0).ok()?;
    let minute = minute.assume_offset(if zone.starts_with('-') { -offset } else { offset });
    SystemTime::from(minute).checked_add(Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_drift_is_what_the_round_trip_does_not_explain() {
        let sent_at = SystemTime::UNIX_EPOCH + Duration::from_secs(1_798_612_200);
        assert_eq!(format_time(sent_at), "2026-12-30T06:30:00.000000000Z");
        for (now, millis) in [
            ("2026-12-30T06:30:01.5Z", Some(0)),
            ("2026-12-30T12:00:05+05:30", Some(3_000)),
            ("2026-12-29T22:29:59.25-08:00", Some(750)),
            ("2026-02-30T06:30:00Z", None),
            ("2026-12-30T06:30:1e99Z", None),
            ("é", None),
        ] {
            let drift = drift(format!(r#"{{"OK":true,"Now":"{now}"}}"#).as_bytes(), sent_at, Duration::from_secs(2));
            assert_eq!(drift, millis.map(Duration::from_millis), "{now}");
        }
    }

    #[test]
    fn times_are_formatted_as_in_go() {
        let at = |seconds| format_time(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
        assert_eq!(at(0), "1970-01-01T00:00:00.000000000Z");
        assert_eq!(at(951_782_400), "2000-02-29T00:00:00.000000000Z");
        assert_eq!(at(1_795_392_000 + 3_661), "2026-11-23T01:01:01.000000000Z");
    }
}
