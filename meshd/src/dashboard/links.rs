//! The codes of one-time sign-in links.

use std::collections::VecDeque;
use std::sync::Mutex;

use aws_lc_rs::rand;
use mesh_core::time::UnixMillis;
use mesh_net::hash;
use mesh_sys::sync::Unpoisoned;

use crate::auth::tokens::NoRandomness;

const LINK_LIFETIME_MS: u64 = 10 * 60 * 1000;
/// The number of unused links. A new link beyond that replaces the oldest.
const LINKS_MAX: usize = 1_024;

/// The hash and expiry of each unused code, oldest first. State kind: *ephemeral*.
#[derive(Default)]
pub(super) struct LinkCodes(Mutex<VecDeque<([u8; 32], UnixMillis)>>);

impl LinkCodes {
    /// Returns a new code.
    pub(super) fn issue(&self, now: UnixMillis) -> Result<String, NoRandomness> {
        let mut random = [0; 32];
        rand::fill(&mut random).map_err(|_| NoRandomness)?;
        let code = hex::encode(random);
        let mut unused = self.0.lock().unpoisoned();
        if unused.len() >= LINKS_MAX {
            unused.pop_front();
        }
        unused.push_back((hash::sha256(code.as_bytes()), now.plus(LINK_LIFETIME_MS)));
        Ok(code)
    }

    /// Uses up `code`, and returns whether it was valid.
    pub(super) fn redeem(&self, code: &str, now: UnixMillis) -> bool {
        let presented = hash::sha256(code.as_bytes());
        let mut unused = self.0.lock().unpoisoned();
        let index = unused.iter().position(|(known, _)| hash::equal(known, &presented));
        index.and_then(|index| unused.remove(index)).is_some_and(|(_, expires_at)| now < expires_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_works_once_and_expires() {
        let (links, start) = (LinkCodes::default(), UnixMillis(1_000));
        let [first, second] = [(); 2].map(|()| links.issue(start).unwrap());
        assert!(!links.redeem("", start));
        assert!(links.redeem(&first, start.plus(LINK_LIFETIME_MS - 1)));
        assert!(!links.redeem(&first, start));
        assert!(!links.redeem(&second, start.plus(LINK_LIFETIME_MS)));
    }

    #[test]
    fn oldest_link_makes_room() {
        let (links, now) = (LinkCodes::default(), UnixMillis(1_000));
        let codes: Vec<String> = (0..=LINKS_MAX).map(|_| links.issue(now).unwrap()).collect();
        assert!(!links.redeem(&codes[0], now));
        assert!(links.redeem(&codes[1], now));
    }
}
