//! How a connection by host name is recorded.
//!
//! A recording has only requests, so the host is stored as a path, and the kind of connection as a
//! method. Released agents and stored recordings have this format, which only this module knows.

use super::HostPattern;

/// The recorded method of a connection that fails unless policy names its host.
pub const REQUIRED_METHOD: &str = "CONNECT";
/// The recorded method of a connection that is passed through unless policy names its host.
pub const PASSED_METHOD: &str = "PASS";

/// A host that a caller has asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordedHost {
    /// The name and the port.
    pub host: HostPattern,
    /// Whether the connection is passed through if no service has the host.
    pub may_pass: bool,
}

impl RecordedHost {
    /// Creates a value.
    pub fn new(host: HostPattern, may_pass: bool) -> Self {
        Self { host, may_pass }
    }

    /// Returns the method to record.
    pub fn method(&self) -> &'static str {
        if self.may_pass { PASSED_METHOD } else { REQUIRED_METHOD }
    }

    /// Returns the path to record.
    pub fn path(&self) -> String {
        format!("/{}", self.host)
    }

    /// The inverse of `method` and `path`.
    pub(crate) fn decode(method: &str, path: &str) -> Option<Self> {
        let host: HostPattern = path.strip_prefix('/')?.parse().ok()?;
        (!host.is_wildcard()).then(|| Self::new(host, method == PASSED_METHOD))
    }
}
