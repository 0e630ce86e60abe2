//! Slows down clients that guess passwords.
//!
//! A failed login counts for the user at this address, and for the address. So guesses from another address do not lock
//! out a user, and trying one password for every user is limited too. Successful logins are not limited: a thousand
//! clients of one user may start at once.
//!
//! A wrong password that is repeated is no new guess. It counts for itself and for the repetitions from its address, so
//! that clients with stale passwords do not lock out others at that address.
//!
//! The memory is bounded: the clients that have not tried for the longest time are forgotten first.

use std::{
    hash::{BuildHasher as _, RandomState},
    net::IpAddr,
    num::NonZeroU32,
    sync::Arc,
    time::{Duration, Instant},
};

use governor::{
    Quota, RateLimiter,
    clock::FakeRelativeClock,
    middleware::StateInformationMiddleware,
    state::{InMemoryState, NotKeyed},
};
use moka::{policy::EvictionPolicy, sync::Cache};

use crate::host_address;

/// Number of addresses, and of users and passwords at addresses, that are remembered.
const CLIENTS_MAX: u64 = 24_576;

/// Failed logins per second of one user at one address. This is enough for typing errors and for a client with a wrong
/// password.
const OF_USER: u32 = 1;
/// New wrong passwords per second of all users at one address. As many repeated ones are allowed.
const OF_ADDRESS: u32 = 5;
/// The burst, as a number of seconds at the rate.
const BURST_SECONDS: u32 = 10;
/// The most logins that may wait as bystanders, of all addresses together.
pub const BYSTANDERS_MAX: usize = 4_096;
/// The size of the largest request that may wait for long, because it keeps its memory meanwhile.
pub const WAITING_BYTES_MAX: usize = 4 << 10;
/// After this time, a wrong password counts as new again, because it may have become the right one.
const REPEATED_WITHIN: Duration = Duration::from_secs(60);

type FailureLimiter = RateLimiter<NotKeyed, InMemoryState, FakeRelativeClock, StateInformationMiddleware>;

/// The failed logins from one address that count together.
#[derive(Hash)]
enum FailureScope<'a> {
    /// The attempts with one wrong password.
    Password { user: &'a [u8], password: &'a [u8] },
    /// The new wrong passwords of a user.
    User(&'a [u8]),
    /// The new wrong passwords of all users.
    Guesses,
    /// The repeated wrong passwords of all users.
    Repetitions,
}

/// The recent failed logins.
#[derive(Debug)]
pub struct FailedLoginLimiter {
    clients: u32,
    hasher: RandomState,
    /// The clock of the limiters, and the time that it shows. Only the caller's time moves it.
    clock: (FakeRelativeClock, Instant),
    /// For each client: its failures, and the time of its next login.
    failures: Cache<u64, (Arc<FailureLimiter>, Instant)>,
}

impl FailedLoginLimiter {
    /// Starts without failed logins. `hasher` must have a secret key. `clients` is the number of clients that one
    /// address may represent. It is more than 1 if requests come through gateways, which limit their own clients first.
    pub fn new(hasher: RandomState, now: Instant, clients: u32) -> FailedLoginLimiter {
        let failures = Cache::builder().max_capacity(CLIENTS_MAX).eviction_policy(EvictionPolicy::lru()).build();
        FailedLoginLimiter { clients, hasher, clock: (FakeRelativeClock::default(), now), failures }
    }

    /// Returns how long a login must wait for the wrong passwords of others at its address. If its own stand against
    /// it, the error is the time until it is allowed again.
    pub fn check(&self, now: Instant, address: IpAddr, user: &[u8], password: &[u8]) -> Result<Duration, Duration> {
        let wait = self.wait(now, address, user, password);
        if wait.is_zero() || self.is_bystander(now, address, user, password) { Ok(wait) } else { Err(wait) }
    }

    /// The time until a login of this user from this address is allowed; zero if it is allowed now.
    fn wait(&self, now: Instant, address: IpAddr, user: &[u8], password: &[u8]) -> Duration {
        let [of_password, of_user, guesses, repetitions] = self.counters(address, user, password);
        // Every login waits for new guesses. Otherwise a password that has failed once could be guessed at any speed.
        let counters = [of_password, of_user, guesses].into_iter();
        let counters = counters.chain(self.has_failed_recently(now, of_password).then_some(repetitions));
        counters.map(|(key, _)| self.wait_for(now, key)).max().unwrap_or_default()
    }

    /// Returns true if only the wrong passwords of others at its address stand against a login. It should wait instead
    /// of being refused, because Go's client ends its watches after a refusal.
    fn is_bystander(&self, now: Instant, address: IpAddr, user: &[u8], password: &[u8]) -> bool {
        let [of_password, (of_user, _), ..] = self.counters(address, user, password);
        user.len() + password.len() <= WAITING_BYTES_MAX
            && !self.has_failed_recently(now, of_password)
            && self.wait_for(now, of_user).is_zero()
    }

    fn wait_for(&self, now: Instant, key: u64) -> Duration {
        self.failures.get(&key).map_or(Duration::ZERO, |(_, allowed)| allowed.saturating_duration_since(now))
    }

    /// Records a failed login. Logins that were already running when the limit was reached count too: each limiter
    /// holds two bursts, and the second one is this debt.
    pub fn failed(&mut self, now: Instant, address: IpAddr, user: &[u8], password: &[u8]) {
        self.clock.0.advance(now.saturating_duration_since(self.clock.1));
        self.clock.1 = self.clock.1.max(now);
        let [of_password, of_user, guesses, repetitions] = self.counters(address, user, password);
        let counters = match self.has_failed_recently(now, of_password) {
            true => &[of_password, repetitions][..],
            false => &[of_password, of_user, guesses],
        };
        for &(key, rate) in counters {
            let burst = rate * BURST_SECONDS;
            let [rate, capacity] = [rate, 2 * burst].map(|count| NonZeroU32::new(count).unwrap_or(NonZeroU32::MIN));
            let quota = Quota::per_second(rate).allow_burst(capacity);
            let new = || Arc::new(RateLimiter::direct_with_clock(quota, self.clock.0.clone()).with_middleware());
            let limiter = self.failures.get(&key).map_or_else(new, |(limiter, _)| limiter);
            let left = limiter.check().map_or(0, |state| state.remaining_burst_capacity());
            self.failures.insert(key, (limiter, now + quota.replenish_interval() * (burst + 1).saturating_sub(left)));
        }
    }

    /// The keys under which this login can count, each with its failures per second.
    fn counters(&self, address: IpAddr, user: &[u8], password: &[u8]) -> [(u64, u32); 4] {
        [
            (FailureScope::Password { user, password }, OF_USER),
            (FailureScope::User(user), OF_USER),
            (FailureScope::Guesses, OF_ADDRESS),
            (FailureScope::Repetitions, OF_ADDRESS),
        ]
        .map(|(scope, rate)| (self.hasher.hash_one((host_address(address), scope)), rate * self.clients))
    }

    fn has_failed_recently(&self, now: Instant, (key, _): (u64, u32)) -> bool {
        self.failures.get(&key).is_some_and(|(_, allowed)| now < allowed + REPEATED_WITHIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::start;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const ELSEWHERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

    /// Counts the guesses that pass when a client tries 100 times a second for this duration.
    fn guesses(
        guesses: &mut FailedLoginLimiter,
        from: Instant,
        seconds: u32,
        mut who: impl FnMut(u32) -> (IpAddr, String),
    ) -> u32 {
        let mut passed = 0;
        for attempt in 0..seconds * 100 {
            let (now, (address, user)) = (from + Duration::from_millis(10) * attempt, who(attempt));
            if guesses.wait(now, address, user.as_bytes(), &attempt.to_be_bytes()).is_zero() {
                guesses.failed(now, address, user.as_bytes(), &attempt.to_be_bytes());
                passed += 1;
            }
        }
        passed
    }

    #[test]
    fn guesses_are_limited_to_one_a_second_for_each_user_and_address() {
        let (begin, mut table) = (start(), FailedLoginLimiter::new(RandomState::new(), start(), 1));
        let passed = guesses(&mut table, begin, 60, |_| (HERE, "root".into()));
        assert!((68..=70).contains(&passed), "{passed}");
        let now = begin + Duration::from_secs(60);
        assert!(!table.wait(now, HERE, b"root", b"right").is_zero());
        assert!(
            table.wait(now, ELSEWHERE, b"root", b"right").is_zero()
                && table.wait(now, HERE, b"alice", b"right").is_zero()
        );
        assert!(table.wait(now + Duration::from_secs(1), HERE, b"root", b"right").is_zero());
    }

    #[test]
    fn a_stale_password_is_slowed_down_and_locks_nobody_out() {
        let mut table = FailedLoginLimiter::new(RandomState::new(), start(), 1);
        let mut passed = 0;
        for now in (0..6_000).map(|attempt| start() + Duration::from_millis(10) * attempt) {
            if table.wait(now, HERE, b"root", b"stale").is_zero() {
                table.failed(now, HERE, b"root", b"stale");
                passed += 1;
            }
            assert!(table.wait(now, HERE, b"root", b"right").is_zero());
        }
        assert!((68..=71).contains(&passed), "{passed}");
    }

    #[test]
    fn stale_passwords_of_many_users_are_limited_together_and_lock_nobody_out() {
        let mut table = FailedLoginLimiter::new(RandomState::new(), start(), 1);
        let mut passed = 0;
        for attempt in 0..6_000 {
            let (now, user) = (start() + Duration::from_millis(10) * attempt, (attempt % 20).to_be_bytes());
            if table.wait(now, HERE, &user, b"stale").is_zero() {
                table.failed(now, HERE, &user, b"stale");
                passed += 1;
            }
            assert!(table.wait(now, HERE, &user, b"right").is_zero(), "attempt {attempt}");
        }
        assert!((360..=370).contains(&passed), "{passed}");
    }

    #[test]
    fn a_password_that_has_failed_once_waits_like_the_guesses_around_it() {
        let (now, mut table) = (start(), FailedLoginLimiter::new(RandomState::new(), start(), 1));
        table.failed(now, HERE, b"root", b"not set yet");
        (0..10).for_each(|n: u32| table.failed(now, HERE, b"root", &n.to_be_bytes()));
        let [known, new] = [&b"not set yet"[..], b"new"].map(|password| table.wait(now, HERE, b"root", password));
        assert!(known == new && !new.is_zero(), "{known:?}, {new:?}");
    }

    #[test]
    fn a_password_that_failed_a_minute_ago_does_not_wait_behind_stale_ones() {
        let mut table = FailedLoginLimiter::new(RandomState::new(), start(), 1);
        table.failed(start(), HERE, b"root", b"not set yet");
        let is_allowed = [30, 61].map(|seconds| {
            let now = start() + Duration::from_secs(seconds);
            (0..100).for_each(|n: u32| table.failed(now, HERE, &(n % 20).to_be_bytes(), b"stale"));
            table.wait(now, HERE, b"root", b"not set yet").is_zero()
        });
        assert_eq!(is_allowed, [false, true]);
    }

    #[test]
    fn guesses_across_users_are_limited_too() {
        let (begin, mut table) = (start(), FailedLoginLimiter::new(RandomState::new(), start(), 1));
        let passed = guesses(&mut table, begin, 60, |attempt| (HERE, format!("user-{attempt}")));
        assert!((345..=350).contains(&passed), "{passed}");
        assert!(table.wait(begin + Duration::from_secs(60), ELSEWHERE, b"user-1", b"right").is_zero());
    }

    #[test]
    fn concurrent_failures_leave_at_most_one_burst_of_debt() {
        let (now, mut table) = (start(), FailedLoginLimiter::new(RandomState::new(), start(), 1));
        (0..1_000).for_each(|n: u32| table.failed(now, HERE, b"root", &n.to_be_bytes()));
        assert_eq!(table.wait(now, HERE, b"root", b"right"), Duration::from_secs(11));
    }

    #[test]
    fn addresses_of_one_ipv6_network_share_a_limit() {
        let (now, mut table) = (start(), FailedLoginLimiter::new(RandomState::new(), start(), 1));
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        (0..10).for_each(|n: u32| table.failed(now, address(&format!("2001:db8::{n}")), b"root", &n.to_be_bytes()));
        assert!(!table.wait(now, address("2001:db8::ffff"), b"root", b"right").is_zero());
        assert!(table.wait(now, address("2001:db8:0:1::1"), b"root", b"right").is_zero());
        (0..10).for_each(|n: u32| table.failed(now, HERE, b"root", &n.to_be_bytes()));
        assert!(!table.wait(now, address("::ffff:192.0.2.1"), b"root", b"right").is_zero());
    }
}
