//! Maps a method and a path to an operation. Pure.

use http::Method;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::checks::{CRITICAL, PASSING, WARNING};
use super::query::Listing;
use super::request::{ConsulError, invalid};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_');

#[derive(Clone, Copy, Debug)]
pub(super) enum ReadRoute {
    List(Listing),
    Datacenters,
    Leader,
    Peers,
    Agent,
    Members,
    LocalServices,
    LocalService,
    LocalChecks,
    HealthByName,
    HealthById,
    Roots,
    Leaf,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum WriteRoute {
    Register,
    Deregister,
    Maintenance,
    NodeMaintenance,
    RegisterCheck,
    DeregisterCheck,
    UpdateCheck,
    SetStatus(&'static str),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ConsulRoute {
    Get(ReadRoute),
    Put(WriteRoute),
    Kv(KvRoute),
    Agentless { is_removal: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KvRoute {
    Get,
    Put,
    Delete,
    Txn,
    CreateSession,
    DestroySession,
    RenewSession,
    Session,
    SessionsOfNode,
    Sessions,
}

impl ConsulRoute {
    fn method(self) -> &'static str {
        use KvRoute::{Session, Sessions, SessionsOfNode};
        match self {
            Self::Get(_) | Self::Kv(Session | SessionsOfNode | Sessions) => "GET",
            Self::Put(_) | Self::Kv(_) | Self::Agentless { .. } => "PUT",
        }
    }
}

/// The paths under `/v1/`. The first match wins. A colon introduces the rest of the path, which may
/// contain slashes.
const ROUTES: &[(&str, ConsulRoute)] = {
    use ConsulRoute::{Get, Kv, Put};
    use ReadRoute::List;
    &[
        ("catalog/datacenters", Get(ReadRoute::Datacenters)),
        ("catalog/nodes", Get(List(Listing::Nodes))),
        ("catalog/node/:node name", Get(List(Listing::Node))),
        ("catalog/node-services/:node name", Get(List(Listing::NodeServices))),
        ("catalog/register", ConsulRoute::Agentless { is_removal: false }),
        ("catalog/deregister", ConsulRoute::Agentless { is_removal: true }),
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
        ("agent/members", Get(ReadRoute::Members)),
        ("agent/maintenance", Put(WriteRoute::NodeMaintenance)),
        ("agent/services", Get(ReadRoute::LocalServices)),
        ("agent/service/register", Put(WriteRoute::Register)),
        ("agent/service/deregister/:service ID", Put(WriteRoute::Deregister)),
        ("agent/service/maintenance/:service ID", Put(WriteRoute::Maintenance)),
        ("agent/service/:service ID", Get(ReadRoute::LocalService)),
        ("agent/health/service/name/:service Name", Get(ReadRoute::HealthByName)),
        ("agent/health/service/id/:serviceID", Get(ReadRoute::HealthById)),
        ("agent/checks", Get(ReadRoute::LocalChecks)),
        ("agent/check/register", Put(WriteRoute::RegisterCheck)),
        ("agent/check/deregister/:check ID", Put(WriteRoute::DeregisterCheck)),
        ("agent/check/update/:check ID", Put(WriteRoute::UpdateCheck)),
        ("agent/check/pass/:check ID", Put(WriteRoute::SetStatus(PASSING))),
        ("agent/check/warn/:check ID", Put(WriteRoute::SetStatus(WARNING))),
        ("agent/check/fail/:check ID", Put(WriteRoute::SetStatus(CRITICAL))),
        ("agent/connect/ca/roots", Get(ReadRoute::Roots)),
        ("agent/connect/ca/leaf/:service name", Get(ReadRoute::Leaf)),
        ("txn", Kv(KvRoute::Txn)),
        ("session/create", Kv(KvRoute::CreateSession)),
        ("session/destroy/:session", Kv(KvRoute::DestroySession)),
        ("session/renew/:session", Kv(KvRoute::RenewSession)),
        ("session/info/:session", Kv(KvRoute::Session)),
        ("session/node/:node name", Kv(KvRoute::SessionsOfNode)),
        ("session/list", Kv(KvRoute::Sessions)),
    ]
};

/// Returns the operation and the variable part of `path`.
pub(super) fn find<'a>(
    method: &Method, path: &'a str,
) -> Result<(ConsulRoute, &'a str), ConsulError> {
    let path = path.strip_prefix("/v1/").unwrap_or_default();
    if let Some(key) = path.strip_prefix("kv/") {
        let route = match *method {
            Method::GET => KvRoute::Get,
            Method::PUT => KvRoute::Put,
            Method::DELETE => KvRoute::Delete,
            _ => return Err(ConsulError::Method(method.clone(), "GET,PUT,DELETE")),
        };
        return Ok((ConsulRoute::Kv(route), key));
    }
    for &(pattern, route) in ROUTES {
        let (prefix, variable) = pattern.split_once(':').unwrap_or((pattern, ""));
        let rest = path.strip_prefix(prefix).filter(|rest| rest.is_empty() || !variable.is_empty());
        let Some(rest) = rest else { continue };
        let expected = route.method();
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
        "acl" | "agent" | "catalog" | "config" | "connect" | "coordinate" | "discovery-chain"
        | "event" | "health" | "internal" | "operator" | "peering" | "peerings" | "query"
        | "snapshot" => "This endpoint",
        _ => {
            let message = "Invalid URL path, expected one such as /v1/catalog/services";
            return Err(ConsulError::NotFound(message.to_owned()));
        }
    }))
}

/// Returns where Go's server redirects the `path` of a key that has an empty or a dot segment.
pub(super) fn canonical_key_path(path: &str) -> Option<String> {
    if path != "/v1/kv" && !path.starts_with("/v1/kv/") {
        return None;
    }
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            other => segments.push(other),
        }
    }
    let end = if path.ends_with('/') || segments == ["v1", "kv"] { "/" } else { "" };
    let canonical = format!("/{}{end}", segments.join("/"));
    let escaped = || utf8_percent_encode(&canonical, ESCAPED).to_string();
    (canonical != path).then(escaped)
}
