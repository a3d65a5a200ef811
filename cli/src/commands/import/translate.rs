//! Turns an inventory of Consul's objects into files. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::acl::KeyRules;
use super::draft::{FileDraft, remove_conflicts, section};
use super::entry::ConsulEntry;
use super::externals::Externals;
use super::gateways::Gateways;
use super::instances::{ConsulInstance, merge_sidecars, service_files};
use super::intentions::Intentions;
use super::inventory::Inventory;
use super::kv;
use super::names::NameMap;
use super::notes::{Notes, SortedNotes};
use super::protocols::Protocols;
use super::resolver::ServiceResolver;
use super::routing::DiscoveryChains;
use super::settings::ServiceSettings;

pub(super) struct Translation {
    /// Texts by relative path.
    pub(super) files: BTreeMap<String, String>,
    pub(super) notes: SortedNotes,
}

pub(super) fn translate(mut inventory: Inventory) -> Translation {
    inventory.omit_own_datacenter();
    let Inventory { nodes, config, keys, acl_policies, default_allows, notes, .. } = inventory;
    let mut nodes: BTreeMap<_, _> =
        nodes.into_iter().map(|(node, services)| (node, merge_sidecars(services))).collect();
    let registered = nodes.values().flatten().map(|instance| instance.service.name.as_str());
    let configured = config.keys().filter(|(kind, _)| kind.starts_with("service-"));
    let known = registered.chain(configured.map(|(_, name)| name.as_str()));
    let mut policy =
        PolicyImport::new(NameMap::for_services(known, &notes), default_allows, &notes);
    for instance in nodes.values_mut().flatten() {
        let upstreams = instance.read_upstreams(&mut policy.services);
        let service = policy.services.get(&instance.service.name);
        policy.upstreams.entry(service).or_default().extend(upstreams);
    }
    // An ingress gateway's wildcard stands for the services of the other entries.
    let (last, first): (Vec<_>, _) =
        config.into_iter().partition(|((kind, _), _)| kind == "ingress-gateway");
    first.into_iter().chain(last).for_each(|((kind, name), entry)| policy.add(&kind, &name, entry));

    let key_rules = KeyRules::of(acl_policies, &mut policy.services, &notes);
    let mut drafts = policy.host_files(nodes);
    let mut policies = policy.files();
    let mut files = BTreeMap::new();
    if !keys.is_empty() || !key_rules.0.is_empty() {
        let has_keys = !keys.is_empty();
        let (dump, tables) = kv::translate(keys, &key_rules, &notes);
        files.extend(has_keys.then_some(dump));
        policies.push(tables);
    }
    remove_conflicts(&mut policies);
    drafts.extend(policies);
    files.extend(drafts.into_iter().filter(|draft| !draft.text.is_empty()).map(FileDraft::finish));
    Translation { files, notes: notes.take() }
}

struct PolicyImport {
    services: NameMap,
    /// The services that have instances.
    hosted: BTreeSet<String>,
    /// By caller.
    upstreams: BTreeMap<String, BTreeSet<String>>,
    intentions: Intentions,
    chains: DiscoveryChains,
    protocols: Protocols,
    settings: ServiceSettings,
    externals: Externals,
    gateways: Gateways,
    notes: Notes,
}

impl PolicyImport {
    fn new(services: NameMap, default_allows: Option<bool>, notes: &Notes) -> Self {
        if default_allows.is_none() {
            let text = "calls without an intention in these files are denied: use --url or --default-intention";
            notes.add("intentions", text);
        }
        Self {
            services,
            hosted: BTreeSet::new(),
            upstreams: BTreeMap::new(),
            intentions: Intentions::new(default_allows.unwrap_or(false)),
            chains: DiscoveryChains::default(),
            protocols: Protocols::default(),
            settings: ServiceSettings::default(),
            externals: Externals::default(),
            gateways: Gateways::default(),
            notes: notes.clone(),
        }
    }

    fn add(&mut self, kind: &str, name: &str, mut entry: ConsulEntry) {
        let names = &mut self.services;
        match kind {
            "proxy-defaults" => self.protocols.default = entry.child("Config").text("protocol"),
            "inline-certificate" | "file-system-certificate" => {
                entry.skip_harmless("not copied, because each site names its own secret");
            }
            _ if name.is_empty() => entry.skip("it names no service"),
            "service-defaults" => {
                let name = names.get(name);
                let upstreams = self.upstreams.get(&name).cloned().unwrap_or_default();
                self.settings.add_upstream_config(entry.child("UpstreamConfig"), &upstreams, names);
                self.settings.add_rate_limits(&name, entry.child("RateLimits"));
                self.externals.add_destination(&name, entry.child("Destination"));
                self.protocols.declared.extend(entry.text("Protocol").map(|it| (name, it)));
            }
            "service-intentions" => self.intentions.add(name, entry, names),
            "service-router" => self.chains.add_router(names.get(name), entry, names),
            "service-splitter" => self.chains.add_splitter(names.get(name), entry, names),
            "service-resolver" => {
                let name = names.get(name);
                let resolver = ServiceResolver::read(&name, entry, names, &self.notes);
                let fallback = json!({ "fallback": { "service": resolver.failover } });
                for (key, value) in resolver.settings.iter().cloned().chain([("circuit", fallback)])
                {
                    self.settings.set(&name, key, value);
                }
                self.chains.resolvers.insert(name, resolver);
            }
            "terminating-gateway" => self.externals.add_gateway(entry, names),
            "ingress-gateway" => {
                self.gateways.add_ingress(names.get(name), entry, names, &self.protocols)
            }
            "api-gateway" => self.gateways.add_api_gateway(names.get(name), entry),
            "http-route" | "tcp-route" => {
                self.gateways.add_route(entry, kind == "tcp-route", names)
            }
            _ => entry.skip("this kind of config entry is not translated"),
        }
    }

    fn host_files(&mut self, nodes: BTreeMap<String, Vec<ConsulInstance>>) -> Vec<FileDraft> {
        let mut node_names = NameMap::new("node", nodes.keys().map(String::as_str), &self.notes);
        let (mut drafts, mut gateway_nodes) = (Vec::new(), BTreeMap::<_, BTreeSet<_>>::new());
        for (original, all) in nodes {
            let (node, mut instances) = (node_names.get(&original), Vec::new());
            for mut instance in all {
                let service = self.services.get(&instance.service.name);
                if instance.is_gateway && self.gateways.contains(&service) {
                    gateway_nodes.entry(service).or_default().insert(node.clone());
                    instance.service.discard();
                } else if instance.is_gateway {
                    instance.service.definition.skip("import the gateway's config entry with it");
                    instance.service.discard();
                } else if let Some(own) =
                    self.externals.take_instance(&original, instance, &mut self.services)
                {
                    self.hosted.insert(service);
                    instances.push(own);
                }
            }
            drafts.extend(service_files(
                &node,
                instances,
                &mut self.services,
                &self.chains,
                &self.notes,
            ));
        }
        drafts.extend(self.gateways.service_files(&gateway_nodes, &self.notes));
        drafts
    }

    fn files(&mut self) -> Vec<FileDraft> {
        if self.intentions.allows_new_services() {
            let text = "the default and wildcard destinations became rules for today's services: a new service needs its own allow";
            self.notes.add("intentions", text);
        }
        let links = self.chains.links();
        self.protocols.spread(&links);
        let needs_http = |name: &&String| {
            self.chains.needs_http(name)
                || self.intentions.needs_http(name)
                || self.settings.needs_http(name)
        };
        for service in self
            .services
            .all()
            .iter()
            .filter(needs_http)
            .chain(self.gateways.http_targets().into_keys())
        {
            self.protocols.assume(service, "http");
        }
        self.protocols.spread(&links);
        for (service, gateways) in self.gateways.http_targets() {
            if self.hosted.contains(service) || !self.externals.contains(service) {
                self.settings.set(service, "trusted_proxies", json!(gateways));
            }
        }
        let mut sites = NameMap::new("site", std::iter::empty(), &Notes::default());
        let mut files = self.imports();
        files.extend(self.services.all().iter().map(|name| self.file(name, &mut sites)));
        files
    }

    /// Sets each `failover`, and returns a file for each import that these name.
    fn imports(&mut self) -> Vec<FileDraft> {
        let mut files = BTreeMap::new();
        for (own, resolver) in &self.chains.resolvers {
            let protocol = self.protocols.get(own).unwrap_or_else(|| "tcp".to_owned());
            let mut to = Vec::new();
            for (service, peer) in &resolver.standbys {
                let Some(peer) = peer else {
                    to.push(service.clone());
                    continue;
                };
                let mut name = format!("{service}-{peer}");
                while self.services.all().contains(&name) {
                    name += "-import";
                }
                files.entry(name.clone()).or_insert_with(|| {
let mut file = FileDraft::policy(format!("policy/{name}.toml"), &self.notes);
let keys = [("protocol", json!(protocol)), ("import", json!(format!("{service}@{peer}")))];
file.add("the import", &section(&format!("[service.{name}]"), keys));
file.note(&format!("needs the peer {peer}, which must export {service} and allow its callers: see `mesh peer`"));
file
});
                to.push(name);
            }
            self.settings.set(own, "failover", json!({ "to": to }));
        }
        files.into_values().collect()
    }

    fn file(&self, service: &str, sites: &mut NameMap) -> FileDraft {
        let mut file = FileDraft::policy(format!("policy/{service}.toml"), &self.notes);
        if self.gateways.contains(service) && !self.hosted.contains(service) {
            self.gateways.write_sites(service, sites, &mut file);
            return file;
        }
        let protocol = self.protocols.get(service).unwrap_or_else(|| "tcp".to_owned());
        if self.protocols.is_assumed(service) {
            file.note(&format!(
                "assumed the protocol {protocol}, because no service-defaults names one"
            ));
        }
        self.externals.write(service, self.hosted.contains(service), &mut file);
        file.add("the service", &section(&format!("[service.{service}]"), []));
        file.set("protocol", json!(protocol));
        self.settings.write(service, &mut file);
        self.chains.write(service, &mut file);
        self.intentions.write(service, self.services.all(), &mut file);
        self.gateways.write_sites(service, sites, &mut file);
        file
    }
}
