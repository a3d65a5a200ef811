//! Turns an inventory of Consul's objects into files. It does no I/O.

use std::collections::BTreeMap;

use mesh_core::policy::text;
use serde_json::json;

use super::draft::{FileDraft, section};
use super::entry::{ConsulEntry, Notes};
use super::instances::{merge_sidecars, scale_weights, service_files};
use super::intentions::Intentions;
use super::inventory::Inventory;
use super::names::NameMap;
use super::resolver::ServiceResolver;
use super::routing::DiscoveryChains;

pub(super) struct Translation {
    /// Texts by relative path.
    pub(super) files: BTreeMap<String, String>,
    pub(super) notes: Vec<String>,
}

pub(super) fn translate(mut inventory: Inventory) -> Translation {
    inventory.omit_own_datacenter();
    let Inventory { nodes, config, default_allows, notes, .. } = inventory;
    let mut nodes: BTreeMap<_, _> =
        nodes.into_iter().map(|(node, services)| (node, merge_sidecars(services))).collect();
    scale_weights(nodes.values_mut().flatten().collect());
    let registered = nodes.values().flatten().map(|instance| instance.service.name.as_str());
    let configured = config.keys().filter(|(kind, _)| kind.starts_with("service-"));
    let known = registered.chain(configured.map(|(_, name)| name.as_str()));
    let mut policy = PolicyImport {
        services: NameMap::new("service", known, &notes),
        intentions: Intentions::new(default_allows.unwrap_or(false)),
        chains: DiscoveryChains::default(),
        protocols: BTreeMap::new(),
        default_protocol: None,
        notes: notes.clone(),
    };
    config.into_iter().for_each(|((kind, name), entry)| policy.add(&kind, &name, entry));
    if default_allows.is_none() {
        let text = "calls without an intention in these files are denied: use --from or --default-intention";
        notes.add("intentions", text);
    }

    let tags = policy.chains.resolvers.values().flat_map(|it| it.tags.iter().cloned()).collect();
    let mut node_names = NameMap::new("node", nodes.keys().map(String::as_str), &notes);
    let mut drafts = Vec::new();
    for (node, instances) in nodes {
        let node = node_names.get(&node);
        drafts.extend(service_files(&node, instances, &mut policy.services, &tags, &notes));
    }
    drafts.extend(policy.files());
    let drafts = drafts.into_iter().filter(|draft| !draft.text.is_empty());
    Translation { files: drafts.map(FileDraft::finish).collect(), notes: notes.take() }
}

struct PolicyImport {
    services: NameMap,
    intentions: Intentions,
    chains: DiscoveryChains,
    protocols: BTreeMap<String, String>,
    default_protocol: Option<String>,
    notes: Notes,
}

impl PolicyImport {
    fn add(&mut self, kind: &str, name: &str, mut entry: ConsulEntry) {
        let names = &mut self.services;
        match kind {
            "proxy-defaults" => self.default_protocol = entry.child("Config").text("protocol"),
            _ if name.is_empty() => entry.skip("it names no service"),
            "service-defaults" => {
                let name = names.get(name);
                self.protocols.extend(entry.text("Protocol").map(|protocol| (name, protocol)));
            }
            "service-intentions" => self.intentions.add(name, entry, names),
            "service-router" => self.chains.add_router(names.get(name), entry, names),
            "service-splitter" => self.chains.add_splitter(names.get(name), entry, names),
            "service-resolver" => {
                let name = names.get(name);
                let resolver = ServiceResolver::read(&name, entry, names, &self.notes);
                self.chains.resolvers.insert(name, resolver);
            }
            _ => entry.skip("this kind of config entry is not translated"),
        }
    }

    fn files(&self) -> Vec<FileDraft> {
        if self.intentions.allows_new_services() {
            let text = "the default and wildcard destinations became rules for today's services: a new service needs its own allow";
            self.notes.add("intentions", text);
        }
        let drafts: Vec<_> = self.services.all().iter().map(|name| self.file(name)).collect();
        let parsed: Vec<_> = drafts.iter().flat_map(|it| text::parse(&it.path, &it.text)).collect();
        for error in text::check_proposed(&parsed) {
            let text = format!("fix line {} before applying: {}", error.line, error.message);
            self.notes.add(&error.file, text);
        }
        drafts
    }

    fn file(&self, service: &str) -> FileDraft {
        let mut file = FileDraft::policy(format!("policy/{service}.toml"), &self.notes);
        let protocol = match self.protocols.get(service).or(self.default_protocol.as_ref()) {
            Some(protocol) => protocol.to_ascii_lowercase(),
            None if self.chains.needs_http(service) || self.intentions.needs_http(service) => {
                file.note("assumed the protocol http, because no service-defaults names one");
                "http".to_owned()
            }
            None => "tcp".to_owned(),
        };
        file.add("the service", &section(&format!("[service.{service}]"), []));
        file.set("protocol", json!(protocol));
        self.chains.write(service, &mut file);
        self.intentions.write(service, self.services.all(), &mut file);
        file
    }
}
