//! `basic_auth` of a site: which requests need a password.

use serde::{Deserialize, Serialize};

use super::{is_under_any, strip_segment_prefix};
use crate::name::SecretName;
use crate::path;

/// HTTP Basic authentication (RFC 7617).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BasicAuth {
    /// The gateway's secret that holds an htpasswd file.
    pub secret: SecretName,
    /// The realm of the challenge. It needs no escaping in a quoted string.
    pub realm: String,
    /// The path prefixes that need a password. Empty means all.
    pub paths: Vec<String>,
    /// The path prefixes among those that need none.
    pub public_paths: Vec<String>,
}

impl BasicAuth {
    /// Returns whether a request for `path`, as it was sent, needs a password. It does if any
    /// application could take it for a protected one.
    pub fn protects(&self, path: &str) -> bool {
        if is_under_any(&self.public_paths, path) {
            return false;
        }
        let is_covered = |reading: &String| {
            let lowercase = reading.to_ascii_lowercase();
            let mut prefixes = self.paths.iter().map(|prefix| prefix.to_ascii_lowercase());
            prefixes.any(|prefix| strip_segment_prefix(&prefix, &lowercase).is_some())
        };
        self.paths.is_empty() || path::readings(path).is_none_or(|all| all.iter().any(is_covered))
    }

    /// Returns whether these settings ask for the same passwords wherever `other` does.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let has_paths = !other.paths.is_empty()
            && other.paths.iter().all(|path| is_under_any(&self.paths, path));
        self.secret == other.secret
            && (self.paths.is_empty() || has_paths)
            && self.public_paths.iter().all(|path| is_under_any(&other.public_paths, path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_spelling_of_a_protected_path_is_public() {
        let settings = BasicAuth {
            secret: "users".parse().unwrap(),
            realm: String::new(),
            paths: vec!["/admin".to_owned()],
            public_paths: vec!["/admin/ping".to_owned()],
        };
        let protected = "/admin /admin/ /ADMIN/x /%61dmin //admin /x/../admin /admin/../x /admin;a \
                         /admin%2Fx /admin/ping/../x /admin/ping/%2e%2e/x /admin/pings * \
                         /x%2F..%2Fadmin /x/..;/admin /admin%5Cx /%2Fadmin /admin%252Fx /;a/admin";
        let public = "/ /admins /a%20b /admin/ping/1 /a%2Fb /x;y /a//b /a/https://b.test/admin";
        for (paths, expected) in [(protected, true), (public, false)] {
            for path in paths.split_whitespace() {
                assert_eq!(settings.protects(path), expected, "{path}");
            }
        }
    }
}
