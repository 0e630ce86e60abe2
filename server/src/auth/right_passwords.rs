//! Remembers for a moment which passwords were right.
//!
//! Go's client logs in for each stream that it opens. If each login of a fleet that reconnects ran bcrypt, its leases
//! would expire in the queue.

use std::{sync::LazyLock, time::Duration};

use aws_lc_rs::{hmac, rand::SystemRandom};
use moka::sync::Cache;

/// How long a check is remembered. It is short, because a fingerprint is much quicker to crack than a bcrypt hash.
const KEPT_FOR: Duration = Duration::from_secs(60);
const KEPT_MAX: u64 = 10_000;

/// A keyed hash of a password together with the stored hash against which it is checked. So it ends with that hash.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Fingerprint([u8; 32]);

pub(super) struct RightPasswords {
    /// Made with the first login, because the generator takes memory that a member without auth need not spend.
    key: LazyLock<hmac::Key>,
    /// Has the time that each check took.
    checked: Cache<Fingerprint, Duration>,
}

impl RightPasswords {
    pub(super) fn new() -> RightPasswords {
        let generate = || hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).expect("there is randomness");
        RightPasswords {
            key: LazyLock::new(generate),
            checked: Cache::builder().max_capacity(KEPT_MAX).time_to_live(KEPT_FOR).build(),
        }
    }

    pub(super) fn fingerprint(&self, stored_hash: &[u8], password: &str) -> Fingerprint {
        let text = [&stored_hash.len().to_le_bytes(), stored_hash, password.as_bytes()].concat();
        Fingerprint(hmac::sign(&self.key, &text).as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// Returns how long the check of this password took, if it was right.
    pub(super) fn check_duration(&self, fingerprint: &Fingerprint) -> Option<Duration> {
        self.checked.get(fingerprint)
    }

    pub(super) fn insert(&self, fingerprint: Fingerprint, took: Duration) {
        self.checked.insert(fingerprint, took);
    }
}

impl std::fmt::Debug for RightPasswords {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RightPasswords").finish_non_exhaustive()
    }
}
