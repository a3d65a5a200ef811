//! The two files of a proposal: ordinary policy, and the programs that each host adopts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;

use serde::Deserialize;
use toml::de::DeTable;

use super::proposal::some_of;
use super::{AdoptedInstance, FleetProposal};
use crate::intercept::Net;
use crate::name::{NodeName, ServiceName};
use crate::tomltext::strings;
use crate::unit::UnitPath;

/// Why a file of a proposal cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ProposalFileError(String);

impl FleetProposal {
    /// The first line of both files.
    pub const HEADER: &str = "# Proposed by `mesh service discover --all`.";

    /// Returns the policy, which begins with a comment on what it does not cover.
    pub fn policy_file(&self) -> String {
        let mut text = format!("{}\n", Self::HEADER);
        for gaps in self.gaps.chunk_by(|first, second| first.kind == second.kind) {
            text.extend(gaps.first().map(|gap| format!("#\n# {}:\n", gap.reason)));
            for gap in gaps {
                text += &format!("#   {} (on {})\n", gap.subject, some_of(gap.nodes.iter()));
            }
        }
        let is_refresh = self.services.values().any(|service| service.is_adopted);
        for (name, service) in &self.services {
            if service.instances.values().all(|instance| instance.port.is_none()) {
                continue;
            }
            if is_refresh && !service.is_adopted {
                text += "\n# Review: this service is not adopted yet.";
            }
            // HTTP handling would change headers and timeouts.
            text += &format!("\n[service.{name}]\nprotocol = \"tcp\"\ntransparent = true\n");
            text += "access = \"enforce\"\n";
            let rules = self.rules.iter().filter(|rule| rule.to == *name);
            let callers = String::from_iter(rules.map(|rule| {
                let (from, count, last) = (&rule.from, rule.connections, rule.last_seen);
                let noun = if count == 1 { "connection" } else { "connections" };
                let mark = match (rule.is_new, service.is_adopted) {
                    (true, true) => "Review: no rule allows it yet; ",
                    (true, false) => "Review: policy may have denied it before the undo; ",
                    (false, _) => "",
                };
                format!("    \"{from}\", # {mark}{count} {noun}, last at {last}\n")
            }));
            if !callers.is_empty() {
                text += &format!("\n[[allow.{name}]]\nname = \"observed\"\nfrom = [\n{callers}]\n");
            }
        }
        text
    }

    /// Returns the list of instances, in which equal ones share a table.
    pub fn hosts_file(&self) -> String {
        let mut text = format!("{}\n", Self::HEADER);
        for (name, service) in &self.services {
            let mut equal = BTreeMap::<_, Vec<_>>::new();
            for (node, instance) in &service.instances {
                equal.entry(instance).or_default().push(node);
            }
            for (instance, nodes) in equal {
                if instance.unit.is_none() && instance.user.is_some() {
                    text += "\n# Review: this covers all logins and unlisted units of the user.";
                }
                let (nodes, keys) = (strings(&nodes), instance.keys());
                text += &format!("\n[[instance]]\nservice = \"{name}\"\nnodes = {nodes}\n{keys}");
                if !instance.except_from.is_empty() {
                    let clients = strings(&Vec::from_iter(&instance.except_from));
                    text += &format!("except_from = {clients}\n");
                }
            }
        }
        text
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HostsFile {
    #[serde(default)]
    instance: Vec<InstanceTable>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InstanceTable {
    service: ServiceName,
    nodes: BTreeSet<NodeName>,
    unit: Option<UnitPath>,
    user: Option<UserKey>,
    port: Option<NonZeroU16>,
    address: Option<IpAddr>,
    #[serde(default)]
    except_from: BTreeSet<Net>,
    #[serde(default)]
    public: bool,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected the name or the ID of a user")]
enum UserKey {
    Name(String),
    Id(u32),
}

/// Returns the instances of each host.
///
/// # Errors
/// Fails for an unknown key, and for an instance that is incomplete or listed twice.
pub fn parse_hosts_file(
    text: &str,
) -> Result<BTreeMap<NodeName, BTreeMap<ServiceName, AdoptedInstance>>, ProposalFileError> {
    let file: HostsFile = toml::from_str(text).map_err(syntax_error)?;
    let mut hosts = BTreeMap::<_, BTreeMap<_, _>>::new();
    for table in file.instance {
        let InstanceTable { service, nodes, unit, user, port, address, except_from, public } =
            table;
        let fail = |cause: &str| Err(ProposalFileError(format!("service {service} {cause}")));
        if nodes.is_empty() {
            return fail("has no nodes; name one, or delete the table");
        } else if port.is_none() && unit.is_none() && user.is_none() {
            return fail("needs unit, user or port");
        } else if port.is_none() && (address.is_some() || public || !except_from.is_empty()) {
            return fail("needs a port for address, except_from or public");
        }
        let user = user.map(|user| match user {
            UserKey::Name(name) => name,
            UserKey::Id(uid) => uid.to_string(),
        });
        let port = port.map(NonZeroU16::get);
        let instance = AdoptedInstance { unit, user, port, address, except_from, public };
        for node in nodes {
            let instances = hosts.entry(node.clone()).or_default();
            if instances.insert(service.clone(), instance.clone()).is_some() {
                return fail(&format!("has two instances on {node}; give one another name"));
            }
        }
    }
    Ok(hosts)
}

/// Returns `policy` with the `audited` services in audit mode, and everything else as it was.
///
/// # Errors
/// Fails unless each of the `callees` has a table that sets `access`, and is transparent.
pub fn audit_services(
    policy: &str, callees: &BTreeSet<ServiceName>, audited: &BTreeSet<ServiceName>,
) -> Result<String, ProposalFileError> {
    let document = DeTable::parse(policy).map_err(syntax_error)?;
    let mut spans = BTreeMap::new();
    for service in callees {
        let services = document.get_ref().get("service");
        let table = services.and_then(|all| all.get_ref().get(service.as_str()));
        let key = |name: &str| table?.get_ref().get(name);
        let is_transparent = key("transparent").and_then(|value| value.get_ref().as_bool());
        let (Some(access), Some(true)) = (key("access"), is_transparent) else {
            return Err(ProposalFileError(format!(
                "{service} has a port, so [service.{service}] needs access = \"enforce\" and \
                 transparent = true"
            )));
        };
        spans.extend(audited.contains(service).then(|| (access.span().start, access.span())));
    }
    let mut text = policy.to_owned();
    spans.into_values().rev().for_each(|span| text.replace_range(span, "\"audit\""));
    Ok(text)
}

fn syntax_error(error: toml::de::Error) -> ProposalFileError {
    ProposalFileError(error.to_string().trim_end().to_owned())
}
