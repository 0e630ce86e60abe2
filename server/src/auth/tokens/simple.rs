//! Tokens of random letters. They are assigned through the log, so every running member knows them.
//!
//! A member forgets them when it restarts, and clients log in again. Each member lets a token expire when it was not
//! used on that member for its TTL.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rand::RngExt as _;

/// Letters before the dot. They have 136 random bits; etcd's 16 letters have 91. etcd members accept any number of
/// letters.
const LETTERS: usize = 24;
/// The maximum number of remembered tokens.
const TOKENS_MAX: usize = 100_000;
/// The number of tokens that stay when the table is full. Finding them reads the whole table, so many go at once.
const TOKENS_KEPT: usize = 95_000;
/// The longest TTL: a century. People write the largest number for "never", which cannot be added to a time.
const TTL_MAX: Duration = Duration::from_hours(100 * 365 * 24);

/// The tokens that this member knows.
#[derive(Debug)]
pub struct SimpleTokens {
    ttl: Duration,
    table: Mutex<Table>,
}

/// The remembered tokens. While auth is enabled, every call looks one up. This takes 35 ns, and 190 ns in a cache of
/// `moka`. Such a cache also has a clock of its own, but here the caller passes the time.
///
/// Invariant: every token of `known` is in `due` once. `due` may also have tokens that no longer exist.
#[derive(Debug, Default)]
struct Table {
    known: HashMap<Arc<str>, Token>,
    /// The times at which to check if a token has expired, ascending.
    due: VecDeque<(Instant, Arc<str>)>,
    /// The users that have logged in. All tokens of a user share its name, which may be long.
    users: HashSet<Arc<str>>,
}

impl Table {
    fn forget_least_recently_used(&mut self) {
        let mut uses: Vec<_> = self.known.values().map(|token| (token.expiry, token.index)).collect();
        if let Some(surplus) = uses.len().checked_sub(TOKENS_KEPT) {
            let (_, &mut oldest_kept, _) = uses.select_nth_unstable(surplus);
            self.known.retain(|_, token| (token.expiry, token.index) >= oldest_kept);
        }
        self.due.retain(|(_, prefix)| self.known.contains_key(prefix));
    }
}

#[derive(Debug)]
struct Token {
    user: Arc<str>,
    /// The index of the entry that assigned the token.
    index: u64,
    expiry: Instant,
}

/// The result of looking up a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenLookup {
    /// The token belongs to this user.
    User(Arc<str>),
    /// The token is unknown. It may still be valid if the entry that assigns it is not applied here yet. That entry has
    /// this index or the next one.
    Nobody {
        /// The index in the token.
        index: u64,
    },
    /// The text does not have the form of a token.
    Malformed,
}

/// Generates the random part of a new token.
pub fn new_prefix() -> String {
    // This generator is cryptographically secure, and seeded by the operating system.
    let mut random = rand::rng();
    let letters: Vec<char> = ('a'..='z').chain('A'..='Z').collect();
    (0..LETTERS).map(|_| letters[random.random_range(0..letters.len())]).collect()
}

impl SimpleTokens {
    /// Creates a table for tokens that expire after `ttl` without use.
    pub fn new(ttl: Duration) -> SimpleTokens {
        SimpleTokens { ttl: ttl.min(TTL_MAX), table: Mutex::default() }
    }

    /// Records the token that the entry at `index` assigns to a user.
    pub fn assign(&self, user: &str, prefix: &str, index: u64, now: Instant) {
        // The prefix is empty if the proposing member uses another kind of tokens. An empty prefix must not become a
        // token, because it is easy to guess.
        if prefix.is_empty() {
            return;
        }
        let mut table = self.table.lock();
        if table.due.len() >= TOKENS_MAX {
            table.forget_least_recently_used();
        }
        let prefix: Arc<str> = prefix.into();
        let expiry = now + self.ttl;
        let user = table.users.get(user).cloned().unwrap_or_else(|| user.into());
        table.users.insert(Arc::clone(&user));
        let given = table.known.insert(Arc::clone(&prefix), Token { user, index, expiry });
        if given.is_none() {
            table.due.push_back((expiry, prefix));
        }
    }

    /// Looks up the user of a token, and extends the token's lifetime.
    pub fn find(&self, token: &str, now: Instant) -> TokenLookup {
        let Some((prefix, index)) = token.split_once('.') else { return TokenLookup::Malformed };
        let digits = index.bytes().all(|byte| byte.is_ascii_digit());
        let Some(index) = index.parse::<u64>().ok().filter(|_| digits) else { return TokenLookup::Malformed };
        match self.table.lock().known.get_mut(prefix) {
            // etcd before 3.5.3 writes the index of the entry that assigned the token; later releases write the index
            // before it.
            Some(known) if known.expiry > now && [Some(index), index.checked_add(1)].contains(&Some(known.index)) => {
                known.expiry = now + self.ttl;
                TokenLookup::User(Arc::clone(&known.user))
            }
            _ => TokenLookup::Nobody { index },
        }
    }

    /// Removes the tokens of a user.
    pub fn revoke(&self, user: &str) {
        let mut table = self.table.lock();
        if let Some(user) = table.users.take(user) {
            table.known.retain(|_, token| !Arc::ptr_eq(&token.user, &user));
        }
    }

    /// Removes all tokens.
    pub fn clear(&self) {
        *self.table.lock() = Table::default();
    }

    /// Removes expired tokens.
    pub fn expire(&self, now: Instant) {
        let Table { known, due, .. } = &mut *self.table.lock();
        while let Some((_, prefix)) = due.pop_front_if(|(at, _)| *at <= now) {
            match known.get(&prefix).map(|token| token.expiry) {
                Some(expiry) if expiry > now => due.push_back((expiry, prefix)),
                _ => drop(known.remove(&prefix)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const TTL: Duration = Duration::from_secs(300);

    fn start() -> Instant {
        Instant::now()
    }

    fn user(name: &str) -> TokenLookup {
        TokenLookup::User(name.into())
    }

    #[test]
    fn the_largest_ttl_does_not_overflow() {
        let (tokens, now) = (SimpleTokens::new(Duration::MAX), start());
        tokens.assign("alice", "abc", 7, now);
        assert_eq!(tokens.find("abc.7", now + TTL * 1_000_000), user("alice"));
    }

    #[test]
    fn the_tokens_of_a_user_share_its_name() {
        let (tokens, now) = (SimpleTokens::new(TTL), start());
        tokens.assign("alice", "abc", 7, now);
        tokens.assign("alice", "abd", 8, now);
        let found = [tokens.find("abc.7", now), tokens.find("abd.8", now)];
        assert_matches!(&found, [TokenLookup::User(a), TokenLookup::User(b)] if Arc::ptr_eq(a, b));
    }

    #[test]
    fn a_token_lasts_from_its_last_use() {
        let (tokens, now) = (SimpleTokens::new(TTL), start());
        tokens.assign("alice", "abc", 7, now);
        assert_eq!(tokens.find("abc.7", now + TTL / 2), user("alice"));
        tokens.expire(now + TTL);
        assert_eq!(tokens.find("abc.6", now + TTL * 5 / 4), user("alice"));
        assert_eq!(tokens.find("abc.7", now + TTL * 9 / 4), TokenLookup::Nobody { index: 7 });
        tokens.expire(now + TTL * 3);
        assert!(tokens.table.lock().known.is_empty() && tokens.table.lock().due.is_empty());
    }

    #[test]
    fn only_an_issued_token_is_valid() {
        let (tokens, now) = (SimpleTokens::new(TTL), start());
        tokens.assign("alice", "abc", 7, now);
        tokens.assign("eve", "", 8, now);
        for (token, found) in [
            ("abc.8", TokenLookup::Nobody { index: 8 }),
            ("abd.7", TokenLookup::Nobody { index: 7 }),
            (".8", TokenLookup::Nobody { index: 8 }),
            (".7", TokenLookup::Nobody { index: 7 }),
            ("abc", TokenLookup::Malformed),
            ("abc.", TokenLookup::Malformed),
            ("abc.+7", TokenLookup::Malformed),
            ("abc.7.7", TokenLookup::Malformed),
            ("abc.99999999999999999999", TokenLookup::Malformed),
            ("abc.18446744073709551615", TokenLookup::Nobody { index: u64::MAX }),
            ("", TokenLookup::Malformed),
        ] {
            assert_eq!(tokens.find(token, now), found, "{token:?}");
        }
    }

    #[test]
    fn all_tokens_of_a_user_are_invalidated_together() {
        let (tokens, now) = (SimpleTokens::new(TTL), start());
        for (name, prefix) in [("alice", "a"), ("bob", "b"), ("alice", "c")] {
            tokens.assign(name, prefix, 7, now);
        }
        tokens.revoke("alice");
        assert_eq!([tokens.find("a.7", now), tokens.find("c.7", now)], [const { TokenLookup::Nobody { index: 7 } }; 2]);
        assert_eq!(tokens.find("b.7", now), user("bob"));
        tokens.clear();
        assert_eq!(tokens.find("b.7", now), TokenLookup::Nobody { index: 7 });
    }

    #[test]
    fn a_flood_of_tokens_pushes_the_least_recently_used_out() {
        let (tokens, now) = (SimpleTokens::new(TTL), start());
        for n in 0..TOKENS_MAX as u64 + 10 {
            let now = now + Duration::from_micros(n);
            tokens.assign("alice", &format!("p{n}"), n, now);
            assert_eq!(tokens.find("p0.0", now), user("alice"), "the oldest token is in use");
        }
        assert_eq!(tokens.table.lock().known.len(), TOKENS_KEPT + 10);
        assert_eq!(tokens.find("p5000.5000", now), TokenLookup::Nobody { index: 5000 });
        assert_eq!(tokens.find("p5001.5001", now), user("alice"));
    }

    #[test]
    fn prefixes_are_letters_and_differ() {
        let (one, two) = (new_prefix(), new_prefix());
        assert!(one.len() == LETTERS && one.bytes().all(|byte| byte.is_ascii_alphabetic()) && one != two);
    }
}
