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
    Nothing,
    /// A name of another zone.
    Elsewhere,
}

/// Classifies `labels`. `here` is the local datacenter.
pub(super) fn parse_name(labels: &[String], here: &str) -> ConsulName {
    let mut words: Vec<&str> = labels.iter().map(String::as_str).collect();
    if words.pop() != Some(ZONE) {
        return ConsulName::Elsewhere;
    }
    if words == [here] {
        return ConsulName::EmptyNonTerminal;
    }
    if let [.., kind, dc] = words[..]
        && dc == here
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
    found.unwrap_or(ConsulName::Nothing)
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

/// Builds the reply to a query for this zone from `snapshot`. `draw` seeds the shuffle.
pub(super) fn reply(
    query: &Query<'_>, asked: &ConsulName, snapshot: &ProxySnapshot, draw: u64,
) -> Reply {
    let serial = snapshot.revision.index as u32;
    let none = |code| Reply { code, authority: Some(soa(ZONE, serial)), ..Reply::default() };
    let addresses = |all: Vec<IpAddr>| {
        let mut answers: Vec<_> = all.iter().map(|ip| record(query.name(), *ip)).collect();
        answers.retain(|record| matches_query_type(query.kind, record));
        if answers.is_empty() {
            return none(ResponseCode::Good);
        }
        Reply { answers, is_some_enough: true, ..Reply::default() }
    };
    match asked {
        ConsulName::Elsewhere => {
            Reply::without(ResponseCode::Refused, "this listener only serves the consul zone")
        }
        ConsulName::Zone if matches!(query.kind, kind::SOA | kind::ANY) => {
            Reply { answers: vec![soa(ZONE, serial)], ..Reply::default() }
        }
        ConsulName::Zone | ConsulName::EmptyNonTerminal => none(ResponseCode::Good),
        ConsulName::Nothing => none(ResponseCode::NoName),
        ConsulName::Address(ip) => addresses(vec![*ip]),
        ConsulName::Node(node) => match address_of(snapshot, node) {
            Some(ip) => addresses(vec![ip]),
            None => none(ResponseCode::NoName),
        },
        ConsulName::Service(service, subset) => {
            let healthy = healthy(snapshot, service, subset.as_ref(), draw);
            if healthy.is_empty() {
                return none(ResponseCode::NoName);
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
    snapshot: &'a ProxySnapshot, service: &ServiceName, subset: Option<&SubsetName>, draw: u64,
) -> Vec<&'a Endpoint> {
    let all = snapshot.endpoints.get(service).map_or(&[][..], |of| &of.endpoints);
    let is_meant = |one: &&Endpoint| subset.is_none_or(|subset| one.subsets.contains(subset));
    let takes_calls = |one: &&Endpoint| match one.state {
        EndpointState::Healthy | EndpointState::Suspect => true,
        EndpointState::Critical | EndpointState::Draining | EndpointState::Gone => false,
    };
    let mut found: Vec<(u64, &Endpoint)> = (0..)
        .zip(all.iter().filter(is_meant).filter(takes_calls))
        .map(|(number, one)| (split_mix(draw ^ split_mix(number)), one))
        .collect();
    let place = |(place, _): &(u64, &Endpoint)| *place;
    if found.len() > INSTANCES_MAX {
        // Select first, so that only the retained endpoints need sorting.
        found.select_nth_unstable_by_key(INSTANCES_MAX, place);
        found.truncate(INSTANCES_MAX);
    }
    found.sort_unstable_by_key(place);
    found.into_iter().map(|(_, one)| one).collect()
}

/// Builds SRV records, with their targets' addresses in the additional section.
fn srv_reply(query: &Query<'_>, healthy: &[&Endpoint], dc: &str) -> Reply {
    let mut beside: BTreeMap<String, IpAddr> = BTreeMap::new();
    let mut answers = Vec::with_capacity(healthy.len());
    for endpoint in healthy {
        let ip = endpoint.address.ip();
        let hex = match ip {
            IpAddr::V4(ip) => format!("{:08x}", ip.to_bits()),
            IpAddr::V6(ip) => format!("{:032x}", ip.to_bits()),
        };
        let target = format!("{hex}.addr.{dc}.{ZONE}");
        beside.insert(target.clone(), ip);
        let weight = u16::try_from(endpoint.weight).unwrap_or(u16::MAX);
        let data = RecordData::Place { weight, port: endpoint.port, target };
        answers.push(Record { name: query.name(), ttl: 0, data });
    }
    let beside = beside.into_iter().map(|(name, ip)| record(name, ip)).collect();
    Reply { answers, beside, is_some_enough: true, ..Reply::default() }
}

/// Builds an address record. The TTL is 0, as in Consul, because instances change often.
fn record(name: String, ip: IpAddr) -> Record {
    Record { name, ttl: 0, data: RecordData::Address(ip) }
}

fn matches_query_type(asked: u16, record: &Record) -> bool {
    match record.data {
        RecordData::Address(IpAddr::V4(_)) => matches!(asked, kind::A | kind::ANY),
        RecordData::Address(IpAddr::V6(_)) => matches!(asked, kind::AAAA | kind::ANY),
        RecordData::Place { .. } | RecordData::Authority { .. } => false,
    }
}

/// Returns the address of `node`, if the snapshot has an endpoint on it.
fn address_of(snapshot: &ProxySnapshot, node: &NodeName) -> Option<IpAddr> {
    let all = snapshot.endpoints.values().flat_map(|of| &of.endpoints);
    all.into_iter().find(|one| one.node == *node).map(|one| one.address.ip())
}

/// Consul's zone.
const ZONE: &str = "consul";
