//! The tokens that clients send instead of a password.

mod jwt;
mod simple;

use std::time::{Duration, Instant};

pub use jwt::{Jwt, JwtError, JwtOptions};
pub use simple::{SimpleTokens, TokenLookup, new_prefix};

/// The tokens of a member. All members of a cluster should use the same kind.
#[derive(Debug)]
pub enum Tokens {
    /// Random letters. Every running member remembers them.
    Simple(SimpleTokens),
    /// JSON web tokens with a signature, which members do not have to remember.
    Jwt(Box<Jwt>),
    /// No tokens: clients cannot log in, and users are identified by their certificates.
    None,
}

/// The kind of tokens that a member assigns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenKind {
    /// [`Tokens::Simple`]. A token expires when it was not used for this time.
    Simple(Duration),
    /// [`Tokens::Jwt`].
    Jwt(JwtOptions),
    /// [`Tokens::None`].
    None,
}

impl Tokens {
    /// Creates an empty table of tokens, or reads the keys for signed ones.
    pub fn open(kind: &TokenKind) -> Result<Tokens, JwtError> {
        Ok(match kind {
            TokenKind::Simple(ttl) => Tokens::Simple(SimpleTokens::new(*ttl)),
            TokenKind::Jwt(options) => Tokens::Jwt(Box::new(Jwt::open(options)?)),
            TokenKind::None => Tokens::None,
        })
    }

    /// Revokes the tokens of a user. A signed token cannot be revoked: it stays valid until it expires, or until users
    /// or roles change.
    pub fn revoke(&self, user: &str) {
        if let Tokens::Simple(tokens) = self {
            tokens.revoke(user);
        }
    }

    /// Revokes all simple tokens.
    pub fn clear(&self) {
        if let Tokens::Simple(tokens) = self {
            tokens.clear();
        }
    }

    /// Removes expired tokens.
    pub fn expire(&self, now: Instant) {
        if let Tokens::Simple(tokens) = self {
            tokens.expire(now);
        }
    }
}
