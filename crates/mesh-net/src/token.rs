//! The text form of tokens: `mesh1.<kind>.<id>.<secret>.<ca>`, where the last two parts are 64 hex
//! digits each.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use mesh_core::catalog::KeyHash;
use mesh_core::name::{InvalidName, TokenId};
use zeroize::{Zeroize, Zeroizing};

use crate::files::{self, FileError};
use crate::hash;
pub use crate::limits::token::TOKEN_BYTES_MAX;

/// The path where `mesh join` writes the join token for the agent.
pub const JOIN_TOKEN_FILE: &str = "/etc/mesh/join.token";

/// A token's purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenKind {
    /// Enrolls a node: `j`.
    JoinNode,
    /// Adds a server: `s`.
    JoinServer,
    /// Authenticates to the API: `a`.
    Api,
}

impl TokenKind {
    fn letter(self) -> &'static str {
        match self {
            Self::JoinNode => "j",
            Self::JoinServer => "s",
            Self::Api => "a",
        }
    }
}

/// A token: its public ID, its secret, and the CA to trust when using it. The secret is zeroized on
/// drop.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// Its purpose.
    pub kind: TokenKind,
    /// Its public identifier.
    pub id: TokenId,
    /// The secret that proves possession.
    pub secret: [u8; 32],
    /// SHA-256 of the root certificate (DER) that the servers chain to.
    pub ca: [u8; 32],
}

/// An error parsing a token. It never includes the input, which may still be a secret.
#[derive(Debug, thiserror::Error)]
pub enum InvalidToken {
    /// The token does not have five parts.
    #[error(
        "it is incomplete or not a mesh token: expected the whole line that `mesh token create` prints, which begins with \"mesh1.\" and has 5 parts separated by '.', not {0}"
    )]
    Parts(usize),
    /// The prefix is not `mesh1`.
    #[error("token does not begin with \"mesh1.\"")]
    Version,
    /// The kind letter is unknown.
    #[error("token kind is unknown, expected j (node), s (server) or a (API)")]
    Kind,
    /// The ID is not a valid name.
    #[error("token id is invalid")]
    Id(#[source] InvalidName),
    /// A part is not 64 hex digits.
    #[error("token {0} is not 64 lower-case hex digits")]
    Hex(&'static str),
}

impl JoinToken {
    /// Returns the full token, including its secret, for handing to its owner.
    pub fn to_text(&self) -> Zeroizing<String> {
        let secret = Zeroizing::new(hex::encode(self.secret));
        let (kind, ca) = (self.kind.letter(), hex::encode(self.ca));
        Zeroizing::new(format!("mesh1.{kind}.{}.{}.{ca}", self.id, secret.as_str()))
    }

    /// Returns the secret as hex, as sent during enrollment.
    pub fn secret_hex(&self) -> Zeroizing<String> {
        Zeroizing::new(hex::encode(self.secret))
    }

    /// Returns the SHA-256 of the secret, which is all that servers store of it.
    pub fn secret_hash(&self) -> KeyHash {
        hash::key_hash(&self.secret)
    }
}

impl FromStr for JoinToken {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let parts: Vec<&str> = text.split('.').take(6).collect();
        let [version, kind, id, secret, ca] = parts[..] else {
            return Err(InvalidToken::Parts(parts.len()));
        };
        if version != "mesh1" {
            return Err(InvalidToken::Version);
        }
        let kind = [TokenKind::JoinNode, TokenKind::JoinServer, TokenKind::Api]
            .into_iter()
            .find(|known| known.letter() == kind)
            .ok_or(InvalidToken::Kind)?;
        let id = id.parse().map_err(InvalidToken::Id)?;
        let digits = |what, text: &str| {
            text.parse().map(|hash: KeyHash| hash.0).map_err(|_| InvalidToken::Hex(what))
        };
        Ok(Self { kind, id, secret: digits("secret", secret)?, ca: digits("CA hash", ca)? })
    }
}

impl Drop for JoinToken {
    fn drop(&mut self) {
        self.secret.zeroize();
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, ca) = (self.kind.letter(), hex::encode(self.ca));
        write!(f, "mesh1.{kind}.{}.[secret].{ca}", self.id)
    }
}

/// A string that is never printed and is zeroized on drop.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Zeroizing<String>);

impl Secret {
    /// Wraps `text`, without a byte order mark and surrounding whitespace.
    pub fn new(mut text: String) -> Self {
        let secret = Self(Zeroizing::new(text.trim_start_matches('\u{feff}').trim().to_owned()));
        text.zeroize();
        secret
    }

    /// Reads a secret from a file of at most `TOKEN_BYTES_MAX` bytes.
    ///
    /// # Errors
    /// Returns a `FileError` if the file is unreadable, too large or not UTF-8.
    pub fn from_file(path: &Path) -> Result<Self, FileError> {
        let bytes = files::read_bounded(path, TOKEN_BYTES_MAX)?;
        let damaged =
            || FileError::Damaged { path: path.to_owned(), what: "it is not valid UTF-8" };
        String::from_utf8(bytes).map(Self::new).map_err(|_| damaged())
    }

    /// Returns the secret. Pass it only to its intended recipient.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[secret]")
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    fn token() -> JoinToken {
        let id = "t-7".parse().unwrap();
        JoinToken { kind: TokenKind::JoinNode, id, secret: [0xab; 32], ca: [0x01; 32] }
    }

    #[test]
    fn tokens_round_trip_and_malformed_ones_are_rejected() {
        for kind in [TokenKind::JoinNode, TokenKind::JoinServer, TokenKind::Api] {
            let mut token = token();
            token.kind = kind;
            let again: JoinToken = token.to_text().parse().unwrap();
            assert_eq!(again, token);
        }
        let good = token().to_text();
        assert!(good.starts_with("mesh1.j.t-7.abab"), "{}", good.as_str());
        let bad = [
            "",
            "mesh1",
            &good[..good.len() - 1],
            &format!("{}.x", good.as_str()),
            &format!(" {}", good.as_str()),
            &good.replace("mesh1", "mesh2"),
            &good.replace(".j.", ".x."),
            &good.replace("t-7", "T7"),
            &good.replace("ab", "AB"),
            &good.replace("ab", "é"),
        ];
        for text in bad {
            assert!(text.parse::<JoinToken>().is_err(), "accepted {text:?}");
        }
    }

    #[test]
    fn secrets_are_not_printed() {
        let shown = format!("{:?} {:?}", token(), Secret::new(" hush\n".to_owned()));
        assert!(!shown.contains("abab") && !shown.contains("hush"), "{shown}");
        assert_eq!(Secret::new(" hush\n".to_owned()).reveal(), "hush");
        assert_eq!(Secret::new("\u{feff}hush\r\n".to_owned()).reveal(), "hush");
        let error = "mesh1.j.t.secret.ca".parse::<JoinToken>().unwrap_err().to_string();
        assert!(!error.contains("t.secret"), "{error}");
    }
}
