//! Translates service definitions and their sidecar proxies into service files.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde_json::{Value, json};

use super::checks::CheckedInstance;
use super::draft::{FileDraft, section};
use super::entry::{ConsulEntry, Notes};
use super::inventory::ConsulService;
use super::names::NameMap;
use super::resolver::tag_key;

/// Our default weight. Consul's is 1.
const WEIGHT_DEFAULT: u64 = 100;
const WEIGHT_MAX: u64 = 1_000;

/// A service on one node, with the `Proxy` settings of its sidecars.
pub(super) struct ConsulInstance {
    id: String,
    pub(super) service: ConsulService,
    proxy: Option<ConsulEntry>,
    weight: u64,
}

/// Attaches the sidecar proxies of one node to their services, and skips gateways.
pub(super) fn merge_sidecars(services: BTreeMap<String, ConsulService>) -> Vec<ConsulInstance> {
    let (mut instances, mut proxies) = (Vec::new(), Vec::new());
    for (id, mut service) in services {
        match service.definition.text("Kind").as_deref() {
            None | Some("typical") => {
                instances.push(ConsulInstance::new(id, service));
                continue;
            }
            Some("connect-proxy") => proxies.push(service.definition.child("Proxy")),
            Some(kind) => service.definition.skip(format!("a {kind} is not translated")),
        }
        service.discard();
    }
    for mut proxy in proxies {
        let (id, name) = (proxy.text("DestinationServiceID"), proxy.text("DestinationServiceName"));
        let is_destination = |instance: &&mut ConsulInstance| match &id {
            Some(id) => *id == instance.id,
            None => name.as_ref() == Some(&instance.service.name),
        };
        match instances.iter_mut().find(is_destination) {
            // The file's `sidecar_service` and its registration in the catalog are the same proxy.
            Some(ConsulInstance { proxy: Some(_), id, .. })
                if proxy.place.contains(&format!("{id}-sidecar-proxy,")) =>
            {
                proxy.discard()
            }
            Some(ConsulInstance { proxy: Some(_), .. }) => {
                proxy.skip("its service has another proxy")
            }
            Some(instance) => instance.proxy = Some(proxy),
            None => proxy.skip("its service is not registered on this node"),
        }
    }
    instances
}

/// Scales the weights of each service to our range.
pub(super) fn scale_weights(mut instances: Vec<&mut ConsulInstance>) {
    instances.sort_by(|a, b| a.service.name.cmp(&b.service.name));
    for replicas in instances.chunk_by_mut(|a, b| a.service.name == b.service.name) {
        let heaviest =
            replicas.iter().map(|it| it.weight).fold(WEIGHT_MAX / WEIGHT_DEFAULT, u64::max);
        for instance in replicas {
            instance.weight = (instance.weight * WEIGHT_MAX / heaviest).max(1);
        }
    }
}

/// Returns one file for each instance of `node`. Subsets select by the `subset_tags`.
pub(super) fn service_files(
    node: &str, instances: Vec<ConsulInstance>, services: &mut NameMap,
    subset_tags: &BTreeSet<String>, notes: &Notes,
) -> Vec<FileDraft> {
    let known = instances.iter().map(|instance| instance.id.as_str());
    let mut ids = NameMap::new(&format!("node {node}, service"), known, notes);
    let mut files = Vec::new();
    // An alias check can refer to a later instance, so all are named first.
    let names: Vec<String> = instances.iter().map(|instance| ids.get(&instance.id)).collect();
    for (name, instance) in names.iter().zip(instances) {
        let path = format!("hosts/{node}/services.d/{name}.toml");
        let mut file = FileDraft::service_file(path, notes);
        instance.write(&mut file, services, &mut ids, subset_tags);
        files.push(file);
    }
    files
}

impl ConsulInstance {
    fn new(id: String, mut service: ConsulService) -> Self {
        let mut weights = service.definition.child("Weights");
        let weight = weights.take::<u32>("Passing").unwrap_or(1);
        if weights.take::<u32>("Warning").is_some_and(|warning| warning != weight) {
            weights.note("not translated: Warning");
        }
        let sidecar = service.definition.child("Connect").children("SidecarService").pop();
        let proxy = sidecar.map(|mut sidecar| {
            sidecar.ignore(&["Port", "Check", "Checks"]);
            sidecar.child("Proxy")
        });
        Self { id, service, proxy, weight: weight.into() }
    }

    fn write(
        mut self, file: &mut FileDraft, services: &mut NameMap, ids: &mut NameMap,
        subset_tags: &BTreeSet<String>,
    ) {
        let (id, definition) = (ids.get(&self.id), &mut self.service.definition);
        let (mut address, mut port) = (definition.text("Address"), definition.take::<u16>("Port"));
        let mut upstreams = Vec::new();
        if let Some(proxy) = &mut self.proxy {
            address = proxy.text("LocalServiceAddress");
            port = proxy.take("LocalServicePort").or(port);
            let all = proxy.children("Upstreams").into_iter();
            upstreams.extend(all.filter_map(|entry| upstream(entry, services)));
        }
        let service = services.get(&self.service.name);
        let pairs =
            [("service", json!(service)), ("port", json!(port)), ("upstreams", json!(upstreams))];
        if !file.add("the instance", &section(&format!("[instance.{id}]"), pairs)) {
            return;
        }
        let tags: Vec<String> = definition.take("Tags").unwrap_or_default();
        let mut meta = definition.map::<String>("Meta");
        let selected = tags.iter().filter(|tag| subset_tags.contains(*tag));
        meta.extend(selected.map(|tag| (tag_key(tag), "true".to_owned())));
        let address = address.as_deref().filter(|it| !["127.0.0.1", "localhost"].contains(it));
        file.set("address", json!(address));
        file.set("weight", json!(Some(self.weight).filter(|weight| *weight != WEIGHT_DEFAULT)));
        file.set("tags", json!(tags));
        file.set("meta", json!(meta));
        let instance = CheckedInstance { id: &id, address, port };
        for check in self.service.checks.into_iter().filter_map(|it| instance.translate(it, ids)) {
            file.add("a check", &check);
        }
    }
}

fn upstream(mut entry: ConsulEntry, services: &mut NameMap) -> Option<Value> {
    let remote = ["Datacenter", "DestinationPeer", "DestinationNamespace", "DestinationPartition"];
    let is_service = entry.text("DestinationType").is_none_or(|kind| kind == "service");
    let name = entry.text("DestinationName")?;
    if !is_service || remote.iter().any(|key| entry.peek(key).is_some()) {
        entry.skip(format!("{name} is a prepared query, or names a datacenter, peer or namespace"));
        return None;
    }
    let mut ip: IpAddr = entry.take("LocalBindAddress").unwrap_or(Ipv4Addr::LOCALHOST.into());
    if !ip.is_loopback() {
        entry.note(format!("will listen on 127.0.0.1 instead of {ip}; containers need `bridge`"));
        ip = Ipv4Addr::LOCALHOST.into();
    }
    let listen = entry.take("LocalBindPort").map(|port| SocketAddr::new(ip, port));
    Some(json!({ "service": services.get(&name), "listen": listen }))
}
