//! `[service.NAME]`: what everyone who calls the service needs to know.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{
    Balance, Fault, HeaderMatch, Meta, Method, Origin, PathMatch, Percent, QueryMatch, Resilience,
    Source, Steering,
};
use crate::name::{ServiceName, SubsetName};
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

    /// The protocol as written in policy.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Http => "http",
            Self::Http2 => "http2",
            Self::Grpc => "grpc",
        }
    }

    /// Whether requests can be told apart, so that HTTP rules and routes can match.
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

/// What happens to a call that no rule allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "AccessMode"))]
pub enum AccessMode {
    /// It is denied.
    #[default]
    Enforce,
    /// It passes, and is logged and counted as a would-be denial.
    Audit,
}

impl AccessMode {
    /// The mode as written in policy.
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
    /// What it speaks; `None` is undeclared: opaque TCP.
    pub protocol: Option<Protocol>,
    /// Longest time for one request, in milliseconds (1 to 3,600,000).
    pub timeout_ms: Option<u64>,
    /// Longest time to connect to an instance, in milliseconds (1 to 60,000).
    pub connect_timeout_ms: Option<u64>,
    /// Overrides the mesh's default.
    pub access: Option<AccessMode>,
    /// How its endpoints are chosen among.
    pub balance: Balance,
    /// What callers do when it is slow, failing or busy.
    pub resilience: Resilience,
    /// Failures on purpose, where no route has its own.
    pub fault: Option<Fault>,
    /// How many of the traces that begin with a call of it are recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<Percent>,
    /// Odd spellings that its paths may have.
    #[serde(default, skip_serializing_if = "Spellings::is_none")]
    pub path_allows: Spellings,
    /// Named groups of instances.
    pub subsets: BTreeMap<SubsetName, Subset>,
    /// First match wins, top down; no match goes to all instances.
    pub routes: Vec<Route>,
    /// Where it stands.
    pub origin: Origin,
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
    /// Which requests; all parts must match.
    pub matches: RouteMatch,
    /// Where they go, by weight. Weights sum to at least 1; empty only if the route answers itself.
    pub to: Vec<Target>,
    /// Overrides the service's timeout, in milliseconds (1 to 3,600,000).
    pub timeout_ms: Option<u64>,
    /// Overrides what the service says, key by key.
    pub resilience: Resilience,
    /// What else is done to its requests.
    pub steering: Steering,
    /// Where it stands.
    pub origin: Origin,
}

/// Which requests a route takes. The default takes all.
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
    /// Any of these callers; empty is everyone.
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
