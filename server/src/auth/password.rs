//! Checks and hashes passwords with bcrypt, and limits wrong guesses. bcrypt is slow on purpose, so it runs on threads
//! of its own.

use std::{
    hash::RandomState,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use base64::{
    Engine as _, alphabet,
    engine::{GeneralPurpose, GeneralPurposeConfig},
};
use bcrypt::Version;
use bytes::Bytes;
use forebay_policies::failed_logins::{BYSTANDERS_MAX, FailedLoginLimiter, WAITING_BYTES_MAX};
use forebay_proto::{authpb::User, escape::unescape};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{password_workers::PasswordWorkers, right_passwords::RightPasswords};
use crate::{clock::timed, raft::QueueError};

/// The bcrypt cost for passwords that an entry of etcd 3.4 has in plain text.
const ENTRY_COST: u32 = 10;
/// The factor by which the limits of [`FailedLoginLimiter`] are raised. An address may be that of a gateway, which
/// limits its own clients.
const CLIENTS: u32 = 5;
/// The maximum length of a password. bcrypt ignores all bytes after it.
const BYTES_MAX: usize = 72;

/// Base64 as Go decodes it: the padding must be correct, but unused bits are ignored.
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&alphabet::STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

/// The error for an entry whose password hash cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UndecodableHash;

/// The error for a password that is longer than bcrypt can process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("bcrypt: password length exceeds 72 bytes")]
pub struct TooLong;

/// Returns the hash in an entry. An entry of etcd before 3.5 has the password itself, and each member that applies it
/// computes a different hash.
pub fn of_entry(password: &str, hashed: &str) -> Result<Bytes, UndecodableHash> {
    if !password.is_empty() && hashed.is_empty() {
        // Releases of 3.4 differ in this, and the entry does not name its release.
        return hash(unescape(password.as_bytes()), ENTRY_COST).map(Bytes::from).map_err(|TooLong| {
            tracing::error!(
                "refused a password of more than 72 bytes in an entry of etcd 3.4; if that etcd has accepted it, the \
                 members now differ, so compare `etcdctl user list` on each, and see docs/RELEASES.md"
            );
            UndecodableHash
        });
    }
    let lines: String = hashed.chars().filter(|char| !matches!(char, '\r' | '\n')).collect();
    BASE64.decode(lines).map(Bytes::from).map_err(|_| UndecodableHash)
}

/// Encodes a hash for an entry.
pub fn to_entry(hash: &str) -> String {
    BASE64.encode(hash)
}

/// Checks if a password is short enough for bcrypt. This is fast.
pub fn check_length(password: impl AsRef<[u8]>) -> Result<(), TooLong> {
    if password.as_ref().len() > BYTES_MAX { Err(TooLong) } else { Ok(()) }
}

/// Hashes a password in the same format as Go.
fn hash(password: impl AsRef<[u8]>, cost: u32) -> Result<String, TooLong> {
    check_length(&password)?;
    let parts = bcrypt::hash_with_result(password, cost).expect("the cost was checked and there is randomness");
    Ok(parts.format_for_version(Version::TwoA))
}

/// Returns true if this is the user's password. For an unknown user, this takes the same time.
fn verify(user: Option<&User>, password: &str, cost: u32) -> bool {
    let kept = user.and_then(|user| str::from_utf8(&user.password).ok());
    match kept {
        // If the stored value is not a bcrypt hash, no password matches.
        Some(hash) => bcrypt::verify(password, hash).unwrap_or(false),
        None => {
            let _ = bcrypt::hash_with_salt(password, cost, [0; 16]);
            false
        }
    }
}

/// Checks and hashes passwords on threads, and counts wrong guesses.
#[derive(Debug)]
pub struct Passwords {
    workers: PasswordWorkers,
    failed_logins: Arc<Mutex<FailedLoginLimiter>>,
    bystanders: Semaphore,
    right: Arc<RightPasswords>,
    cost: u32,
}

impl Passwords {
    /// Creates the service. `cost` is bcrypt's, 4 to 31. Each step doubles the time.
    pub fn new(cost: u32) -> Passwords {
        let failed_logins = FailedLoginLimiter::new(RandomState::new(), Instant::now(), CLIENTS);
        Passwords {
            workers: PasswordWorkers::default(),
            failed_logins: Arc::new(Mutex::new(failed_logins)),
            bystanders: Semaphore::new(BYSTANDERS_MAX),
            right: Arc::new(RightPasswords::new()),
            cost,
        }
    }

    /// Hashes a user's password. The length must have been checked.
    pub async fn hash(&self, user: &str, password: String) -> Result<String, QueueError> {
        let cost = self.cost;
        self.workers.run(user, move || hash(&password, cost).expect("the length was checked")).await
    }

    /// Fails if an address has tried too many wrong passwords for this user. This is fast.
    pub fn may_try(&self, address: IpAddr, name: &str, password: &str) -> Result<(), QueueError> {
        may_try(&self.failed_logins, address, shortened(name), shortened(password)).map(drop)
    }

    /// Returns true if this is the user's password. `user` is the record of `name`, if there is one.
    pub async fn verify(
        &self,
        address: IpAddr,
        name: &str,
        user: Option<User>,
        password: String,
    ) -> Result<bool, QueueError> {
        // A job stays in its queue after its client has gone, so it must be small.
        let is_small = name.len() + password.len() <= WAITING_BYTES_MAX;
        let (name, password) = (shortened(name), shortened(&password));
        loop {
            let wait = may_try(&self.failed_logins, address, name, password)?;
            if !wait.is_zero() {
                let _place =
                    self.bystanders.try_acquire().ok().filter(|_| is_small).ok_or(QueueError::TooManyRequests)?;
                tokio::time::sleep(wait).await;
            } else if let Some(is_right) = self.verify_in_turn(address, name, user.clone(), password).await? {
                return Ok(is_right);
            }
        }
    }

    /// Returns `None` if earlier attempts in the queue have used up the guesses in the meantime.
    async fn verify_in_turn(
        &self,
        address: IpAddr,
        name: &str,
        user: Option<User>,
        password: &str,
    ) -> Result<Option<bool>, QueueError> {
        let fingerprint = self.right.fingerprint(user.as_ref().map_or(&[], |user| &user.password), password);
        let (cost, failed_logins, right) = (self.cost, Arc::clone(&self.failed_logins), Arc::clone(&self.right));
        let (tried, password) = (name.to_owned(), password.to_owned());
        let work = move || {
            may_try(&failed_logins, address, &tried, &password).ok().filter(Duration::is_zero)?;
            // Only now have all earlier guesses counted. Before its turn, a right one would pass any number of them.
            if let Some(took) = right.check_duration(&fingerprint) {
                return Some((true, took));
            }
            let (is_right, took) = timed(|| verify(user.as_ref(), &password, cost));
            match is_right {
                true => right.insert(fingerprint, took),
                false => failed_logins.lock().failed(Instant::now(), address, tried.as_bytes(), password.as_bytes()),
            }
            Some((is_right, Duration::ZERO))
        };
        let Some((is_right, pause)) = self.workers.run(name, work).await? else { return Ok(None) };
        // With a quick answer, a client could give up each wrong guess before a gateway sees it fail.
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        Ok(Some(is_right))
    }
}

/// The beginning of a name or password, which is longer than the part that bcrypt reads.
fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(256)]
}

/// Returns how long a login must wait for the wrong passwords of others at its address. Fails for its own.
fn may_try(
    failed_logins: &Mutex<FailedLoginLimiter>,
    address: IpAddr,
    name: &str,
    password: &str,
) -> Result<Duration, QueueError> {
    let checked = failed_logins.lock().check(Instant::now(), address, name.as_bytes(), password.as_bytes());
    checked.map_err(|_| QueueError::TooManyRequests)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHEAP: u32 = 4;

    fn user(hash: &str) -> User {
        User { name: "u".into(), password: hash.to_owned().into(), ..Default::default() }
    }

    #[test]
    fn a_hash_of_go_is_verified_and_ours_has_its_form() {
        // This hash was created by etcd 3.7 for the password `toor`.
        let theirs = user("$2a$10$QsJVpWzCi.MXVHWMXWfaFO1OszUV1MTVA5oPFmo5k4ch1jIm1rgdW");
        assert!(verify(Some(&theirs), "toor", CHEAP) && !verify(Some(&theirs), "root", CHEAP));
        let ours = hash("toor", CHEAP).unwrap();
        assert!(ours.starts_with("$2a$04$") && verify(Some(&user(&ours)), "toor", CHEAP), "{ours}");
        assert!(!verify(None, "toor", CHEAP) && !verify(Some(&user("")), "", CHEAP));
    }

    #[test]
    fn a_password_too_long_for_bcrypt_is_refused_and_an_empty_one_is_not() {
        assert_eq!(hash("x".repeat(73), CHEAP), Err(TooLong));
        let longest = "x".repeat(72);
        let kept = user(&hash(&longest, CHEAP).unwrap());
        assert!(verify(Some(&kept), &longest, CHEAP) && !verify(Some(&kept), &longest[1..], CHEAP));
        assert!(verify(Some(&user(&hash("", CHEAP).unwrap())), "", CHEAP));
    }

    #[test]
    fn an_entry_has_a_hash_or_a_legacy_plaintext_password() {
        assert_eq!(of_entry("", &to_entry("a hash")), Ok("a hash".into()));
        assert_eq!(of_entry("ignored", "YWJj\nZA=="), Ok("abcd".into()));
        assert_eq!(of_entry("", ""), Ok(Bytes::new()));
        assert_eq!(of_entry("", "not base64"), Err(UndecodableHash));
        assert_eq!(of_entry("", "YWJj\tZA=="), Err(UndecodableHash));
        let hashed = of_entry("secret", "").unwrap();
        assert!(bcrypt::verify("secret", str::from_utf8(&hashed).unwrap()).unwrap());
        assert_eq!(of_entry(&"x".repeat(73), ""), Err(UndecodableHash));
        assert!(of_entry(&"\u{10fffc}".repeat(72), "").is_ok(), "each of these stands for one byte");
    }

    #[tokio::test]
    async fn concurrent_password_guesses_are_rate_limited() {
        let (here, elsewhere) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
        let passwords = Passwords::new(CHEAP);
        let kept = user(&hash("right", CHEAP).unwrap());
        let attempt = |at, password: &str| passwords.verify(at, "u", Some(kept.clone()), password.to_owned());
        let right = futures::future::join_all((0..100).map(|_| attempt(here, "right"))).await;
        assert!(right.iter().all(|answer| *answer == Ok(true)), "who knows the password may try at any rate");
        let began = Instant::now();
        let wrong = futures::future::join_all((0..100).map(|_| attempt(here, "wrong"))).await;
        let tried = wrong.iter().filter(|answer| **answer == Ok(false)).count();
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        // Fifty guesses at once, five more for each second, and one for each thread.
        let most = 50 + 5 * (began.elapsed().as_secs() as usize + 1) + threads;
        assert!((50..=most).contains(&tried), "{tried} guesses were tried, and not {most}");
        assert_eq!(attempt(elsewhere, "right").await, Ok(true));
    }

    #[tokio::test]
    async fn a_remembered_password_takes_its_time_and_its_turn_and_ends_with_its_hash() {
        let (here, passwords) = (IpAddr::from([192, 0, 2, 1]), Passwords::new(CHEAP));
        let [old, new] = ["old", "new"].map(|password| user(&hash(password, CHEAP).unwrap()));
        let attempt =
            |user: &User, password: &str| passwords.verify(here, "u", Some(user.clone()), password.to_owned());
        assert_eq!(attempt(&old, "old").await, Ok(true));
        assert!(passwords.right.check_duration(&passwords.right.fingerprint(&old.password, "old")).is_some());
        // bcrypt would refuse this one.
        let (pause, began) = (Duration::from_millis(50), Instant::now());
        passwords.right.insert(passwords.right.fingerprint(&old.password, "remembered"), pause);
        assert!(attempt(&old, "remembered").await == Ok(true) && began.elapsed() >= pause);
        assert_eq!([attempt(&old, "new").await, attempt(&new, "old").await], [Ok(false), Ok(false)]);
        // The guesses are used up while the right password waits for its turn.
        let (release, released) = std::sync::mpsc::channel::<()>();
        let released = Arc::new(Mutex::new(released));
        let hold = |_| {
            passwords.workers.run("u", {
                let released = Arc::clone(&released);
                move || released.lock().recv().is_err()
            })
        };
        let guess = async {
            (0..200_u8).for_each(|guess| passwords.failed_logins.lock().failed(Instant::now(), here, b"u", &[guess]));
            drop(release);
        };
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let (_, late, ()) =
            tokio::join!(biased; futures::future::join_all((0..threads).map(hold)), attempt(&old, "old"), guess);
        assert_eq!(late, Err(QueueError::TooManyRequests));
    }

    #[tokio::test]
    async fn a_login_waits_for_the_wrong_passwords_of_other_users() {
        let (here, passwords) = (IpAddr::from([192, 0, 2, 1]), Passwords::new(CHEAP));
        let kept = user(&hash("right", CHEAP).unwrap());
        let now = Instant::now();
        (0..260_u32).for_each(|other| passwords.failed_logins.lock().failed(now, here, &other.to_le_bytes(), b"stale"));
        assert_eq!(passwords.verify(here, "u", Some(kept), "right".to_owned()).await, Ok(true));
        assert!(now.elapsed() >= Duration::from_millis(400), "a guess would not have waited");
    }
}
