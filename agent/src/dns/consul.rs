//! Consul-compatible DNS names, for migrating from Consul. They resolve directly to the instances,
//! bypassing the mesh. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use mesh_core::catalog::ConsulService;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::policy::{PeerService, name_at};
use mesh_core::resource::{DiscoveredEndpoint, Discovery, Endpoint, EndpointState};
use mesh_core::snapshot::ProxySnapshot;
use mesh_proxy::state::model::{ProxyConfig, ServiceConfig};
use mesh_traffic::balance::split_mix;

use super::limits::INSTANCES_MAX;
use super::mesh::soa;
use super::message::{Query, Record, RecordData, Reply, ResponseCode, kind};

/// The kind of name in a query for the Consul zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ConsulName {
    /// `web.service.consul`, `v2.web.service.consul`, `_web._v2.service.consul` or
    /// `_web._v2.consul`.
    Service(ServiceQuery),
    /// `web-7.node.consul`.
    Node(NodeName),
    /// `0a580005.addr.dc1.consul`.
    Address(IpAddr),
    /// The zone itself.
    Zone,
    /// `service.consul`: it has no records, but names below it do (RFC 8020).
    EmptyNonTerminal,
    /// A name that cannot exist in this zone.
    Invalid,
    /// A name of another zone.
    OutOfZone,
}

/// The instances that a name asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ServiceQuery {
    pub(super) service: ServiceName,
    /// The name in the query, if it is another spelling. The service must have had it in Consul.
    alias: Option<String>,
    /// A tag or a subset.
    tag: Option<String>,
    /// The peer in `web.service.east.consul`, and the service's name there.
    import: Option<PeerService>,
}

impl ServiceQuery {
    /// Returns the local names that this may stand for. An agent cannot search for an import, so that must
    /// be called `SERVICE-PEER` or `SERVICE`, or be an implicit one.
    pub(super) fn candidates(&self) -> Vec<ServiceName> {
        let suffixed =
            self.import.as_ref().and_then(|of| format!("{}-{}", of.service, of.peer).parse().ok());
        let implicit = self.import.as_ref().and_then(|of| name_at(&of.service, &of.peer));
        suffixed.into_iter().chain([self.service.clone()]).chain(implicit).collect()
    }

    /// Returns whether it names no datacenter, and so follows a failover.
    pub(super) fn may_fail_over(&self) -> bool {
        self.import.is_none()
    }

    /// Returns whether this stands for `candidate`.
    pub(super) fn is(&self, candidate: &ServiceName, config: &ProxyConfig) -> bool {
        self.import.is_none() || config.service(candidate).import == self.import
    }
}

/// The addresses on this host that stand for what has none of its own.
#[derive(Clone, Copy)]
pub(super) struct LocalAddresses {
    /// That of Consul's HTTP API, which is the service `consul`.
    pub(super) api: Option<SocketAddr>,
    /// That of the service, for its instances in containers or on Unix sockets.
    pub(super) virtual_ip: Option<Ipv4Addr>,
}

/// An instance as DNS shows it.
pub(super) struct DnsTarget {
    address: SocketAddr,
    weight: u32,
}

/// Classifies `labels`. `local_dc` is the local datacenter.
pub(super) fn parse_name(labels: &[String], local_dc: &str) -> ConsulName {
    let mut words: Vec<&str> = labels.iter().map(String::as_str).collect();
    if words.pop() != Some(ZONE) {
        return ConsulName::OutOfZone;
    }
    match (parse_words(words.clone(), local_dc), &words[..]) {
        (ConsulName::Invalid, [name @ .., peer, "peer" | "dc"] | [name @ .., peer])
            if *peer != local_dc && *peer != ZONE =>
        {
            match (parse_words(name.to_vec(), local_dc), peer.parse()) {
                (ConsulName::Service(query), Ok(peer)) => {
                    let import = Some(PeerService::new(peer, query.service.clone()));
                    ConsulName::Service(ServiceQuery { import, alias: None, ..query })
                }
                (address @ ConsulName::Address(_), _) => address,
                _ => ConsulName::Invalid,
            }
        }
        (local, _) => local,
    }
}

fn parse_words(mut words: Vec<&str>, local_dc: &str) -> ConsulName {
    if words == [local_dc] {
        return ConsulName::EmptyNonTerminal;
    }
    if let [.., kind, dc] = words[..]
        && dc == local_dc
        && (matches!(kind, "service" | "node" | "addr") || kind.starts_with('_'))
    {
        words.pop();
    }
    // "service" is optional in the names of RFC 2782.
    if words.last().is_some_and(|last| last.starts_with('_')) {
        words.push("service");
    }
    let found = match words[..] {
        [] => Some(ConsulName::Zone),
        ["service" | "node" | "addr"] => Some(ConsulName::EmptyNonTerminal),
        [tag, "service"] if tag.starts_with('_') => Some(ConsulName::EmptyNonTerminal),
        [name, "service"] => service(name, None),
        [first, second, "service"] => match (first.strip_prefix('_'), second.strip_prefix('_')) {
            (Some(name), Some("tcp")) => service(name, None),
            (Some(name), Some(tag)) => service(name, Some(tag)),
            (None, None) => service(second, Some(first)),
            (Some(_), None) | (None, Some(_)) => None,
        },
        [ref tag @ .., name, "service"] => service(name, Some(&tag.join("."))),
        [name, "node"] => name.parse().ok().map(ConsulName::Node),
        [hex, "addr"] => address(hex).map(ConsulName::Address),
        _ => None,
    };
    found.unwrap_or(ConsulName::Invalid)
}

fn service(name: &str, tag: Option<&str>) -> Option<ConsulName> {
    let service = ConsulService::mesh_name(name)?;
    let alias = (name != service.as_str()).then(|| name.to_owned());
    Some(ConsulName::Service(ServiceQuery {
        service,
        alias,
        tag: tag.map(str::to_owned),
        import: None,
    }))
}

/// Parses an address as Consul encodes it in names: 8 or 32 hex digits.
fn address(hex: &str) -> Option<IpAddr> {
    if !hex.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    match hex.len() {
        8 => Some(Ipv4Addr::from_bits(u32::from_str_radix(hex, 16).ok()?).into()),
        32 => Some(Ipv6Addr::from_bits(u128::from_str_radix(hex, 16).ok()?).into()),
        _ => None,
    }
}

/// Builds the reply to a query for this zone from `config`. A service with standbys is answered by the
/// first of `sites` that has an instance. `seed` seeds the shuffle.
pub(super) fn reply(
    query: &Query<'_>, name: &ConsulName, config: &ProxyConfig, local: LocalAddresses,
    sites: &[ServiceName], agentless: Vec<DnsTarget>, seed: u64,
) -> Reply {
    let snapshot = &*config.snapshot;
    let serial = snapshot.revision.index as u32;
    let negative = |code| Reply { code, authority: Some(soa(ZONE, serial)), ..Reply::default() };
    let addresses = |all: Vec<IpAddr>| {
        let mut answers: Vec<_> = all.iter().map(|ip| record(query.name(), *ip)).collect();
        answers.retain(|record| matches_query_type(query.kind, record));
        if answers.is_empty() {
            return negative(ResponseCode::NoError);
        }
        Reply { answers, allow_partial: true, ..Reply::default() }
    };
    match name {
        ConsulName::OutOfZone => {
            Reply::without(ResponseCode::Refused, "this listener only serves the consul zone")
        }
        ConsulName::Zone if matches!(query.kind, kind::SOA | kind::ANY) => {
            Reply { answers: vec![soa(ZONE, serial)], ..Reply::default() }
        }
        ConsulName::Zone | ConsulName::EmptyNonTerminal => negative(ResponseCode::NoError),
        ConsulName::Invalid => negative(ResponseCode::NxDomain),
        ConsulName::Address(ip) => addresses(vec![*ip]),
        ConsulName::Node(node) => match address_of(snapshot, node) {
            Some(ip) => addresses(vec![ip]),
            None => negative(ResponseCode::NxDomain),
        },
        ConsulName::Service(asked) => {
            let Some(service) = asked.candidates().into_iter().find(|name| asked.is(name, config))
            else {
                return negative(ResponseCode::NxDomain);
            };
            let own = &ServiceQuery { service, ..asked.clone() };
            let targets = |service: &ServiceName| {
                let (wanted, routes) = (
                    &ServiceQuery { service: service.clone(), ..own.clone() },
                    snapshot.routes.get(service),
                );
                match routes.and_then(|it| Discovery::of(&it.outside.as_ref()?.hosts)) {
                    Some(discovery) => discovered(discovery, wanted),
                    None => healthy(snapshot, config.service(service), wanted, local),
                }
            };
            let mut sites = sites.iter().map(|site| (site, targets(site)));
            let (service, mut found) = sites
                .find(|(_, found)| !found.is_empty())
                .unwrap_or_else(|| (&own.service, targets(&own.service)));
            found.extend(agentless);
            if found.is_empty() && own.service.as_str() == ZONE {
                found.extend(local.api.map(|address| DnsTarget { address, weight: 1 }));
            }
            let healthy = shuffled(found, seed);
            if healthy.is_empty() {
                return negative(ResponseCode::NxDomain);
            }
            if query.kind == kind::SRV {
                let peer = config.service(service).import.as_ref().map(|import| &import.peer);
                return srv_reply(
                    query,
                    &healthy,
                    peer.unwrap_or(&snapshot.host.datacenter).as_str(),
                );
            }
            let mut seen = BTreeSet::new();
            let each = healthy.iter().map(|endpoint| endpoint.address.ip());
            addresses(each.filter(|ip| seen.insert(*ip)).collect())
        }
    }
}

/// Returns the instances that `wanted` selects and that accept requests.
fn healthy(
    snapshot: &ProxySnapshot, settings: &ServiceConfig, wanted: &ServiceQuery,
    local: LocalAddresses,
) -> Vec<DnsTarget> {
    let registered = || settings.all_attributes().filter_map(|one| one.consul.as_deref());
    if wanted.alias.is_some() && !registered().any(|one| one.name == wanted.alias) {
        return Vec::new();
    }
    let has_tag = |consul: Option<&ConsulService>| {
        wanted.tag.as_ref().is_none_or(|tag| consul.is_some_and(|it| it.dns_tags.contains(tag)))
    };
    let own_address = |consul: &ConsulService| consul.address.as_ref()?.parse::<IpAddr>().ok();
    let all = snapshot.endpoints.get(&wanted.service).map_or(&[][..], |entry| &entry.endpoints);
    // One scale for all instances, which is Consul's if any has a weight from there.
    let is_scaled = registered().any(|one| one.weights.is_some());
    let scale = if is_scaled { ConsulService::WEIGHT_SCALE } else { 1 };
    let mut found = Vec::new();
    for endpoint in all.iter().filter(|endpoint| is_available(endpoint)) {
        let attributes = settings.attributes(&endpoint.node, &endpoint.instance);
        let consul = attributes.and_then(|of| of.consul.as_deref());
        let is_in_subset =
            endpoint.subsets.iter().any(|it| wanted.tag.as_deref() == Some(it.as_str()));
        if has_tag(consul) || is_in_subset {
            let ip = match local.virtual_ip {
                _ if attributes.is_none_or(|of| !of.unix_socket) => {
                    consul.and_then(own_address).unwrap_or(endpoint.address.ip())
                }
                Some(virtual_ip) => virtual_ip.into(),
                None => continue,
            };
            let (address, weight) = (SocketAddr::new(ip, endpoint.port), endpoint.weight);
            found.push(DnsTarget { address, weight: weight.div_ceil(scale) });
        }
    }
    // The servers send an instance without a port only while it is healthy.
    let endpoints: BTreeSet<_> = all.iter().map(|one| (&one.node, &one.instance)).collect();
    for (node, instances) in &settings.instances {
        let portless = instances.iter().filter(|(id, _)| !endpoints.contains(&(node, *id)));
        let listed = portless.filter_map(|(_, attributes)| attributes.consul.as_deref());
        found.extend(listed.filter(|consul| has_tag(Some(consul))).filter_map(|consul| {
            let weight = consul.weights.map_or(1, |(passing, _)| passing);
            Some(DnsTarget { address: SocketAddr::new(own_address(consul)?, 0), weight })
        }));
    }
    found
}

fn is_available(endpoint: &Endpoint) -> bool {
    match endpoint.state {
        EndpointState::Healthy | EndpointState::Suspect => !endpoint.is_idle_pool(),
        EndpointState::Critical | EndpointState::Draining | EndpointState::Gone => false,
    }
}

/// Returns the instances without an agent that `wanted` selects. Their host names are resolved here,
/// because most clients of this zone follow no CNAME. Returns `None` if that fails for all of them.
pub(super) async fn agentless(
    settings: &ServiceConfig, wanted: &ServiceQuery,
) -> Option<Vec<DnsTarget>> {
    let name = wanted.alias.as_deref().unwrap_or(wanted.service.as_str());
    let (mut found, mut has_failed) = (Vec::new(), false);
    for own in &settings.agentless {
        let has_tag = |tag: &String| own.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
        if own.name.eq_ignore_ascii_case(name) && wanted.tag.as_ref().is_none_or(has_tag) {
            match tokio::net::lookup_host((own.address.as_str(), own.port)).await {
                Ok(all) => {
                    found.extend(all.map(|address| DnsTarget { address, weight: own.weights.0 }))
                }
                Err(_) => has_failed = true,
            }
        }
    }
    (!has_failed || !found.is_empty()).then_some(found)
}

/// Returns the endpoints that a registry source lists by address.
fn discovered(discovery: &Discovery, wanted: &ServiceQuery) -> Vec<DnsTarget> {
    let query = &discovery.query;
    let is_named = |name: &String| query.service.iter().any(|own| own.eq_ignore_ascii_case(name));
    let is_tagged = |tag: &String| query.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
    if !wanted.alias.as_ref().is_none_or(is_named) || !wanted.tag.as_ref().is_none_or(is_tagged) {
        return Vec::new();
    }
    let has_primary = discovery.permitted().any(|one| !one.backup);
    let used = discovery.permitted().filter(|one| one.backup != has_primary);
    used.filter_map(|DiscoveredEndpoint { host, weight, .. }| {
        let address = SocketAddr::new(host.name().parse().ok()?, host.port());
        Some(DnsTarget { address, weight: *weight })
    })
    .collect()
}

/// Returns as many of `all` as a response may have, in a random order.
fn shuffled(all: Vec<DnsTarget>, seed: u64) -> Vec<DnsTarget> {
    let keys = (0..).map(|number| split_mix(seed ^ split_mix(number)));
    let mut found: Vec<(u64, DnsTarget)> = keys.zip(all).collect();
    let sort_key = |(sort_key, _): &(u64, DnsTarget)| *sort_key;
    if found.len() > INSTANCES_MAX {
        // Select first, so that only the retained endpoints need sorting.
        found.select_nth_unstable_by_key(INSTANCES_MAX, sort_key);
        found.truncate(INSTANCES_MAX);
    }
    found.sort_unstable_by_key(sort_key);
    found.into_iter().map(|(_, endpoint)| endpoint).collect()
}

/// Builds SRV records, with their targets' addresses in the additional section.
fn srv_reply(query: &Query<'_>, healthy: &[DnsTarget], dc: &str) -> Reply {
    let mut additional: BTreeMap<String, IpAddr> = BTreeMap::new();
    let mut answers = Vec::with_capacity(healthy.len());
    for endpoint in healthy {
        let ip = endpoint.address.ip();
        let hex = match ip {
            IpAddr::V4(ip) => format!("{:08x}", ip.to_bits()),
            IpAddr::V6(ip) => format!("{:032x}", ip.to_bits()),
        };
        let target = format!("{hex}.addr.{dc}.{ZONE}");
        additional.insert(target.clone(), ip);
        let weight = u16::try_from(endpoint.weight).unwrap_or(u16::MAX);
        let data = RecordData::Srv { weight, port: endpoint.address.port(), target };
        answers.push(Record { name: query.name(), ttl: 0, data });
    }
    let additional = additional.into_iter().map(|(name, ip)| record(name, ip)).collect();
    Reply { answers, additional, allow_partial: true, ..Reply::default() }
}

/// Builds an address record. The TTL is 0, as in Consul, because instances change often.
fn record(name: String, ip: IpAddr) -> Record {
    Record { name, ttl: 0, data: RecordData::Address(ip) }
}

fn matches_query_type(query_type: u16, record: &Record) -> bool {
    match record.data {
        RecordData::Address(IpAddr::V4(_)) => matches!(query_type, kind::A | kind::ANY),
        RecordData::Address(IpAddr::V6(_)) => matches!(query_type, kind::AAAA | kind::ANY),
        RecordData::Srv { .. } | RecordData::Soa { .. } => false,
    }
}

/// Returns the address of `node`, if the snapshot has an endpoint on it.
fn address_of(snapshot: &ProxySnapshot, node: &NodeName) -> Option<IpAddr> {
    let local = snapshot.endpoints.values().filter(|entry| !snapshot.is_import(&entry.service));
    let all = local.flat_map(|entry| &entry.endpoints);
    all.into_iter().find(|endpoint| endpoint.node == *node).map(|endpoint| endpoint.address.ip())
}

/// Consul's zone.
const ZONE: &str = "consul";
