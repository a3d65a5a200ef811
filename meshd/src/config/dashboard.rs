//! The `[ui]` settings, which enable the dashboard's listener.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use mesh_net::settings::{Reader, Settings};

use super::ConfigError;

const REQUIRED: [&str; 4] = ["ui.listen", "ui.certificate", "ui.key", "ui.hosts"];

/// The settings of the dashboard's listener.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DashboardConfig {
    /// The listen address.
    pub listen: SocketAddr,
    /// The PEM file with the certificate chain.
    pub certificate: PathBuf,
    /// The PEM file with the private key.
    pub key: PathBuf,
    /// The host names and IP addresses under which browsers reach the dashboard.
    pub hosts: Vec<String>,
    /// Whether changes are rejected, whatever the user's role.
    pub read_only: bool,
}

impl DashboardConfig {
    /// Reads the `[ui]` table. Returns `None` if it sets nothing.
    ///
    /// # Errors
    /// All of its settings that are invalid or missing.
    pub fn resolve(settings: &Settings) -> Result<Option<Self>, ConfigError> {
        let is_set = |key: &str| settings.text(key).is_some();
        if !REQUIRED.into_iter().any(is_set) && !is_set("ui.read_only") {
            return Ok(None);
        }
        let mut reader = Reader::new(settings);
        for key in REQUIRED.into_iter().filter(|key| !is_set(key)) {
            reader.missing(format!(
                "{key} is not set: [ui] needs listen, certificate, key and hosts"
            ));
        }
        let config = Self::read(&mut reader);
        reader.finish(config).map(Some)
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let listen = reader.parsed("ui.listen", "an address and port such as");
        let (certificate, key) = (reader.path("ui.certificate"), reader.path("ui.key"));
        let expected = "host names or IP addresses without a scheme, port or wildcard, such as";
        let hosts = reader.value("ui.hosts", expected, parse_hosts);
        let read_only = reader.parsed("ui.read_only", "a boolean such as").unwrap_or(false);
        Some(Self {
            listen: listen?,
            certificate: certificate?,
            key: key?,
            hosts: hosts?,
            read_only,
        })
    }
}

fn parse_hosts(list: &str) -> Option<Vec<String>> {
    list.split(',').map(str::trim).map(parse_host).collect()
}

/// Returns the host as browsers write it.
fn parse_host(text: &str) -> Option<String> {
    if let Ok(address) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Some(address.to_string());
    }
    let is_name = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    (is_name && !text.is_empty()).then(|| text.to_ascii_lowercase())
}
