//! Transparent proxying on this host: turns the configuration files into the mesh's own nftables
//! table, and removes it without leaving anything behind.
//!
//! `DesiredRules` is what the files specify. `nft` applies it, `trial` rolls it back unless it is
//! confirmed, and `probe` checks that the host can still reach its neighbors. `units` and `names`
//! integrate with systemd, and `count` reports connections that bypass the agent.

pub(crate) mod agent;
pub(crate) mod args;
pub(crate) mod count;
pub(crate) mod names;
pub(crate) mod nft;
pub(crate) mod probe;
mod strict;
pub(crate) mod transparency;
pub(crate) mod trial;
pub(crate) mod units;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use agent::AgentSettings;
use args::Places;
use mesh_core::hostfile::{self, InstanceDefinition};
use mesh_core::intercept::{self, AGENT_USER, Ports, ServicePort, Settings, Table};
use mesh_core::limits::POLICY_FILE_BYTES_MAX;
use mesh_core::name::ServiceName;
use strict::StrictAddresses;

use crate::error::CliError;
use crate::util::subprocess;

/// The rules that this host's configuration files specify.
#[derive(Clone, Debug)]
pub(crate) struct DesiredRules {
    /// The rules.
    pub(crate) table: Table,
    /// The relevant settings from `agent.toml`.
    pub(crate) agent: AgentSettings,
    /// Addresses that map to a service although no instance listens there.
    pub(crate) upstream_addresses: BTreeMap<SocketAddr, ServiceName>,
    pub(crate) strict_addresses: StrictAddresses,
}

/// The interception settings found in the host files.
#[derive(Debug, Default)]
struct HostFiles {
    /// The plaintext mode of each port whose instances set one. If instances share a port, the
    /// stricter mode applies.
    service_ports: BTreeMap<u16, ServicePort>,
    upstream_addresses: BTreeMap<SocketAddr, ServiceName>,
    strict_addresses: StrictAddresses,
}

impl DesiredRules {
    /// Reads `intercept.toml`, `agent.toml` and the host files. The first two are optional.
    ///
    /// # Errors
    /// Returns a `CliError` if a file is unreadable or invalid, or names a user that does not
    /// exist.
    pub(crate) async fn read(paths: &Places) -> Result<Self, CliError> {
        let path = paths.etc.join("intercept.toml");
        let text = read_text(&path)?.unwrap_or_default();
        let settings =
            intercept::parse(&path.display().to_string(), &text).map_err(CliError::Files)?;
        let agent = AgentSettings::read(&paths.etc)?;
        let HostFiles { service_ports, upstream_addresses, strict_addresses } =
            HostFiles::read(&agent.services_dir)?;
        let table = table(settings, &agent, service_ports).await?;
        Ok(Self { table, agent, upstream_addresses, strict_addresses })
    }

    /// Returns whether any connections are redirected.
    pub(crate) fn takes(&self) -> bool {
        self.table.takes()
    }

    /// Returns warnings about what still leaves directly, if the rules cover the Internet.
    pub(crate) fn egress_gaps(&self) -> Vec<String> {
        let covers = |address: IpAddr| {
            let to = &self.table.reach.to;
            to.is_empty() || to.iter().any(|net| net.contains(address))
        };
        let internet =
            [IpAddr::from([198, 51, 100, 1]), IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, 1])];
        let has_callers = !self.table.users.is_empty() || !self.table.units.is_empty();
        let family = match internet.map(covers) {
            [false, false] => return Vec::new(),
            _ if !has_callers => return Vec::new(),
            [true, false] => Some("IPv6 connections are not redirected: add \"::/0\" to `to`"),
            [false, true] => Some("IPv4 connections are not redirected: add \"0.0.0.0/0\" to `to`"),
            [true, true] => None,
        };
        let always = "UDP, such as HTTP/3, and connections to port 22 or to the mesh's own ports are never redirected: only a firewall blocks them";
        family.into_iter().chain([always]).map(|text| format!("warning: {text}")).collect()
    }
}

async fn table(
    settings: Settings, agent: &AgentSettings, service_ports: BTreeMap<u16, ServicePort>,
) -> Result<Table, CliError> {
    let mut users = BTreeSet::new();
    for name in &settings.users {
        users.insert(uid_of(name).await?);
    }
    let redirects = settings.names || !users.is_empty() || !settings.units.is_empty();
    let agent_uid = match (&settings.agent, redirects) {
        (Some(name), _) => uid_of(name).await?,
        (None, true) => uid_of(AGENT_USER).await.map_err(|error| {
            let hint = "set the agent's user in intercept.toml: agent = \"root\"";
            CliError::Refused(format!("{error}, and the agent's own connections must be exempt from redirection\n  hint: {hint}"))
        })?,
        // Nothing is redirected, so no user needs an exemption.
        (None, false) => 0,
    };
    if redirects && users.contains(&agent_uid) {
        let text = "`users` includes the agent's own user, whose connections would be redirected in an endless loop";
        return Err(CliError::Refused(text.to_owned()));
    }
    let agent_ports = match agent.intercept_ports {
        Some(ports) => ports,
        None if redirects => {
            let hint = "set intercept = \"127.0.0.1:15001\" there, and restart the agent";
            let text = format!("agent.toml turns interception off\n  hint: {hint}");
            return Err(CliError::Refused(text));
        }
        None => Ports::USUAL,
    };
    Ok(Table {
        agent: agent_uid,
        agent_ports,
        own: agent.ports.clone(),
        open: agent.local_ports.clone(),
        users,
        units: settings.units.into_iter().collect(),
        reach: settings.reach,
        names: settings.names,
        doors: service_ports,
        except_from: settings.except_from,
    })
}

impl HostFiles {
    fn read(services_dir: &Path) -> Result<Self, CliError> {
        let read_error = |error| CliError::file("read", services_dir, error);
        let mut files = Self::default();
        let entries = match std::fs::read_dir(services_dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(files),
            Err(error) => return Err(read_error(error)),
        };
        for entry in entries {
            let path = entry.map_err(read_error)?.path();
            let name = path.file_name().unwrap_or_default().as_encoded_bytes();
            if name.starts_with(b".") || !name.ends_with(b".toml") {
                continue;
            }
            let Some(text) = read_text(&path)? else { continue };
            let found = hostfile::parse_definitions(&path.display().to_string(), &text);
            found.map_err(CliError::Files)?.into_iter().for_each(|instance| files.add(instance));
        }
        Ok(files)
    }

    fn add(&mut self, InstanceDefinition { file: instance, options }: InstanceDefinition) {
        for upstream in instance.upstreams {
            if let Some(at) = upstream.at {
                self.upstream_addresses.entry(at).or_insert(upstream.service);
            }
        }
        let Some(mode) = instance.plaintext else { return };
        let service_port = ServicePort { service: instance.service, mode };
        for port in options.attributes.all_ports().chain([instance.port]) {
            if mode == intercept::Plaintext::Strict {
                self.strict_addresses.insert(SocketAddr::new(instance.address, port));
            }
            let existing = self.service_ports.entry(port).or_insert_with(|| service_port.clone());
            if existing.mode < service_port.mode {
                existing.clone_from(&service_port);
            }
        }
    }
}

/// Reads a configuration file. Returns `None` if it does not exist.
fn read_text(path: &Path) -> Result<Option<String>, CliError> {
    let bytes = match mesh_net::files::read_bounded(path, POLICY_FILE_BYTES_MAX as u64) {
        Ok(bytes) => bytes,
        Err(error) if error.is_not_found() => return Ok(None),
        Err(error) => {
            return Err(CliError::Refused(mesh_net::telemetry::Chain(&error).to_string()));
        }
    };
    let text = String::from_utf8(bytes);
    text.map(Some).map_err(|_| CliError::file("read", path, "it is not UTF-8"))
}

/// Returns the uid of the user `name`.
pub(crate) async fn uid_of(name: &str) -> Result<u32, CliError> {
    if let Ok(uid) = name.parse() {
        return Ok(uid);
    }
    let output = subprocess::run("id", &["-u", "--", name], None).await?;
    let uid = output.stdout.trim().parse().ok().filter(|_| output.success);
    uid.ok_or_else(|| CliError::Refused(format!("user {name:?} does not exist on this host")))
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use mesh_core::intercept::{Destinations, Plaintext, ports_from};

    use super::*;

    /// Returns a table without rules.
    pub(crate) fn table() -> Table {
        Table {
            agent: 0,
            agent_ports: Ports::USUAL,
            own: BTreeSet::new(),
            open: BTreeSet::new(),
            users: BTreeSet::new(),
            units: BTreeSet::new(),
            reach: Destinations::default(),
            names: false,
            doors: BTreeMap::new(),
            except_from: Vec::new(),
        }
    }

    async fn read(files: &[(&str, &str)]) -> Result<DesiredRules, CliError> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("services.d")).unwrap();
        for (name, text) in files {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let paths = Places { etc: dir.path().to_owned(), state: dir.path().join("state") };
        DesiredRules::read(&paths).await
    }

    #[tokio::test]
    async fn host_files_produce_one_table() {
        let host = "[instance.a]\nservice = \"a\"\nport = 80\nplaintext = \"audit\"\n\
                    [instance.b]\nservice = \"b\"\nport = 80\naddress = \"10.0.0.7\"\nplaintext = \"strict\"\n\
                    [instance.c]\nservice = \"c\"\nport = 81\n";
        let files = [
            ("intercept.toml", "users = [\"1000\"]\nagent = \"root\"\n"),
            ("agent.toml", "intercept = \"127.0.0.1:16001\"\n"),
            ("services.d/host.toml", host),
            ("services.d/.hidden.toml", "no TOML"),
        ];
        let DesiredRules { table, .. } = read(&files).await.unwrap();
        assert_eq!((table.agent, Some(table.agent_ports)), (0, ports_from(16001)));
        assert_eq!(table.users, BTreeSet::from([1000]));
        let service_port = ServicePort { service: "b".parse().unwrap(), mode: Plaintext::Strict };
        assert_eq!(table.doors, BTreeMap::from([(80, service_port)]), "the stricter mode applies");
        assert!(read(&[]).await.unwrap().table.is_empty(), "no files means no rules");
    }

    /// The agent uses port 9300 of a server on another host, while on this host that port belongs
    /// to a service.
    #[tokio::test]
    async fn remote_server_port_is_not_exempt_locally() {
        let strict = "[instance.a]\nservice = \"a\"\nport = 9300\nplaintext = \"strict\"\n";
        let agent = "servers = [\"ctl-1:9300\"]\n";
        let mut files = vec![("services.d/a.toml", strict), ("agent.toml", agent)];
        let closes =
            |wanted: DesiredRules| wanted.table.script().contains("tcp dport { 9300 } reject");
        assert!(closes(read(&files).await.unwrap()), "the strict service's port is not closed");
        files.push(("meshd.toml", "api = \"0.0.0.0:9300\"\n"));
        assert!(!closes(read(&files).await.unwrap()), "the local server's port is closed");
    }

    #[tokio::test]
    async fn invalid_settings_are_rejected_up_front() {
        let cases: [(&[(&str, &str)], &str); 5] = [
            (&[("intercept.toml", "user = 1")], "intercept.toml:1:1: unknown key"),
            (
                &[("intercept.toml", "users = [\"no-such-user-here\"]")],
                "does not exist on this host",
            ),
            (&[("intercept.toml", "users = [\"0\"]\nagent = \"root\"")], "the agent's own user"),
            (
                &[
                    ("intercept.toml", "users = [\"1000\"]\nagent = \"root\""),
                    ("agent.toml", "intercept = \"\""),
                ],
                "agent.toml turns interception off",
            ),
            (&[("services.d/a.toml", "[service.a]\n")], "belong in policy"),
        ];
        for (files, want) in cases {
            let error = read(files).await.unwrap_err().to_string();
            assert!(error.contains(want), "{files:?}: {error}");
        }
    }
}
