//! Splits the URLs in policy and in queries into their parts (RFC 3986 §3).
//!
//! Nothing is normalized or repaired, because these URLs are stored and compared as written. Hosts
//! follow the strict rules of requests, so a spelling that an HTTP client could read as another
//! host, such as `127.1` or one with a user name, has no host here.

use std::borrow::Cow;
use std::num::NonZeroU16;

use crate::path::{HostError, host_and_port};

/// The parts of `SCHEME://AUTHORITY/PATH?QUERY#FRAGMENT`, as written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UrlParts<'a> {
    /// The scheme, in its original case.
    pub scheme: &'a str,
    /// The host and the port.
    pub authority: &'a str,
    /// The path and the query. It is empty, or starts with `/` or `?`.
    pub target: &'a str,
    /// What follows `#`.
    pub fragment: Option<&'a str>,
}

impl<'a> UrlParts<'a> {
    /// Splits `text`. Returns `None` if it has no `://`.
    pub fn split(text: &'a str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://")?;
        let (rest, fragment) = match rest.split_once('#') {
            Some((rest, fragment)) => (rest, Some(fragment)),
            None => (rest, None),
        };
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        Some(Self { scheme, authority, target, fragment })
    }

    /// Returns the canonical host, and the port if there is one.
    ///
    /// # Errors
    /// Returns `HostError` if the authority is anything but a valid host and port.
    pub fn host_and_port(&self) -> Result<(Cow<'a, str>, Option<NonZeroU16>), HostError> {
        host_and_port(self.authority)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_kept_as_written() {
        let cases = [
            ("https://a.example", ("https", "a.example", "", None)),
            ("HTTP://A.example:80/B?c#d#e", ("HTTP", "A.example:80", "/B?c", Some("d#e"))),
            ("https://[::1]:1?to=http://b/", ("https", "[::1]:1", "?to=http://b/", None)),
            ("https://a#@b/c", ("https", "a", "", Some("@b/c"))),
            ("://", ("", "", "", None)),
        ];
        for (text, (scheme, authority, target, fragment)) in cases {
            let want = UrlParts { scheme, authority, target, fragment };
            assert_eq!(UrlParts::split(text), Some(want), "{text}");
        }
        assert_eq!(UrlParts::split("https:/a.example"), None);
    }

    #[test]
    fn ambiguous_authority_has_no_host() {
        let host = |text| Some(UrlParts::split(text)?.host_and_port().ok()?.0);
        assert_eq!(host("https://A.Example.:8443/").as_deref(), Some("a.example"));
        for text in
            ["https://a@b/", "https://a\\b/", "https://127.1/", "https://%61/", "https:///a"]
        {
            assert_eq!(host(text), None, "{text}");
        }
    }
}
