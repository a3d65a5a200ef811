//! Collects Consul's objects from its API and from files. A file overrides the API.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use mesh_core::hostfile::CheckLabel;
use mesh_net::files::read_bounded;
use mesh_net::registry_client::{DOCUMENT_BYTES_MAX, RegistryClient, RegistryError};
use mesh_net::telemetry::Chain;
use serde_json::{Value, json};

use super::acl::AclPolicy;
use super::agent_settings;
use super::checks::ConsulCheck;
use super::entry::ConsulEntry;
use super::hcl::{self, into_list};
use super::kv::ConsulKey;
use super::notes::Notes;
use crate::error::CliError;

/// The kinds of config entries to fetch. The API cannot list them.
const KINDS: &str = "proxy-defaults service-defaults service-router service-splitter \
    service-resolver service-intentions ingress-gateway terminating-gateway api-gateway http-route \
    tcp-route mesh exported-services jwt-provider sameness-group";
/// A name that no intention has, to ask for the default decision.
const UNKNOWN_SERVICE: &str = "mesh-import-unknown-service";

#[derive(Default)]
pub(super) struct Inventory {
    /// By node and service ID.
    pub(super) nodes: BTreeMap<String, BTreeMap<String, ConsulService>>,
    /// By kind and name.
    pub(super) config: BTreeMap<(String, String), ConsulEntry>,
    pub(super) keys: Vec<ConsulKey>,
    pub(super) acl_policies: Vec<AclPolicy>,
    /// Whether a call without an intention is allowed, if that is known.
    pub(super) default_allows: Option<bool>,
    /// The node of the agent that was asked.
    agent_node: Option<String>,
    /// The datacenter that is imported, if that is known.
    datacenter: Option<String>,
    pub(super) notes: Notes,
}

pub(super) struct ConsulService {
    pub(super) name: String,
    pub(super) definition: ConsulEntry,
    pub(super) checks: Vec<ConsulCheck>,
    /// The address of its node, if the API has listed it.
    pub(super) node_address: Option<String>,
    /// Whether its node runs no agent.
    pub(super) is_agentless: bool,
    pub(super) live: LiveStatus,
}

/// What a running Consul has said about an instance. It also applies to its definition in a file.
#[derive(Default)]
pub(super) struct LiveStatus {
    /// In seconds since 1970.
    pub(super) read_at: Option<u64>,
    pub(super) is_in_maintenance: bool,
    /// The IDs of its checks that are not critical.
    pub(super) passing: BTreeSet<String>,
}

impl Inventory {
    pub(super) async fn fetch(&mut self, client: &RegistryClient) -> Result<(), RegistryError> {
        let agent = get(client, &["agent", "self"], &[]).await?;
        self.agent_node = agent["Config"]["NodeName"].as_str().map(str::to_owned);
        self.datacenter = agent["Config"]["Datacenter"].as_str().map(str::to_owned);
        let services = get(client, &["catalog", "services"], &[]).await?;
        for (name, _) in services.as_object().into_iter().flatten() {
            if name != "consul" {
                let instances = get(client, &["health", "service", name], &[]).await?;
                into_list(instances).iter().for_each(|instance| self.add_registered(instance));
            }
        }
        self.add_intentions(get(client, &["connect", "intentions"], &[]).await?);
        for kind in KINDS.split_whitespace() {
            let entries = match get(client, &["config", kind], &[]).await {
                Err(RegistryError::Status(_, text))
                    if text.contains("invalid config entry kind") =>
                {
                    continue;
                }
                entries => entries?,
            };
            for entry in into_list(entries) {
                self.add_config(ConsulEntry::new(kind.to_owned(), entry, &self.notes));
            }
        }
        self.fetch_default(client, &agent).await?;
        self.fetch_keys(client).await;
        self.note_other_data(client).await;
        Ok(())
    }

    async fn fetch_default(
        &mut self, client: &RegistryClient, agent: &Value,
    ) -> Result<(), RegistryError> {
        let pair = [("source", UNKNOWN_SERVICE), ("destination", UNKNOWN_SERVICE)];
        let decision = get(client, &["connect", "intentions", "check"], &pair).await?;
        // An intention from * to * hides the default, which still applies to HTTP permissions.
        let is_default = !self.config.contains_key(&("service-intentions".into(), "*".into()));
        let settings = &agent["DebugConfig"];
        let acl = [&settings["ACLResolverSettings"], settings].map(|it| &it["ACLDefaultPolicy"]);
        let denies = match settings["DefaultIntentionPolicy"].as_str() {
            None | Some("") => settings["ACLsEnabled"] == true && acl.contains(&&json!("deny")),
            Some(policy) => policy == "deny",
        };
        self.default_allows = Some(if is_default || settings.is_null() {
            decision["Allowed"] == true
        } else {
            !denies
        });
        if settings["ACLsEnabled"] == true {
            let text = "tokens and policies are not translated, except for their rules on keys, and Consul before 1.11 omits what this token cannot read without saying so";
            self.notes.add("ACLs", text);
            if let Err(error) = self.fetch_acl_policies(client).await {
                self.notes.add("ACL policies", format!("not read: {}", Chain(&error)));
            }
        }
        Ok(())
    }

    async fn fetch_acl_policies(&mut self, client: &RegistryClient) -> Result<(), RegistryError> {
        let mut holders = into_list(get(client, &["acl", "tokens"], &[]).await?);
        holders.extend(into_list(get(client, &["acl", "roles"], &[]).await?));
        let members = |holder: &Value, list: &str, key: &str| -> Vec<String> {
            let items = holder[list].as_array().into_iter().flatten();
            items.filter_map(|item| Some(item[key].as_str()?.to_owned())).collect()
        };
        for listed in into_list(get(client, &["acl", "policies"], &[]).await?) {
            // The built-in policies belong to operators.
            let Some(id) = listed["ID"].as_str().filter(|id| !id.starts_with("00000000-")) else {
                continue;
            };
            let found = get(client, &["acl", "policy", id], &[]).await?;
            let mut policy =
                AclPolicy::read(ConsulEntry::new("ACL policy".to_owned(), found, &self.notes));
            let own = holders
                .iter()
                .filter(|holder| members(holder, "Policies", "Name").contains(&policy.name));
            policy
                .holders
                .extend(own.flat_map(|holder| members(holder, "ServiceIdentities", "ServiceName")));
            self.acl_policies.push(policy);
        }
        Ok(())
    }

    async fn fetch_keys(&mut self, client: &RegistryClient) {
        match async { client.get(&["v1", "kv", ""], &[("recurse", "")]).await?.json().await }.await
        {
            Ok(keys) => self.keys = keys,
            Err(RegistryError::Status(status, _)) if status == 404 => {}
            Err(error) => {
                let fix = "copy it with `consul kv export` and `mesh consul kv import`";
                self.notes.add("KV store", format!("not read: {}; {fix}", Chain(&error)));
            }
        }
    }

    async fn note_other_data(&self, client: &RegistryClient) {
        let queries = get(client, &["query"], &[]).await;
        let datacenters = get(client, &["catalog", "datacenters"], &[]).await;
        for (place, found, expected, advice) in [
            ("prepared queries", queries, 0, "the mesh has no equivalent"),
            (
                "other datacenters",
                datacenters,
                1,
                "import each into a mesh of its own, and see `mesh peer`",
            ),
        ] {
            match found.map(into_list) {
                Ok(all) if all.len() <= expected => {}
                Err(RegistryError::Status(status, _)) if status == 404 => {}
                Ok(_) => self.notes.add(place, format!("not translated: {advice}")),
                Err(error) => self.notes.add(place, format!("not read: {}", Chain(&error))),
            }
        }
    }

    fn add_registered(&mut self, instance: &Value) {
        let node = instance["Node"]["Node"].as_str().unwrap_or_default();
        let (mut checks, mut live, mut has_agent) = (Vec::new(), LiveStatus::default(), false);
        live.read_at = Some(mesh_net::clock::now().0 / 1000);
        for check in instance["Checks"].as_array().into_iter().flatten() {
            let id = check["CheckID"].as_str().unwrap_or_default();
            if id == "_node_maintenance" || id.starts_with("_service_maintenance:") {
                live.is_in_maintenance = true;
            } else if id == "serfHealth" {
                has_agent = true;
            } else if check["ServiceID"] != "" {
                live.passing.extend((check["Status"] != "critical").then(|| id.to_owned()));
                checks.push(check.clone());
            } else {
                self.notes
                    .add(&format!("node {node}"), format!("skipped the node-level check {id}"));
            }
        }
        let mut service = instance["Service"].as_object().cloned().unwrap_or_default();
        service.insert("Checks".to_owned(), checks.into());
        // Consul derives these from the address.
        service.remove("TaggedAddresses");
        let definition = ConsulEntry::new(format!("node {node}"), service.into(), &self.notes);
        if let Some(added) = self.add_service(node, definition) {
            added.node_address = instance["Node"]["Address"].as_str().map(str::to_owned);
            added.is_agentless = !has_agent && added.node_address.is_some();
            added.live = live;
        }
    }

    /// Converts the list that all versions serve into the config entries of Consul 1.9.
    fn add_intentions(&mut self, intentions: Value) {
        let mut by_destination = BTreeMap::<String, Vec<Value>>::new();
        for one in into_list(intentions) {
            let destination =
                one["DestinationName"].as_str().unwrap_or_default().to_ascii_lowercase();
            by_destination.entry(destination).or_default().push(json!({
                "Name": one["SourceName"], "Namespace": one["SourceNS"], "Peer": one["SourcePeer"],
                "Partition": one["SourcePartition"], "SamenessGroup": one["SourceSamenessGroup"],
                "Action": one["Action"], "Permissions": one["Permissions"], "JWT": one["JWT"],
                "DestinationNS": one["DestinationNS"],
            }));
        }
        for (name, sources) in by_destination {
            let entry = json!({ "Kind": "service-intentions", "Name": name, "Sources": sources });
            self.add_config(ConsulEntry::new("intentions".to_owned(), entry, &self.notes));
        }
    }

    /// Reads the files of one host.
    pub(super) fn read(&mut self, paths: &[PathBuf], node: Option<&str>) -> Result<(), CliError> {
        let (mut services, mut checks, mut node_name) = (Vec::new(), Vec::new(), None);
        for mut document in self.documents(paths)? {
            let kind = document.peek("Kind").and_then(Value::as_str);
            if kind.is_some_and(|kind| kind != "connect-proxy") {
                self.add_config(document);
            } else if AclPolicy::is_in(&document) {
                self.acl_policies.push(AclPolicy::read(document));
            } else if let Some(node) = document.text("Node") {
                self.add_agentless(&node, document);
            } else if document.peek("Name").is_some() {
                services.push(document);
            } else {
                node_name = document.text("node_name").or(node_name);
                self.datacenter = document.text("datacenter").or(self.datacenter.take());
                services
                    .extend(["service", "services"].iter().flat_map(|key| document.children(key)));
                checks.extend(["check", "checks"].iter().flat_map(|key| document.children(key)));
                let entries = document.child("config_entries").children("bootstrap");
                entries.into_iter().for_each(|entry| self.add_bootstrap(entry));
                agent_settings::note(document);
            }
        }
        let node = node.map(str::to_owned).or(node_name).or(self.agent_node.take());
        let node = node.as_deref().unwrap_or("local");
        services.into_iter().for_each(|service| _ = self.add_service(node, service));
        for mut check in checks {
            match check.text("ServiceID").and_then(|id| self.nodes.get_mut(node)?.get_mut(&id)) {
                Some(service) => {
                    let name = check.text("Name").unwrap_or_default();
                    service.checks.push((CheckLabel::new(name.clone(), name), check));
                }
                None => check.skip("it belongs to no service: add it to each service of the host"),
            }
        }
        Ok(())
    }

    /// Reads the body of a call of `catalog/register`.
    fn add_agentless(&mut self, node: &str, mut document: ConsulEntry) {
        let address = document.text("Address");
        if let Some(added) = self.add_service(node, document.child("Service")) {
            added.is_agentless = true;
            added.node_address = address;
        }
        document.ignore(&["ID", "Datacenter", "SkipNodeUpdate", "TaggedAddresses"]);
    }

    /// Makes references to the imported datacenter the same as those that name none.
    pub(super) fn omit_own_datacenter(&mut self) {
        let Some(local) = &self.datacenter else { return };
        let services = self.nodes.values_mut().flat_map(BTreeMap::values_mut);
        let entries = services.map(|service| &mut service.definition);
        entries.chain(self.config.values_mut()).for_each(|entry| entry.omit_datacenter(local));
    }

    fn documents(&self, paths: &[PathBuf]) -> Result<Vec<ConsulEntry>, CliError> {
        let mut documents = Vec::new();
        for path in paths {
            for file in list_files(path).map_err(|error| CliError::file("read", path, error))? {
                let place = file.display().to_string();
                if file != *path && file.extension().is_none_or(|it| it != "json" && it != "hcl") {
                    self.notes.add_harmless(&place, "skipped: not a .json or .hcl file");
                    continue;
                }
                let value =
                    parse_file(&file).map_err(|why| CliError::file("import", &file, why))?;
                let entry = |value| ConsulEntry::new(place.clone(), value, &self.notes);
                documents.extend(into_list(value).into_iter().map(entry));
            }
        }
        Ok(documents)
    }

    fn add_service(
        &mut self, node: &str, mut definition: ConsulEntry,
    ) -> Option<&mut ConsulService> {
        let Some(name) = definition.text("Name").or_else(|| definition.text("Service")) else {
            definition.skip("it has no name");
            return None;
        };
        let id = definition.text("ID").unwrap_or_else(|| name.clone());
        definition.place = format!("node {node}, service {id}");
        let checks = ["check", "checks"].iter().flat_map(|key| definition.children(key));
        let checks = Vec::from_iter(checks.filter(|check| !check.is_empty()));
        let count = checks.len();
        let labels = (0..count).map(|index| CheckLabel::numbered(&name, &id, index, count));
        let checks = labels.zip(checks).collect();
        let services = self.nodes.entry(node.to_owned()).or_default();
        let (mut node_address, mut live) = (None, LiveStatus::default());
        if let Some(mut earlier) = services.remove(&id) {
            if self.default_allows.is_none() {
                earlier.definition.note("defined twice: the last definition is used");
            }
            earlier.discard();
            (node_address, live) = (earlier.node_address, earlier.live);
        }
        let service =
            ConsulService { name, definition, checks, node_address, is_agentless: false, live };
        Some(services.entry(id).or_insert(service))
    }

    /// Consul creates such an entry only if it does not exist.
    fn add_bootstrap(&mut self, mut entry: ConsulEntry) {
        let text = |key| entry.peek(key).and_then(Value::as_str).unwrap_or_default().to_owned();
        if self.config.contains_key(&(text("Kind"), text("Name").to_ascii_lowercase())) {
            entry.discard();
        } else {
            self.add_config(entry);
        }
    }

    fn add_config(&mut self, mut entry: ConsulEntry) {
        let [kind, name] = ["Kind", "Name"].map(|key| entry.text(key).unwrap_or_default());
        let origin = std::mem::replace(&mut entry.place, format!("{kind} {name}"));
        if entry.peek("Namespace").or(entry.peek("Partition")).is_some() {
            return entry.skip("the mesh has no namespaces or partitions");
        }
        let is_from_file = origin != kind;
        if let Some(mut earlier) = self.config.insert((kind, name.to_ascii_lowercase()), entry) {
            if is_from_file {
                earlier.note(format!("defined twice: the definition in {origin} is used"));
            }
            earlier.discard();
        }
    }
}

impl ConsulService {
    pub(super) fn discard(&mut self) {
        self.checks
            .iter_mut()
            .map(|(_, check)| check)
            .chain([&mut self.definition])
            .for_each(ConsulEntry::discard);
    }
}

async fn get(
    client: &RegistryClient, path: &[&str], query: &[(&str, &str)],
) -> Result<Value, RegistryError> {
    client.get(&[&["v1"], path].concat(), query).await?.json().await
}

/// Returns a file, or the sorted contents of a directory. Like Consul, it does not descend.
fn list_files(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !path.metadata()?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let files = path.read_dir()?.map(|entry| entry.map(|entry| entry.path()));
    let mut files = files.collect::<Result<Vec<_>, _>>()?;
    files.sort();
    Ok(files)
}

fn parse_file(path: &Path) -> Result<Value, String> {
    let bytes =
        read_bounded(path, DOCUMENT_BYTES_MAX as u64).map_err(|it| Chain(&it).to_string())?;
    let text = str::from_utf8(&bytes).map_err(|_| "it is not UTF-8: convert it with iconv")?;
    let text = text.trim_start_matches('\u{feff}');
    if text.trim_start().starts_with(['{', '[']) {
        serde_json::from_str(text).map_err(|error| error.to_string())
    } else {
        hcl::parse(text)
    }
}
