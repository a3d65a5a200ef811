//! Maps a method and a path to an operation. Pure.

use http::Method;

use super::checks::{CRITICAL, PASSING, WARNING};
use super::query::Listing;
use super::request::{ConsulError, invalid};

#[derive(Clone, Copy, Debug)]
pub(super) enum ReadRoute {
    List(Listing),
    Datacenters,
    Leader,
    Peers,
    Agent,
    LocalServices,
    LocalService,
    LocalChecks,
    Roots,
    Leaf,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum WriteRoute {
    Register,
    Deregister,
    Maintenance,
    RegisterCheck,
    DeregisterCheck,
    UpdateCheck,
    SetStatus(&'static str),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ConsulRoute {
    Get(ReadRoute),
    Put(WriteRoute),
}

/// The paths under `/v1/`. The first match wins. A colon introduces the rest of the path, which may
/// contain slashes.
const ROUTES: &[(&str, ConsulRoute)] = {
    use ConsulRoute::{Get, Put};
    use ReadRoute::List;
    &[
        ("catalog/datacenters", Get(ReadRoute::Datacenters)),
        ("catalog/nodes", Get(List(Listing::Nodes))),
        ("catalog/node/:node name", Get(List(Listing::Node))),
        ("catalog/services", Get(List(Listing::Services))),
        ("catalog/service/:service name", Get(List(Listing::Instances { is_connect: false }))),
        ("catalog/connect/:service name", Get(List(Listing::Instances { is_connect: true }))),
        ("health/service/:service name", Get(List(Listing::Health { is_connect: false }))),
        ("health/connect/:service name", Get(List(Listing::Health { is_connect: true }))),
        ("health/checks/:service name", Get(List(Listing::ServiceChecks))),
        ("health/node/:node name", Get(List(Listing::NodeChecks))),
        ("health/state/:check state", Get(List(Listing::ChecksInState))),
        ("status/leader", Get(ReadRoute::Leader)),
        ("status/peers", Get(ReadRoute::Peers)),
        ("agent/self", Get(ReadRoute::Agent)),
        ("agent/services", Get(ReadRoute::LocalServices)),
        ("agent/service/register", Put(WriteRoute::Register)),
        ("agent/service/deregister/:service ID", Put(WriteRoute::Deregister)),
        ("agent/service/maintenance/:service ID", Put(WriteRoute::Maintenance)),
        ("agent/service/:service ID", Get(ReadRoute::LocalService)),
        ("agent/checks", Get(ReadRoute::LocalChecks)),
        ("agent/check/register", Put(WriteRoute::RegisterCheck)),
        ("agent/check/deregister/:check ID", Put(WriteRoute::DeregisterCheck)),
        ("agent/check/update/:check ID", Put(WriteRoute::UpdateCheck)),
        ("agent/check/pass/:check ID", Put(WriteRoute::SetStatus(PASSING))),
        ("agent/check/warn/:check ID", Put(WriteRoute::SetStatus(WARNING))),
        ("agent/check/fail/:check ID", Put(WriteRoute::SetStatus(CRITICAL))),
        ("agent/connect/ca/roots", Get(ReadRoute::Roots)),
        ("agent/connect/ca/leaf/:service name", Get(ReadRoute::Leaf)),
    ]
};

/// Returns the operation and the variable part of `path`.
pub(super) fn find<'a>(
    method: &Method, path: &'a str,
) -> Result<(ConsulRoute, &'a str), ConsulError> {
    let path = path.strip_prefix("/v1/").unwrap_or_default();
    for &(pattern, route) in ROUTES {
        let (prefix, variable) = pattern.split_once(':').unwrap_or((pattern, ""));
        let rest = path.strip_prefix(prefix).filter(|rest| rest.is_empty() || !variable.is_empty());
        let Some(rest) = rest else { continue };
        let expected = if matches!(route, ConsulRoute::Get(_)) { "GET" } else { "PUT" };
        if method.as_str() != expected {
            return Err(ConsulError::Method(method.clone(), expected));
        }
        if rest.is_empty() && !variable.is_empty() {
            return invalid(format!("Missing {variable}"));
        }
        return Ok((route, rest));
    }
    // Not 404, which clients take to mean that a key or an entry does not exist.
    Err(ConsulError::Unsupported(match path.split('/').next().unwrap_or_default() {
        "kv" | "txn" => "The KV store",
        "session" => "The session API",
        "agent" if path == "agent/maintenance" => "Node maintenance (use \"mesh node drain\")",
        "acl" | "agent" | "catalog" | "config" | "connect" | "coordinate" | "discovery-chain"
        | "event" | "health" | "internal" | "operator" | "peering" | "peerings" | "query"
        | "snapshot" => "This endpoint",
        _ => {
            let message = "Invalid URL path, expected one such as /v1/catalog/services";
            return Err(ConsulError::NotFound(message.to_owned()));
        }
    }))
}
