//! Limits the log lines about an endpoint whose state changes often.

use std::time::Duration;

use tokio::time::Instant;

/// A fault that returns within this time is not logged again.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The states of an endpoint that were logged. Only changes are logged.
#[derive(Debug, Default)]
pub(crate) struct LoggedStates {
    last: String,
    recent: Vec<(String, Instant)>,
}

impl LoggedStates {
    /// Returns whether to log the present state.
    pub(crate) fn should_log(&mut self, state: &str, now: Instant) -> bool {
        self.recent.retain(|(_, logged_at)| now - *logged_at < LOG_REPEAT_INTERVAL);
        if self.last == state || self.recent.iter().any(|(recent, _)| recent == state) {
            return false;
        }
        state.clone_into(&mut self.last);
        self.recent.push((state.to_owned(), now));
        true
    }

    /// Returns whether to log the good state. It follows each logged fault, so the last line is never an old fault.
    pub(crate) fn should_log_recovery(&mut self, state: &str) -> bool {
        std::mem::replace(&mut self.last, state.to_owned()) != state
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_state_is_logged_when_it_changes_and_at_most_once_a_minute() {
        let mut logged = LoggedStates::default();
        let mut should_log = |state| logged.should_log(state, Instant::now());
        assert!(should_log("refused") && !should_log("refused"));
        assert!(should_log("connected") && !should_log("refused"), "it flaps");
        tokio::time::advance(LOG_REPEAT_INTERVAL).await;
        assert!(!should_log("connected"), "that was logged last");
        assert!(should_log("refused") && !should_log("refused"));
    }

    #[test]
    fn each_logged_fault_is_followed_by_one_recovery() {
        let (mut logged, now) = (LoggedStates::default(), Instant::now());
        assert!(logged.should_log_recovery("good") && !logged.should_log_recovery("good"));
        assert!(logged.should_log("refused", now) && logged.should_log_recovery("good"));
        assert!(!logged.should_log("refused", now) && !logged.should_log_recovery("good"), "it flaps");
    }
}
