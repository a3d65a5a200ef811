//! What `agent.toml` says that others on the host must know. The agent itself reads it strictly.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use mesh_core::intercept::{self, PORT, Ports};

use super::read_text;
use crate::error::CliError;

/// Ports of the mesh that are never taken or closed, wherever they are: those of servers and agents.
const PORTS: [u16; 6] = [5354, 7300, 7301, 7302, 7380, 7443];

/// What is known of this host's agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AgentFacts {
    /// The ports of the mesh: the usual ones, and all that its settings name.
    pub(crate) ports: BTreeSet<u16>,
    /// Those of them that are this host's own, and not only a control server's elsewhere.
    pub(crate) own: BTreeSet<u16>,
    /// Where it takes redirected connections, unless that is off.
    pub(crate) taking: Option<Ports>,
    /// Where control servers are.
    pub(crate) servers: Vec<String>,
    /// Where services are declared.
    pub(crate) services_dir: PathBuf,
    /// Where it answers questions of DNS, unless that is off.
    pub(crate) dns: Option<SocketAddr>,
    /// The DNS zone of the mesh's names.
    pub(crate) dns_zone: String,
}

impl AgentFacts {
    /// Reads `agent.toml` in the folder `etc`, and `meshd.toml` if a control server is here too.
    /// Without the first the agent has its defaults.
    ///
    /// # Errors
    /// [`CliError`] if it cannot be read or is no TOML.
    pub(crate) fn read(etc: &Path) -> Result<Self, CliError> {
        let table = |name: &str| -> Result<toml::Table, CliError> {
            let path = etc.join(name);
            let text = read_text(&path)?.unwrap_or_default();
            text.parse().map_err(|why| CliError::file("understand", &path, why))
        };
        Ok(Self::of(&table("agent.toml")?, &table("meshd.toml")?, etc))
    }

    fn of(table: &toml::Table, server: &toml::Table, etc: &Path) -> Self {
        let text = |key: &str| table.get(key).and_then(toml::Value::as_str);
        let address = |key: &str, usual: u16| match text(key) {
            Some(text) => text.parse().ok(),
            None => Some(SocketAddr::from(([127, 0, 0, 1], usual))),
        };
        let servers = table.get("servers").and_then(toml::Value::as_array);
        let servers: Vec<String> = servers
            .map(|all| all.iter().filter_map(toml::Value::as_str).map(Into::into).collect())
            .unwrap_or_default();
        let port = |text: &str| text.rsplit_once(':')?.1.parse::<u16>().ok();
        // the listeners, and where they are reached
        let named = table.values().chain(server.values()).filter_map(toml::Value::as_str);
        let own: BTreeSet<u16> = PORTS.into_iter().chain(named.filter_map(port)).collect();
        let of_servers = servers.iter().filter_map(|text| port(text));
        Self {
            ports: own.iter().copied().chain(of_servers).collect(),
            own,
            taking: address("intercept", PORT).and_then(|at| intercept::ports_from(at.port())),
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
    fn the_ports_of_the_mesh_are_those_that_its_settings_name() {
        let text = "servers = [\"ctl-1:9300\"]\ninbound = \"0.0.0.0:9443\"\ndns = \"\"\n\
                    intercept = \"127.0.0.1:16001\"\nservices_dir = \"/srv/mesh\"\n";
        let (text, none) = (text.parse().unwrap(), toml::Table::new());
        let facts = AgentFacts::of(&text, &none, Path::new("/etc/mesh"));
        let ports = [5354, 7300, 7301, 7302, 7380, 7443, 9300, 9443, 16001];
        assert_eq!(facts.ports.iter().copied().collect::<Vec<_>>(), ports);
        assert_eq!((facts.taking, facts.dns), (intercept::ports_from(16001), None));
        let server = "api = \"0.0.0.0:9300\"\nraft_address = \"ctl-1:9301\"\n".parse().unwrap();
        let both = AgentFacts::of(&text, &server, Path::new("/etc/mesh"));
        assert!(!facts.own.contains(&9300), "it is another host's");
        assert!(both.own.contains(&9300) && both.own.contains(&9301), "{:?}", both.own);
        assert_eq!(facts.services_dir, Path::new("/srv/mesh"));
        let usual = AgentFacts::of(&none, &none, Path::new("/etc/mesh"));
        assert_eq!(usual.taking, intercept::ports_from(PORT));
        assert_eq!(usual.dns, "127.0.0.1:5354".parse().ok());
        assert_eq!(usual.services_dir, Path::new("/etc/mesh/services.d"));
    }
}
