//! The admin token. A client that sends it is the operator, whatever its address.

use std::{
    fmt,
    hash::{BuildHasher as _, RandomState},
};

/// A secret that can be compared but is never shown.
#[derive(Clone)]
pub struct AdminToken {
    /// A hasher with a random key. It keeps the time of a comparison from revealing anything about the secret.
    hasher: RandomState,
    hashed: u64,
    len: usize,
    secret: Box<[u8]>,
}

impl AdminToken {
    /// Returns the secret in a text, without the white space around it. Lines are joined, because a header cannot have
    /// line breaks, and `openssl rand -base64` wraps its output.
    pub fn secret_in(text: &str) -> String {
        text.trim().replace(['\r', '\n'], "")
    }

    /// Reads the [secret in a text](AdminToken::secret_in). `None` if it is empty.
    pub fn new(text: &str) -> Option<AdminToken> {
        let secret = AdminToken::secret_in(text);
        let secret = secret.as_bytes();
        let hasher = RandomState::new();
        let hashed = hasher.hash_one(secret);
        (!secret.is_empty()).then(|| AdminToken { hasher, hashed, len: secret.len(), secret: secret.into() })
    }

    /// Returns true if `presented` is the secret.
    pub(crate) fn is(&self, presented: &[u8]) -> bool {
        // The bytes are compared only if the hashes are equal. A client cannot search for equal hashes, because it does
        // not know the hasher's key.
        presented.len() == self.len && self.hasher.hash_one(presented) == self.hashed && *presented == *self.secret
    }
}

impl fmt::Debug for AdminToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AdminToken")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_token_matches() {
        let token = AdminToken::new(" s3cret\n").unwrap();
        assert!(token.is(b"s3cret"));
        assert!(!token.is(b"s3creT") && !token.is(b"") && !token.is(b"s3cret "));
        assert!(AdminToken::new("s3\r\ncret\r\n").unwrap().is(b"s3cret"));
        assert!(AdminToken::new(" \n").is_none(), "nothing is no secret");
        assert!(!format!("{token:?}").contains("s3cret"));
    }
}
