//! `[external.NAME]`: the addresses of a service outside the mesh. As for any other service,
//! `[service.NAME]` configures how it is called and `[[allow.NAME]]` who may call it.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Origin;
use crate::name::ServiceName;
use crate::path::host_and_port;

/// An external host and port, such as `api.example.com:443`, `192.0.2.7:25` or `[::1]:80`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline, with = "String"))]
pub struct ExternalHost {
    name: String,
    port: u16,
}

/// The error for an invalid external host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "host is {found:?}, expected a name or address and a port such as \"api.example.com:443\"{why}"
)]
pub struct InvalidExternalHost {
    found: String,
    why: String,
}

impl ExternalHost {
    /// Returns the name or address. An IPv6 address is returned without brackets.
    pub fn name(&self) -> &str {
        self.name.trim_start_matches('[').trim_end_matches(']')
    }

    /// The port.
    pub fn port(&self) -> u16 {
        self.port
    }
}

impl FromStr for ExternalHost {
    type Err = InvalidExternalHost;

    fn from_str(text: &str) -> Result<Self, InvalidExternalHost> {
        let invalid = |error: String| InvalidExternalHost { found: text.to_owned(), why: error };
        let (name, port) = host_and_port(text).map_err(|error| invalid(format!(" ({error})")))?;
        if name.contains('_') {
            // Requests may name such a host, but older servers would fail to decode it from the log
            // and halt.
            return Err(invalid(" (host names cannot contain '_')".to_owned()));
        }
        let port = port.ok_or_else(|| invalid(String::new()))?;
        Ok(Self { name: name.into_owned(), port: port.get() })
    }
}

impl fmt::Display for ExternalHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.name, self.port)
    }
}

impl TryFrom<String> for ExternalHost {
    type Error = InvalidExternalHost;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<ExternalHost> for String {
    fn from(host: ExternalHost) -> Self {
        host.to_string()
    }
}

/// The TLS settings for an external host. Its certificate is always verified.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "OutsideTls"))]
pub struct ExternalTls {
    /// The name that the certificate must have. `None` uses the host name.
    pub name: Option<String>,
    /// A file of CA certificates on the calling host. `None` uses the file from the agent's
    /// settings.
    pub ca: Option<String>,
}

/// An external service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct External {
    /// Its name in the mesh.
    pub service: ServiceName,
    /// The hosts, any of which may be used. Never empty.
    pub hosts: Vec<ExternalHost>,
    /// The TLS settings. `None` means plaintext.
    pub tls: Option<ExternalTls>,
    /// Where it is defined.
    pub origin: Origin,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    #[test]
    fn external_hosts_need_name_and_port() {
        for (text, name, port) in [
            ("api.example.com:443", "api.example.com", 443),
            ("192.0.2.7:25", "192.0.2.7", 25),
            ("[2001:db8::1]:80", "2001:db8::1", 80),
        ] {
            let host: ExternalHost = text.parse().unwrap();
            assert_eq!((host.name(), host.port(), host.to_string().as_str()), (name, port, text));
        }
        for text in [
            "",
            "api.example.com",
            "api.example.com:0",
            ":443",
            "a b:1",
            "https://a:443",
            "::1:80",
            "a_b.example:443",
        ] {
            assert!(text.parse::<ExternalHost>().is_err(), "{text}");
        }
    }
}
