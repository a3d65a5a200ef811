//! Seals the key-encryption key with a passphrase, so that a copy of the file alone is useless.
//!
//! The file is one line: `mesh-kek-1 argon2id M T P SALT NONCE SEALED`, with the costs in decimal
//! and the rest in hex. Each server has its own salt, but the key inside is the same on all of
//! them.

use std::ffi::OsStr;
use std::path::Path;

use argon2::{Algorithm, Argon2, Params, Version};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::rand;
use zeroize::Zeroizing;

use super::file::{self, SecretFileKind};
use super::{Kek, KekError};

/// The maximum length of a passphrase in bytes.
pub(super) const PASSPHRASE_BYTES_MAX: usize = 1024;
/// The maximum memory (1 GiB, in KiB) and passes (64) that a file may demand for key derivation.
const KDF_MEMORY_KIB_MAX: u32 = 1 << 20;
const KDF_PASSES_MAX: u32 = 64;

/// The passphrase of a sealed key-encryption key. It is zeroized on drop and can be neither printed
/// nor serialized.
pub struct Passphrase(Zeroizing<Vec<u8>>);

/// The Argon2 cost parameters, as stored in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cost {
    memory_kib: u32,
    passes: u32,
    lanes: u32,
}

impl Passphrase {
    /// Reads the passphrase from the file at `path`, which only its owner may access. A trailing
    /// newline is removed.
    ///
    /// # Errors
    /// `KekError` if the file is missing or unsafe, or the passphrase is too short or too long.
    pub fn load(path: &Path) -> Result<Self, KekError> {
        Self::new(file::read(path, SecretFileKind::File, PASSPHRASE_BYTES_MAX)?)
            .ok_or_else(|| KekError::Passphrase { path: path.to_owned() })
    }

    /// Reads the passphrase from the systemd credential `kek-passphrase` in `directory`.
    ///
    /// # Errors
    /// The errors of `Passphrase::load`, or `KekError::NoCredentials`.
    pub fn load_credential(directory: Option<&OsStr>) -> Result<Self, KekError> {
        let path = file::credential(directory, CREDENTIAL)?;
        Self::new(file::read(&path, SecretFileKind::Credential, PASSPHRASE_BYTES_MAX)?)
            .ok_or(KekError::Passphrase { path })
    }

    /// Returns `None` unless the length is between 12 and `PASSPHRASE_BYTES_MAX` bytes.
    fn new(mut text: Zeroizing<Vec<u8>>) -> Option<Self> {
        if text.last() == Some(&b'\n') {
            text.pop();
        }
        (12..=PASSPHRASE_BYTES_MAX).contains(&text.len()).then_some(Self(text))
    }
}

impl Kek {
    /// Seals this key with `passphrase` and returns the line to store in the file.
    ///
    /// # Errors
    /// `KekError::Random` if the system provides no randomness.
    pub(super) fn seal_with(&self, passphrase: &Passphrase) -> Result<String, KekError> {
        self.seal_with_cost(passphrase, COST)
    }

    fn seal_with_cost(&self, passphrase: &Passphrase, cost: Cost) -> Result<String, KekError> {
        let (mut salt, mut nonce) = ([0; SALT_LEN], [0; NONCE_LEN]);
        rand::fill(&mut salt)
            .and_then(|()| rand::fill(&mut nonce))
            .map_err(|_| KekError::Random)?;
        let head = head(cost, &salt);
        let mut body = Zeroizing::new(Vec::with_capacity(Self::LEN + TAG_LEN));
        body.extend_from_slice(self.bytes());
        cipher(passphrase, cost, &salt)
            .and_then(|cipher| {
                let nonce = Nonce::assume_unique_for_key(nonce);
                let aad = Aad::from(head.as_bytes());
                cipher.seal_in_place_append_tag(nonce, aad, &mut *body).ok()
            })
            .ok_or(KekError::Random)?;
        Ok(format!("{head} {} {}\n", hex::encode(nonce), hex::encode(&*body)))
    }

    /// Unseals the line `text`. Returns `None` if it is malformed or the passphrase is wrong.
    pub(super) fn unseal_with(text: &str, passphrase: &Passphrase) -> Option<Self> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let [FORMAT_ID, "argon2id", memory, passes, lanes, salt, nonce, sealed] = words[..] else {
            return None;
        };
        let number = |text: &str| text.parse::<u32>().ok();
        let cost = Cost {
            memory_kib: number(memory).filter(|memory| *memory <= KDF_MEMORY_KIB_MAX)?,
            passes: number(passes).filter(|passes| *passes <= KDF_PASSES_MAX)?,
            lanes: number(lanes)?,
        };
        let (mut salt_bytes, mut nonce_bytes) = ([0; SALT_LEN], [0; NONCE_LEN]);
        hex::decode_to_slice(salt, &mut salt_bytes).ok()?;
        hex::decode_to_slice(nonce, &mut nonce_bytes).ok()?;
        let mut body = Zeroizing::new(hex::decode(sealed).ok()?);
        let cipher = cipher(passphrase, cost, &salt_bytes)?;
        let nonce = Nonce::assume_unique_for_key(nonce_bytes);
        let head = head(cost, &salt_bytes);
        let plain = cipher.open_in_place(nonce, Aad::from(head.as_bytes()), &mut body).ok()?;
        Self::from_bytes(plain)
    }
}

/// Returns whether `text` is a passphrase-sealed key rather than an unsealed one.
pub(super) fn is_sealed(text: &[u8]) -> bool {
    text.starts_with(FORMAT_ID.as_bytes())
}

fn head(cost: Cost, salt: &[u8]) -> String {
    let Cost { memory_kib, passes, lanes } = cost;
    format!("{FORMAT_ID} argon2id {memory_kib} {passes} {lanes} {}", hex::encode(salt))
}

fn cipher(passphrase: &Passphrase, cost: Cost, salt: &[u8]) -> Option<LessSafeKey> {
    let params = Params::new(cost.memory_kib, cost.passes, cost.lanes, Some(Kek::LEN)).ok()?;
    let mut key = Zeroizing::new([0; Kek::LEN]);
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(&passphrase.0, salt, &mut *key)
        .ok()?;
    Some(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &*key).ok()?))
}

/// The format identifier. Any change to the format needs a new one.
const FORMAT_ID: &str = "mesh-kek-1";
/// RFC 9106 §4, the second recommendation: 64 MiB and three passes.
const COST: Cost = Cost { memory_kib: 64 << 10, passes: 3, lanes: 4 };
const SALT_LEN: usize = 16;
const NONCE_LEN: usize = 12;
const TAG_LEN: usize = 16;
/// The name of the systemd credential.
const CREDENTIAL: &str = "kek-passphrase";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    fn passphrase(text: &str) -> Passphrase {
        Passphrase::new(Zeroizing::new(text.as_bytes().to_vec())).unwrap()
    }

    const CHEAP: Cost = Cost { memory_kib: 64, passes: 1, lanes: 1 };

    #[test]
    fn sealed_key_opens_only_with_its_passphrase() {
        let (kek, good) = (Kek::generate().unwrap(), passphrase("correct horse battery"));
        let line = kek.seal_with_cost(&good, CHEAP).unwrap();
        assert_eq!(Kek::unseal_with(&line, &good).unwrap().bytes(), kek.bytes());
        assert!(Kek::unseal_with(&line, &passphrase("correct horse batterz")).is_none());
        assert!(!line.contains(&hex::encode(kek.bytes())) && is_sealed(line.as_bytes()));
        assert_ne!(line, kek.seal_with_cost(&good, CHEAP).unwrap(), "a fresh salt each time");
        // Neither the costs nor any other field can be modified.
        for (from, to) in
            [(" 64 1 1 ", " 65 1 1 "), (" 64 1 1 ", " 64 2 1 "), ("argon2id", "argon2i")]
        {
            assert!(Kek::unseal_with(&line.replace(from, to), &good).is_none(), "{to}");
        }
        let hex_at: Vec<usize> = (0..line.len()).filter(|at| *at > 30).collect();
        for at in hex_at {
            let mut changed = line.clone().into_bytes();
            changed[at] = if changed[at] == b'0' { b'1' } else { b'0' };
            let changed = String::from_utf8(changed).unwrap();
            let same = changed.trim_end() == line.trim_end() || changed.ends_with('0');
            assert!(same || Kek::unseal_with(&changed, &good).is_none(), "byte {at}");
        }
    }

    #[test]
    fn excessive_kdf_costs_are_rejected() {
        let good = passphrase("correct horse battery");
        let line = Kek::generate().unwrap().seal_with_cost(&good, CHEAP).unwrap();
        for costs in [" 4294967295 1 1 ", " 64 4294967295 1 ", " 64 0 1 ", " 64 1 0 ", " -1 1 1 "] {
            assert!(Kek::unseal_with(&line.replace(" 64 1 1 ", costs), &good).is_none(), "{costs}");
        }
    }

    #[test]
    fn passphrase_length_is_checked_without_trailing_newline() {
        let new = |text: &str| Passphrase::new(Zeroizing::new(text.as_bytes().to_vec()));
        assert_eq!(&**new("twelve bytes\n").unwrap().0, b"twelve bytes");
        assert!(new("eleven byte\n").is_none() && new("").is_none());
        assert!(new(&"x".repeat(PASSPHRASE_BYTES_MAX + 1)).is_none());
    }
}
