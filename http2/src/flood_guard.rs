//! Ends connections that flood us with frames without content.
//!
//! Pings, settings, window updates, resets and empty data frames all cause work. A normal client sends them together
//! with requests, and gets responses. A flooding client sends nothing else. So the bytes of these frames fill a bucket.
//! It empties with time, and with the responses that we send. When it is full, the connection is ended. A stream that
//! is refused because too many are open also fills the bucket.
//!
//! In addition, there is grpc-go's rule for keepalive pings. If a client sends three pings too early, without a
//! response in between, the connection is ended with the reason `too_many_pings`. Unlike in grpc-go, it does not matter
//! if a call is open.

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    frame::{ACK, CONTINUATION, DATA, END_HEADERS, FrameHead, HEADER, HEADERS, PING, Reason},
    wire::ConnectionFault,
};

/// The size of the bucket in bytes, enough for about twenty thousand frames at once.
const BUCKET: u64 = 256 << 10;
/// The number of bytes by which the bucket empties each second. It is enough for a few hundred frames.
const DRAINED_PER_SECOND: u64 = 4 << 10;
/// Number of response bytes that remove one byte from the bucket.
const SENT_PER_BYTE: u64 = 2;
/// The least that a response message removes from the bucket. grpc-go may follow each one with a ping, a window update,
/// an empty DATA frame and a rapid reset.
const MESSAGE_CREDIT: u64 = 80;
/// The shortest DATA frame that counts as a message. A client can cause shorter ones with tiny window updates.
const MESSAGE_BYTES_MIN: usize = 17;
/// The shortest CONTINUATION frame that counts as content in the middle of a header block. The block's size is limited.
const CONTINUATION_BYTES_MIN: usize = 256;
/// The length of a RST_STREAM frame.
const RESET: u64 = (HEADER + 4) as u64;
/// The additional charge for a stream that is reset soon after its start. Our work for it was wasted, and the limit of
/// open streams does not prevent this.
const RAPID_RESET_COST: u64 = 2 * RESET;
/// The number of rapid resets that cost nothing. Each response message gives one back. After this process has stalled,
/// it reads calls together with the resets that followed their deadlines.
const FREE_RESETS: u32 = 50_000;
/// The charge for a refused stream. A client that does not know the limit yet may cause a thousand at once.
const REFUSED: u64 = 256;
/// If a stream was open for at least this time, its reset is free. A gateway may reset the calls of all its clients at
/// once, when we stall.
const RAPID_RESET_WINDOW: Duration = Duration::from_millis(100);
/// Maximum number of pings that are too early, until we send a response.
const STRIKES: u8 = 2;

/// The state of the checks for one connection.
#[derive(Debug)]
pub(crate) struct FloodGuard {
    bucket_bytes: u64,
    drained_at: Instant,
    free_resets: u32,
    /// Minimum time between two pings.
    ping_interval_min: Duration,
    last_ping: Option<Instant>,
    strikes: u8,
}

impl FloodGuard {
    pub(crate) fn new(now: Instant, ping_interval_min: Duration) -> FloodGuard {
        FloodGuard {
            bucket_bytes: 0,
            drained_at: now,
            free_resets: FREE_RESETS,
            ping_interval_min,
            last_ping: None,
            strikes: 0,
        }
    }

    /// Checks a received frame. It fails if the frame is part of a flood.
    pub(crate) fn received(&mut self, head: FrameHead, now: Instant) -> Result<(), ConnectionFault> {
        let has_content = match head.kind {
            HEADERS => true,
            CONTINUATION => head.has(END_HEADERS) || head.len >= CONTINUATION_BYTES_MIN,
            DATA => head.len > 0,
            _ => false,
        };
        if !has_content {
            self.charge((HEADER + head.len) as u64, now)?;
        }
        if head.kind == PING && !head.has(ACK) {
            let is_early = self.last_ping.is_some_and(|last| now < last + self.ping_interval_min);
            self.strikes = self.strikes.saturating_add(u8::from(is_early));
            self.last_ping = Some(now);
            if self.strikes > STRIKES {
                // grpc-go's clients search for this text.
                return Err(ConnectionFault(Reason::ENHANCE_YOUR_CALM, "too_many_pings"));
            }
        }
        Ok(())
    }

    /// Charges a stream that was refused because too many are open. If our settings do not state that limit, the client
    /// is not at fault, and pays only for the reset.
    pub(crate) fn refused(&mut self, is_limit_known: bool, now: Instant) -> Result<(), ConnectionFault> {
        self.charge(if is_limit_known { REFUSED } else { RESET }, now)
    }

    /// Charges a stream that the client has reset `after` this time. Its RST_STREAM frame was already charged.
    pub(crate) fn client_reset(&mut self, after: Duration, now: Instant) -> Result<(), ConnectionFault> {
        if after < RAPID_RESET_WINDOW {
            let Some(left) = self.free_resets.checked_sub(1) else { return self.charge(RAPID_RESET_COST, now) };
            self.free_resets = left;
            // The call may also have had a window update and an empty DATA frame.
            self.bucket_bytes = self.bucket_bytes.saturating_sub(2 * RESET);
        }
        self.bucket_bytes = self.bucket_bytes.saturating_sub(RESET);
        Ok(())
    }

    fn charge(&mut self, bytes: u64, now: Instant) -> Result<(), ConnectionFault> {
        self.bucket_bytes += bytes;
        if self.bucket_bytes > BUCKET {
            let drained = now.saturating_duration_since(self.drained_at).as_millis() * u128::from(DRAINED_PER_SECOND);
            self.bucket_bytes = self.bucket_bytes.saturating_sub(u64::try_from(drained / 1000).unwrap_or(u64::MAX));
            self.drained_at = now;
        }
        if self.bucket_bytes > BUCKET {
            return Err(ConnectionFault(Reason::ENHANCE_YOUR_CALM, "too many control frames or empty frames"));
        }
        Ok(())
    }

    /// Counts a frame that we have sent.
    pub(crate) fn sent(&mut self, head: FrameHead) {
        if matches!(head.kind, HEADERS | DATA) {
            let least = if head.kind == DATA && head.len >= MESSAGE_BYTES_MIN { MESSAGE_CREDIT } else { 0 };
            self.free_resets = FREE_RESETS.min(self.free_resets + u32::from(least > 0));
            let credit = ((HEADER + head.len) as u64 / SENT_PER_BYTE).max(least);
            self.bucket_bytes = self.bucket_bytes.saturating_sub(credit);
            self.strikes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEVER_TOO_OFTEN: Duration = Duration::ZERO;

    fn head(kind: u8, flags: u8, len: usize) -> FrameHead {
        FrameHead { len, kind, flags, stream: 1 }
    }

    /// The number of such frames that are accepted at once.
    fn taken(kind: u8, len: usize, answer: Option<(u8, usize)>) -> usize {
        let now = Instant::now();
        let mut flood_guard = FloodGuard::new(now, NEVER_TOO_OFTEN);
        (0..100_000)
            .take_while(|_| {
                let goes_on = flood_guard.received(head(kind, 0, len), now).is_ok();
                answer.into_iter().for_each(|(kind, len)| flood_guard.sent(head(kind, 0, len)));
                goes_on
            })
            .count()
    }

    #[tokio::test(start_paused = true)]
    async fn only_frames_that_make_no_progress_are_limited() {
        for (kind, len) in [(DATA, 0), (2, 5), (3, 4), (4, 0), (6, 8), (8, 4), (9, 100), (77, 0)] {
            let taken = taken(kind, len, None);
            assert!((2_000..30_000).contains(&taken), "{taken} of kind {kind}");
        }
        assert!(taken(PING, 8, Some((PING, 8))) < 30_000, "an answered ping is still a ping");
        assert!(taken(3, 4, Some((3, 4))) < 30_000, "nor does a reset make up for a reset");
        assert_eq!(taken(HEADERS, 50, None), 100_000);
        assert_eq!(taken(DATA, 50, None), 100_000);
        assert_eq!(taken(8, 4, Some((DATA, 91))), 100_000, "window updates for what we send");
    }

    #[tokio::test(start_paused = true)]
    async fn calls_with_metadata_for_several_frames_are_no_flood() {
        let now = Instant::now();
        let mut flood_guard = FloodGuard::new(now, NEVER_TOO_OFTEN);
        let block = [head(HEADERS, 0, 1024), head(CONTINUATION, 0, 1024), head(CONTINUATION, END_HEADERS, 10)];
        assert!((0..100_000).all(|_| block.into_iter().all(|frame| flood_guard.received(frame, now).is_ok())));
    }

    #[tokio::test(start_paused = true)]
    async fn a_go_client_may_renew_its_lease_on_a_new_stream_each_time() {
        let now = Instant::now();
        let mut flood_guard = FloodGuard::new(now, NEVER_TOO_OFTEN);
        for _ in 0..100_000 {
            flood_guard.sent(head(DATA, 0, 30));
            for (kind, len) in [(8, 4), (PING, 8), (DATA, 0), (3, 4)] {
                assert!(flood_guard.received(head(kind, 0, len), now).is_ok());
            }
            assert!(flood_guard.client_reset(Duration::ZERO, now).is_ok());
        }
        assert!(taken(8, 4, Some((DATA, 1))) < 50_000, "a window of one byte makes no progress");
    }

    #[tokio::test(start_paused = true)]
    async fn only_rapid_resets_count_as_a_flood() {
        for (after, is_accepted) in [(Duration::ZERO, false), (RAPID_RESET_WINDOW, true)] {
            let now = Instant::now();
            let mut flood_guard = FloodGuard::new(now, NEVER_TOO_OFTEN);
            let goes_on = (0..100_000).all(|_| {
                // The response head was already sent.
                flood_guard.sent(head(HEADERS, 0, 12));
                flood_guard.received(head(3, 0, 4), now).is_ok() && flood_guard.client_reset(after, now).is_ok()
            });
            assert_eq!(goes_on, is_accepted, "after {after:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_calls_that_timed_out_during_a_stall_are_no_flood() {
        let now = Instant::now();
        let mut flood_guard = FloodGuard::new(now, NEVER_TOO_OFTEN);
        for _stall in 0..3 {
            for _ in 0..40_000 {
                assert!([8, 3].into_iter().all(|kind| flood_guard.received(head(kind, 0, 4), now).is_ok()));
                assert!(flood_guard.client_reset(Duration::ZERO, now).is_ok());
            }
            (0..40_000).for_each(|_| flood_guard.sent(head(DATA, 0, 30)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn streams_that_are_refused_have_a_bound() {
        let now = Instant::now();
        let mut flood_guard = FloodGuard::new(now, NEVER_TOO_OFTEN);
        let taken = (0..100_000)
            .take_while(|_| {
                let goes_on = flood_guard.refused(true, now).is_ok();
                flood_guard.sent(head(3, 0, 4));
                goes_on && flood_guard.received(head(HEADERS, 0, 50), now).is_ok()
            })
            .count();
        assert!((990..=1_100).contains(&taken), "{taken}");
    }

    #[tokio::test(start_paused = true)]
    async fn one_ping_per_second_is_always_accepted() {
        let start = Instant::now();
        let mut flood_guard = FloodGuard::new(start, Duration::from_secs(1));
        for second in 0..1_000_000 {
            assert!(
                flood_guard.received(head(PING, 0, 8), start + Duration::from_secs(second)).is_ok(),
                "after {second} s"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn two_early_pings_are_accepted_and_a_response_resets_the_count() {
        let start = Instant::now();
        let mut flood_guard = FloodGuard::new(start, Duration::from_secs(5));
        let mut is_accepted = |second: u64, flags: u8, answer: Option<u8>| {
            let is_accepted = flood_guard.received(head(PING, flags, 8), start + Duration::from_secs(second)).is_ok();
            answer.into_iter().for_each(|kind| flood_guard.sent(head(kind, 0, 20)));
            is_accepted
        };
        // The first ping, two that are too early, and one that is not.
        assert!(
            is_accepted(0, 0, None) && is_accepted(4, 0, None) && is_accepted(8, 0, None) && is_accepted(13, 0, None)
        );
        // Replies to our own pings do not count, and our replies to the client's pings do not reset the count.
        assert!(is_accepted(14, ACK, None) && is_accepted(14, ACK, None) && is_accepted(14, ACK, Some(PING)));
        assert!(!is_accepted(15, 0, None));
        assert!(is_accepted(16, ACK, Some(HEADERS)));
        assert!(is_accepted(17, 0, None) && is_accepted(18, 0, Some(DATA)));
        assert!(is_accepted(19, 0, None) && is_accepted(20, 0, None) && !is_accepted(21, 0, None));
    }
}
