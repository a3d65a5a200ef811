//! Consul-compatible DNS names, for migrating from Consul. They resolve directly to the instances,
//! bypassing the mesh. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use mesh_core::name::{NodeName, ServiceName, SubsetName};
use mesh_core::resource::{Endpoint, EndpointState};
use mesh_core::snapshot::ProxySnapshot;
use mesh_traffic::balance::split_mix;

use super::limits::INSTANCES_MAX;
use super::mesh::soa;
use super::message::{Query, Record, RecordData, Reply, ResponseCode, kind};

/// The kind of name in a query for the Consul zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ConsulName {
    /// `web.service.consul`, `v2.web.service.consul`, `_web._v2.service.consul` or
    /// `_web._v2.consul`.
    Service(ServiceName, Option<SubsetName>),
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

/// Classifies `labels`. `local_dc` is the local datacenter.
pub(super) fn parse_name(labels: &[String], local_dc: &str) -> ConsulName {
    let mut words: Vec<&str> = labels.iter().map(String::as_str).collect();
    if words.pop() != Some(ZONE) {
        return ConsulName::OutOfZone;
    }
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
        [name, "node"] => name.parse().ok().map(ConsulName::Node),
        [hex, "addr"] => address(hex).map(ConsulName::Address),
        _ => None,
    };
    found.unwrap_or(ConsulName::Invalid)
}

fn service(name: &str, tag: Option<&str>) -> Option<ConsulName> {
    Some(ConsulName::Service(name.parse().ok()?, tag.map(str::parse).transpose().ok()?))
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

/// Builds the reply to a query for this zone from `snapshot`. `seed` seeds the shuffle.
pub(super) fn reply(
    query: &Query<'_>, name: &ConsulName, snapshot: &ProxySnapshot, seed: u64,
) -> Reply {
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
        ConsulName::Service(service, subset) => {
            let healthy = healthy(snapshot, service, subset.as_ref(), seed);
            if healthy.is_empty() {
                return negative(ResponseCode::NxDomain);
            }
            if query.kind == kind::SRV {
                return srv_reply(query, &healthy, snapshot.host.datacenter.as_str());
            }
            let mut seen = BTreeSet::new();
            let each = healthy.iter().map(|endpoint| endpoint.address.ip());
            addresses(each.filter(|ip| seen.insert(*ip)).collect())
        }
    }
}

/// Returns the endpoints of `service` that accept requests, shuffled.
fn healthy<'a>(
    snapshot: &'a ProxySnapshot, service: &ServiceName, subset: Option<&SubsetName>, seed: u64,
) -> Vec<&'a Endpoint> {
    let all = snapshot.endpoints.get(service).map_or(&[][..], |entry| &entry.endpoints);
    let in_subset =
        |endpoint: &&Endpoint| subset.is_none_or(|subset| endpoint.subsets.contains(subset));
    let is_available = |endpoint: &&Endpoint| match endpoint.state {
        EndpointState::Healthy | EndpointState::Suspect => !endpoint.is_idle_pool(),
        EndpointState::Critical | EndpointState::Draining | EndpointState::Gone => false,
    };
    let mut found: Vec<(u64, &Endpoint)> = (0..)
        .zip(all.iter().filter(in_subset).filter(is_available))
        .map(|(number, endpoint)| (split_mix(seed ^ split_mix(number)), endpoint))
        .collect();
    let sort_key = |(sort_key, _): &(u64, &Endpoint)| *sort_key;
    if found.len() > INSTANCES_MAX {
        // Select first, so that only the retained endpoints need sorting.
        found.select_nth_unstable_by_key(INSTANCES_MAX, sort_key);
        found.truncate(INSTANCES_MAX);
    }
    found.sort_unstable_by_key(sort_key);
    found.into_iter().map(|(_, endpoint)| endpoint).collect()
}

/// Builds SRV records, with their targets' addresses in the additional section.
fn srv_reply(query: &Query<'_>, healthy: &[&Endpoint], dc: &str) -> Reply {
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
        let data = RecordData::Srv { weight, port: endpoint.port, target };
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
    let all = snapshot.endpoints.values().flat_map(|entry| &entry.endpoints);
    all.into_iter().find(|endpoint| endpoint.node == *node).map(|endpoint| endpoint.address.ip())
}

/// Consul's zone.
const ZONE: &str = "consul";
