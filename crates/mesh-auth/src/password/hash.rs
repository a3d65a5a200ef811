//! The password hashes that `htpasswd` and `openssl passwd` write.

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use sha_crypt::{PasswordVerifier, ShaCrypt};

/// Each of these takes about a second.
pub(super) const BCRYPT_COST_MAX: u32 = 14;
const SHA_CRYPT_ROUNDS_MAX: u32 = 2_000_000;

#[derive(Clone, Copy, Debug)]
pub(super) enum HashScheme {
    Bcrypt,
    ShaCrypt,
    Md5Crypt,
    Sha1,
}

impl HashScheme {
    /// Returns the scheme of `hash`, if it is complete and not too slow.
    pub(super) fn of(hash: &str) -> Option<Self> {
        let is_at_most = |text: &str, max| text.parse::<u32>().is_ok_and(|number| number <= max);
        let is_sha2 = |sum: &str| matches!(sum.len(), 43 | 86);
        let is_salt = |byte: u8| byte.is_ascii_alphanumeric() || b"./+-".contains(&byte);
        match Vec::from_iter(hash.split('$'))[..] {
            ["", "2a" | "2b" | "2y", cost, sum] if sum.len() == 53 => {
                is_at_most(cost, BCRYPT_COST_MAX).then_some(Self::Bcrypt)
            }
            // The library rejects other salts.
            ["", "5" | "6", .., salt, _] if !salt.bytes().all(is_salt) => None,
            ["", "5" | "6", _, sum] if is_sha2(sum) => Some(Self::ShaCrypt),
            ["", "5" | "6", rounds, _, sum] if is_sha2(sum) => {
                is_at_most(rounds.strip_prefix("rounds=")?, SHA_CRYPT_ROUNDS_MAX)
                    .then_some(Self::ShaCrypt)
            }
            ["", "1" | "apr1", _, sum] if sum.len() == 22 => Some(Self::Md5Crypt),
            [only] if only.starts_with("{SHA}") && only.len() == 33 => Some(Self::Sha1),
            _ => None,
        }
    }

    pub(super) fn verify(self, password: &[u8], hash: &str) -> bool {
        let is_equal =
            |own: String| verify_slices_are_equal(own.as_bytes(), hash.as_bytes()).is_ok();
        match self {
            Self::Bcrypt => bcrypt::verify(password, hash).unwrap_or(false),
            Self::ShaCrypt => ShaCrypt::default().verify_password(password, hash).is_ok(),
            Self::Md5Crypt => md5_crypt(password, hash).is_some_and(is_equal),
            Self::Sha1 => {
                let sum = digest(&SHA1_FOR_LEGACY_USE_ONLY, password);
                is_equal(format!("{{SHA}}{}", STANDARD.encode(sum)))
            }
        }
    }
}

/// Hashes `password` with the variant and the salt of `hash`. `$apr1$` is the default of `htpasswd`.
fn md5_crypt(password: &[u8], hash: &str) -> Option<String> {
    const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    const ORDER: [&[usize]; 6] =
        [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];
    let (settings, _) = hash.rsplit_once('$')?;
    let salt = settings.rsplit_once('$')?.1.as_bytes();
    let mut input = [password, settings.as_bytes()].concat();
    input.extend(
        Md5::digest([password, salt, password].concat()).iter().cycle().take(password.len()),
    );
    let mut length = password.len();
    while length > 0 {
        input.push(if length & 1 == 1 { 0 } else { *password.first()? });
        length >>= 1;
    }
    let mut sum = Md5::digest(input);
    for round in 0..1000 {
        let (first, last) =
            if round % 2 == 1 { (password, &sum[..]) } else { (&sum[..], password) };
        let salt = if round % 3 > 0 { salt } else { &[] };
        let again = if round % 7 > 0 { password } else { &[] };
        sum = Md5::digest([first, salt, again, last].concat());
    }
    let mut text = format!("{settings}$");
    for group in ORDER {
        let bits = group.iter().fold(0, |bits, at| bits << 8 | usize::from(sum[*at]));
        text.extend((0..=group.len()).map(|digit| char::from(ALPHABET[bits >> (6 * digit) & 63])));
    }
    Some(text)
}
