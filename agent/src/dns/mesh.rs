//! The mesh zone, in which `orders.mesh` resolves to the address where the agent accepts requests
//! for `orders`. Pure.

use std::net::{IpAddr, Ipv4Addr};

use mesh_core::name::{NodeName, ServiceName};

use super::limits::{NEGATIVE_TTL_SECONDS, RECORD_TTL_SECONDS};
use super::message::{IN, Query, Record, RecordData, Reply, ResponseCode, kind};

/// The kind of name in a query for the mesh zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MeshName {
    /// `orders.mesh`.
    Service(ServiceName),
    /// `_http._tcp.orders.mesh`, which has only SRV records.
    Ports(ServiceName),
    /// `_tcp.orders.mesh`: it has no records, but names below it do (RFC 8020).
    EmptyNonTerminal(ServiceName),
    /// The zone itself.
    Zone,
    /// A name that cannot belong to a service.
    Invalid,
    /// A name of another zone.
    OutOfZone,
}

/// The result of looking up a service on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ServiceLookup {
    /// The service's virtual IP and the ports open on it.
    Found(Ipv4Addr, Vec<u16>),
    /// There is no such service.
    NotFound,
    /// The service is undetermined or unreachable from this host, for the given reason.
    Unavailable(String),
}

/// Classifies `labels` relative to `zone`.
pub(super) fn parse_name(labels: &[String], zone: &[String]) -> MeshName {
    let Some(inside) = labels.strip_suffix(zone) else { return MeshName::OutOfZone };
    match inside {
        [] => MeshName::Zone,
        [name] => name.parse().map_or(MeshName::Invalid, MeshName::Service),
        [transport, name] if transport == "_tcp" => {
            name.parse().map_or(MeshName::Invalid, MeshName::EmptyNonTerminal)
        }
        [protocol, transport, name] if is_protocol(protocol) && transport == "_tcp" => {
            name.parse().map_or(MeshName::Invalid, MeshName::Ports)
        }
        _ => MeshName::Invalid,
    }
}

/// Returns whether `label` is a protocol label such as `_http`, regardless of the service's
/// protocol. `_grpclb` is excluded, because gRPC clients would mistake the service for its own
/// look-aside load balancer.
fn is_protocol(label: &str) -> bool {
    label.strip_prefix('_').is_some_and(|name| name != "grpclb" && name.parse::<NodeName>().is_ok())
}

/// Returns whether the query is refused regardless of its name: classes other than IN, and meta
/// types such as zone transfers.
pub(super) fn is_refused(query: &Query<'_>) -> bool {
    query.class != IN || query.kind == kind::OPT || kind::META.contains(&query.kind)
}

/// Builds the reply to a query for `zone`. `serial` is the SOA serial number.
pub(super) fn reply(
    query: &Query<'_>, mesh_name: &MeshName, lookup: ServiceLookup,
    (zone, serial): (&[String], u32),
) -> Reply {
    let soa = || soa(&zone.join("."), serial);
    let no_data = || Reply { authority: Some(soa()), ..Reply::default() };
    let nx_domain = |reason: &str| Reply {
        authority: Some(soa()),
        ..Reply::without(ResponseCode::NxDomain, format!("{}: {reason}", query.name()))
    };
    let service = match mesh_name {
        MeshName::OutOfZone => {
            let reason = format!("this listener only serves the {} zone", zone.join("."));
            return Reply::without(ResponseCode::Refused, reason);
        }
        MeshName::Zone if matches!(query.kind, kind::SOA | kind::ANY) => {
            return Reply { answers: vec![soa()], ..Reply::default() };
        }
        MeshName::Zone => return no_data(),
        MeshName::Invalid => return nx_domain("no service can have this name"),
        MeshName::Service(service)
        | MeshName::Ports(service)
        | MeshName::EmptyNonTerminal(service) => service,
    };
    let (address, ports) = match lookup {
        ServiceLookup::Found(address, ports) => (address, ports),
        ServiceLookup::NotFound => return nx_domain("the mesh has no such service"),
        ServiceLookup::Unavailable(reason) => {
            return Reply::without(ResponseCode::ServFail, reason);
        }
    };
    let target = format!("{service}.{}", zone.join("."));
    let record = |name: String, data| Record { name, ttl: RECORD_TTL_SECONDS, data };
    let address = || record(target.clone(), RecordData::Address(address.into()));
    // ANY gets one set of records (RFC 8482 §4.1).
    match (query.kind, mesh_name) {
        (kind::A | kind::ANY, MeshName::Service(_)) => {
            Reply { answers: vec![address()], ..Reply::default() }
        }
        (kind::SRV | kind::ANY, MeshName::Service(_) | MeshName::Ports(_)) => {
            let srv_record = |port| {
                record(query.name(), RecordData::Srv { weight: 1, port, target: target.clone() })
            };
            let answers = ports.into_iter().map(srv_record).collect();
            Reply { answers, additional: vec![address()], ..Reply::default() }
        }
        // AAAA, TXT and other types: the name exists but has no such records.
        _ => no_data(),
    }
}

/// Answers an AAAA query with the IPv4-mapped addresses of `reply_for_a`. With `AI_ADDRCONFIG`,
/// glibc asks for nothing else on a host without IPv4.
pub(super) fn mapped(mut reply_for_a: Reply) -> Reply {
    for record in &mut reply_for_a.answers {
        if let RecordData::Address(IpAddr::V4(address)) = record.data {
            record.data = RecordData::Address(address.to_ipv6_mapped().into());
        }
    }
    reply_for_a
}

/// The SOA record of `zone`.
pub(super) fn soa(zone: &str, serial: u32) -> Record {
    Record { name: zone.to_owned(), ttl: NEGATIVE_TTL_SECONDS, data: RecordData::Soa { serial } }
}
