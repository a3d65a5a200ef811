//! The settings from `agent.toml` that interception needs. They are read leniently here; the agent
//! itself validates the file.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use mesh_core::intercept::{self, PORT, Ports};

use super::read_text;
use crate::error::CliError;

/// The default server and agent ports, which are never redirected or closed on any host.
const PORTS: [u16; 6] = [5354, 7300, 7301, 7302, 7380, 7443];

/// The local agent's settings that affect interception.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AgentSettings {
    /// The mesh's ports: the defaults and every port named in the configuration.
    pub(crate) ports: BTreeSet<u16>,
    /// The subset of `ports` that belongs to this host, excluding ports used only by remote
    /// servers.
    pub(crate) local_ports: BTreeSet<u16>,
    /// The ports on which the agent accepts redirected connections, unless interception is
    /// disabled.
    pub(crate) intercept_ports: Option<Ports>,
    /// The server addresses.
    pub(crate) servers: Vec<String>,
    /// The directory of host files.
    pub(crate) services_dir: PathBuf,
    /// The address of the agent's DNS server, unless it is disabled.
    pub(crate) dns: Option<SocketAddr>,
    /// The DNS zone of the mesh's names.
    pub(crate) dns_zone: String,
}

impl AgentSettings {
    /// Reads `agent.toml` in the directory `etc`, and `meshd.toml` if this host also runs a server.
    /// Without `agent.toml`, the agent's defaults apply.
    ///
    /// # Errors
    /// Returns a `CliError` if a file cannot be read or is not valid TOML.
    pub(crate) fn read(etc: &Path) -> Result<Self, CliError> {
        let table = |name: &str| -> Result<toml::Table, CliError> {
            let path = etc.join(name);
            let text = read_text(&path)?.unwrap_or_default();
            text.parse().map_err(|error| CliError::file("parse", &path, error))
        };
        Ok(Self::from_tables(&table("agent.toml")?, &table("meshd.toml")?, etc))
    }

    fn from_tables(table: &toml::Table, server: &toml::Table, etc: &Path) -> Self {
        let text = |key: &str| table.get(key).and_then(toml::Value::as_str);
        let address = |key: &str, default_port: u16| match text(key) {
            Some(text) => text.parse().ok(),
            None => Some(SocketAddr::from(([127, 0, 0, 1], default_port))),
        };
        let servers = table.get("servers").and_then(toml::Value::as_array);
        let servers: Vec<String> = servers
            .map(|all| all.iter().filter_map(toml::Value::as_str).map(Into::into).collect())
            .unwrap_or_default();
        let port = |text: &str| text.rsplit_once(':')?.1.parse::<u16>().ok();
        // Listen addresses and advertised addresses.
        let named = table.values().chain(server.values()).filter_map(toml::Value::as_str);
        let local_ports: BTreeSet<u16> = PORTS.into_iter().chain(named.filter_map(port)).collect();
        let server_ports = servers.iter().filter_map(|text| port(text));
        Self {
            ports: local_ports.iter().copied().chain(server_ports).collect(),
            local_ports,
            intercept_ports: address("intercept", PORT)
                .and_then(|at| intercept::ports_from(at.port())),
            services_dir: text("services_dir").map_or_else(|| etc.join("services.d"), Into::into),
            dns: address("dns", 5354),
            dns_zone: text("dns_zone").unwrap_or("mesh").to_owned(),
            servers,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn mesh_ports_include_configured_ports() {
        let text = "servers = [\"ctl-1:9300\"]\ninbound = \"0.0.0.0:9443\"\ndns = \"\"\n\
                    intercept = \"127.0.0.1:16001\"\nservices_dir = \"/srv/mesh\"\n";
        let (text, none) = (text.parse().unwrap(), toml::Table::new());
        let facts = AgentSettings::from_tables(&text, &none, Path::new("/etc/mesh"));
        let ports = [5354, 7300, 7301, 7302, 7380, 7443, 9300, 9443, 16001];
        assert_eq!(facts.ports.iter().copied().collect::<Vec<_>>(), ports);
        assert_eq!((facts.intercept_ports, facts.dns), (intercept::ports_from(16001), None));
        let server = "api = \"0.0.0.0:9300\"\nraft_address = \"ctl-1:9301\"\n".parse().unwrap();
        let both = AgentSettings::from_tables(&text, &server, Path::new("/etc/mesh"));
        assert!(!facts.local_ports.contains(&9300), "the port belongs to another host");
        assert!(
            both.local_ports.contains(&9300) && both.local_ports.contains(&9301),
            "{:?}",
            both.local_ports
        );
        assert_eq!(facts.services_dir, Path::new("/srv/mesh"));
        let default_port = AgentSettings::from_tables(&none, &none, Path::new("/etc/mesh"));
        assert_eq!(default_port.intercept_ports, intercept::ports_from(PORT));
        assert_eq!(default_port.dns, "127.0.0.1:5354".parse().ok());
        assert_eq!(default_port.services_dir, Path::new("/etc/mesh/services.d"));
    }
}
