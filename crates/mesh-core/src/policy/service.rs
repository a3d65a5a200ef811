//! `[service.NAME]`: the settings that apply to all callers of a service.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{
    Balance, Fallback, Fault, Field, HeaderMatch, Meta, Method, Origin, PathMatch, Percent,
    QueryMatch, Resilience, RouteActions, Source,
};
use crate::name::{SecretName, ServiceName, SubsetName};
use crate::path::Spellings;

/// The protocol a service speaks. Undeclared services are opaque TCP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Protocol"))]
pub enum Protocol {
    /// Opaque bytes.
    #[default]
    Tcp,
    /// HTTP/1.1.
    Http,
    /// HTTP/2.
    Http2,
    /// gRPC over HTTP/2.
    Grpc,
}

impl Protocol {
    /// Every protocol, in order.
    pub const ALL: [Self; 4] = [Self::Tcp, Self::Http, Self::Http2, Self::Grpc];

    /// Returns the name used in policy files.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Http => "http",
            Self::Http2 => "http2",
            Self::Grpc => "grpc",
        }
    }

    /// Returns the request timeout of a service that sets none, in milliseconds.
    pub(crate) const fn default_timeout_ms(self) -> u64 {
        match self {
            Self::Tcp | Self::Http | Self::Http2 => 15_000,
            Self::Grpc => 3_600_000,
        }
    }

    /// Returns whether the proxy parses requests, so that HTTP rules and routes can match.
    pub fn is_http(self) -> bool {
        match self {
            Self::Tcp => false,
            Self::Http | Self::Http2 | Self::Grpc => true,
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// How to handle a request that no rule allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "AccessMode"))]
pub enum AccessMode {
    /// It is denied.
    #[default]
    Enforce,
    /// It is allowed, but logged and counted as a would-be denial.
    Audit,
}

impl AccessMode {
    /// Returns the name used in policy files.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Enforce => "enforce",
            Self::Audit => "audit",
        }
    }
}

/// `[service.NAME]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServicePolicy {
    /// The service.
    pub service: ServiceName,
    /// The protocol. `None` means undeclared, which is treated as opaque TCP.
    pub protocol: Option<Protocol>,
    /// The request timeout, in milliseconds (1 to 3,600,000).
    pub timeout_ms: Option<u64>,
    /// The timeout for connecting to an instance, in milliseconds (1 to 60,000).
    pub connect_timeout_ms: Option<u64>,
    /// Overrides the mesh's default.
    pub access: Option<AccessMode>,
    /// The load balancing settings.
    pub balance: Balance,
    /// The timeout, retry, outlier and circuit breaker settings.
    pub resilience: Resilience,
    /// Fault injection for routes that have none of their own.
    pub fault: Option<Fault>,
    /// The sampling rate for traces that start with a request to this service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<Percent>,
    /// The ambiguous spellings that its paths may contain.
    #[serde(default, skip_serializing_if = "Spellings::is_none")]
    pub path_allows: Spellings,
    /// Named groups of instances.
    pub subsets: BTreeMap<SubsetName, Subset>,
    /// The routes in order. The first match wins, and unmatched requests go to all instances.
    pub routes: Vec<Route>,
    /// Where it is defined.
    pub origin: Origin,
}

impl ServicePolicy {
    /// Returns the services that its routes, mirrors and fallback name, possibly with duplicates.
    pub fn destinations(&self) -> impl Iterator<Item = &ServiceName> {
        self.routes.iter().flat_map(Route::destinations).chain(self.fallback_service())
    }

    /// Returns the service that gets its traffic while the circuit breaker is open, if any.
    pub fn fallback_service(&self) -> Option<&ServiceName> {
        match self.resilience.circuit.as_ref()?.fallback.as_ref()? {
            Fallback::Service(service) => Some(service),
            Fallback::Answer(_) => None,
        }
    }
}

/// `[service.NAME.subset.SUBSET]`: the instances whose meta holds all these pairs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Subset {
    /// Every pair must be in the instance's meta. Never empty.
    pub meta: Meta,
}

/// `[[service.NAME.route]]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Route {
    /// The conditions, all of which must match.
    pub matches: RouteMatch,
    /// The weighted targets. The weights sum to at least 1. Empty only if the route has a direct
    /// response.
    pub to: Vec<Target>,
    /// Overrides the service's timeout, in milliseconds (1 to 3,600,000).
    pub timeout_ms: Option<u64>,
    /// Overrides the service's settings, key by key.
    pub resilience: Resilience,
    /// The route's actions.
    pub steering: RouteActions,
    /// Where it is defined.
    pub origin: Origin,
}

impl Route {
    /// Returns the services that its targets and its mirror name, possibly with duplicates.
    pub fn destinations(&self) -> impl Iterator<Item = &ServiceName> {
        let mirror = self.steering.mirror.as_ref().and_then(|mirror| mirror.service.as_ref());
        self.to.iter().filter_map(|target| target.service.as_ref()).chain(mirror)
    }

    /// Returns the secrets that its request headers use, possibly with duplicates.
    pub fn secrets(&self) -> impl Iterator<Item = &SecretName> {
        self.steering.headers.request.fields().filter_map(Field::secret)
    }
}

/// The conditions of a route. The default matches every request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RouteMatch {
    /// The canonical path.
    pub path: PathMatch,
    /// Any of these methods; empty is any method.
    pub methods: Vec<Method>,
    /// All of these headers.
    pub headers: Vec<HeaderMatch>,
    /// All of these parameters.
    pub query: Vec<QueryMatch>,
    /// Any of these callers; empty is any caller.
    pub from: Vec<Source>,
}

/// One destination of a route.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// Another service; `None` is the service itself.
    pub service: Option<ServiceName>,
    /// A subset of the target service; `None` is all its instances.
    pub subset: Option<SubsetName>,
    /// Share of the route's requests, 0 to 1,000,000.
    pub weight: u32,
}
