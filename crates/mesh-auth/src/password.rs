//! Verifies HTTP Basic credentials (RFC 7617) against an htpasswd file.
//!
//! Hashes are slow on purpose. A file computes one at a time, off the proxy's threads, and clients
//! take turns. A password that was right is not hashed again, so guessing delays only first logins.

mod hash;

use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{Digest, SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hash::HashScheme;
use hashbrown::HashMap;
use tokio::sync::Mutex;
use tokio::time::timeout;

/// The cost of some schemes grows with the password.
const CREDENTIAL_BYTES_MAX: usize = 1024;
const TURN_WAIT_MAX: Duration = Duration::from_secs(10);
const CLIENT_QUEUES: usize = 32;

/// The users of an htpasswd file. State kind: *derived*.
#[derive(Default)]
pub struct PasswordFile {
    entries: HashMap<String, Arc<PasswordEntry>>,
    /// The number of the first line that is neither an entry nor a comment.
    unusable_line: Option<usize>,
    client_queues: [Mutex<()>; CLIENT_QUEUES],
    hashing: Arc<Mutex<()>>,
}

/// One line of an htpasswd file.
pub struct PasswordEntry {
    user: String,
    hash: String,
    scheme: HashScheme,
    verified: OnceLock<Digest>,
}

/// Why a password was not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PasswordError {
    /// The user is unknown, or the password is wrong.
    Wrong,
    /// Too many other passwords are waiting.
    Busy,
}

impl PasswordFile {
    /// Reads the usable lines of `bytes`. As in nginx, a user's first line counts.
    pub fn parse(bytes: &[u8]) -> Self {
        let text = String::from_utf8_lossy(bytes);
        let mut file = Self::default();
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1..);
        for (line, number) in lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')) {
            match PasswordEntry::parse(line) {
                Some(entry) => {
                    file.entries.entry(entry.user.clone()).or_insert(Arc::new(entry));
                }
                None => file.unusable_line = file.unusable_line.or(Some(number)),
            }
        }
        file
    }

    /// Describes the first unusable line, without its content.
    pub fn problem(&self) -> Option<String> {
        let number = self.unusable_line?;
        Some(format!(
            "line {number} is not USER:HASH with bcrypt up to cost {}, SHA-crypt, MD5-crypt or \
             SHA-1: write it again with `htpasswd -B`",
            hash::BCRYPT_COST_MAX
        ))
    }

    /// Returns whether the file has the user of `entry`, with the same password.
    pub fn contains(&self, entry: &PasswordEntry) -> bool {
        self.entries.get(&entry.user).is_some_and(|own| own.hash == entry.hash)
    }

    /// Returns whether this `Authorization` header names one of its users.
    pub fn has_user_of(&self, header: &[u8]) -> bool {
        decode(header).is_some_and(|(user, _)| self.entries.contains_key(&user))
    }

    /// Returns the user whom the `Authorization` header of `client` authenticates.
    ///
    /// # Errors
    /// Fails unless the password is known to be right.
    pub async fn verify(
        &self, header: &[u8], client: IpAddr,
    ) -> Result<Arc<PasswordEntry>, PasswordError> {
        let (user, password) = decode(header).ok_or(PasswordError::Wrong)?;
        if let Some(entry) = self.verified(&user, &password) {
            return Ok(entry);
        }
        let network = match client {
            IpAddr::V4(address) => u128::from(address.to_bits()),
            IpAddr::V6(address) => address.to_bits() >> 64,
        };
        let queue = self.entries.hasher().hash_one(network) as usize % CLIENT_QUEUES;
        let turn = async {
            (self.client_queues[queue].lock().await, Arc::clone(&self.hashing).lock_owned().await)
        };
        let (_queue, hashing) =
            timeout(TURN_WAIT_MAX, turn).await.map_err(|_| PasswordError::Busy)?;
        if let Some(entry) = self.verified(&user, &password) {
            return Ok(entry);
        }
        // An unknown user takes as long as a known one.
        let entry = self.entries.get(&user).or(self.entries.values().next());
        let entry = Arc::clone(entry.ok_or(PasswordError::Wrong)?);
        let check = move || {
            let _hashing = hashing;
            let is_right = entry.scheme.verify(&password, &entry.hash) && entry.user == user;
            is_right.then(|| {
                entry.verified.get_or_init(|| entry.fingerprint(&password));
                entry
            })
        };
        tokio::task::spawn_blocking(check).await.ok().flatten().ok_or(PasswordError::Wrong)
    }

    fn verified(&self, user: &str, password: &[u8]) -> Option<Arc<PasswordEntry>> {
        let entry = self.entries.get(user)?;
        let known = entry.verified.get()?;
        verify_slices_are_equal(known.as_ref(), entry.fingerprint(password).as_ref()).ok()?;
        Some(Arc::clone(entry))
    }
}

impl PasswordEntry {
    /// Returns the user's name.
    pub fn user(&self) -> &str {
        &self.user
    }

    /// Parses `USER:HASH` or `USER:HASH:COMMENT`.
    fn parse(line: &str) -> Option<Self> {
        let mut parts = line.split(':').map(str::to_owned);
        let is_unreadable = |letter: char| letter.is_control() || letter == '\u{fffd}';
        let user = parts.next().filter(|user| !user.is_empty() && !user.contains(is_unreadable))?;
        let hash = parts.next()?;
        Some(Self { user, scheme: HashScheme::of(&hash)?, hash, verified: OnceLock::new() })
    }

    fn fingerprint(&self, password: &[u8]) -> Digest {
        digest(&SHA256, &[self.hash.as_bytes(), password].concat())
    }
}

/// Returns the user and the password in an `Authorization` header.
fn decode(header: &[u8]) -> Option<(String, Vec<u8>)> {
    let (scheme, encoded) = header.split_at_checked("basic ".len())?;
    if !scheme.eq_ignore_ascii_case(b"basic ") || encoded.len() > CREDENTIAL_BYTES_MAX {
        return None;
    }
    let decoded = STANDARD.decode(encoded.trim_ascii()).ok()?;
    let mut parts = decoded.splitn(2, |byte| *byte == b':');
    Some((str::from_utf8(parts.next()?).ok()?.to_owned(), parts.next()?.to_vec()))
}
